//! The open loop: sends operations on schedule, regardless of earlier responses.
//!
//! Real users do not wait for each other. If the cluster stalls for a second, a thousand requests
//! may be delayed, but a load generator that waits for responses sends only a few and omits the
//! rest (coordinated omission). Here every arrival is sent at its scheduled time, and latency is
//! measured from that time even if the generator was late.
//!
//! The number of outstanding operations is limited, because each one uses memory. An arrival beyond
//! the limit is never sent and is counted as skipped.

use std::{cell::RefCell, rc::Rc};

use rand::rngs::SmallRng;
use tokio::{
    task::{JoinSet, yield_now},
    time::Instant,
};

use crate::{
    OpenLoop,
    load::{
        alarm::PreciseTimer,
        mix::{Mix, MixWorker},
        operation::OperationGenerator,
        window::{MeasurementWindow, Timing},
    },
};

/// Sends the arrivals until the window closes, then waits for outstanding operations. There is one
/// generator per session, and the arrivals are assigned to them round-robin.
pub(super) async fn run(
    mix: Rc<Mix>,
    settings: OpenLoop,
    mut generators: Vec<OperationGenerator>,
    window: Rc<MeasurementWindow>,
    timer: PreciseTimer,
    rng: SmallRng,
) {
    let plan = settings.arrivals.schedule(settings.rate, rng);
    let idle = Rc::<RefCell<Vec<MixWorker>>>::default();
    let mut sessions = (0..generators.len()).cycle();
    let start = window.load_start();
    let arrivals = plan
        .map(|after| start + after)
        .take_while(|at| *at < window.end.get())
        .filter(|at| window.pause(*at).is_zero());
    let arrive = |intended: Instant, outstanding: usize| {
        let session = sessions.next().expect("there are sessions");
        // Draw even if the arrival is skipped, to keep the sequence deterministic.
        let operation = generators[session].draw(&mix);
        let measured_at = window.admit(intended);
        let sent = outstanding < settings.outstanding_max as usize;
        if let Some(at) = measured_at {
            let mut stats = mix.main.common.stats.borrow_mut();
            stats.record_arrival(outstanding, sent);
            stats.time_line.at(at).skipped += u64::from(!sent);
        }
        let mix = mix.clone();
        let idle = idle.clone();
        sent.then_some(async move {
            let free = idle.borrow_mut().pop();
            let mut worker = free.unwrap_or_else(|| MixWorker::new(mix));
            let timing = Timing { scheduled: Some(intended), measured_at };
            let _ = worker.perform(operation, None, timing).await; // errors are already recorded
            idle.borrow_mut().push(worker);
        })
    };
    send_on_time(arrivals, async |at| timer.sleep_until(at).await, arrive).await;
}

/// Starts each arrival at its scheduled time, and returns when all operations have finished.
///
/// `arrive` receives the scheduled time and the number of outstanding operations, and returns the
/// operation, or `None` to skip it. Overdue arrivals are started immediately. Dropping the future
/// cancels the outstanding operations. Must run in a `LocalSet`.
async fn send_on_time<Sending: Future<Output = ()> + 'static>(
    arrivals: impl Iterator<Item = Instant>,
    mut wait_until: impl AsyncFnMut(Instant),
    mut arrive: impl FnMut(Instant, usize) -> Option<Sending>,
) {
    let mut outstanding = JoinSet::new();
    let mut burst = 0;
    for intended in arrivals {
        if Instant::now() < intended {
            wait_until(intended).await;
            burst = 0;
        } else if burst == BURST_MAX {
            yield_now().await;
            burst = 0;
        }
        burst += 1;
        while let Some(ended) = outstanding.try_join_next() {
            ended.expect("operations do not panic");
        }
        if let Some(sending) = arrive(intended, outstanding.len()) {
            outstanding.spawn_local(sending);
        }
    }
    outstanding.join_all().await;
}

/// The maximum number of consecutive arrivals before yielding to the operations in flight on this
/// thread.
const BURST_MAX: u32 = 64;

#[cfg(test)]
mod tests {
    use std::{cell::Cell, time::Duration};

    use rand::SeedableRng as _;
    use tokio::{
        task::LocalSet,
        time::{advance, sleep, sleep_until},
    };

    use super::*;
    use crate::{Arrivals, load::measure::LoadStats};

