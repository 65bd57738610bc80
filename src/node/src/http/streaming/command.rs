//! An exec or attach session: connects a process to its client's streams, independently of the transport.

use std::time::Duration;

use client::format_error;
use futures::future::BoxFuture;
use runtime::RuntimeError;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use super::exit_status::{CommandStatus, StatusFormat};
use super::resize;
use crate::http::backend::{Input, Output, Process};

/// The streams that the client requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RequestedStreams {
    pub(crate) stdin: bool,
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    pub(crate) tty: bool,
}

/// The client's streams. Those that it did not request are `None`.
pub(crate) struct ClientStreams {
    pub(crate) stdin: Option<Output>,
    pub(crate) stdout: Option<Input>,
    pub(crate) stderr: Option<Input>,
    pub(crate) resize: Option<Output>,
    pub(crate) error: Input,
    /// Cancelled when the connection is lost.
    pub(crate) disconnected: CancellationToken,
    pub(crate) status_format: StatusFormat,
}

/// The kind of session, which determines how the exit code is treated.
pub(crate) enum SessionKind {
    Exec(Vec<String>),
    /// The container's exit code is not an error of the attach session. With `outlives_stdin`, the session continues
    /// after the client's stdin ends, because that also closes the container's stdin.
    Attach {
        outlives_stdin: bool,
    },
}

/// How long to wait for the process's output after stdin has ended.
const OUTPUT_DRAIN_DELAY: Duration = Duration::from_millis(500);

/// A command about to run.
pub(crate) struct RemoteCommand {
    pub(crate) kind: SessionKind,
    pub(crate) requested: RequestedStreams,
    pub(crate) start: BoxFuture<'static, Result<Process, RuntimeError>>,
}

/// Runs the session and reports its status to the client. Returns early if the client disconnects; the process then
/// only sees its streams close.
pub(crate) async fn run(command: RemoteCommand, client: ClientStreams) {
    let gone = client.disconnected.clone();
    let ClientStreams { stdin, stdout, stderr, resize, mut error, status_format, disconnected: _ } = client;
    let outlives_stdin = !matches!(command.kind, SessionKind::Attach { outlives_stdin: false });
    let session = async {
        let status = match command.start.await {
            Ok(process) => match copy_streams(process, Streams { stdin, stdout, stderr, resize }, outlives_stdin).await
            {
                Ok(code) => exit_status_for(command.kind, code),
                Err(error) => failed(&error),
            },
            Err(error) => failed(&error),
        };
        let told = async {
            error.write_all(&status.encode(status_format)).await?;
            error.shutdown().await
        };
        if let Err(error) = told.await {
            tracing::debug!(%error, "cannot send the exit status: the client has disconnected");
        }
    };
    if gone.run_until_cancelled(session).await.is_none() {
        tracing::debug!("exec or attach client disconnected");
    }
}

fn exit_status_for(kind: SessionKind, code: i32) -> CommandStatus {
    match kind {
        SessionKind::Exec(command) if code != 0 => CommandStatus::Exit { command, code },
        SessionKind::Exec(_) | SessionKind::Attach { .. } => CommandStatus::Success,
    }
}

fn failed(error: &RuntimeError) -> CommandStatus {
    CommandStatus::Failed(format!("error executing command in container: {}", format_error(error)))
}

struct Streams {
    stdin: Option<Output>,
    stdout: Option<Input>,
    stderr: Option<Input>,
    resize: Option<Output>,
}

/// Copies the streams until the process has exited and its output is delivered. Without `outlives_stdin`, it stops when
/// stdin ends.
async fn copy_streams(process: Process, streams: Streams, outlives_stdin: bool) -> Result<i32, RuntimeError> {
    let Process { stdin, stdout, stderr, resize, exit, resizing } = process;
    let input = async {
        copy(streams.stdin, stdin).await;
        if outlives_stdin {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(OUTPUT_DRAIN_DELAY).await;
    };
    let sizes = async {
        if let Some(input) = streams.resize {
            resize::forward(input, resize).await;
        }
    };
    // The process continues without input. Forwarding resizes never ends.
    let sizes = async { tokio::join!(sizes, resizing) };
    let outputs = async {
        tokio::join!(copy(stdout, streams.stdout), copy(stderr, streams.stderr));
        exit.await
    };
    tokio::select! {
        code = outputs => code,
        () = input => Ok(0),
        _ = sizes => Err(RuntimeError::Refused("input ended the session".into())),
    }
}

/// Copies one stream and propagates its end. Unrequested output is discarded, so that the writer never blocks.
async fn copy(from: Option<impl AsyncRead + Unpin>, to: Option<impl AsyncWrite + Unpin>) {
    let copied = match (from, to) {
        (Some(mut from), Some(mut to)) => match tokio::io::copy(&mut from, &mut to).await {
            Ok(_) => to.shutdown().await,
            Err(error) => Err(error),
        },
        (Some(mut from), None) => tokio::io::copy(&mut from, &mut tokio::io::sink()).await.map(drop),
        (None, Some(mut to)) => to.shutdown().await,
        (None, None) => Ok(()),
    };
    if let Err(error) = copied {
        tracing::debug!(%error, "exec or attach stream failed");
    }
}
