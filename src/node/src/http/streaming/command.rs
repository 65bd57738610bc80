//! One remote command: a process joined to its client's streams, whatever wire these come from.

use std::time::Duration;

use client::chain;
use futures::future::BoxFuture;
use runtime::RuntimeError;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::sync::CancellationToken;

use super::resize;
use super::verdict::{Form, Verdict};
use crate::http::host::{Input, Output, Process};

/// What the client connects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Wanted {
    pub(crate) stdin: bool,
    pub(crate) stdout: bool,
    pub(crate) stderr: bool,
    pub(crate) tty: bool,
}

/// The client's ends. What it did not ask for is `None`.
pub(crate) struct Client {
    pub(crate) stdin: Option<Output>,
    pub(crate) stdout: Option<Input>,
    pub(crate) stderr: Option<Input>,
    pub(crate) resize: Option<Output>,
    pub(crate) error: Input,
    /// Cancelled when the connection is lost.
    pub(crate) gone: CancellationToken,
    pub(crate) form: Form,
}

/// What is run, and with it what its end means.
pub(crate) enum Kind {
    Exec(Vec<String>),
    /// The container's own end is not the attachment's failure. `lasting`: it goes on when the client's input ends, as that is
    /// the end of the container's.
    Attach {
        lasting: bool,
    },
}

/// What a process has to say to the last of its input gets this long.
const LAST_WORDS: Duration = Duration::from_millis(500);

/// A command about to run.
pub(crate) struct Command {
    pub(crate) kind: Kind,
    pub(crate) wanted: Wanted,
    pub(crate) start: BoxFuture<'static, Result<Process, RuntimeError>>,
}

/// Runs it to its end and tells the client how it went. Returns early when the client is gone; dropping the process'
/// streams is then all the process hears of it.
pub(crate) async fn run(command: Command, client: Client) {
    let gone = client.gone.clone();
    let Client { stdin, stdout, stderr, resize, mut error, form, gone: _ } = client;
    let lasting = !matches!(command.kind, Kind::Attach { lasting: false });
    let talk = async {
        let verdict = match command.start.await {
            Ok(process) => match converse(process, Streams { stdin, stdout, stderr, resize }, lasting).await {
                Ok(code) => judge(command.kind, code),
                Err(error) => failed(&error),
            },
            Err(error) => failed(&error),
        };
        let told = async {
            error.write_all(&verdict.encode(form)).await?;
            error.shutdown().await
        };
        if let Err(error) = told.await {
            tracing::debug!(%error, "nobody is left to tell how the command ended");
        }
    };
    if gone.run_until_cancelled(talk).await.is_none() {
        tracing::debug!("client of a remote command is gone");
    }
}

fn judge(kind: Kind, code: i32) -> Verdict {
    match kind {
        Kind::Exec(command) if code != 0 => Verdict::Exit { command, code },
        Kind::Exec(_) | Kind::Attach { .. } => Verdict::Done,
    }
}

fn failed(error: &RuntimeError) -> Verdict {
    Verdict::Failed(format!("error executing command in container: {}", chain(error)))
}

struct Streams {
    stdin: Option<Output>,
    stdout: Option<Input>,
    stderr: Option<Input>,
    resize: Option<Output>,
}

/// Copies until the process has ended and its output is delivered; unless `lasting`, until the input has ended.
async fn converse(process: Process, streams: Streams, lasting: bool) -> Result<i32, RuntimeError> {
    let Process { stdin, stdout, stderr, resize, exit, resizing } = process;
    let input = async {
        copy(streams.stdin, stdin).await;
        if lasting {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(LAST_WORDS).await;
    };
    let sizes = async {
        if let Some(input) = streams.resize {
            resize::forward(input, resize).await;
        }
    };
    // The process goes on without input: carrying sizes never ends.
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

/// Copies one stream and passes its end on. What nobody wants is read and dropped, so that the other side never waits.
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
        tracing::debug!(%error, "stream of a remote command broke off");
    }
}
