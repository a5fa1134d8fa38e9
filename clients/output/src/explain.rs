//! The routing and fault tolerance of a request: `atoll.explain/v1`.

use std::{collections::BTreeSet, time::Duration};

use atoll_client::{
    Client, Consistency, ConsistencyLevel, EventualReason, ExplainReply, Explanation,
    LatencyEstimate, LatencySamples, LossTolerance, NodeId, Options, QuorumRequest, ReplicaHealth,
    ReplicaInfo,
};
use futures_util::future::join_all;
use itertools::Itertools;
use serde::Serialize;

use crate::{
    conditions::Forecast,
    format::{approximate_ms, significant},
    name::RowName,
    object,
};

mod datacenters;

/// The time that a replica has to report whether it is read-only.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);

/// The number of samples below which an estimate has no 99th percentile.
const P99_SAMPLES_MIN: u32 = 100;

/// Asks the replicas that are not known to be down whether they are read-only. A replica that does
/// not respond is assumed to be writable.
pub async fn read_only_nodes(client: &Client, details: &ExplainReply) -> BTreeSet<u32> {
    let replicas = details.replicas.iter();
    let live = replicas.filter(|replica| !matches!(replica.health, ReplicaHealth::Down(_)));
    let requests = live.map(|replica| client.status(NodeId(replica.node), STATUS_TIMEOUT));
    let statuses = join_all(requests).await.into_iter().flatten();
    statuses.filter(|status| !status.read_only.is_empty()).map(|status| status.node).collect()
}

/// Returns the state of a replica: `read-only` if it is up but its disk is full, or its health.
pub fn state(replica: &ReplicaInfo, read_only: &BTreeSet<u32>) -> &'static str {
    match replica.health {
        ReplicaHealth::Up if read_only.contains(&replica.node) => "read-only",
        _ => replica.health.as_str(),
    }
}

/// Builds the `atoll.explain/v1` document.
pub fn document(
    key: &RowName,
    explanation: &Explanation,
    read_only: &BTreeSet<u32>,
    is_strong: bool,
    forecast: Option<&Forecast>,
) -> impl Serialize {
    let details = &explanation.details;
    let quorum = &details.quorum;
    let tolerance = details.tolerance_with_read_only(|node| read_only.contains(&node));
    let [consistency, reason] = consistency(details, is_strong);
    let time = |p50_micros, p99_micros, samples: u32, age_ms: u32| {
        object! {
            p50_ms: significant(ms(p50_micros)),
            // null: too few samples
            p99_ms: (samples >= P99_SAMPLES_MIN).then(|| significant(ms(p99_micros))),
            samples,
            age_ms,
        }
    };
    // null: not measured recently
    let measured = |hop: &LatencySamples| {
        Some(time(hop.quantile(0.5)?, hop.quantile(0.99)?, hop.count, hop.age_ms))
    };
    let expected = |it: LatencyEstimate| time(it.p50_micros, it.p99_micros, it.samples, it.age_ms);
    let replicas = details.replicas.iter().map(|replica| {
        object! {
            node: NodeId(replica.node).to_string(),
            ?datacenter: details.datacenters.of(replica.node).map(|group| group.name),
            zone: &replica.zone,
            role: role(details, replica.node),
            owner: details.owners.contains(&replica.node),
            ?future_owner: details.joining.as_ref().map(|owners| owners.contains(&replica.node)),
            state: state(replica, read_only),
            ?reason: match &replica.health {
                ReplicaHealth::Down(reason) => Some(reason),
                _ => None,
            },
            ?ping_ms: (replica.round_trip_micros > 0).then(|| ms(replica.round_trip_micros)),
            fetch: measured(&replica.fetch),
            written: measured(&replica.written),
            fsynced: measured(&replica.durable),
        }
    });
    let levels = datacenters::levels(details);
    let summary = summary_lines(details, read_only, is_strong).into_iter();
    let summary = summary.map(|[label, text]| object! { label, text });
    object! {
        schema: "atoll.explain/v1",
        ..key,
        node: NodeId(details.node).to_string(),
        epoch: explanation.epoch.0,
        token: format!("{:016x}", details.token),
        partition: details.partition,
        changed_in: details.changed_in,
        settings: object! {
            n: quorum.replicas(),
            r: quorum.r(),
            w: quorum.w(),
            pr: quorum.pr(),
            pw: quorum.pw(),
            dw: quorum.dw(),
            sloppy: quorum.sloppy(),
            ?read_level: levels.map(|[read, _]| read.level.to_string()),
            ?write_level: levels.map(|[_, write]| write.level.to_string()),
            ?datacenter: levels.and_then(|[read, write]| read.datacenter.or(write.datacenter)),
        },
        consistency,
        consistency_reason: reason,
        // null: the quorum cannot be met at present
        may_fail: object! {
            read: tolerance.read,
            write: tolerance.write,
            removal: tolerance.removal,
            without_loss: tolerance.loss.running,
            without_loss_and_power: tolerance.loss.after_power_loss,
        },
        expected: object! {
            read: details.expected_read().map(expected),
            write: details.expected_write().map(expected),
        },
        replicas: replicas.collect_vec(),
        ?datacenters: datacenters::document(details),
        ?wan_copies_per_write: levels.map(|_| datacenters::wan_copies(details, is_strong)),
        ?staleness: datacenters::staleness_document(details).filter(|_| !is_strong),
        // human-readable summary; the wording may change
        summary: summary.collect_vec(),
        ..forecast,
        took_ms: explanation.latency.as_secs_f64() * 1000.0,
    }
}

