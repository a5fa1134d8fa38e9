//! The settings of a sweep, one in a line.

use atoll_bench::{
    SweepReport, SweepRow, SweepSkipped,
    format::{SWEEP, sweep_marks, sweep_row},
};

use crate::output::{self, Format};

/// All settings; a star before those that no other one beats.
pub fn sweep(report: &SweepReport, format: Format) {
    if format == Format::Json {
        return output::json(report);
    }
    let row = |row: &SweepRow| {
        let best = if row.on_front { "*" } else { "" };
        let setting = [best.to_owned(), row.n.to_string(), row.r.to_string(), row.w.to_string()];
        [&setting[..], &sweep_row(row)].concat()
    };
    let headings = [&["", "n", "r", "w"], &SWEEP[..]].concat();
    output::rows(format, &headings, &report.rows.iter().map(row).collect::<Vec<_>>());
    if format != Format::Table {
        return;
    }
    sweep_marks(report).iter().for_each(|mark| println!("{mark}"));
    for SweepSkipped { n, r, w, why, failed } in &report.skipped {
        let what = if *failed { "failed" } else { "skipped" };
        println!("{what} n={n} r={r} w={w}: {why}");
    }
}
