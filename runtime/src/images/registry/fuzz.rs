//! The fuzz harness for a registry's `WWW-Authenticate` header.

use super::auth::Challenge;

/// White space around a challenge must not change it.
pub fn registry_challenge(text: &str) -> bool {
    let challenge = Challenge::parse(text);
    assert_eq!(Challenge::parse(&format!(" {text} ")), challenge);
    challenge.is_some()
}
