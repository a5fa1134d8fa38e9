//! The survey: a scan of the node's records that finds the size of each bucket and the keys that
//! are largest or have the most siblings or tombstones.
//!
//! It runs only while `atoll top` or the console requests it, or a bucket may be above its quota.
//! It shares the node's time with other background work.
//!
//! Partitions are random samples of the keys, so an unfinished survey gives
//! estimates. Its memory is proportional to the number of buckets.

use std::{cmp::Reverse, collections::BTreeMap, sync::Arc, time::Duration};

use atoll_antientropy::{Kind, Lifetime};
use atoll_wire::{
    BucketId, RESERVED_KEY_PREFIX,
    activity::{StoredSize, SurveyReport},
    bucket::Definition,
    row_key,
};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    replica::LocalReplica,
    storage::{Keyspace, RowScan, record::StoredRecord, rows},
    threads::Scope,
};

/// The number of keys that a survey retains per bucket and ranking.
const KEYS_PER_BUCKET: usize = 5;

/// The number of keys that a report has per ranking.
const KEYS_REPORTED: usize = 20;

/// A survey pauses when no report has been requested for this time.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The interval between two surveys, as a multiple of the first one's duration, and at least.
const PAUSE_PER_WORK: u32 = 20;
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The same multiple while the result may be wrong about a quota.
const QUOTA_PAUSE_PER_WORK: u32 = 4;

/// A paused survey that is older than this starts again from the beginning.
const RESUME_AGE_MAX: Duration = Duration::from_secs(3600);

/// Returns the key that a record key belongs to. In a sorted bucket, that omits the sort key.
pub(super) fn user_key(definition: &Definition, record_key: &Bytes) -> Bytes {
    let first_row = definition.layout.sorted.then(|| row_key::with_sort_key(record_key, b""));
    first_row.and_then(|row| row_key::decode(&row)).map_or(record_key.clone(), |(key, _)| key)
}

/// The surveys of a node.
#[derive(Default)]
pub(super) struct Surveys(Mutex<SurveyState>);

#[derive(Default)]
struct SurveyState {
    /// The last complete survey, and the time of its end.
    complete: Option<(Survey, Instant)>,
    unfinished: Option<Survey>,
    /// The time until which the unfinished survey runs; `None` if it has no task.
    runs_until: Option<Instant>,
}

struct Survey {
    started: Instant,
    /// The bytes that the node had written by then.
    written_bytes: u64,
    /// The time for which it has run.
    duration: Duration,
    covered_permille: u16,
    /// The last row that was read.
    after: Option<Bytes>,
    /// The key whose rows are being added up.
    key: Option<(BucketId, Bytes, StoredSize)>,
    buckets: BTreeMap<BucketId, BucketSurvey>,
}

#[derive(Default)]
struct BucketSurvey {
    size: StoredSize,
    /// For each of [`StoredSize::RANKINGS`], the highest keys in descending order.
    ranked: [Vec<(Bytes, StoredSize)>; 3],
}

impl Surveys {
    /// Reports the visible buckets in the last complete survey, or else in the unfinished one.
    /// Starts or continues a survey if one is due.
    pub(super) fn report(
        self: &Arc<Self>,
        replica: &Arc<LocalReplica>,
        is_visible: impl Fn(&BucketId) -> bool,
    ) -> SurveyReport {
        let now = replica.clock.now();
        let mut state = self.0.lock();
        self.start_if_due(&mut state, replica, PAUSE_PER_WORK);
        let latest =
            state.complete.as_ref().map(|(survey, _)| survey).or(state.unfinished.as_ref());
        let report = latest.map_or_default(|survey| survey.report(now, is_visible));
        SurveyReport { is_running: state.runs_until.is_some(), ..report }
    }

    /// Returns true if the last complete survey has found more than `limit` bytes in a bucket.
    /// Starts another if the node has since written anything, and sooner if that is enough to
    /// change the answer.
    pub(super) fn exceeds(
        self: &Arc<Self>,
        replica: &Arc<LocalReplica>,
        bucket: BucketId,
        limit: u64,
    ) -> bool {
        let mut state = self.0.lock();
        let (stored, written) = state.complete.as_ref().map_or((0, u64::MAX), |(survey, _)| {
            let stored = survey.buckets.get(&bucket).map_or(0, |it| it.size.bytes);
            (stored, replica.disk.total_queued_bytes() - survey.written_bytes)
        });
        if written > limit.saturating_sub(stored) {
            self.start_if_due(&mut state, replica, QUOTA_PAUSE_PER_WORK);
        } else if written > 0 {
            // Records are written compressed, so they may have added much more.
            self.start_if_due(&mut state, replica, PAUSE_PER_WORK);
        }
        stored > limit
    }

    fn start_if_due(
        self: &Arc<Self>,
        state: &mut SurveyState,
        replica: &Arc<LocalReplica>,
        pause_per_work: u32,
    ) {
        let now = replica.clock.now();
        let is_due = state.complete.as_ref().is_none_or(|(survey, ended)| {
            now >= *ended + (survey.duration * pause_per_work).max(PAUSE_MIN)
        });
        if is_due && state.runs_until.replace(now + IDLE_TIMEOUT).is_none() {
            state.unfinished.take_if(|survey| now - survey.started > RESUME_AGE_MAX);
            let written_bytes = replica.disk.total_queued_bytes();
            state.unfinished.get_or_insert_with(|| Survey::new(now, written_bytes));
            replica.cluster.tasks.spawn_in(Scope::Shared, self.clone().run(replica.clone()));
        }
    }

