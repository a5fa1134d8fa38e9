//! Scenario variables. `$owner` expands to a predefined or captured value, and `$$` to a dollar
//! sign.

use std::collections::BTreeMap;

/// The variables defined so far in a scenario.
#[derive(Clone, Debug, Default)]
pub struct Variables {
    by_name: BTreeMap<String, String>,
}

/// A part of a template string.
enum TemplatePart<'a> {
    Text(&'a str),
    Name(&'a str),
}

impl Variables {
    /// Sets a variable.
    pub fn set(&mut self, name: &str, value: String) {
        self.by_name.insert(name.to_owned(), value);
    }

    /// Substitutes the variables in `text`.
    ///
    /// # Errors
    /// A variable is undefined.
    pub fn substitute(&self, text: &str) -> Result<String, String> {
        let mut filled = String::new();
        for piece in pieces(text) {
            match piece {
                TemplatePart::Text(text) => filled.push_str(text),
                TemplatePart::Name(name) => match self.by_name.get(name) {
                    Some(value) => filled.push_str(value),
                    None => return Err(format!("undefined variable ${name}")),
                },
            }
        }
        Ok(filled)
    }

    /// Returns the variable names in `text`, in order.
    pub fn names(text: &str) -> impl Iterator<Item = &str> {
        pieces(text).into_iter().filter_map(|piece| match piece {
            TemplatePart::Name(name) => Some(name),
            TemplatePart::Text(_) => None,
        })
    }

    /// Returns true if `text` is a valid variable name.
    #[must_use]
    pub fn is_name(text: &str) -> bool {
        text.starts_with(|ch: char| ch.is_ascii_lowercase()) && text.chars().all(is_name_char)
    }
}

fn is_name_char(ch: char) -> bool {
    ch.is_ascii_lowercase() || ch.is_ascii_digit() || ch == '_'
}

/// Splits a template into parts. A dollar sign that is not followed by a name is literal.
fn pieces(text: &str) -> Vec<TemplatePart<'_>> {
    let mut pieces = Vec::new();
    let mut rest = text;
    while let Some(dollar) = rest.find('$') {
        let after = &rest[dollar + 1..];
        let end = after.find(|ch| !is_name_char(ch)).unwrap_or(after.len());
        let name = &after[..end];
        if Variables::is_name(name) {
            pieces.extend([TemplatePart::Text(&rest[..dollar]), TemplatePart::Name(name)]);
            rest = &after[end..];
        } else {
            pieces.push(TemplatePart::Text(&rest[..=dollar]));
            rest = after.strip_prefix('$').unwrap_or(after);
        }
    }
    pieces.push(TemplatePart::Text(rest));
    pieces
}
