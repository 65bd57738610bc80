//! Reads the response to an HTTP probe or hook. It accepts what Go's client accepts, which hyper cannot be configured
//! to do. The leniency is safe because the connection carries only one response, and that response is not forwarded.

use std::io;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncReadExt, BufReader};

/// The rest of a body is not read.
const MAX_BODY_BYTES: u64 = 10 << 10;
/// Includes all headers and interim responses.
const MAX_RESPONSE_BYTES: u64 = 1 << 20;

#[derive(Debug, PartialEq)]
pub(crate) struct ProbeResponse {
    pub(super) status: u16,
    pub(super) location: Option<String>,
    pub(super) body: String,
}

/// The messages appear in events, so they do not quote the response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ResponseError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("unexpected EOF")]
    Incomplete,
    #[error("malformed HTTP response: invalid {0}")]
    Malformed(&'static str),
    #[error("server response headers exceeded {MAX_RESPONSE_BYTES} bytes")]
    TooLarge,
}

struct Head {
    status: u16,
    supports_chunks: bool,
    /// One header in each line.
    headers: String,
}

impl Head {
    fn values(&self, wanted: &'static str) -> impl Iterator<Item = &str> {
        let fields = self.headers.lines().filter_map(|line| line.split_once(':'));
        fields.filter(move |(name, _)| name.eq_ignore_ascii_case(wanted)).map(|(_, value)| value.trim_ascii())
    }

    fn is_chunked(&self) -> bool {
        self.supports_chunks
            && self.values("transfer-encoding").any(|value| value.to_ascii_lowercase().ends_with("chunked"))
    }

    fn content_length(&self) -> Result<Option<u64>, ResponseError> {
        let mut length = None;
        for value in self.values("content-length").flat_map(|value| value.split(',')) {
            match value.trim_ascii().parse::<u64>() {
                Ok(number) if length.is_none_or(|previous| previous == number) => length = Some(number),
                _ => return Err(ResponseError::Malformed("Content-Length")),
            }
        }
        Ok(length)
    }
}

pub(crate) async fn read(stream: impl AsyncRead + Unpin) -> Result<ProbeResponse, ResponseError> {
    let mut input = BufReader::new(stream).take(MAX_RESPONSE_BYTES);
    let head = loop {
        match read_head(&mut input).await {
            Ok(head) if matches!(head.status, 100 | 102..200) => {}
            Ok(head) => break head,
            Err(_) if input.limit() == 0 => return Err(ResponseError::TooLarge),
            Err(error) => return Err(error),
        }
    };

    // The status decides the result, even if the body is cut off.
    let mut body = Vec::new();
    match head.status {
        101 | 204 | 304 => {}
        _ if head.is_chunked() => drop(read_chunks(&mut input, &mut body).await),
        _ => {
            let length = head.content_length()?.unwrap_or(MAX_BODY_BYTES);
            drop(input.take(length.min(MAX_BODY_BYTES)).read_to_end(&mut body).await);
        }
    }

    let location = head.values("location").next().filter(|value| !value.is_empty()).map(str::to_owned);
    Ok(ProbeResponse { status: head.status, location, body: String::from_utf8_lossy(&body).into_owned() })
}

async fn read_head(input: &mut (impl AsyncBufRead + Unpin)) -> Result<Head, ResponseError> {
    let mut status_line = String::new();
    while status_line.is_empty() {
        status_line = read_line(input).await?;
    }
    let mut head = parse_status_line(&status_line).ok_or(ResponseError::Malformed("status line"))?;

    loop {
        let line = read_line(input).await?;
        if line.is_empty() {
            return Ok(head);
        }

        let is_folded = line.starts_with([' ', '\t']);
        let is_valid = if is_folded { !head.headers.is_empty() } else { line.contains(':') };
        if !is_valid {
            return Err(ResponseError::Malformed("header line"));
        }
        head.headers.push(if is_folded { ' ' } else { '\n' });
        head.headers.push_str(line.trim_ascii());
    }
}

