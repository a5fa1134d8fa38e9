//! Tests of fault list parsing, validation and time windows.

use super::*;

fn parsed(text: &str) -> FaultList {
    FaultList::parse(text).expect(text)
}

#[test]
fn all_fields_round_trip_through_toml() {
    let text = r#"
        seed = 7
        free_bytes = 1000000
        free_bytes_when = { from_ms = 5 }
        hold = ["copy", "page", "done", "clean"]

        [[links]]
        peer = 2
        name = "slow"
        drop = 0.05
        delay_ms = 40
        jitter_ms = 10
        duplicate = 1
        reorder = 0.000001
        bandwidth_bits = 1000000
        when = { from_ms = 10, until_ms = 20, every_ms = 50 }

        [[links]]
        peer = 3
        cut = true

        [disk]
        slow_ms = 20

        [clock]
        ahead_ms = -3600000
    "#;
    let list = parsed(text);
    let probability = Probability::from_millionths;
    assert_eq!(list.seed, 7);
    assert_eq!(list.hold, MoveStep::ALL);
    let slow = LinkFault {
        drop: probability(50_000),
        delay_ms: Some(40),
        jitter_ms: Some(10),
        duplicate: probability(1_000_000),
        reorder: probability(1),
        bandwidth_bits: Some(1_000_000),
        when: Some(FaultWindow { from_ms: 10, until_ms: Some(20), every_ms: Some(50) }),
        ..LinkFault::new(NodeId(2), "slow")
    };
    assert_eq!(list.links, [slow, LinkFault { cut: true, ..LinkFault::new(NodeId(3), "") }]);
    assert_eq!(list.clock, Some(ClockFault { ahead_ms: -3_600_000, when: None }));
    assert_eq!(parsed(&list.to_toml()), list);
    assert_eq!(parsed(""), FaultList::default());
    assert_eq!(parsed(&FaultList::default().to_toml()), FaultList::default());
}

/// Each error message contains the term that identifies the mistake.
#[test]
fn invalid_lists_are_rejected_with_specific_messages() {
    for (text, expected) in [
        ("sead = 7", "sead"),
        ("free_bytes = -7", "free_bytes"),
        ("free_bytes_when = { from_ms = 5 }", "without free_bytes"),
        ("hold = [\"dine\"]", "dine"),
        ("[[links]]\ncut = true", "peer"),
        ("[[links]]\npeer = 2", "n2 has no fault"),
        ("[[links]]\npeer = 2\nwhen = { from_ms = 1 }", "n2 has no fault"),
        ("[[links]]\npeer = 2\ndorp = 0.1", "dorp"),
        ("[[links]]\npeer = 2\ndrop = 0", "probability"),
        ("[[links]]\npeer = 2\ndrop = 1.01", "probability"),
        ("[[links]]\npeer = 2\ndrop = nan", "probability"),
        ("[[links]]\npeer = 2\ndrop = -0.5", "probability"),
        ("[[links]]\npeer = 2\ndrop = \"5 %\"", "drop"),
        ("[[links]]\npeer = 2\ndelay_ms = 10001", "10001 ms: at most 10000"),
        ("[[links]]\npeer = 2\njitter_ms = 1", "a jitter of 1 ms"),
        ("[[links]]\npeer = 2\ndelay_ms = 4\njitter_ms = 5", "a jitter of 5 ms"),
        ("[[links]]\npeer = 2\nbandwidth_bits = 0", "use cut"),
        ("[[links]]\npeer = 2\nname = \"Two words\"\ncut = true", "Two words"),
        ("[[links]]\npeer = 2\nname = \"seventeen-letters\"\ncut = true", "at most 16"),
        ("[[links]]\npeer = 2\ncut = true\nwhen = { from_ms = 9, until_ms = 9 }", "end after"),
        ("[[links]]\npeer = 2\ncut = true\nwhen = { from_ms = 9, every_ms = 9 }", "end after"),
        (
            "[[links]]\npeer = 2\ncut = true\nwhen = { from_ms = 1, until_ms = 5, every_ms = 4 }",
            "end after",
        ),
        ("[disk]\nslow_ms = 0", "disk delay of 0 ms"),
        ("[disk]\nwhen = { from_ms = 1 }", "slow_ms"),
        ("[clock]\nahead_ms = 0", "nonzero"),
        ("[clock]\nahead_ms = -9223372036854775808", "either direction"),
        ("[certificate]\nexpired = true", "certificate"),
    ] {
        let error = FaultList::parse(text).expect_err(text).to_string();
        assert!(error.contains(expected), "{text:?}: {error:?} does not mention {expected:?}");
    }
    let too_many = "[[links]]\npeer = 2\ncut = true\n".repeat(FAULT_LINKS_MAX + 1);
    let error = FaultList::parse(&too_many).expect_err("too many").to_string();
    assert!(error.contains("at most 256"), "{error}");
    parsed(&"[[links]]\npeer = 2\ncut = true\n".repeat(FAULT_LINKS_MAX));
}

