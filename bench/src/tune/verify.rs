//! Measures the recommended setting in a temporary bucket. The caller injects any failures.

use std::time::Duration;

use atoll_advice::{Condition, Goal, Shares};
use atoll_client::{Client, Profile};

use crate::{
    Assessment, BenchError, Goals, LoadPace, Measurement, OUTSTANDING_MAX_DEFAULT, Operations,
    PROBE_RATE_DEFAULT, RunSettings, TuneSettings,
    advice::measurement::{probes_needed, probing},
    load::bucket::OwnBuckets,
    run,
};

/// The rate in operations per second, and the least and greatest length of a measurement.
const RATE: u32 = 200;
const LENGTHS: [Duration; 2] = [Duration::from_secs(5), Duration::from_secs(60)];

/// The timeout of a request. A slow one must count against the latency, not as a failure.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The measurements of one setting.
pub struct Verification<'a> {
    profile: &'a Profile,
    client: Client,
    bucket: OwnBuckets,
    run: RunSettings,
    goals: Goals,
    predicted: Assessment,
    result: Option<Measurement>,
}

impl<'a> Verification<'a> {
    /// Creates a bucket like the one to tune, and a light load that is long enough to confirm the
    /// goal for freshness, if possible.
    ///
    /// # Errors
    /// The bucket cannot be created.
    pub async fn prepare(
        settings: &TuneSettings,
        predicted: Assessment,
        profile: &'a Profile,
    ) -> Result<Verification<'a>, BenchError> {
        let client = Client::connect(profile).await?;
        let (_, tuned) =
            client.bucket_named(&settings.bucket).await.map_err(BenchError::NoBucket)?;
        let mut bucket = OwnBuckets::default();
        // The quorums of all kinds behave alike, and only a register can be probed.
        let name = bucket.create(&client, &tuned, &RunSettings::default()).await?;
        let goals = settings.goals;
        let file = settings.workload.clone();
        let rate = file.as_ref().and_then(|file| file.rate).map_or(RATE, Into::into);
        // Two in three probes check the goal, and a failure can prevent half of them.
        let seconds = 4 * probes_needed(&goals) / u64::from(PROBE_RATE_DEFAULT);
        let seconds = if predicted.guarantees(goals.within_ms) { 0 } else { seconds };
        let length = Duration::from_secs(seconds).clamp(LENGTHS[0], LENGTHS[1]);
        let run = RunSettings {
            length,
            keys: 256,
            timeout: TIMEOUT,
            file,
            pace: LoadPace::poisson(rate, OUTSTANDING_MAX_DEFAULT),
            probing: Some(probing(&goals, length, Some(name.clone()))),
            bucket: Some(name),
            from: vec![settings.from.unwrap_or(client.datacenter())],
            read_from: Vec::from_iter(settings.read_from),
            ..RunSettings::default()
        };
        let run = run.with_setting(predicted.setting);
        Ok(Verification { profile, client, bucket, run, goals, predicted, result: None })
    }

    /// Measures the setting in a condition. The healthy one comes first.
    ///
    /// # Errors
    /// The load cannot run, or `stop` has completed.
    pub async fn measure(
        &mut self,
        condition: Condition,
        stop: impl Future<Output = ()>,
    ) -> Result<(), BenchError> {
        let report = run(&self.run, self.profile, stop).await?;
        if report.interrupted {
            return Err(BenchError::Interrupted);
        }
        self.run.preload = false;
        let mut measured = Measurement::new(&self.predicted, &report, &self.goals);
        if measured.lacks_probes(&self.goals) && measured.result.misses.is_empty() {
            measured.result.misses.push(Goal::Freshness);
        }
        let share = |it: &Operations| 1.0 - it.failed as f64 / (it.count + it.failed).max(1) as f64;
        let available = Shares { read: share(&report.reads), write: share(&report.writes) };
        let mut outcome = self.predicted.outcome(measured.result.behavior, available, &self.goals);
        outcome.misses.clone_from(&measured.result.misses);
        let total = self.result.get_or_insert(measured.clone());
        total.probes = total.probes.min(measured.probes);
        total.result.misses.extend(&outcome.misses);
        total.result.misses.sort_unstable();
        total.result.misses.dedup();
        total.result.conditions.insert(condition, outcome);
        Ok(())
    }

    /// Drops the bucket. Returns the result, and the name of the bucket if it remains.
    pub async fn finish(self) -> (Option<Measurement>, Vec<String>) {
        let remaining = self.bucket.remove(&self.client).await;
        self.client.close().await;
        (self.result, remaining)
    }
}
