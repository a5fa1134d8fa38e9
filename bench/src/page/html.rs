//! Tables in HTML.

use std::fmt::{self, Display, Formatter};

use atoll_output::chart::Escaped;

use crate::SummaryTable;

/// Displays a table as HTML.
pub struct Html<'a>(pub &'a SummaryTable);

impl Display for Html<'_> {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        out.write_str("<div class=\"scroll\"><table><thead><tr>")?;
        for heading in &self.0.headings {
            write!(out, "<th scope=\"col\">{}</th>", Escaped(heading))?;
        }
        out.write_str("</tr></thead><tbody>")?;
        for row in &self.0.rows {
            out.write_str("<tr>")?;
            for (index, cell) in row.iter().enumerate() {
                match index {
                    0 => write!(out, "<th scope=\"row\">{}</th>", Escaped(cell))?,
                    _ => write!(out, "<td>{}</td>", Escaped(cell))?,
                }
            }
            out.write_str("</tr>\n")?;
        }
        out.write_str("</tbody></table></div>\n")
    }
}
