//! DNS server metrics in the Prometheus text format, under CoreDNS's names so that existing dashboards work.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use exposition::{Exposition, labels};
use hickory_proto::op::{Message, ResponseCode};
use parking_lot::Mutex;

/// Buckets of the request duration histogram, starting at 0.25 ms and doubling.
const BUCKETS: usize = 16;
const FIRST_BUCKET: Duration = Duration::from_micros(250);

/// Record types that get their own label value.
const TYPES: [&str; 17] = [
    "A", "AAAA", "ANY", "CNAME", "DNSKEY", "DS", "HTTPS", "MX", "NAPTR", "NS", "NSEC", "PTR", "RRSIG", "SOA", "SRV",
    "SVCB", "TXT",
];

/// The metric labels and start time of a query.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueryLabels {
    proto: &'static str,
    family: char,
    kind: &'static str,
    since: Instant,
}

impl QueryLabels {
    pub(super) fn new(query: &Message, client: IpAddr, proto: &'static str) -> Self {
        let kind = query.queries.first().map_or("other", |question| question.query_type().into());
        let kind = if TYPES.contains(&kind) { kind } else { "other" };
        let family = if client.to_canonical().is_ipv4() { '1' } else { '2' };
        Self { proto, family, kind, since: Instant::now() }
    }
}

#[derive(Default)]
struct Counts {
    requests: BTreeMap<(char, &'static str, &'static str), u64>,
    responses: BTreeMap<&'static str, u64>,
    /// Non-cumulative bucket counts.
    bucket_counts: [u64; BUCKETS],
    total_duration: Duration,
    /// Positive and negative hits.
    hits: (u64, u64),
    misses: u64,
}

#[derive(Default)]
pub(super) struct Metrics(Mutex<Counts>);

impl Metrics {
    pub(super) fn count(&self, query_labels: &QueryLabels, reply: &Message) {
        let took = query_labels.since.elapsed();
        let mut counts = self.0.lock();
        *counts.requests.entry((query_labels.family, query_labels.proto, query_labels.kind)).or_default() += 1;
        *counts.responses.entry(code(reply.metadata.response_code)).or_default() += 1;
        counts.total_duration += took;
        let bucket = bucket_bounds().position(|end| took <= end);
        if let Some(count) = bucket.and_then(|at| counts.bucket_counts.get_mut(at)) {
            *count += 1;
        }
    }

    /// Records a cache hit or miss.
    pub(super) fn record_cache_lookup(&self, found: Option<&Message>) {
        let mut counts = self.0.lock();
        match found.map(|answer| answer.answers.is_empty()) {
            Some(false) => counts.hits.0 += 1,
            Some(true) => counts.hits.1 += 1,
            None => counts.misses += 1,
        }
    }

    /// `cache_entries` holds the numbers of positive and negative cache entries.
    pub(super) fn text(&self, cache_entries: (usize, usize)) -> String {
        let counts = self.0.lock();
        let mut text = String::new();
        if !counts.requests.is_empty() {
            write(&counts, cache_entries, &mut text);
        }
        text
    }
}

fn bucket_bounds() -> impl Iterator<Item = Duration> {
    std::iter::successors(Some(FIRST_BUCKET), |end| Some(*end * 2)).take(BUCKETS)
}

fn code(code: ResponseCode) -> &'static str {
    match code {
        ResponseCode::NoError => "NOERROR",
        ResponseCode::FormErr => "FORMERR",
        ResponseCode::ServFail => "SERVFAIL",
        ResponseCode::NXDomain => "NXDOMAIN",
        ResponseCode::NotImp => "NOTIMP",
        ResponseCode::Refused => "REFUSED",
        _ => "other",
    }
}

const SERVER: (&str, &str) = ("server", "dns://:53");

/// Writes the samples for positive and negative responses.
fn write_success_and_denial(text: &mut String, name: &str, (success, denial): (u64, u64)) {
    text.sample(name, &[SERVER, ("type", "success"), ("zones", "."), ("view", "")], success);
    text.sample(name, &[SERVER, ("type", "denial"), ("zones", "."), ("view", "")], denial);
}

fn write(counts: &Counts, cache_entries: (usize, usize), text: &mut String) {
    let zone = labels(&[SERVER, ("zone", "."), ("view", "")]);
    let name = "coredns_dns_requests_total";
    text.family(name, "counter", "DNS requests, by protocol, family and type.");
    for ((family, proto, kind), count) in &counts.requests {
        let request = labels(&[("proto", proto), ("family", &family.to_string()), ("type", kind)]);
        text.encoded_sample(name, &format!("{zone}{request}"), count);
    }
    let name = "coredns_dns_responses_total";
    text.family(name, "counter", "DNS responses, by status.");
    for (code, count) in &counts.responses {
        text.encoded_sample(name, &format!("{zone}{}", labels(&[("rcode", code)])), count);
    }
    let name = "coredns_dns_request_duration_seconds";
    text.family(name, "histogram", "Time taken to answer DNS requests.");
    text.histogram(
        name,
        &zone,
        bucket_bounds().zip(counts.bucket_counts),
        counts.responses.values().sum(),
        counts.total_duration,
    );
    text.family("coredns_cache_entries", "gauge", "Number of upstream responses in the cache.");
    write_success_and_denial(text, "coredns_cache_entries", (cache_entries.0 as u64, cache_entries.1 as u64));
    text.family("coredns_cache_hits_total", "counter", "Queries answered from the cache.");
    write_success_and_denial(text, "coredns_cache_hits_total", counts.hits);
    let requests = counts.hits.0 + counts.hits.1 + counts.misses;
    for (name, help, count) in [
        ("coredns_cache_requests_total", "Cache lookups.", requests),
        ("coredns_cache_misses_total", "Cache misses, which are forwarded to an upstream server.", counts.misses),
    ] {
        text.family(name, "counter", help);
        text.sample(name, &[SERVER, ("zones", "."), ("view", "")], count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use hickory_proto::op::{MessageType, OpCode, Query};
    use hickory_proto::rr::{Name, RecordType};

    #[test]
    fn uses_coredns_metric_names() {
        let metrics = Metrics::default();
        assert_eq!(metrics.text((0, 0)), "");
        let mut query = Message::new(1, MessageType::Query, OpCode::Query);
        query.queries.push(Query::query(Name::root(), RecordType::AAAA));
        let query_labels = QueryLabels::new(&query, [10, 42, 0, 7].into(), "udp");
        metrics.count(&query_labels, &Message::new(1, MessageType::Response, OpCode::Query));
        metrics.record_cache_lookup(None);
        metrics.record_cache_lookup(Some(&query));
        let text = metrics.text((3, 4));
        for line in [
            r#"coredns_dns_requests_total{server="dns://:53",zone=".",view="",proto="udp",family="1",type="AAAA"} 1"#,
            r#"coredns_dns_responses_total{server="dns://:53",zone=".",view="",rcode="NOERROR"} 1"#,
            r#"coredns_dns_request_duration_seconds_bucket{server="dns://:53",zone=".",view="",le="8.192"} 1"#,
            r#"coredns_cache_entries{server="dns://:53",type="denial",zones=".",view=""} 4"#,
            r#"coredns_cache_hits_total{server="dns://:53",type="denial",zones=".",view=""} 1"#,
            r#"coredns_cache_requests_total{server="dns://:53",zones=".",view=""} 2"#,
        ] {
            assert!(text.lines().any(|found| found == line), "{line} in {text}");
        }
    }
}
