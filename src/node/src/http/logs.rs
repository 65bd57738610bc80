//! Container logs: `GET /containerLogs/{namespace}/{pod}/{container}`.
//!
//! [`entry`] parses the log format, [`files`] finds a log's files and the start position, [`reader`] produces the
//! response, and [`watch`] reports file changes. The response is streamed: only one buffer is held, and an idle
//! `follow` request causes no wake-ups.

mod entry;
mod files;
mod reader;
pub(crate) mod watch;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use http::{HeaderValue, Request, Response, StatusCode, header};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use jiff::Timestamp;
use objects::status::{Qualified, Reason, Status};
use tokio::sync::mpsc;

use super::Api;
use super::query::LogQuery;
use super::responses::{self, Body};
use super::route::ContainerPath;
use crate::{ContainerHandle, LookupError};

use self::reader::{LogReader, ReadOutcome};

/// The number of chunks that are read at a time and buffered for a slow client.
const READ_AHEAD_CHUNKS: usize = 4;
/// How long a `follow` request waits for a container that is about to start.
const START_WAIT: Duration = Duration::from_secs(3);

pub(super) async fn serve(api: &Arc<Api>, target: &ContainerPath, request: &Request<Incoming>) -> Response<Body> {
    let query = match LogQuery::parse(request.uri().query().unwrap_or_default(), Timestamp::now()) {
        Ok(query) => query,
        Err(error) => return responses::status(&Status::custom(422, Reason::Invalid, error.to_string())),
    };
    match find(api, target, &query).await {
        Ok(container) => stream(api, container, query),
        Err(error) => responses::status(&lookup_error_status(&error)),
    }
}

fn lookup_error_status(error: &LookupError) -> Status {
    match error {
        LookupError::NoPod(name) => Status::not_found(Qualified::new("", "pods"), name),
        LookupError::Waiting { pod, container, reason } => {
            // Upstream has special messages for two reasons.
            let why = match reason.as_str() {
                "ErrImagePull" => "image can't be pulled",
                "ImagePullBackOff" => "trying and failing to pull image",
                other => other,
            };
            Status::bad_request(format!("container \"{container}\" in pod \"{pod}\" is waiting to start: {why}"))
        }
        other => Status::bad_request(other.to_string()),
    }
}

/// Finds the container. A `follow` request waits briefly for it to start.
async fn find(api: &Api, target: &ContainerPath, query: &LogQuery) -> Result<ContainerHandle, LookupError> {
    let lookup = || {
        let pod = &target.pod;
        api.host.container(&pod.namespace, &pod.name, pod.uid.as_deref(), &target.container, query.previous)
    };
    let started = async {
        loop {
            // Subscribe before the lookup, so that no start is missed.
            let next = api.host.next_start();
            match lookup() {
                Err(LookupError::Waiting { reason, .. }) if query.follow && reason == "ContainerCreating" => next.await,
                other => return other,
            }
        }
    };
    match tokio::time::timeout(START_WAIT, started).await {
        Ok(found) => found,
        Err(_) => lookup(),
    }
}

/// Carries the chunks of the response, then an empty chunk as the end marker. Without the marker the response is
/// aborted, so that a client cannot mistake a partial log for a complete one.
type ChunkSender = mpsc::Sender<io::Result<Bytes>>;

