//! The node's side of a connection. The caller decides whether a request is allowed, and owns the directories.

use std::io::{self, BufReader, BufWriter};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use runtime::project_quota;
use serde::Serialize;

use crate::builder::TreeBuilder;
use crate::consistency::{ConsistentView, RECENT_SECONDS, Workload, changed, read_unchanged};
use crate::entry::{Entry, Kind, Totals, take_number};
use crate::files::{Piece, WorkDir, failed, open_file, open_root};
use crate::privileged_files;
use crate::protocol::{self, Operation, Request, Tag, WireRequest, unexpected};
use crate::walk::Walk;

const BUFFER_BYTES: usize = 64 << 10;
/// The size at which a batch of entries is sent.
const BATCH_BYTES: usize = 256 << 10;
/// How long the client may take to send its request, and to close the connection after an error.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(30);

/// One connection from a client.
pub struct Session {
    input: BufReader<UnixStream>,
    output: BufWriter<UnixStream>,
    pub(crate) recent_seconds: i64,
    /// The client sends files that were read on another node.
    is_foreign: bool,
}

impl Session {
    pub fn new(connection: UnixStream) -> io::Result<Session> {
        let input = BufReader::with_capacity(BUFFER_BYTES, connection.try_clone()?);
        let output = BufWriter::with_capacity(BUFFER_BYTES, connection);
        Ok(Session { input, output, recent_seconds: RECENT_SECONDS, is_foreign: false })
    }

    /// Waits for the client's request.
    pub fn request(&mut self) -> io::Result<Request> {
        self.input.get_ref().set_read_timeout(Some(CLIENT_TIMEOUT))?;
        let WireRequest { request, foreign } = protocol::parse(Tag::Request, protocol::receive(&mut self.input)?)?;
        self.is_foreign = foreign || request.operation == Operation::Import;
        self.input.get_ref().set_read_timeout(None)?;
        Ok(request)
    }

    pub fn reply(&mut self, value: &impl Serialize) -> io::Result<()> {
        protocol::send(&mut self.output, Tag::Reply, &serde_json::to_vec(value)?)?;
        protocol::flush(&mut self.output)
    }

    /// Reports an error and ends the session.
    pub fn fail(mut self, message: &str) {
        let mut report = || {
            protocol::send(&mut self.output, Tag::Error, message.as_bytes())?;
            protocol::flush(&mut self.output)?;
            self.output.get_ref().shutdown(Shutdown::Write)?;
            // Closing a connection with unread input could discard the message.
            self.input.get_ref().set_read_timeout(Some(CLIENT_TIMEOUT))?;
            io::copy(&mut self.input, &mut io::sink())
        };
        if let Err(error) = report() {
            tracing::debug!(%error, "cannot report the failure of a volume transfer to its client");
        }
    }

    /// Serves a [`crate::Reader`] until it disconnects.
    pub fn serve_reader(&mut self, volume: &Path, work: &WorkDir, workload: &mut dyn Workload) -> io::Result<()> {
        let mut view = ConsistentView::open(volume, work, workload.is_running(), self.recent_seconds)?;
        self.reply(&())?;
        loop {
            match protocol::receive(&mut self.input) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => return Ok(()),
                Err(error) => return Err(error),
                Ok((Tag::List, _)) => {
                    let mut batch = Vec::new();
                    while batch.len() < BATCH_BYTES
                        && let Some(entry) = view.next_entry()?
                    {
                        entry.encode(&mut batch);
                    }
                    protocol::send(&mut self.output, Tag::Data, &batch)?;
                }
                Ok((Tag::Read, payload)) => {
                    let mut payload = payload.as_slice();
                    let (entry, offset) = (Entry::decode(&mut payload)?, take_number(&mut payload)?);
                    self.send_piece(&view.read(&entry, offset).map_err(failed("read", &entry.path))?)?;
                }
                Ok((Tag::Settle, _)) => self.reply(&view.settle(workload)?)?,
                Ok((tag, _)) => return Err(unexpected(tag)),
            }

            // The responses to requests that arrived together leave together.
            if self.input.buffer().is_empty() {
                protocol::flush(&mut self.output)?;
            }
        }
    }

    /// Sends a piece, and returns the number of bytes that it covers.
    fn send_piece(&mut self, piece: &Piece) -> io::Result<u64> {
        match piece {
            Piece::Data(data) => protocol::send(&mut self.output, Tag::Data, data).map(|()| data.len() as u64),
            Piece::Hole(bytes) => protocol::send_hole(&mut self.output, *bytes).map(|()| *bytes),
            Piece::End => protocol::send(&mut self.output, Tag::End, &[]).map(|()| 0),
        }
    }

    /// Sends all files of a volume that nothing writes to, for [`crate::copy`].
    pub fn send_files(&mut self, volume: &Path) -> io::Result<()> {
        let root = open_root(volume)?;
        self.reply(&())?;
        for entry in Walk::new(&root)? {
            let entry = entry?;
            protocol::send_entry(&mut self.output, &entry)?;
            if entry.kind != Kind::File || entry.size == 0 {
                continue;
            }
            let file = open_file(&root, &entry).and_then(|file| file.ok_or_else(changed));
            let (file, mut offset) = (file.map_err(failed("read", &entry.path))?, 0);
            while offset < entry.size {
                let piece = read_unchanged(&file, &entry, offset).map_err(failed("read", &entry.path))?;
                offset += self.send_piece(&piece)?;
            }
        }
        protocol::send(&mut self.output, Tag::End, &[])?;
        protocol::flush(&mut self.output)
    }

    /// Stores the files of a [`crate::Writer`] in `work`, and flushes them to disk. The caller then moves the directory
    /// into place and replies with the totals.
    pub fn receive_files(&mut self, work: &WorkDir, request: &Request) -> io::Result<Totals> {
        if request.capacity == 0 {
            return self.build(work, &request.path);
        }
        // Assign the quota project while the directory is empty, so that all files count. The limit comes last, because
        // a full volume may need a few more blocks here. The first pod sets the exact limit and reports any failure.
        drop(project_quota::limit(&work.path, &request.volume, 0));
        let totals = self.build(work, &request.path)?;
        let bytes = request.capacity.saturating_add(request.capacity / 16).saturating_add(1 << 20);
        drop(project_quota::limit(&work.path, &request.volume, bytes));
        Ok(totals)
    }

    fn build(&mut self, work: &WorkDir, volume: &Path) -> io::Result<Totals> {
        // `work` may be inside the volume, whose own mode is about to be replaced.
        let parent = work.path.ancestors().skip(1).find(|dir| *dir != volume).unwrap_or(&work.path);
        let is_exposed = self.is_foreign && !privileged_files::is_private(parent)?;
        let mut builder = TreeBuilder::new(work)?;
        self.reply(&())?;
        loop {
            let (tag, payload) = protocol::receive(&mut self.input)?;
            match tag {
                Tag::Entry => {
                    let entry = Entry::decode(&mut payload.as_slice())?;
                    if is_exposed {
                        privileged_files::reject(&entry, parent)?;
                    }
                    builder.add(entry)?;
                }
                Tag::Data => builder.write(&payload)?,
                Tag::Hole => builder.skip(take_number(&mut payload.as_slice())?).map(drop)?,
                Tag::End => return builder.finish(),
                tag => return Err(unexpected(tag)),
            }
        }
    }
}
