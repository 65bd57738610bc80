//! Validates bootstrap tokens: the Secrets in kube-system that `rk token create` and `kubeadm token create` write. As
//! upstream, the type, ID, usage, expiration and groups must all be valid.

use super::server::JoinError;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use objects::secrets;
use sha2::{Digest, Sha256};

const TYPE: &str = "bootstrap.kubernetes.io/token";
const GROUPS: &str = "system:bootstrappers:";

/// Checks that the Secret is a currently valid token with this `id` and `secret`.
pub(super) fn check(stored: &Secret, id: &str, secret: &str, now: Timestamp) -> Result<(), JoinError> {
    let text = |key: &str| secrets::text(stored, key).unwrap_or_default();
    let right = text("token-secret");
    // An empty secret would let anyone join.
    let known = !right.is_empty() && Sha256::digest(right) == Sha256::digest(secret);
    let is_token = stored.type_.as_deref() == Some(TYPE) && stored.metadata.deletion_timestamp.is_none();
    if !known || !is_token || text("token-id") != id {
        return Err(JoinError::Token);
    }
    let expiration = text("expiration");
    if !expiration.is_empty() && expiration.parse::<Timestamp>().map_or(true, |at| at <= now) {
        return Err(JoinError::Expired(expiration.to_owned()));
    }
    let groups = text("auth-extra-groups");
    let well_named = groups.is_empty() || groups.split(',').all(is_group);
    if text("usage-bootstrap-authentication") == "true" && well_named { Ok(()) } else { Err(JoinError::Token) }
}

/// Whether this is a valid extra group for a bootstrap token.
fn is_group(name: &str) -> bool {
    let rest = name.strip_prefix(GROUPS).unwrap_or_default();
    let fits = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b':' | b'-');
    (1..=256).contains(&rest.len())
        && rest.bytes().all(fits)
        && rest.ends_with(|last: char| last.is_ascii_alphanumeric())
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;
    use std::collections::BTreeMap;

    const RIGHT: [(&str, &str); 4] = [
        ("token-id", "abcdef"),
        ("token-secret", "0123456789abcdef"),
        ("expiration", "2026-06-01T00:00:00Z"),
        ("usage-bootstrap-authentication", "true"),
    ];

    fn secret(kind: &str, changed: &[(&str, &str)]) -> Secret {
        let data = RIGHT.iter().chain(changed).map(|(key, value)| (str::to_owned(key), ByteString((*value).into())));
        let data = data.collect::<BTreeMap<_, _>>();
        Secret { type_: Some(kind.to_owned()), data: Some(data), ..Secret::default() }
    }

    fn lets_in(stored: &Secret) -> Result<(), String> {
        let now = "2026-05-31T00:00:00Z".parse().unwrap();
        check(stored, "abcdef", "0123456789abcdef", now).map_err(|refusal| refusal.to_string())
    }

    #[test]
    fn rejects_a_secret_that_is_not_a_valid_token() {
        assert_eq!(lets_in(&secret(TYPE, &[])), Ok(()));
        assert_eq!(lets_in(&secret(TYPE, &[("auth-extra-groups", "system:bootstrappers:kubeadm:x")])), Ok(()));
        let others = [
            secret("Opaque", &[]),
            secret(TYPE, &[("token-id", "ghijkl")]),
            secret(TYPE, &[("token-secret", "other")]),
            secret(TYPE, &[("usage-bootstrap-authentication", "false")]),
            secret(TYPE, &[("auth-extra-groups", "system:masters")]),
        ];
        for other in others {
            assert!(lets_in(&other).unwrap_err().contains("is not valid for this cluster"), "{other:?}");
        }
        let empty = secret(TYPE, &[("token-secret", "")]);
        assert!(check(&empty, "abcdef", "", Timestamp::UNIX_EPOCH).is_err());
    }

    #[test]
    fn checks_the_token_expiration() {
        for end in ["2026-05-30T00:00:00Z", "soon"] {
            assert!(lets_in(&secret(TYPE, &[("expiration", end)])).unwrap_err().contains("expired at"), "{end}");
        }
        assert_eq!(lets_in(&secret(TYPE, &[("expiration", "")])), Ok(()), "upstream's tokens may have none");
    }
}