fn stream(api: &Arc<Api>, container: ContainerHandle, query: LogQuery) -> Response<Body> {
    let (chunks, body) = mpsc::channel(READ_AHEAD_CHUNKS);
    let session = copy(api.clone(), container, query, chunks.clone());
    api.spawn(async move {
        let end = session.await.map(|()| Bytes::new());
        if let Err(error) = &end {
            tracing::warn!(%error, "cannot read container log; aborting the response");
        }
        if chunks.send(end).await.is_err() {
            tracing::trace!("log client disconnected");
        }
    });
    let mut response = Response::new(StreamBody::new(frames(body)).boxed());
    *response.status_mut() = StatusCode::OK;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

fn frames(chunks: mpsc::Receiver<io::Result<Bytes>>) -> impl Stream<Item = io::Result<Frame<Bytes>>> {
    futures::stream::unfold(Some(chunks), async |chunks| {
        let mut chunks = chunks?;
        match chunks.recv().await {
            Some(Ok(chunk)) if chunk.is_empty() => None,
            Some(Ok(chunk)) => Some((Ok(Frame::data(chunk)), Some(chunks))),
            Some(Err(error)) => Some((Err(error), None)),
            None => Some((Err(io::Error::other("the node is stopping")), None)),
        }
    })
}

/// Sends the log. With `follow`, continues until the container exits or the client disconnects.
async fn copy(api: Arc<Api>, container: ContainerHandle, query: LogQuery, chunks: ChunkSender) -> io::Result<()> {
    let follow = query.follow && !query.previous && container.running;
    // Start watching before the first read, so that no write is missed.
    let mut changes = follow.then(|| watch::watch(container.log_path.parent())).transpose()?;
    let mut reader = LogReader::new(container.log_path.clone(), query);
    let ended = api.host.ended(&container.id);
    tokio::pin!(ended);
    let mut over = !follow;
    loop {
        let sent;
        (reader, sent) = send_available(reader, &chunks).await?;
        let Some(changes) = changes.as_mut().filter(|_| sent == ReadOutcome::Exhausted && !over) else { return Ok(()) };
        tokio::select! {
            () = changes.changed() => {}
            // Read once more to get the container's last output.
            () = &mut ended => over = true,
            () = chunks.closed() => return Ok(()),
        }
    }
}

/// Sends the available log data. It waits for a slow client between reads, without holding a thread, because all pods
/// share the few blocking threads.
async fn send_available(mut reader: LogReader, chunks: &ChunkSender) -> io::Result<(LogReader, ReadOutcome)> {
    loop {
        let task = tokio::task::spawn_blocking(move || {
            let mut read = Vec::with_capacity(READ_AHEAD_CHUNKS);
            let sent = reader.read(&mut |chunk| {
                read.push(chunk);
                read.len() < READ_AHEAD_CHUNKS
            })?;
            io::Result::Ok((reader, sent, read))
        });
        let (back, sent, read) = task.await.map_err(io::Error::other)??;
        reader = back;
        for chunk in read {
            if chunks.send(Ok(chunk)).await.is_err() {
                return Ok((reader, ReadOutcome::Stopped));
            }
        }
        if sent == ReadOutcome::Exhausted || reader.is_at_limit() {
            return Ok((reader, sent));
        }
    }
}

/// Tests of reading log files.
#[cfg(test)]
mod tests {
    use std::fs::{self, File, OpenOptions};
    use std::io::Write;
    use std::path::{Path, PathBuf};

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use jiff::Timestamp;

    use super::reader::{LogReader, ReadOutcome};
    use super::{files, watch};
    use crate::http::query::LogQuery;

    struct Log {
        _dir: tempfile::TempDir,
        path: PathBuf,
    }

    impl Log {
        fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let path = dir.path().join("0.log");
            Self { path, _dir: dir }
        }

        fn append(&self, text: &str) {
            let mut file = OpenOptions::new().append(true).create(true).open(&self.path).unwrap();
            file.write_all(text.as_bytes()).unwrap();
        }

        fn rotate(&self, suffix: &str) {
            fs::rename(&self.path, self.sibling(suffix)).unwrap();
        }

        fn sibling(&self, suffix: &str) -> PathBuf {
            PathBuf::from(format!("{}.{suffix}", self.path.display()))
        }

        fn reader(&self, query: &str) -> LogReader {
            LogReader::new(self.path.clone(), LogQuery::parse(query, Timestamp::now()).unwrap())
        }

        fn read(&self, query: &str) -> String {
            text(&mut self.reader(query)).0
        }
    }

    fn text(reader: &mut LogReader) -> (String, ReadOutcome) {
        let mut out = Vec::new();
        let sent = reader.read(&mut |piece| {
            out.extend_from_slice(&piece);
            true
        });
        (String::from_utf8(out).unwrap(), sent.unwrap())
    }

    fn line(second: usize, stream: &str, tag: &str, text: &str) -> String {
        format!("2026-01-02T03:04:{second:02}.000000000Z {stream} {tag} {text}\n")
    }

    fn numbered(from: usize, to: usize) -> String {
        (from..to).map(|n| line(n % 60, "stdout", "F", &format!("line {n}"))).collect()
    }

    fn compress(from: &Path, to: &Path) {
        let mut out = GzEncoder::new(File::create(to).unwrap(), Compression::fast());
        out.write_all(&fs::read(from).unwrap()).unwrap();
        out.finish().unwrap();
        fs::remove_file(from).unwrap();
    }

    #[test]
    fn all_files_are_read_oldest_first() {
        let log = Log::new();
        log.append(&numbered(0, 2));
        log.rotate("20260102-000000");
        compress(&log.sibling("20260102-000000"), &log.sibling("20260102-000000.gz"));
        log.append(&numbered(2, 4));
        log.rotate("20260103-000000");
        log.append(&numbered(4, 5));
        assert_eq!(log.read(""), "line 0\nline 1\nline 2\nline 3\nline 4\n");
    }

    #[test]
    fn tail_extends_into_rotated_files() {
        let log = Log::new();
        log.append(&numbered(0, 3));
        log.rotate("20260102-000000");
        compress(&log.sibling("20260102-000000"), &log.sibling("20260102-000000.gz"));
        log.append(&numbered(3, 6));
        log.rotate("20260103-000000");
        log.append(&numbered(6, 8));
        for (count, first) in [(1, 7), (2, 6), (3, 5), (5, 3), (6, 2), (8, 0), (100, 0)] {
            let expected: String = (first..8).map(|n| format!("line {n}\n")).collect();
            assert_eq!(log.read(&format!("tailLines={count}")), expected, "tail {count}");
        }
        assert_eq!(log.read("tailLines=0"), "");
    }

    #[test]
    fn the_tail_of_a_long_file_is_found_across_blocks() {
        let log = Log::new();
        log.append(&numbered(0, 20_000));
        let found = log.read("tailLines=5000");
        assert_eq!(found.lines().next(), Some("line 15000"));
        assert_eq!(found.lines().count(), 5_000);
    }

    #[test]
    fn partial_entries_count_as_one_tail_line() {
        let log = Log::new();
        log.append(&line(1, "stdout", "F", "before"));
        log.append(&line(2, "stdout", "P", "long "));
        log.append(&line(3, "stdout", "F", "line"));
        log.append(&line(4, "stdout", "P", "unfinished"));
        assert_eq!(log.read("tailLines=2"), "long line\nunfinished");
        assert_eq!(log.read("tailLines=1"), "unfinished");
    }

    #[test]
    fn filters_by_stream_time_and_limit() {
        let log = Log::new();
        log.append(&line(1, "stdout", "F", "one"));
        log.append(&line(2, "stderr", "F", "two"));
        log.append(&line(3, "stdout", "F", "three"));
        log.append("torn");
        assert_eq!(log.read("stream=Stderr"), "two\n");
        assert_eq!(log.read("sinceTime=2026-01-02T03:04:02Z"), "two\nthree\n");
        assert_eq!(log.read("stream=Stdout&tailLines=2"), "one\nthree\n");
        assert_eq!(log.read("limitBytes=6"), "one\ntw");
        let stamped = "2026-01-02T03:04:03.000000000Z three\n";
        assert_eq!(log.read("timestamps=true&sinceTime=2026-01-02T03:04:03Z"), stamped);
    }

    #[test]
    fn follow_continues_across_rotations() {
        let log = Log::new();
        let mut reader = log.reader("follow=true&tailLines=1");
        assert_eq!(text(&mut reader), (String::new(), ReadOutcome::Exhausted));
        log.append(&numbered(0, 1));
        assert_eq!(text(&mut reader).0, "line 0\n");
        log.append("2026-01-02T03:04:05Z stdout F ha");
        assert_eq!(text(&mut reader).0, "");
        log.append("lf\n");
        assert_eq!(text(&mut reader).0, "half\n");
        log.append(&numbered(1, 2));
        log.rotate("20260102-000000");
        log.append(&numbered(2, 3));
        log.rotate("20260103-000000");
        log.append(&numbered(3, 4));
        assert_eq!(text(&mut reader).0, "line 1\nline 2\nline 3\n");
        assert_eq!(text(&mut reader).0, "");
    }

    #[test]
    fn reading_stops_when_client_disconnects() {
        let log = Log::new();
        log.append(&numbered(0, 20_000));
        let mut pieces = 0;
        let sent = log.reader("").read(&mut |_| {
            pieces += 1;
            false
        });
        assert_eq!((sent.unwrap(), pieces), (ReadOutcome::Stopped, 1));
    }

    #[test]
    fn stalled_clients_hold_no_thread() {
        let log = Log::new();
        log.append(&numbered(0, 100_000));
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let (pieces, mut body) = tokio::sync::mpsc::channel(1);
            let reader = log.reader("");
            let slow = tokio::spawn(async move { super::send_available(reader, &pieces).await.map(|(_, sent)| sent) });
            let first = body.recv().await.unwrap().unwrap();
            let other = tokio::task::spawn_blocking(|| ());
            tokio::time::timeout(std::time::Duration::from_secs(10), other).await.unwrap().unwrap();
            let mut all = first.to_vec();
            while let Some(piece) = body.recv().await {
                all.extend_from_slice(&piece.unwrap());
            }
            assert_eq!(slow.await.unwrap().unwrap(), ReadOutcome::Exhausted);
            assert!(all == log.read("").into_bytes(), "nothing is lost between the readings");
        });
    }

    #[test]
    fn file_being_compressed_is_read_once() {
        let log = Log::new();
        log.append(&numbered(0, 1));
        log.rotate("20260102-000000");
        fs::write(log.sibling("20260102-000000.gz"), b"torn").unwrap();
        fs::write(log.sibling("20260102-000000.gz.tmp"), b"torn").unwrap();
        assert_eq!(files::list_files(&log.path).unwrap(), [log.sibling("20260102-000000")]);
        assert_eq!(log.read(""), "line 0\n");
    }

    #[tokio::test]
    async fn directory_watch_reports_writes_and_renames() {
        let log = Log::new();
        let mut first = watch::watch(log.path.parent()).unwrap();
        let second = watch::watch(log.path.parent()).unwrap();
        drop(second);
        for change in [|log: &Log| log.append("x"), |log: &Log| log.rotate("1")] {
            change(&log);
            tokio::time::timeout(std::time::Duration::from_secs(10), first.changed()).await.unwrap();
        }
        let other = tempfile::tempdir().unwrap();
        assert!(watch::watch(Some(&other.path().join("missing"))).is_err());
    }
}
