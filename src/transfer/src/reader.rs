//! The client that reads a volume for a backup, in one or two passes.
//!
//! Only the files that the caller opens are read. The requests of concurrent threads are pipelined on one connection.

use std::io::{self, BufReader, Read};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::entry::{Entry, put_number, take_number};
use crate::protocol::{self, Frame, Request, Settled, Tag, unexpected};

const BUFFER_BYTES: usize = 64 << 10;

/// A connection to the node of a volume. It closes when the last clone is dropped.
#[derive(Clone)]
pub struct Reader(Arc<Connection>);

struct Connection {
    /// With the number of round trips started.
    output: Mutex<(UnixStream, u64)>,
    /// With the number of round trips completed.
    input: Mutex<(BufReader<UnixStream>, u64)>,
    received: Condvar,
    failure: OnceLock<String>,
}

impl Reader {
    /// Sends `request`, which must be for [`crate::Operation::Read`].
    pub fn new(connection: UnixStream, request: &Request) -> io::Result<Reader> {
        protocol::call::<()>(&connection, request)?;
        Ok(Reader(Arc::new(Connection {
            input: Mutex::new((BufReader::with_capacity(BUFFER_BYTES, connection.try_clone()?), 0)),
            output: Mutex::new((connection, 0)),
            received: Condvar::new(),
            failure: OnceLock::new(),
        })))
    }

    /// The entries of the current pass. Each pass can be listed once.
    pub fn entries(&self) -> Entries {
        Entries { reader: self.clone(), batch: Vec::new().into_iter(), is_done: false }
    }

    /// The content of a regular file. Nothing is sent before the first read. In the first pass, the content of a file
    /// that changes is undefined, and the second pass lists the file with another ctime.
    pub fn open(&self, entry: &Entry) -> Content {
        let entry = Entry { path: entry.path.clone(), kind: entry.kind.clone(), xattrs: Vec::new(), ..*entry };
        Content { reader: self.clone(), entry, offset: 0, data: io::Cursor::default(), zeros: 0 }
    }

    /// Ends the first pass: runs the hooks, and freezes the pods while changed files are staged. If the volume has
    /// changed, the caller must list it again, and read each file whose entry differs from the first pass.
    pub fn settle(&self) -> io::Result<Settled> {
        self.exchange(Tag::Settle, &[], |frame| protocol::parse(Tag::Reply, frame))
    }

    /// Returns the first error of this connection, for callers that cannot pass errors on.
    pub fn check(&self) -> io::Result<()> {
        self.0.failure.get().map_or(Ok(()), |failure| Err(io::Error::other(failure.clone())))
    }

    /// The next entries of the current pass. Empty at the end.
    pub(crate) fn next_batch(&self) -> io::Result<Vec<Entry>> {
        self.exchange(Tag::List, &[], parse_batch)
    }

    /// Sends the frames of [`Content::put_request`]. `receive` must call [`Content::receive`] for each, in their order.
    pub(crate) fn fetch(
        &self,
        requests: &[u8],
        receive: impl FnOnce(&mut BufReader<UnixStream>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.round_trip(requests, protocol::TIMEOUT, receive)
    }

    fn exchange<T>(&self, tag: Tag, payload: &[u8], parse: impl FnOnce(Frame) -> io::Result<T>) -> io::Result<T> {
        let mut request = Vec::new();
        protocol::send(&mut request, tag, payload)?;

        let timeout = if tag == Tag::Settle { protocol::LONG_TIMEOUT } else { protocol::TIMEOUT };
        self.round_trip(&request, timeout, |input| protocol::receive(input).and_then(parse))
    }

    /// Sends `requests`, and calls `receive` when their responses are next.
    fn round_trip<T>(
        &self,
        requests: &[u8],
        timeout: Duration,
        receive: impl FnOnce(&mut BufReader<UnixStream>) -> io::Result<T>,
    ) -> io::Result<T> {
        self.check()?;
        let connection = &*self.0;
        let remember =
            |error: io::Error| io::Error::other(connection.failure.get_or_init(|| error.to_string()).clone());
        let turn = {
            let mut output = connection.output.lock();
            // If this fails, so does the read below, which reports the cause.
            drop(io::Write::write_all(&mut output.0, requests));
            output.1 += 1;
            output.1 - 1
        };

        let mut input = connection.input.lock();
        connection.received.wait_while(&mut input, |input| input.1 != turn);
        let response = self.check().and_then(|()| input.0.get_ref().set_read_timeout(Some(timeout)));
        let response = response.and_then(|()| receive(&mut input.0)).map_err(remember);
        input.1 += 1;
        connection.received.notify_all();
        response
    }
}

/// The entries of one pass.
pub struct Entries {
    reader: Reader,
    batch: std::vec::IntoIter<Entry>,
    is_done: bool,
}

impl Iterator for Entries {
    type Item = io::Result<Entry>;

