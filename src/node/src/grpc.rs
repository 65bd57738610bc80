//! gRPC over Unix sockets for the kubelet's plugin APIs and CRI, built on `prost` and hyper's HTTP/2.
//!
//! [`client`] calls a plugin, and [`server`] serves calls. Messages are uncompressed and limited in size.

pub(crate) mod client;
pub(crate) mod server;

use std::fmt;

/// The maximum message size in either direction, the same as the kubelet's.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// A gRPC status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Code(pub(crate) u32);

impl Code {
    pub(crate) const OK: Code = Code(0);
    pub(crate) const CANCELLED: Code = Code(1);
    pub(crate) const UNKNOWN: Code = Code(2);
    pub(crate) const INVALID_ARGUMENT: Code = Code(3);
    pub(crate) const DEADLINE_EXCEEDED: Code = Code(4);
    pub(crate) const NOT_FOUND: Code = Code(5);
    pub(crate) const ALREADY_EXISTS: Code = Code(6);
    pub(crate) const RESOURCE_EXHAUSTED: Code = Code(8);
    pub(crate) const FAILED_PRECONDITION: Code = Code(9);
    pub(crate) const ABORTED: Code = Code(10);
    pub(crate) const OUT_OF_RANGE: Code = Code(11);
    pub(crate) const UNIMPLEMENTED: Code = Code(12);
    pub(crate) const INTERNAL: Code = Code(13);
    pub(crate) const UNAVAILABLE: Code = Code(14);
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const NAMES: [&str; 17] = [
            "OK",
            "Canceled",
            "Unknown",
            "InvalidArgument",
            "DeadlineExceeded",
            "NotFound",
            "AlreadyExists",
            "PermissionDenied",
            "ResourceExhausted",
            "FailedPrecondition",
            "Aborted",
            "OutOfRange",
            "Unimplemented",
            "Internal",
            "Unavailable",
            "DataLoss",
            "Unauthenticated",
        ];
        match usize::try_from(self.0).ok().and_then(|code| NAMES.get(code)) {
            Some(name) => f.write_str(name),
            None => write!(f, "Code({})", self.0),
        }
    }
}

/// An error status from the peer, formatted as grpc-go does.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("rpc error: code = {code} desc = {message}")]
pub(crate) struct Status {
    pub(crate) code: Code,
    pub(crate) message: String,
}

impl Status {
    pub(crate) fn new(code: Code, message: impl Into<String>) -> Status {
        Status { code, message: message.into() }
    }
}

/// Tests of the client and server over a real socket, and of a client that behaves like grpc-go.
#[cfg(test)]
mod tests {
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

    /// A service with one method. It rejects all others.
    fn greeter() -> Methods {
        Arc::new(|method: String, message: Bytes| {
            let answer = match method.as_str() {
                "test.Greeter/Greet" => server::decode_request::<String>(message)
                    .and_then(|name| server::encode_response(&format!("hello {name}"))),
                "test.Greeter/Refuse" => Err(Status::new(Code::UNKNOWN, "50% of größe")),
                _ => Err(server::unknown_method(&method)),
            };
            async { answer }.boxed()
        })
    }

    #[tokio::test]
    async fn call_returns_response_or_status_message() {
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
        // A process that another test is spawning may still hold a copy of the socket.
        let refused = async {
            while !matches!(Connection::open(&path).await, Err(CallError::Connect { .. })) {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(30), refused).await.unwrap();
        // A stale socket can be replaced.
        server::listen(&path).unwrap();
    }

    /// The bytes that grpc-go sends when it dials a socket by its path.
    #[tokio::test]
    async fn accepts_socket_path_as_authority() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("test.sock");
        let serving = tokio::spawn(server::serve(server::listen(&path).unwrap(), greeter()));
        let mut stream = UnixStream::connect(&path).await.unwrap();
        let mut block = vec![0x83, 0x86];
        for (name, value) in
            [(0x44, "/test.Greeter/Greet"), (0x41, "/run/test/kubelet.sock"), (0x5f, "application/grpc")]
        {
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
}
