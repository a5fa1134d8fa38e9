//! Schedules the faults that are injected during a measurement.
//!
//! This module decides when each fault starts and ends, relative to the start of the measurement.
//! The caller performs the injection, because this crate only has client access to the cluster.
//! Faults are recorded in the report and in the history, if there is one.

use std::{cell::RefCell, future::pending, time::Duration};

use atoll_workload::record::HistoryWriter;
use futures_util::future::LocalBoxFuture;
use itertools::Itertools;
use tokio::time::{Instant, sleep_until};

use crate::{FaultBand, SettingsError, report::round};

/// A fault to inject during a run.
#[derive(Debug)]
pub struct ScheduledFault {
    /// The start, relative to the start of the measurement.
    pub at: Duration,
    /// The duration. If `None`, the fault lasts until the end of the run and the caller must heal
    /// it.
    pub duration: Option<Duration>,
    /// The fault in command-line syntax, such as "partition n1,n2 n3,n4,n5".
    pub description: String,
}

/// The start or the end of a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultEdge {
    /// The fault is healed.
    End,
    /// The fault is injected.
    Begin,
}

/// The faults of a run and the callback that injects and heals them by index.
pub(crate) struct BenchFaultPlan<'a> {
    pub plan: &'a [ScheduledFault],
    pub injector: &'a mut dyn FaultInjector,
}

/// The callback of [`run_with_faults`](crate::run_with_faults) as a trait object.
pub(crate) trait FaultInjector {
    fn inject(&mut self, fault: usize, edge: FaultEdge) -> LocalBoxFuture<'_, Result<(), String>>;
}

impl<F: AsyncFnMut(usize, FaultEdge) -> Result<(), String>> FaultInjector for F {
    fn inject(&mut self, fault: usize, edge: FaultEdge) -> LocalBoxFuture<'_, Result<(), String>> {
        Box::pin(self(fault, edge))
    }
}

impl BenchFaultPlan<'_> {
    /// Rejects faults that do not fit within the run.
    pub fn check(&self, length: Duration) -> Result<(), SettingsError> {
        for fault in self.plan {
            let until = fault.at + fault.duration.unwrap_or_default();
            if fault.at >= length || until > length {
                return Err(SettingsError::Invalid(format!(
                    "{} would last until {until:?}, but the run ends after {length:?}; extend the \
                     run or schedule the fault earlier",
                    fault.description
                )));
            }
        }
        Ok(())
    }

    /// Injects and heals the faults sequentially at their scheduled times and records them. Returns
    /// only if one fails, with the error message.
    pub async fn execute(
        self,
        begin: Instant,
        injected: &RefCell<Vec<FaultBand>>,
        history_writer: Option<&HistoryWriter>,
    ) -> String {
        let mut bands = vec![0; self.plan.len()];
        for (at, edge, index) in transitions(self.plan) {
            sleep_until(begin + at).await;
            let description = &self.plan[index].description;
            let since = begin.elapsed();
            if let Err(reason) = self.injector.inject(index, edge).await {
                return format!("{description}: {reason}");
            }
            let mut injected = injected.borrow_mut();
            let (kind, text) = match edge {
                FaultEdge::Begin => {
                    bands[index] = injected.len();
                    let from_s = round(since.as_secs_f64(), 3);
                    let band = FaultBand {
                        from_s,
                        to_s: None,
                        description: description.clone(),
                        agreement: None,
                    };
                    injected.push(band);
                    (description.split(' ').next().map(str::to_owned), description.clone())
                }
                FaultEdge::End => {
                    injected[bands[index]].to_s = Some(round(begin.elapsed().as_secs_f64(), 3));
                    (None, format!("{description}: healed"))
                }
            };
            if let Some(record) = history_writer {
                record.fault(kind, text);
            }
        }
        pending().await
    }
}

/// Returns all starts and ends in chronological order. At equal times, ends come first.
fn transitions(plan: &[ScheduledFault]) -> Vec<(Duration, FaultEdge, usize)> {
    let both = |(index, fault): (usize, &ScheduledFault)| {
        let end = fault.duration.map(|duration| (fault.at + duration, FaultEdge::End, index));
        [Some((fault.at, FaultEdge::Begin, index)), end]
    };
    plan.iter().enumerate().flat_map(both).flatten().sorted().collect()
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    fn fault(at: u64, duration: Option<u64>, description: &str) -> ScheduledFault {
        let seconds = Duration::from_secs;
        ScheduledFault {
            at: seconds(at),
            duration: duration.map(seconds),
            description: description.into(),
        }
    }

    /// Covers overlapping faults, back-to-back faults and a fault without an end. A slow injector
    /// delays the next transition.
    #[tokio::test(start_paused = true)]
    async fn faults_start_and_end_at_their_scheduled_times() {
        let plan = [
            fault(2, Some(3), "kill n1"),
            fault(1, Some(2), "pause n2"),
            fault(5, None, "slow 1ms"),
        ];
        let (begin, injected, mut calls) = (Instant::now(), RefCell::default(), Vec::new());
        let injector = &mut async |index, edge| {
            calls.push((begin.elapsed().as_secs(), index, edge));
            if (index, edge) == (0, FaultEdge::End) {
                sleep_until(Instant::now() + Duration::from_secs(1)).await;
            }
            Ok(())
        };
        let all = BenchFaultPlan { plan: &plan, injector }.execute(begin, &injected, None);
        timeout(Duration::from_secs(10), all)
            .await
            .expect_err("the schedule completes only on an error");
        let (on, off) = (FaultEdge::Begin, FaultEdge::End);
        assert_eq!(calls, [(1, 1, on), (2, 0, on), (3, 1, off), (5, 0, off), (6, 2, on)]);
        let bands: Vec<_> = injected
            .take()
            .into_iter()
            .map(|band| (band.description, band.from_s, band.to_s))
            .collect();
        let expected =
            [("pause n2", 1.0, Some(3.0)), ("kill n1", 2.0, Some(6.0)), ("slow 1ms", 6.0, None)];
        assert_eq!(
            bands,
            expected.map(|(description, from, to)| (description.to_owned(), from, to))
        );
    }

    #[tokio::test(start_paused = true)]
    async fn failed_injection_ends_the_schedule_and_is_not_recorded() {
        let (plan, injected) = ([fault(1, None, "kill n9")], RefCell::default());
        let faults = BenchFaultPlan {
            plan: &plan,
            injector: &mut async |_, _| Err("no such node".to_owned()),
        };
        let message = faults.execute(Instant::now(), &injected, None).await;
        assert_eq!((message.as_str(), injected.take()), ("kill n9: no such node", vec![]));
    }

    #[test]
    fn fault_that_outlasts_the_run_is_rejected() {
        for (at, duration, fits) in
            [(0, None, true), (9, Some(1), true), (10, None, false), (9, Some(2), false)]
        {
            let plan = [fault(at, duration, "kill n1")];
            let faults = BenchFaultPlan { plan: &plan, injector: &mut async |_, _| Ok(()) };
            assert_eq!(faults.check(Duration::from_secs(10)).is_ok(), fits, "{plan:?}");
        }
    }
}
