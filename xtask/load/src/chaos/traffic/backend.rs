//! The backend of the traffic model. Its pods run this statically linked executable from a hostPath volume.

use std::convert::Infallible;
use std::future::ready;
use std::net::Ipv4Addr;

use futures::{SinkExt as _, StreamExt as _};
use http::Response;
use http_body_util::Full;
use hyper::body::Bytes;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use tokio::net::{TcpListener, TcpStream};

pub(super) const HTTP_PORT: u16 = 8080;
pub(super) const WEBSOCKET_PORT: u16 = 8081;

/// Responds to HTTP requests with the name of the node, and echoes WebSocket messages.
pub(crate) fn run(node: &str) -> anyhow::Result<()> {
    let body = Bytes::copy_from_slice(node.as_bytes());
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(serve(body))
}

async fn serve(body: Bytes) -> anyhow::Result<()> {
    let websocket = TcpListener::bind((Ipv4Addr::UNSPECIFIED, WEBSOCKET_PORT)).await?;
    let http = TcpListener::bind((Ipv4Addr::UNSPECIFIED, HTTP_PORT)).await?;
    // The clients report the errors of connections.
    loop {
        tokio::select! {
            accepted = http.accept() => drop(tokio::spawn(respond(accepted?.0, body.clone()))),
            accepted = websocket.accept() => drop(tokio::spawn(echo(accepted?.0))),
        }
    }
}

async fn respond(stream: TcpStream, body: Bytes) -> hyper::Result<()> {
    let service = service_fn(move |_| ready(Ok::<_, Infallible>(Response::new(Full::new(body.clone())))));
    http1::Builder::new().serve_connection(TokioIo::new(stream), service).await
}

async fn echo(stream: TcpStream) -> anyhow::Result<()> {
    let mut socket = tokio_tungstenite::accept_async(stream).await?;
    while let Some(message) = socket.next().await {
        socket.send(message?).await?;
    }
    Ok(())
}
