//! The summary of a recommendation, and the parts of it that a sweep shares.

use std::collections::BTreeMap;

use atoll_advice::{Condition, Conditions, Loss};
use atoll_output::conditions::{ConditionTable, cells, delay, describe};

use super::{ReportSummary, SummaryTable, settings::locations};
use crate::{
    Advice, Alternative, Assessment, Goals, Measurement, TuneReport,
    advice::measurement::probes_needed,
    format::{grouped, strings},
};

impl ReportSummary {
    /// Summarizes a recommendation. Unless `lists_all`, the first table has only the recommended
    /// setting, its alternatives and the present one, and the conclusion omits the alternatives.
    pub fn from_tuning(report: &TuneReport, lists_all: bool) -> ReportSummary {
        let TuneReport { bucket, advice, current, verification, .. } = report;
        let goals = &advice.goals;
        let best = advice.best.as_ref();
        let samples = grouped(report.samples);
        let age = report.samples_age_ms.div_ceil(1000).max(1);
        let mut settings = vec![format!(
            "bucket `{bucket}`, n={}, now {current}; predicted from {samples} latency samples of the last {age} s",
            report.n
        )];
        settings.extend(locations(report.from.as_slice(), report.read_from.as_slice()));
        settings.push(format!("goals: {}", describe(goals)));
        settings.extend(report.traffic.iter().map(|it| format!("traffic: {it}; {}", it.staleness)));

        let mut shown = Vec::from_iter(best.map(|best| best.setting));
        shown.extend(advice.alternatives.iter().map(|it| it.setting));
        shown.extend(advice.relaxations.iter().map(|it| it.setting));
        shown.push(*current);
        let rank = |it: &&Assessment| shown.iter().position(|setting| *setting == it.setting);
        let mut listed: Vec<_> =
            report.settings.iter().filter(|it| lists_all || rank(it).is_some()).collect();
        listed.sort_by_key(|it| rank(it).unwrap_or(usize::MAX));
        let rows = listed.iter().map(|it| {
            let label = it.setting.to_string() + if it.setting == *current { " (now)" } else { "" };
            row(label, Default::default(), it, advice)
        });
        let mut tables = Vec::from_iter(table(goals, rows.collect()));
        let none = BTreeMap::new();
        for setting in listed.iter().take(if lists_all { usize::MAX } else { 1 }) {
            let measured = verification
                .as_ref()
                .filter(|_| Some(*setting) == best)
                .map_or(&none, |it| &it.result.conditions);
            tables.extend(
                ConditionTable {
                    setting,
                    measured,
                    goals,
                    is_judged: true,
                    is_healthy: report.down.is_empty(),
                }
                .build(),
            );
        }

        let mut warnings = report.conditions.clone();
        if !report.what_if.is_empty() {
            warnings.push(format!(
                "this is a prediction for a cluster with {}, whose nodes are as fast as the present \
                 ones; nothing was changed",
                report.what_if
            ));
        }
        warnings.extend(verification.as_ref().and_then(|it| too_few_probes(it, goals)));
        if !report.down.is_empty() {
            warnings.push(format!(
                "unavailable: {}. The first table is for this state. The failures in the second, \
                 and those that a setting tolerates, assume that these nodes are back",
                report.down.join(", ")
            ));
        }
        let needs_datacenters = [goals.survive, goals.durability].contains(&Loss::Datacenter);
        let spans_datacenters =
            report.settings.iter().any(|it| it.may_fail.datacenter_without_loss);
        if needs_datacenters && !spans_datacenters {
            warnings.push("only one available datacenter stores the bucket".into());
        }
        let is_likely = best.is_some_and(|it| !it.guarantees(goals.within_ms) && !it.overlaps);
        if is_likely && goals.fresh > 0.99 && verification.is_none() {
            warnings.push("the samples are too few to predict more than 99 %; add --verify".into());
        }
        let conclusion = outcome(report, lists_all);
        ReportSummary { settings, warnings, tables, details: Vec::new(), conclusion }
    }
}

