//! Implements openraft's network traits over a [`PeerClient`]. Without a transport no peer is reachable; a single voter
//! needs none.

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use openraft::error::{Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::Snapshot;
use openraft::{OptionalSend, RaftNetwork, RaftNetworkFactory, StorageError, StorageIOError, Vote};

use super::Types;
use super::log_files::LogFiles;
use super::message_validation::{self, SentAppend};
use crate::disk::{self, Disk, DiskFile};
use crate::member_types::Member;
use crate::peer_client::{CallError, PeerClient};
use crate::rpc::{Offer, Request, Response};
use crate::witness;

type Failure<E = openraft::error::Infallible> = RPCError<u64, Member, RaftError<u64, E>>;
type SnapshotFailure = StreamingError<Types, Fatal<u64>>;

/// The initial back-off after a failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(10);
/// The size of the snapshot chunk in one request.
const CHUNK: usize = 2 << 20;
/// Attempts per request before a snapshot transfer is abandoned. The next transfer resumes it.
const MAX_ATTEMPTS: u32 = 5;

#[derive(Debug, thiserror::Error)]
#[error("member {0:016x} sent a response that does not match the request")]
struct UnexpectedResponse(u64);

#[derive(Debug, thiserror::Error)]
#[error("member {0:016x} received a damaged snapshot; resending it from the start")]
struct Damaged(u64);

#[derive(Debug, thiserror::Error)]
#[error("cannot encrypt the entries for witness {0:016x}")]
struct NotEncrypted(u64);

#[derive(Debug, thiserror::Error)]
#[error("member {0:016x} needs a snapshot, and a witness has none")]
struct NoSnapshot(u64);

#[derive(Debug, Clone)]
pub(crate) struct Network {
    pub(crate) link: Arc<PeerClient>,
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) files: Arc<LogFiles>,
    /// The maximum back-off for an unreachable member.
    pub(crate) max_backoff: Duration,
    /// The timeout for snapshot chunks and votes.
    pub(crate) rpc_timeout: Duration,
}

/// The connection to one peer.
#[derive(Debug)]
pub(crate) struct Peer {
    network: Network,
    id: u64,
    member: Member,
    /// Failures since the last success.
    failures: u32,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &Member) -> Peer {
        Peer { network: self.clone(), id: target, member: node.clone(), failures: 0 }
    }
}

impl Peer {
    async fn call(&self, request: &Request, limit: Duration) -> Result<Response, CallError> {
        self.network.link.call(self.id, &self.member, request, limit).await
    }

    fn wrong(&self) -> UnexpectedResponse {
        tracing::info!(member = self.id, "rejected Raft response: it does not match the request");
        UnexpectedResponse(self.id)
    }

    /// Backs off after a failure. The Raft core would either retry immediately, thousands of times per second, or use
    /// its own back-off, which is not deterministic in simulations.
    async fn back_off(&mut self) {
        let delay =
            INITIAL_BACKOFF.saturating_mul(2_u32.saturating_pow(self.failures.min(16))).min(self.network.max_backoff);
        self.failures = self.failures.saturating_add(1);
        tokio::time::sleep(delay).await;
    }

    async fn failed<T, E: std::error::Error>(
        &mut self,
        error: impl std::error::Error + Send + 'static,
    ) -> Result<T, Failure<E>> {
        self.back_off().await;
        Err(RPCError::Network(NetworkError::new(&error)))
    }

    /// The timeout for a response that needs a flush. If the local disk is slow, the peers' disks may be too.
    fn append_timeout(&self, usual: Duration) -> Duration {
        usual.max(self.network.files.slowest_flush() * 3).min(self.network.rpc_timeout)
    }

    /// Retries a request whose response was lost. All requests of a transfer are idempotent.
    async fn call_with_retry(&self, request: &Request, limit: Duration) -> Result<Response, SnapshotFailure> {
        let mut tries = 1;
        loop {
            match self.call(request, limit).await {
                Ok(response) => return Ok(response),
                Err(CallError::Lost) if tries < MAX_ATTEMPTS => tries += 1,
                Err(error) => return Err(NetworkError::new(&error).into()),
            }
        }
    }

