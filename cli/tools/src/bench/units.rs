//! Numbers with units, as `atoll bench` reads them: 100k keys, values of 64KiB or of 100..4KiB.

/// A number of things: `5000`, `100k`, `1M`.
pub fn count(text: &str) -> Result<u32, String> {
    scaled(text, &[("k", 1000), ("M", 1_000_000)])
}

/// A number of bytes: `1024`, `64KiB`, `1MiB`.
pub fn bytes(text: &str) -> Result<usize, String> {
    scaled(text, &[("KiB", 1 << 10), ("MiB", 1 << 20)])
}

/// How large values are: all alike, or from one size to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sizes {
    /// The size, or the smallest.
    pub min: usize,
    /// The largest, if they differ.
    pub max: Option<usize>,
}

/// `1024`, `100..4KiB`.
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
        let units: Vec<&str> = units.iter().map(|(unit, _)| *unit).collect();
        format!("a whole number, if you like with {}", units.join(" or "))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_may_have_units() {
        assert_eq!(count("5000"), Ok(5000));
        assert_eq!(count("100k"), Ok(100_000));
        assert_eq!(count("1M"), Ok(1_000_000));
        assert_eq!(bytes("64KiB"), Ok(65_536));
        assert_eq!(bytes("0"), Ok(0));
        assert_eq!(sizes("64KiB"), Ok(Sizes { min: 65_536, max: None }));
        assert_eq!(sizes("100..4KiB"), Ok(Sizes { min: 100, max: Some(4096) }));
        for wrong in ["", "..", "1..", "..5", "1..2..3"] {
            assert!(sizes(wrong).is_err(), "{wrong}");
        }
        for wrong in ["", "k", "-1", "1.5k", "5000M", "99999999999999999999k", "1KiB"] {
            assert!(count(wrong).is_err(), "{wrong}");
        }
    }
}
