//! What a change must not exceed, as one writes it: `p99>+5%`, `stale>+0.1pp`, `ops<-3%`.

use std::{
    fmt::{self, Display, Formatter},
    str::FromStr,
};

/// A figure, a direction and an amount.
#[derive(Clone, Debug, PartialEq)]
pub struct Limit {
    /// A figure's name, or the end of some: `p99` stands for those of reads and of writes.
    pub figure: String,
    /// Above so much it is too much; or, if negative, below.
    pub change: Change,
}

/// How much a figure changes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Change {
    /// In percent of what it was.
    Percent(f64),
    /// A share, in points of a hundred.
    Points(f64),
    /// A time, in milliseconds.
    Milliseconds(f64),
}

impl Limit {
    /// Whether it speaks of this figure.
    pub fn is_about(&self, figure: &str) -> bool {
        figure == self.figure
            || figure.strip_suffix(&self.figure).is_some_and(|it| it.ends_with('.'))
    }

    /// Whether going from the one value to the other is too much.
    pub fn is_exceeded(&self, before: f64, after: f64) -> bool {
        let (limit, change) = match self.change {
            Change::Percent(limit) if before == 0.0 => (limit, after * f64::INFINITY),
            Change::Percent(limit) => (limit, (after / before - 1.0) * 100.0),
            Change::Points(limit) => (limit, (after - before) * 100.0),
            Change::Milliseconds(limit) => (limit, after - before),
        };
        if limit.is_sign_negative() { change < limit } else { change > limit }
    }
}

impl FromStr for Limit {
    type Err = String;

    fn from_str(text: &str) -> Result<Limit, String> {
        let wrong =
            || format!("{text:?} is no limit: one is written p99>+5%, stale>+0.1pp or ops<-3%");
        let at = text.find(['<', '>']).ok_or_else(wrong)?;
        let (figure, amount) = (text[..at].trim(), text[at + 1..].trim());
        let sign = if text[at..].starts_with('>') { '+' } else { '-' };
        let amount = amount.strip_prefix(sign).ok_or_else(wrong)?;
        let digits = amount.trim_end_matches(|it: char| it == '%' || it.is_ascii_alphabetic());
        let change = match &amount[digits.len()..] {
            "%" => Change::Percent,
            "pp" => Change::Points,
            "ms" => Change::Milliseconds,
            _ => return Err(wrong()),
        };
        let number = digits.trim().parse::<f64>().ok().filter(|it| it.is_finite() && *it >= 0.0);
        let number = number.ok_or_else(wrong)?;
        let number = if sign == '-' { -number } else { number };
        Ok(Limit { figure: figure.to_owned(), change: change(number) })
    }
}

impl Display for Limit {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let (amount, unit) = match self.change {
            Change::Percent(amount) => (amount, "%"),
            Change::Points(amount) => (amount, "pp"),
            Change::Milliseconds(amount) => (amount, "ms"),
        };
        let direction = if amount.is_sign_negative() { '<' } else { '>' };
        write!(out, "{}{direction}{amount:+}{unit}", self.figure)
    }
}
