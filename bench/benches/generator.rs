//! What an operation costs the load generator, and so how many it can send from one core.
//!
//! The nodes here answer at once and always the same, from a thread of their own. What is counted is the processor time of the
//! generator's thread, so it does not matter what else the machine does, nor how fast that other thread is.
//!
//! ```text
//!   cargo bench -p atoll-bench --bench generator
//! ```
//!
//! Each load is measured three times, in turns: as `bench run` sends it, the same with `--probe`, and as the client alone sends it,
//! with nothing counted or judged. The last is the floor: encoding, QUIC, encryption and the system's sockets. The difference is
//! what measuring costs.
//! `cargo test -p atoll-bench --benches` runs it with a few operations, to see that it runs.

#[expect(dead_code, reason = "the tests ask more of the nodes")]
#[path = "../tests/integration/standin.rs"]
mod standin;

use std::{cell::Cell, future::pending, sync::mpsc, thread, time::Duration};

use atoll_bench::{KeyName, Pace, Probing, Run, run};
use atoll_client::{Client, Options, Profile};
use standin::{Fault, StandIn};
use tokio::task::{JoinSet, LocalSet};

fn main() {
    let is_measured = std::env::args().any(|argument| argument == "--bench");
    let (ops, rounds) = if is_measured { (300_000, 5) } else { (300, 1) };
    let (profiles, profile) = mpsc::channel();
    thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime").block_on(async {
            let nodes = StandIn::start(Fault::AnswersAtOnce);
            profiles.send(nodes.profile.clone()).expect("somebody waits for it");
            pending::<()>().await; // ends with the program
        });
    });
    let profile = profile.recv().expect("the nodes start");

    println!("processor time of one operation, and how many that makes per second and core");
    for (name, read_ratio, value_bytes) in
        [("reads", 1.0, 100), ("writes of 100 bytes", 0.0, 100), ("writes of 1 KiB", 0.0, 1024)]
    {
        let load = Run {
            ops: Some(ops),
            length: Duration::from_secs(3600),
            warmup: Duration::ZERO,
            pace: Pace::Closed(Some(WORKERS)),
            keys: WORKERS,
            read_ratio,
            value_bytes,
            preload: false, // a read per key and no more
            ..Run::default()
        };
        let probed = Run { probing: Some(Probing::default()), ..load.clone() };
        let turn =
            |_| [generator(&profile, &load), generator(&profile, &probed), client(&profile, &load)];
        let least = |one: [f64; 3], other: [f64; 3]| std::array::from_fn(|i| one[i].min(other[i]));
        let [all, probed, client] =
            (0..rounds).map(turn).reduce(least).expect("one round at least");
        let per_s = |micros: f64| 1e6 / micros;
        println!("{name:20} {all:6.2} µs  {:8.0}/s", per_s(all));
        println!("{:20} {client:6.2} µs  {:8.0}/s", "  the client alone", per_s(client));
        println!("{:20} {:6.2} µs", "  measuring", all - client);
        println!(
            "{:20} {:6.2} µs  {:+7.1} %",
            "  probes",
            probed - all,
            (probed / all - 1.0) * 100.0
        );
    }
}

/// A run as users know it.
fn generator(profile: &Profile, load: &Run) -> f64 {
    let (report, micros) = timed(async { run(load, profile, pending()).await });
    let report = report.expect("the nodes answer");
    assert_eq!((report.reads.failed, report.writes.failed), (0, 0));
    let done = report.reads.count + report.writes.count;
    assert_eq!(Some(done), load.ops);
    micros / done as f64
}

/// The same requests without anything around them.
fn client(profile: &Profile, load: &Run) -> f64 {
    let wanted = load.ops.expect("so many");
    let ((), micros) = timed(LocalSet::new().run_until(async {
        let client = std::rc::Rc::new(Client::connect(profile).await.expect("the nodes answer"));
        let (left, mut workers) = (std::rc::Rc::new(Cell::new(wanted)), JoinSet::new());
        for key in 0..WORKERS {
            let (client, left, load) = (client.clone(), left.clone(), load.clone());
            workers.spawn_local(async move {
                let (mut name, options) = (KeyName::new(), Options::default());
                let value = bytes::Bytes::from(vec![7; load.value_bytes]);
                let mut context = None;
                while let Some(next) = left.get().checked_sub(1) {
                    left.set(next);
                    if load.read_ratio == 1.0 {
                        client.get(name.of(key), &options).await.expect("an answer");
                    } else {
                        let put =
                            client.put(name.of(key), value.clone(), context.as_ref(), &options);
                        context = Some(put.await.expect("an answer").context);
                    }
                }
            });
        }
        workers.join_all().await;
        client.close().await;
    }));
    micros / wanted as f64
}

/// What came of it, and the microseconds of processor time that it took this thread.
fn timed<T>(story: impl Future<Output = T>) -> (T, f64) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.expect("a runtime");
    let before = thread_cpu_ns();
    let told = runtime.block_on(story);
    (told, (thread_cpu_ns() - before) as f64 / 1000.0)
}

/// The first number of Linux' `schedstat`: how long this thread has had a processor.
fn thread_cpu_ns() -> u64 {
    let stat = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux tells it");
    stat.split(' ').next().and_then(|ns| ns.parse().ok()).expect("a number comes first")
}

/// As a closed loop has by default; each with a key.
const WORKERS: u32 = 64;
