//! Witnesses: Raft voters without an API server, keys or readable data.
//!
//! 1. The witness sends its member ID, address and a CSR to `POST /rk/v1/witness`, with the witness token.
//! 2. The server adds it as a learner, and returns its certificates ([`admission`]). The witness saves them
//!    ([`enrollment`]).
//! 3. The witness serves Raft requests ([`listener`]), catches up and promotes itself.
//!
//! The same request without an address renews the certificates of a witness that is still a member.

mod admission;
pub mod enrollment;
pub mod listener;

use crate::members::seal::Seal;
use crate::members::tokens::server_token_path;
use anyhow::Context;
use pki::leaf::SERVERS;
use pki::{Identity, JoinToken, files};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::Path;
use storage::{MemberId, WITNESS_PREFIX};

pub const PATH: &str = "/rk/v1/witness";
/// The only name in a witness's serving certificate, so that it cannot pose as an API server. No node can have it.
pub(crate) const TLS_NAME: &str = "_witness.rk";
/// A witness's user name is this prefix and its member name.
const USER_PREFIX: &str = "system:rk:";
pub(crate) const TOKEN_USER: &str = "witness";

#[derive(Debug, Serialize, Deserialize)]
struct WitnessRequest {
    /// The host name.
    name: String,
    id: MemberId,
    version: String,
    /// `None` only renews the certificates.
    address: Option<SocketAddr>,
    /// A CSR, PEM.
    request: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct WitnessResponse {
    cluster: u64,
    generation: u64,
    ca_cert: String,
    client_cert: String,
    serving_cert: String,
}

/// The identity of the witness with this member name. It is in the servers' group, but [`Identity::server_name`] does
/// not accept it.
fn identity(name: &str) -> Identity {
    Identity::new(&format!("{USER_PREFIX}{name}"), &[SERVERS])
}

/// The member name of an authenticated user, if it is a witness.
pub fn member_name<'a>(user: &'a str, groups: &[String]) -> Option<&'a str> {
    let name = user.strip_prefix(USER_PREFIX).filter(|name| name.starts_with(WITNESS_PREFIX));
    name.filter(|_| groups.iter().any(|group| group == SERVERS))
}

/// The secret of the witness token. It changes with the server token, and does not help to guess that token.
fn token_secret(server_token: &JoinToken, service_account_key: &str) -> anyhow::Result<String> {
    let key = Seal::new(service_account_key, b"rk: witness token")?;
    Ok(key.authenticate(server_token.secret().as_bytes()))
}

/// The witness token of the server with this data directory.
pub fn token(data_dir: &Path) -> anyhow::Result<String> {
    let path = server_token_path(data_dir);
    let server: JoinToken = files::read(&path)?.parse().with_context(|| format!("cannot read {}", path.display()))?;
    let secret = token_secret(&server, &files::read(&data_dir.join("server/tls/service-account.key"))?)?;
    Ok(format!("K10{}::{TOKEN_USER}:{secret}", server.ca_hash()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_witness_is_not_a_server() {
        let witness = identity("witness:w");
        assert_eq!((member_name(&witness.user, &witness.groups), witness.server_name()), (Some("witness:w"), None));
        assert_eq!(member_name(&witness.user, &[]), None);
        let server = Identity::server("w");
        assert_eq!(member_name(&server.user, &server.groups), None);
    }

    #[test]
    fn token_depends_on_the_server_token_and_the_key() {
        let keys = [pki::authority::signing_request().unwrap().0, pki::authority::signing_request().unwrap().0];
        let secret =
            |server: &str, key: usize| token_secret(&JoinToken::new(b"ca", "server", server), &keys[key]).unwrap();
        assert_eq!(secret("a", 0), secret("a", 0));
        assert!(secret("a", 0) != secret("b", 0) && secret("a", 0) != secret("a", 1));
    }
}
