//! Glob patterns for KEYS and SCAN: `*`, `?`, `[a-z]`, `[^abc]`, and `\` to escape a byte.
//!
//! Only the last `*` is backtracked, so a match takes at most pattern × name steps and needs no
//! recursion.

use crate::redis::error::{RedisError, RedisResult};

/// The maximum pattern length. With 1 KiB names it limits a match to a fraction of a millisecond.
const PATTERN_BYTES_MAX: usize = 256;

#[derive(Clone, Copy)]
pub(crate) struct Glob<'a>(&'a [u8]);

impl<'a> Glob<'a> {
    pub(crate) const ALL: Glob<'static> = Glob(b"*");

    pub(crate) fn new(pattern: &'a [u8]) -> RedisResult<Self> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return Err(RedisError::unsupported(format!(
                "the pattern exceeds the limit of {PATTERN_BYTES_MAX} bytes"
            )));
        }
        Ok(Glob(pattern))
    }

    pub(crate) fn matches(self, mut name: &[u8]) -> bool {
        let mut pattern = self.0;
        // the pattern from the last star, and the position in the name to retry from
        let mut retry = None;
        while let [byte, name_rest @ ..] = name {
            if let [b'*', rest @ ..] = pattern {
                retry = Some((pattern, name_rest));
                pattern = rest;
            } else if let Some(rest) = consume(pattern, *byte) {
                pattern = rest;
                name = name_rest;
            } else if let Some(later) = retry {
                (pattern, name) = later;
            } else {
                return false;
            }
        }
        pattern.iter().all(|byte| *byte == b'*')
    }
}

/// Returns the rest of the pattern if its first item matches `byte`.
fn consume(pattern: &[u8], byte: u8) -> Option<&[u8]> {
    let (mut class, is_negated) = match pattern {
        [] => return None,
        [b'?', rest @ ..] => return Some(rest),
        [b'[', b'^', class @ ..] => (class, true),
        [b'[', class @ ..] => (class, false),
        [b'\\', literal, rest @ ..] | [literal, rest @ ..] => {
            return (*literal == byte).then_some(rest);
        }
    };
    let mut is_member = false;
    loop {
        let (low, high, rest) = match class {
            [b']', rest @ ..] | rest @ [] => return (is_member != is_negated).then_some(rest),
            [b'\\', literal, rest @ ..] => (literal, literal, rest),
            [from, b'-', to, rest @ ..] => (from.min(to), from.max(to), rest),
            [literal, rest @ ..] => (literal, literal, rest),
        };
        is_member |= (*low..=*high).contains(&byte);
        class = rest;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Covers the examples in the Redis manual, and a pattern that is exponential for a recursive
    /// matcher.
    #[test]
    fn patterns_match_as_in_redis() {
        let check = |pattern: &str, matching: &str, non_matching: &str| {
            let glob = Glob::new(pattern.as_bytes()).expect("short");
            assert!(
                glob.matches(matching.as_bytes()) && !glob.matches(non_matching.as_bytes()),
                "{pattern}"
            );
        };
        check("h?llo", "hallo", "hllo");
        check("h*llo*", "hlllo", "hell");
        check("h[ae]llo", "hello", "hillo");
        check("h[^e]llo", "hallo", "hello");
        check("h[b-a]llo", "hbllo", "hcllo");
        check(r"\*[a", "*a", "xa");
        check(&"*a".repeat(100), &"a".repeat(100), &("a".repeat(999) + "b"));
        assert!(Glob::new(&[b'a'; PATTERN_BYTES_MAX + 1]).is_err());
    }
}
