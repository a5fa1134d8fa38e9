//! The fault grammar, and the link rules that faults produce.

use std::collections::BTreeSet;

use atoll_ring::NodeId;
use atoll_testnet::{
    Selector, Selectors,
    faults::{self, GRAMMAR, LinkPlanError, TestnetFault, links::ZonedNode},
};
use atoll_wire::{
    FaultList,
    faults::{FaultWindow, LinkFault},
};

/// Parses a fault whose nodes are all given by name.
fn parse(text: &str) -> Result<TestnetFault, String> {
    let (fault, _) = faults::parse(&text.split(' ').collect::<Vec<_>>())?;
    let id = |selector| match selector {
        Selector::Node(id) => id,
        other => panic!("{other:?} is not a node name"),
    };
    let groups = fault.groups.into_iter().map(|Selectors(all)| all.into_iter().map(id).collect());
    Ok(TestnetFault { effect: fault.effect, groups: groups.collect(), direction: fault.direction })
}

#[test]
fn every_documented_fault_parses_and_formats_as_typed() {
    let examples = [
        "partition n1,n2 n3 out",
        "isolate n1 in",
        "half",
        "minority",
        "bridge",
        "ring",
        "slow n1 n2 40ms±10ms",
        "drop 5%",
        "duplicate n1 0.5%",
        "reorder n1,n2 100% out",
        "flaky 5%",
        "rate 200kbit",
        "wan3",
        "disk-full n2 1000",
        "disk-slow n2 200ms",
        "clock-ahead n1 1h30m",
        "clock-behind n1 5m",
        "kill n1,n2",
        "stop n1",
        "pause n1",
        "restart n1",
        "fail-write n1 3",
        "fail-sync n1 7",
        "wipe n1",
        "corrupt n2 3",
        "truncate-wal n2 2000",
        "expire-cert n1",
    ];
    let documented = GRAMMAR.lines().filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let names = examples.map(|example| {
        let fault = parse(example).expect(example);
        assert_eq!(fault.to_string(), example);
        fault.effect.name()
    });
    assert_eq!(documented.collect::<Vec<_>>(), names);
}

#[test]
fn alternative_spellings_and_defaults_are_normalized() {
    for (typed, normal) in [
        ("slow 40ms", "slow 40ms"),
        ("slow 40ms±10", "slow 40ms±10ms"),
        ("slow 40ms+-10ms", "slow 40ms±10ms"),
        ("slow 1s±200ms", "slow 1000ms±200ms"),
        ("drop 0.05", "drop 5%"),
        ("rate 1mbit", "rate 1000kbit"),
        ("rate 1.5Mbit", "rate 1500kbit"),
        ("isolate n1,2", "isolate n1,n2"),
        ("kill n1 n2", "kill n1,n2"),
        ("disk-full 2", "disk-full n2"),
        ("corrupt n2", "corrupt n2 1"),
        ("truncate-wal n2", "truncate-wal n2 4096"),
    ] {
        assert_eq!(parse(typed).expect(typed).to_string(), normal);
    }
}

#[test]
fn schedule_is_converted_to_absolute_times() {
    let when =
        |args: &[&str]| faults::parse(args).unwrap().1.map(|schedule| schedule.starting_at(5));
    assert_eq!(when(&["half"]), None);
    let once = FaultWindow { from_ms: 5, until_ms: Some(90_005), every_ms: None };
    assert_eq!(when(&["half", "for", "1m30s"]), Some(once));
    let repeated = FaultWindow { every_ms: Some(120_000), ..once };
    assert_eq!(when(&["half", "for", "1m30s", "every", "2m"]), Some(repeated));
}

