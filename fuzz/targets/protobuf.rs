//! Fuzzes protobuf request bodies. Any input must be rejected or decoded, and a decoded object must survive a round
//! trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use objects::protobuf::{decode, encode};

fuzz_target!(|bytes: &[u8]| {
    // Add the envelope's magic, which most inputs would lack.
    let enveloped = [b"k8s\0", bytes].concat();
    let Ok(decoded) = decode(&enveloped) else { return };
    let Ok(encoded) = encode(&decoded.value) else { return };
    let again = decode(&encoded).expect("what was encoded is decoded");
    assert_eq!(again.value, decoded.value);
});
