//! Snapshot tests of the dashboard. Regenerate the expected files with `ATOLL_BLESS=1` and review
//! them.

use std::{env, fs, path::Path, sync::Arc};

use atoll_client::NodeStatus;
use atoll_ring::{ClusterId, Member, MemberState, Partitions, View};
use atoll_testnet::{NodeReport, TestnetNode, TestnetNodeState, TestnetSnapshot};
use atoll_wire::{
    PeerStatus, SparseHistogram,
    histogram::{HISTOGRAM_BUCKETS, bucket},
};
use ratatui::{Terminal, backend::TestBackend};

use super::*;
use crate::testnet::watch::rates::SnapshotHistory;

/// Returns a snapshot of a healthy testnet after `uptime_ms` of steady load.
fn healthy_snapshot(nodes: u32, uptime_ms: u64) -> TestnetSnapshot {
    let member = |node: u32| Member {
        id: NodeId(node),
        incarnation: 0,
        address: format!("127.0.0.1:{}", 7400 + node).parse().unwrap(),
        client_address: None,
        datacenter: atoll_ring::Datacenter::default(),
        zone: format!("z{}", (node - 1) % 3 + 1),
        weight: 1,
        state: MemberState::Active,
    };
    let members: Vec<Member> = (1..=nodes).map(member).collect();
    let partitions = Partitions::new(256).unwrap();
    let copies = u8::try_from(nodes.min(3)).unwrap();
    let (view, _) = View::create(ClusterId([7; 16]), partitions, copies, members.clone()).unwrap();
    let report = |member: &Member| {
        let others = members.iter().filter(|other| other.id != member.id);
        let peer = |other: &Member| PeerStatus {
            node: other.id.0,
            up: true,
            round_trip_micros: 200 + 10 * (other.id.0 + member.id.0),
            hints: 0,
            reason: String::new(),
        };
        let status = NodeStatus {
            node: member.id.0,
            epoch: 1,
            uptime_ms,
            resident_bytes: 12 << 20,
            keys: 6000,
            compared_ms_ago: 8_200,
            read_times: times(uptime_ms / 4, 900),
            write_times: times(uptime_ms / 10, 3_100),
            peers: others.map(peer).collect(),
            ..NodeStatus::default()
        };
        NodeReport {
            node: TestnetNode::new(Path::new("/"), member.clone()),
            state: TestnetNodeState::Ready,
            pid: Some(4000 + member.id.0),
            status: Some(status),
        }
    };
    TestnetSnapshot {
        reports: members.iter().map(report).collect(),
        view: Some(Arc::new(view)),
        ..TestnetSnapshot::default()
    }
}

fn times(count: u64, micros: u64) -> SparseHistogram {
    let mut counts = [0; HISTOGRAM_BUCKETS];
    counts[bucket(Duration::from_micros(micros))] = count;
    SparseHistogram::from_counts(counts)
}

/// Adds failures: n2 is dead, n4 is paused, n1 and n3 are partitioned, and n5 has a slow link to
/// n1, pending hints and reads with stale replicas.
fn with_failures(mut snapshot: TestnetSnapshot) -> TestnetSnapshot {
    for (node, state) in [(2, TestnetNodeState::Dead), (4, TestnetNodeState::Paused)] {
        snapshot.reports[node - 1].state = state;
        snapshot.reports[node - 1].status = None;
    }
    for (node, other) in [(1, 3), (3, 1)] {
        let peers = &mut snapshot.reports[node - 1].status.as_mut().unwrap().peers;
        peers.iter_mut().find(|peer| peer.node == other).unwrap().up = false;
    }
    let slow_node = snapshot.reports[4].status.as_mut().unwrap();
    slow_node.peers[0].round_trip_micros = 41_300;
    slow_node.hints = 42;
    slow_node.reads_behind = slow_node.uptime_ms / 100;
    slow_node.unmet = slow_node.uptime_ms / 1000;
    slow_node.unverified_partitions = 3;
    snapshot
}

fn build_history(snapshot_at: impl Fn(u64) -> TestnetSnapshot) -> SnapshotHistory {
    let mut history = SnapshotHistory::default();
    for number in 0..20 {
        history.add(snapshot_at(10_000 + number * 500));
    }
    history
}

fn render(history: &SnapshotHistory, selected: u32, (width, height): (u16, u16)) -> String {
    let message = Some(("n2 killed".to_owned(), StatusColor::Good));
    let scene = DashboardScene::new("dev", history, Some(NodeId(selected)), message);
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| draw(frame.buffer_mut(), &scene, RenderMode::Monochrome)).unwrap();
    let buffer = terminal.backend().buffer();
    let line = |y| {
        let cells = (0..width).map(|x| buffer.cell((x, y)).unwrap().symbol());
        cells.collect::<String>().trim_end().to_owned() + "\n"
    };
    (0..height).map(line).collect()
}