#[test]
fn invalid_faults_are_rejected_with_the_expected_form() {
    let rejected = |text: &str, expected: &str| {
        let error = parse(text).expect_err(text);
        assert!(error.contains(expected), "{text}: {error}");
    };
    let values: [(&str, &[&str], &str); 6] = [
        ("slow", &["", "40", "ms", "40ms±", "40ms±50ms", "0ms", "±10ms", "40ms±-1", "n1"], "delay"),
        ("drop", &["", "%", "0", "0%", "101%", "-5%", "5", "nan", "inf%"], "probability"),
        ("rate", &["", "1", "mbit", "0kbit", "-1mbit", "1mb", "9999gbit"], "rate"),
        ("half for", &["", "30", "0s", "-1s", "400years"], "time"),
        ("clock-ahead n1", &["", "+", "0s", "-5m", "±5m", "5"], "time"),
        ("corrupt n1", &["0", "-1", "many"], "number"),
    ];
    for (fault, invalid, kind) in values {
        for value in invalid {
            rejected(&format!("{fault} {value}"), &format!("invalid {kind}"));
        }
    }
    rejected("explode n1", "unknown fault \"explode\"; expected one of: partition, isolate");
    rejected("for 10s", "no fault is given");
    rejected("kill n1 for always", "invalid time");
    rejected("isolate", "expected: isolate NODES [in|out]");
    rejected("half n1", "expected: half");
    rejected("truncate-wal", "expected: truncate-wal NODES [BYTES]");
    rejected("isolate n1,", "invalid node selector");
    rejected("partition n1 ", "invalid node selector");
    rejected("disk-slow n1 40ms±10ms", "invalid time");
    rejected("kill n1 out", "only to network faults");
    rejected("slow 1ms in", "that name nodes");
    rejected("half every 5s", "needs a duration");
    rejected("half for 5s every 5s", "must be longer");
    rejected("kill n1 for 1s every 5s", "can repeat");
    rejected("restart n1 for 1s", "has no duration");
}

fn nodes(count: u32) -> Vec<ZonedNode> {
    (1..=count).map(|id| (NodeId(id), format!("z{}", (id - 1) % 3 + 1))).collect()
}

/// Renders the links as a matrix with one row per sender, and `#` for a cut link.
fn matrix(fault: &str, count: u32) -> Result<String, String> {
    let plan = parse(fault)?.plan(&nodes(count), None).map_err(|error| error.to_string())?;
    let is_cut = |from: u32, to: u32| {
        let rules = plan.rules.get(&NodeId(from)).into_iter().flatten();
        rules.filter(|rule| rule.cut).any(|rule| rule.peer == NodeId(to))
    };
    let row = |from| -> String {
        (1..=count).map(|to| if is_cut(from, to) { '#' } else { '.' }).collect()
    };
    Ok((1..=count).map(row).collect::<Vec<_>>().join(" "))
}

#[test]
fn partition_faults_cut_the_expected_links() {
    let check = |fault: &str, count, expected: &str| {
        let actual = matrix(fault, count).unwrap_or_else(|error| error);
        assert_eq!(actual, expected, "{fault}");
    };
    check("partition n1,n2 n3,n4,n5", 5, "..### ..### ##... ##... ##...");
    check("partition n2", 3, ".#. #.# .#.");
    check("partition n1 n2", 3, ".## #.# ##.");
    check("partition n1,n2 n2,n3", 3, "n2 is in more than one group");
    check("partition n1,n1", 3, "n1 is in more than one group");
    check("partition n1,n9", 3, "unknown node n9");
    check("partition n1,n2,n3", 3, "all nodes are in one group, so no link would be cut");
    check("isolate n2", 3, ".#. #.# .#.");
    check("isolate n2 in", 3, ".#. ... .#.");
    check("isolate n2 out", 3, "... #.# ...");
    check("isolate n2", 1, "unknown node n2");
    check("half", 5, "..### ..### ##... ##... ##...");
    check("half", 4, "..## ..## ##.. ##..");
    check("minority", 5, ".#### #.... #.... #.... #....");
    check("minority", 2, ".# #.");
    check("bridge", 5, "...## ...## ..... ##... ##...");
    check("bridge", 3, "..# ... #..");
    check("ring", 5, "..##. ...## #...# ##... .##..");
    check("ring", 3, "ring needs at least 4 nodes, but the testnet has 3");
    check("half", 1, "half needs at least 2 nodes, but the testnet has 1");
}

