//! Number formatting shared by the terminal summary, the HTML page and comparisons.

/// Formats a number with thousands separators: 1,234,567.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// Formats a rate, with one decimal place below 100.
pub fn grouped_rate(per_second: f64) -> String {
    if per_second < 100.0 { format!("{per_second:.1}") } else { grouped(per_second.round() as u64) }
}

/// Formats milliseconds without the unit.
pub fn milliseconds(value: f64) -> String {
    match value {
        value if value < 10.0 => format!("{value:.2}"),
        value if value < 100.0 => format!("{value:.1}"),
        value => grouped(value.round() as u64),
    }
}

/// Formats a fraction as a percentage without the sign. Small values get more digits so that they
/// do not appear as zero.
pub fn percent(share: f64) -> String {
    match share * 100.0 {
        0.0 => "0".to_owned(),
        percent if percent < 0.1 => format!("{percent:.4}"),
        percent => format!("{percent:.2}"),
    }
}

/// Formats the percentage of fresh reads without the sign, never rounding up to 100.
pub fn fresh_percent(reads: u64, fresh: u64) -> String {
    match fresh as f64 / reads as f64 * 100.0 {
        percent if fresh == reads || percent < 99.9 => format!("{percent:.2}"),
        percent => format!("{:.4}", (percent * 1e4).floor() / 1e4),
    }
}

/// Formats microseconds in a suitable unit.
pub fn time(micros: u64) -> String {
    let digits =
        |value: f64| if value < 10.0 { format!("{value:.1}") } else { format!("{value:.0}") };
    match micros {
        0 => "0".to_owned(),
        1..1000 => format!("{micros} µs"),
        1000..1_000_000 => format!("{} ms", digits(micros as f64 / 1e3)),
        _ => format!("{} s", digits(micros as f64 / 1e6)),
    }
}
