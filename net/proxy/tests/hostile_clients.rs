//! Tests of the proxy with oversized requests, slow clients, many idle clients and a port in use. They run on loopback.
#![cfg(test)]

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use proxy::internal::Table;
use proxy::{Proxy, ProxyListener};
use rustls::crypto::ring;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// Longer than the proxy's one-minute idle timeout.
const LONG: Duration = Duration::from_secs(300);

async fn open() -> (Proxy, ProxyListener) {
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let proxy = Proxy::new(&builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth()).unwrap();
    proxy.set_table(Table::default());
    let listener = proxy.open((Ipv4Addr::LOCALHOST, 0).into(), false).await.unwrap();
    (proxy, listener)
}

/// Whether an ordinary request gets the response for an unknown host.
async fn is_answered(at: SocketAddr) -> bool {
    let mut stream = TcpStream::connect(at).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer.starts_with("HTTP/1.1 404")
}

#[tokio::test]
async fn a_megabyte_of_headers_is_refused() {
    let (_proxy, listener) = open().await;
    let (mut reading, mut writing) = TcpStream::connect(listener.address()).await.unwrap().into_split();
    let speaking = tokio::spawn(async move {
        let request = format!("GET / HTTP/1.1\r\nHost: shop.example\r\nX: {}\r\n\r\n", "x".repeat(1 << 20));
        // The proxy may close the connection before reading everything.
        writing.write_all(request.as_bytes()).await.unwrap_or_default();
        writing
    });
    let mut answer = Vec::new();
    // Unread data turns the close into a reset.
    timeout(LONG, reading.read_to_end(&mut answer)).await.unwrap().unwrap_or_default();
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
    drop(speaking.await);
    assert!(is_answered(listener.address()).await);
}

#[tokio::test]
async fn closes_connection_with_incomplete_request() {
    let (_proxy, listener) = open().await;
    let mut slow = TcpStream::connect(listener.address()).await.unwrap();
    slow.write_all(b"GET / HTTP/1.1\r\nHost: shop").await.unwrap();
    assert!(is_answered(listener.address()).await, "others do not wait for it");
    // From here on, the clock auto-advances to the next timer.
    tokio::time::pause();
    let ended = timeout(LONG, slow.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "the connection is still there");
}

#[tokio::test]
async fn ten_thousand_idle_clients_do_not_block_others() {
    const IDLE: usize = 10_000;
    // This process holds both ends of each connection.
    let files = u64::try_from(2 * IDLE + 1_000).unwrap();
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    if hard < files {
        skip::because!("{files} open files are more than this process may have");
        return;
    }
    setrlimit(Resource::RLIMIT_NOFILE, soft.max(files), hard).unwrap();
    let (_proxy, listener) = open().await;
    let mut idle = Vec::with_capacity(IDLE);
    while idle.len() < IDLE {
        idle.push(TcpStream::connect(listener.address()).await.unwrap());
    }
    // Connections are accepted in order, so all the others are open by now.
    assert!(is_answered(listener.address()).await);
}

#[tokio::test]
async fn opens_port_once_other_process_releases_it() {
    let (proxy, _listener) = open().await;
    let program = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = program.local_addr().unwrap();
    let refused = proxy.open(port, false).await.err().map(|error| error.kind());
    assert_eq!(refused, Some(io::ErrorKind::AddrInUse));
    // Closing is not enough while a process that another test is spawning holds a copy of the socket.
    socket2::SockRef::from(&program).shutdown(std::net::Shutdown::Both).unwrap();
    drop(program);
    assert_eq!(proxy.open(port, false).await.unwrap().address(), port);
}