#[test]
fn healthy_and_degraded_screens_match_snapshots() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/testnet/watch/draw/pictures");
    let (healthy, degraded) = (
        build_history(|ms| healthy_snapshot(5, ms)),
        build_history(|ms| with_failures(healthy_snapshot(5, ms))),
    );
    for (history, name, size) in [
        (&healthy, "well-80x24", (80, 24)),
        (&degraded, "broken-80x24", (80, 24)),
        (&healthy, "well-140x45", (140, 45)),
        (&degraded, "broken-140x45", (140, 45)),
    ] {
        let drawn = render(history, 2, size);
        let path = dir.join(name).with_extension("txt");
        if env::var_os("ATOLL_BLESS").is_some_and(|bless| bless == "1") {
            fs::write(&path, &drawn).unwrap();
        }
        let expected = fs::read_to_string(&path).unwrap_or_default();
        assert_eq!(
            drawn, expected,
            "{name}: if the change is intended, regenerate with ATOLL_BLESS=1"
        );
    }
}

#[test]
fn unreachable_owners_are_dark_and_rim_shows_health() {
    let colors = |history: &SnapshotHistory| {
        let scene = DashboardScene::new("dev", history, None, None);
        let mut buffer = Buffer::empty(Rect::new(0, 0, 80, 24));
        draw(&mut buffer, &scene, RenderMode::Colors);
        let cells = buffer.content().iter().filter(|cell| "▀▄".contains(cell.symbol()));
        cells.flat_map(|cell| [cell.fg, cell.bg]).collect::<Vec<Color>>()
    };
    let (healthy, degraded) = (
        colors(&build_history(|ms| healthy_snapshot(5, ms))),
        colors(&build_history(|ms| with_failures(healthy_snapshot(5, ms)))),
    );
    let dark = Color::Indexed(237);
    for node in (1..=5).map(NodeId) {
        assert!(healthy.contains(&node_color(node)), "{node} must be drawn as an owner");
    }
    assert!(healthy.contains(&Color::Green) && !healthy.contains(&dark));
    for unreachable in [NodeId(2), NodeId(4)] {
        assert!(
            !degraded.contains(&node_color(unreachable)),
            "{unreachable} is unreachable and must be drawn dark"
        );
    }
    for expected in [dark, Color::Yellow, Color::Red, node_color(NodeId(1))] {
        assert!(degraded.contains(&expected), "{expected:?}");
    }
}

#[test]
fn selected_node_and_help_are_visible_at_any_size() {
    for nodes in [1, 2, 12, 64] {
        let history = build_history(|ms| healthy_snapshot(nodes, ms));
        for width in (1..200).step_by(13) {
            for height in (1..70).step_by(7) {
                let drawn = render(&history, nodes, (width, height));
                if width >= WIDTH_MIN && height >= HEIGHT_MIN {
                    assert!(drawn.contains(&format!("▸▌n{nodes}")), "{nodes} {width}x{height}");
                    assert!(drawn.contains("q quit"), "{nodes} {width}x{height}");
                }
            }
        }
    }
    let nothing = render(&SnapshotHistory::default(), 1, (80, 24));
    assert!(nothing.contains("loading") && nothing.contains("waiting for a ring view from a node"));
}

#[test]
fn window_follows_selection_and_stays_in_range() {
    let windows = [0, 3, 9].map(|selected| window(10, 4, selected));
    assert_eq!(windows, [0..4, 1..5, 6..10]);
    assert_eq!([window(3, 4, 2), window(0, 4, 0), window(4, 0, 3)], [0..3, 0..0, 3..3]);
}

#[test]
fn times_and_rates_are_formatted_compactly() {
    let micros = [0, 40, 412, 9_949, 9_950, 41_300, 999_499, 999_500, 4_000_000_000];
    let labels = micros.map(short_ms);
    assert_eq!(labels, ["ok", "0.0", "0.4", "9.9", "10", "41", "999", "1s", "99s"]);
    assert_eq!([0.0, 0.04, 3.51, 9.96, 1234.5].map(format_rate), ["0", "0.0", "3.5", "10", "1234"]);
    let times =
        [90, 4_200, 41_000, 1_250_000].map(|micros| format_time(Duration::from_micros(micros)));
    assert_eq!(times, ["0.1 ms", "4.2 ms", "41 ms", "1.2 s"]);
    assert_eq!(sparkline(&[0.0, 5.0, 10.0], 2), "▅█");
    assert_eq!(sparkline(&[0.0, 0.0], 9), "▁▁");
}
