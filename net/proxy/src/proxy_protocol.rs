//! Parses the PROXY protocol header, versions 1 and 2, in which a load balancer passes on the client's address.

use std::io;
use std::net::{IpAddr, SocketAddr};

use tokio::io::{AsyncRead, AsyncReadExt as _};

const SIGNATURE: [u8; 12] = *b"\r\n\r\n\0\r\nQUIT\n";
/// Maximum length of a version 1 header.
const MAX_V1_HEADER_BYTES: usize = 107;

/// Reads exactly the header. `None` means that the connection is the load balancer's own.
pub(crate) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<SocketAddr>> {
    let mut start = [0; SIGNATURE.len()];
    stream.read_exact(&mut start).await?;
    if start == SIGNATURE {
        let [command, family, high, low] = stream.read_u32().await?.to_be_bytes();
        let mut addresses = vec![0; usize::from(u16::from_be_bytes([high, low]))];
        stream.read_exact(&mut addresses).await?;
        return parse_v2(command, family, &addresses).ok_or_else(invalid_header);
    }
    let mut line = start.to_vec();
    while !line.ends_with(b"\r\n") {
        if line.len() == MAX_V1_HEADER_BYTES {
            return Err(invalid_header());
        }
        line.push(stream.read_u8().await?);
    }
    std::str::from_utf8(&line).ok().and_then(parse_v1).ok_or_else(invalid_header)
}

fn invalid_header() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the connection does not begin with the PROXY protocol")
}

fn parse_v2(command: u8, family: u8, addresses: &[u8]) -> Option<Option<SocketAddr>> {
    let port = |at: usize| Some(u16::from_be_bytes(addresses.get(at..at + 2)?.try_into().ok()?));
    match (command, family) {
        (0x20, _) => Some(None),
        (0x21, 0x11) => {
            let ip = <[u8; 4]>::try_from(addresses.get(..4)?).ok()?;
            Some(Some(SocketAddr::new(IpAddr::from(ip), port(8)?)))
        }
        (0x21, 0x21) => {
            let ip = <[u8; 16]>::try_from(addresses.get(..16)?).ok()?;
            Some(Some(SocketAddr::new(IpAddr::from(ip), port(32)?)))
        }
        (0x21, _) => Some(None),
        _ => None,
    }
}

fn parse_v1(line: &str) -> Option<Option<SocketAddr>> {
    let fields: Vec<&str> = line.trim_end().split(' ').collect();
    match fields.as_slice() {
        ["PROXY", "UNKNOWN", ..] => Some(None),
        ["PROXY", "TCP4" | "TCP6", from, _, port, _] => {
            Some(Some(SocketAddr::new(from.parse().ok()?, port.parse().ok()?)))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn announced(bytes: &[u8]) -> (Option<Option<SocketAddr>>, usize) {
        let mut stream = bytes;
        (read(&mut stream).await.ok(), stream.len())
    }

    #[tokio::test]
    async fn parses_client_address() {
        let client: SocketAddr = "192.0.2.7:4000".parse().unwrap();
        let line = b"PROXY TCP4 192.0.2.7 198.51.100.1 4000 443\r\nGET /";
        assert_eq!(announced(line).await, (Some(Some(client)), 5));
        assert_eq!(announced(b"PROXY UNKNOWN\r\nGET /").await, (Some(None), 5));
        let mut binary = SIGNATURE.to_vec();
        binary.extend([0x21, 0x11, 0, 12, 192, 0, 2, 7, 198, 51, 100, 1, 0x0f, 0xa0, 1, 187]);
        binary.extend(b"GET /");
        assert_eq!(announced(&binary).await, (Some(Some(client)), 5));
        for strange in [&b"GET / HTTP/1.1\r\nHost: a\r\n\r\n"[..], b"PROXY TCP4 nobody", &[b'P'; 200]] {
            assert_eq!(announced(strange).await.0, None);
        }
    }
}
