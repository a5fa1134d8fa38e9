//! What is broken on purpose, as a table and as documents.

use std::time::{Duration, UNIX_EPOCH};

use atoll_client::NodeId;
use atoll_testnet::{
    NodeFault, Testnet,
    faults::{
        Place, Standing,
        links::{Plan, is_over},
    },
};
use atoll_wire::faults::{LinkFault, When};
use serde::Serialize;

use crate::output::{self, Format};

#[derive(Serialize)]
struct Listed {
    schema: &'static str,
    name: String,
    faults: Vec<Line>,
}

/// One fault of one node.
#[derive(Default, Serialize)]
struct Line {
    from: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    to: Option<String>,
    fault: String,
    what: String,
    /// `now`, `later` (its time has not come, or comes again), or where the node does not run: when that takes effect.
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    since_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    until_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    every_ms: Option<u64>,
}

/// `atoll testnet fault ls`.
pub fn ls(
    testnet: &Testnet,
    standing: &[Standing],
    expired: &[NodeId],
    now_ms: u64,
    format: Format,
) {
    let of_list = standing.iter().flat_map(|one| lines(one, now_ms));
    let faults: Vec<Line> = of_list.chain(expired.iter().copied().map(expired_line)).collect();
    match format {
        Format::Json => output::json(&Listed {
            schema: "atoll.testnet-faults/v1",
            name: testnet.name().to_owned(),
            faults,
        }),
        Format::Table if faults.is_empty() => eprintln!("nothing is broken on purpose"),
        Format::Table | Format::Plain => {
            let rows: Vec<Vec<String>> = faults.iter().map(|line| row(line, now_ms)).collect();
            let headings = ["FROM", "TO", "FAULT", "WHAT", "STATE", "SINCE", "UNTIL"];
            output::rows(format, &headings, &rows);
        }
    }
}

/// A certificate that has expired: for everybody, and until it is renewed.
fn expired_line(node: NodeId) -> Line {
    Line {
        from: node.to_string(),
        fault: "certificate".to_owned(),
        what: "expired".to_owned(),
        state: "now",
        ..Line::default()
    }
}

/// Everything on the list of one node that is not over.
fn lines(standing: &Standing, now_ms: u64) -> Vec<Line> {
    let Standing { node, list, place } = standing;
    let line = |to: Option<NodeId>, fault: &str, what: String, when: Option<When>| Line {
        from: node.to_string(),
        to: to.map(|to| to.to_string()),
        fault: fault.to_owned(),
        what,
        state: match place {
            Place::FileOfStopped | Place::FileOfPaused => takes_effect(*place).0,
            // it reads its file: as good as told
            Place::InForce | Place::FileOfExpired if when.is_none_or(|when| when.is_at(now_ms)) => {
                "now"
            }
            Place::InForce | Place::FileOfExpired => "later",
        },
        since_ms: when.map(|when| when.from_ms),
        until_ms: when.and_then(|when| when.until_ms),
        every_ms: when.and_then(|when| when.every_ms),
    };
    let mut rules: Vec<&LinkFault> =
        list.links.iter().filter(|rule| !is_over(rule, now_ms)).collect();
    rules.sort_by_key(|rule| rule.peer);
    let links = rules.into_iter().map(|rule| {
        let name = if rule.name.is_empty() { "by hand" } else { &rule.name };
        line(Some(rule.peer), name, of_link(rule), rule.when)
    });
    let mut all: Vec<Line> = links.collect();
    all.extend(NodeFault::on(list).map(|(fault, when)| {
        let (word, what) = fault.says();
        line(None, word, what, when)
    }));
    let step = |step: &atoll_wire::faults::Step| format!("{step:?}").to_lowercase();
    if !list.hold.is_empty() {
        let steps = list.hold.iter().map(step).collect::<Vec<_>>().join(", ");
        all.push(line(None, "hold", steps, None));
    }
    all
}

