//! The proxy and clients that nobody wishes for: loud, slow and numerous ones; and a port that is taken. On loopback.
#![cfg(test)]

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use proxy::{Door, Proxy, Table};
use rustls::crypto::ring;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

/// Beyond the minute after which the proxy hangs up.
const LONG: Duration = Duration::from_secs(300);

async fn open() -> (Proxy, Door) {
    let builder = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let builder = builder.with_safe_default_protocol_versions().unwrap();
    let proxy = Proxy::new(&builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth()).unwrap();
    proxy.set(Table::default());
    let door = proxy.open((Ipv4Addr::LOCALHOST, 0).into(), false).await.unwrap();
    (proxy, door)
}

/// Whether a client with an ordinary request is told that nobody has the host.
async fn is_answered(at: SocketAddr) -> bool {
    let mut stream = TcpStream::connect(at).await.unwrap();
    stream.write_all(b"GET / HTTP/1.1\r\nHost: shop.example\r\nConnection: close\r\n\r\n").await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer.starts_with("HTTP/1.1 404")
}

#[tokio::test]
async fn a_megabyte_of_headers_is_refused() {
    let (_proxy, door) = open().await;
    let (mut reading, mut writing) = TcpStream::connect(door.address()).await.unwrap().into_split();
    let speaking = tokio::spawn(async move {
        let request = format!("GET / HTTP/1.1\r\nHost: shop.example\r\nX: {}\r\n\r\n", "x".repeat(1 << 20));
        // Nobody has to listen to the end.
        writing.write_all(request.as_bytes()).await.unwrap_or_default();
        writing
    });
    let mut answer = Vec::new();
    // What was not listened to makes the end a reset.
    timeout(LONG, reading.read_to_end(&mut answer)).await.unwrap().unwrap_or_default();
    let answer = String::from_utf8_lossy(&answer);
    assert!(answer.starts_with("HTTP/1.1 431"), "{answer}");
    drop(speaking.await);
    assert!(is_answered(door.address()).await);
}

#[tokio::test]
async fn a_client_that_never_ends_its_request_is_hung_up_on() {
    let (_proxy, door) = open().await;
    let mut slow = TcpStream::connect(door.address()).await.unwrap();
    slow.write_all(b"GET / HTTP/1.1\r\nHost: shop").await.unwrap();
    assert!(is_answered(door.address()).await, "others do not wait for it");
    // From now on the clock goes on to whatever is waited for.
    tokio::time::pause();
    let ended = timeout(LONG, slow.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "the connection is still there");
}

#[tokio::test]
async fn ten_thousand_clients_that_say_nothing_leave_room_for_others() {
    const IDLE: usize = 10_000;
    // Both ends are this process's.
    let files = u64::try_from(2 * IDLE + 1_000).unwrap();
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    if hard < files {
        drop(writeln!(io::stderr(), "SKIPPED: {files} open files are more than this process may have"));
        return;
    }
    setrlimit(Resource::RLIMIT_NOFILE, soft.max(files), hard).unwrap();
    let (_proxy, door) = open().await;
    let mut idle = Vec::with_capacity(IDLE);
    while idle.len() < IDLE {
        idle.push(TcpStream::connect(door.address()).await.unwrap());
    }
    // Who comes last is accepted last: all the others have their places.
    assert!(is_answered(door.address()).await);
}

#[tokio::test]
async fn a_port_that_another_program_has_is_opened_once_it_is_free() {
    let (proxy, _door) = open().await;
    let program = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let port = program.local_addr().unwrap();
    let refused = proxy.open(port, false).await.err().map(|error| error.kind());
    assert_eq!(refused, Some(io::ErrorKind::AddrInUse));
    // Closing would not do while a program that another test is starting has a copy of it.
    socket2::SockRef::from(&program).shutdown(std::net::Shutdown::Both).unwrap();
    drop(program);
    assert_eq!(proxy.open(port, false).await.unwrap().address(), port);
}
