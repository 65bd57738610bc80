//! Opens a tunnel through an HTTP proxy with CONNECT.

use crate::Error;
use crate::proxy::Proxy;
use std::io;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

const MAX_RESPONSE_HEAD_BYTES: usize = 16 << 10;

/// On success, `stream` is connected to `target` (`host:port`).
pub(crate) async fn open<S: AsyncRead + AsyncWrite + Unpin>(
    stream: &mut S,
    proxy: &Proxy,
    target: &str,
) -> Result<(), Error> {
    let mut request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\nUser-Agent: rk\r\n");
    if let Some(credentials) = &proxy.credentials {
        request.extend(["Proxy-Authorization: ", credentials.as_str(), "\r\n"]);
    }
    request.push_str("\r\n");
    let failed = |reason: String| Error::Proxy { proxy: proxy.to_string(), reason };
    stream.write_all(request.as_bytes()).await.map_err(|error| failed(error.to_string()))?;
    stream.flush().await.map_err(|error| failed(error.to_string()))?;
    let head = head(stream).await.map_err(|error| failed(error.to_string()))?;
    match status(&head) {
        Some(200..=299) => Ok(()),
        Some(status) => Err(Error::Refused { proxy: proxy.to_string(), target: target.to_owned(), status }),
        None => Err(failed("the response is not HTTP; check that this is an HTTP proxy".into())),
    }
}

/// Reads the response head. The client speaks first in the tunnel, so no data follows a successful response.
async fn head(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut head = Vec::with_capacity(512);
    while !head.windows(4).any(|end| end == b"\r\n\r\n") && head.len() < MAX_RESPONSE_HEAD_BYTES {
        if stream.read_buf(&mut head).await? == 0 {
            let reason = if head.is_empty() { "connection closed without a response" } else { "truncated response" };
            return Err(io::Error::new(io::ErrorKind::UnexpectedEof, reason));
        }
    }
    Ok(head)
}

fn status(head: &[u8]) -> Option<u16> {
    let line = head.strip_prefix(b"HTTP/1.")?;
    std::str::from_utf8(line.get(2..5)?).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn ask(answer: &str) -> (Result<(), Error>, String) {
        let proxy = Proxy {
            encrypted: false,
            host: "proxy.lab".into(),
            port: 3128,
            credentials: Some("Basic aHVzaA==".into()),
        };
        let (mut ours, mut theirs) = tokio::io::duplex(4096);
        theirs.write_all(answer.as_bytes()).await.unwrap();
        theirs.shutdown().await.unwrap();
        let outcome = open(&mut ours, &proxy, "r.example:443").await;
        drop(ours);
        let mut asked = String::new();
        theirs.read_to_string(&mut asked).await.unwrap();
        (outcome, asked)
    }

    #[tokio::test]
    async fn sends_credentials_and_omits_them_from_errors() {
        let (outcome, asked) = ask("HTTP/1.1 200 Connection established\r\nVia: x\r\n\r\n").await;
        outcome.unwrap();
        assert!(asked.starts_with("CONNECT r.example:443 HTTP/1.1\r\nHost: r.example:443\r\n"), "{asked}");
        assert!(
            asked.contains("\r\nProxy-Authorization: Basic aHVzaA==\r\n") && asked.ends_with("\r\n\r\n"),
            "{asked}"
        );
        for (answer, words) in [
            (
                "HTTP/1.0 407 x\r\n\r\n",
                "proxy proxy.lab:3128 responded with status 407 to CONNECT r.example:443: the proxy user and \
                 password",
            ),
            ("HTTP/1.1 502 x\r\n\r\n", "proxy proxy.lab:3128 responded with status 502 to CONNECT r.example:443"),
            ("\x05\x00\r\n\r\n", "proxy proxy.lab:3128: the response is not HTTP"),
            ("", "proxy proxy.lab:3128: connection closed without a response"),
            ("HTTP/1.1 2", "proxy proxy.lab:3128: truncated response"),
        ] {
            let told = ask(answer).await.0.unwrap_err().to_string();
            assert!(told.starts_with(words), "{told}");
            assert!(!told.contains("aHVzaA"), "{told}");
        }
    }
}