    async fn send(
        &self,
        vote: Vote<u64>,
        snapshot: Snapshot<Types>,
        limit: Duration,
    ) -> Result<SnapshotResponse<u64>, SnapshotFailure> {
        if self.network.link.witness {
            return Err(NetworkError::new(&NoSnapshot(self.id)).into());
        }
        let (disk, file, meta) = (&*self.network.disk, snapshot.snapshot.0, snapshot.meta);
        let empty = self.member.is_witness().then(|| witness::empty_snapshot(self.network.link.cluster.id, &meta));
        let empty = empty.transpose().map_err(|error| NetworkError::new(&error))?;
        let measured = file.clone();
        let (size, crc) = match &empty {
            Some(empty) => (empty.len() as u64, crc32fast::hash(empty)),
            None => reading(disk, move || measure(&*measured)).await?,
        };
        let offer = Request::Offer(Box::new(Offer { vote, meta, size, crc }));
        let timeout = self.network.rpc_timeout;
        let mut response = self.call_with_retry(&offer, timeout).await?;
        loop {
            let offset = match response {
                Response::Have { vote: theirs, .. } if theirs > vote => return Ok(SnapshotResponse::new(theirs)),
                Response::Have { offset, .. } if offset < size => offset,
                Response::Have { .. } => break,
                Response::Restart => return Err(NetworkError::new(&Damaged(self.id)).into()),
                _ => return Err(NetworkError::new(&UnexpectedResponse(self.id)).into()),
            };
            let from = file.clone();
            let data = match &empty {
                Some(empty) => empty.slice(usize::try_from(offset).unwrap_or(empty.len())..),
                None => reading(disk, move || chunk(&*from, size, offset)).await?,
            };
            response = self.call_with_retry(&Request::Chunk { crc, offset, data }, timeout).await?;
        }
        match self.call_with_retry(&Request::Install { crc }, limit).await? {
            Response::Installed(vote) => Ok(SnapshotResponse::new(vote)),
            Response::Restart => Err(NetworkError::new(&Damaged(self.id)).into()),
            _ => Err(NetworkError::new(&UnexpectedResponse(self.id)).into()),
        }
    }

    async fn send_with_backoff(
        &mut self,
        vote: Vote<u64>,
        snapshot: Snapshot<Types>,
        limit: Duration,
    ) -> Result<SnapshotResponse<u64>, SnapshotFailure> {
        let sent = self.send(vote, snapshot, limit).await;
        match &sent {
            Ok(_) => self.failures = 0,
            Err(_) => self.back_off().await,
        }
        sent
    }
}

/// Reads from a snapshot on the blocking pool.
async fn reading<T: Send + 'static>(
    disk: &dyn Disk,
    read: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, SnapshotFailure> {
    let read = disk::blocking(disk, read).await.map_err(io::Error::from).flatten();
    read.map_err(|error| StorageError::from(StorageIOError::read_snapshot(None, &error)).into())
}

/// Size and checksum of a whole file.
pub(crate) fn measure(file: &dyn DiskFile) -> io::Result<(u64, u32)> {
    let size = file.len()?;
    let mut hasher = crc32fast::Hasher::new();
    let mut offset = 0;
    while offset < size {
        let data = chunk(file, size, offset)?;
        hasher.update(&data);
        offset += data.len() as u64;
    }
    Ok((size, hasher.finalize()))
}

fn chunk(file: &dyn DiskFile, size: u64, offset: u64) -> io::Result<Bytes> {
    let length = usize::try_from(size.saturating_sub(offset)).unwrap_or(CHUNK).min(CHUNK);
    let mut data = vec![0; length];
    file.read_exact_at(&mut data, offset)?;
    Ok(Bytes::from(data))
}

impl RaftNetwork<Types> for Peer {
    async fn append_entries(
        &mut self,
        mut request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<u64>, Failure> {
        let link = &self.network.link;
        if self.member.is_witness()
            && !link.witness
            && link
                .transport
                .as_deref()
                .and_then(|keys| witness::encrypt(keys, link.cluster, &mut request.entries))
                .is_none()
        {
            return self.failed(NotEncrypted(self.id)).await;
        }
        let sent = SentAppend::from(&request);
        let limit = self.append_timeout(option.hard_ttl());
        match self.call(&Request::Append(request), limit).await {
            Ok(Response::Append(response)) if sent.is_valid_response(&response, self.network.link.me) => {
                self.failures = 0;
                Ok(response)
            }
            Ok(_) => self.failed(self.wrong()).await,
            Err(error) => self.failed(error).await,
        }
    }

    /// A voter flushes its vote before it responds, which can be slow.
    async fn vote(&mut self, request: VoteRequest<u64>, _option: RPCOption) -> Result<VoteResponse<u64>, Failure> {
        let (requested, limit) = (request.vote, self.network.rpc_timeout);
        match self.call(&Request::Vote(request), limit).await {
            Ok(Response::Vote(response))
                if message_validation::is_valid_vote_response(&requested, &response, self.network.link.me) =>
            {
                Ok(response)
            }
            Ok(_) => self.failed(self.wrong()).await,
            Err(error) => self.failed(error).await,
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<u64>,
        snapshot: Snapshot<Types>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, SnapshotFailure> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send_with_backoff(vote, snapshot, option.hard_ttl()) => sent,
        }
    }
}
