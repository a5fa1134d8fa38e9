//! How soon a read sees a write: measured for a few seconds by probes, beside what is to be expected.

use std::{future::pending, io, time::Duration};

use atoll_bench::{Probing, Report, Run, RunError, format::time, freshness};
use atoll_client::{
    Client, Kind, Options, Profile, QuorumRequest,
    bucket::{Creation, Properties},
};
use atoll_output::object;
use axum::http::StatusCode;
use serde::Serialize;
use tokio::{runtime, sync::Mutex, task::spawn_blocking};

use crate::http::problem::{Asked, Problem};

/// How long is measured, and how many probes per second: enough to speak of 99.9 %, which takes some 3,000 without a stale one.
const LENGTH: Duration = Duration::from_secs(10);
const PROBES_PER_S: u32 = 320;

/// Where the probes write: their keys are nobody else's, and stay.
const BUCKET: &str = "console-probes";

/// One measurement after the other: two at a time would measure each other.
pub(crate) struct Freshness {
    profile: Profile,
    turn: Mutex<()>,
}

impl Freshness {
    pub(crate) fn of(profile: Profile) -> Self {
        Freshness { profile, turn: Mutex::new(()) }
    }

    /// Writes keys of its own and reads each at a chosen time after its acknowledgement.
    pub(crate) async fn measure(
        &self,
        client: &Client,
        quorum: QuorumRequest,
    ) -> Result<impl Serialize + use<>, Problem> {
        let busy = |_| Problem::busy("somebody measures already");
        let _turn = self.turn.try_lock().map_err(busy)?;
        let bucket = Creation {
            name: BUCKET.to_owned(),
            kind: Kind::Register,
            n: None,
            properties: Properties::default(),
        };
        let created = client.create_bucket(bucket, &Options::default()).await;
        created.map_err(|error| Problem::of(Asked::BeforeWrite, &error))?;
        let profile = self.profile.clone();
        // a load has a thread of its own, so that the door does not wait for it, nor it for the door
        let ran = spawn_blocking(move || {
            let probing =
                Some(Probing { rate: Some(PROBES_PER_S), alone: true, ..Probing::default() });
            let bucket = Some(BUCKET.to_owned());
            let run = Run { length: LENGTH, quorum, probing, bucket, ..Run::default() };
            let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
            Ok(runtime.block_on(atoll_bench::run(&run, &profile, pending())))
        });
        let ran: io::Result<Result<Report, RunError>> = ran.await.expect("a load does not panic");
        let failed = |error: String| {
            Problem::new(StatusCode::SERVICE_UNAVAILABLE, "nothing measured", error)
        };
        let report = ran.map_err(|error| failed(error.to_string()))?;
        let report = report.map_err(|error| failed(error.to_string()))?;
        Ok(object! {
            title: title(&report),
            // an element in HTML; null if no read could be judged
            figure: freshness(&report),
        })
    }
}

/// What was found, in a sentence that so many reads allow.
fn title(report: &Report) -> String {
    let from = report.probes.as_ref().and_then(|probes| probes.fresh_from(0.999));
    match from {
        None => "Some reads are stale for longer than was measured".into(),
        Some(from) => {
            let share = if from.certain { "99.9 % of reads" } else { "Nearly all reads" };
            match from.t_us {
                0 => format!("{share} are fresh at once"),
                t_us => format!("{share} are fresh after {}", time(t_us)),
            }
        }
    }
}