/// Returns the name of the consistency level and an explanation of it.
pub fn consistency(details: &ExplainReply, is_strong: bool) -> [String; 2] {
    if is_strong {
        let reason = "every write and every read is confirmed by a majority of the owners";
        return ["linearizable".into(), reason.into()];
    }
    let consistency = details.consistency();
    let label = Consistency::label(&details.quorum, &details.quorum);
    let is_spread = details.datacenter_losses().len() > 1;
    let counts_fallbacks =
        matches!(consistency, Consistency::Eventual(EventualReason::FallbacksCount { .. }));
    let overlap = match datacenters::place_of_overlap(details).filter(|_| is_spread) {
        None => consistency.to_string(),
        // pr and pw may count owners in other datacenters, so their sum would prove nothing.
        Some(name) if counts_fallbacks => format!(
            "the quorums overlap in datacenter {name}, but fallbacks may substitute for owners: \
             if owners are unreachable, a read may miss a write until its hint is delivered \
             (--strict counts owners only)"
        ),
        Some(name) => format!("in datacenter {name}, {consistency}"),
    };
    let reason = match datacenters::levels(details).filter(|_| is_spread) {
        Some([read, write])
            if label != "strict" && read.datacenter.is_some() && write.datacenter.is_some() =>
        {
            format!("{overlap}. Reads may miss recent writes from other datacenters")
        }
        _ if label == "local-strict" => {
            format!("{overlap}. This may not hold for requests from other datacenters")
        }
        _ => overlap,
    };
    [label.into(), reason]
}

