//! Renders a report as one self-contained HTML file, for viewing, printing and sharing.
//!
//! - This file renders the [`ReportSummary`] and adds the charts.
//! - `fresh`: P(fresh | t), measured and predicted.
//! - `percentiles`: latency by percentile.
//! - `behind`: the number of versions that stale reads missed.
//! - `time_line`: results over time, with the injected faults.
//! - `sweep`: latency against freshness for each setting of a sweep.
//! - `staleness`: latency against measured staleness, for each setting or pair of datacenters.
//! - `figure`: a chart with its title, legend, wide and narrow drawings, and data table.
//! - `axis`, `drawing` and `html`: rendering helpers.
//! - `figure.css` styles the charts, and `style.css` the rest.
//!
//! The page has no scripts and loads no external resources, so it works offline and as an email
//! attachment. Rendering is deterministic: the same report always gives the same bytes.

mod axis;
mod behind;
mod drawing;
mod figure;
mod fresh;
mod html;
mod percentiles;
mod staleness;
mod sweep;
mod time_line;

use self::{
    figure::PageFigure,
    html::{Escaped, Html},
};
use crate::{BenchReport, ReportSummary, SummaryBlock, SweepReport};

const STYLE: &str = concat!(include_str!("page/figure.css"), include_str!("page/style.css"));

/// Renders a run as an HTML page. Its size is bounded, however long the run was.
pub fn page(report: &BenchReport) -> String {
    let behind = behind::figure(report);
    let charts = [
        staleness::run_figure(report),
        fresh::figure(report),
        percentiles::figure(report, behind.is_some()),
        behind,
        time_line::figure(report),
    ];
    let footer = format!("atoll {} · {}", report.version, report.schema);
    render(&ReportSummary::from_run(report), &charts, report.command.as_deref(), &footer)
}

/// Renders a sweep as an HTML page.
pub fn sweep_page(report: &SweepReport) -> String {
    let footer = format!("atoll {} · {}", report.version, report.schema);
    let [reads, writes] = staleness::sweep_figures(report);
    let charts = [sweep::figure(report), reads, writes];
    render(&ReportSummary::from_sweep(report), &charts, None, &footer)
}

fn render(
    summary: &ReportSummary,
    charts: &[Option<PageFigure>],
    command: Option<&str>,
    footer: &str,
) -> String {
    let ReportSummary { headline, key_metrics, settings, warnings, sections } = summary;
    let (headline, subject) = (Escaped(headline), Escaped(&settings[0]));
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{headline}: atoll bench</title>\n<style>\n{STYLE}</style></head>\n<body>\n\
         <header><p class=\"kicker\">atoll bench <span>{subject}</span></p><h1>{headline}</h1>\n<dl>"
    );
    for (label, value) in key_metrics {
        page += &format!("<div><dt>{label}</dt><dd>{}</dd></div>", Escaped(value));
    }
    page += "</dl>\n";
    if !warnings.is_empty() {
        page += "<ul class=\"marks\">";
        page.extend(warnings.iter().map(|warning| format!("<li>{}</li>", Escaped(warning))));
        page += "</ul>\n";
    }
    page += "</header>\n<main>\n";
    page.extend(charts.iter().flatten().map(PageFigure::to_string));
    let settings = ("Settings", settings.iter().cloned().map(SummaryBlock::Text).collect());
    for (title, blocks) in sections.iter().chain([&settings]) {
        if blocks.iter().all(|block| matches!(block, SummaryBlock::TextChart(_))) {
            continue; // The page has a figure instead.
        }
        page += &format!("<section><h2>{title}</h2>");
        page.extend(blocks.iter().filter_map(|block| match block {
            SummaryBlock::Text(text) => Some(format!("<p>{}</p>\n", Escaped(text))),
            SummaryBlock::Table(table) | SummaryBlock::Details(table) => {
                Some(Html(table).to_string())
            }
            SummaryBlock::TextChart(_) => None,
        }));
        page += "</section>\n";
    }
    if let Some(command) = command.map(Escaped) {
        page += &format!("<section><h2>Command</h2><pre><code>{command}</code></pre></section>\n");
    }
    page + &format!("</main>\n<footer>{}</footer>\n</body></html>\n", Escaped(footer))
}
