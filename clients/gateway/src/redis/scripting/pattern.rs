//! A matcher for Lua patterns (Lua 5.1 Reference Manual, section 5.4.1).
//!
//! It backtracks like the matcher in `lstrlib.c`, which cannot be used because it can neither be
//! interrupted nor limits its recursion.

use mlua::{Error, Result};

use super::limits::RunLimits;

const CAPTURES_MAX: usize = 32;

/// The maximum number of captures and quantifiers that one match can backtrack to.
const DEPTH_MAX: usize = 1000;

/// A capture. The numbers are offsets in the subject.
#[derive(Clone, Copy)]
pub(super) enum PatternCapture {
    Open(usize),
    Text(usize, usize),
    Position(usize),
}

pub(super) struct PatternMatcher<'a> {
    pub(super) subject: &'a [u8],
    /// The captures of the last match.
    pub(super) captures: Vec<PatternCapture>,
    pattern: &'a [u8],
    limits: &'a RunLimits,
}

impl<'a> PatternMatcher<'a> {
    /// Creates a matcher. The caller handles a leading `^`. As in Lua 5.1, a zero byte ends the
    /// pattern.
    pub(super) fn new(subject: &'a [u8], pattern: &'a [u8], limits: &'a RunLimits) -> Self {
        let pattern = &pattern[..memchr::memchr(0, pattern).unwrap_or(pattern.len())];
        PatternMatcher { subject, captures: Vec::new(), pattern, limits }
    }

    /// Returns the start and end of the first match at or, unless anchored, after `from`.
    pub(super) fn find(
        &mut self,
        from: usize,
        is_anchored: bool,
    ) -> Result<Option<(usize, usize)>> {
        let last = if is_anchored { from } else { self.subject.len() };
        for start in from..=last {
            self.captures.clear();
            if let Some(end) = self.match_rest(start, self.pattern, 0)? {
                return Ok(Some((start, end)));
            }
        }
        Ok(None)
    }

