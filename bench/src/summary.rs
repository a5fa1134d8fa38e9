//! The text and tables of a report, independent of the output medium.
//!
//! The command line prints a [`ReportSummary`] to the terminal, and [`page`](crate::page()) renders
//! the same summary as HTML and adds the charts.

mod datacenters;
mod fresh;
mod run;
mod sweep;
mod time_line;

/// The presentation of a run or a sweep.
#[derive(Clone, Debug)]
pub struct ReportSummary {
    /// The main result in one sentence: the title of the page.
    pub headline: String,
    /// The most important metrics and their labels, for the top of the page.
    pub key_metrics: Vec<(&'static str, String)>,
    /// The cluster and the load. The first line identifies the run.
    pub settings: Vec<String>,
    /// Conditions that make the results less reliable.
    pub warnings: Vec<String>,
    /// The results, by section title. No section is empty.
    pub sections: Vec<(&'static str, Vec<SummaryBlock>)>,
}

/// A part of a section.
#[derive(Clone, Debug)]
pub enum SummaryBlock {
    /// One line of text.
    Text(String),
    /// A table.
    Table(SummaryTable),
    /// A table that only the page shows.
    Details(SummaryTable),
    /// A chart made of characters. The page has a figure instead.
    TextChart(Vec<String>),
}

/// Rows and column headings. The first cell of a row is its label.
#[derive(Clone, Debug, Default)]
pub struct SummaryTable {
    /// The column headings.
    pub headings: Vec<String>,
    /// The rows.
    pub rows: Vec<Vec<String>>,
}

impl SummaryTable {
    pub(crate) fn new<const N: usize>(headings: [&str; N], rows: Vec<[String; N]>) -> SummaryTable {
        SummaryTable {
            headings: headings.map(str::to_owned).to_vec(),
            rows: rows.into_iter().map(Vec::from).collect(),
        }
    }
}

/// Removes tables without rows, and then sections without blocks.
fn non_empty(
    sections: impl IntoIterator<Item = (&'static str, Vec<SummaryBlock>)>,
) -> Vec<(&'static str, Vec<SummaryBlock>)> {
    let mut sections: Vec<_> = sections.into_iter().collect();
    sections.retain_mut(|(_, blocks)| {
        blocks.retain(|block| match block {
            SummaryBlock::Text(_) => true,
            SummaryBlock::Table(table) | SummaryBlock::Details(table) => !table.rows.is_empty(),
            SummaryBlock::TextChart(lines) => !lines.is_empty(),
        });
        !blocks.is_empty()
    });
    sections
}
