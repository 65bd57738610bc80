//! Peeks at the TLS ClientHello before the handshake is accepted or passed through.

use std::io;

use bytes::{Bytes, BytesMut};
use rustls::server::Acceptor;
use tokio::io::AsyncReadExt as _;

use super::acme_tls_alpn::PROTOCOL;
use super::client_socket::ClientSocket;

/// A typical ClientHello is under 2 KiB.
const MAX_HELLO_BYTES: usize = 16 << 10;
const TYPICAL_HELLO_BYTES: usize = 2 << 10;

pub(crate) struct PeekedHello {
    /// The bytes read so far, which must be replayed.
    pub(crate) begun: Bytes,
    /// The SNI name in lower case. Empty without SNI or for non-TLS data, which the eventual handler rejects.
    pub(crate) host: String,
    /// Whether this is an ACME TLS-ALPN-01 validation.
    pub(crate) is_acme_challenge: bool,
}

pub(crate) async fn read(wire: &mut ClientSocket) -> io::Result<PeekedHello> {
    let (mut begun, mut acceptor) = (BytesMut::with_capacity(TYPICAL_HELLO_BYTES), Box::new(Acceptor::default()));
    loop {
        let before = begun.len();
        if wire.read_buf(&mut begun).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut new = &begun[before..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {}
        let (host, is_acme_challenge) = match acceptor.accept() {
            Ok(None) if begun.len() < MAX_HELLO_BYTES => continue,
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                let is_acme_challenge = hello.alpn().is_some_and(|mut protocols| protocols.any(|one| one == PROTOCOL));
                (hello.server_name().map(str::to_ascii_lowercase), is_acme_challenge)
            }
            Ok(None) | Err(_) => (None, false),
        };
        return Ok(PeekedHello { begun: begun.freeze(), host: host.unwrap_or_default(), is_acme_challenge });
    }
}
