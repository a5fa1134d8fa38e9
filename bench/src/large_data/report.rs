//! The results of the `large-data` workload, as JSON and as rows of text.

use serde::Serialize;
use serde_json::Value;

use super::{DataSet, ReadResults};
use crate::{MachineInfo, SummaryTable, format::grouped};

/// The document `atoll.bench-large-data/v1`.
#[derive(Debug, Serialize)]
pub struct LargeDataReport {
    schema: &'static str,
    /// False while the run continues, and after an interruption or an error.
    pub complete: bool,
    /// The machine that the node and the client shared.
    pub machine: MachineInfo,
    /// The data sets that were started.
    pub data_sets: Vec<DataSetResults>,
}

/// The results for one data set.
#[derive(Debug, Serialize)]
pub struct DataSetResults {
    /// The shape of the values.
    pub name: DataSet,
    /// The resident memory of the node before the load.
    pub empty_rss_bytes: u64,
    /// The checkpoints in order of their key counts.
    pub checkpoints: Vec<ScaleCheckpoint>,
}

/// The measurements at one key count. Those of the load cover the keys since the last checkpoint.
#[derive(Debug, Default, Serialize)]
pub struct ScaleCheckpoint {
    /// The number of keys on the node.
    pub keys: u64,
    /// The size of all keys and values.
    pub logical_bytes: u64,
    /// The rate of the load.
    pub puts_per_s: f64,
    /// The node's CPU time per put, including the compaction that follows the load.
    pub cpu_us_per_put: f64,
    /// The client's CPU time per put.
    pub client_cpu_us_per_put: f64,
    /// The bytes that the node wrote per byte of keys and values.
    pub written_per_logical_byte: f64,
    /// The node's read system calls per put.
    pub reads_per_new_key: f64,
    /// The allocated size of the data directory.
    pub disk_bytes: u64,
    /// The size of its largest file.
    pub largest_file_bytes: u64,
    /// The highest resident memory during the load.
    pub load_peak_rss_bytes: u64,
    /// The time from starting the killed node, with an empty page cache, to its first read.
    pub start_s: f64,
    /// The node's CPU time until then.
    pub start_cpu_s: f64,
    /// The bytes that it read until then.
    pub start_read_bytes: u64,
    /// Its resident memory then.
    pub start_rss_bytes: u64,
    /// Its open files then.
    pub open_files: usize,
    /// The number of keys that were read back with the right value after the start.
    pub verified_keys: usize,
    /// Random gets, one at a time, starting with an empty page cache.
    pub cold_gets: ReadResults,
    /// The further measurements, which only some checkpoints have.
    pub rows: Vec<MeasuredRow>,
}

/// A further measurement.
#[derive(Debug, Serialize)]
pub struct MeasuredRow {
    /// The description.
    pub name: &'static str,
    /// The result for people.
    pub text: String,
    /// The result as an object of numbers, or null if it was not measured.
    pub values: Value,
}

impl std::fmt::Display for ReadResults {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.0}/s, p50 {:.2} ms, p99 {:.2} ms", self.per_s, self.p50_ms, self.p99_ms)
    }
}

fn megabytes(bytes: u64) -> String {
    format!("{:.0} MB", bytes as f64 / 1e6)
}

