//! The transport between members, which carries opaque bytes. The executable implements it; the store knows nothing
//! about TLS or HTTP.

use std::fmt::Debug;
use std::future::Future;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;

use crate::member_types::{Member, MemberId};

/// Largest request that a transport must carry, in bytes.
pub const MAX_RPC_BYTES: usize = 16 << 20;

/// Why a request got no response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransportError {
    /// The request was not sent: there is no connection, or it was refused.
    #[error("the Raft member cannot be reached")]
    Unreachable,
    /// The peer may have executed the request.
    #[error("no response was received from the Raft member")]
    Lost,
}

pub type Answer<'a> = Pin<Box<dyn Future<Output = Result<Bytes, TransportError>> + Send + 'a>>;

/// Sends requests to other members. The caller drops the future on timeout.
///
/// The receiver passes each request to [`Store::handle`](crate::Store::handle) at most once and returns its response.
/// Requests may be reordered.
pub trait Transport: Debug + Send + Sync + 'static {
    /// `limit` is how long the caller will wait.
    fn call<'a>(&'a self, id: MemberId, to: &'a Member, request: Bytes, limit: Duration) -> Answer<'a>;

    /// Encrypts and authenticates a log entry for a [witness](crate::WITNESS_PREFIX), with a key that all other members
    /// share. If this returns `None`, the entry is not sent.
    fn encrypt(&self, _entry: &[u8]) -> Option<Vec<u8>> {
        None
    }

    /// Reverses [`Transport::encrypt`]. Returns `None` if the entry is not authentic.
    fn decrypt(&self, _encrypted: &[u8]) -> Option<Vec<u8>> {
        None
    }
}

/// The sender of a request, as authenticated by the transport.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerIdentity {
    /// The member's name, or `None` if the transport does not authenticate names.
    pub name: Option<String>,
}

impl PeerIdentity {
    pub(crate) fn is_witness(&self) -> bool {
        self.name.as_ref().is_some_and(|name| name.starts_with(crate::WITNESS_PREFIX))
    }
}
