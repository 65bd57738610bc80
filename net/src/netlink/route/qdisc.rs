//! Limits an interface's egress rate with the token bucket filter (`tbf`) qdisc.

use std::io;

use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};
use rtnetlink::packet_core::DefaultNla;

use super::{REPLACE, RouteSocket};
use crate::netlink::Result;

/// From linux/pkt_sched.h and linux/pkt_cls.h.
const PARAMETERS: u16 = 1;
const RATE: u16 = 4;
const BURST: u16 = 6;
const ETHERNET: u8 = 1;

/// The size of one segmentation offload packet.
const MIN_BURST_BYTES: u64 = 64 << 10;

impl RouteSocket {
    /// Limits the interface to `rate` bits per second, replacing any earlier limit.
    pub(crate) async fn set_rate_limit(&self, index: u32, rate: u64) -> Result<()> {
        let index = i32::try_from(index).map_err(io::Error::other)?;
        self.execute(Message::NewQueueDiscipline(message(index, rate / 8)), REPLACE).await
    }
}

/// `rate` is in bytes per second.
fn message(index: i32, rate: u64) -> TcMessage {
    // The burst is ten milliseconds of traffic.
    let burst = u32::try_from((rate / 100).max(MIN_BURST_BYTES)).unwrap_or(u32::MAX);
    let options = [
        (PARAMETERS, parameters(rate, burst)),
        (RATE, rate.to_ne_bytes().to_vec()),
        (BURST, burst.to_ne_bytes().to_vec()),
    ];
    let options = options.map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value)));
    let mut message = TcMessage::with_index(index);
    message.header.parent = TcHandle::ROOT;
    message.attributes = vec![TcAttribute::Kind("tbf".to_owned()), TcAttribute::Options(options.into())];
    message
}

/// Encodes a `struct tc_tbf_qopt`: the rate, no peak rate, and the queue limit.
fn parameters(rate: u64, burst: u32) -> Vec<u8> {
    let rate = u32::try_from(rate).unwrap_or(u32::MAX).to_ne_bytes();
    let waiting = burst.saturating_mul(2).to_ne_bytes();
    [&[0, ETHERNET, 0, 0, 0, 0, 0, 0][..], &rate, &[0_u8; 12], &waiting, &[0_u8; 8]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodes_tbf_options() {
        let told = parameters(125_000, 65_536);
        assert_eq!(told.len(), 36);
        assert_eq!(told[8..12], 125_000_u32.to_ne_bytes());
        assert_eq!(told[24..28], 131_072_u32.to_ne_bytes());
        assert_eq!(parameters(u64::MAX, u32::MAX)[8..12], [255; 4]);
    }
}
