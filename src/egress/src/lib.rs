//! Connections that leave the cluster: to registries, buckets, identity providers, webhooks, and to servers far away.
//!
//! [`Proxies`] says whether a host is called by way of a proxy (`HTTPS_PROXY` and its siblings), [`Route`] opens the
//! connection, [`resolve`] finds the addresses of a name without the C library, and [`first`] calls several of them at once.
//! [`tls`] verifies server certificates, [`http1`] sends requests, and [`websocket`] exchanges messages after an upgrade.
//! Every crate may use this one, and it depends on no other crate of the workspace.
//!
//! What a proxy is shown to let us pass is in no message, and in nothing that can be printed.
#![forbid(unsafe_code)]

mod authorities;
mod compat;
mod exempt;
mod first;
mod hosts;
pub mod http1;
mod line;
mod proxy;
mod resolve;
mod route;
mod special;
pub mod tls;
mod tunnel;
pub mod websocket;

pub use authorities::authorities;
#[allow(deprecated)]
pub use compat::AnyServer;
pub use exempt::exempt;
pub use first::first;
pub use line::Line;
pub use proxy::Proxies;
pub use resolve::{ResolveError, resolve};
pub use route::Route;
pub use special::is_special;

/// Why there is no connection. Each message is whole: there is no further cause to ask for.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{variable} {reason}")]
    Setting { variable: &'static str, reason: String },
    #[error("proxy {proxy}: {reason}")]
    Proxy { proxy: String, reason: String },
    #[error("proxy {proxy} answered {status} when asked for {target}{}", hint(*status))]
    Refused { proxy: String, target: String, status: u16 },
    #[error(transparent)]
    Io(#[from] std::io::Error),
}

fn hint(status: u16) -> &'static str {
    match status {
        407 => ": it wants a user and a password, or others; they stand before the host in the proxy's URL",
        403 => ": it does not let this host be called",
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
