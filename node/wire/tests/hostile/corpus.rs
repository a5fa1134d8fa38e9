//! Deterministic generation of the corpus files, without randomness or clocks.

use std::{fs, path::PathBuf};

use atoll_antientropy::{
    Actor, CausalContext, ClusterSecret, ContextToken, CrdtState, DotEvent, FieldChange,
    GcWatermark, HybridTimestamp, Increment, Kind as ValueKind, MapField, Operation, WriteStamp,
};
use atoll_ring::{
    ClusterId, MEMBERS_MAX, Member, MemberState, NodeId, Partition, Partitions, Quorum,
    QuorumRequest, VOTERS_MAX, View, ZONE_BYTES_MAX,
};
use atoll_wire::{
    CoverageRequest, DumpReply, DumpedRow, ExplainReply, HOP_REPORT_NODES_MAX, MessageKind,
    MoveReport, MovesReport, NodeStatus, PartitionRepair, RepairReport, Shard,
    gc::encode_watermarks,
    limits::{
        BATCH_MAX, COMPARE_TAIL_BYTES_MAX, DUMP_ROWS_MAX, DUMP_TAIL_BYTES_MAX, FAULT_LINKS_MAX,
        HEADER_BYTES_MAX, VIEW_TAIL_BYTES_MAX,
    },
};
use bytes::Bytes;
use serde_json::{Value, json};

/// Implausibly large numbers, encoded as LEB128.
pub const HUGE: [&[u8]; 4] = [
    &[0xff, 0xff, 0x01],
    &[0xff, 0xff, 0xff, 0xff, 0x0f],
    &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
    &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
];

/// Returns valid inputs: the golden frames and one example of each state and document.
pub fn valid_inputs() -> Vec<(String, Bytes)> {
    let golden = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("tests/golden");
    let mut inputs: Vec<(String, Bytes)> = fs::read_dir(golden)
        .expect("the directory exists")
        .map(|file| {
            let file = file.expect("readable");
            let name = file.file_name().into_string().expect("plain names");
            (name, fs::read(file.path()).expect("readable").into())
        })
        .collect();
    inputs.sort();
    let small = |name: &str, bytes: Vec<u8>| (name.to_owned(), Bytes::from(bytes));
    inputs.extend([
        small("context", context(3).encode()),
        small("register", register(2).encode()),
        small("set", set().encode()),
        small("map", map().encode()),
        small("update", update().encode()),
        small("reading", map().read(9_500).encode()),
        small("token", token(&context(3)).as_bytes().to_vec()),
        small("page", DumpReply::new(&[row(b"a state"), row(b"")], true).rows.to_vec()),
        small("report", RepairReport::new(&[partition(3), partition(1023)]).partitions.to_vec()),
        small("moves", moves(&[move_report(3), move_report(1023)])),
        small("changes", changes()),
        small("covered", coverage_rows()),
        small("batch", batch(2)),
        small("watermarks", watermarks(&[3, 1023])),
        small("view", postcard::to_vec(&view(4)).expect("in memory")),
        small("view.json", serde_json::to_vec(&view(4)).expect("in memory")),
    ]);
    inputs
}

/// Returns all generated corpus files.
pub fn entries() -> Vec<(String, Bytes)> {
    let mut all = frames();
    all.extend(states());
    all.extend(views());
    all.extend(lists());
    all.into_iter().map(|(name, bytes)| (name, Bytes::from(bytes))).collect()
}

type CorpusEntries = Vec<(String, Vec<u8>)>;

