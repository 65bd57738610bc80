//! Opens TCP connections inside a pod's network namespace.
//!
//! A short-lived thread enters the namespace and creates the sockets, so that no tokio thread ever changes its
//! namespace. A socket stays in the namespace in which it was created.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use nix::sched::{CloneFlags, setns};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, thiserror::Error)]
pub(crate) enum DialError {
    #[error("cannot open network namespace {}", path.display())]
    Namespace { path: PathBuf, source: io::Error },
    #[error("failed to connect to localhost:{port} inside namespace, IPv4: {v4}, IPv6: {v6}")]
    Connect { port: u16, v4: io::Error, v6: io::Error },
    #[error("cannot run the thread that enters the pod's network namespace")]
    Thread(#[source] io::Error),
}

/// Connects to `localhost:port` inside the namespace: IPv4 first, then IPv6.
pub(crate) async fn dial_localhost(namespace: &Path, port: u16) -> Result<TcpStream, DialError> {
    let path = namespace.to_owned();
    let (done, made) = oneshot::channel();
    std::thread::Builder::new()
        .name("port-forward".into())
        // Sending only fails if the client has disconnected.
        .spawn(move || drop(done.send(sockets(path))))
        .map_err(DialError::Thread)?;
    let [v4, v6] = made.await.map_err(|_| DialError::Thread(io::ErrorKind::BrokenPipe.into()))??;
    match connect(v4, Ipv4Addr::LOCALHOST.into(), port).await {
        Ok(stream) => Ok(stream),
        Err(v4) => {
            connect(v6, Ipv6Addr::LOCALHOST.into(), port).await.map_err(|v6| DialError::Connect { port, v4, v6 })
        }
    }
}

/// Sockets of both families. The thread that calls this stays in the namespace.
fn sockets(path: PathBuf) -> Result<[io::Result<TcpSocket>; 2], DialError> {
    let entered = File::open(&path).and_then(|file| Ok(setns(file, CloneFlags::CLONE_NEWNET)?));
    entered.map_err(|source| DialError::Namespace { path, source })?;
    Ok([TcpSocket::new_v4(), TcpSocket::new_v6()])
}

/// Connects asynchronously, because a pod may be slow to accept and one client may open thousands of connections.
async fn connect(socket: io::Result<TcpSocket>, ip: IpAddr, port: u16) -> io::Result<TcpStream> {
    let socket = socket?;
    socket.set_nodelay(true)?;

    let connecting = socket.connect(SocketAddr::new(ip, port));
    tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn small_writes_to_the_pod_are_not_delayed() {
        let listener = tokio::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let address = listener.local_addr().unwrap();

        let stream = connect(TcpSocket::new_v4(), address.ip(), address.port()).await.unwrap();

        assert!(stream.nodelay().unwrap());
    }

    #[tokio::test(start_paused = true)]
    async fn connection_to_a_full_backlog_times_out() {
        let full = TcpSocket::new_v4().unwrap();
        full.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let full = full.listen(0).unwrap();
        let to = full.local_addr().unwrap();
        // Unaccepted connections fill the backlog. The next one waits without holding a thread.
        let mut waiting = Vec::new();
        let error = loop {
            match connect(TcpSocket::new_v4(), to.ip(), to.port()).await {
                Ok(stream) => waiting.push(stream),
                Err(error) => break error,
            }
        };
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }
}
