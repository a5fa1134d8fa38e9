//! The loads of a run, and the worker that performs the operations of all of them.
//!
//! A run has one load, or one for each operation of its workload file.

use std::{cell::RefCell, rc::Rc};

use atoll_client::{RequestError, Session};
use rand::{RngExt as _, rngs::SmallRng};
use tokio::time::Instant;

use super::{
    bucket::is_conflict,
    measure::OperationStats,
    operation::{LoadOperation, OperationGenerator},
    shared::LoadState,
    window::{MeasurementWindow, Timing},
    worker::{LoadWorker, backoff},
};
use crate::Requests;

/// The loads of a run.
pub(crate) struct Mix {
    /// The load with the run's own settings. With a workload file, it has only the probes.
    pub main: Rc<LoadState>,
    /// The loads from which the operations are drawn.
    pub loads: Vec<MixedLoad>,
}

/// A load and its place in a [`Mix`].
pub(crate) struct MixedLoad {
    pub state: Rc<LoadState>,
    /// The sum of its share and those of the loads before it.
    pub shares: f64,
    /// The name and the results of an operation of a workload file.
    pub results: Option<(String, RefCell<OperationStats>)>,
}

impl Mix {
    /// Draws the index of a load.
    pub fn choose(&self, rng: &mut SmallRng) -> usize {
        let [_, .., last] = &self.loads[..] else { return 0 };
        let drawn = rng.random_range(0.0..last.shares);
        self.loads.partition_point(|load| load.shares <= drawn)
    }
}

/// A worker for each load of a [`Mix`], which together perform one operation at a time.
pub(crate) struct MixWorker {
    mix: Rc<Mix>,
    workers: Vec<LoadWorker>,
}

impl MixWorker {
    pub fn new(mix: Rc<Mix>) -> MixWorker {
        let workers = mix.loads.iter().map(|load| LoadWorker::new(load.state.clone())).collect();
        MixWorker { mix, workers }
    }

    /// Runs a closed loop: performs one operation after another until the window closes.
    pub async fn work(mut self, mut generator: OperationGenerator, window: Rc<MeasurementWindow>) {
        let mix = self.mix.clone();
        let is_counting =
            mix.main.cluster.is_some() && mix.main.run.requests == Requests::Increment;
        let mut session =
            is_counting.then(|| mix.main.client(generator.session).session().for_counting());
        let operation = async |measured_at| {
            let operation = generator.draw(&mix);
            let timing = Timing { scheduled: None, measured_at };
            let result = self.perform(operation, session.as_mut(), timing).await;
            result.err().filter(|error| !is_conflict(error)).map(|error| backoff(&error))
        };
        window.closed_loop(operation).await;
    }

    /// Performs one operation, like [`LoadWorker::perform`].
    pub async fn perform(
        &mut self,
        LoadOperation { session, load, action }: LoadOperation,
        client_session: Option<&mut Session<'_>>,
        timing: Timing,
    ) -> Result<(), RequestError> {
        let timed = self.mix.loads[load]
            .results
            .as_ref()
            .filter(|_| timing.measured_at.is_some())
            .map(|(_, stats)| (stats, Instant::now()));
        let performed = self.workers[load].perform(session, action, client_session, timing).await;
        match (timed, &performed) {
            (Some((stats, start)), Ok(())) => {
                stats.borrow_mut().succeeded(timing.latency(start.elapsed()), start.elapsed());
            }
            (Some((stats, _)), Err(error)) => stats.borrow_mut().failed(error),
            (None, _) => {}
        }
        performed
    }
}
