//! The fuzz harness for the responses of upstream DNS servers.

use hickory_proto::op::Message;

use super::response;

/// A response that the library accepts must be accepted with the same question. Clients must be able to read the
/// question of the forwarded response.
pub fn upstream_response(input: &[u8]) -> bool {
    let parsed = response::parse(input);
    if let Ok(strict) = Message::from_vec(input) {
        assert_eq!(parsed.as_ref().map(|message| &message.queries), Some(&strict.queries));
    }
    let Some(message) = parsed else { return false };
    if let Ok(forwarded) = message.to_vec() {
        assert_eq!(response::parse(&forwarded).expect("parse the forwarded response").queries, message.queries);
    }
    !message.metadata.truncation
}
