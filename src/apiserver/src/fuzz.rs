//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

use std::time::Duration;

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::access::authn::oidc::jws::{Algorithm, Jws, KeySet};
use crate::support::path::{self, Target};
use crate::support::query::Query;

/// Parses a request's path and query. The name and namespace of a valid path must each be one path segment.
pub fn request_target(text: &str) -> bool {
    let (path, query) = text.split_once('?').unwrap_or((text, ""));
    check_query(query);
    let (_, proxied) = path::proxy_path(path);
    assert!(proxied.is_empty() || proxied.starts_with('/'));
    if path::is_unambiguous(path) {
        assert!(!path.contains("//") && !path.split('/').any(|segment| matches!(segment, "." | "..")));
    }
    let Target::Resource(at) = path::parse(path) else { return false };
    assert!(at.group_version.starts_with(at.group()) && at.group_version.ends_with(at.version()));
    let is_segment = |name: &str| !name.contains(['/', '%']) && !matches!(name, "." | "..");
    assert!(at.malformed || (is_segment(&at.name) && is_segment(at.scope()) && !at.resource.is_empty()));
    !at.malformed
}

fn check_query(text: &str) {
    // No other parameter may hide or change the last one.
    let query = Query::parse(Some(&format!("{text}&last={}", utf8_percent_encode(text, NON_ALPHANUMERIC))));
    assert_eq!(query.all("last").last(), Some(text));
    if let Ok(timeout) = query.timeout() {
        assert!(!timeout.is_zero() && timeout <= Duration::from_secs(60));
    }
    assert_eq!(query.integer("limit").ok().flatten(), query.get("limit").and_then(|limit| limit.parse::<i64>().ok()));
}

/// Parses a key set and a token, of which `parts` are the header, the payload and the signature. They are used as they
/// are, and in Base64. A fuzzer cannot sign, so no token may be verified.
pub fn oidc_token(keys: &[u8], parts: [&[u8]; 3]) -> bool {
    let keys = KeySet::parse(keys);
    let reaches_verification = |token: &str| {
        let Ok(token) = Jws::parse(token) else { return false };
        let (Ok(keys), Ok(algorithm)) = (&keys, token.algorithm(&Algorithm::ALL)) else { return false };
        assert!(keys.verify(&token, algorithm).is_err());
        true
    };
    reaches_verification(&parts.map(String::from_utf8_lossy).join("."))
        || reaches_verification(&parts.map(|part| URL_SAFE_NO_PAD.encode(part)).join("."))
}