    async fn run(self: Arc<Self>, replica: Arc<LocalReplica>) {
        loop {
            let after = self.0.lock().unfinished.as_ref().and_then(|survey| survey.after.clone());
            let began = replica.clock.now();
            let slice = replica.pacer.begin().await;
            let bytes_max = replica.pacer.slice_bytes();
            let scan = RowScan { bytes_max, ..RowScan::new(Keyspace::Data, b"", after) };
            let Ok(page) = replica.disk.read_page(scan).await else { return }; // The node stops.
            {
                let now = replica.clock.now();
                let mut state = self.0.lock();
                let mut survey = state.unfinished.take().expect("only this task completes it");
                page.rows.iter().for_each(|(row, value)| survey.add_row(&replica, row, value));
                survey.duration += now - began;
                survey.after = page.next;
                if let Some(after) = &survey.after {
                    let partition = rows::partition_of_data(after).map_or(0, |at| at.0.into());
                    let partitions = replica.cluster.view().partitions().all().count();
                    survey.covered_permille = (partition * 1000usize / partitions) as u16;
                    state.unfinished = Some(survey);
                    state.runs_until.take_if(|until| now > *until);
                } else {
                    survey.finish_key();
                    survey.covered_permille = 1000;
                    state.complete = Some((survey, now));
                    state.runs_until = None;
                }
                if state.runs_until.is_none() {
                    return;
                }
            }
            slice.end().await;
        }
    }
}

impl Survey {
    fn new(started: Instant, written_bytes: u64) -> Survey {
        let (duration, covered_permille, after, key, buckets) = Default::default();
        Survey { started, written_bytes, duration, covered_permille, after, key, buckets }
    }

    /// Adds a data row. A corrupt one is left to the scrub.
    fn add_row(&mut self, replica: &LocalReplica, row: &Bytes, value: &Bytes) {
        let Some((bucket, record_key)) = rows::bucket_and_key(row) else { return };
        let Some(entry) = replica.buckets.entry(bucket).filter(|it| !it.dropped) else { return };
        let Ok(StoredRecord { state, bytes, .. }) = StoredRecord::decode(row, value) else {
            return;
        };
        let total = &mut self.buckets.entry(bucket).or_default().size;
        let bytes = (record_key.len() + bytes.len()) as u64;
        if entry.definition.kind == Kind::Strong && record_key.starts_with(RESERVED_KEY_PREFIX) {
            return total.add(&StoredSize { bytes, ..StoredSize::default() });
        }
        let is_deleted =
            matches!(state.lifetime(), Lifetime::Tombstone | Lifetime::PermanentTombstone);
        let rows = u64::from(!is_deleted);
        let tombstones = u64::from(is_deleted);
        let size = StoredSize { bytes, rows, tombstones, siblings: state.siblings() as u64 };
        total.add(&size);
        let key = user_key(&entry.definition, &record_key);
        match &mut self.key {
            Some((current_bucket, current, sum))
                if (*current_bucket, &*current) == (bucket, &key) =>
            {
                sum.add(&size)
            }
            _ => {
                self.finish_key();
                self.key = Some((bucket, key, size));
            }
        }
    }

    fn finish_key(&mut self) {
        let Some((bucket, key, size)) = self.key.take() else { return };
        let ranked = &mut self.buckets.entry(bucket).or_default().ranked;
        for (keys, measure) in ranked.iter_mut().zip(StoredSize::RANKINGS) {
            let rank = keys.partition_point(|(_, other)| measure(other) >= measure(&size));
            if rank < KEYS_PER_BUCKET && measure(&size) > 0 {
                // The copy does not keep the page of the scan in memory.
                keys.insert(rank, (Bytes::copy_from_slice(&key), size));
                keys.truncate(KEYS_PER_BUCKET);
            }
        }
    }

    fn report(&self, now: Instant, is_visible: impl Fn(&BucketId) -> bool) -> SurveyReport {
        let visible = || self.buckets.iter().filter(|(bucket, _)| is_visible(bucket));
        let mut keys = Vec::new();
        for (index, measure) in StoredSize::RANKINGS.into_iter().enumerate() {
            let mut ranked: Vec<_> = visible()
                .flat_map(|(bucket, survey)| {
                    survey.ranked[index].iter().map(move |key| (bucket, key))
                })
                .collect();
            ranked.sort_by_key(|(_, (_, size))| Reverse(measure(size)));
            let highest = ranked.into_iter().take(KEYS_REPORTED);
            keys.extend(highest.map(|(bucket, (key, size))| (*bucket, key.clone(), *size)));
        }
        // An unfinished survey may be within a key of millions of rows.
        keys.extend(self.key.clone().filter(|(bucket, ..)| is_visible(bucket)));
        SurveyReport {
            covered_permille: self.covered_permille,
            age_ms: (now - self.started).as_millis() as u64,
            is_running: false,
            buckets: visible().map(|(bucket, survey)| (*bucket, survey.size)).collect(),
            keys,
        }
    }
}
