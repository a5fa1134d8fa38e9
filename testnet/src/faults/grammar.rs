//! The parser for the fault grammar.

use std::{str::FromStr, time::Duration};

use atoll_wire::{faults::Probability, millis_i64};
use itertools::Itertools;

use super::TestnetFaultEffect::{
    Corrupt, ExpireCertificate, FailSync, FailWrite, Link, Node, Restart, TruncateWal,
};
use super::{
    Direction, FaultTiming, LinkEffect, NodeFault, PartitionShape, TestnetFault, TestnetFaultEffect,
};
use crate::{select::Selectors, stop::Outage};

/// The fault grammar, as shown in the help. Errors quote the line of the fault concerned.
pub const GRAMMAR: &str = "\
Network faults (clients reach every node as before, unless the fault affects their datacenter):
  partition NODES... [in|out]    cut the links between the groups; the rest is one more group
  isolate NODES [in|out]         cut the links between these nodes and all others
  half                           cut the first half of the nodes off from the rest
  minority                       cut off fewer than a third of the nodes, and at least one
  bridge                         two halves, and one node that reaches both
  ring                           each node reaches a different majority (four nodes or more)
  slow [LINKS] DELAY [in|out]    delay datagrams, e.g. 40ms, 40ms±10ms or 40ms+-10ms
  drop [LINKS] P [in|out]        drop datagrams with probability P, e.g. 5% or 0.05
  duplicate [LINKS] P [in|out]   duplicate datagrams
  reorder [LINKS] P [in|out]     reorder datagrams
  flaky [LINKS] P [in|out]       drop, duplicate and reorder datagrams
  rate [LINKS] RATE [in|out]     limit the bandwidth, e.g. 200kbit or 1mbit
  wan3                           add the latencies of three regions (by zone if there are three)

Disk and clock faults:
  disk-full NODES [BYTES]        report BYTES of free space [default: 0]; reads still work
  disk-slow NODES DELAY          delay each fsync
  clock-ahead NODES TIME         set the wall clock ahead (certificates keep the real time)
  clock-behind NODES TIME        set the wall clock back

Process, data and certificate faults:
  kill NODES...                  send SIGKILL
  stop NODES...                  send SIGTERM and wait
  pause NODES...                 send SIGSTOP
  restart NODES...               stop, then start
  fail-write NODES N             restart; the N-th storage write and all later ones fail
  fail-sync NODES N              restart; the N-th fsync and all later ones fail
  wipe NODES...                  kill and delete all data; certificates and settings are kept
  corrupt NODES [RECORDS]        kill and flip one byte in each of RECORDS records [default: 1]
  truncate-wal NODES [BYTES]     kill and cut BYTES off the end of the WAL [default: 4096]
  expire-cert NODES...           let the certificates expire; new connections are refused

NODES is a comma-separated list of n3, all, minority, majority, a datacenter, zone:ZONE or
owners-of:KEY. `isolate eu` cuts the nodes and clients of datacenter eu off from all other nodes.
LINKS is NODES (all their links) or NODES NODES (the links between them) [default: all links].
`in` and `out` restrict a fault to the traffic to or from the first NODES.
A fault that cuts links replaces the previous cut; use `partition` for more than two groups.
Append `for TIME` to end a fault automatically, or `for TIME every TIME` to repeat it.";

