//! Assesses the settings of a bucket on the cluster as it is, and during each failure.
//!
//! A failure is simulated on the cluster without its present failures, once for each of several
//! nodes. Its outcome has the worst value of each quantity, so it holds whichever node fails.

use std::sync::Arc;

use atoll_ring::{Datacenter, NodeId, View};
use atoll_wire::bucket::Definition;

use crate::{
    AdviceError, Assessment, Behavior, Candidate, Condition, Curve, FRESH_SUGGESTED_MAX, Goals,
    HopSamples, MeasuredLatencies, ModelPlacement, ModelPrediction, Outcome, ReadCoordinator,
    Setting, Shares, Subject, Times, model::fault::Fault, significant,
};

/// The number of nodes whose failure is simulated, and the number of requests for each.
const FAILED_NODES_MAX: usize = 6;
const FAULT_TRIALS: u64 = 4000;

/// A read that is stale for longer than this many milliseconds waits for the end of a failure.
const NEVER_MS: f64 = 1e8;

/// The facts on which a prediction rests.
#[derive(Clone)]
pub struct Observation {
    /// The cluster.
    pub view: Arc<View>,
    /// The bucket.
    pub bucket: Definition,
    /// The datacenter of the writers.
    pub writer: Datacenter,
    /// The datacenter of the readers.
    pub reader: Datacenter,
    /// The latencies.
    pub samples: HopSamples,
}

impl Observation {
    /// Returns the bucket with its clients and these goals.
    pub fn subject(&self, goals: Goals) -> Subject<'_> {
        let writers = vec![self.writer];
        let readers = vec![self.reader];
        Subject { view: &self.view, bucket: &self.bucket, writers, readers, goals }
    }

    /// Assesses one setting.
    ///
    /// # Errors
    /// The setting is invalid, or there are too few samples.
    pub fn assess(&self, setting: Setting, goals: Goals) -> Result<Assessment, AdviceError> {
        let mut candidate = self.subject(goals).candidate(setting)?;
        let model = self.model(setting.n, &self.samples).ok_or(AdviceError::NoSamples)?;
        candidate.record(Condition::Healthy, &model.predict(&[candidate.quorums])[0], &goals);
        Ok(self.add_failures(vec![candidate], &goals).remove(0))
    }

    /// Assesses the bucket's default and all other useful settings, except those that fail now.
    ///
    /// # Errors
    /// No setting is valid, there are too few samples, or too few nodes are up for any setting.
    pub fn assess_all(&self, goals: Goals) -> Result<Vec<Assessment>, AdviceError> {
        let subject = self.subject(goals);
        let current = subject.current()?;
        let candidates = subject.candidates(current)?;
        let predictions = self
            .model(None, &self.samples)
            .ok_or(AdviceError::NoSamples)?
            .predict(&Vec::from_iter(candidates.iter().map(|it| it.quorums)));
        let mut useful = Vec::<Candidate>::new();
        for (mut candidate, prediction) in candidates.into_iter().zip(predictions) {
            let setting = candidate.derived.setting;
            let is_new_bound = |it: Setting| it.max_staleness_ms.is_some() && it != current;
            let is_bounded_alike = |it: &Candidate| {
                it.derived.setting.w == setting.w && is_new_bound(it.derived.setting)
            };
            // Only the shortest bound at which reads rarely wait for other replicas is of use.
            let local_reads_min = prediction.read.count() * 9 / 10;
            let is_useless = is_new_bound(setting)
                && (prediction.from_one_replica < local_reads_min
                    || useful.iter().any(is_bounded_alike));
            if available(&prediction) == Shares::ALL && !is_useless {
                candidate.record(Condition::Healthy, &prediction, &goals);
                useful.push(candidate);
            }
        }
        if useful.is_empty() {
            Err(AdviceError::NoSamples)
        } else {
            Ok(self.add_failures(useful, &goals))
        }
    }

    /// Returns the owners whose failure is simulated: those of the readers' datacenter, and then
    /// those of the writers'. If there are many, it returns a selection.
    pub fn nodes_to_fail(&self) -> Vec<NodeId> {
        let subject = self.subject(Goals::default());
        let mut members = Vec::from_iter(self.view.members());
        members.retain(|member| subject.owners().any(|owners| owners.contains(member.id)));
        members.sort_by_key(|it| (it.datacenter != self.reader, it.datacenter != self.writer));
        let step = members.len().div_ceil(FAILED_NODES_MAX).max(1);
        members.iter().step_by(step).map(|member| member.id).collect()
    }

    fn model<'a>(
        &'a self,
        n: Option<u8>,
        samples: &'a HopSamples,
    ) -> Option<MeasuredLatencies<'a>> {
        let mut replication = self.bucket.replication(&self.view);
        replication.n = n.unwrap_or(replication.n);
        let [writer, reader] = [self.writer, self.reader].map(|it| self.view.datacenter_id(it));
        let read_coordinator = ReadCoordinator::Owners;
        let placement = ModelPlacement { replication, writer, reader, read_coordinator };
        MeasuredLatencies::new(&self.view, placement, samples)
    }

    /// Adds the outcome of every failure to the candidates, and judges them.
    fn add_failures(&self, mut candidates: Vec<Candidate>, goals: &Goals) -> Vec<Assessment> {
        let healed = self.samples.healed();
        let nodes = self.nodes_to_fail();
        let mut faults = Vec::new();
        for (index, &node) in nodes.iter().enumerate() {
            faults.extend([
                (Condition::Slow, Fault::Slow { node, by_ms: goals.slow_by_ms.into() }),
                (Condition::Returned, Fault::Returned(&nodes[index..=index])),
                (Condition::Isolated, Fault::Isolated(node)),
            ]);
        }
        let groups = nodes.windows(usize::from(goals.nodes_down()).min(nodes.len()));
        faults.extend(groups.map(|group| (Condition::Down, Fault::Down(group))));
        if self.view.has_several_datacenters() {
            faults.push((Condition::WanCut, Fault::WanCut));
        }
        if let Some(model) = self.model(candidates[0].derived.setting.n, &healed) {
            let quorums = Vec::from_iter(candidates.iter().map(|it| it.quorums));
            for (condition, fault) in faults {
                let predictions = model.predict_during(fault, &quorums, FAULT_TRIALS);
                for (candidate, prediction) in candidates.iter_mut().zip(predictions) {
                    candidate.record(condition, &prediction, goals);
                }
            }
        }
        candidates.into_iter().map(|it| it.derived.judged(goals)).collect()
    }
}

