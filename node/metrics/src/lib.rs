//! Metric definitions and the Prometheus text format, shared by nodes and gateways.
//!
//! A component lists its metrics in a table of [`Metric`]s, each with a function that reads its
//! samples from a source. [`render`] turns the table into the text of a scrape, and [`describe`]
//! into the reference page. Keys and user names are never used as labels, which keeps the number of
//! series bounded and reveals no data.

mod histogram;
pub mod process;

use std::fmt::{Display, Write as _};

pub use histogram::Histogram;

/// The media type of the output of [`render`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// The name, type and help text of a metric.
#[derive(Clone, Copy, Debug)]
pub struct MetricDescription {
    /// The name, without the suffixes of a histogram's series.
    pub name: &'static str,
    /// The Prometheus type: `counter`, `gauge` or `histogram`.
    pub kind: &'static str,
    /// The help text, which also explains the labels. It has no line break or backslash.
    pub help: &'static str,
}

/// A metric whose samples are read from an `S`.
pub struct Metric<S> {
    description: MetricDescription,
    read: fn(&S, &mut Samples),
}

/// Defines a gauge.
pub const fn gauge<S>(
    name: &'static str,
    help: &'static str,
    read: fn(&S, &mut Samples),
) -> Metric<S> {
    Metric { description: MetricDescription { name, kind: "gauge", help }, read }
}

/// Defines a counter. Its name must end in `_total`.
pub const fn counter<S>(
    name: &'static str,
    help: &'static str,
    read: fn(&S, &mut Samples),
) -> Metric<S> {
    Metric { description: MetricDescription { name, kind: "counter", help }, read }
}

/// Defines a histogram of durations, whose samples are added with [`Samples::histogram`].
pub const fn histogram<S>(
    name: &'static str,
    help: &'static str,
    read: fn(&S, &mut Samples),
) -> Metric<S> {
    Metric { description: MetricDescription { name, kind: "histogram", help }, read }
}

/// Returns the descriptions of the metrics.
pub fn describe<S>(metrics: &[Metric<S>]) -> Vec<MetricDescription> {
    metrics.iter().map(|metric| metric.description).collect()
}

/// Reads the metrics from `source` and returns them in the Prometheus text format.
pub fn render<S>(metrics: &[Metric<S>], source: &S) -> String {
    let mut samples = Samples { name: "", text: String::new() };
    for Metric { description: MetricDescription { name, kind, help }, read } in metrics {
        samples.name = name;
        samples.text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n");
        read(source, &mut samples);
    }
    samples.text
}

/// Collects the samples of a metric.
pub struct Samples {
    name: &'static str,
    text: String,
}

impl Samples {
    /// Adds a sample without labels.
    pub fn set(&mut self, value: impl Display) {
        self.add(&[], value);
    }

    /// Adds a sample without labels whose value is 1 or 0.
    pub fn flag(&mut self, value: bool) {
        self.set(u8::from(value));
    }

    /// Adds a sample. `labels` are pairs of a name and a value, which may be any text.
    pub fn add(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.line("", labels, &value);
    }

    /// Adds all series of a histogram: every cumulative bucket, the sum and the count.
    pub fn histogram(&mut self, labels: &[(&str, &str)], histogram: &Histogram) {
        let mut count = 0;
        for (bound, within) in histogram.buckets() {
            count += within;
            let bound = bound.map_or("+Inf".into(), |bound| bound.as_secs_f64().to_string());
            self.line("_bucket", &[labels, &[("le", &bound)]].concat(), &count);
        }
        self.line("_sum", labels, &histogram.sum().as_secs_f64());
        self.line("_count", labels, &count);
    }

    fn line(&mut self, suffix: &str, labels: &[(&str, &str)], value: &dyn Display) {
        let label = |(name, text): &(&str, &str)| {
            let text = text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
            format!("{name}=\"{text}\"")
        };
        let labels = match labels {
            [] => String::new(),
            _ => format!("{{{}}}", labels.iter().map(label).collect::<Vec<_>>().join(",")),
        };
        writeln!(self.text, "{}{suffix}{labels} {value}", self.name)
            .expect("writing to a string cannot fail");
    }
}

/// Converts milliseconds to seconds, the unit of all times in Prometheus.
pub fn seconds(ms: u64) -> f64 {
    std::time::Duration::from_millis(ms).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const LATENCY: &[Metric<Histogram>] =
        &[histogram("x_seconds", "X.", |source, out| out.histogram(&[("op", "read")], source))];

    #[test]
    fn histogram_is_cumulative_and_has_the_same_series_when_empty() {
        let latencies = Histogram::new();
        let empty = render(LATENCY, &latencies);
        for nanos in [0, 100_000, 100_001, 1_000_000, 90_000_000_000] {
            latencies.record(Duration::from_nanos(nanos));
        }
        let text = render(LATENCY, &latencies);
        for expected in [
            "# TYPE x_seconds histogram",
            r#"x_seconds_bucket{op="read",le="0.0001"} 2"#,
            r#"x_seconds_bucket{op="read",le="0.00025"} 3"#,
            r#"x_seconds_bucket{op="read",le="0.001"} 4"#,
            r#"x_seconds_bucket{op="read",le="60"} 4"#,
            r#"x_seconds_bucket{op="read",le="+Inf"} 5"#,
            r#"x_seconds_sum{op="read"} 90.0012"#,
            r#"x_seconds_count{op="read"} 5"#,
        ] {
            assert!(text.lines().any(|line| line == expected), "no {expected} in\n{text}");
        }
        let series = |text: &str| -> Vec<String> {
            text.lines().filter_map(|line| Some(line.rsplit_once(' ')?.0.to_owned())).collect()
        };
        assert_eq!(series(&empty), series(&text));
    }

    #[test]
    fn labels_are_escaped() {
        let metric = gauge("x", "X.", |(): &(), out| out.add(&[("zone", "a\"b\\c\nd")], 1));
        assert!(render(&[metric], &()).ends_with("\nx{zone=\"a\\\"b\\\\c\\nd\"} 1\n"));
    }
}
