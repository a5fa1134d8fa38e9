//! Quotes the arguments in the commands that messages suggest.

use std::fmt;

/// Displays any text as one word of a POSIX shell, with quotes only if it needs them.
pub struct ShellWord<T>(pub T);

impl<T: fmt::Display> fmt::Display for ShellWord<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = self.0.to_string();
        let is_plain = |letter: char| letter.is_alphanumeric() || "-_.,:@/=+%".contains(letter);
        if !text.is_empty() && text.chars().all(is_plain) {
            f.write_str(&text)
        } else {
            write!(f, "'{}'", text.replace('\'', r"'\''"))
        }
    }
}
