//! Exec and attach sessions: live streams to a container process.

use crate::error::RuntimeError;
use crate::protocol::Kind;
use crate::shim_client::{read_frame, write_frame};
use crate::spec::TtySize;
use egress::relay;
use std::time::Duration;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{mpsc, oneshot};

/// The buffer size per stream.
const WINDOW: usize = relay::PAYLOAD_BYTES;
/// How long an abandoned session stays open for its killed process. A process in uninterruptible sleep may never exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(10);

/// An exec or attach in progress. The fields are public so that each stream can go to its own task.
///
/// Dropping or shutting down `stdin` closes the process's input. Dropping an output discards further data. Dropping
/// `exit` abandons the session, which hangs up a terminal and breaks pipes.
#[derive(Debug)]
pub struct Session {
    pub stdin: Option<DuplexStream>,
    pub stdout: Option<DuplexStream>,
    /// `None` with a terminal, which merges both outputs.
    pub stderr: Option<DuplexStream>,
    pub control: SessionControl,
    pub exit: SessionExit,
}

/// Which streams a session has.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamSelection {
    pub stdin: bool,
    pub stdout: bool,
    pub stderr: bool,
}

impl Session {
    pub(crate) fn start(stream: UnixStream, selected: StreamSelection) -> Self {
        let (read, write) = stream.into_split();
        let (stdin, input) = pair(selected.stdin);
        let (stdout, out) = pair(selected.stdout);
        let (stderr, err) = pair(selected.stderr);
        let (commands, command_rx) = mpsc::channel(8);
        let (done_sender, done) = oneshot::channel();
        let sending = tokio::spawn(send(write, input, command_rx));
        tokio::spawn(async move {
            receive(read, [out, err], done_sender).await;
            sending.abort();
        });
        Self { stdin, stdout, stderr, control: SessionControl { commands }, exit: SessionExit { done } }
    }

    /// Returns a session whose process is killed if `exit` is dropped before the process has exited.
    pub(crate) fn kill_on_drop(mut self) -> Self {
        let (mut sender, done) = oneshot::channel();
        let exit = std::mem::replace(&mut self.exit, SessionExit { done });
        let control = self.control.clone();

        tokio::spawn(async move {
            let mut exited = std::pin::pin!(exit.wait());
            tokio::select! {
                result = &mut exited => drop(sender.send(result)),
                () = sender.closed() => {
                    // This only queues the signal, so the connection must stay open.
                    control.kill(libc::SIGKILL).await;
                    drop(tokio::time::timeout(KILL_TIMEOUT, exited).await);
                }
            }
        });
        self
    }

    /// The exit code of an exec, or of the container for attach, after the outputs have ended.
    pub async fn wait(self) -> Result<i32, RuntimeError> {
        self.exit.wait().await
    }
}

fn pair(selected: bool) -> (Option<DuplexStream>, Option<DuplexStream>) {
    if selected {
        let (theirs, ours) = tokio::io::duplex(WINDOW);
        (Some(theirs), Some(ours))
    } else {
        (None, None)
    }
}

/// Forwards input and commands to the process, until the connection breaks or both sources close.
async fn send(mut writer: OwnedWriteHalf, mut input: Option<DuplexStream>, mut command_rx: mpsc::Receiver<Command>) {
    let mut orders_open = true;
    loop {
        let sent = tokio::select! {
            // Send a resize before any input that was typed after it.
            biased;
            order = command_rx.recv(), if orders_open => match order {
                Some(Command::Resize(size)) => match serde_json::to_vec(&size) {
                    Ok(payload) => write_frame(&mut writer, Kind::Resize, &payload).await,
                    Err(error) => Err(error.into()),
                },
                Some(Command::Signal(signal)) => {
                    write_frame(&mut writer, Kind::Signal, signal.to_string().as_bytes()).await
                }
                None => {
                    orders_open = false;
                    Ok(())
                }
            },
            chunk = read_some(&mut input) => if chunk.is_empty() {
                input = None;
                write_frame(&mut writer, Kind::StdinEnd, &[]).await
            } else {
                write_frame(&mut writer, Kind::Stdin, &chunk).await
            },
        };
        if sent.is_err() {
            return;
        }
    }
}

/// Returns the data of one read, which is empty at EOF. Never resolves without an input.
async fn read_some(input: &mut Option<DuplexStream>) -> Vec<u8> {
    match input {
        Some(input) => relay::read_chunk(input).await.unwrap_or_default(),
        None => std::future::pending().await,
    }
}

/// Forwards the process's output until the exit frame. Dropping both halves closes the connection.
async fn receive(
    mut reader: OwnedReadHalf,
    mut outputs: [Option<DuplexStream>; 2],
    mut done: oneshot::Sender<Result<i32, RuntimeError>>,
) {
    let result = loop {
        let frame = tokio::select! {
            frame = read_frame(&mut reader) => frame,
            () = done.closed() => return,
        };
        let (slot, payload) = match frame {
            Ok((Kind::Stdout, payload)) => (0, payload),
            Ok((Kind::Stderr, payload)) => (1, payload),
            Ok((Kind::Exit, payload)) => break parse_exit(&payload),
            Ok(_) => continue,
            Err(_) => break Err(cut_off()),
        };
        let written = match &mut outputs[slot] {
            Some(output) => tokio::select! {
                written = output.write_all(&payload) => written.is_ok(),
                () = done.closed() => return,
            },
            None => true,
        };
        if !written {
            // The reader was dropped; discard further output.
            outputs[slot] = None;
        }
    };
    drop(outputs);
    if done.send(result).is_err() {
        tracing::trace!("the session's exit code has no receiver");
    }
}

fn parse_exit(payload: &[u8]) -> Result<i32, RuntimeError> {
    std::str::from_utf8(payload).ok().and_then(|text| text.parse().ok()).ok_or_else(cut_off)
}

fn cut_off() -> RuntimeError {
    RuntimeError::Refused("the session ended without an exit code".into())
}

/// Resizes and signals a session. Cheap to clone.
#[derive(Clone, Debug)]
pub struct SessionControl {
    commands: mpsc::Sender<Command>,
}

#[derive(Debug)]
enum Command {
    Resize(TtySize),
    Signal(i32),
}

impl SessionControl {
    /// Sets the terminal size. Does nothing without a terminal, or after the session has ended.
    pub async fn resize(&self, size: TtySize) {
        self.send(Command::Resize(size)).await;
    }

    /// Signals the process of an exec session. It does not signal the container of an attach session.
    /// SIGKILL goes to the whole process group.
    pub async fn kill(&self, signal: i32) {
        self.send(Command::Signal(signal)).await;
    }

    async fn send(&self, command: Command) {
        if self.commands.send(command).await.is_err() {
            tracing::trace!("session is over");
        }
    }
}

/// Resolves when the process has ended and its output was delivered.
#[derive(Debug)]
pub struct SessionExit {
    done: oneshot::Receiver<Result<i32, RuntimeError>>,
}

impl SessionExit {
    pub async fn wait(self) -> Result<i32, RuntimeError> {
        self.done.await.unwrap_or_else(|_| Err(cut_off()))
    }
}
