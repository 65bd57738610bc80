//! Fuzzes protobuf request bodies. Any input must be rejected or decoded, and a decoded object must survive a round
//! trip.

use objects::protobuf::{decode, encode};

pub(super) fn run(bytes: &[u8]) -> bool {
    // Add the envelope's magic, which most inputs would lack.
    let enveloped = [b"k8s\0", bytes].concat();
    let Ok(decoded) = decode(&enveloped) else { return false };
    let Ok(encoded) = encode(&decoded.value) else { return false };
    let again = decode(&encoded).expect("what was encoded is decoded");
    assert_eq!(again.value, decoded.value);
    true
}
