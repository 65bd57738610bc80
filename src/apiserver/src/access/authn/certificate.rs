//! Identity from a client certificate that the TLS handshake has verified: CN is the user and each O is a group. As
//! upstream, the leaf's fingerprint goes into `extra`. Called once per connection.
//!
//! An expired certificate of a node or a witness identifies it but grants no permissions. It can only be used to
//! request a new certificate.

use jiff::Timestamp;
use ring::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::User;

/// The user name prefix for an expired node certificate; the node name follows. This user is in no group, not even
/// `system:authenticated`.
pub const EXPIRED_NODE: &str = "system:rk:expired-node:";

/// The same for the witness. Its whole user name follows.
#[doc(hidden)]
pub const EXPIRED_WITNESS: &str = "system:rk:expired-witness:";

/// The user name for an expired certificate. `None` if it is not accepted at all.
pub(super) fn expired_user(name: &str, groups: &[String]) -> Option<String> {
    let identity = pki::Identity { user: name.to_owned(), groups: groups.to_vec() };
    let is_witness = identity.server_name().is_none() && groups.iter().any(|group| group == pki::leaf::SERVERS);
    identity
        .node_name()
        .map(|node| [EXPIRED_NODE, node].concat())
        .or(is_witness.then(|| [EXPIRED_WITNESS, name].concat()))
}

/// The number of seconds until the leaf certificate expires.
pub(crate) fn seconds_until_expiry(leaf: &CertificateDer<'_>, now: Timestamp) -> Option<f64> {
    let (_, parsed) = X509Certificate::from_der(leaf).ok()?;
    let left = parsed.validity().not_after.timestamp().saturating_sub(now.as_second()).max(0);
    Some(u32::try_from(left).unwrap_or(u32::MAX).into())
}

/// The user that a verified leaf certificate names; `None` if it has no common name.
pub(crate) fn user_of(leaf: &CertificateDer<'_>, now: Timestamp) -> Option<User> {
    let (_, parsed) = X509Certificate::from_der(leaf).ok()?;
    let subject = parsed.subject();
    let name = subject.iter_common_name().next()?.as_str().ok()?.to_owned();
    if name.is_empty() {
        return None;
    }
    let groups: Vec<String> = subject.iter_organization().filter_map(|o| o.as_str().ok()).map(str::to_owned).collect();
    let mut user = User::new(name, groups);
    if parsed.validity().not_after.timestamp() < now.as_second() {
        user = User { name: expired_user(&user.name, &user.groups)?, ..User::default() };
    }
    let id: String = digest(&SHA256, leaf).as_ref().iter().map(|byte| format!("{byte:02x}")).collect();
    user.extra.insert("authentication.kubernetes.io/credential-id".into(), vec![format!("X509SHA256={id}")]);
    Some(user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_node_or_a_witness_is_identified_by_an_expired_certificate() {
        let user = |name: &str, group: &str| expired_user(name, &[group.to_owned()]);
        assert_eq!(user("system:node:a", "system:nodes").as_deref(), Some("system:rk:expired-node:a"));
        assert_eq!(user("witness", pki::leaf::SERVERS).as_deref(), Some("system:rk:expired-witness:witness"));
        assert_eq!([user("system:rk:server:a", pki::leaf::SERVERS), user("admin", "system:masters")], [None, None]);
    }
}