    /// The component that stalls from 1 s to 2 s.
    #[derive(Clone, Copy, PartialEq)]
    enum Stalled {
        Nothing,
        /// The cluster accepts requests but does not respond.
        Cluster,
        /// The thread stalls, so nothing is sent or received.
        Sender,
    }

    /// Simulates 1000 arrivals per second for three seconds of virtual time. Each gets its response
    /// 2 ms after it was sent.
    fn run(stalled: Stalled, outstanding_max: usize) -> LoadStats {
        let stats = Rc::new(RefCell::new(LoadStats::default()));
        let scenario = async {
            let start = Instant::now();
            let at = |ms| start + Duration::from_millis(ms);
            let plan = Arrivals::Uniform.schedule(1000, SmallRng::seed_from_u64(1));
            let arrivals = plan.map(|after| start + after).take_while(|moment| *moment < at(3000));
            let (end_of_stall, has_stalled) = (at(2000), Rc::new(Cell::new(false)));
            let arrive = |intended: Instant, outstanding: usize| {
                let sent = outstanding < outstanding_max;
                stats.borrow_mut().record_arrival(outstanding, sent);
                let (stats, has_stalled) = (stats.clone(), has_stalled.clone());
                let during = (at(1000)..end_of_stall).contains(&intended);
                sent.then_some(async move {
                    let started_at = Instant::now();
                    stats.borrow_mut().slip.observe(started_at - intended);
                    match stalled {
                        Stalled::Cluster if during => sleep_until(end_of_stall).await,
                        Stalled::Sender if during && !has_stalled.replace(true) => {
                            advance(Duration::from_secs(1)).await; // simulates a blocked thread
                        }
                        Stalled::Nothing | Stalled::Cluster | Stalled::Sender => {}
                    }
                    sleep(Duration::from_millis(2)).await;
                    stats.borrow_mut().reads.succeeded(intended.elapsed(), started_at.elapsed());
                })
            };
            LocalSet::new().run_until(send_on_time(arrivals, sleep_until, arrive)).await;
        };
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        runtime.enable_time().start_paused(true).build().unwrap().block_on(scenario);
        Rc::into_inner(stats).expect("all have ended").into_inner()
    }

    fn above(histogram: &hdrhistogram::Histogram<u64>, ms: u64) -> u64 {
        histogram.len() - histogram.count_between(0, ms * 1000)
    }

    /// A thousand requests arrive during a one-second stall, and about half of them wait for more
    /// than 500 ms. All were sent on time, so the service time matches the latency. (A closed loop
    /// of 64 would record only 64 slow operations.)
    #[test]
    fn cluster_stall_delays_every_arrival_during_it() {
        let baseline = run(Stalled::Nothing, 10_000);
        assert_eq!((baseline.reads.latency.len(), above(&baseline.reads.latency, 10)), (3000, 0));
        let stalled = run(Stalled::Cluster, 10_000);
        assert_eq!(stalled.reads.latency.len(), 3000);
        for waited in [&stalled.reads.latency, &stalled.reads.service] {
            assert!((495..=505).contains(&above(waited, 500)), "{}", above(waited, 500));
        }
        assert_eq!(above(&stalled.slip, 1), 0);
    }

    /// Arrivals during a stall of the generator's thread are sent late and answered immediately.
    /// The service time shows only the few that were in flight, while the latency shows all of
    /// them. The slip attributes the delay to the generator.
    #[test]
    fn latency_is_measured_from_the_scheduled_time() {
        let stalled = run(Stalled::Sender, 10_000);
        assert_eq!(stalled.reads.latency.len(), 3000);
        let slow = above(&stalled.reads.latency, 500);
        assert!((495..=505).contains(&slow), "{slow}");
        let in_flight = above(&stalled.reads.service, 500);
        assert!((1..=3).contains(&in_flight), "{in_flight}");
        let late = above(&stalled.slip, 500);
        assert!((495..=505).contains(&late), "{late}");
    }

    #[test]
    fn arrivals_beyond_the_outstanding_limit_are_skipped_and_counted() {
        let bounded = run(Stalled::Cluster, 100);
        assert_eq!((bounded.arrivals, bounded.outstanding_max), (3000, 100));
        assert!((895..=905).contains(&bounded.skipped), "{}", bounded.skipped);
        assert_eq!(bounded.reads.latency.len() + bounded.skipped, bounded.arrivals);
        assert_eq!(run(Stalled::Cluster, 10_000).skipped, 0);
    }
}
