//! Writes metrics in the Prometheus text format, version 0.0.4.
//!
//! The kubelet, kube-proxy, CoreDNS, etcd and kube-state-metrics endpoints must match upstream's series exactly, which
//! `prometheus-client` cannot do. It writes only OpenMetrics: it appends `_total` to every counter (upstream has
//! `kubelet_evictions`), omits that suffix from the `# TYPE` line, and writes the bucket bound `1` as `1.0`.
#![forbid(unsafe_code)]

use std::fmt::{Display, Write as _};
use std::time::Duration;

pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Encodes and escapes labels. Each label ends with a comma, so encoded labels can be concatenated.
pub fn labels(labels: &[(&str, &str)]) -> String {
    let mut encoded = String::new();
    labels.iter().for_each(|(name, value)| push_label(&mut encoded, name, value));
    encoded
}

/// Appends one label to labels that are already [encoded](labels).
pub fn push_label(encoded: &mut String, name: &str, value: &str) {
    encoded.extend([name, "=\""]);
    for character in value.chars() {
        match character {
            '\\' => encoded.push_str("\\\\"),
            '"' => encoded.push_str("\\\""),
            '\n' => encoded.push_str("\\n"),
            other => encoded.push(other),
        }
    }
    encoded.push_str("\",");
}

/// Appends metrics to a string. The samples of a metric family must directly follow its header.
pub trait Exposition {
    /// The header of a metric family. `kind` is `counter`, `gauge` or `histogram`. An empty `help` is omitted.
    fn family(&mut self, name: &str, kind: &str, help: &str);

    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display);

    /// A sample whose labels are already [encoded](labels).
    fn encoded_sample(&mut self, name: &str, labels: &str, value: impl Display);

    /// A metric family with one sample and no labels.
    fn single(&mut self, name: &str, kind: &str, help: &str, value: impl Display) {
        self.family(name, kind, help);
        self.sample(name, &[], value);
    }

    /// The samples of one histogram, with [encoded](labels) labels. `buckets` has each upper bound with its own count,
    /// which is not cumulative. `count` includes the observations above the last bound.
    fn histogram(
        &mut self,
        name: &str,
        labels: &str,
        buckets: impl IntoIterator<Item = (Duration, u64)>,
        count: u64,
        sum: Duration,
    ) {
        let (bucket, mut cumulative) = (format!("{name}_bucket"), 0);
        for (bound, observations) in buckets {
            cumulative += observations;
            self.encoded_sample(&bucket, &format!("{labels}le=\"{}\"", bound.as_secs_f64()), cumulative);
        }
        self.encoded_sample(&bucket, &format!("{labels}le=\"+Inf\""), count);
        self.encoded_sample(&format!("{name}_sum"), labels, sum.as_secs_f64());
        self.encoded_sample(&format!("{name}_count"), labels, count);
    }
}

// Writing to a string cannot fail, so the results are ignored.
impl Exposition for String {
    fn family(&mut self, name: &str, kind: &str, help: &str) {
        if !help.is_empty() {
            writeln!(self, "# HELP {name} {help}").unwrap_or_default();
        }
        writeln!(self, "# TYPE {name} {kind}").unwrap_or_default();
    }

    fn sample(&mut self, name: &str, pairs: &[(&str, &str)], value: impl Display) {
        if pairs.is_empty() {
            writeln!(self, "{name} {value}").unwrap_or_default();
        } else {
            self.encoded_sample(name, &labels(pairs), value);
        }
    }

    fn encoded_sample(&mut self, name: &str, labels: &str, value: impl Display) {
        writeln!(self, "{name}{{{}}} {value}", labels.trim_end_matches(',')).unwrap_or_default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn label_values_are_escaped() {
        let mut text = String::new();
        text.sample("x", &[("a", "1\"\\\n"), ("b", "2")], 1.5);
        text.single("y", "gauge", "help", 3.0);
        assert_eq!(text, "x{a=\"1\\\"\\\\\\n\",b=\"2\"} 1.5\n# HELP y help\n# TYPE y gauge\ny 3\n");
    }

    #[test]
    fn histogram_buckets_are_cumulative_and_whole_bounds_have_no_decimal_point() {
        let mut text = String::new();
        text.family("h", "histogram", "");
        let buckets = [(Duration::from_millis(500), 1), (Duration::from_secs(1), 2)];
        text.histogram("h", &labels(&[("a", "b")]), buckets, 4, Duration::from_millis(7250));
        let expected = [
            "# TYPE h histogram",
            r#"h_bucket{a="b",le="0.5"} 1"#,
            r#"h_bucket{a="b",le="1"} 3"#,
            r#"h_bucket{a="b",le="+Inf"} 4"#,
            r#"h_sum{a="b"} 7.25"#,
            r#"h_count{a="b"} 4"#,
        ];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
    }
}
