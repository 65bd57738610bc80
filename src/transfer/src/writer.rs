//! The client that writes a volume, and the copy from one node to another.

use std::fs::DirBuilder;
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use crate::entry::{Entry, Kind, Totals};
use crate::files::{WorkDir, failed, is_zero};
use crate::protocol::{self, CHUNK_BYTES, Operation, Request, Tag, WireRequest, unexpected};
use crate::session::Session;

const BUFFER_BYTES: usize = 64 << 10;
/// The default eviction threshold, because a server may be running beside a local writer.
const DEFAULT_MIN_FREE_PERCENT: u8 = 5;

/// Sends the new contents of a volume. Dropping it without [`Writer::commit`] leaves the old data.
pub struct Writer {
    output: BufWriter<UnixStream>,
    /// The bytes sent since the last check for an error from the node.
    unchecked_bytes: usize,
}

impl Writer {
    /// Sends `request`, which must be for [`crate::Operation::Write`] or [`crate::Operation::Import`].
    pub fn new(connection: UnixStream, request: &Request) -> io::Result<Writer> {
        Self::start(connection, request, false)
    }

    /// Like [`Writer::new`], for files that were read on another node. The node checks them like those of a move.
    #[doc(hidden)]
    pub fn foreign(connection: UnixStream, request: &Request) -> io::Result<Writer> {
        Self::start(connection, request, true)
    }

    fn start(connection: UnixStream, request: &Request, foreign: bool) -> io::Result<Writer> {
        protocol::exchange::<()>(&connection, &WireRequest { request: request.clone(), foreign })?;
        Ok(Writer { output: BufWriter::with_capacity(BUFFER_BYTES, connection), unchecked_bytes: 0 })
    }

    /// Writes a volume to the new directory `dir` on this host. After a failure, the caller removes `dir`.
    pub fn local(dir: &Path, volume: &str, capacity: u64) -> io::Result<Writer> {
        DirBuilder::new().mode(0o700).create(dir).map_err(failed("create", dir))?;
        let (client, server) = UnixStream::pair()?;
        let mut session = Session::new(server)?;
        std::thread::Builder::new().name("rk-writer".to_owned()).spawn(move || {
            let received = session.request().and_then(|request| {
                let work = WorkDir { path: request.path.clone(), min_free_percent: DEFAULT_MIN_FREE_PERCENT };
                let totals = session.receive_files(&work, &request)?;
                durable::sync_parent(&work.path)?;
                session.reply(&totals)
            });
            if let Err(error) = received {
                session.fail(&error.to_string());
            }
        })?;
        let (volume, path) = (volume.to_owned(), dir.to_owned());
        Writer::new(client, &Request { operation: Operation::Write, volume, path, claim: None, capacity })
    }

    /// Adds an entry, the root first. `content` must have `entry.size` bytes for a regular file, also for each of its
    /// hard links, and is ignored otherwise.
    pub fn add(&mut self, entry: &Entry, content: &mut dyn Read) -> io::Result<()> {
        self.begin(entry)?;
        if entry.kind != Kind::File {
            return Ok(());
        }
        let mut chunk = Vec::new();
        while (&mut *content).take(CHUNK_BYTES as u64).read_to_end(&mut chunk)? > 0 {
            self.write_all(&chunk)?;
            chunk.clear();
        }
        Ok(())
    }

    /// Like [`Writer::add`], but the caller writes the content to this writer.
    pub fn begin(&mut self, entry: &Entry) -> io::Result<()> {
        self.send(BUFFER_BYTES / 64, |output| protocol::send_entry(output, entry))
    }

    /// Returns after the volume has been replaced atomically and durably.
    pub fn commit(mut self) -> io::Result<Totals> {
        self.send(0, |output| protocol::send(output, Tag::End, &[]).and_then(|()| protocol::flush(output)))?;
        self.output.get_ref().set_read_timeout(Some(protocol::LONG_TIMEOUT))?;
        protocol::parse(Tag::Reply, protocol::receive(self.output.get_mut())?)
    }