fn frames() -> CorpusEntries {
    let write = MessageKind::Write.number();
    let with_length = |length: u32| {
        let mut frame = frame(write, 0, &[0; 20], &[]);
        frame[..4].copy_from_slice(&length.to_le_bytes());
        frame
    };
    let with_byte = |offset: usize, byte: u8| {
        let mut frame = frame(write, 0, &[0; 20], &[]);
        frame[offset] = byte;
        frame
    };
    let golden = |name: &str| {
        let all = valid_inputs();
        all.into_iter().find(|(candidate, _)| candidate == name).expect("is golden").1.to_vec()
    };
    let header_with = |name: &str, change: fn(&mut Vec<u8>)| {
        let bytes = golden(name);
        let mut header = header_of(&bytes);
        change(&mut header);
        frame(bytes[5], u16::from_le_bytes([bytes[6], bytes[7]]), &header, &[])
    };
    let mut nested = golden("write.request.bin");
    for _ in 0..9 {
        nested = frame(write, 0, &header_of(&golden("write.request.bin")), &nested);
    }
    let mut all = vec![
        named("frame-empty", vec![]),
        named("frame-all-zeros", vec![0; 64]),
        named("frame-all-ones", vec![0xff; 64]),
        named("frame-length-0", with_length(0)),
        named("frame-length-below-the-least", with_length(13)),
        named("frame-length-4-gib", with_length(u32::MAX)),
        named("frame-length-of-a-frame-behind", {
            let mut two = frame(write, 0, &[0; 20], &[]);
            let second = frame(MessageKind::Ping.number(), 0, &[], &[]);
            two.extend(second);
            two
        }),
        named("frame-version-0", with_byte(4, 0)),
        named("frame-version-255", with_byte(4, 255)),
        named("frame-kind-0", with_byte(5, 0)),
        named("frame-kind-255", with_byte(5, 255)),
        named("frame-flags-unknown", with_byte(7, 0x80)),
        named("frame-failed-and-no-reply", with_byte(6, 2)),
        named("frame-header-past-the-end", with_byte(16, 21)),
        named("frame-header-length-65535", {
            let mut frame = with_byte(16, 0xff);
            frame[17] = 0xff;
            frame
        }),
        named("frame-header-of-ff", frame(write, 0, &[0xff; 2000], &[])),
        named("frame-in-a-frame-in-a-frame", nested),
        named("frame-in-a-header", frame(write, 0, &golden("write.request.bin"), &[])),
        named(
            "frame-tail-where-none-belongs",
            frame(MessageKind::Ping.number(), 0, &[0; 4], b"tail"),
        ),
        named("frame-header-with-a-byte-too-many", header_with("get.request.bin", |h| h.push(0))),
        named("frame-header-cut", header_with("get.request.bin", |h| h.truncate(h.len() * 5 / 8))),
        named(
            "frame-role-3",
            header_with("status.request.bin", |h| {
                *h.iter_mut().nth_back(38).expect("38 bytes follow the role") = 3;
            }),
        ),
        named(
            "frame-number-overlong",
            header_with("recall.request.bin", |h| {
                *h.last_mut().expect("the start ID is last") |= 0x80;
                h.extend([0x80; 10].into_iter().chain([0x00]));
            }),
        ),
        named("frame-status-of-peers-of-zeros", peers_of_zeros()),
        named("frame-explain-of-replicas-of-zeros", replicas_of_zeros()),
        named("frame-hop-latencies-of-nodes-of-zeros", nodes_of_zeros()),
        named("frame-faults-of-links-of-zeros", links_of_zeros()),
        named("frame-faults-with-nan-probability", {
            let nan = f64::NAN.to_le_bytes();
            link_with_drop(&nan)
        }),
        named("frame-faults-with-probability-above-1", link_with_drop(&1.5f64.to_le_bytes())),
        named("frame-invalid-utf8", {
            let header = [&EPOCH[..], &[0, 0, 0, 200], &[0xc0; 200]].concat();
            frame(MessageKind::Status.number(), 1, &header, &[])
        }),
    ];
    for (index, huge) in HUGE.iter().enumerate() {
        for (label, kind, flags) in [
            ("get", MessageKind::Get, 1),
            ("status", MessageKind::Status, 1),
            ("explain", MessageKind::Explain, 1),
            ("hop-latencies", MessageKind::HopLatencies, 1),
            ("history", MessageKind::History, 1),
            ("faults", MessageKind::Faults, 1),
            ("failed", MessageKind::Write, 3),
        ] {
            let header = [&EPOCH[..], &huge.repeat(40)].concat();
            all.push(named(
                &format!("frame-{label}-of-huge-numbers-{index}"),
                frame(kind.number(), flags, &header, &[]),
            ));
        }
    }
    all
}