/// Returns the conclusion of a recommendation, with the next step.
fn outcome(report: &TuneReport, lists_all: bool) -> Vec<String> {
    let mut lines = conclusion(&report.advice);
    let bucket = &report.bucket;
    let goals = &report.advice.goals;
    let Some(best) = &report.advice.best else { return lines };
    lines.truncate(if lists_all { usize::MAX } else { 1 });
    let is_current = best.setting == report.current;
    if let Some(now) = report.settings.iter().find(|it| it.setting == report.current && !is_current)
    {
        lines.insert(
            1,
            format!("Compared with the present default:{}", trade(&Alternative::new(best, now))),
        );
    }
    let always_meets = |it: &Assessment| {
        it.misses.is_empty() && it.conditions.values().all(|it| it.misses.is_empty())
    };
    if !always_meets(best) && report.settings.iter().any(always_meets) {
        lines.push("To meet the goals in every row of its table, add --during all.".into());
    }
    if let Some(Measurement { result, .. }) = &report.verification {
        if !result.misses.is_empty() {
            let missed = missed(result);
            lines.push(format!(
                "The measurement does not confirm the {missed}, so nothing was changed."
            ));
            return lines;
        }
        lines.push("The measurement confirms that it meets the goals.".into());
        let is_skipped =
            |it: &Condition| goals.during.contains(*it) && !result.conditions.contains_key(it);
        let skipped = Vec::from_iter(best.conditions.keys().copied().filter(is_skipped));
        if !skipped.is_empty() {
            lines.push(format!(
                "Not measured: {}. Failures are injected only into a testnet with --allow-faults \
                 whose nodes all work.",
                Conditions::from(skipped)
            ));
        }
    }
    let next = if report.verification.is_none() { "To measure it, add --verify. " } else { "" };
    lines.extend(match report.applied || report.goals_stored {
        true => Some(format!("Requests to `{bucket}` now default to {}.", best.setting)),
        false if !report.what_if.is_empty() => None,
        false if is_current => Some(format!("It is already the default of `{bucket}`.")),
        false => Some(format!("{next}To make it the default, add --apply.")),
    });
    if report.goals_stored {
        lines.push("The goals are stored, and `atoll status` reports if they are missed.".into());
    }
    lines
}

/// Returns the recommendation with its alternatives, or the goals to relax.
pub(super) fn conclusion(advice: &Advice) -> Vec<String> {
    let Some(best) = &advice.best else {
        let mut lines = vec!["No setting meets all goals.".to_owned()];
        lines.extend(advice.relaxations.iter().zip(["Relax", "Or relax", "Or relax"]).map(
            |(it, verb)| {
                format!(
                    "{verb} {}: with {}, use {}.",
                    strings(&it.goals).join(" and "),
                    it.relax,
                    it.setting
                )
            },
        ));
        return lines;
    };
    let percent = advice.read_share * 100.0;
    let reason =
        format!("no setting that meets the goals is notably faster at {percent:.0} % reads");
    let alternatives =
        advice.alternatives.iter().map(|it| format!("Alternative: {}{}", it.setting, trade(it)));
    let list = strings(&advice.inconclusive).join("; ");
    let equals = (!list.is_empty())
        .then(|| format!("Inconclusive: noise can explain its difference in speed from {list}."));
    [format!("Use {}: {reason}.", best.setting)]
        .into_iter()
        .chain(equals)
        .chain(alternatives)
        .collect()
}

fn trade(it: &Alternative) -> String {
    let list = |items: &[String]| {
        if items.is_empty() { "nothing".into() } else { items.join("\n            ") }
    };
    format!("\n  gains     {}\n  gives up  {}", list(&it.gains), list(&it.gives_up))
}

fn missed(it: &Assessment) -> String {
    strings(&it.misses).join(", ")
}

/// Names the failures during which a setting misses goals that it meets otherwise.
fn missed_when(it: &Assessment, goals: &Goals) -> String {
    let fails = |condition: &Condition| {
        it.conditions.get(condition).is_some_and(|it| !it.misses.is_empty())
    };
    let failures = Vec::from_iter(Vec::from(goals.during).into_iter().filter(fails));
    let without_failures = Goals { during: Conditions::default(), ..*goals };
    if failures.is_empty() || !it.clone().judged(&without_failures).misses.is_empty() {
        String::new()
    } else {
        format!(" when {}", Conditions::from(failures))
    }
}

/// Returns a warning if the probes cannot confirm the goal for freshness.
pub(super) fn too_few_probes(measured: &Measurement, goals: &Goals) -> Option<String> {
    measured.lacks_probes(goals).then(|| {
        let probes = grouped(measured.probes);
        let needed = grouped(probes_needed(goals));
        format!(
            "{probes} probes are too few to confirm the goal for freshness, which needs {needed}"
        )
    })
}

/// Returns the cells of a setting. `rates` are the peak and the offered rate of a sweep.
pub(super) fn row(
    label: String,
    rates: [String; 2],
    it: &Assessment,
    advice: &Advice,
) -> [String; 11] {
    let [read_p50, read_p99, write_p50, write_p99, at_once, later] =
        cells(it, &it.behavior, &advice.goals);
    let datacenter = if it.may_fail.datacenter { " or a datacenter" } else { "" };
    let [peak, offered] = rates;
    [
        label,
        peak,
        offered,
        read_p50,
        read_p99,
        write_p50,
        write_p99,
        at_once,
        later,
        format!("{}{datacenter}", Loss::Nodes(it.may_fail.nodes)),
        match it.misses.is_empty() {
            true if Some(it) == advice.best.as_ref() => "recommended".into(),
            true => "meets the goals".into(),
            false => format!("misses {}{}", missed(it), missed_when(it, &advice.goals)),
        },
    ]
}

/// Returns the table of such rows.
pub(super) fn table(goals: &Goals, rows: Vec<[String; 11]>) -> Option<SummaryTable> {
    let later = delay(goals);
    let headings = [
        "setting",
        "peak ops/s",
        "offered ops/s",
        "read p50 ms",
        "p99",
        "write p50 ms",
        "p99",
        "fresh at once",
        &later,
        "may fail",
        "result",
    ];
    SummaryTable::new(headings, rows)
}
