//! What there was to do, in the Prometheus text format, under the names that dashboards for CoreDNS ask for.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use exposition::{Exposition, labels};
use hickory_proto::op::{Message, ResponseCode};

/// Of the durations of answers: the first ends at a quarter of a millisecond, and each next one at twice the time.
const BUCKETS: usize = 16;
const FIRST: Duration = Duration::from_micros(250);

/// Types of records that have a row of their own.
const TYPES: [&str; 17] = [
    "A", "AAAA", "ANY", "CNAME", "DNSKEY", "DS", "HTTPS", "MX", "NAPTR", "NS", "NSEC", "PTR", "RRSIG", "SOA", "SRV",
    "SVCB", "TXT",
];

/// A question, as far as it is counted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Visit {
    proto: &'static str,
    family: char,
    kind: &'static str,
    since: Instant,
}

impl Visit {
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
    /// Each counts those of no smaller one.
    within: [u64; BUCKETS],
    took: Duration,
    /// With records, and without.
    hits: (u64, u64),
    misses: u64,
}

#[derive(Default)]
pub(super) struct Metrics(Mutex<Counts>);

impl Metrics {
    pub(super) fn count(&self, visit: &Visit, reply: &Message) {
        let took = visit.since.elapsed();
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        *counts.requests.entry((visit.family, visit.proto, visit.kind)).or_default() += 1;
        *counts.responses.entry(code(reply.metadata.response_code)).or_default() += 1;
        counts.took += took;
        let bucket = ends().position(|end| took <= end);
        if let Some(count) = bucket.and_then(|at| counts.within.get_mut(at)) {
            *count += 1;
        }
    }

    /// Another server's answer was looked for among those that are remembered.
    pub(super) fn looked_up(&self, found: Option<&Message>) {
        let mut counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match found.map(|answer| answer.answers.is_empty()) {
            Some(false) => counts.hits.0 += 1,
            Some(true) => counts.hits.1 += 1,
            None => counts.misses += 1,
        }
    }

    /// `remembered` are answers with records, and without.
    pub(super) fn text(&self, remembered: (usize, usize)) -> String {
        let counts = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let mut text = String::new();
        if !counts.requests.is_empty() {
            write(&counts, remembered, &mut text);
        }
        text
    }
}

fn ends() -> impl Iterator<Item = Duration> {
    std::iter::successors(Some(FIRST), |end| Some(*end * 2)).take(BUCKETS)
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

/// Of answers with records, and without.
fn both(text: &mut String, name: &str, (success, denial): (u64, u64)) {
    text.sample(name, &[SERVER, ("type", "success"), ("zones", "."), ("view", "")], success);
    text.sample(name, &[SERVER, ("type", "denial"), ("zones", "."), ("view", "")], denial);
}

fn write(counts: &Counts, remembered: (usize, usize), text: &mut String) {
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
    text.histogram(name, &zone, ends().zip(counts.within), counts.responses.values().sum(), counts.took);
    text.family("coredns_cache_entries", "gauge", "Number of upstream responses in the cache.");
    both(text, "coredns_cache_entries", (remembered.0 as u64, remembered.1 as u64));
    text.family("coredns_cache_hits_total", "counter", "Queries answered from the cache.");
    both(text, "coredns_cache_hits_total", counts.hits);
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
    fn questions_and_answers_have_the_names_that_coredns_gives_them() {
        let metrics = Metrics::default();
        assert_eq!(metrics.text((0, 0)), "");
        let mut query = Message::new(1, MessageType::Query, OpCode::Query);
        query.queries.push(Query::query(Name::root(), RecordType::AAAA));
        let visit = Visit::new(&query, [10, 42, 0, 7].into(), "udp");
        metrics.count(&visit, &Message::new(1, MessageType::Response, OpCode::Query));
        metrics.looked_up(None);
        metrics.looked_up(Some(&query));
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
