//! What a client with TLS asks for, read before anybody answers it.

use std::io;

use bytes::{Bytes, BytesMut};
use rustls::server::Acceptor;
use tokio::io::AsyncReadExt as _;

use super::proofs::PROTOCOL;
use super::wire::Wire;

/// Bytes of a client's first message, of which common ones have less than two thousand.
const MOST: usize = 16 << 10;
const USUAL: usize = 2 << 10;

pub(crate) struct Hello {
    /// What the client has sent, to be read again.
    pub(crate) begun: Bytes,
    /// In lower case; empty where it names none or speaks something else, of which whoever answers will tell it.
    pub(crate) host: String,
    /// An authority wants to know whose the host is.
    pub(crate) wants_proof: bool,
}

pub(crate) async fn read(wire: &mut Wire) -> io::Result<Hello> {
    let (mut begun, mut acceptor) = (BytesMut::with_capacity(USUAL), Box::new(Acceptor::default()));
    loop {
        let before = begun.len();
        if wire.read_buf(&mut begun).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut new = &begun[before..];
        while !new.is_empty() && acceptor.read_tls(&mut new)? > 0 {}
        let (host, wants_proof) = match acceptor.accept() {
            Ok(None) if begun.len() < MOST => continue,
            Ok(Some(accepted)) => {
                let hello = accepted.client_hello();
                let wants_proof = hello.alpn().is_some_and(|mut protocols| protocols.any(|one| one == PROTOCOL));
                (hello.server_name().map(str::to_ascii_lowercase), wants_proof)
            }
            Ok(None) | Err(_) => (None, false),
        };
        return Ok(Hello { begun: begun.freeze(), host: host.unwrap_or_default(), wants_proof });
    }
}