/// Returns the human-readable summary as pairs of label and text.
pub fn summary_lines(
    details: &ExplainReply,
    read_only: &BTreeSet<u32>,
    is_strong: bool,
) -> Vec<[String; 2]> {
    let quorum = &details.quorum;
    let tolerance = details.tolerance_with_read_only(|node| read_only.contains(&node));
    let mode = if quorum.sloppy() {
        format!("sloppy, pr {}, pw {}", quorum.pr(), quorum.pw())
    } else {
        "strict, owners only".into()
    };
    let settings = match datacenters::levels(details) {
        _ if is_strong => format!("strong, {} of {} owners", quorum.w(), quorum.replicas()),
        Some([read, write]) => format!(
            "{} owners, r {read} ({}), w {write} ({}), dw {}, {mode}",
            quorum.replicas(),
            quorum.r(),
            quorum.w(),
            quorum.dw()
        ),
        None => format!(
            "n {} of {}, r {}, w {}, dw {}, {mode}",
            quorum.replicas(),
            details.bucket_n,
            quorum.r(),
            quorum.w(),
            quorum.dw()
        ),
    };
    let moving = details.joining.as_ref().map(
        |_| "the partition is moving: a quorum is required of both the old and the new owners",
    );
    let reads = match (tolerance.read, quorum.sloppy()) {
        (Some(count), _) => describe_tolerance(count),
        (None, false) => "unavailable: too few owners are up".into(),
        (None, true) => {
            "too few owners are up; only keys that have hints on fallbacks can be read".into()
        }
    };
    let writes = match tolerance.write {
        Some(count) => describe_tolerance(count),
        None if details.tolerance().write.is_some() => {
            "unavailable: too many nodes are read-only".into()
        }
        None => "unavailable: too few nodes are up".into(),
    };
    let removals = match tolerance.removal {
        Some(count) => describe_tolerance(count),
        None => "unavailable: too few owners are up".into(),
    };
    let removals = format!("{removals}; a delete or removal without a context reads owners first");
    let node = NodeId(details.node);
    let time = |expected: Option<LatencyEstimate>| match expected {
        Some(LatencyEstimate { p50_micros, p99_micros, samples, age_ms }) => {
            let p99 = format!(", p99 {} ms", approximate_ms(ms(p99_micros)));
            format!(
                "p50 {} ms{} (at {node}, from {samples} samples per replica in the last {} s)",
                approximate_ms(ms(p50_micros)),
                if samples < P99_SAMPLES_MIN { "" } else { &p99 },
                age_ms.div_ceil(1000).max(1)
            )
        }
        None => format!("unknown: too few replicas have recently responded to {node}"),
    };
    let write_latency = match details.expected_write() {
        None if !details.owners.contains(&node.0) => {
            format!("unknown: {node} forwards writes to an owner")
        }
        expected => time(expected),
    };
    let mut all = vec![["settings".into(), settings]];
    all.extend(moving.map(|text| ["moving".into(), text.into()]));
    all.extend([
        consistency(details, is_strong),
        ["reads".into(), reads],
        ["writes".into(), writes],
    ]);
    all.extend((tolerance.removal < tolerance.write).then(|| ["removals".into(), removals]));
    all.extend([
        ["durability".into(), describe_durability(tolerance.loss)],
        ["read latency".into(), time(details.expected_read())],
        ["write latency".into(), write_latency],
    ]);
    all.extend(datacenters::summary_lines(details, is_strong));
    all.extend(datacenters::staleness_line(details).filter(|_| !is_strong));
    all
}

/// Describes the failures that an acknowledged write survives.
fn describe_durability(loss: LossTolerance) -> String {
    let lost = |count| match count {
        0 => "no node".to_owned(),
        1 => "any 1 node".to_owned(),
        count => format!("any {count} nodes"),
    };
    let running = lost(loss.running);
    if (loss.running, loss.after_power_loss) == (0, Some(0)) {
        return "an acknowledged write may be on only one disk: it survives a power failure, but \
                not the loss of that disk"
            .into();
    }
    match loss.after_power_loss {
        Some(same) if same == loss.running => format!(
            "acknowledged writes survive the permanent loss of {running}, even if all other nodes \
             lose power"
        ),
        Some(fewer) => format!(
            "acknowledged writes survive the permanent loss of {running}, or of {} if all other \
             nodes lose power",
            lost(fewer)
        ),
        None => format!(
            "acknowledged writes survive the permanent loss of {running} while the others stay up; \
             a cluster-wide power failure loses recent writes (dw 0)"
        ),
    }
}

fn describe_tolerance(count: u8) -> String {
    match count {
        0 => "tolerates no further node failure".into(),
        1 => "tolerates 1 node failure".into(),
        count => format!("tolerates {count} node failures"),
    }
}

