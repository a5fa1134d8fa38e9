//! Parsers for load settings: `100k`, `100..4KiB`, `read=70,update=30`, `hotspot:80/20`.

use std::str::FromStr;

use itertools::Itertools;

use crate::Distribution;

/// Parses a count: `5000`, `100k` or `1M`.
pub fn count(text: &str) -> Result<u32, String> {
    scaled(text, &[("k", 1000), ("M", 1_000_000)])
}

/// Parses a size in bytes: `1024`, `64KiB` or `1MiB`.
pub fn bytes(text: &str) -> Result<usize, String> {
    scaled(text, &[("KiB", 1 << 10), ("MiB", 1 << 20)])
}

/// A fixed value size or a range of sizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The size, or the smallest.
    pub min: usize,
    /// The largest, if they differ.
    pub max: Option<usize>,
}

/// Parses a size or a range of sizes: `1024` or `100..4KiB`.
pub fn sizes(text: &str) -> Result<Sizes, String> {
    Ok(match text.split_once("..") {
        None => Sizes { min: bytes(text)?, max: None },
        Some((min, max)) => Sizes { min: bytes(min)?, max: Some(bytes(max)?) },
    })
}

fn scaled<T: TryFrom<u64>>(text: &str, units: &[(&str, u64)]) -> Result<T, String> {
    let unit = units.iter().find_map(|(unit, scale)| Some((text.strip_suffix(unit)?, *scale)));
    let (digits, scale) = unit.unwrap_or((text, 1));
    let number = digits.parse::<u64>().ok().and_then(|number| number.checked_mul(scale));
    number.and_then(|number| T::try_from(number).ok()).ok_or_else(|| {
        let units = units.iter().map(|(unit, _)| unit).join(" or ");
        format!("expected an integer in range, with an optional suffix {units}")
    })
}

/// The fraction of each type of operation, from 0 to 1. The remainder are updates.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mix {
    /// Reads.
    pub read: f64,
    /// Writes of new keys.
    pub insert: f64,
    /// Read-modify-writes.
    pub rmw: f64,
}

impl FromStr for Mix {
    type Err = String;

    fn from_str(text: &str) -> Result<Mix, String> {
        let mut mix = Mix { read: 0.0, insert: 0.0, rmw: 0.0 };
        let mut update = 0.0;
        for part in text.split(',') {
            let (operation, percent) = part.split_once('=').unwrap_or((part, ""));
            let share = match operation.trim() {
                "read" => &mut mix.read,
                "update" => &mut update,
                "insert" => &mut mix.insert,
                "rmw" => &mut mix.rmw,
                other => {
                    return Err(format!(
                        "unknown operation {other:?}; expected read, update, insert or rmw"
                    ));
                }
            };
            let number = percent.trim().trim_end_matches('%').parse::<f64>();
            let number = number.ok().filter(|number| (0.0..=100.0).contains(number));
            *share += number.ok_or_else(|| {
                format!("invalid percentage in {part:?}; expected 0 to 100, e.g. {operation}=20")
            })?;
        }
        let sum = mix.read + update + mix.insert + mix.rmw;
        if (sum - 100.0).abs() > 0.001 {
            return Err(format!("the percentages must add up to 100, but add up to {sum}"));
        }
        Ok(Mix { read: mix.read / 100.0, insert: mix.insert / 100.0, rmw: mix.rmw / 100.0 })
    }
}

/// Parses a key distribution. A plain `hotspot` sends 80 % of the operations to 20 % of the keys,
/// as in YCSB.
pub fn distribution(text: &str) -> Result<Distribution, String> {
    Ok(match text {
        "uniform" => Distribution::Uniform,
        "zipf" => Distribution::Zipf,
        "scrambled" => Distribution::Scrambled,
        "latest" => Distribution::Latest,
        "hotspot" => Distribution::Hotspot { ops_percent: 80, keys_percent: 20 },
        other => {
            let shares = other
                .strip_prefix("hotspot:")
                .and_then(|shares| shares.split_once('/'))
                .and_then(|(ops, keys)| ops.parse().ok().zip(keys.parse().ok()));
            let (ops_percent, keys_percent) = shares.ok_or(
                "expected uniform, zipf, scrambled, latest, or hotspot:80/20 for 80 % of the \
                 operations on 20 % of the keys",
            )?;
            Distribution::Hotspot { ops_percent, keys_percent }
        }
    })
}
