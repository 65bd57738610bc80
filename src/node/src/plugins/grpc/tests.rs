//! Both sides over a real socket, and a client as Go's.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::client::{CallError, Connection};
use super::server::{self, Methods};
use super::{Code, Status};

/// Answers a greeting, and refuses all else.
fn greeter() -> Methods {
    Arc::new(|method: String, message: Bytes| {
        let answer = match method.as_str() {
            "test.Greeter/Greet" => {
                server::request::<String>(message).and_then(|name| server::answer(&format!("hello {name}")))
            }
            "test.Greeter/Refuse" => Err(Status::new(Code::UNKNOWN, "50% of größe")),
            _ => Err(server::unknown(&method)),
        };
        async { answer }.boxed()
    })
}

#[tokio::test]
async fn a_call_is_answered_or_refused_in_words() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("new/test.sock");
    let listener = server::listen(&path).unwrap();
    assert_eq!(server::listen(&path).unwrap_err().kind(), io::ErrorKind::AddrInUse);
    let serving = tokio::spawn(server::serve(listener, greeter()));
    let connection = Connection::open(&path).await.unwrap();
    let long = "x".repeat(100_000);
    for name in ["you", "", &long] {
        let answer: String = connection.call("test.Greeter/Greet", &name.to_owned()).await.unwrap();
        assert_eq!(answer, format!("hello {name}"));
    }
    let refused = connection.call::<String>("test.Greeter/Refuse", &String::new()).await.unwrap_err();
    assert_eq!(refused.to_string(), "rpc error: code = Unknown desc = 50% of größe");
    let unknown = connection.call::<String>("test.Greeter/Other", &String::new()).await.unwrap_err();
    assert!(unknown.is_unimplemented(), "{unknown}");
    serving.abort();
    assert!(serving.await.unwrap_err().is_cancelled());
    assert!(connection.call::<String>("test.Greeter/Greet", &String::new()).await.is_err());
    // A program that another test is just starting may still have a copy of the socket.
    let refused = async {
        while !matches!(Connection::open(&path).await, Err(CallError::Connect { .. })) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(30), refused).await.unwrap();
    // The place of a server that is gone is free.
    server::listen(&path).unwrap();
}

/// The bytes of grpc-go for a socket that was dialled by its path.
#[tokio::test]
async fn a_path_for_an_authority_is_no_obstacle() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("test.sock");
    let serving = tokio::spawn(server::serve(server::listen(&path).unwrap(), greeter()));
    let mut stream = UnixStream::connect(&path).await.unwrap();
    let mut block = vec![0x83, 0x86];
    for (name, value) in [(0x44, "/test.Greeter/Greet"), (0x41, "/run/test/kubelet.sock"), (0x5f, "application/grpc")] {
        block.extend([name, u8::try_from(value.len()).unwrap()]);
        block.extend(value.as_bytes());
    }
    let mut sent = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0".to_vec();
    sent.extend([0, 0, u8::try_from(block.len()).unwrap(), 1, 4, 0, 0, 0, 1]);
    sent.extend(block);
    // An empty message, and the end of the stream.
    sent.extend([0, 0, 5, 0, 1, 0, 0, 0, 1, 0, 0, 0, 0, 0]);
    stream.write_all(&sent).await.unwrap();
    let mut received = Vec::new();
    let answered = async {
        while !received.windows(6).any(|bytes| bytes == b"hello ") {
            assert_ne!(stream.read_buf(&mut received).await.unwrap(), 0, "{received:?}");
        }
    };
    tokio::time::timeout(Duration::from_secs(10), answered).await.unwrap();
    serving.abort();
}
