//! Load and staleness, measured.
//!
//! [`run`] puts load on a cluster, as much as a number of workers can or as much as a plan says, and tells what came of
//! it: how many operations per second, how long they took and what they cost, which failed, and how many reads missed a
//! write that had been acknowledged before they began. The last is judged by causality and not by clocks: every write's answer names its dot, every read's answer
//! carries a context, and a context either covers a dot or does not.
//!
//! ```text
//!   load/        what is asked, when, and what is heard
//!     Run           settings.rs           what is asked for, and what is refused
//!     Bucket        bucket.rs             where it happens, and what that makes of the settings
//!     Workload      workload.rs           named workloads, including those of YCSB
//!     Keys          keys.rs               names, who may write which key, new ones; distribution.rs: which are wanted most
//!     run           ../load.rs            from the first connection to the report
//!     Operation     operation.rs          what is to be done next, drawn
//!     Worker        worker.rs             one operation, or one after the other: the closed loop
//!                   compound.rs           inserts and read-modify-writes
//!     Requests      typed.rs              counters, sets, multi-key reads; transfers.rs
//!     KnownContexts contexts.rs           what a writer must pass with its next put
//!     Open          open.rs               the open loop; arrivals.rs plans it, alarm.rs wakes it on time
//!     look          durability_check.rs   when it is over: is anything lost?
//!     Prober        probe.rs              reads at chosen times after writes; alarm.rs wakes them
//!     Faults        faults.rs             what is done to the cluster meanwhile, and when
//!     StallDetector stall_detector.rs     whether anybody still answers
//!     Measure       measure.rs            what is counted on the way; progress.rs shows it
//!     TimeLine      time_line.rs          the same by the second
//!     Record        record.rs             what was asked and heard, written to a file for the judges
//!   staleness/   what a read was worth. Pure
//!     History       history.rs            what was acknowledged, and the judge
//!     Visibility    visibility.rs         P(fresh | time since the newest ack)
//!     Missed        missed.rs             for how long writes were missed
//!     Session       session.rs            read your writes, monotonic reads, and their like for writes
//!   model/       what to expect of n, r and w, from how long messages take. Pure
//!     expect        ../model.rs           trials of one write and one read; curve.rs keeps what came of them
//!     Published     published.rs          the latencies of the model's paper
//!     Live          live.rs               what the nodes of a running cluster measure of each other
//!     Wishes        advice.rs             which r and w to choose
//!   legs.rs      asks the nodes for that
//!   report/      the document that comes out
//!     Report        ../report.rs          the whole of it; configuration.rs, schedule.rs, machine.rs are parts
//!     Conflicts     conflicts.rs          how often requests of a strong bucket were in each other's way
//!     Latencies     latencies.rs          how long how many took, to be merged; time_line.rs has them by the second
//!     Probes        fresh.rs              P(fresh | t), measured and predicted; prediction.rs asks the model
//!     Nodes         nodes.rs              what it cost the nodes, by their own counters
//!     ReadError     read.rs               reads a saved one again
//!     Span          spans.rs              the time line in fewer pieces
//!   sweep/       the same work under many settings
//!     sweep         ../sweep.rs           all settings, each up to its knee (knee.rs)
//!     SweepReport   table.rs              the document: one row per setting; front.rs marks the best
//!     OverloadStep  overload.rs           the figures of each rate beyond the knee
//!   summary/     the text and tables of a report, for the terminal and the page
//!   page/        the document drawn: one HTML file; begin at ../page.rs
//!   compare/     two or more reports, and whether they differ; begin at ../compare.rs
//!   format.rs    numbers as people read them
//!   parse.rs     parsers for load settings
//!   torture.rs   no benchmark: a load of everything, recorded, while everything breaks
//! ```
//!
//! A **closed** loop has a number of workers: each sends its next operation when the last one is answered. When the
//! cluster stalls, so does the load, and a stall of a second costs each worker one slow operation and not a thousand. An
//! **open** loop sends at a planned rate, whatever has become of the earlier operations, and its latencies count from
//! the moment that was planned.

#![deny(missing_docs)]

mod compare;
pub mod format;
mod legs;
mod load;
mod model;
mod page;
pub mod parse;
mod report;
mod staleness;
mod summary;
mod sweep;
mod torture;

pub use compare::{
    diff::{Compared, DIFF_SCHEMA, Diff, Finding, P_VALUE_MAX, Unit},
    limit::{Change, Limit},
    trend::{Trend, TrendRun},
};
pub use legs::Heard;
pub use load::{
    RunError,
    arrivals::Arrivals,
    distribution::Zipf,
    faults::{Edge, Fault},
    keys::{KeyName, Keys},
    probe::{OPERATIONS_PER_PROBE, PROBE_AFTER_MAX, PROBE_RATE_ALONE, PROBE_RATE_MAX, Probing},
    run, run_with_faults,
    settings::{
        CONCURRENCY_DEFAULT, CONCURRENCY_MAX, CONNECTIONS_MAX, Distribution, KEYS_MAX,
        OPEN_SESSIONS, OUTSTANDING_MAX, OUTSTANDING_MAX_DEFAULT, OpenLoop, Pace, RATE_MAX, Run,
        SettingsError, Through,
    },
    transfers::Transfers,
    typed::Requests,
    workload::{NoWorkload, Workload},
};
pub use model::{
    Asks, Drawn, Expected, Legs, Setting, World,
    advice::{Candidate, Wish, Wishes, candidates, loosened},
    curve::Curve,
    expect,
    live::{Live, NothingMeasured, Reader, Safety},
    published::{Mixture, Published, Set},
    usual_patience,
};
pub use page::{page, sweep_page};
pub use report::{
    Cluster, Latency, LoadGenerator, Operations, Preload, Report, SCHEMA, Sessions, Siblings,
    Staleness,
    configuration::Configuration,
    conflicts::Conflicts,
    durability_check::Aftermath,
    fresh::{FreshFrom, Interval, Predicted, Prediction, Probe, Probed, Probes},
    latencies::Latencies,
    machine::Machine,
    nodes::{NodeUse, Nodes},
    read::{ReadError, Saved},
    schedule::{SLIP_P99_MS_MAX, Schedule},
    spans::Span,
    time_line::{Agreement, FaultBand, Moment, Second},
};
pub use staleness::{
    history::{History, Snapshot, Verdict},
    session::Violations,
    visibility::{BUCKETS_PER_DECADE, FreshAfter, Visibility},
};
pub use summary::{Block, Summary, Table};
pub use sweep::table::{
    MayFail, SWEEP_SCHEMA, SweepReport, SweepRow, SweepSkipped, SweepStep, SweepWork,
};
pub use sweep::{Sweep, overload::OverloadStep, sweep};
pub use torture::{Note, Torture, TortureLoad, TortureReport};

/// The parts of the load generator that `atoll-peers` uses to run the same load on other stores.
pub mod generator {
    pub use crate::{
        load::{
            keys::{KeyName, Keys},
            measure::{micros, record},
            shared::Noise,
            window::Window,
        },
        report::machine::cpu_time,
    };
}
