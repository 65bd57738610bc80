//! Answers a DNS query from the cluster zone, or decides to forward it upstream. Does no I/O.

use std::collections::BTreeSet;
use std::net::IpAddr;

use hickory_proto::op::{Message, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{A, AAAA, CNAME, PTR, SOA, SRV, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record as Wire, RecordType};

use super::zone::{LookupResult, Record, Zone, normalize_name};

/// TTL in seconds of positive and negative answers. It is short because endpoints change often.
const TTL: u32 = 5;

const MAX_CNAME_DEPTH: usize = 8;

/// The largest UDP response, regardless of the client's EDNS size. It avoids fragmentation on any path (DNS flag day
/// 2020).
const UDP_LIMIT: u16 = 1232;
const UDP_MINIMUM: u16 = 512;

/// How to handle a query.
#[derive(Debug)]
pub(super) enum QueryAction {
    Reply(Message),
    /// The name is outside the cluster zone: forward the query.
    Forward,
    /// A CNAME to an external name: resolve the target upstream and append the result.
    Chase(Message, Name),
}

/// An empty reply with the query's ID, question, CD bit and, if present, EDNS with its DO bit.
pub(super) fn empty_reply(query: &Message, code: ResponseCode) -> Message {
    let mut reply = Message::new(query.metadata.id, MessageType::Response, query.metadata.op_code);
    reply.metadata = Metadata::response_from_request(&query.metadata);
    reply.metadata.recursion_available = true;
    reply.metadata.response_code = code;
    reply.queries.clone_from(&query.queries);
    if let Some(requested) = &query.edns {
        let mut edns = hickory_proto::op::Edns::new();
        edns.set_max_payload(UDP_LIMIT).set_dnssec_ok(requested.flags().dnssec_ok);
        reply.edns = Some(edns);
    }
    reply
}

/// Decides how to answer a query. Until the zone is loaded, all queries get SERVFAIL so that clients retry.
pub(super) fn answer(query: &Message, zone: Option<&Zone>) -> QueryAction {
    // RFC 6891 section 6.1.3.
    if query.version() != 0 {
        return QueryAction::Reply(empty_reply(query, ResponseCode::BADVERS));
    }
    if query.metadata.op_code != OpCode::Query {
        return QueryAction::Reply(empty_reply(query, ResponseCode::NotImp));
    }
    let [question] = query.queries.as_slice() else {
        return QueryAction::Reply(empty_reply(query, ResponseCode::FormErr));
    };
    let Some(zone) = zone else { return QueryAction::Reply(empty_reply(query, ResponseCode::ServFail)) };
    if question.query_class() != DNSClass::IN {
        return QueryAction::Reply(empty_reply(query, ResponseCode::Refused));
    }
    let mut reply = empty_reply(query, ResponseCode::NoError);
    let mut owner = question.name().clone();
    for hop in 0..MAX_CNAME_DEPTH {
        let text = normalize_name(&owner.to_ascii());
        let records = match zone.find(&text) {
            LookupResult::OutOfZone if hop == 0 => return QueryAction::Forward,
            LookupResult::OutOfZone => return QueryAction::Chase(reply, owner),
            LookupResult::NoSuchName => {
                reply.metadata.response_code = ResponseCode::NXDomain;
                &[]
            }
            LookupResult::NoData => [].as_slice(),
            LookupResult::Address(ip) => {
                reply.answers.extend(address(&owner, question.query_type(), ip));
                &[]
            }
            LookupResult::Records(records) => records,
        };
        reply.metadata.authoritative = true;
        if let [Record::Cname(target)] = records
            && !matches!(question.query_type(), RecordType::CNAME | RecordType::ANY)
            && let Ok(target) = absolute(target)
        {
            reply.answers.push(Wire::from_rdata(owner, TTL, RData::CNAME(CNAME(target.clone()))));
            owner = target;
            continue;
        }
        fill(&mut reply, &owner, question.query_type(), records, zone, &text);
        return QueryAction::Reply(reply);
    }
    QueryAction::Reply(empty_reply(query, ResponseCode::ServFail))
}

fn fill(reply: &mut Message, owner: &Name, kind: RecordType, records: &[Record], zone: &Zone, text: &str) {
    // Filter by type first: a Service with many endpoints has as many records of other types.
    let matching = records.iter().filter(|record| kind == RecordType::ANY || record.kind() == kind);
    reply.answers.extend(matching.filter_map(|record| to_wire_record(owner, record)));
    if kind == RecordType::SRV {
        // Deduplicate with a set: a headless Service may have tens of thousands of targets, and this blocks all of the
        // node's clients.
        let targets: BTreeSet<&String> = records
            .iter()
            .filter_map(|record| match record {
                Record::Srv { target, .. } => Some(target),
                _ => None,
            })
            .collect();
        for target in targets {
            let (Ok(name), LookupResult::Records(addresses)) = (absolute(target), zone.find(&normalize_name(target)))
            else {
                continue;
            };
            let known = addresses.iter().filter(|record| matches!(record, Record::A(_) | Record::Aaaa(_)));
            reply.additionals.extend(known.filter_map(|record| to_wire_record(&name, record)));
        }
    }
    let authority = soa(zone);
    if kind == RecordType::SOA && text == zone.domain() {
        reply.answers.extend(authority);
    } else if reply.answers.is_empty() {
        reply.authorities.extend(authority);
    }
}

fn address(owner: &Name, kind: RecordType, ip: IpAddr) -> Option<Wire> {
    let data = match (kind, ip) {
        (RecordType::A | RecordType::ANY, IpAddr::V4(ip)) => RData::A(A(ip)),
        (RecordType::AAAA | RecordType::ANY, IpAddr::V6(ip)) => RData::AAAA(AAAA(ip)),
        _ => return None,
    };
    Some(Wire::from_rdata(owner.clone(), TTL, data))
}

/// Converts a record to its wire form. `None` if it contains an invalid name.
fn to_wire_record(owner: &Name, record: &Record) -> Option<Wire> {
    let data = match record {
        Record::A(ip) => RData::A(A(*ip)),
        Record::Aaaa(ip) => RData::AAAA(AAAA(*ip)),
        Record::Srv { port, target } => RData::SRV(SRV::new(0, 100, *port, absolute(target).ok()?)),
        Record::Ptr(name) => RData::PTR(PTR(absolute(name).ok()?)),
        Record::Cname(name) => RData::CNAME(CNAME(absolute(name).ok()?)),
        Record::Txt(text) => RData::TXT(TXT::new(vec![text.clone()])),
    };
    Some(Wire::from_rdata(owner.clone(), TTL, data))
}

/// The SOA record, which sets the TTL for negative caching.
fn soa(zone: &Zone) -> Option<Wire> {
    let domain = absolute(zone.domain()).ok()?;
    let server = absolute(&format!("ns.dns.{}", zone.domain())).ok()?;
    let contact = absolute(&format!("hostmaster.{}", zone.domain())).ok()?;
    let data = SOA::new(server, contact, 1, 7200, 1800, 86400, TTL);
    Some(Wire::from_rdata(domain, TTL, RData::SOA(data)))
}

pub(super) fn absolute(name: &str) -> Result<Name, hickory_proto::ProtoError> {
    let mut name = Name::from_ascii(name)?;
    name.set_fqdn(true);
    Ok(name)
}

/// Encodes a reply for UDP within the client's size limit, setting TC if answers are dropped. It keeps as many as fit,
/// for clients that never retry over TCP.
pub(super) fn encode_udp(mut reply: Message, query: &Message) -> Option<Vec<u8>> {
    let limit = usize::from(query.max_payload().clamp(UDP_MINIMUM, UDP_LIMIT));
    let bytes = reply.to_vec().ok()?;
    if bytes.len() <= limit {
        return Some(bytes);
    }
    reply.additionals.clear();
    let bytes = reply.to_vec().ok()?;
    if bytes.len() <= limit {
        return Some(bytes);
    }
    reply.metadata.truncation = true;
    reply.authorities.clear();
    let answers = std::mem::take(&mut reply.answers);
    let mut best = reply.to_vec().ok()?;
    // Binary search for the number of answers that fit.
    let (mut fits, mut too_many) = (0, answers.len() + 1);
    while too_many - fits > 1 {
        let count = fits.midpoint(too_many);
        reply.answers = answers[..count].to_vec();
        let bytes = reply.to_vec().ok()?;
        if bytes.len() <= limit {
            (fits, best) = (count, bytes);
        } else {
            too_many = count;
        }
    }
    Some(best)
}

/// Tests of answers from the cluster zone.
#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use hickory_proto::op::{Edns, Query};

    use super::*;

    fn zone() -> Zone {
        let mut zone = Zone::new("cluster.local");
        zone.add("web.default.svc.cluster.local", Record::A(Ipv4Addr::new(10, 43, 0, 7)));
        zone.add(
            "_http._tcp.web.default.svc.cluster.local",
            Record::Srv { port: 80, target: "web.default.svc.cluster.local".into() },
        );
        zone.add("alias.default.svc.cluster.local", Record::Cname("web.default.svc.cluster.local".into()));
        zone.add("out.default.svc.cluster.local", Record::Cname("example.org".into()));
        zone.add("loop.default.svc.cluster.local", Record::Cname("loop.default.svc.cluster.local".into()));
        zone.add_reverse(Ipv4Addr::new(10, 43, 0, 7), "web.default.svc.cluster.local");
        for number in 0..200 {
            zone.add("many.default.svc.cluster.local", Record::A(Ipv4Addr::new(10, 42, 0, number)));
        }
        zone
    }

    fn query(name: &str, kind: RecordType) -> Message {
        let mut query = Message::new(7, MessageType::Query, OpCode::Query);
        query.metadata.recursion_desired = true;
        query.queries.push(Query::query(Name::from_ascii(format!("{name}.")).unwrap(), kind));
        query
    }

    fn reply(name: &str, kind: RecordType) -> Message {
        match answer(&query(name, kind), Some(&zone())) {
            QueryAction::Reply(reply) => reply,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn lookup_is_case_insensitive_and_preserves_query_case() {
        let reply = reply("WEB.default.svc.Cluster.local", RecordType::A);
        assert_eq!(reply.metadata.response_code, ResponseCode::NoError);
        assert!(reply.metadata.authoritative && reply.metadata.recursion_available);
        assert_eq!(reply.answers[0].name.to_ascii(), "WEB.default.svc.Cluster.local.");
        assert_eq!(reply.answers[0].data, RData::A(A::new(10, 43, 0, 7)));
    }

    #[test]
    fn distinguishes_nodata_from_nxdomain() {
        let no_data = reply("web.default.svc.cluster.local", RecordType::AAAA);
        assert_eq!(no_data.metadata.response_code, ResponseCode::NoError);
        assert!(no_data.answers.is_empty());
        assert_eq!(no_data.authorities[0].record_type(), RecordType::SOA);
        let missing = reply("example.org.default.svc.cluster.local", RecordType::A);
        assert_eq!(missing.metadata.response_code, ResponseCode::NXDomain);
        assert_eq!(missing.authorities[0].record_type(), RecordType::SOA);
    }

    #[test]
    fn srv_answers_include_target_addresses() {
        let reply = reply("_http._tcp.web.default.svc.cluster.local", RecordType::SRV);
        let RData::SRV(srv) = &reply.answers[0].data else { panic!("{reply:?}") };
        assert_eq!((srv.port, srv.target.to_ascii().as_str()), (80, "web.default.svc.cluster.local."));
        assert_eq!(reply.additionals[0].data, RData::A(A::new(10, 43, 0, 7)));
    }

    #[test]
    fn srv_target_addresses_are_deduplicated() {
        let (name, mut zone) = ("_sql._tcp.db.default.svc.cluster.local", Zone::new("cluster.local"));
        for number in 0..10_000 {
            let target = format!("db-{number}.db.default.svc.cluster.local");
            zone.add(&target, Record::A(Ipv4Addr::from_bits(0x0a2a_0000 + number)));
            for port in [5432, 5433] {
                zone.add(name, Record::Srv { port, target: target.clone() });
            }
        }
        let QueryAction::Reply(reply) = answer(&query(name, RecordType::SRV), Some(&zone)) else { panic!() };
        assert_eq!((reply.answers.len(), reply.additionals.len()), (20_000, 10_000));
    }

    #[test]
    fn follows_internal_cnames_and_forwards_external_ones() {
        let inside = reply("alias.default.svc.cluster.local", RecordType::A);
        let kinds: Vec<_> = inside.answers.iter().map(Wire::record_type).collect();
        assert_eq!(kinds, [RecordType::CNAME, RecordType::A]);
        match answer(&query("out.default.svc.cluster.local", RecordType::A), Some(&zone())) {
            QueryAction::Chase(reply, target) => {
                assert_eq!(reply.answers.len(), 1);
                assert_eq!(target.to_ascii(), "example.org.");
            }
            other => panic!("{other:?}"),
        }
        assert_eq!(
            reply("loop.default.svc.cluster.local", RecordType::A).metadata.response_code,
            ResponseCode::ServFail
        );
    }

    #[test]
    fn resolves_ptr_and_pod_names() {
        let reverse = reply("7.0.43.10.in-addr.arpa", RecordType::PTR);
        assert_eq!(reverse.answers.len(), 1);
        let pod = reply("10-42-0-9.default.pod.cluster.local", RecordType::A);
        assert_eq!(pod.answers[0].data, RData::A(A::new(10, 42, 0, 9)));
        assert!(reply("10-42-0-9.default.pod.cluster.local", RecordType::AAAA).answers.is_empty());
        let version = reply("dns-version.cluster.local", RecordType::TXT);
        assert_eq!(version.answers.len(), 1);
    }

    #[test]
    fn forwards_external_names_and_refuses_other_opcodes() {
        assert!(matches!(answer(&query("example.org", RecordType::A), Some(&zone())), QueryAction::Forward));
        let mut odd = query("example.org", RecordType::A);
        odd.metadata.op_code = OpCode::Update;
        let QueryAction::Reply(refused) = answer(&odd, Some(&zone())) else { panic!() };
        assert_eq!(refused.metadata.response_code, ResponseCode::NotImp);
        let QueryAction::Reply(early) = answer(&query("example.org", RecordType::A), None) else { panic!() };
        assert_eq!(early.metadata.response_code, ResponseCode::ServFail);
    }

    #[test]
    fn truncates_responses_to_client_udp_size() {
        let plain = query("many.default.svc.cluster.local", RecordType::A);
        let bytes = encode_udp(reply("many.default.svc.cluster.local", RecordType::A), &plain).unwrap();
        assert!(bytes.len() <= 512, "{}", bytes.len());
        let cut = Message::from_vec(&bytes).unwrap();
        assert!(cut.metadata.truncation && cut.answers.len() > 20, "{}", cut.answers.len());
        let mut roomy = plain.clone();
        let mut edns = Edns::new();
        edns.set_max_payload(4096);
        roomy.edns = Some(edns);
        let QueryAction::Reply(full) = answer(&roomy, Some(&zone())) else { panic!() };
        let more = encode_udp(full, &roomy).unwrap();
        assert!(more.len() > 512 && more.len() <= 1232, "{}", more.len());
        assert!(Message::from_vec(&more).unwrap().edns.is_some());
        let small = query("web.default.svc.cluster.local", RecordType::A);
        let whole = encode_udp(reply("web.default.svc.cluster.local", RecordType::A), &small).unwrap();
        assert!(!Message::from_vec(&whole).unwrap().metadata.truncation);
    }
}
