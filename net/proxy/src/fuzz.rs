//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

pub use crate::backend_http1::fuzz::backend_response;
pub use crate::data_frames::fuzz::data_frames;
pub use crate::path::fuzz::{request_host, request_path};
pub use crate::patterns::fuzz::pattern_prefix;
pub use crate::target_encoding::fuzz::{http1_targets, http2_targets};
use crate::{htpasswd, proxy_protocol};

/// The parser must read exactly the PROXY protocol header: a byte less is incomplete, and nothing after it matters.
pub async fn proxy_header(input: &[u8]) -> bool {
    let mut rest = input;
    let Ok(address) = proxy_protocol::read(&mut rest).await else { return false };
    let mut header = &input[..input.len() - rest.len()];
    let mut incomplete = &header[..header.len() - 1];
    assert!(proxy_protocol::read(&mut incomplete).await.is_err());
    assert_eq!(proxy_protocol::read(&mut header).await.expect("read the header alone"), address);
    true
}

/// Only a supported hash may accept a password, and credentials must survive a round trip.
pub fn password(hash: &str, password: &str) -> bool {
    let header = format!("Basic {}", BASE64_STANDARD.encode(format!("user:{password}")));
    assert_eq!(htpasswd::parse_credentials(&header), Some(("user".to_owned(), password.to_owned())));
    assert!(htpasswd::parse_credentials(password).is_none_or(|(user, _)| !user.contains(':')));
    let is_supported = htpasswd::is_supported_password_hash(hash);
    // bcrypt and SHA crypt are slow on purpose, and libraries implement them.
    if ["$2", "$5", "$6"].iter().any(|prefix| hash.starts_with(prefix)) && is_supported {
        return true;
    }
    let is_verified = htpasswd::verify_password(hash, password.as_bytes());
    assert!(is_supported || !is_verified);
    is_verified
}