impl Candidate {
    /// Records a prediction, unless the condition already has a worse one.
    fn record(&mut self, condition: Condition, prediction: &ModelPrediction, goals: &Goals) {
        let mut behavior = behavior(&self.derived, prediction, goals);
        let mut available = available(prediction);
        if condition == Condition::Returned {
            // The simulated write is one that the node has missed. New writes are as usual.
            let Behavior { write, .. } = self.derived.behavior;
            let has_missed_writes = prediction.fresh.count() > 0;
            behavior = if has_missed_writes {
                Behavior { write, ..behavior }
            } else {
                self.derived.behavior
            };
            available = Shares::ALL;
        }
        if let Some(Outcome { behavior: earlier, available: shares, .. }) =
            self.derived.conditions.get(&condition)
        {
            behavior = behavior.worst(*earlier);
            available.read = available.read.min(shares.read);
            available.write = available.write.min(shares.write);
        }
        if condition == Condition::Healthy {
            self.derived.behavior = behavior;
        }
        let outcome = self.derived.outcome(behavior, available, goals);
        self.derived.conditions.insert(condition, outcome);
    }
}

fn available(prediction: &ModelPrediction) -> Shares {
    let share =
        |times: &Curve, failed: u64| times.count() as f64 / (times.count() + failed).max(1) as f64;
    Shares {
        read: share(&prediction.read, prediction.failed_reads),
        write: share(&prediction.write, prediction.failed_writes),
    }
}

fn behavior(derived: &Assessment, prediction: &ModelPrediction, goals: &Goals) -> Behavior {
    let times = |curve: &Curve| {
        (curve.count() > 0).then(|| Times {
            p50_ms: curve.quantile(0.5),
            p99_ms: curve.quantile(0.99),
            mean_ms: curve.mean(),
        })
    };
    let share = |ms: f64| {
        (prediction.fresh.count() > 0).then(|| {
            if derived.guarantees(ms) {
                1.0
            } else {
                (prediction.fresh.share_up_to(ms) * 1e4).floor() / 1e4
            }
        })
    };
    let after_ms = prediction.fresh.quantile(goals.fresh.min(FRESH_SUGGESTED_MAX));
    // A bound is recommended only for what it guarantees. Otherwise a low level is cheaper.
    let is_too_long = derived.guaranteed_ms.is_some() && !derived.guarantees(goals.within_ms);
    Behavior {
        read: times(&prediction.read),
        write: times(&prediction.write),
        fresh_immediately: share(0.0),
        fresh: share(goals.within_ms).filter(|_| !is_too_long),
        fresh_after_ms: (after_ms < NEVER_MS)
            .then(|| if after_ms > 0.0 { significant(after_ms) } else { 0.0 }),
    }
}
