//! An exec or attach session: connects a process to its client's streams, independently of the transport.

use std::time::Duration;

use client::format_error;
use egress::relay;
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

/// How long a process may take to read the remaining stdin after its client has disconnected.
const STDIN_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

/// What a session does when the client's stdin has ended.
#[derive(Clone, Copy)]
enum AfterStdin {
    End,
    /// A terminal has no EOF, so only a hangup stops its shell.
    EndOnDisconnect,
    WaitForExit,
}

/// A command about to run.
pub(crate) struct RemoteCommand {
    pub(crate) kind: SessionKind,
    pub(crate) requested: RequestedStreams,
    pub(crate) start: BoxFuture<'static, Result<Process, RuntimeError>>,
}

/// Runs the session and reports its status to the client.
///
/// Clients copy files by writing to stdin and closing the connection at once. After a disconnect, the process therefore
/// still gets the stdin that was received, and then EOF. Its other streams close after [`STDIN_DRAIN_TIMEOUT`], or at
/// once if the session has no stdin.
pub(crate) async fn run(command: RemoteCommand, client: ClientStreams) {
    let ClientStreams { stdin, stdout, stderr, resize, mut error, status_format, disconnected } = client;
    let RemoteCommand { kind, requested, start } = command;
    let after_stdin = match kind {
        SessionKind::Attach { outlives_stdin: false } => AfterStdin::End,
        _ if requested.tty => AfterStdin::EndOnDisconnect,
        _ => AfterStdin::WaitForExit,
    };
    let session = async {
        let streams = Streams { stdin, stdout, stderr, resize };
        let code = match start.await {
            Ok(process) => copy_streams(process, streams, after_stdin, &disconnected).await,
            Err(error) => Err(error),
        };
        let status = code.map_or_else(|error| failed(&error), |code| exit_status_for(kind, code));
        let report = async {
            error.write_all(&status.encode(status_format)).await?;
            error.shutdown().await
        };
        if let Some(Err(error)) = disconnected.run_until_cancelled(report).await {
            tracing::debug!(%error, "cannot send the exit status: the client has disconnected");
        }
    };
    let deadline = async {
        disconnected.cancelled().await;
        if requested.stdin {
            tokio::time::sleep(STDIN_DRAIN_TIMEOUT).await;
        }
    };
    tokio::select! {
        () = session => {}
        () = deadline => tracing::debug!("exec or attach client disconnected"),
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

/// Copies the streams until the process has exited and its output is delivered, or until `after_stdin` ends the
/// session.
async fn copy_streams(
    process: Process,
    streams: Streams,
    after_stdin: AfterStdin,
    disconnected: &CancellationToken,
) -> Result<i32, RuntimeError> {
    let Process { stdin, stdout, stderr, resize, exit, resizing } = process;
    let input = async {
        copy(streams.stdin, stdin).await;
        match after_stdin {
            AfterStdin::End => {}
            AfterStdin::EndOnDisconnect => disconnected.cancelled().await,
            AfterStdin::WaitForExit => std::future::pending::<()>().await,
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
        // After a disconnect the outputs are dropped. The runtime then discards them, so the process does not block.
        let copies = async { tokio::join!(copy(stdout, streams.stdout), copy(stderr, streams.stderr)) };
        disconnected.run_until_cancelled(copies).await;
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
        (Some(mut from), Some(mut to)) => relay::copy(&mut from, &mut to).await,
        (Some(mut from), None) => relay::copy(&mut from, &mut tokio::io::sink()).await,
        (None, Some(mut to)) => to.shutdown().await,
        (None, None) => Ok(()),
    };
    if let Err(error) = copied {
        tracing::debug!(%error, "exec or attach stream failed");
    }
}