    fn next(&mut self) -> Option<io::Result<Entry>> {
        if self.batch.as_slice().is_empty() && !self.is_done {
            let batch = self.reader.next_batch();
            self.is_done = !batch.as_ref().is_ok_and(|batch| !batch.is_empty());
            match batch {
                Ok(batch) => self.batch = batch.into_iter(),
                Err(error) => return Some(Err(error)),
            }
        }
        self.batch.next().map(Ok)
    }
}

fn parse_batch((tag, payload): Frame) -> io::Result<Vec<Entry>> {
    if tag != Tag::Data {
        return Err(unexpected(tag));
    }
    let (mut rest, mut entries) = (payload.as_slice(), Vec::new());
    while !rest.is_empty() {
        let entry = Entry::decode(&mut rest)?;
        if !entry.path.components().all(|part| matches!(part, std::path::Component::Normal(_))) {
            return Err(protocol::malformed(&format!("{:?} is not in the volume", entry.path)));
        }
        entries.push(entry);
    }
    Ok(entries)
}

/// The content of one file.
pub struct Content {
    reader: Reader,
    entry: Entry,
    /// The offset of the next request.
    offset: u64,
    data: io::Cursor<Vec<u8>>,
    /// The rest of the current hole.
    zeros: u64,
}

impl Content {
    fn fetch(&mut self) -> io::Result<()> {
        let mut request = Vec::new();
        self.put_request(&mut request)?;
        self.reader.clone().fetch(&request, |input| self.receive(input))
    }

    /// Appends the frame that requests the next piece.
    pub(crate) fn put_request(&self, requests: &mut Vec<u8>) -> io::Result<()> {
        let mut payload = Vec::with_capacity(128);
        self.entry.encode(&mut payload);
        put_number(&mut payload, self.offset);
        protocol::send(requests, Tag::Read, &payload)
    }

    /// Reads the response to [`Content::put_request`].
    pub(crate) fn receive(&mut self, input: &mut impl Read) -> io::Result<()> {
        let rest = self.entry.size - self.offset;
        let (data, zeros) = match protocol::receive(input)? {
            (Tag::Data, data) if (1..=rest).contains(&(data.len() as u64)) => (data, 0),
            (Tag::Hole, payload) => (Vec::new(), take_number(&mut payload.as_slice())?.clamp(1, rest)),
            (Tag::End, _) => (Vec::new(), 0),
            (tag, _) => return Err(unexpected(tag)),
        };

        let length = data.len() as u64 + zeros;
        self.offset += if length == 0 { rest } else { length };
        (self.data, self.zeros) = (io::Cursor::new(data), zeros);
        Ok(())
    }
}

impl Read for Content {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let is_empty = self.zeros == 0 && self.data.position() == self.data.get_ref().len() as u64;
        if is_empty && self.offset < self.entry.size {
            self.fetch()?;
        }
        if self.zeros == 0 {
            return self.data.read(buffer);
        }
        let length = usize::try_from(self.zeros).unwrap_or(usize::MAX).min(buffer.len());
        buffer[..length].fill(0);
        self.zeros -= length as u64;
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{contents, list, random_change, random_tree, request, serve, work_dir};
    use crate::{Kind, Operation, Time, Workload};
    use rand::{SeedableRng, rngs::StdRng};
    use std::collections::BTreeMap;
    use std::fs;
    use std::path::{Path, PathBuf};
    use std::time::Instant;

    type Files = BTreeMap<PathBuf, (Entry, Vec<u8>)>;
    type Step = Box<dyn FnMut(&str) -> io::Result<()> + Send>;

    /// Calls its function with the name of each step.
    struct Pods(Step);

    impl Workload for Pods {
        fn is_running(&self) -> bool {
            false
        }

        fn run_pre_hooks(&mut self) -> io::Result<()> {
            self.0("pre-hook")
        }

        fn run_post_hooks(&mut self) -> io::Result<()> {
            self.0("post-hook")
        }

        fn while_frozen(&mut self, work: &mut dyn FnMut(Option<Instant>) -> io::Result<()>) -> io::Result<u32> {
            self.0("freeze")?;
            work(None).map(|()| 1)
        }
    }

    fn volume() -> (tempfile::TempDir, PathBuf) {
        let top = tempfile::tempdir().unwrap();
        let volume = top.path().join("volume");
        fs::create_dir(&volume).unwrap();
        (top, volume)
    }

