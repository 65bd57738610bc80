//! Lists and deletes conntrack entries. Constants are from linux/netfilter/nfnetlink_conntrack.h.

use std::net::IpAddr;

use super::Result;
use super::attributes::{self, Attributes};
use super::socket::{ACK, LIST, Request, Socket};

const GET: u16 = 0x101;
const DELETE: u16 = 0x102;

const ORIGINAL: u16 = 1;
const REPLY: u16 = 2;
const STATUS: u16 = 3;
const ID: u16 = 12;
const ZONE: u16 = 18;
const FILTER: u16 = 25;
const STATUS_MASK: u16 = 26;

/// The status bit of a flow that has had a reply.
const SEEN_REPLY: u32 = 1 << 1;

/// Selects flows in the kernel, so that the others are not copied. Kernels before 5.15 may return further flows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlowFilter {
    /// The IP protocol's number.
    Protocol(u8),
    Unanswered,
}

impl FlowFilter {
    fn attributes(self) -> Attributes {
        /// The filter flag for the protocol number, which the kernel reads in native byte order.
        const BY_PROTOCOL: u32 = 1 << 3;
        match self {
            Self::Protocol(number) => {
                let tuple = Attributes::new().nest(2, &Attributes::new().bytes(1, &[number]));
                let flags = Attributes::new().bytes(1, &BY_PROTOCOL.to_ne_bytes());
                Attributes::new().nest(ORIGINAL, &tuple).nest(FILTER, &flags)
            }
            Self::Unanswered => Attributes::new().number(STATUS, 0).number(STATUS_MASK, SEEN_REPLY),
        }
    }
}

/// One direction of a flow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FlowTuple {
    pub(crate) from: (IpAddr, u16),
    pub(crate) to: (IpAddr, u16),
}

/// A flow between two ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Flow {
    /// The IP protocol's number.
    pub(crate) protocol: u8,
    /// The original direction, as the client sent it. `reply` is the reverse direction.
    pub(crate) original: FlowTuple,
    pub(crate) reply: FlowTuple,
    pub(crate) has_seen_reply: bool,
    /// The address family and the attributes that identify the entry to the kernel.
    pub(crate) name: (u8, Attributes),
}

impl Flow {
    /// `None` for a flow without ports.
    fn read(body: &[u8]) -> Option<Self> {
        let ([family, ..], all) = body.split_first_chunk::<4>()?;
        let (protocol, original) = parse_tuple(attributes::find(all, ORIGINAL)?)?;
        let (_, reply) = parse_tuple(attributes::find(all, REPLY)?)?;
        let name = attributes::read(all).filter(|(kind, _)| matches!(*kind, ORIGINAL | ID | ZONE));
        let name = name.fold(Attributes::new(), |name, (kind, value)| name.bytes(kind, value));
        let status = attributes::number(all, STATUS).unwrap_or_default();
        Some(Self { protocol, original, reply, has_seen_reply: status & SEEN_REPLY != 0, name: (*family, name) })
    }
}

/// Parses a conntrack tuple into its protocol, source and destination.
fn parse_tuple(tuple: &[u8]) -> Option<(u8, FlowTuple)> {
    let (addresses, protocol) = (attributes::find(tuple, 1)?, attributes::find(tuple, 2)?);
    let ip = |v4, v6| {
        let short = attributes::find(addresses, v4).and_then(|ip| Some(IpAddr::from(*ip.first_chunk::<4>()?)));
        short.or_else(|| Some(IpAddr::from(*attributes::find(addresses, v6)?.first_chunk::<16>()?)))
    };
    let port = |kind| Some(u16::from_be_bytes(*attributes::find(protocol, kind)?.first_chunk()?));
    let way = FlowTuple { from: (ip(1, 3)?, port(2)?), to: (ip(2, 4)?, port(3)?) };
    Some((*attributes::find(protocol, 1)?.first()?, way))
}

/// A connection to a network namespace's conntrack table.
pub(crate) struct Conntrack(Socket);

impl Conntrack {
    /// Opens a socket in the calling thread's network namespace.
    pub(crate) fn open() -> Result<Self> {
        Socket::open().map(Self)
    }

    /// Lists a family's flows that match both `filter` and `is_wanted`.
    pub(crate) async fn flows(
        &self,
        is_ipv6: bool,
        filter: FlowFilter,
        is_wanted: impl Fn(&Flow) -> bool + Send + 'static,
    ) -> Result<Vec<Flow>> {
        let mut request = Request::default();
        let family = if is_ipv6 { 10 } else { 2 };
        request.push(GET, LIST, (family, 0), &filter.attributes());
        self.0.request(request, move |body| Flow::read(body).filter(|flow| is_wanted(flow))).await
    }

    pub(crate) async fn delete(&self, flow: &Flow) -> Result<()> {
        let (mut request, (family, name)) = (Request::default(), &flow.name);
        request.push(DELETE, ACK, (*family, 0), name);
        self.0.request(request, |_| None::<()>).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tuple(from: ([u8; 4], u16), to: ([u8; 4], u16)) -> Attributes {
        let port = |port: u16| port.to_be_bytes();
        let addresses = Attributes::new().bytes(1, &from.0).bytes(2, &to.0);
        let ports = Attributes::new().bytes(1, &[17]).bytes(2, &port(from.1)).bytes(3, &port(to.1));
        Attributes::new().nest(1, &addresses).nest(2, &ports)
    }

    #[test]
    fn parses_flow_with_attributes_for_deletion() {
        let (client, service, pod) = (([10, 42, 0, 2], 40000), ([10, 43, 0, 10], 53), ([10, 42, 0, 3], 5353));
        let original = tuple(client, service);
        let all = Attributes::new().nest(ORIGINAL, &original).nest(REPLY, &tuple(pod, client));
        let all = all.number(STATUS, 0x18a).number(ID, 7);
        let body = [&[2, 0, 0, 0], all.encoded().unwrap()].concat();
        let flow = Flow::read(&body).unwrap();
        assert_eq!((flow.protocol, flow.has_seen_reply), (17, true));
        assert_eq!((flow.original.to, flow.reply.from), ((service.0.into(), 53), (pod.0.into(), 5353)));
        let name = Attributes::new().bytes(ORIGINAL, original.encoded().unwrap()).number(ID, 7);
        assert_eq!(flow.name, (2, name));
    }

    #[test]
    fn filters_encode_protocol_and_status() {
        let by_protocol = FlowFilter::Protocol(17).attributes();
        let path = |kinds: &[u16]| {
            kinds.iter().try_fold(by_protocol.encoded()?, |all, kind| attributes::find(all, *kind)).map(<[u8]>::to_vec)
        };
        assert_eq!(path(&[ORIGINAL, 2, 1]), Some(vec![17]));
        assert_eq!(path(&[FILTER, 1]), Some(8_u32.to_ne_bytes().to_vec()));
        let unanswered = FlowFilter::Unanswered.attributes();
        let numbers = [STATUS, STATUS_MASK].map(|kind| attributes::number(unanswered.encoded().unwrap(), kind));
        assert_eq!(numbers, [Some(0), Some(2)]);
    }
}