    /// Sends about `bytes`, and fails early if the node has reported an error.
    fn send(
        &mut self,
        bytes: usize,
        send: impl FnOnce(&mut BufWriter<UnixStream>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes >= CHUNK_BYTES {
            self.unchecked_bytes = 0;
            self.check()?;
        }
        send(&mut self.output).or_else(|error| self.check().and(Err(error)))
    }

    fn check(&mut self) -> io::Result<()> {
        let ready = poll(&mut [PollFd::new(self.output.get_ref().as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO);
        if ready != Ok(1) {
            return Ok(());
        }
        Err(unexpected(protocol::receive(self.output.get_mut())?.0))
    }
}

impl Write for Writer {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        let data = &data[..data.len().min(CHUNK_BYTES)];
        match data.len() {
            0 => {}
            length if is_zero(data) => self.send(length, |output| protocol::send_hole(output, length as u64))?,
            length => self.send(length, |output| protocol::send(output, Tag::Data, data))?,
        }
        Ok(data.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.send(0, protocol::flush)
    }
}

/// Copies a volume to `target` and commits it. `request` must be for [`crate::Operation::Export`]. `progress` gets the
/// amount of data so far.
pub fn copy(
    source: UnixStream,
    request: &Request,
    mut target: Writer,
    progress: &mut dyn FnMut(Totals),
) -> io::Result<Totals> {
    let on = |side: &str, error: io::Error| io::Error::new(error.kind(), format!("on the {side} node: {error}"));
    protocol::call::<()>(&source, request).map_err(|error| on("source", error))?;
    let (mut source, mut sent) = (BufReader::with_capacity(BUFFER_BYTES, source), Totals::default());
    loop {
        let (tag, payload) = protocol::receive(&mut source).map_err(|error| on("source", error))?;
        match tag {
            Tag::End => return target.commit().map_err(|error| on("target", error)),
            Tag::Entry => sent.entries += 1,
            Tag::Data => sent.bytes += payload.len() as u64,
            Tag::Hole => {}
            tag => return Err(on("source", unexpected(tag))),
        }
        target
            .send(payload.len(), |output| protocol::send(output, tag, &payload))
            .map_err(|error| on("target", error))?;
        progress(sent);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Time;
    use crate::testing::{contents, list, random_tree, request, serve, work_dir};
    use std::collections::BTreeMap;
    use std::fs;
    use std::os::unix::fs::{FileExt, MetadataExt};

    fn connect(work: &WorkDir) -> Writer {
        let work = work.clone();
        let connection = serve(move |session| {
            let totals = session.receive_files(&work, &request(Operation::Write))?;
            session.reply(&totals)
        });
        Writer::new(connection, &request(Operation::Write)).unwrap()
    }

    /// The files without their ctimes, and with the position of their first link in place of the inode.
    fn comparable(dir: &Path) -> Vec<(Entry, Vec<u8>)> {
        let (mut files, mut inodes) = (contents(dir), BTreeMap::new());
        for (position, (entry, _)) in (0u64..).zip(&mut files) {
            entry.inode = *inodes.entry(entry.inode).or_insert(position);
            entry.ctime = Time::default();
        }
        files
    }

    #[test]
    fn written_and_copied_volumes_equal_their_source() {
        for seed in 0..6 {
            let (source, top) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            random_tree(source.path(), seed);
            let target = top.path().join("target");
            let mut writer = Writer::local(&target, "pv", 1 << 30).unwrap();
            let totals = if seed % 2 == 0 {
                for (entry, data) in contents(source.path()) {
                    writer.add(&entry, &mut data.as_slice()).unwrap();
                }
                writer.commit()
            } else {
                let path = source.path().to_owned();
                let source = serve(move |session| session.send_files(&path));
                copy(source, &request(Operation::Export), writer, &mut |_| ())
            };
            assert_eq!(totals.unwrap().entries, list(source.path()).len() as u64);
            assert!(comparable(&target) == comparable(source.path()), "seed {seed}");
        }
    }

    #[test]
    fn holes_are_neither_sent_nor_allocated() {
        let (source, top) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let file = fs::File::create(source.path().join("sparse")).unwrap();
        file.set_len(1 << 36).unwrap();
        file.write_all_at(b"data", 1 << 35).unwrap();
        let (path, work, mut sent) = (source.path().to_owned(), work_dir(top.path()), Totals::default());
        let exported = serve(move |session| session.send_files(&path));
        copy(exported, &request(Operation::Export), connect(&work), &mut |totals| sent = totals).unwrap();
        let (file, mut data) = (fs::File::open(work.path.join("sparse")).unwrap(), [0; 4]);
        file.read_exact_at(&mut data, 1 << 35).unwrap();
        let metadata = file.metadata().unwrap();
        assert_eq!((&data, metadata.len()), (b"data", 1 << 36));
        assert!(metadata.blocks() < 1024 && sent.bytes <= CHUNK_BYTES as u64, "{metadata:?} {sent:?}");
    }

    #[test]
    fn full_disk_stops_the_writer_early() {
        let top = tempfile::tempdir().unwrap();
        let root = list(top.path()).remove(0);
        let mut writer = connect(&WorkDir { min_free_percent: 101, ..work_dir(top.path()) });
        writer.begin(&root).unwrap();
        let endless = Entry { path: "file".into(), kind: Kind::File, size: 1 << 50, links: 1, ..root };
        let error = writer.add(&endless, &mut io::repeat(1)).unwrap_err();
        assert!(error.to_string().contains("of the disk"), "{error}");
    }
}
