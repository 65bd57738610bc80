//! Reads values from Secrets.

use k8s_openapi::api::core::v1::Secret;

/// The Secret's value for `key`, if it exists and is valid UTF-8.
pub fn text<'s>(secret: &'s Secret, key: &str) -> Option<&'s str> {
    std::str::from_utf8(&secret.data.as_ref()?.get(key)?.0).ok()
}
