//! Runs commands in containers through the node's API, without an API server, for `rk crictl exec`.

use bytes::Bytes;
use http::{Request, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};

use crate::commands::exec::{PROTOCOL, Streams, stream_over, unbuffered_stdout};
use crate::error::{Error, Result, local_error};
use crate::terminal::{self, DetachKeys};
use crate::transport::api::{connection_error, open, segment, with_query};
use crate::transport::websocket;

/// Runs `command` with the local streams and returns its exit code, or an error if it did not start. `container` is the
/// path in the node's API: `NAMESPACE/POD/CONTAINER`.
pub async fn exec_on_node(
    node: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    container: &str,
    command: &[String],
    (input, tty): (bool, bool),
) -> std::result::Result<u8, String> {
    if tty && !terminal::stdin_is_tty() {
        return Err("--tty requires a terminal, but standard input is not one; omit --tty".to_owned());
    }
    match run(node, &path(container, command, input, tty), input, tty).await {
        Ok(()) => Ok(0),
        Err(Error::Exit(status)) => Ok(status),
        Err(error) => Err(error.message()),
    }
}

fn path(container: &str, command: &[String], input: bool, tty: bool) -> String {
    let switch = |on: bool| if on { "true" } else { "" };
    let words: Vec<_> = command.iter().map(|word| format!("command={}", segment(word))).collect();
    let streams = [("stdin", switch(input)), ("stdout", "true"), ("stderr", switch(!tty)), ("tty", switch(tty))];
    with_query(&format!("/exec/{container}?{}", words.join("&")), &streams)
}

async fn run(
    node: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    path: &str,
    input: bool,
    tty: bool,
) -> Result<()> {
    let request = Request::get(path).header(header::HOST, "node").body(Full::new(Bytes::new()));
    let mut request = request.map_err(|error| local_error(error.to_string()))?;
    websocket::add_upgrade_headers(request.headers_mut(), PROTOCOL)?;
    let mut sender = open(node).await?;
    let response = sender.send_request(request).await.map_err(connection_error)?;
    if response.status() != StatusCode::SWITCHING_PROTOCOLS {
        let why = response.into_body().collect().await.map_err(connection_error)?.to_bytes();
        return Err(local_error(String::from_utf8_lossy(&why).trim()));
    }
    let streams = Streams {
        input: input.then(tokio::io::stdin),
        output: unbuffered_stdout()?,
        errors: tokio::io::stderr(),
        terminal: tty.then(DetachKeys::default),
    };
    stream_over(TokioIo::new(hyper::upgrade::on(response).await.map_err(connection_error)?), streams).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn preserves_command_arguments() {
        let command = ["sh", "-c", "echo a&b", ""].map(str::to_owned);
        let streams = "stderr=true&stdout=true";
        let expected = format!("/exec/n/p/c?command=sh&command=-c&command=echo%20a%26b&command=&{streams}");
        assert_eq!(path("n/p/c", &command, false, false), expected);
        assert!(path("n/p/c", &command, true, true).ends_with("&stdin=true&stdout=true&tty=true"));
    }
}