fn states() -> CorpusEntries {
    let context_of = |actors: &[u8]| actors.to_vec();
    let wide = {
        let mut context = CausalContext::new();
        for counter in 0..7000u64 {
            context.add_interval(Actor::new(1, 0), 2 * counter, 2 * counter + 1);
        }
        context
    };
    let many_actors = {
        let mut context = CausalContext::new();
        for node in 0..1000 {
            context.add_interval(Actor::new(node, 0), 0, 1);
        }
        context
    };
    let mut all = vec![
        named("context-nothing", vec![0]),
        named("context-intervals-7000", wide.encode()),
        named("context-actors-1000", many_actors.encode()),
        named("context-touching", context_of(&[1, 1, 0, 2, 0, 4, 0, 1])),
        named("context-empty-interval", context_of(&[1, 1, 0, 1, 4, 0])),
        named("context-out-of-order", context_of(&[2, 1, 0, 1, 0, 4, 0, 9, 1, 0, 4])),
        named("context-past-the-last-counter", [&[1, 1, 0, 1][..], HUGE[2], &[1]].concat()),
        named(
            "context-node-of-33-bits",
            [&[1][..], &[0xff, 0xff, 0xff, 0xff, 0x1f], &[0, 1, 0, 4]].concat(),
        ),
        named("context-number-overlong", vec![1, 0x81, 0x00, 0, 1, 0, 4]),
        named("register-nothing", vec![1, 0, 0]),
        named("register-siblings-of-4-bytes", {
            let mut context = CausalContext::new();
            context.add_interval(Actor::new(1, 0), 0, 100);
            let mut bytes = vec![1];
            bytes.extend(context.encode());
            bytes.push(100);
            (1..=100u8).for_each(|counter| bytes.extend([1, 0, counter, 0]));
            bytes
        }),
        named("register-uncovered", vec![1, 1, 1, 0, 1, 0, 2, 1, 1, 0, 3, 0]),
        named("register-out-of-order", vec![1, 1, 1, 0, 1, 0, 2, 2, 1, 0, 2, 0, 1, 0, 1, 0]),
        named("register-one-dot-twice", vec![1, 1, 1, 0, 1, 0, 2, 2, 1, 0, 2, 0, 1, 0, 2, 0]),
        named("register-with-bytes-behind", [register(2).encode(), vec![0]].concat()),
        named("kind-unknown", vec![0x7f, 0, 0]),
        named("kind-of-15-maps", vec![0xf1, 0, 1, 1, 0, 1, 0]),
        named("map-of-empty-maps", vec![0x21, 0, 2, 0, 0, 1, 1, 0]),
        named("set-with-an-empty-element", vec![0x12, 0, 1, 1, b'a', 0]),
        named("token-too-short", vec![1; 28]),
        named("token-of-another-format", [&[2][..], &token(&context(2)).as_bytes()[1..]].concat()),
        named("token-forged", {
            let mut bytes = token(&context(2)).as_bytes().to_vec();
            *bytes.last_mut().expect("a tag") ^= 1;
            bytes
        }),
        named("token-of-7000-intervals", token(&wide).as_bytes().to_vec()),
        named("token-around-no-context", [&[1][..], &[0; 12], &[0xff; 40], &[0; 16]].concat()),
    ];
    for (index, huge) in HUGE.iter().enumerate() {
        all.push(named(&format!("context-of-huge-{index}"), [huge, &[1u8; 40][..]].concat()));
        all.push(named(
            &format!("context-intervals-of-huge-{index}"),
            [&[1, 1, 0][..], huge, &[1; 40]].concat(),
        ));
        all.push(named(
            &format!("register-of-huge-{index}"),
            [&[1, 0][..], huge, &[1; 40]].concat(),
        ));
        all.push(named(
            &format!("register-value-of-huge-{index}"),
            [&[1, 1, 1, 0, 1, 0, 1, 1, 1, 0, 1][..], huge].concat(),
        ));
        all.push(named(
            &format!("map-key-of-huge-{index}"),
            [&[0x21, 0, 1][..], huge, &[1; 40]].concat(),
        ));
    }
    all
}