    /// Matches a suffix of the pattern at offset `at` and returns the end of the match.
    fn match_rest(
        &mut self,
        mut at: usize,
        mut rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(Error::runtime("pattern too complex"));
        }
        loop {
            self.limits.step(1)?;
            let (end, after) = match rest {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.subject.len()).then_some(at)),
                [b'(', b')', after @ ..] => {
                    return self.open(PatternCapture::Position(at), at, after, depth);
                }
                [b'(', after @ ..] => return self.open(PatternCapture::Open(at), at, after, depth),
                [b')', after @ ..] => return self.close(at, after, depth),
                [b'%', b'b', open, close, after @ ..] => (self.balanced(at, *open, *close)?, after),
                [b'%', b'b', ..] => return Err(Error::runtime("unbalanced pattern")),
                [b'%', b'f', set @ ..] => {
                    if !set.starts_with(b"[") {
                        return Err(Error::runtime("missing '[' after '%f' in pattern"));
                    }
                    let (set, after) = self.split_class(set)?;
                    let previous = at.checked_sub(1).map_or(0, |before| self.subject[before]);
                    let next = self.subject.get(at).copied().unwrap_or(0);
                    ((!in_class(previous, set) && in_class(next, set)).then_some(at), after)
                }
                [b'%', digit @ b'0'..=b'9', after @ ..] => (self.repeated(at, *digit)?, after),
                _ => {
                    let (class, after) = self.split_class(rest)?;
                    let is_match = self.is_class_at(at, class)?;
                    match after {
                        [b'?', after @ ..] => {
                            if is_match
                                && let Some(end) = self.match_rest(at + 1, after, depth + 1)?
                            {
                                return Ok(Some(end));
                            }
                            (Some(at), after)
                        }
                        [b'+', ..] if !is_match => return Ok(None),
                        [b'+', after @ ..] => return self.longest(at + 1, class, after, depth),
                        [b'*', after @ ..] => return self.longest(at, class, after, depth),
                        [b'-', after @ ..] => return self.shortest(at, class, after, depth),
                        _ => (is_match.then_some(at + 1), after),
                    }
                }
            };
            let Some(end) = end else { return Ok(None) };
            at = end;
            rest = after;
        }
    }

    /// Splits a pattern that is not empty after its first character class.
    fn split_class<'p>(&self, pattern: &'p [u8]) -> Result<(&'p [u8], &'p [u8])> {
        let length = match pattern {
            [b'%'] => return Err(Error::runtime("malformed pattern (ends with '%')")),
            [b'%', ..] => 2,
            [b'[', ..] => {
                // the first character of a set can be `]`
                let mut end = if pattern.get(1) == Some(&b'^') { 2 } else { 1 };
                loop {
                    end += match pattern.get(end) {
                        None => return Err(Error::runtime("malformed pattern (missing ']')")),
                        Some(b'%') => 2,
                        Some(_) => 1,
                    };
                    if pattern.get(end) == Some(&b']') {
                        break end + 1;
                    }
                }
            }
            _ => 1,
        };
        self.limits.step(length)?;
        Ok(pattern.split_at(length))
    }

    fn is_class_at(&self, at: usize, class: &[u8]) -> Result<bool> {
        self.limits.step(class.len())?;
        Ok(self.subject.get(at).is_some_and(|byte| in_class(*byte, class)))
    }

    fn longest(
        &mut self,
        at: usize,
        class: &[u8],
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        let mut last = at;
        while self.is_class_at(last, class)? {
            last += 1;
        }
        for next in (at..=last).rev() {
            if let Some(end) = self.match_rest(next, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn shortest(
        &mut self,
        mut at: usize,
        class: &[u8],
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        loop {
            let end = self.match_rest(at, rest, depth + 1)?;
            if end.is_some() || !self.is_class_at(at, class)? {
                return Ok(end);
            }
            at += 1;
        }
    }

    fn open(
        &mut self,
        capture: PatternCapture,
        at: usize,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(Error::runtime("too many captures"));
        }
        self.captures.push(capture);
        let end = self.match_rest(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let open =
            self.captures.iter().enumerate().rev().find_map(|(index, capture)| match capture {
                PatternCapture::Open(start) => Some((index, *start)),
                _ => None,
            });
        let (index, start) = open.ok_or_else(|| Error::runtime("invalid pattern capture"))?;
        self.captures[index] = PatternCapture::Text(start, at);
        let end = self.match_rest(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures[index] = PatternCapture::Open(start);
        }
        Ok(end)
    }

    /// Matches `%bxy`.
    fn balanced(&self, at: usize, open: u8, close: u8) -> Result<Option<usize>> {
        if self.subject.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut unclosed = 1;
        for (offset, byte) in self.subject.iter().enumerate().skip(at + 1) {
            self.limits.step(1)?;
            if *byte == close {
                unclosed -= 1;
                if unclosed == 0 {
                    return Ok(Some(offset + 1));
                }
            } else if *byte == open {
                unclosed += 1;
            }
        }
        Ok(None)
    }

    /// Matches a back reference such as `%1`.
    fn repeated(&self, at: usize, digit: u8) -> Result<Option<usize>> {
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))) {
            Some(&PatternCapture::Text(start, end)) => {
                self.limits.step(end - start)?;
                let is_match = self.subject[at..].starts_with(&self.subject[start..end]);
                Ok(is_match.then_some(at + end - start))
            }
            Some(PatternCapture::Position(_)) => Ok(None),
            _ => Err(Error::runtime("invalid capture index")),
        }
    }
}

/// Tests a class that [`PatternMatcher::split_class`] has returned.
fn in_class(byte: u8, class: &[u8]) -> bool {
    match class {
        [b'.'] => true,
        [b'%', letter] => in_named_class(byte, *letter),
        [b'[', b'^', set @ .., b']'] => !in_set(byte, set),
        [b'[', set @ .., b']'] => in_set(byte, set),
        _ => class == [byte],
    }
}

fn in_set(byte: u8, mut set: &[u8]) -> bool {
    loop {
        let (is_match, rest) = match set {
            [] => return false,
            [b'%', letter, rest @ ..] => (in_named_class(byte, *letter), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [single, rest @ ..] => (*single == byte, rest),
        };
        if is_match {
            return true;
        }
        set = rest;
    }
}

fn in_named_class(byte: u8, letter: u8) -> bool {
    let is_member = match letter.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return letter == byte,
    };
    is_member != letter.is_ascii_uppercase()
}