/// Returns the node's role for the key: `owner 2`, `owner 3, leaving`, `joining as owner 3` or
/// `fallback 1`. The number counts within the node's datacenter.
pub fn role(details: &ExplainReply, node: u32) -> String {
    let is_beside = |other: &&u32| details.datacenters.of(**other) == details.datacenters.of(node);
    let position_in = |nodes: &[u32]| {
        nodes.iter().filter(is_beside).position(|other| *other == node).map(|index| index + 1)
    };
    let joins = details.joining.as_deref().map(position_in);
    match (position_in(&details.owners), joins, position_in(&details.fallbacks)) {
        (Some(number), Some(None), _) => format!("owner {number}, leaving"),
        (Some(number), _, _) => format!("owner {number}"),
        (None, Some(Some(number)), _) => format!("joining as owner {number}"),
        (None, _, Some(number)) => format!("fallback {number}"),
        (None, _, None) => "none".into(),
    }
}

/// Converts microseconds to milliseconds.
pub fn ms(micros: u32) -> f64 {
    f64::from(micros) / 1000.0
}

/// Sets the quorum that strong buckets always use: a majority of the owners.
///
/// # Errors
/// Fails if `options` already specifies a quorum.
pub fn apply_strong_quorum(options: &mut Options) -> Result<(), &'static str> {
    let unset = QuorumRequest { datacenter: options.quorum.datacenter, ..QuorumRequest::default() };
    if options.quorum != unset {
        return Err("quorum options cannot be used with a strong bucket");
    }
    let majority = Some(ConsistencyLevel::Quorum);
    options.quorum = QuorumRequest { r: majority, w: majority, sloppy: Some(false), ..unset };
    Ok(())
}

#[cfg(test)]
mod tests {
    use atoll_ring::{ClusterId, Member, MemberState, Partitions, Quorum, Replication, View};
    use atoll_wire::NodeDatacenters;

    use super::*;

    fn example_details(settings: &QuorumRequest, joining: Option<Vec<u32>>) -> ExplainReply {
        let replica = |node| ReplicaInfo {
            node,
            zone: "z".into(),
            health: if node == 3 {
                ReplicaHealth::Down("killed".into())
            } else {
                ReplicaHealth::Up
            },
            round_trip_micros: 300,
            fetch: LatencySamples::new(
                [vec![412; 58], vec![1630; 2]].concat().into_iter().filter(|_| node < 3).collect(),
                Duration::from_millis(2300),
            ),
            written: Default::default(),
            durable: Default::default(),
        };
        ExplainReply {
            node: 1,
            token: 1,
            partition: 2,
            changed_in: 3,
            quorum: Quorum::new(settings, 3).expect("valid quorum"),
            max_staleness_ms: None,
            datacenters: Default::default(),
            bucket_n: 3,
            owners: vec![1, 2, 3],
            joining,
            fallbacks: vec![5],
            replicas: [1, 2, 3, 4, 5].map(replica).to_vec(),
            repair: Default::default(),
        }
    }

    fn summary_pairs(details: &ExplainReply) -> Vec<(String, String)> {
        summary_lines(details, &BTreeSet::new(), false)
            .into_iter()
            .map(|[label, text]| (label, text))
            .collect()
    }

    /// Returns the reason for the consistency of a request in eu. Both eu and us have three owners.
    fn reason_in_eu(r: &str, w: &str, sloppy: bool) -> String {
        let member = |id: u32| Member {
            id: NodeId(id),
            incarnation: 0,
            address: ([127, 0, 0, 1], 7400).into(),
            client_address: None,
            datacenter: if id <= 3 { "eu" } else { "us" }.parse().unwrap(),
            zone: "z".into(),
            weight: 1,
            state: MemberState::Active,
        };
        let (partitions, members) = (Partitions::new(1).unwrap(), (1..=6).map(member).collect());
        let (view, _) = View::create(ClusterId([7; 16]), partitions, 3, members).unwrap();
        let request = QuorumRequest {
            r: Some(r.parse().unwrap()),
            w: Some(w.parse().unwrap()),
            sloppy: Some(sloppy),
            datacenter: "eu".parse().ok(),
            ..QuorumRequest::default()
        };
        let details = ExplainReply {
            quorum: Quorum::resolve(&request, &view, Replication::everywhere(3)).unwrap(),
            datacenters: NodeDatacenters::new(&view, (1..=6).map(NodeId)),
            owners: (1..=6).collect(),
            fallbacks: Vec::new(),
            ..example_details(&QuorumRequest::default(), None)
        };
        let [_, reason] = consistency(&details, false);
        reason
    }

