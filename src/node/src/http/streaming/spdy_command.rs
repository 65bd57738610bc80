//! Remote commands over SPDY: one stream per input or output, named by its `streamtype` header.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};

use super::command::{self, ClientStreams, RemoteCommand, RequestedStreams};
use super::exit_status::StatusFormat;
use super::spdy::{self, SpdySession, Stream};
use crate::http::backend::{Input, Output};

/// How long the client may take to open its streams. This is the kubelet's timeout.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Streams {
    stdin: Option<Stream>,
    stdout: Option<Stream>,
    stderr: Option<Stream>,
    error: Option<Stream>,
    resize: Option<Stream>,
}

impl Streams {
    /// Stores a stream. An unrequested or duplicate stream is dropped, which closes it.
    fn insert(&mut self, stream: Stream, requested: RequestedStreams, resizes: bool) {
        let (slot, is_requested) = match stream.headers.get("streamtype") {
            Some("stdin") => (&mut self.stdin, requested.stdin),
            Some("stdout") => (&mut self.stdout, requested.stdout),
            Some("stderr") => (&mut self.stderr, requested.stderr),
            Some("error") => (&mut self.error, true),
            Some("resize") => (&mut self.resize, resizes),
            other => {
                tracing::debug!(kind = ?other, "ignoring SPDY stream of an unknown type");
                return;
            }
        };
        if is_requested && slot.is_none() {
            *slot = Some(stream);
        }
    }

    fn is_complete(&self, requested: RequestedStreams, resizes: bool) -> bool {
        let there = |slot: &Option<Stream>, is_requested: bool| !is_requested || slot.is_some();
        there(&self.stdin, requested.stdin)
            && there(&self.stdout, requested.stdout)
            && there(&self.stderr, requested.stderr)
            && there(&self.resize, resizes)
            && self.error.is_some()
    }
}

/// Runs a command for a client on a connection upgraded to SPDY/3.1.
pub(crate) async fn serve<I>(io: I, protocol: &'static str, command: RemoteCommand)
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let mut session = match spdy::open(io) {
        Ok(session) => session,
        Err(error) => return tracing::warn!(%error, "cannot set up the SPDY connection for exec or attach"),
    };
    // Terminal sizes came with version 3.
    let resizes = command.requested.tty && matches!(protocol, "v4.channel.k8s.io" | "v3.channel.k8s.io");
    let streams =
        tokio::time::timeout(STREAM_CREATION_TIMEOUT, collect(&mut session, command.requested, resizes)).await;
    let Ok(Some(Streams { stdin, stdout, stderr, error: Some(error), resize })) = streams else {
        tracing::debug!("client did not open the streams of its remote command");
        return session.close().await;
    };
    // Streams opened later are refused.
    session.incoming.close();
    let writer = |stream: Option<Stream>| stream.map(|s| Box::new(s.writer) as Input);
    // Keep the other halves alive for the whole command, because dropping one would close its stream.
    let (stdin, keep_stdin) = stdin.map(|s| (Box::new(s.reader) as Output, s.writer)).unzip();
    let (resize, keep_resize) = resize.map(|s| (Box::new(s.reader) as Output, s.writer)).unzip();
    let client = ClientStreams {
        stdin,
        stdout: writer(stdout),
        stderr: writer(stderr),
        resize,
        error: Box::new(error.writer),
        disconnected: session.closed.clone(),
        status_format: StatusFormat::for_protocol(protocol),
    };
    command::run(command, client).await;
    drop((keep_stdin, keep_resize));
    session.close().await;
}

async fn collect(session: &mut SpdySession, requested: RequestedStreams, resizes: bool) -> Option<Streams> {
    let mut streams = Streams::default();
    while !streams.is_complete(requested, resizes) {
        streams.insert(session.incoming.recv().await?, requested, resizes);
    }
    Some(streams)
}
