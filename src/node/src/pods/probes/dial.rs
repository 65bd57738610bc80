//! TCP connections for probes and hooks, to an address or a host name. Errors use Go's wording, because people search
//! for those texts.

use std::io::{Error, ErrorKind};
use std::net::{IpAddr, SocketAddr};

use egress::{AddressPolicy, ResolveError};
use tokio::net::TcpStream;

#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error("{}", describe(*to, source))]
    Connect { to: SocketAddr, source: Error },
    #[error("dial tcp: lookup {host}: no such host")]
    Lookup { host: String, source: Box<ResolveError> },
    #[error("dial tcp: lookup {0}: no addresses")]
    NoAddress(String),
    #[error("dial tcp: {0}; to connect to the pod itself, remove `host` from the probe or hook")]
    Forbidden(Box<egress::DialError>),
}

/// Connects to the first reachable address of `host`, or else to the fallback address. An error is that of the primary
/// addresses.
pub(super) async fn connect(
    host: &str,
    policy: AddressPolicy,
    fallback: Option<IpAddr>,
    port: u16,
) -> Result<TcpStream, DialError> {
    let name = if host == "localhost" { "127.0.0.1" } else { host };
    // Resolve every time, because the target and the host's resolvers may change.
    let addresses = policy.resolve(name).await.map_err(|error| match error {
        egress::DialError::Resolve(source) => DialError::Lookup { host: host.to_owned(), source },
        other => DialError::Forbidden(Box::new(other)),
    })?;
    let mut last = DialError::NoAddress(host.to_owned());
    for ip in addresses {
        let to = SocketAddr::new(ip, port);
        match TcpStream::connect(to).await {
            Ok(stream) => return Ok(stream),
            Err(source) => last = DialError::Connect { to, source },
        }
    }
    match fallback {
        Some(ip) => TcpStream::connect(SocketAddr::new(ip, port)).await.map_err(|_| last),
        None => Err(last),
    }
}

pub(super) fn describe(to: SocketAddr, error: &Error) -> String {
    let why = match error.kind() {
        ErrorKind::ConnectionRefused => "connect: connection refused".to_owned(),
        ErrorKind::HostUnreachable => "connect: no route to host".to_owned(),
        ErrorKind::NetworkUnreachable => "connect: network is unreachable".to_owned(),
        _ => error.to_string(),
    };
    format!("dial tcp {to}: {why}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use egress::AddressPolicy::Unrestricted;

    #[tokio::test]
    async fn falls_back_to_the_pods_other_address() {
        let listener = tokio::net::TcpListener::bind("127.0.0.2:0").await.unwrap();
        let (port, other) = (listener.local_addr().unwrap().port(), IpAddr::from([127, 0, 0, 2]));
        assert_eq!(
            connect("127.0.0.1", Unrestricted, Some(other), port).await.unwrap().peer_addr().unwrap().ip(),
            other
        );
        let refused = connect("127.0.0.1", Unrestricted, Some(other), 1).await.unwrap_err().to_string();
        assert!(refused.starts_with("dial tcp 127.0.0.1:"), "{refused}");
    }

    #[test]
    fn connection_errors_use_go_wording() {
        let error = Error::from(ErrorKind::ConnectionRefused);
        let text = describe(SocketAddr::from(([10, 0, 0, 1], 80)), &error);
        assert_eq!(text, "dial tcp 10.0.0.1:80: connect: connection refused");
    }
}
