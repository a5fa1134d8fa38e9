//! The text and tables of a report, independent of the output medium.
//!
//! The command line prints a [`Summary`] to the terminal, and [`page`](crate::page()) renders the
//! same one as HTML and adds the figures.

mod fresh;
mod run;
mod sweep;
mod time_line;

/// The presentation of a run or a sweep.
#[derive(Clone, Debug)]
pub struct Summary {
    /// The main result in one sentence: the title of the page.
    pub headline: String,
    /// The most important figures and their labels, for the top of the page.
    pub key_figures: Vec<(&'static str, String)>,
    /// The cluster and the load. The first line identifies the run.
    pub settings: Vec<String>,
    /// Conditions that make the results less reliable.
    pub warnings: Vec<String>,
    /// The results, by section title. No section is empty.
    pub sections: Vec<(&'static str, Vec<Block>)>,
}

/// A part of a section.
#[derive(Clone, Debug)]
pub enum Block {
    /// One line of text.
    Text(String),
    /// A table.
    Table(Table),
    /// A table that only the page shows.
    Details(Table),
    /// A chart made of characters. The page has a figure instead.
    TextChart(Vec<String>),
}

/// Rows and column headings. The first cell of a row is its label.
#[derive(Clone, Debug, Default)]
pub struct Table {
    /// The column headings.
    pub headings: Vec<String>,
    /// The rows.
    pub rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new<const N: usize>(headings: [&str; N], rows: Vec<[String; N]>) -> Table {
        Table {
            headings: headings.map(str::to_owned).to_vec(),
            rows: rows.into_iter().map(Vec::from).collect(),
        }
    }
}

/// Removes tables without rows, and then sections without blocks.
fn non_empty(
    sections: impl IntoIterator<Item = (&'static str, Vec<Block>)>,
) -> Vec<(&'static str, Vec<Block>)> {
    let mut sections: Vec<_> = sections.into_iter().collect();
    sections.retain_mut(|(_, blocks)| {
        blocks.retain(|block| match block {
            Block::Text(_) => true,
            Block::Table(table) | Block::Details(table) => !table.rows.is_empty(),
            Block::TextChart(lines) => !lines.is_empty(),
        });
        !blocks.is_empty()
    });
    sections
}
