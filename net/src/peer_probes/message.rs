//! The wire format of probes, and their authentication. No I/O.
//!
//! ```text
//! kind (1) | sender (16) | session (8) | timestamp (8) | body (16) | HMAC-SHA256 of the preceding bytes (32)
//! ```
//!
//! Each pair of nodes has its own HMAC key, so a node cannot send a message in the name of another node.

use ring::{digest, hmac};

const SIGNED_LENGTH: usize = 49;
pub(super) const LENGTH: usize = SIGNED_LENGTH + 32;

const PING: u8 = 1;
const ACK: u8 = 2;
const SUSPECT: u8 = 3;
const SUSPECT_ALL: u8 = 4;

/// A hash of the node name. It is also the node's position on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeId(pub(super) u128);

impl NodeId {
    pub(super) fn from_name(name: &str) -> Self {
        let hash = digest::digest(&digest::SHA256, name.as_bytes());
        Self(hash.as_ref().first_chunk().copied().map_or(0, u128::from_be_bytes))
    }
}

/// Identifies one message of a node. It never repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Nonce {
    /// A random number that changes when the sender restarts.
    pub(super) session: u64,
    /// Microseconds since the session began. It increases with every message.
    pub(super) timestamp: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Body {
    Ping,
    /// The response to the ping with this nonce.
    Ack(Nonce),
    Hint(Hint),
}

/// A request to probe other nodes now.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Hint {
    Suspect(NodeId),
    /// All successors of the sender are suspect, so further nodes may have lost all their monitors.
    SuspectAll,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) sender: NodeId,
    pub(super) nonce: Nonce,
    pub(super) body: Body,
}

impl Nonce {
    fn to_bits(self) -> u128 {
        (u128::from(self.session) << 64) | u128::from(self.timestamp)
    }

    fn from_bits(bits: u128) -> Option<Self> {
        let (session, timestamp) = (bits >> 64, bits & u128::from(u64::MAX));
        Some(Self { session: session.try_into().ok()?, timestamp: timestamp.try_into().ok()? })
    }
}

impl Message {
    pub(super) fn encode(&self, key: &hmac::Key) -> Vec<u8> {
        let (kind, body) = match self.body {
            Body::Ping => (PING, 0),
            Body::Ack(ping) => (ACK, ping.to_bits()),
            Body::Hint(Hint::Suspect(node)) => (SUSPECT, node.0),
            Body::Hint(Hint::SuspectAll) => (SUSPECT_ALL, 0),
        };
        let mut packet = Vec::with_capacity(LENGTH);
        packet.push(kind);
        packet.extend([self.sender.0, self.nonce.to_bits(), body].into_iter().flat_map(u128::to_be_bytes));
        let tag = hmac::sign(key, &packet);
        packet.extend_from_slice(tag.as_ref());
        packet
    }

    /// Returns `None` unless the packet is well formed and was authenticated with the key of its sender.
    pub(super) fn decode<'k>(packet: &[u8], key_of: impl FnOnce(NodeId) -> Option<&'k hmac::Key>) -> Option<Self> {
        let (signed, tag) = packet.split_at_checked(SIGNED_LENGTH)?;
        let field = |index: usize| signed.get(1 + 16 * index..)?.first_chunk().copied().map(u128::from_be_bytes);
        let sender = NodeId(field(0)?);
        hmac::verify(key_of(sender)?, signed, tag).ok()?;
        let body = match *signed.first()? {
            PING => Body::Ping,
            ACK => Body::Ack(Nonce::from_bits(field(2)?)?),
            SUSPECT => Body::Hint(Hint::Suspect(NodeId(field(2)?))),
            SUSPECT_ALL => Body::Hint(Hint::SuspectAll),
            _ => return None,
        };
        Some(Self { sender, nonce: Nonce::from_bits(field(1)?)?, body })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONCE: Nonce = Nonce { session: u64::MAX - 1, timestamp: 7 };

    fn key(byte: u8) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &[byte; 32])
    }

    #[test]
    fn every_kind_round_trips() {
        let (key, suspect) = (key(1), Hint::Suspect(NodeId::from_name("b")));
        for body in [Body::Ping, Body::Ack(NONCE), Body::Hint(suspect), Body::Hint(Hint::SuspectAll)] {
            let message = Message { sender: NodeId::from_name("a"), nonce: NONCE, body };
            let packet = message.encode(&key);
            assert_eq!(packet.len(), LENGTH);
            assert_eq!(Message::decode(&packet, |_| Some(&key)), Some(message));
        }
    }

    #[test]
    fn rejects_changed_truncated_and_foreign_packets() {
        let (key, other) = (key(1), key(2));
        let packet = Message { sender: NodeId::from_name("a"), nonce: NONCE, body: Body::Ping }.encode(&key);
        for index in 0..LENGTH {
            let mut changed = packet.clone();
            changed[index] ^= 1;
            assert_eq!(Message::decode(&changed, |_| Some(&key)), None, "byte {index}");
            assert_eq!(Message::decode(&packet[..index], |_| Some(&key)), None, "length {index}");
        }
        assert_eq!(Message::decode(&[&packet[..], &[0]].concat(), |_| Some(&key)), None);
        assert_eq!(Message::decode(&packet, |_| Some(&other)), None);
        assert_eq!(Message::decode(&packet, |_| None), None);
    }
}