    #[test]
    fn overlap_within_one_datacenter_names_it_and_counts_only_its_owners() {
        let overlap = "in datacenter eu, 2 + 2 > 3: among 3 owners";
        let too_few = "in datacenter eu, r + w = 1 + 2 is not above n = 3";
        for (r, w, sloppy, start) in [
            ("each-quorum", "local-quorum", false, overlap),
            ("local-quorum", "each-quorum", false, overlap),
            ("local-quorum", "local-quorum", false, overlap),
            ("local-one", "local-quorum", false, too_few),
            ("local-one", "each-quorum", false, too_few),
            ("each-quorum", "local-quorum", true, "the quorums overlap in datacenter eu, but"),
            ("each-quorum", "each-quorum", false, "4 + 4 > 6"),
            ("local-quorum", "all", false, "2 + 6 > 6"),
            ("local-quorum", "quorum", false, "r + w = 2 + 4 is not above n = 6"),
        ] {
            let reason = reason_in_eu(r, w, sloppy);
            assert!(reason.starts_with(start), "r {r}, w {w}: {reason}");
        }
    }

    /// The default quorum is sloppy, so consistency is eventual. One owner is down.
    #[test]
    fn summary_describes_default_quorum_with_one_owner_down() {
        let summary = summary_pairs(&example_details(&QuorumRequest::default(), None));
        let summary: Vec<(&str, &str)> =
            summary.iter().map(|(label, text)| (label.as_str(), text.as_str())).collect();
        assert_eq!(summary[0], ("settings", "n 3 of 3, r 2, w 2, dw 2, sloppy, pr 0, pw 0"));
        assert!(summary[1].0 == "eventual" && summary[1].1.contains("--strict"));
        assert_eq!(summary[2], ("reads", "tolerates no further node failure"));
        assert_eq!(summary[3], ("writes", "tolerates 1 node failure"));
        assert_eq!(summary[4].0, "removals");
        assert!(summary[4].1.starts_with("tolerates no further node failure; a delete"));
        assert!(
            summary[5]
                .1
                .starts_with("acknowledged writes survive the permanent loss of any 1 node")
        );
        assert_eq!(
            summary[6],
            ("read latency", "p50 0.4 ms (at n1, from 60 samples per replica in the last 3 s)")
        );
        assert_eq!(summary[7].1, "unknown: too few replicas have recently responded to n1");
    }

    /// Owners n1 and n2 and fallback n5 are up.
    #[test]
    fn read_only_nodes_count_for_reads_but_not_for_writes() {
        let details = example_details(&QuorumRequest::default(), None);
        for (read_only, writes) in [
            (BTreeSet::from([1]), "tolerates no further node failure"),
            (BTreeSet::from([1, 5]), "unavailable: too many nodes are read-only"),
        ] {
            let summary = summary_lines(&details, &read_only, false);
            assert_eq!(summary[2], ["reads", "tolerates no further node failure"]);
            assert_eq!(summary[3], ["writes", writes]);
            let states = [0, 1].map(|index| state(&details.replicas[index], &read_only));
            assert_eq!(states, ["read-only", "up"]);
        }
    }

    #[test]
    fn summary_reports_moving_partition_and_node_roles() {
        let strict = QuorumRequest { sloppy: Some(false), ..QuorumRequest::default() };
        let details = example_details(&strict, Some(vec![1, 2, 4]));
        let summary = summary_pairs(&details);
        assert_eq!(summary[1].0, "moving");
        assert_eq!(summary[2].0, "strict");
        let roles: Vec<String> = [1, 2, 3, 4, 5].map(|node| role(&details, node)).to_vec();
        assert_eq!(
            roles,
            ["owner 1", "owner 2", "owner 3, leaving", "joining as owner 3", "fallback 1"]
        );
    }
}
