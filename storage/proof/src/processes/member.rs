//! The member process: a store on real files that serves peers and clients over Unix sockets.
//!
//! The client protocol is line-based. Responses are `ok REVISION`, `found REVISION VALUE VERSION`, `swapped REVISION
//! yes|no`, `refused WHY` (the request had no effect) and `unknown WHY`. A watch returns one line per revision.

use std::error::Error;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use storage::{
    Answer, Bytes, ClusterId, Config, Durability, Event, EventKind, Member, MemberError, MemberId, PeerIdentity, Store,
    StoreError, Timing, Transport, TransportError, Txn, WatchRequest,
};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};

use super::wire;
use crate::history::Action;
use crate::history::transactions::{found, number, transaction};

/// The environment variable with the member's identity.
pub const MEMBER: &str = "PROOF_MEMBER";

/// The member ID and directories of a process.
#[derive(Clone, Debug)]
pub(super) struct Identity {
    pub(super) id: MemberId,
    pub(super) dir: PathBuf,
    pub(super) run: PathBuf,
    pub(super) join: Option<ClusterId>,
}

impl Identity {
    pub(super) fn encode(&self) -> String {
        let join = self.join.map_or_else(|| "- 0".to_owned(), |join| format!("{} {}", join.id, join.generation));
        format!("{} {join} {} {}", self.id, self.dir.display(), self.run.display())
    }

    fn decode(text: &str) -> Option<Self> {
        let mut words = text.split(' ');
        let id = words.next()?.parse().ok()?;
        let (cluster, generation) = (words.next()?, words.next()?.parse().ok()?);
        let join = cluster.parse().ok().map(|id| ClusterId { id, generation });
        Some(Self { id, join, dir: words.next()?.into(), run: words.next()?.into() })
    }
}

#[derive(Debug)]
struct SocketTransport {
    run: PathBuf,
    me: MemberId,
}

async fn call(path: &Path, me: MemberId, request: &[u8]) -> Result<Bytes, TransportError> {
    let mut stream = UnixStream::connect(path).await.map_err(|_| TransportError::Unreachable)?;
    wire::write_request(&mut stream, me, request).await.map_err(|_| TransportError::Lost)?;
    match wire::read_response(&mut stream).await {
        Ok(Some(answer)) => Ok(answer),
        Ok(None) => Err(TransportError::Unreachable),
        Err(_) => Err(TransportError::Lost),
    }
}

impl Transport for SocketTransport {
    fn call<'a>(&'a self, id: MemberId, _to: &'a Member, request: Bytes, _limit: Duration) -> Answer<'a> {
        Box::pin(async move { call(&wire::link(&self.run, self.me, id), self.me, &request).await })
    }
}

pub(super) fn member(id: MemberId) -> Member {
    Member { name: format!("m{id}"), addresses: vec![format!("m{id}")] }
}

/// Runs until the process is killed or its parent exits.
pub fn main() -> Result<(), Box<dyn Error + Send + Sync>> {
    let identity = std::env::var(MEMBER)?;
    let identity = Identity::decode(&identity).ok_or("no member is named")?;
    // Standard input closes when the driver exits, for any reason.
    std::thread::spawn(|| {
        drop(io::stdin().read(&mut [0; 1]));
        std::process::exit(0);
    });
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(serve(identity))
}

async fn serve(identity: Identity) -> Result<(), Box<dyn Error + Send + Sync>> {
    let Identity { id, dir, run, join } = identity;
    let config = Config {
        member: member(id),
        join,
        transport: Some(Arc::new(SocketTransport { run: run.clone(), me: id })),
        timing: Timing {
            heartbeat: Duration::from_millis(100),
            election: (Duration::from_millis(500), Duration::from_millis(800)),
            request: Duration::from_secs(3),
            answer: Duration::from_secs(3),
            hold: Duration::from_millis(200),
        },
        segment_bytes: 256 << 10,
        snapshot_after_bytes: 256 << 10,
        ..Config::new(dir, id)
    };
    let store = Store::open(config).await?;
    let listen = |path: PathBuf| {
        drop(std::fs::remove_file(&path));
        UnixListener::bind(path)
    };
    let (members, clients) = (listen(wire::peer_socket(&run, id))?, listen(wire::client_socket(&run, id))?);
    loop {
        let store = store.clone();
        tokio::select! {
            accepted = members.accept() => {
                let (stream, _) = accepted?;
                tokio::spawn(async move { take(store, stream).await });
            }
            accepted = clients.accept() => {
                let (stream, _) = accepted?;
                tokio::spawn(async move { serve_client(store, stream).await });
            }
        }
    }
}

async fn take(store: Store, mut stream: UnixStream) -> io::Result<()> {
    let (from, request) = wire::read_request(&mut stream).await?;
    let peer = PeerIdentity { name: Some(format!("m{from}")) };
    // The request runs to completion even if the caller disconnects.
    let answer = tokio::spawn(async move { store.handle(request, &peer).await }).await?;
    wire::write_response(&mut stream, Some(&answer)).await
}