/// Parses a fault and its optional schedule.
///
/// # Errors
/// Returns a message that names the invalid argument and the expected form.
pub fn parse(parts: &[&str]) -> Result<(TestnetFault<Selectors>, Option<FaultTiming>), String> {
    let (parts, schedule) = match parts {
        [parts @ .., "for", duration, "every", period] => {
            let duration = parse_time(duration)?;
            let period = parse_time(period)?;
            if period <= duration {
                return Err(
                    "the time after `every` must be longer than the time after `for`".into()
                );
            }
            (parts, Some(FaultTiming { duration, period: Some(period) }))
        }
        [.., "every", _] => return Err("`every` needs a duration: for 5s every 20s".into()),
        [parts @ .., "for", duration] => {
            (parts, Some(FaultTiming { duration: parse_time(duration)?, period: None }))
        }
        parts => (parts, None),
    };
    let (parts, direction) = match parts {
        [parts @ .., "in"] => (parts, Some(Direction::In)),
        [parts @ .., "out"] => (parts, Some(Direction::Out)),
        parts => (parts, None),
    };
    let [name, arguments @ ..] = parts else { return Err("no fault is given".into()) };
    let (effect, groups) = parse_effect(name, arguments)?;
    let mut groups: Vec<Selectors> = groups.iter().map(|group| group.parse()).try_collect()?;
    let is_link = matches!(effect, Link(_));
    if !is_link {
        groups = vec![Selectors::union(groups)];
    }
    if direction.is_some() && (!is_link || groups.is_empty()) {
        return Err("`in` and `out` apply only to network faults that name nodes".into());
    }
    match schedule {
        Some(_) if effect.is_restart() => {
            Err(format!("`{name}` has no duration; to keep a node down, use: stop n2 for 5s"))
        }
        Some(FaultTiming { period: Some(_), .. }) if !effect.uses_fault_list() => {
            Err("only network, disk and clock faults can repeat".into())
        }
        _ => Ok((TestnetFault { effect, groups, direction }, schedule)),
    }
}

