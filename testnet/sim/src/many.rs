//! Runs many seeds on a thread pool. Each run is single-threaded and independent of the others.

use std::{
    sync::{
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc,
    },
    thread,
};

/// Runs the seeds in order, `jobs` at a time, and passes each result to `on_result`. Stops early if
/// it returns true.
pub fn for_each_seed<T: Send>(
    seeds: &[u64],
    jobs: usize,
    run: impl Fn(u64) -> T + Sync,
    mut on_result: impl FnMut(T) -> bool,
) {
    let next = AtomicUsize::new(0);
    let should_stop = AtomicBool::new(false);
    let (sender, results) = mpsc::channel();
    thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            let (sender, next, should_stop, run) = (sender.clone(), &next, &should_stop, &run);
            scope.spawn(move || {
                while !should_stop.load(Ordering::Relaxed)
                    && let Some(seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed))
                    && sender.send(run(*seed)).is_ok()
                {}
            });
        }
        drop(sender);
        for result in results {
            if on_result(result) {
                should_stop.store(true, Ordering::Relaxed);
            }
        }
    });
}

/// Derives `count` seeds deterministically from a commit ID.
pub fn seeds_from_commit(commit: &str, count: u64) -> Vec<u64> {
    let seed =
        |number: u64| crate::world::digest(&[commit.as_bytes(), &number.to_le_bytes()].concat());
    (0..count).map(seed).collect()
}
