//! Request metrics per route owner, in the Prometheus text format.

use std::collections::BTreeMap;
use std::time::Duration;

use exposition::Exposition;
use parking_lot::Mutex;

/// Upper bounds in milliseconds.
const BUCKETS: [u32; 9] = [5, 10, 25, 50, 100, 250, 1000, 5000, 30_000];

#[derive(Default)]
struct Counts {
    codes: BTreeMap<u16, u64>,
    /// Non-cumulative bucket counts.
    bucket_counts: [u64; BUCKETS.len()],
    total: Duration,
}

/// Keyed by owner. The empty key counts requests that matched no route.
#[derive(Default)]
pub(crate) struct Metrics(Mutex<BTreeMap<String, Counts>>);

impl Metrics {
    /// `took` is the time until the response headers.
    pub(crate) fn count(&self, owner: &str, code: u16, took: Duration) {
        let mut all = self.0.lock();
        if !all.contains_key(owner) {
            all.insert(owner.to_owned(), Counts::default());
        }
        let Some(counts) = all.get_mut(owner) else { return };
        *counts.codes.entry(code).or_default() += 1;
        counts.total += took;
        let bucket = BUCKETS.iter().position(|end| took <= Duration::from_millis(u64::from(*end)));
        if let Some(count) = bucket.and_then(|at| counts.bucket_counts.get_mut(at)) {
            *count += 1;
        }
    }

    /// Drops the metrics of deleted owners.
    pub(crate) fn retain(&self, is_there: impl Fn(&str) -> bool) {
        let mut all = self.0.lock();
        all.retain(|owner, _| owner.is_empty() || is_there(owner));
    }

    pub(crate) fn text(&self) -> String {
        let all = self.0.lock();
        let mut text = String::new();
        if all.is_empty() {
            return text;
        }
        write(&all, &mut text);
        text
    }
}

fn write(all: &BTreeMap<String, Counts>, text: &mut String) {
    let labels = |owner: &str| {
        let (namespace, name) = owner.split_once('/').unwrap_or_default();
        exposition::labels(&[("namespace", namespace), ("ingress", name)])
    };
    let name = "rk_ingress_requests_total";
    text.family(name, "counter", "Requests, by Ingress and status code.");
    for (owner, counts) in all {
        for (code, count) in &counts.codes {
            text.encoded_sample(name, &(labels(owner) + &exposition::labels(&[("code", &code.to_string())])), count);
        }
    }
    let name = "rk_ingress_response_seconds";
    text.family(name, "histogram", "Time until the response headers, by Ingress.");
    for (owner, counts) in all {
        let buckets = BUCKETS.map(|bound| Duration::from_millis(bound.into())).into_iter().zip(counts.bucket_counts);
        text.histogram(name, &labels(owner), buckets, counts.codes.values().sum(), counts.total);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_are_counted_by_owner_code_and_time() {
        let metrics = Metrics::default();
        assert_eq!(metrics.text(), "");
        for (owner, code, took) in
            [("shop/web", 200, 5), ("shop/web", 200, 90), ("shop/web", 502, 60_000), ("", 404, 1)]
        {
            metrics.count(owner, code, Duration::from_millis(took));
        }
        metrics.count("shop/old", 200, Duration::ZERO);
        metrics.retain(|owner| owner == "shop/web");
        let text = metrics.text();
        let web = "{namespace=\"shop\",ingress=\"web\"";
        for line in [
            format!("rk_ingress_requests_total{web},code=\"200\"}} 2"),
            "rk_ingress_requests_total{namespace=\"\",ingress=\"\",code=\"404\"} 1".to_owned(),
            format!("rk_ingress_response_seconds_bucket{web},le=\"0.05\"}} 1"),
            format!("rk_ingress_response_seconds_bucket{web},le=\"0.1\"}} 2"),
            format!("rk_ingress_response_seconds_bucket{web},le=\"+Inf\"}} 3"),
            format!("rk_ingress_response_seconds_sum{web}}} 60.095"),
        ] {
            assert!(text.lines().any(|one| one == line), "{line} in {text}");
        }
        assert!(!text.contains("old"));
    }
}