async fn serve_client(store: Store, stream: UnixStream) -> io::Result<()> {
    let (read, mut write) = stream.into_split();
    let mut lines = BufReader::new(read).lines();
    while let Some(line) = lines.next_line().await? {
        let words: Vec<&str> = line.split(' ').collect();
        let answer = match words.as_slice() {
            ["watch", from, key] => return watch(&store, from, key, write).await,
            [kind @ ("get" | "put" | "coalesce" | "delete" | "swap"), key, rest @ ..] => {
                operate(&store, kind, key, rest).await
            }
            ["barrier"] => match store.read_barrier().await {
                Ok(revision) => format!("ok {revision}"),
                Err(error) => failed(&error),
            },
            ["compact", revision] => match store.compact(revision.parse().unwrap_or(0)).await {
                Ok(()) => "ok 0".to_owned(),
                Err(error) => failed(&error),
            },
            ["status"] => status(&store),
            ["add", id] => {
                let id = id.parse().unwrap_or(0);
                changed(store.add_member(id, member(id)).await)
            }
            ["promote", id] => changed(store.promote(id.parse().unwrap_or(0)).await),
            ["remove", id] => changed(store.remove_member(id.parse().unwrap_or(0)).await),
            ["lead", id] => changed(store.transfer_leader(id.parse().unwrap_or(0)).await),
            _ => "refused what is that".to_owned(),
        };
        write.write_all(format!("{answer}\n").as_bytes()).await?;
    }
    Ok(())
}

fn failed(error: &StoreError) -> String {
    match error {
        StoreError::Unknown | StoreError::Failed | StoreError::Closed => format!("unknown {error}"),
        _ => format!("refused {error}"),
    }
}

fn changed(outcome: Result<(), MemberError>) -> String {
    outcome.map_or_else(|error| format!("refused {error}"), |()| "ok 0".to_owned())
}

/// Runs one client operation of the history.
async fn operate(store: &Store, kind: &str, key: &str, rest: &[&str]) -> String {
    let number = |at: usize| rest.get(at).and_then(|word| word.parse().ok()).unwrap_or(0);
    let (action, version) = match kind {
        "get" => (Action::Get, 0),
        "delete" => (Action::Delete, 0),
        // The client gives the expected state as a version.
        "swap" => (Action::Swap { expected: None, new: number(1) }, number(0)),
        _ => (Action::Put(number(0)), 0),
    };
    let durability = if kind == "coalesce" { Durability::Coalesced } else { Durability::Synced };
    // Pad the value, so that disks fill up and logs grow.
    let txn = Txn { durability, ..transaction(key, action, version, 400) };
    let response = match store.txn(txn).await {
        Ok(response) => response,
        Err(error) => return failed(&error),
    };
    let revision = response.revision;
    match (action, found(&response)) {
        (Action::Put(_) | Action::Delete, _) => format!("ok {revision}"),
        (Action::Get, Some((value, version))) => format!("found {revision} {value} {version}"),
        (Action::Get, None) => format!("found {revision} - 0"),
        (Action::Swap { .. }, _) => format!("swapped {revision} {}", if response.succeeded { "yes" } else { "no" }),
    }
}

fn status(store: &Store) -> String {
    let status = store.status();
    let cluster = store.cluster();
    let leader = status.leader.unwrap_or(0);
    let (term, applied, last) = (status.term, status.applied, status.last);
    format!("status {leader} {} {} {term} {applied} {last} {}", cluster.id, cluster.generation, store.revision())
}

fn change(event: &Event) -> String {
    let key = String::from_utf8_lossy(&event.kv.key);
    match event.kind {
        EventKind::Put => format!(" {key}={}", number(&event.kv.value)),
        EventKind::Delete => format!(" {key}=-"),
    }
}

/// Watches all keys or one key from a revision. Writes `batch REVISION KEY=VALUE…`, or only `batch REVISION` for
/// progress.
async fn watch(store: &Store, from: &str, key: &str, mut write: OwnedWriteHalf) -> io::Result<()> {
    let from = from.parse().unwrap_or(1);
    let all = WatchRequest { from, end: Some(Bytes::new()), ..WatchRequest::default() };
    let request =
        if key == "*" { all } else { WatchRequest { key: key.to_owned().into(), from, ..WatchRequest::default() } };
    let mut watcher = match store.watch(request) {
        Ok(watcher) => watcher,
        Err(error) => return write.write_all(format!("end {error}\n").as_bytes()).await,
    };
    watcher.progress_handle().request();
    loop {
        let line = match watcher.next().await {
            Ok(batch) => format!("batch {}{}\n", batch.revision, batch.events.iter().map(change).collect::<String>()),
            Err(error) => {
                return write.write_all(format!("end {error}\n").as_bytes()).await;
            }
        };
        write.write_all(line.as_bytes()).await?;
    }
}