/// Compares each window with its expected timeline, one millisecond at a time.
#[test]
fn window_is_active_and_changes_at_expected_times() {
    for (from_ms, until_ms, every_ms, expected) in [
        (3, None, None, "...#########"),
        (0, None, None, "############"),
        (3, Some(6), None, "...###......"),
        (3, Some(5), Some(4), "...##..##..#"),
        (0, Some(1), Some(2), "#.#.#.#.#.#."),
    ] {
        let when = FaultWindow { from_ms, until_ms, every_ms };
        let is_active = |now| when.is_active_at(now);
        let actual: String = (0..12).map(|now| if is_active(now) { '#' } else { '.' }).collect();
        assert_eq!(actual, expected, "{when:?}");
        for now in 0..6 {
            let next = (now + 1..40).find(|later| is_active(*later) != is_active(now));
            assert_eq!(when.next_change_after(now), next, "{when:?} after {now}");
        }
    }
    let end_of_time =
        FaultWindow { from_ms: 1, until_ms: Some(u64::MAX), every_ms: Some(u64::MAX) };
    assert!(end_of_time.is_active_at(u64::MAX - 1));
    let hostile = FaultWindow { from_ms: 5, until_ms: Some(1), every_ms: Some(0) };
    assert!(!hostile.is_active_at(7) && hostile.next_change_after(7).is_none());
}

#[test]
fn each_fault_is_active_only_in_its_own_window() {
    let list = parsed(
        r#"
        free_bytes = 9
        free_bytes_when = { from_ms = 10, until_ms = 20 }
        hold = ["copy"]
        links = [
            { peer = 2, cut = true, when = { from_ms = 20, until_ms = 30 } },
            { peer = 3, cut = true },
        ]
        disk = { slow_ms = 5, when = { from_ms = 30, until_ms = 40 } }
        clock = { ahead_ms = 6, when = { from_ms = 40, until_ms = 50 } }
        "#,
    );
    let actual = [5, 15, 25, 35, 45, 55].map(|now| {
        let active = list.active_at(now);
        assert_eq!(active.hold, [MoveStep::Copy]);
        let links = active.links.len();
        (active.free_bytes, links, active.slow_ms, active.clock_ahead_ms)
    });
    let expected = [
        (None, 1, None, None),
        (Some(9), 1, None, None),
        (None, 2, None, None),
        (None, 1, Some(5), None),
        (None, 1, None, Some(6)),
        (None, 1, None, None),
    ];
    assert_eq!(actual, expected);
}

#[test]
fn largest_list_fits_in_frame_header() {
    let ms = FAULT_TIME_MS_MAX;
    let when = Some(FaultWindow { from_ms: ms / 2, until_ms: Some(ms), every_ms: Some(ms) });
    let link = LinkFault {
        peer: NodeId(u32::MAX),
        name: "x".repeat(FAULT_NAME_BYTES_MAX),
        cut: true,
        drop: Probability::from_millionths(1),
        delay_ms: Some(FAULT_DELAY_MS_MAX),
        jitter_ms: Some(FAULT_DELAY_MS_MAX),
        duplicate: Probability::from_millionths(1),
        reorder: Probability::from_millionths(1),
        bandwidth_bits: Some(BANDWIDTH_BITS_MAX),
        when,
    };
    let list = FaultList {
        seed: u32::MAX,
        free_bytes: Some(FREE_BYTES_MAX),
        free_bytes_when: when,
        hold: MoveStep::ALL.repeat(4),
        links: vec![link; FAULT_LINKS_MAX],
        disk: Some(DiskFault { slow_ms: FAULT_DELAY_MS_MAX, when }),
        clock: Some(ClockFault { ahead_ms: -(FAULT_CLOCK_MS_MAX as i64), when }),
    };
    list.check().expect("the list is valid");
    let bytes = postcard::to_vec(&(list, u64::MAX)).expect("in memory");
    assert!(bytes.len() < crate::limits::HEADER_BYTES_MAX - 100, "{} bytes", bytes.len());
}
