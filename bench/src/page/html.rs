//! HTML helpers: escaping and tables.

use std::fmt::{self, Display, Formatter};

use crate::SummaryTable;

/// Displays text escaped for HTML elements and attributes.
pub struct Escaped<'a>(pub &'a str);

impl Display for Escaped<'_> {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        for piece in self.0.split_inclusive(['&', '<', '>', '"']) {
            let special = match piece.as_bytes().last() {
                Some(b'&') => "&amp;",
                Some(b'<') => "&lt;",
                Some(b'>') => "&gt;",
                Some(b'"') => "&quot;",
                _ => {
                    out.write_str(piece)?;
                    continue;
                }
            };
            out.write_str(&piece[..piece.len() - 1])?;
            out.write_str(special)?;
        }
        Ok(())
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn html_special_characters_are_escaped() {
        let escaped = |text| Escaped(text).to_string();
        assert_eq!(escaped("a < b & \"c\" > µ"), "a &lt; b &amp; &quot;c&quot; &gt; µ");
        assert_eq!(escaped("</table><script>"), "&lt;/table&gt;&lt;script&gt;");
        assert_eq!(escaped(""), "");
    }
}
