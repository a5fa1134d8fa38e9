//! Regression thresholds such as `p99>+5%`, `stale>+0.1pp` and `ops<-3%`.

use std::{
    fmt::{self, Display, Formatter},
    str::FromStr,
};

/// A regression threshold: a metric, a direction and an amount.
#[derive(Clone, Debug, PartialEq)]
pub struct Limit {
    /// The name of a metric, or a suffix: `p99` matches both reads and writes.
    pub metric: String,
    /// The largest allowed increase or, if negative, decrease.
    pub change: LimitAmount,
}

/// The amount by which a metric changes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum LimitAmount {
    /// A percentage of the previous value.
    Percent(f64),
    /// Percentage points, for a fraction.
    Points(f64),
    /// Milliseconds, for a latency.
    Milliseconds(f64),
}

impl Limit {
    /// Returns true if the limit applies to the metric.
    pub fn applies_to(&self, metric: &str) -> bool {
        metric == self.metric
            || metric.strip_suffix(&self.metric).is_some_and(|prefix| prefix.ends_with('.'))
    }

    /// Returns true if the change from `before` to `after` exceeds the limit.
    pub fn is_exceeded(&self, before: f64, after: f64) -> bool {
        let (limit, change) = match self.change {
            LimitAmount::Percent(limit) if before == 0.0 => (limit, after * f64::INFINITY),
            LimitAmount::Percent(limit) => (limit, (after / before - 1.0) * 100.0),
            LimitAmount::Points(limit) => (limit, (after - before) * 100.0),
            LimitAmount::Milliseconds(limit) => (limit, after - before),
        };
        if limit.is_sign_negative() { change < limit } else { change > limit }
    }
}

impl FromStr for Limit {
    type Err = String;

    fn from_str(text: &str) -> Result<Limit, String> {
        let invalid = || {
            format!(
                "invalid limit {text:?}: expected a form such as p99>+5%, stale>+0.1pp or ops<-3%"
            )
        };
        let at = text.find(['<', '>']).ok_or_else(invalid)?;
        let (metric, amount) = (text[..at].trim(), text[at + 1..].trim());
        let sign = if text[at..].starts_with('>') { '+' } else { '-' };
        let amount = amount.strip_prefix(sign).ok_or_else(invalid)?;
        let digits = amount.trim_end_matches(|character: char| {
            character == '%' || character.is_ascii_alphabetic()
        });
        let change = match &amount[digits.len()..] {
            "%" => LimitAmount::Percent,
            "pp" => LimitAmount::Points,
            "ms" => LimitAmount::Milliseconds,
            _ => return Err(invalid()),
        };
        let number =
            digits.trim().parse::<f64>().ok().filter(|value| value.is_finite() && *value >= 0.0);
        let number = number.ok_or_else(invalid)?;
        let number = if sign == '-' { -number } else { number };
        Ok(Limit { metric: metric.to_owned(), change: change(number) })
    }
}

impl Display for Limit {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        let (amount, unit) = match self.change {
            LimitAmount::Percent(amount) => (amount, "%"),
            LimitAmount::Points(amount) => (amount, "pp"),
            LimitAmount::Milliseconds(amount) => (amount, "ms"),
        };
        let direction = if amount.is_sign_negative() { '<' } else { '>' };
        write!(out, "{}{direction}{amount:+}{unit}", self.metric)
    }
}
