//! A report as a page: one file that needs nothing else, to look at, to print, and to show to others.
//!
//! ```text
//!   page           ../page.rs       renders a Summary and adds the figures
//!   figures        fresh.rs         P(fresh | t), measured and predicted
//!                  percentiles.rs   latency by percentile
//!                  behind.rs        how many versions stale reads were behind
//!                  time_line.rs     how the run went, with what was done to the cluster
//!                  sweep.rs         latency against freshness, for each setting of a sweep
//!   Figure         figure.rs        title, legend, drawings for wide and narrow, numbers
//!   Axis, Drawing  axis.rs, drawing.rs, html.rs
//!   style          figure.css for figures; style.css for the rest
//! ```
//!
//! There is no script in it and nothing is fetched: it works from a disk, in a mail and in ten years. Everything here is pure: the
//! same report makes the same page, byte by byte.

mod axis;
mod behind;
mod drawing;
mod figure;
mod fresh;
mod html;
mod percentiles;
mod sweep;
mod time_line;

use self::{
    figure::Figure,
    html::{Escaped, Html},
};
use crate::{Block, Report, Summary, SweepReport};

const STYLE: &str = concat!(include_str!("page/figure.css"), include_str!("page/style.css"));

/// Renders a run as an HTML page. Its size is bounded, however long the run was.
pub fn page(report: &Report) -> String {
    let behind = behind::figure(report);
    let figures = [
        fresh::figure(report),
        percentiles::figure(report, behind.is_some()),
        behind,
        time_line::figure(report),
    ];
    let footer = format!("atoll {} · {}", report.version, report.schema);
    render(&Summary::of_run(report), &figures, report.command.as_deref(), &footer)
}

/// Renders a sweep as an HTML page.
pub fn sweep_page(report: &SweepReport) -> String {
    let footer = format!("atoll {} · {}", report.version, report.schema);
    render(&Summary::of_sweep(report), &[sweep::figure(report)], None, &footer)
}

fn render(
    summary: &Summary,
    figures: &[Option<Figure>],
    command: Option<&str>,
    footer: &str,
) -> String {
    let Summary { headline, key_figures, settings, warnings, sections } = summary;
    let (headline, subject) = (Escaped(headline), Escaped(&settings[0]));
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\n\
         <title>{headline}: atoll bench</title>\n<style>\n{STYLE}</style></head>\n<body>\n\
         <header><p class=\"kicker\">atoll bench <span>{subject}</span></p><h1>{headline}</h1>\n<dl>"
    );
    for (label, value) in key_figures {
        page += &format!("<div><dt>{label}</dt><dd>{}</dd></div>", Escaped(value));
    }
    page += "</dl>\n";
    if !warnings.is_empty() {
        page += "<ul class=\"marks\">";
        page.extend(warnings.iter().map(|warning| format!("<li>{}</li>", Escaped(warning))));
        page += "</ul>\n";
    }
    page += "</header>\n<main>\n";
    page.extend(figures.iter().flatten().map(Figure::to_string));
    let settings = ("Settings", settings.iter().cloned().map(Block::Text).collect());
    for (title, blocks) in sections.iter().chain([&settings]) {
        page += &format!("<section><h2>{title}</h2>");
        page.extend(blocks.iter().filter_map(|block| match block {
            Block::Text(text) => Some(format!("<p>{}</p>\n", Escaped(text))),
            Block::Table(table) | Block::Details(table) => Some(Html(table).to_string()),
            Block::TextChart(_) => None,
        }));
        page += "</section>\n";
    }
    if let Some(command) = command.map(Escaped) {
        page += &format!("<section><h2>Command</h2><pre><code>{command}</code></pre></section>\n");
    }
    page + &format!("</main>\n<footer>{}</footer>\n</body></html>\n", Escaped(footer))
}