impl ScaleCheckpoint {
    /// Returns the description and the text of each measurement.
    pub fn text_rows(&self, empty_rss_bytes: u64) -> Vec<(&'static str, String)> {
        let with_per_key = |text, bytes| format!("{text} ({} B/key)", bytes / self.keys.max(1));
        let disk_ratio = self.disk_bytes as f64 / self.logical_bytes as f64;
        let (cpu, client_cpu) = (self.cpu_us_per_put, self.client_cpu_us_per_put);
        let (rss, empty_rss) = (megabytes(self.start_rss_bytes), megabytes(empty_rss_bytes));
        let read = self.start_read_bytes;
        let mut rows = vec![
            ("keys loaded", format!("{} ({})", self.keys, megabytes(self.logical_bytes))),
            ("ingest: rate", format!("{:.0}/s", self.puts_per_s)),
            ("ingest: CPU per key", format!("{cpu:.1} us (client {client_cpu:.1} us)")),
            (
                "ingest: bytes written per logical byte",
                format!("{:.2}", self.written_per_logical_byte),
            ),
            ("ingest: reads per new key", format!("{:.2}", self.reads_per_new_key)),
            ("ingest: peak RSS", megabytes(self.load_peak_rss_bytes)),
            (
                "disk bytes per logical byte",
                with_per_key(format!("{disk_ratio:.2}"), self.disk_bytes),
            ),
            ("largest file", megabytes(self.largest_file_bytes)),
            (
                "restart after kill -9",
                format!("{:.1} s, CPU {:.2} s", self.start_s, self.start_cpu_s),
            ),
            ("restart: bytes read", with_per_key(megabytes(read), read)),
            ("RSS after restart (empty node)", format!("{rss} ({empty_rss})")),
            ("open files", self.open_files.to_string()),
            ("keys verified after restart", self.verified_keys.to_string()),
            ("gets after emptying the page cache", self.cold_gets.to_string()),
        ];
        rows.extend(self.rows.iter().map(|row| (row.name, row.text.clone())));
        rows
    }
}

impl Default for LargeDataReport {
    fn default() -> Self {
        LargeDataReport {
            schema: "atoll.bench-large-data/v1",
            complete: false,
            machine: MachineInfo::detect(),
            data_sets: Vec::new(),
        }
    }
}

impl LargeDataReport {
    /// Returns a table with one row per checkpoint.
    pub fn growth_table(&self) -> SummaryTable {
        let row = |data_set: DataSet, at: &ScaleCheckpoint| {
            [
                data_set.name().to_owned(),
                grouped(at.keys),
                megabytes(at.disk_bytes),
                megabytes(at.start_rss_bytes),
                megabytes(at.load_peak_rss_bytes),
                format!("{:.1} us", at.cpu_us_per_put),
                format!("{:.1} s", at.start_s),
                format!("{:.2} s", at.start_cpu_s),
                format!("{:.2} ms", at.cold_gets.p99_ms),
            ]
        };
        let rows = self.data_sets.iter().flat_map(|results| {
            results.checkpoints.iter().map(|checkpoint| row(results.name, checkpoint))
        });
        let headings = [
            "DATA",
            "KEYS",
            "DISK",
            "RSS",
            "PEAK RSS",
            "PUT CPU",
            "START",
            "START CPU",
            "COLD P99",
        ];
        SummaryTable::new(headings, rows.collect())
    }

    /// Returns a table of all measurements, with one column for the last checkpoint of each data
    /// set and for each other checkpoint that has further measurements.
    pub fn detail_table(&self) -> SummaryTable {
        let mut table = SummaryTable { headings: vec![String::new()], rows: Vec::new() };
        for results in &self.data_sets {
            let last_keys = results.checkpoints.last().map(|last| last.keys);
            let is_shown =
                |at: &&ScaleCheckpoint| !at.rows.is_empty() || Some(at.keys) == last_keys;
            for checkpoint in results.checkpoints.iter().filter(is_shown) {
                let column = table.headings.len();
                table.headings.push(results.name.title().into());
                for (name, text) in checkpoint.text_rows(results.empty_rss_bytes) {
                    let index = table.rows.iter().position(|row| row[0] == name);
                    let index = index.unwrap_or_else(|| {
                        table.rows.push(vec![name.into()]);
                        table.rows.len() - 1
                    });
                    table.rows[index].resize(column, "-".into());
                    table.rows[index].push(text);
                }
            }
        }
        table.rows.iter_mut().for_each(|row| row.resize(table.headings.len(), "-".into()));
        table
    }
}