    /// With a negative `recent_seconds`, files that the test has just written count as old.
    fn connect(volume: &Path, recent_seconds: i64, step: Step) -> Reader {
        let (volume, work) = (volume.to_owned(), work_dir(volume.parent().unwrap()));
        let connection = serve(move |session| {
            session.recent_seconds = recent_seconds;
            session.serve_reader(&volume, &work, &mut Pods(step))
        });
        Reader::new(connection, &request(Operation::Read)).unwrap()
    }

    /// One pass of a backup, which takes the content of unchanged entries from `parent`.
    fn pass(reader: &Reader, parent: &Files, mut before_read: impl FnMut()) -> Files {
        let mut files = Files::new();
        for entry in reader.entries().map(Result::unwrap) {
            let mut content = Vec::new();
            match parent.get(&entry.path) {
                Some((known, data)) if *known == entry => content.clone_from(data),
                _ if entry.kind == Kind::File => {
                    before_read();
                    reader.open(&entry).read_to_end(&mut content).unwrap();
                }
                _ => {}
            }
            files.insert(entry.path.clone(), (entry, content));
        }
        files
    }

    #[test]
    fn result_is_the_volume_at_the_freeze() {
        for seed in 0..12 {
            let (_top, volume) = volume();
            random_tree(&volume, seed);
            let (at_freeze, expected) = std::sync::mpsc::channel();
            let (path, mut random) = (volume.clone(), StdRng::seed_from_u64(seed + 100));
            let step = move |step: &str| {
                (0..5).for_each(|_| random_change(&path, &mut random));
                if step == "freeze" {
                    at_freeze.send(contents(&path)).unwrap();
                }
                Ok(())
            };
            let reader = connect(&volume, 0, Box::new(step));
            let mut random = StdRng::seed_from_u64(seed + 200);
            let first = pass(&reader, &Files::new(), || random_change(&volume, &mut random));
            assert!(reader.settle().unwrap().changed, "seed {seed}");
            let second = pass(&reader, &first, || random_change(&volume, &mut random));
            let without_ctime = |(entry, data): (Entry, Vec<u8>)| (Entry { ctime: Time::default(), ..entry }, data);
            let expected: Vec<_> = expected.recv().unwrap().into_iter().map(without_ctime).collect();
            assert!(second.into_values().map(without_ctime).eq(expected), "seed {seed}");
        }
    }

    #[test]
    fn unchanged_volume_needs_no_freeze_and_no_second_pass() {
        let (_top, volume) = volume();
        random_tree(&volume, 3);
        let no_freeze = |step: &str| if step == "freeze" { Err(io::Error::other("frozen")) } else { Ok(()) };
        let reader = connect(&volume, -60, Box::new(no_freeze));
        let entries: Vec<_> = reader.entries().map(Result::unwrap).collect();
        let expected = contents(&volume);
        assert_eq!(entries.len(), expected.len());
        std::thread::scope(|scope| {
            for (entry, (_, expected)) in entries.iter().zip(&expected) {
                let mut content = reader.open(entry);
                scope.spawn(move || {
                    let mut data = Vec::new();
                    content.read_to_end(&mut data).unwrap();
                    assert!(data == *expected, "{:?}", entry.path);
                });
            }
        });
        assert_eq!(reader.settle().unwrap(), Settled::default());
    }

    #[test]
    fn reads_a_file_again_whose_directory_was_briefly_renamed() {
        let (_top, volume) = volume();
        fs::create_dir(volume.join("a")).unwrap();
        fs::write(volume.join("a/file"), "data").unwrap();
        let reader = connect(&volume, -60, Box::new(|_| Ok(())));
        let first = pass(&reader, &Files::new(), || fs::rename(volume.join("a"), volume.join("b")).unwrap());
        fs::rename(volume.join("b"), volume.join("a")).unwrap();
        assert_eq!(first[Path::new("a/file")], (list(&volume).pop().unwrap(), Vec::new()));
        assert!(reader.settle().unwrap().changed);
        assert_eq!(pass(&reader, &first, || ())[Path::new("a/file")].1, b"data");
    }

    #[test]
    fn post_hook_runs_after_a_failure_and_the_error_is_kept() {
        for failing in ["pre-hook", "freeze"] {
            let (_top, volume) = volume();
            let (steps, seen) = std::sync::mpsc::channel();
            let step = move |step: &str| {
                steps.send(step.to_owned()).unwrap();
                if step == failing { Err(io::Error::other(failing)) } else { Ok(()) }
            };
            let reader = connect(&volume, 60, Box::new(step));
            pass(&reader, &Files::new(), || ());
            assert_eq!(reader.settle().unwrap_err().to_string(), failing);
            assert_eq!(reader.check().unwrap_err().to_string(), failing);
            assert_eq!(seen.try_iter().last().unwrap(), "post-hook");
        }
    }
}
