//! What a load does and to which keys, as people write it: `read=70,update=30`, `hotspot:80/20`.

use std::str::FromStr;

use atoll_bench::Distribution;

/// Shares of operations, 0 to 1. What is left are updates.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mix {
    /// Reads.
    pub read: f64,
    /// Writes of new keys.
    pub insert: f64,
    /// Reads, each with a write of what was read.
    pub rmw: f64,
}

impl FromStr for Mix {
    type Err = String;

    fn from_str(text: &str) -> Result<Mix, String> {
        let (mut mix, mut update) = (Mix { read: 0.0, insert: 0.0, rmw: 0.0 }, 0.0);
        for part in text.split(',') {
            let (deed, percent) = part.split_once('=').unwrap_or((part, ""));
            let share = match deed.trim() {
                "read" => &mut mix.read,
                "update" => &mut update,
                "insert" => &mut mix.insert,
                "rmw" => &mut mix.rmw,
                other => return Err(format!("{other:?} is none of read, update, insert and rmw")),
            };
            let number = percent.trim().trim_end_matches('%').parse::<f64>();
            let number = number.ok().filter(|number| (0.0..=100.0).contains(number));
            *share += number.ok_or_else(|| format!("{part:?}: how many percent? {deed}=20"))?;
        }
        let sum = mix.read + update + mix.insert + mix.rmw;
        if (sum - 100.0).abs() > 0.001 {
            return Err(format!("all parts together must be 100 %, these are {sum}"));
        }
        let share = |percent: f64| percent / 100.0;
        Ok(Mix { read: share(mix.read), insert: share(mix.insert), rmw: share(mix.rmw) })
    }
}

/// How keys are drawn. Without numbers a hotspot is a fifth of the keys, which get four fifths of the operations, as in YCSB.
pub fn distribution(text: &str) -> Result<Distribution, String> {
    match text {
        "uniform" => Ok(Distribution::Uniform),
        "zipf" => Ok(Distribution::Zipf),
        "scrambled" => Ok(Distribution::Scrambled),
        "latest" => Ok(Distribution::Latest),
        "hotspot" => Ok(Distribution::Hotspot { ops_percent: 80, keys_percent: 20 }),
        other => {
            let shares = other.strip_prefix("hotspot:").and_then(|shares| shares.split_once('/'));
            let shares =
                shares.and_then(|(ops, keys)| Some((ops.parse().ok()?, keys.parse().ok()?)));
            match shares {
                Some((ops_percent, keys_percent)) => {
                    Ok(Distribution::Hotspot { ops_percent, keys_percent })
                }
                None => Err("uniform, zipf, scrambled, latest, or hotspot:80/20 for 80 % of the \
                             operations on 20 % of the keys"
                    .into()),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A mix is whole, or it is refused; parts may be left out, and come in any order.
    #[test]
    fn a_mix_is_whole() {
        let mix = |text: &str| text.parse::<Mix>().ok().map(|mix| [mix.read, mix.insert, mix.rmw]);
        assert_eq!(mix("read=100"), Some([1.0, 0.0, 0.0]));
        assert_eq!(mix("update=100"), Some([0.0, 0.0, 0.0]));
        assert_eq!(mix("insert=25, rmw=25%,read=50"), Some([0.5, 0.25, 0.25]));
        for wrong in ["", "read", "read=", "read=99", "read=-1,update=101", "scan=100", "read=nan"]
        {
            assert_eq!(mix(wrong), None, "{wrong}");
        }
    }

    #[test]
    fn distributions_have_names() {
        let hotspot =
            |ops_percent, keys_percent| Ok(Distribution::Hotspot { ops_percent, keys_percent });
        assert_eq!(distribution("latest"), Ok(Distribution::Latest));
        assert_eq!(distribution("hotspot"), hotspot(80, 20));
        assert_eq!(distribution("hotspot:90/1"), hotspot(90, 1));
        for wrong in ["", "pareto", "hotspot:", "hotspot:90", "hotspot:300/1", "hotspot:-1/1"] {
            assert!(distribution(wrong).is_err(), "{wrong}");
        }
    }
}