#[test]
fn ring_gives_each_node_a_different_majority() {
    for count in 4..=16 {
        let rendered = matrix("ring", count).expect("enough nodes");
        let rows: BTreeSet<&str> = rendered.split(' ').collect();
        let is_uncut = rows.len() == 1;
        assert!(is_uncut || rows.len() == count as usize, "{count}: {rendered}");
        assert!(!is_uncut || count < 5, "{count}: nothing is cut");
        for row in rows {
            let majority = count as usize / 2 + 1;
            assert!(row.matches('.').count() >= majority, "{count}: {row}");
        }
    }
}

#[test]
fn later_faults_replace_earlier_rules_of_the_same_kind() {
    let expired = FaultWindow { from_ms: 1, until_ms: Some(2), every_ms: None };
    let mut list = FaultList::default();
    list.links.push(LinkFault {
        cut: true,
        when: Some(expired),
        ..LinkFault::new(NodeId(3), "by-hand")
    });
    let mut rules_after = |fault: &str| -> String {
        let plan = parse(fault).unwrap().plan(&nodes(3), None).expect("the fault is valid");
        plan.apply(NodeId(1), &mut list, 5);
        let rule = |rule: &LinkFault| match rule.delay_ms {
            Some(ms) => format!("{} {ms}", rule.peer),
            None => format!("{} {}", rule.peer, rule.name),
        };
        list.links.iter().map(rule).collect::<Vec<_>>().join(", ")
    };
    assert_eq!(rules_after("slow n1 n2 40ms"), "n2 40");
    assert_eq!(rules_after("slow n3 50ms"), "n2 40, n3 50");
    assert_eq!(rules_after("partition n1"), "n2 40, n3 50, n2 partition, n3 partition");
    assert_eq!(rules_after("partition n2"), "n2 40, n3 50, n2 partition");
    assert_eq!(rules_after("slow n2 n3 60ms"), "n2 40, n3 50, n2 partition");
    assert_eq!(rules_after("slow 70ms"), "n2 partition, n2 70, n3 70");
    let refused = |fault: &str| parse(fault).unwrap().plan(&nodes(3), None).unwrap_err();
    assert_eq!(refused("slow n2 n2 1ms"), LinkPlanError::SelfLink(NodeId(2)));
    assert_eq!(refused("slow n1 n2 n3 1ms"), LinkPlanError::TooManyGroups(3));
    assert_eq!(refused("slow n7 1ms"), LinkPlanError::Unknown(NodeId(7)));
}

/// Delays are symmetric and absent within a region. Regions follow the zones if there are three,
/// and are round-robin otherwise.
#[test]
fn wan3_assigns_symmetric_delays_between_regions() {
    let delays = |nodes: &[ZonedNode]| -> Vec<String> {
        let plan = parse("wan3").unwrap().plan(nodes, None).expect("the fault is valid");
        let from = |(id, _): &ZonedNode| {
            let rules = plan.rules.get(id).into_iter().flatten();
            rules
                .map(|rule| format!("{}:{}", rule.peer, rule.delay_ms.unwrap_or(0)))
                .collect::<Vec<_>>()
                .join(" ")
        };
        nodes.iter().map(from).collect()
    };
    let expected = ["n2:35 n3:75", "n1:35 n3:105 n4:35", "n1:75 n2:105 n4:75", "n2:35 n3:75"];
    assert_eq!(delays(&nodes(4)), expected);
    let one_zone: Vec<ZonedNode> = nodes(4).into_iter().map(|(id, _)| (id, "z1".into())).collect();
    assert_eq!(delays(&one_zone), expected);
    let mut swapped = nodes(3);
    swapped[0].1 = "z3".into();
    swapped[2].1 = "z1".into();
    assert_eq!(delays(&swapped), ["n2:105 n3:75", "n1:105 n3:35", "n1:75 n2:35"]);
}