/// What happens on a link: `40 ms ± 10 ms, lost 5 %`.
fn of_link(rule: &LinkFault) -> String {
    let delay = rule.delay_ms.map(|delay| match rule.jitter_ms {
        Some(jitter) => format!("{delay} ms ± {jitter} ms"),
        None => format!("{delay} ms"),
    });
    let rate = |bits: u64| format!("{} kbit/s", bits / 1000);
    let all = [
        rule.cut.then(|| "cut".to_owned()),
        delay,
        rule.drop.map(|chance| format!("lost {chance}")),
        rule.duplicate.map(|chance| format!("twice {chance}")),
        rule.reorder.map(|chance| format!("overtaken {chance}")),
        rule.bandwidth_bits.map(rate),
    ];
    all.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn row(line: &Line, now_ms: u64) -> Vec<String> {
    let until = match (line.until_ms, line.every_ms) {
        (None, _) => "healed".to_owned(),
        (Some(until), None) => in_time(until, now_ms),
        (Some(_), Some(every)) => format!("again every {}", span(every)),
    };
    vec![
        line.from.clone(),
        line.to.clone().unwrap_or_else(|| "-".into()),
        line.fault.clone(),
        line.what.clone(),
        line.state.to_owned(),
        line.since_ms.map_or_else(|| "-".into(), clock_time),
        until,
    ]
}

fn in_time(until_ms: u64, now_ms: u64) -> String {
    format!("{} (in {})", clock_time(until_ms), span(until_ms.saturating_sub(now_ms)))
}

fn span(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string()
}

/// A moment, in the one time zone that every machine knows: `2026-10-01T11:20:30Z`.
fn clock_time(ms: u64) -> String {
    UNIX_EPOCH
        .checked_add(Duration::from_millis(ms))
        .map_or_else(|| ms.to_string(), |at| humantime::format_rfc3339_seconds(at).to_string())
}

#[derive(Default, Serialize)]
struct Changed {
    schema: &'static str,
    name: String,
    fault: String,
    /// Links that it is about, as many as there are rules.
    links: Vec<Link>,
    #[serde(skip_serializing_if = "Option::is_none")]
    until_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    every_ms: Option<u64>,
    nodes: Vec<Node>,
    next: String,
}

#[derive(Serialize)]
struct Link {
    from: String,
    to: String,
    what: String,
}

#[derive(Serialize)]
struct Node {
    node: String,
    takes_effect: &'static str,
}

/// What was just broken: links by a plan, or something in nodes.
pub fn broken(
    testnet: &Testnet,
    fault: String,
    plan: Option<&Plan>,
    when: Option<When>,
    told: &[Standing],
    format: Format,
) {
    let rules = plan.into_iter().flat_map(|plan| &plan.rules);
    let rules = rules.flat_map(|(from, rules)| rules.iter().map(move |rule| (from, rule)));
    let links: Vec<Link> = rules
        .map(|(from, rule)| Link {
            from: from.to_string(),
            to: rule.peer.to_string(),
            what: of_link(rule),
        })
        .collect();
    let heal = if plan.is_some() { "heal" } else { "heal --all" };
    let next = format!("atoll testnet {heal} --name {}", testnet.name());
    match format {
        Format::Json => output::json(&Changed {
            schema: "atoll.testnet-fault/v1",
            name: testnet.name().to_owned(),
            fault,
            links,
            until_ms: when.and_then(|when| when.until_ms),
            every_ms: when.and_then(|when| when.every_ms),
            nodes: nodes(told),
            next,
        }),
        Format::Table | Format::Plain => {
            let count = plan.map_or(String::new(), |_| format!(": {} links", links.len()));
            eprintln!("  {fault}{count}{}", lasting(when));
            say_nodes(told);
            eprintln!("next: atoll testnet fault ls; {next}");
        }
    }
}

fn lasting(when: Option<When>) -> String {
    let Some(When { from_ms, until_ms: Some(until), every_ms }) = when else {
        return String::new();
    };
    let lasts = span(until - from_ms);
    match every_ms {
        None => format!(", for {lasts}"),
        Some(every) => format!(", for {lasts} each {}", span(every)),
    }
}

/// What was just healed.
pub fn healed(testnet: &Testnet, told: &[Standing], all: bool, format: Format) {
    match format {
        Format::Json => output::json(&Changed {
            schema: "atoll.testnet-fault/v1",
            name: testnet.name().to_owned(),
            fault: if all { "heal --all" } else { "heal" }.to_owned(),
            nodes: nodes(told),
            next: "atoll testnet fault ls".into(),
            ..Changed::default()
        }),
        Format::Table | Format::Plain if told.is_empty() => {
            eprintln!(
                "  {}",
                if all {
                    "no link, disk or clock fault was active"
                } else {
                    "no link was broken; disks, clocks and certificates: heal --all"
                }
            );
        }
        Format::Table | Format::Plain => {
            eprintln!("  healed");
            say_nodes(told);
        }
    }
}

fn nodes(told: &[Standing]) -> Vec<Node> {
    let node = |standing: &Standing| Node {
        node: standing.node.to_string(),
        takes_effect: takes_effect(standing.place).0,
    };
    told.iter().map(node).collect()
}

/// When what a node was told takes effect: for programs, and for people before its name.
fn takes_effect(place: Place) -> (&'static str, &'static str) {
    match place {
        Place::InForce => ("now", "in force on"),
        Place::FileOfExpired => {
            ("within a second", "its certificate has expired, it reads its file within a second:")
        }
        Place::FileOfStopped => ("when started", "not running, takes effect when started:"),
        Place::FileOfPaused => ("when resumed", "paused, takes effect when resumed:"),
    }
}

/// Where it is in force, and where it will be.
fn say_nodes(told: &[Standing]) {
    for place in [Place::InForce, Place::FileOfExpired, Place::FileOfStopped, Place::FileOfPaused] {
        let there = told.iter().filter(|standing| standing.place == place);
        let names: Vec<String> = there.map(|standing| standing.node.to_string()).collect();
        if !names.is_empty() {
            eprintln!("  {} {}", takes_effect(place).1, names.join(", "));
        }
    }
}

#[cfg(test)]
mod tests {
    use atoll_wire::FaultList;

    use super::*;

    /// What programs read, to the letter.
    #[test]
    fn documents() {
        let when = Some(When { from_ms: 5, until_ms: Some(9), every_ms: None });
        let mut list = FaultList::default();
        list.links.push(LinkFault { cut: true, when, ..LinkFault::to(NodeId(2), "partition") });
        NodeFault::SlowDisk(20).put(&mut list, None);
        let standing = Standing { node: NodeId(1), list, place: Place::InForce };
        let listed = [
            r#"{"from":"n1","to":"n2","fault":"partition","what":"cut","state":"now","since_ms":5,"until_ms":9}"#,
            r#"{"from":"n1","fault":"disk","what":"slower by 20 ms","state":"now"}"#,
        ];
        let lines = lines(&standing, 7);
        let lines: Vec<_> = lines.iter().map(|line| serde_json::to_string(line).unwrap()).collect();
        assert_eq!(lines, listed);
        let changed = Changed {
            schema: "s",
            name: "dev".into(),
            fault: "isolate".into(),
            links: vec![Link { from: "n1".into(), to: "n2".into(), what: "cut".into() }],
            until_ms: Some(9),
            nodes: nodes(&[standing]),
            next: "heal".into(),
            ..Changed::default()
        };
        assert_eq!(
            serde_json::to_string(&changed).unwrap(),
            r#"{"schema":"s","name":"dev","fault":"isolate","links":[{"from":"n1","to":"n2","what":"cut"}],"until_ms":9,"nodes":[{"node":"n1","takes_effect":"now"}],"next":"heal"}"#
        );
    }
}
