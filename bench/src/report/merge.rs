//! Merges the reports of the processes that ran the parts of one load.
//!
//! Counts and histograms are added. Percentiles that have no histogram in a report become the worst
//! of the parts, and results that describe one process or the whole cluster are omitted.

use std::collections::BTreeMap;

use super::{NodesUsage, Siblings, mean, rate, share};
use crate::{BenchReport, Diff, Latency, Operations, Part, ProbeDelayStats, format::strings};

impl BenchReport {
    /// Merges the reports of all parts of a load.
    ///
    /// # Errors
    /// A part is missing or repeated, or the parts had different settings, stores or start times.
    pub fn merge(mut parts: Vec<BenchReport>) -> Result<BenchReport, String> {
        parts.sort_by_key(|report| report.part.map(|part| part.index));
        let count = parts.len() as u32;
        if !(0..).zip(&parts).all(|(index, it)| it.part == Some(Part { index, count })) {
            let found = strings(parts.iter().flat_map(|it| it.part)).join(", ");
            return Err(format!("a merge needs each part once and nothing else; found {found}"));
        }
        let mut all = parts.remove(0);
        for part in &parts {
            if part.server != all.server || part.cluster.id != all.cluster.id {
                return Err("the parts ran on different stores or routes".into());
            }
            if part.started_unix_s != all.started_unix_s {
                return Err("the parts ran at different times; give all the same --start-at".into());
            }
            let differences = Diff::new(&all, part).settings;
            if let Some(setting) = differences.iter().find(|it| !it.starts_with("processor")) {
                return Err(format!("the parts had different settings: {setting}"));
            }
        }
        parts.into_iter().for_each(|part| all.add(part));
        let run = &mut all.configuration;
        run.keys *= count;
        run.concurrency = run.concurrency.map(|it| it * count);
        run.rate = run.rate.map(|it| it * count);
        all.conditions.push(format!("merged from {count} processes"));
        all.nodes = NodesUsage { cpu_us_per_op: None, each: Vec::new(), ..all.nodes };
        all.staleness.by_time_since_ack.sort_by_key(|bucket| bucket.t_from_us);
        (all.part, all.prediction, all.sampled, all.preload) = Default::default();
        (all.datacenters, all.bounded, all.conflicts, all.transfers) = Default::default();
        Ok(all)
    }

    fn add(&mut self, part: BenchReport) {
        for (name, note) in part.part.iter().cycle().zip(part.warnings()) {
            self.conditions.push(format!("part {name}: {note}"));
        }
        let common = self.key_prefix.bytes().zip(part.key_prefix.bytes());
        self.key_prefix.truncate(common.take_while(|(own, other)| own == other).count());
        self.reads.add(&part.reads, self.seconds);
        self.writes.add(&part.writes, self.seconds);
        let others =
            part.read_modify_writes.iter().chain(part.operations.iter().map(|it| &it.results));
        let own = self.read_modify_writes.iter_mut();
        for (own, other) in
            own.chain(self.operations.iter_mut().map(|it| &mut it.results)).zip(others)
        {
            own.add(other, self.seconds);
        }
        self.ops_per_s = rate(self.succeeded(), self.seconds);
        self.keys_inserted += part.keys_inserted;
        self.reads_missing += part.reads_missing;
        self.context_reads += part.context_reads;
        add_counts(&mut self.reads_by_coordinator, &part.reads_by_coordinator);
        add_counts(&mut self.failed_write_effects, &part.failed_write_effects);
        add_counts(&mut self.siblings.reads_by_values, &part.siblings.reads_by_values);
        self.siblings = Siblings::new(&self.siblings.reads_by_values);
        for (own, other) in self.schedule.iter_mut().zip(part.schedule) {
            own.arrivals += other.arrivals;
            own.skipped += other.skipped;
        }
        for (own, other) in self.time_line.iter_mut().zip(&part.time_line) {
            own.add(other);
        }
        for (own, other) in self.probes.iter_mut().zip(part.probes) {
            own.writes += other.writes;
            for (own, other) in own.after.iter_mut().zip(other.after) {
                let reads = own.reads + other.reads;
                let fresh = own.fresh + other.fresh;
                *own = ProbeDelayStats::new(own.t_us, own.sent_us, reads, fresh);
            }
        }
        let own = &mut self.staleness;
        let other = part.staleness;
        own.checked += other.checked;
        own.stale += other.stale;
        own.share = share(own.stale, own.checked);
        add_counts(&mut own.behind, &other.behind);
        let missed = own.behind.iter().map(|(behind, reads)| u64::from(*behind) * reads).sum();
        own.behind_mean = mean(missed, own.stale);
        own.behind_max = own.behind_max.max(other.behind_max);
        own.writes_missed += other.writes_missed;
        own.unwritten += other.unwritten;
        own.by_time_since_ack.extend(other.by_time_since_ack);
        own.out_of_date_ms = worse(own.out_of_date_ms, other.out_of_date_ms);
        own.window_ms = worse(own.window_ms, other.window_ms);
    }
}

impl Operations {
    fn add(&mut self, other: &Operations, seconds: f64) {
        self.count += other.count;
        self.per_s = rate(self.count, seconds);
        self.failed += other.failed;
        add_counts(&mut self.errors, &other.errors);
        self.latencies_us = self.latencies_us.merged(&other.latencies_us);
        self.latency_ms = self.latencies_us.summary();
        self.service_ms = None;
    }
}

pub(crate) fn add_counts<K: Ord + Clone>(sums: &mut BTreeMap<K, u64>, counts: &BTreeMap<K, u64>) {
    for (name, count) in counts {
        *sums.entry(name.clone()).or_default() += count;
    }
}

fn worse(one: Option<Latency>, other: Option<Latency>) -> Option<Latency> {
    one.into_iter().chain(other).max_by(|one, other| one.p99.total_cmp(&other.p99))
}