/// An effect and the arguments that name its nodes, or the reason why it is invalid.
type ParsedEffect<'a> = Result<(TestnetFaultEffect, &'a [&'a str]), String>;

/// Parses the effect.
fn parse_effect<'a>(name: &str, arguments: &'a [&'a str]) -> ParsedEffect<'a> {
    let effect = match (name, arguments) {
        ("partition", [_, ..]) => Link(LinkEffect::Partition),
        ("isolate", [_]) => Link(LinkEffect::Isolate),
        ("half", []) => Link(LinkEffect::Shape(PartitionShape::Half)),
        ("minority", []) => Link(LinkEffect::Shape(PartitionShape::Minority)),
        ("bridge", []) => Link(LinkEffect::Shape(PartitionShape::Bridge)),
        ("ring", []) => Link(LinkEffect::Shape(PartitionShape::Ring)),
        ("wan3", []) => Link(LinkEffect::Wan3),
        ("disk-full", [_]) => Node(NodeFault::FreeSpace(0)),
        ("kill", [_, ..]) => TestnetFaultEffect::Outage(Outage::Kill),
        ("stop", [_, ..]) => TestnetFaultEffect::Outage(Outage::Stop),
        ("pause", [_, ..]) => TestnetFaultEffect::Outage(Outage::Pause),
        ("wipe", [_, ..]) => TestnetFaultEffect::Outage(Outage::Wipe),
        ("restart", [_, ..]) => Restart,
        ("corrupt", [_]) => Corrupt(1),
        ("truncate-wal", [_]) => TruncateWal(4096),
        ("expire-cert", [_, ..]) => ExpireCertificate,
        _ => return parse_effect_with_value(name, arguments),
    };
    Ok((effect, arguments))
}

/// Like [`parse_effect`], for an effect whose last argument is a value.
fn parse_effect_with_value<'a>(name: &str, arguments: &'a [&'a str]) -> ParsedEffect<'a> {
    let [groups @ .., value] = arguments else { return Err(usage(name)) };
    let offset_ms = || parse_time(value).map(millis_i64);
    let effect = match (name, groups.len()) {
        ("slow", _) => Link(delay(value)?),
        ("drop", _) => Link(LinkEffect::Drop(probability(value)?)),
        ("duplicate", _) => Link(LinkEffect::Duplicate(probability(value)?)),
        ("reorder", _) => Link(LinkEffect::Reorder(probability(value)?)),
        ("flaky", _) => Link(LinkEffect::Flaky(probability(value)?)),
        ("rate", _) => Link(LinkEffect::Rate(rate(value)?)),
        ("disk-full", 1) => Node(NodeFault::FreeSpace(number(value, 0)?)),
        ("disk-slow", 1) => Node(NodeFault::SlowDisk(milliseconds(value)?)),
        ("clock-ahead", 1) => Node(NodeFault::Clock(offset_ms()?)),
        ("clock-behind", 1) => Node(NodeFault::Clock(-offset_ms()?)),
        ("fail-write", 1) => FailWrite(number(value, 1)?),
        ("fail-sync", 1) => FailSync(number(value, 1)?),
        ("corrupt", 1) => Corrupt(number(value, 1)?),
        ("truncate-wal", 1) => TruncateWal(number(value, 1)?),
        _ => return Err(usage(name)),
    };
    Ok((effect, groups))
}

/// Returns the error for an unknown fault, or for a known one with the wrong arguments.
fn usage(name: &str) -> String {
    let forms = GRAMMAR.lines().filter_map(|line| line.strip_prefix("  ")?.split("  ").next());
    let keyword = |form: &'static str| form.split(' ').next().unwrap_or(form);
    match forms.clone().find(|form| keyword(form) == name) {
        Some(form) => format!("wrong arguments for `{name}`; expected: {form}"),
        None => {
            let keywords = forms.map(keyword).join(", ");
            format!("unknown fault {name:?}; expected one of: {keywords}")
        }
    }
}

fn number<T: FromStr>(text: &str, minimum: u64) -> Result<T, String> {
    let is_valid = text.parse::<u64>().is_ok_and(|number| number >= minimum);
    text.parse()
        .ok()
        .filter(|_| is_valid)
        .ok_or_else(|| format!("invalid number {text:?}: expected {minimum} or more"))
}

fn parse_time(text: &str) -> Result<Duration, String> {
    let valid = Duration::from_millis(1)..=Duration::from_secs(100 * 366 * 86_400);
    humantime::parse_duration(text)
        .ok()
        .filter(|time| valid.contains(time))
        .ok_or_else(|| format!("invalid time {text:?}: expected e.g. 500ms, 30s or 1h30m"))
}

fn milliseconds(text: &str) -> Result<u32, String> {
    u32::try_from(parse_time(text)?.as_millis())
        .map_err(|_| format!("the delay {text} is too long"))
}

/// Parses `40ms`, `40ms±10ms` or `40ms+-10`; the unit of the jitter is optional.
fn delay(text: &str) -> Result<LinkEffect, String> {
    let invalid = |_| format!("invalid delay {text:?}: expected e.g. 40ms or 40ms±10ms");
    let parts = text.split_once('±').or_else(|| text.split_once("+-"));
    let (delay, jitter) = parts.unwrap_or((text, "0"));
    let delay_ms = milliseconds(delay).map_err(invalid)?;
    let jitter_ms = jitter.parse().or_else(|_| milliseconds(jitter)).map_err(invalid)?;
    if jitter_ms > delay_ms {
        return Err(format!("invalid delay {text:?}: the jitter exceeds the delay"));
    }
    Ok(LinkEffect::Slow { delay_ms, jitter_ms })
}

fn probability(text: &str) -> Result<Probability, String> {
    let number = match text.strip_suffix('%') {
        Some(percent) => percent.trim().parse::<f64>().map(|number| number / 100.0),
        None => text.parse::<f64>(),
    };
    number.ok().and_then(|number| Probability::try_from(number).ok()).ok_or_else(|| {
        format!("invalid probability {text:?}: expected e.g. 5% or 0.05, above 0 and up to 100%")
    })
}

/// Parses a bandwidth into bits per second.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
fn rate(text: &str) -> Result<u64, String> {
    let lower = text.to_ascii_lowercase();
    let bits =
        [("kbit", 1e3), ("mbit", 1e6), ("gbit", 1e9)].into_iter().find_map(|(unit, bits)| {
            Some(lower.strip_suffix(unit)?.trim().parse::<f64>().ok()? * bits)
        });
    bits.filter(|bits| (1e3..=1e12).contains(bits))
        .map(|bits| bits as u64)
        .ok_or_else(|| format!("invalid rate {text:?}: expected 1kbit to 1000gbit, e.g. 1mbit"))
}
