//! The recommendation among settings that were predicted or measured, with its alternatives, or
//! else the goals to relax. This module performs no I/O.

pub(crate) mod measurement;

use std::collections::BTreeMap;

use atoll_advice::{
    Assessment, Condition, Conditions, FRESH_SUGGESTED_MAX, Goal, Goals, Loss, Setting, Shares,
    TOLERANCE, choose,
};
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::format::{approximate_ms, significant, whole_percent};

/// The answer to a set of goals.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Advice {
    /// The goals.
    pub goals: Goals,
    /// The fraction of reads in the mix for which the latency was minimized.
    pub read_share: f64,
    /// The recommended setting; `None` if no setting meets all goals.
    pub best: Option<Assessment>,
    /// A faster and a safer setting, if there are any.
    pub alternatives: Vec<Alternative>,
    /// The other settings that meet the goals, and whose measured speed does not differ beyond the
    /// noise. Omitted if there are none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub inconclusive: Vec<Setting>,
    /// If no setting meets all goals: the smallest changes with which one would.
    pub relaxations: Vec<Relaxation>,
}

/// A setting in comparison with the recommended one.
#[derive(Debug, Serialize, Deserialize)]
pub struct Alternative {
    /// The setting.
    #[serde(flatten)]
    pub setting: Setting,
    /// The respects in which it is better, each with both values.
    pub gains: Vec<String>,
    /// The respects in which it is worse.
    pub gives_up: Vec<String>,
}

/// A change of the goals, and the setting that would then meet them.
#[derive(Debug, Serialize, Deserialize)]
pub struct Relaxation {
    /// The goals to change. There is only one if that suffices for any setting.
    pub goals: Vec<Goal>,
    /// Their options with the new values.
    pub relax: String,
    /// The setting.
    #[serde(flatten)]
    pub setting: Setting,
}

impl Advice {
    /// Chooses among settings that were judged by these goals. `read_share` is from 0 to 1.
    pub fn new(
        all: &[Assessment],
        goals: Goals,
        read_share: f64,
        current: Option<Setting>,
    ) -> Advice {
        let equals = choose(all, read_share, current);
        let mut all = all.iter().collect_vec();
        all.sort_by(|one, other| one.cost(read_share).total_cmp(&other.cost(read_share)));
        let eligible = all.iter().copied().filter(|it| it.misses.is_empty()).collect_vec();
        let Some((&best, equals)) = equals.split_first() else {
            let relaxations = relaxations(&all, &goals);
            return Advice { goals, read_share, relaxations, ..Advice::default() };
        };
        let faster =
            all.iter().filter(|it| it.is_faster(best, read_share)).min_by_key(|it| it.misses.len());
        let guarantee = |it: &Assessment| it.guaranteed_ms.unwrap_or(u32::MAX);
        let safer = (eligible.iter().find(|it| guarantee(it) < guarantee(best)))
            .or_else(|| eligible.iter().find(|it| it.safety() > best.safety()));
        let alternatives = faster
            .into_iter()
            .chain(safer)
            .map(|it| Alternative::new(it, best))
            .filter(|it| !it.gains.is_empty())
            .collect();
        Advice {
            goals,
            read_share,
            best: Some(best.clone()),
            alternatives,
            inconclusive: equals.iter().filter_map(|it| it.noise.and(Some(it.setting))).collect(),
            relaxations: Vec::new(),
        }
    }
}

/// Returns the smallest change for each of the smallest sets of goals that cannot be met together.
fn relaxations(cheapest_first: &[&Assessment], goals: &Goals) -> Vec<Relaxation> {
    let mut nearest = BTreeMap::<Vec<Goal>, (Vec<f64>, Relaxation)>::new();
    for it in cheapest_first {
        // Unless it is given, the durability follows the fault tolerance.
        let follows = goals.fsync.is_none()
            && it.misses.contains(&Goal::FaultTolerance)
            && it.may_fail.without_loss >= it.may_fail.nodes;
        let mut misses = it.misses.clone();
        misses.retain(|goal| *goal != Goal::Durability || !follows);
        let without_failures = Goals { during: Conditions::default(), ..*goals };
        let mut otherwise = (*it).clone().judged(&without_failures).misses;
        otherwise.retain(|goal| misses.contains(goal));
        otherwise.push(Goal::Failures);
        let fails_later = it.named_outcomes(goals).any(|outcome| !outcome.misses.is_empty());
        for misses in [misses].into_iter().chain(fails_later.then_some(otherwise)) {
            let goals_of = |goal| {
                if misses.contains(&Goal::Failures) && goal != Goal::Failures {
                    &without_failures
                } else {
                    goals
                }
            };
            let Some(changes) = misses
                .iter()
                .map(|goal| relax(it, *goal, goals_of(*goal)))
                .collect::<Option<Vec<_>>>()
            else {
                continue;
            };
            let (options, distance): (Vec<String>, Vec<f64>) = changes.into_iter().unzip();
            if nearest.get(&misses).is_none_or(|(other, _)| distance < *other) {
                let goals = misses.clone();
                let relax = options.join(" ");
                nearest
                    .insert(misses, (distance, Relaxation { goals, relax, setting: it.setting }));
            }
        }
    }
    let fewest = nearest.keys().map(|goals| goals.len()).min();
    nearest.into_values().map(|it| it.1).filter(|it| Some(it.goals.len()) == fewest).collect()
}

