//! The bounded store of a node's samples and events.

use std::collections::VecDeque;

use atoll_wire::history::{
    HISTORY_DETAIL_BYTES_MAX, HISTORY_EVENTS_MAX, HISTORY_SAMPLES, HISTORY_STEPS_MS, HistoryEvent,
    HistoryEventKind, HistoryQuery, HistoryReport, HistorySample,
};
use serde::{Deserialize, Serialize};

/// The space for samples in a reply. The events take at most 19 KiB more, and the reply must fit
/// into a frame header.
const REPLY_SAMPLE_BYTES: usize = 12 << 10;

/// The samples at each resolution and the events, oldest first.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::node) struct History {
    series: [VecDeque<HistorySample>; HISTORY_STEPS_MS.len()],
    events: VecDeque<HistoryEvent>,
    /// The time and the totals of this process's last measurement.
    #[serde(skip)]
    measured: Option<(u64, HistorySample)>,
}

impl History {
    /// Takes the node's counters since its start, and adds their increase to the interval of the
    /// previous measurement. After a pause or a jump of the clock, the intervals in between remain
    /// empty.
    pub(super) fn measure(&mut self, now_ms: u64, totals: HistorySample) {
        if let Some((earlier_ms, earlier)) = self.measured.take() {
            let at_ms = earlier_ms.min(now_ms);
            self.add_sample(at_ms - at_ms % HISTORY_STEPS_MS[0], &earlier, &totals);
        }
        self.measured = Some((now_ms, totals));
    }

    /// Adds the difference between two readings of the node's totals to every resolution.
    /// `start_ms` is the start of their interval at the finest resolution.
    fn add_sample(&mut self, start_ms: u64, earlier: &HistorySample, later: &HistorySample) {
        let read_times = later.read_times.since(&earlier.read_times);
        let write_times = later.write_times.since(&earlier.write_times);
        for (series, step) in self.series.iter_mut().zip(HISTORY_STEPS_MS) {
            let slot = start_ms - start_ms % step;
            let oldest = slot.saturating_sub((HISTORY_SAMPLES - 1) * step);
            // Later samples exist only if the clock was set back.
            series.retain(|sample| (oldest..=slot).contains(&sample.start_ms));
            if series.back().is_none_or(|last| last.start_ms != slot) {
                series.push_back(HistorySample { start_ms: slot, ..HistorySample::default() });
            }
            let sample = series.back_mut().expect("the series is not empty");
            sample.length_ms = start_ms - slot + HISTORY_STEPS_MS[0];
            sample.reads += later.reads.saturating_sub(earlier.reads);
            sample.writes += later.writes.saturating_sub(earlier.writes);
            sample.errors += later.errors.saturating_sub(earlier.errors);
            sample.read_times = sample.read_times.merged(&read_times);
            sample.write_times = sample.write_times.merged(&write_times);
            sample.hints = sample.hints.max(later.hints);
            sample.disk_bytes = later.disk_bytes;
        }
    }

    /// Adds an event, and discards the oldest one if the history is full.
    pub(super) fn add_event(&mut self, at_ms: u64, kind: HistoryEventKind, node: u32, text: &str) {
        let fits =
            |(at, letter): &(usize, char)| at + letter.len_utf8() <= HISTORY_DETAIL_BYTES_MAX;
        let detail = text.char_indices().take_while(fits).map(|(_, letter)| letter).collect();
        if self.events.len() >= HISTORY_EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(HistoryEvent { at_ms, kind, node, detail });
    }

    /// Returns true if the last event is the stop of the process.
    pub(super) fn ends_with_stop(&self) -> bool {
        self.events.back().is_some_and(|event| event.kind == HistoryEventKind::Stopped)
    }

    /// Returns the requested events, and as many of the requested samples as fit into a reply.
    pub(super) fn report(&self, query: &HistoryQuery, wall_ms: u64) -> HistoryReport {
        let events = self.events.iter().filter(|event| event.at_ms >= query.events_from_ms);
        let mut report =
            HistoryReport { wall_ms, events: events.cloned().collect(), ..Default::default() };
        let samples = self.series.get(usize::from(query.resolution)).into_iter().flatten();
        let mut bytes = 0;
        for sample in samples.filter(|sample| sample.start_ms >= query.samples_from_ms) {
            bytes += postcard::to_vec(sample).map_or(0, |encoded| encoded.len());
            if bytes > REPLY_SAMPLE_BYTES {
                report.has_more = true;
                break;
            }
            report.samples.push(sample.clone());
        }
        report
    }
}

#[cfg(test)]
mod tests {
    use atoll_wire::{SparseHistogram, histogram::HISTOGRAM_BUCKETS, limits::HEADER_BYTES_MAX};

    use super::*;

    const ZERO_MS: u64 = 3_700_000 * HISTORY_STEPS_MS[2];

    fn add(history: &mut History, index: u64, sample: &HistorySample) {
        history.add_sample(ZERO_MS + index * 5000, &HistorySample::default(), sample);
    }

    fn samples(history: &History, resolution: u8) -> Vec<HistorySample> {
        history.report(&HistoryQuery { resolution, ..HistoryQuery::default() }, 0).samples
    }

    #[test]
    fn coarse_sample_adds_counters_and_keeps_the_peak_of_hints() {
        let mut history = History::default();
        for (index, hints) in [(0, 1), (1, 9), (11, 2), (12, 0)] {
            let sample =
                HistorySample { reads: 10, hints, disk_bytes: index, ..Default::default() };
            add(&mut history, index, &sample);
        }
        let summary = |it: &HistorySample| (it.length_ms, it.reads, it.hints, it.disk_bytes);
        let minutes: Vec<_> = samples(&history, 1).iter().map(summary).collect();
        assert_eq!(minutes, [(60_000, 30, 9, 11), (5_000, 10, 0, 12)]);
        assert_eq!([samples(&history, 0).len(), samples(&history, 3).len()], [4, 0]);
    }

    #[test]
    fn series_stays_bounded_and_ordered_when_the_clock_is_set_back() {
        let mut history = History::default();
        (0..400).for_each(|index| add(&mut history, index, &HistorySample::default()));
        assert_eq!(samples(&history, 0).len() as u64, HISTORY_SAMPLES);
        add(&mut history, 221, &HistorySample::default());
        let starts: Vec<u64> = samples(&history, 0).iter().map(|it| it.start_ms).collect();
        assert_eq!(starts, [220, 221].map(|index| ZERO_MS + index * 5000));
    }

    #[test]
    fn largest_history_is_returned_in_replies_that_fit_a_frame_header() {
        let mut history = History::default();
        let times = SparseHistogram::from_counts([1 << 40; HISTOGRAM_BUCKETS]);
        let sample =
            HistorySample { read_times: times.clone(), write_times: times, ..Default::default() };
        (0..30).for_each(|index| add(&mut history, index, &sample));
        for _ in 0..2 * HISTORY_EVENTS_MAX {
            history.add_event(u64::MAX, HistoryEventKind::Up, u32::MAX, &"é".repeat(500));
        }
        let (mut query, mut count) = (HistoryQuery::default(), 0);
        loop {
            let report = history.report(&query, u64::MAX);
            assert!(postcard::to_vec(&report).unwrap().len() < HEADER_BYTES_MAX - 256);
            count += report.samples.len();
            query.samples_from_ms = report.samples.last().unwrap().start_ms + 1;
            if !report.has_more {
                break;
            }
        }
        assert_eq!(count, 30);
    }
}
