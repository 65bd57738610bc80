//! The outbound dialer, for registries, S3 buckets, identity providers, webhooks and remote servers. Unrelated to
//! NetworkPolicy egress.
//!
//! [`Proxies`] selects a proxy (`HTTPS_PROXY` and related variables), [`Route`] opens the connection, [`resolve`]
//! resolves names without the C library, and [`connect_first`] tries several addresses in parallel. Callers set up TLS
//! themselves, with [`system_roots()`] and [`tls::Verifier`]. [`websocket`] implements WebSocket connections. This
//! crate depends on no other rk crate.
//!
//! A host that a tenant chose must be dialled with [`Route::dial`] or resolved with [`AddressPolicy::resolve`].
//!
//! Proxy credentials never appear in errors or in printable types.
#![forbid(unsafe_code)]

mod address_policy;
#[doc(hidden)]
pub mod backoff;
mod compat;
mod connection;
mod happy_eyeballs;
mod hosts;
pub mod http1;
mod no_proxy;
#[doc(hidden)]
pub mod pipe;
mod proxy;
#[doc(hidden)]
pub mod relay;
mod resolve;
mod route;
mod special_addresses;
mod system_roots;
pub mod tls;
mod tunnel;
pub mod websocket;

pub use address_policy::{AddressPolicy, DialError};
#[allow(deprecated)]
pub use compat::AnyServer;
pub use compat::*;
pub use connection::OutboundStream;
pub use happy_eyeballs::connect_first;
pub use no_proxy::exempt;
pub use proxy::Proxies;
pub use resolve::{ResolveError, resolve};
pub use route::Route;
pub use special_addresses::is_special;
pub use system_roots::system_roots;

/// A connection error. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{variable} {reason}")]
    Setting { variable: &'static str, reason: String },
    #[error("proxy {proxy}: {reason}")]
    Proxy { proxy: String, reason: String },
    #[error("proxy {proxy} responded with status {status} to CONNECT {target}{}", hint(*status))]
    Refused { proxy: String, target: String, status: u16 },
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

fn hint(status: u16) -> &'static str {
    match status {
        407 => {
            ": the proxy user and password are missing or wrong; set them in the proxy URL \
             (http://USER:PASSWORD@HOST:PORT)"
        }
        403 => ": the proxy does not allow connections to this host",
        _ => "",
    }
}

impl From<Error> for std::io::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Io(error) => error,
            other => Self::other(other),
        }
    }
}