fn parse_status_line(line: &str) -> Option<Head> {
    let (version, rest) = line.strip_prefix("HTTP/")?.split_once(' ')?;
    let code = rest.split_ascii_whitespace().next()?;
    if code.len() != 3 || !matches!(version.as_bytes(), [b'0'..=b'9', b'.', b'0'..=b'9']) {
        return None;
    }
    Some(Head { status: code.parse().ok()?, supports_chunks: version >= "1.1", headers: String::new() })
}

async fn read_chunks(input: &mut (impl AsyncBufRead + Unpin), body: &mut Vec<u8>) -> Result<(), ResponseError> {
    let mut remaining = MAX_BODY_BYTES;
    loop {
        let line = read_line(input).await?;
        let digits = line.split(';').next().unwrap_or_default().trim_ascii();
        let size = u64::from_str_radix(digits, 16).map_err(|_| ResponseError::Malformed("chunk size"))?;

        (&mut *input).take(size.min(remaining)).read_to_end(body).await?;
        if size == 0 || size >= remaining {
            return Ok(());
        }
        remaining -= size;
        read_line(input).await?;
    }
}

/// Returns the line without its LF or CRLF.
async fn read_line(input: &mut (impl AsyncBufRead + Unpin)) -> Result<String, ResponseError> {
    let mut bytes = Vec::new();
    input.read_until(b'\n', &mut bytes).await?;

    let line = bytes.strip_suffix(b"\n").ok_or(ResponseError::Incomplete)?;
    Ok(String::from_utf8_lossy(line.strip_suffix(b"\r").unwrap_or(line)).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accepts_irregular_responses() {
        let many_headers = format!("HTTP/1.1 200 OK\r\n{}\r\nok", "A: b\r\n".repeat(5000));
        for text in [
            "HTTP/1.1 200\n\nok",
            "HTTP/1.1   200  \x01\r\n\r\nok",
            "HTTP/2.0 200 OK\r\n\r\nok",
            "HTTP/1.1 200 OK\r\nCache Control: a\r\nContent-Length : 1\r\n\r\nok",
            "HTTP/1.1 200 OK\r\nContent-Length:\r\n\t2\r\ncontent-length: 2\r\n\r\nok, and more",
            "HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nok",
            "HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\nok",
            "HTTP/1.1 200 OK\r\nContent-Length: 1\r\nTransfer-Encoding: Chunked\r\n\r\n1 \r\no\r\n1;a\r\nk\r\n0\r\n\r\n",
            "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\n\r\nok",
            many_headers.as_str(),
        ] {
            let response = read(text.as_bytes()).await.expect(text);
            assert_eq!((response.status, response.body.as_str()), (200, "ok"), "{text}");
        }
    }

    #[tokio::test]
    async fn rejects_malformed_responses() {
        for text in [
            "",
            "ok\n\n",
            "HTTP/1.1 2000\n\n",
            "HTTP/1.1 200 OK\n",
            "HTTP/1.1 200 OK\nno colon\n\n",
            "HTTP/1.1 200 OK\n A: b\n\n",
            "HTTP/1.1 200 OK\nContent-Length: 1\nContent-Length: 2\n\nok",
        ] {
            assert!(read(text.as_bytes()).await.is_err(), "{text}");
        }
    }

    #[tokio::test]
    async fn endless_responses_are_limited() {
        let endless = |start: &'static str| read(start.as_bytes().chain(tokio::io::repeat(b'a')));

        assert!(matches!(endless("HTTP/1.1 200 OK\nA: ").await, Err(ResponseError::TooLarge)));
        assert_eq!(endless("HTTP/1.1 204 OK\n\n").await.unwrap().body, "");
        for start in ["HTTP/1.1 200 OK\n\n", "HTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\nfffff\r\n"] {
            assert_eq!(endless(start).await.unwrap().body.len() as u64, MAX_BODY_BYTES);
        }
    }
}
