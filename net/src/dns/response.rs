//! Parses upstream responses. A forwarder must pass on records that it does not understand (RFC 3597), but
//! [`Message::from_vec`] rejects the whole message for one such record.

use hickory_proto::op::{Header, Message, ResponseCode};
use hickory_proto::rr::rdata::NULL;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::{BinDecodable as _, BinDecoder};

/// Parses the response without its OPT record. `None` if the header or the question is malformed. If the records are
/// incomplete or malformed, the result has no records and is marked as truncated.
pub(super) fn parse(bytes: &[u8]) -> Option<Message> {
    let mut decoder = BinDecoder::new(bytes);
    let Header { metadata, counts } = Header::read(&mut decoder).ok()?;
    let mut message = Message::new(metadata.id, metadata.message_type, metadata.op_code);
    message.metadata = metadata;
    message.queries = Message::read_queries(&mut decoder, usize::from(counts.queries)).ok()?;
    let mut section = |count| read_section(&mut decoder, count, &mut message.metadata.response_code);
    let mut sections = || Some((section(counts.answers)?, section(counts.authorities)?, section(counts.additionals)?));
    match sections() {
        Some(records) => (message.answers, message.authorities, message.additionals) = records,
        None => message.metadata.truncation = true,
    }
    Some(message)
}

/// Reads `count` records. An OPT record extends `code`.
fn read_section(decoder: &mut BinDecoder<'_>, count: u16, code: &mut ResponseCode) -> Option<Vec<Record>> {
    let mut records = Vec::new();
    for _ in 0..count {
        let start = u16::try_from(decoder.index()).ok()?;
        let name = Name::read(decoder).ok()?;
        let kind = RecordType::from(decoder.read_u16().ok()?.unverified());
        let _class = decoder.read_u16().ok()?;
        let ttl = decoder.read_u32().ok()?.unverified();
        let length = decoder.read_u16().ok()?.unverified();
        let data = decoder.read_slice(usize::from(length)).ok()?.unverified();
        if kind == RecordType::OPT {
            *code = ResponseCode::from(ttl.to_be_bytes()[0], code.low());
            continue;
        }
        records.push(match Record::<RData>::read(&mut BinDecoder::clone(decoder, start)) {
            Ok(record) if length > 0 || !must_be_parsed(kind) => record,
            Err(_) if length > 0 && !must_be_parsed(kind) => {
                Record::from_rdata(name, ttl, RData::Unknown { code: kind, rdata: NULL::with(data.to_vec()) })
            }
            _ => return None,
        });
    }
    Some(records)
}

/// Addresses have a fixed size. The other types may contain compression pointers, which are invalid in a new message.
fn must_be_parsed(kind: RecordType) -> bool {
    use RecordType::{A, AAAA, CNAME, MX, NS, PTR, SOA, SRV};
    matches!(kind, A | AAAA | CNAME | MX | NS | PTR | SOA | SRV)
}