fn views() -> CorpusEntries {
    let document = || serde_json::to_value(view(4)).expect("in memory");
    let with = |name: &str, change: &dyn Fn(&mut Value)| {
        let mut document = document();
        change(&mut document);
        named(&format!("view-json-{name}"), document.to_string().into_bytes())
    };
    let text = String::from_utf8(serde_json::to_vec(&view(4)).expect("in memory")).expect("text");
    let binary = view(4).encode();
    let (head, member) = (&binary[..MEMBERS_OFFSET], &binary[MEMBERS_OFFSET + 1..][..MEMBER_BYTES]);
    let mut all = vec![
        with("epoch-0", &|d| d["epoch"] = json!(0)),
        with("epoch-below-0", &|d| d["epoch"] = json!(-1)),
        with("epoch-a-text", &|d| d["epoch"] = json!("1")),
        with("epoch-1e300", &|d| d["epoch"] = json!(1e300)),
        with("partitions-3", &|d| d["partitions"] = json!(3)),
        with("partitions-2-to-32", &|d| d["partitions"] = json!(1u64 << 32)),
        with("replicas-0", &|d| d["datacenters"][0]["replicas"] = json!(0)),
        with("replicas-256", &|d| d["datacenters"][0]["replicas"] = json!(256)),
        with("no-members", &|d| d["members"] = json!([])),
        with("members-null", &|d| d["members"] = json!(null)),
        with("member-twice", &|d| d["members"][1] = d["members"][0].clone()),
        with("member-nowhere", &|d| d["members"][0]["address"] = json!("nowhere")),
        with("owners-missing", &|d| d["owners"] = json!([[1, 2, 3]])),
        with("owners-nested", &|d| d["owners"][0] = json!([[[1]]])),
        with("owner-unknown", &|d| d["owners"][0][0] = json!(99)),
        with("owners-17", &|d| d["owners"][0] = json!(vec![1; 17])),
        with("moves-to-itself", &|d| d["moves"] = json!({ "0": { "target": d["owners"][0] } })),
        with("moves-nowhere", &|d| d["moves"] = json!({ "9": { "target": d["owners"][0] } })),
        with("changed-later", &|d| d["last_changed"][0] = json!(2)),
        with("cluster-short", &|d| d["cluster"] = json!("07")),
        named("view-json-cut", text.as_bytes()[..text.len() / 2].to_vec()),
        named("view-json-with-more-behind", format!("{text}{text}").into_bytes()),
        named("view-json-with-a-byte-order-mark", format!("\u{feff}{text}").into_bytes()),
        named("view-json-epoch-twice", text.replacen('{', "{\"epoch\":1,", 1).into_bytes()),
        named("view-json-one-move-twice", {
            let moves = r#""moves":{"0":{"target":[1]},"0":{"target":[2]}}"#;
            text.replacen(r#""moves":{}"#, moves, 1).into_bytes()
        }),
        named("view-json-half-a-surrogate", text.replacen("z1", r"\ud800", 1).into_bytes()),
        named("view-json-not-utf8", {
            text.bytes().map(|byte| if byte == b'z' { 0xff } else { byte }).collect()
        }),
        named("view-json-lists-10000-deep", b"[".repeat(10_000)),
        named("view-json-maps-1000-deep", br#"{"a":"#.repeat(1000)),
        named("view-json-members-1000-deep", [&br#"{"members":"#[..], &b"[".repeat(1000)].concat()),
        named(
            "view-json-owners-of-empty-lists",
            format!("{{\"owners\":[{}[]]}}", "[],".repeat(5000)).into_bytes(),
        ),
        named("view-of-empty-owner-lists", {
            // 16,384 partitions, no members, removed and voters.
            let count = [0x80, 0x80, 0x01];
            let most = [&head[..18], &count, &head[19..], &[0; 3], &count].concat();
            framed(&[most, vec![0; 20_000]].concat())
        }),
        named("view-of-4097-members", {
            let mut bytes = head.to_vec();
            bytes.extend([0x81, 0x20]);
            bytes.extend(member.repeat(260)); // The list is truncated.
            framed(&bytes)
        }),
        named("view-cut", framed(&binary[..binary.len() - 5])),
        named("view-of-partitions-3", {
            let mut bytes = binary.clone();
            bytes[18] = 3;
            framed(&bytes)
        }),
        named("view-of-a-later-format", framed(&[&[6], &binary[1..]].concat())),
    ];
    for (index, huge) in HUGE.iter().enumerate() {
        let members = framed(&[head, huge, &[0; 200]].concat());
        all.push(named(&format!("view-members-of-huge-{index}"), members));
        let owners = framed(&[head, &[0; 3], huge, &[0; 200]].concat());
        all.push(named(&format!("view-owners-of-huge-{index}"), owners));
    }
    all
}

fn move_report(partition: u16) -> MoveReport {
    let keys = (1, 2);
    let (is_joining, done, waits_for) = (true, false, Some(7));
    MoveReport { partition, session: 5, is_joining, keys, bytes: 3, done, waits_for }
}

fn moves(list: &[MoveReport]) -> Vec<u8> {
    MovesReport::default().with_moves(list).moves.to_vec()
}

fn changes() -> Vec<u8> {
    use atoll_wire::changes::{KeyChange, encode_changes};
    let (bucket, key) = (atoll_wire::BucketId([1; 16]), Bytes::from_static(b"a key"));
    encode_changes([KeyChange { bucket, key, fingerprint: 2 }]).to_vec()
}

fn coverage_rows() -> Vec<u8> {
    CoverageRequest::new(0, [(&b"a row"[..], [1; 16]), (b"", [2; 16])]).rows.to_vec()
}

fn batch(requests: usize) -> Vec<u8> {
    let fetch = atoll_wire::FetchRequest::durable("a key".into(), Some([1; 16]));
    atoll_wire::InternodeBatch::of_requests(&vec![fetch.into(); requests]).items.to_vec()
}

fn watermarks(partitions: &[u16]) -> Vec<u8> {
    let shard = |partition: &u16| Shard {
        datacenters: atoll_ring::DatacenterSet::ALL,
        partition: Partition(*partition),
        copies: 3,
        needs_all_members: false,
        altered: None,
    };
    let encoded = |shard| encode_watermarks(&[(shard, GcWatermark::covering(&context(2)))].into());
    partitions.iter().map(shard).flat_map(encoded).collect()
}

/// Returns malformed dump pages, repair and move reports, coverage requests, batches and
/// watermarks.
fn lists() -> CorpusEntries {
    let page = |rows: &[DumpedRow]| DumpReply::new(rows, true).rows.to_vec();
    let report = |partitions: &[PartitionRepair]| RepairReport::new(partitions).partitions.to_vec();
    let rows = [row(b"a state"), row(b"another")];
    let mut all = vec![
        named("page-of-rows-of-zeros", vec![0; 500]),
        named("page-cut", page(&rows)[..page(&rows).len() - 1].to_vec()),
        named("page-flag-2", part(&[0, 0, 0, 0, 2])),
        named("report-not-in-order", [report(&[partition(2)]), report(&[partition(1)])].concat()),
        named("report-one-partition-twice", report(&[partition(2)]).repeat(2)),
        named("report-cut", report(&[partition(2), partition(3)])[..20].to_vec()),
        named("moves-not-in-order", moves(&[move_report(2), move_report(1)])),
        named("moves-one-partition-twice", moves(&[move_report(2)]).repeat(2)),
        named("moves-cut", moves(&[move_report(2), move_report(3)])[..20].to_vec()),
        named("changes-cut", changes()[..20].to_vec()),
        named("changes-key-past-the-end", [&[0x83, 0xff][..], &[0; 40]].concat()),
        named("covered-cut", coverage_rows()[..22].to_vec()),
        named("covered-row-past-the-end", [&[0xff, 0xff][..], &[0; 40]].concat()),
        named("covered-of-zeros", vec![0; 180]),
        named("batch-cut", batch(2)[..batch(2).len() - 1].to_vec()),
        named(
            "batch-in-a-batch",
            frame(MessageKind::Batch.number(), 0, &[0; 4], &batch(2)).repeat(2),
        ),
        named("watermarks-not-in-order", watermarks(&[2, 1])),
        named("watermarks-one-shard-twice", watermarks(&[2, 2])),
        named("watermarks-cut", watermarks(&[2, 3])[..25].to_vec()),
    ];
    for (index, huge) in HUGE.iter().enumerate() {
        let row = part(&[huge, &[0; 40][..]].concat());
        all.push(named(&format!("page-row-of-huge-{index}"), row));
        all.push(named(
            &format!("page-state-of-huge-{index}"),
            part(&[&[0, 0, 1][..], huge, &[0; 40]].concat()),
        ));
        all.push(named(&format!("report-of-huge-{index}"), part(&huge.repeat(6))));
        all.push(named(
            &format!("watermarks-of-huge-{index}"),
            part(&[&[1, 3, 1][..], huge].concat()),
        ));
        all.push(named(&format!("moves-of-huge-{index}"), part(&huge.repeat(8))));
    }
    all
}

/// Returns the longest lists that fit in a frame, made of minimal rows, with the decoders that
/// accept each.
pub fn longest_lists() -> [(&'static str, Bytes, &'static str); 8] {
    let zeros = |rows: usize| Bytes::from(vec![0; 4 * rows]); // Empty parts.
    let all_partitions = (0..=u16::MAX).map(partition).collect::<Vec<_>>();
    let again = [&RepairReport::new(&all_partitions).partitions[..], &[0; 4]].concat();
    [
        ("too many rows", zeros(DUMP_TAIL_BYTES_MAX / 4), "-"),
        ("a full page", zeros(DUMP_ROWS_MAX), "page"),
        // Each row is length-prefixed, so it may decode as a type with fewer or more fields.
        ("every partition", RepairReport::new(&all_partitions).partitions, "report moves"),
        ("every partition and one more", again.into(), "-"),
        (
            "every partition moves",
            moves(&(0..=u16::MAX).map(move_report).collect::<Vec<_>>()).into(),
            "report moves",
        ),
        ("a full batch", batch(BATCH_MAX).into(), "batch"),
        ("a batch with one too many", batch(BATCH_MAX + 1).into(), "-"),
        ("empty rows", vec![0; COMPARE_TAIL_BYTES_MAX / 18 * 18].into(), "covered"),
    ]
}

/// Returns maximum-size documents with the worst-case memory expansion. They are too large to store
/// as files.
pub fn largest() -> Vec<(&'static str, Bytes)> {
    let binary = view(4).encode();
    let head = &binary[..MEMBERS_OFFSET];
    let count = |number: usize| postcard::to_vec(&number).expect("in memory");
    let capacity = VIEW_TAIL_BYTES_MAX - 100;
    let pairs = capacity / 8;
    let json = |list: &str, entry: &str| {
        let entries = vec![entry; (4 << 20) / (entry.len() + 1)].join(",");
        Bytes::from(format!("{{\"{list}\":[{entries}]}}"))
    };
    // Everything before the moves. An encoded view without moves ends with two empty lists.
    let mut moving = binary[..binary.len() - 2].to_vec();
    moving.extend(count(pairs));
    for partition in 0..pairs {
        moving.extend(count(partition));
        moving.extend([3, 1, 2, 4]);
    }
    let most = [&head[..18], &[0x80, 0x80, 0x04], &head[19..], &[0; 4]].concat();
    let empty = [most, count(capacity), vec![0; capacity]].concat();
    vec![
        ("too many members", view_of_members(capacity / (MEMBER_BYTES + 3)).into()),
        ("too many empty owner lists", framed(&empty).into()),
        ("too many moves", framed(&moving).into()),
        ("json of empty owner lists", json("owners", "[]")),
        ("json of epochs", json("last_changed", "1")),
        ("json of members", {
            let member =
                serde_json::to_value(view(4)).expect("in memory")["members"][0].to_string();
            json("members", &member)
        }),
        ("json a million deep", Bytes::from(b"[".repeat(1 << 20))),
    ]
}

/// Returns a valid view with the maximum number of partitions, all of which are moving.
pub fn largest_view() -> Vec<u8> {
    let mut document = serde_json::to_value(view(4)).expect("in memory");
    document["partitions"] = json!(1 << 16);
    document["owners"] = json!(vec![[1, 2, 3]; 1 << 16]);
    document["last_changed"] = json!(vec![1; 1 << 16]);
    let moves =
        (0..1 << 16).map(|partition: u32| (partition.to_string(), json!({ "target": [1, 2, 4] })));
    document["moves"] = Value::Object(moves.collect());
    let view: View = serde_json::from_value(document).expect("a view");
    postcard::to_vec(&view).expect("in memory")
}

/// Returns a view with the given number of members that is otherwise valid.
pub fn view_of_members(members: usize) -> Vec<u8> {
    let binary = view(4).encode();
    let rest_at = MEMBERS_OFFSET + 1 + 4 * MEMBER_BYTES;
    let mut bytes = binary[..MEMBERS_OFFSET].to_vec();
    bytes.extend(postcard::to_vec(&members).expect("in memory"));
    for id in 1..=members {
        bytes.extend(postcard::to_vec(&id).expect("in memory"));
        bytes.extend(&binary[MEMBERS_OFFSET + 2..][..MEMBER_BYTES - 1]);
    }
    bytes.extend(&binary[rest_at..]);
    framed(&bytes)
}

/// Prefixes an encoded view with its length, as in messages.
fn framed(view: &[u8]) -> Vec<u8> {
    [&postcard::to_vec(&view.len()).expect("in memory")[..], view].concat()
}

/// The offset of the members, after the format, cluster, epoch, partitions, datacenter and N.
const MEMBERS_OFFSET: usize = 1 + 16 + 2 + 7 + 1;
/// The encoded size of the first member of [`view`].
const MEMBER_BYTES: usize = 26;

fn named(name: &str, bytes: Vec<u8>) -> (String, Vec<u8>) {
    (name.to_owned(), bytes)
}

/// Builds a frame without any validation.
fn frame(kind: u8, flags: u16, header: &[u8], tail: &[u8]) -> Vec<u8> {
    let length = u32::try_from(14 + header.len() + tail.len()).expect("short");
    let header_length = u16::try_from(header.len()).expect("short");
    let mut frame = length.to_le_bytes().to_vec();
    frame.extend([1, kind]);
    frame.extend(flags.to_le_bytes());
    frame.extend(77u64.to_le_bytes());
    frame.extend(header_length.to_le_bytes());
    frame.extend(header);
    frame.extend(tail);
    frame
}

fn header_of(frame: &[u8]) -> Vec<u8> {
    let length = usize::from(u16::from_le_bytes([frame[16], frame[17]]));
    frame[18..18 + length].to_vec()
}

/// Returns the header with the worst-case memory expansion: peers of five bytes each.
fn peers_of_zeros() -> Vec<u8> {
    let status = postcard::to_vec(&NodeStatus::default()).expect("in memory");
    let head = [&EPOCH[..], &status].concat();
    let head = &head[..head.len() - 12]; // Omit the peer count and the fields after it.
    let peers = (HEADER_BYTES_MAX - head.len() - 3 - 10) / 5;
    let count = postcard::to_vec(&peers).expect("in memory");
    frame(MessageKind::Status.number(), 1, &[head, &count, &vec![0; peers * 5 + 10]].concat(), &[])
}

/// Returns a header filled with 13-byte replica entries, which exceeds the decoder's limit.
fn replicas_of_zeros() -> Vec<u8> {
    let quorum = Quorum::new(&QuorumRequest::default(), 3).expect("a valid quorum");
    let explained = ExplainReply {
        node: 0,
        token: 0,
        partition: 0,
        changed_in: 0,
        quorum,
        max_staleness_ms: None,
        datacenters: Default::default(),
        repair: Default::default(),
        bucket_n: 3,
        owners: Vec::new(),
        joining: None,
        fallbacks: Vec::new(),
        replicas: Vec::new(),
    };
    let explained = postcard::to_vec(&explained).expect("in memory");
    let head = [&EPOCH[..], &explained].concat();
    let head = &head[..head.len() - 2]; // Omit the replica count and the repair mode.
    let replicas = (HEADER_BYTES_MAX - head.len() - 3) / 13;
    let count = postcard::to_vec(&replicas).expect("in memory");
    frame(MessageKind::Explain.number(), 1, &[head, &count, &vec![0; replicas * 13]].concat(), &[])
}

/// Returns a report with one 11-byte node entry more than the limit.
fn nodes_of_zeros() -> Vec<u8> {
    let nodes = HOP_REPORT_NODES_MAX + 1;
    let count = postcard::to_vec(&nodes).expect("in memory");
    frame(
        MessageKind::HopLatencies.number(),
        1,
        &[&EPOCH[..], &count, &vec![0; nodes * 11]].concat(),
        &[],
    )
}

/// Returns a fault list with one 10-byte link more than the limit.
fn links_of_zeros() -> Vec<u8> {
    let links = FAULT_LINKS_MAX + 1;
    let count = postcard::to_vec(&links).expect("in memory");
    let rest = vec![0; links * LINK_BYTES + 4];
    frame(
        MessageKind::Faults.number(),
        1,
        &[&NO_FAULTS_BEFORE_LINKS, &count[..], &rest].concat(),
        &[],
    )
}

/// Returns a fault list with one link whose drop probability has the given bytes.
fn link_with_drop(probability: &[u8; 8]) -> Vec<u8> {
    // Peer, name, cut and the `Some` tag of the probability, followed by six absent fields and the
    // rest of the list.
    let link = [&[0, 0, 0, 1][..], probability, &[0; 6]].concat();
    let header = [&NO_FAULTS_BEFORE_LINKS[..], &[1], &link, &[0; 4]].concat();
    frame(MessageKind::Faults.number(), 1, &header, &[])
}

/// The epoch 0 as the first part of a reply's header.
const EPOCH: [u8; 5] = [1, 0, 0, 0, 0];

/// The epoch, followed by `seed`, `free_bytes`, `free_bytes_when` and `hold`.
const NO_FAULTS_BEFORE_LINKS: [u8; 9] = [1, 0, 0, 0, 0, 0, 0, 0, 0];

/// Encodes a length-prefixed message part.
fn part(fields: &[u8]) -> Vec<u8> {
    let length = u32::try_from(fields.len()).expect("short");
    [&length.to_le_bytes()[..], fields].concat()
}

/// The encoded size of a link with no faults.
const LINK_BYTES: usize = 10;

fn row(state: &'static [u8]) -> DumpedRow {
    DumpedRow {
        row: Bytes::from_static(b"row"),
        key: Bytes::from_static(b"key"),
        hint_for: Some(3),
        unverified: true,
        state: Some(Bytes::from_static(state)),
    }
}

fn partition(partition: u16) -> PartitionRepair {
    PartitionRepair {
        partition,
        in_sync_ms_ago: u64::MAX,
        unverified: true,
        keys_repaired: 1,
        bytes: 2,
        backlog: 3,
    }
}

fn context(actors: u32) -> CausalContext {
    let mut context = CausalContext::new();
    for node in 1..=actors {
        context.add_interval(Actor::new(node, 0), 0, 4);
        context.add_interval(Actor::new(node, 0), 6, 300);
    }
    context
}

fn register(siblings: u32) -> CrdtState {
    let mut register = CrdtState::unknown(ValueKind::Register);
    for node in 1..=siblings {
        let event = DotEvent { actor: Actor::new(node, 0), after: 300, counter: 305 };
        register.join(CrdtState::put(&context(1), event, Bytes::from_static(b"tea")));
    }
    register
}

fn state(operation: &Operation, kind: ValueKind) -> CrdtState {
    let event = DotEvent { actor: Actor::new(1, 0), after: 4, counter: 7 };
    let stamp =
        WriteStamp { event, at: HybridTimestamp::new(9_000, 1), wall_ms: 9_000, operation: 77 };
    CrdtState::unknown(kind)
        .change(operation, None, &stamp)
        .expect("the operation matches the kind")
}

fn set() -> CrdtState {
    state(&Operation::Add(vec!["tea".into(), "milk".into()]), ValueKind::Set)
}

fn map() -> CrdtState {
    state(&update(), ValueKind::Map)
}

/// Returns a map update with a field of every kind, including a nested map.
fn update() -> Operation {
    let field = |name: &'static str, kind, operation| {
        (MapField { name: name.into(), kind }, FieldChange::Change(operation))
    };
    let put =
        |value: &'static str| Operation::Put { value: value.into(), expires_ms: Some(10_000) };
    let session = Increment::Session { session: 1 << 100, sequence: 2, total: -300 };
    Operation::Update(vec![
        field("name", ValueKind::Register, put("Ann")),
        field("mood", ValueKind::Lww, put("good")),
        field("visits", ValueKind::Counter, Operation::Increment(session)),
        field("hits", ValueKind::Counter, Operation::Increment(Increment::Once(1))),
        field("tags", ValueKind::Set, Operation::Add(vec!["x".into()])),
        field("on", ValueKind::Flag, Operation::Enable),
        field("best", ValueKind::Max, Operation::Raise(-5)),
        field(
            "deep",
            ValueKind::Map,
            Operation::Update(vec![field("f", ValueKind::Flag, Operation::Enable)]),
        ),
    ])
}

fn token(context: &CausalContext) -> ContextToken {
    ContextToken::seal(&ClusterSecret([0; 32]), &[0; 16], &[0; 16], b"key", context)
}

fn view(partitions: u32) -> View {
    let member = |id: u32| Member {
        id: NodeId(id),
        incarnation: 1,
        address: ([10, 0, 0, 1], 4000).into(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: format!("z{id}"),
        weight: 1,
        state: MemberState::Active,
    };
    let partitions = Partitions::new(partitions).expect("a power of two");
    View::create(ClusterId([7; 16]), partitions, 3, (1..=4).map(member).collect()).expect("four").0
}

/// Returns an upper bound on the size of a view: every list and number is as long as possible.
pub fn max_view_bytes() -> usize {
    let id = |index: usize| u32::MAX - 100_000 + u32::try_from(index).expect("a small index");
    let view_of = |partitions: usize| {
        let owners = |first: usize| (first..first + 16).map(id).collect::<Vec<_>>();
        let per_partition = |value: Value| -> Value {
            (0..partitions).map(|partition| (partition.to_string(), value.clone())).collect()
        };
        let address = format!("{}a:65535", "a.".repeat(126));
        let datacenter = |index: usize| format!("d{index:030}");
        let datacenters = (0..atoll_ring::DATACENTERS_MAX).map(|index| {
            json!({ "id": index, "name": datacenter(index), "replicas": if index == 0 { 16 } else { 0 } })
        });
        let members = (0..MEMBERS_MAX).map(|index| {
            json!({
                "id": id(index), "incarnation": u32::MAX, "address": address,
                "client_address": address, "datacenter": datacenter(0),
                "zone": "z".repeat(ZONE_BYTES_MAX), "weight": u32::MAX, "state": "active",
            })
        });
        let removed = (0..1 << 16).map(|index| {
            json!({ "id": id(MEMBERS_MAX + index), "incarnation": u32::MAX, "epoch": u64::MAX })
        });
        let document = json!({
            "cluster": "07".repeat(16), "epoch": u64::MAX, "partitions": partitions,
            "datacenters": datacenters.collect::<Value>(),
            "bucket_n": 16, "members": members.collect::<Value>(),
            "removed": removed.collect::<Value>(),
            "voters": (0..VOTERS_MAX).map(id).collect::<Value>(),
            "owners": vec![owners(0); partitions], "last_changed": vec![1; partitions],
            "moves": per_partition(json!({ "target": owners(1) })),
            "wanted": per_partition(json!(owners(2))),
        });
        serde_json::from_value::<View>(document).expect("a valid view").encode().len()
    };
    // The size is linear in the number of partitions, except that the two partition numbers of
    // each, and four counts, grow from one byte to at most three.
    let (one, two) = (view_of(1), view_of(2));
    one + (two - one + 2 * 2) * (1 << 16)
}