/// Returns the option with which the setting would meet a goal, and how far that is from the
/// goal on an arbitrary scale. Returns `None` if no value would do.
fn relax(setting: &Assessment, goal: Goal, goals: &Goals) -> Option<(String, f64)> {
    // The margin lets the next search succeed with the suggested value.
    let above = |name: &str, ms: f64| (format!("{name} {}ms", significant(ms * 1.25).ceil()), ms);
    let fewer = |name: &str, nodes: u8| (format!("{name} {nodes}"), -f64::from(nodes));
    let worst = setting.worst(goals);
    Some(match (goal, setting.guaranteed_ms, worst.fresh_after_ms) {
        (Goal::ReadLatency, ..) => above("--read-p99", worst.read?.p99_ms),
        (Goal::WriteLatency, ..) => above("--write-p99", worst.write?.p99_ms),
        (Goal::FaultTolerance, ..) => {
            // Of the failures, only the nodes that are down follow this goal.
            let fails_otherwise = setting.conditions.iter().any(|(it, outcome)| {
                goals.during.contains(*it)
                    && *it != Condition::Down
                    && outcome.available != Shares::ALL
            });
            let nodes = setting.may_fail.nodes;
            let is_weaker = !matches!(goals.survive, Loss::Nodes(needed) if needed <= nodes);
            (is_weaker && !fails_otherwise).then(|| fewer("--survive", nodes))?
        }
        (Goal::Durability, ..) => fewer("--durability", setting.may_fail.without_loss),
        (Goal::Freshness, Some(ms), _) => (format!("--within {ms}ms"), f64::from(ms)),
        (Goal::Freshness, None, Some(ms)) if goals.fresh <= FRESH_SUGGESTED_MAX => {
            above("--within", ms)
        }
        (Goal::Freshness, None, Some(ms)) => {
            // Any bound is closer to the demand for a guarantee than a probability is.
            (above("--fresh 99.9% --within", ms.max(goals.within_ms / 1.25)).0, 1e9 + ms)
        }
        (Goal::Freshness, None, None) => {
            let percent = (worst.fresh? * 100.0).floor().min(99.0);
            (percent > 0.0).then(|| (format!("--fresh {percent}%"), 1e9 - percent))?
        }
        (Goal::Failures, ..) => {
            let is_met =
                |it: &Condition| setting.conditions.get(it).is_none_or(|it| it.misses.is_empty());
            let met = Vec::from_iter(Vec::from(goals.during).into_iter().filter(is_met));
            (format!("--during {}", Conditions::from(met.clone())), -(met.len() as f64))
        }
        (Goal::Throughput, ..) => ("a lower --rate".into(), 0.0),
    })
}

impl Alternative {
    /// Lists the differences of a setting from the recommended one.
    pub(crate) fn new(other: &Assessment, best: &Assessment) -> Alternative {
        let mut gains = Vec::new();
        let mut gives_up = Vec::new();
        // `value` returns a number that is higher if the setting is better, and its text.
        let mut compare =
            |name: &str, margin: f64, value: &dyn Fn(&Assessment) -> Option<(f64, String)>| {
                let Some((new, old)) = value(other).zip(value(best)) else { return false };
                let differs = (new.0 - old.0).abs() > margin && new.1 != old.1;
                let list = if new.0 > old.0 { &mut gains } else { &mut gives_up };
                list.extend(differs.then(|| format!("{name} ({} instead of {})", new.1, old.1)));
                differs
            };
        let speed = |ms: f64| (-ms.ln(), approximate_ms(ms) + " ms");
        let nodes = |count: u8| Some((f64::from(count), Loss::Nodes(count).to_string()));
        let yes_or_no =
            |holds: bool| Some((f64::from(holds), if holds { "yes" } else { "no" }.into()));
        let noise = other.noise_beside(best);
        for (kind, times) in [
            ("read", (|it| it.behavior.read) as fn(&Assessment) -> _),
            ("write", |it| it.behavior.write),
        ] {
            let differs = compare(&format!("{kind} speed"), TOLERANCE.ln().max(noise), &|it| {
                Some(speed(times(it)?.p50_ms))
            });
            let p99_ms = |it| times(it).map(|times| times.p99_ms);
            if !differs || p99_ms(other) > p99_ms(best) {
                compare(&format!("{kind} speed at p99"), 0.25 + 2.0 * noise, &|it| {
                    Some(speed(times(it)?.p99_ms))
                });
            }
        }
        let percent = |share: f64| (share, whole_percent(share));
        compare("reads that are fresh at once", 0.005, &|it| {
            it.behavior.fresh_immediately.map(percent)
        });
        compare("overlap of reads with writes", 0.0, &|it| yes_or_no(it.overlaps));
        compare("fresh reads in the worst failure", 0.05, &|it| {
            it.conditions.values().filter_map(|it| it.behavior.fresh).reduce(f64::min).map(percent)
        });
        compare("a guarantee of freshness", 0.0, &|it| match it.guaranteed_ms {
            None => Some((f64::MIN, "none".into())),
            Some(0) => Some((0.0, "always".into())),
            Some(ms) => Some((-f64::from(ms), format!("after {ms} ms"))),
        });
        compare("fault tolerance", 0.0, &|it| nodes(it.may_fail.nodes));
        let owners = |count: u8| Some((-f64::from(count), count.to_string()));
        compare("fewer owners that must be up to read", 0.0, &|it| owners(it.owners_needed?.read));
        compare("fewer owners that must be up to write", 0.0, &|it| {
            owners(it.owners_needed?.write)
        });
        compare("availability without a datacenter", 0.0, &|it| yes_or_no(it.may_fail.datacenter));
        compare("copies of an acknowledged write", 0.0, &|it| {
            Some((it.may_fail.without_loss.into(), (it.may_fail.without_loss + 1).to_string()))
        });
        Alternative { setting: other.setting, gains, gives_up }
    }
}
