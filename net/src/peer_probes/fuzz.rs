//! The fuzz harness for probes between nodes.

use ring::hmac;

use super::message::Message;

/// The input must not pass as an authenticated message. With a valid tag, it must survive a round trip.
pub fn peer_probe(input: &[u8]) -> bool {
    let key = hmac::Key::new(hmac::HMAC_SHA256, b"key");
    let decode = |packet: &[u8]| Message::decode(packet, |_| Some(&key));
    assert_eq!(decode(input), None);
    let tag = hmac::sign(&key, input);
    let Some(message) = decode(&[input, tag.as_ref()].concat()) else { return false };
    assert_eq!(decode(&message.encode(&key)), Some(message));
    true
}
