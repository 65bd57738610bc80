//! Remote commands over WebSocket: each message begins with the number of its channel. Versions 1, 4 and 5 of
//! `channel.k8s.io`, and the Base64 forms for clients that can only send text.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, Bytes, BytesMut};
use egress::pipe::{self, PipeEnd};
use egress::websocket::{self, Message, Outgoing, Receiver, Role, Sender, close};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_util::sync::{CancellationToken, PollSender};
use tokio_util::task::AbortOnDropHandle;

use super::MAX_WEBSOCKET_MESSAGE;
use super::command::{self, ClientStreams, RemoteCommand};
use super::exit_status::StatusFormat;
use crate::http::backend::{Input, Output};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// Version 5: the channel named by the next byte has ended.
const CLOSE: u8 = 255;

/// The stdin buffer for a slow process.
const INPUT_BUFFER_BYTES: usize = 64 << 10;
const MAX_WRITE_BYTES: usize = 32 << 10;
/// How long a client may take to close after the final status.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The encoding of channel messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ChannelEncoding {
    Binary,
    Base64,
}

impl ChannelEncoding {
    pub(crate) fn for_protocol(protocol: &str) -> ChannelEncoding {
        if protocol.contains("base64") { ChannelEncoding::Base64 } else { ChannelEncoding::Binary }
    }

    pub(crate) fn encode(self, channel: u8, data: &[u8]) -> Message {
        match self {
            ChannelEncoding::Binary => {
                let mut message = BytesMut::with_capacity(data.len() + 1);
                message.put_u8(channel);
                message.put_slice(data);
                Message::Binary(message.freeze())
            }
            ChannelEncoding::Base64 => {
                let mut message = String::with_capacity(data.len() * 4 / 3 + 5);
                message.push(char::from(b'0' + channel));
                STANDARD.encode_string(data, &mut message);
                Message::Text(message.into())
            }
        }
    }

    /// The channel and the data, or `None` for an invalid message.
    pub(crate) fn decode(self, message: &Message) -> Option<(u8, Bytes)> {
        let (Message::Binary(data) | Message::Text(data)) = message;
        let (channel, rest) = data.split_first()?;
        match self {
            ChannelEncoding::Binary => Some((*channel, data.slice(1..))),
            ChannelEncoding::Base64 => Some((channel.checked_sub(b'0')?, STANDARD.decode(rest).ok()?.into())),
        }
    }
}

/// The writer of one channel. Shutting it down sends nothing, because the protocol has no such message for servers.
pub(crate) struct ChannelWriter {
    sender: PollSender<Outgoing>,
    encoding: ChannelEncoding,
    channel: u8,
}

impl ChannelWriter {
    pub(crate) fn new(sender: &Sender, encoding: ChannelEncoding, channel: u8) -> Self {
        Self { sender: PollSender::new(sender.clone()), encoding, channel }
    }
}

impl AsyncWrite for ChannelWriter {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        if data.is_empty() {
            return Poll::Ready(Ok(0));
        }
        let gone = |_| io::Error::from(io::ErrorKind::BrokenPipe);
        ready!(self.sender.poll_reserve(cx)).map_err(gone)?;
        let taken = data.len().min(MAX_WRITE_BYTES);
        let message = self.encoding.encode(self.channel, &data[..taken]);
        self.sender.send_item(Outgoing::Data(message)).map_err(gone)?;
        Poll::Ready(Ok(taken))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// Runs a command for a client on an upgraded connection.
pub(crate) async fn serve<I>(io: I, protocol: &'static str, command: RemoteCommand)
where
    I: AsyncRead + AsyncWrite + Send + 'static,
{
    let encoding = ChannelEncoding::for_protocol(protocol);
    let (messages, sender, writer) = websocket::open(io, Role::Server, MAX_WEBSOCKET_MESSAGE).await;
    let _writer = AbortOnDropHandle::new(writer);
    let requested = command.requested;
    let output = |channel| -> Input { Box::new(ChannelWriter::new(&sender, encoding, channel)) };
    let pipe = |requested: bool| requested.then(|| pipe::duplex(INPUT_BUFFER_BYTES)).unzip();
    let (stdin_in, stdin) = pipe(requested.stdin);
    let (resize_in, resize) = pipe(requested.tty);
    let gone = CancellationToken::new();
    let client = ClientStreams {
        stdin: stdin.map(|s| Box::new(s) as Output),
        stdout: requested.stdout.then(|| output(STDOUT)),
        stderr: requested.stderr.then(|| output(STDERR)),
        resize: resize.map(|r| Box::new(r) as Output),
        error: output(ERROR),
        disconnected: gone.clone(),
        status_format: StatusFormat::for_protocol(protocol),
    };
    let inputs = Inputs { stdin: stdin_in, resize: resize_in };
    let reader = AbortOnDropHandle::new(tokio::spawn(async move {
        read(messages, encoding, inputs).await;
        gone.cancel();
    }));
    // An empty message tells the client that the connection is established. Version 5 clients need none, and complain
    // if it arrives before they have set up their channels.
    let first = if requested.stdout {
        STDOUT
    } else if requested.stderr {
        STDERR
    } else {
        ERROR
    };
    if protocol != "v5.channel.k8s.io" && sender.send(Outgoing::Data(encoding.encode(first, &[]))).await.is_err() {
        // The command still runs, because the client may have sent its stdin before it closed.
        tracing::debug!("websocket closed before the command started");
    }
    command::run(command, client).await;
    let farewell = async {
        if sender.send(Outgoing::Close(close::NORMAL)).await.is_ok() {
            // Wait for the client to close, or for the connection to end.
            drop(reader.await);
        }
    };
    if tokio::time::timeout(CLOSE_TIMEOUT, farewell).await.is_err() {
        tracing::debug!("websocket client did not close");
    }
}

struct Inputs {
    stdin: Option<PipeEnd>,
    resize: Option<PipeEnd>,
}

/// Dispatches input to its channels until the client closes.
async fn read<I: AsyncRead + AsyncWrite>(mut messages: Receiver<I>, encoding: ChannelEncoding, mut inputs: Inputs) {
    while let Some(message) = messages.next().await {
        let Some((channel, data)) = encoding.decode(&message) else { continue };
        let input = match (channel, data.first()) {
            (STDIN, _) => &mut inputs.stdin,
            (RESIZE, _) => &mut inputs.resize,
            (CLOSE, Some(&STDIN)) => {
                inputs.stdin = None;
                continue;
            }
            _ => continue,
        };
        // If the process has closed its input, further data is dropped.
        if let Some(pipe) = input
            && pipe.write_all(&data).await.is_err()
        {
            *input = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::time::Instant;

    use super::*;
    use crate::http::backend::Process;
    use crate::http::streaming::command::{RequestedStreams, SessionKind};

    const START_DELAY: Duration = Duration::from_secs(1);

    /// The client sends `size` bytes of stdin and closes before the process has started. The process exits at EOF if
    /// `exits` is set. Returns the number of bytes that the process read, and the duration of the session.
    async fn send_and_close(kind: SessionKind, tty: bool, exits: bool, size: usize) -> (usize, Duration) {
        let (stdin, mut input) = tokio::io::duplex(1 << 10);
        let (running, exited) = tokio::sync::oneshot::channel::<()>();
        let process = Process {
            stdin: Some(Box::new(stdin)),
            stdout: Some(Box::new(tokio::io::empty())),
            stderr: None,
            resize: tokio::sync::mpsc::channel(1).0,
            exit: Box::pin(async move {
                exited.await.unwrap();
                if exits { Ok(0) } else { std::future::pending().await }
            }),
            resizing: Box::pin(std::future::pending()),
        };
        let start = Box::pin(async move {
            tokio::time::sleep(START_DELAY).await;
            Ok(process)
        });
        let requested = RequestedStreams { stdin: true, stdout: true, stderr: false, tty };
        let mut frames = Vec::new();
        Outgoing::Data(ChannelEncoding::Binary.encode(STDIN, &vec![b'x'; size])).encode(&mut frames, Some([1; 4]));
        Outgoing::Close(close::NORMAL).encode(&mut frames, Some([1; 4]));
        let (mut client, server) = tokio::io::duplex(frames.len());
        client.write_all(&frames).await.unwrap();
        drop(client);
        let reader = tokio::spawn(async move {
            let count = input.read_to_end(&mut Vec::new()).await.unwrap();
            running.send(()).unwrap_or_default();
            count
        });
        let began = Instant::now();
        serve(server, "v4.channel.k8s.io", RemoteCommand { kind, requested, start }).await;
        (reader.await.unwrap(), began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn stdin_sent_before_the_close_reaches_the_process() {
        for size in [100, 100_000, 2_000_000] {
            let attach = |outlives_stdin| SessionKind::Attach { outlives_stdin };
            for kind in [SessionKind::Exec(Vec::new()), attach(true), attach(false)] {
                let (count, duration) = send_and_close(kind, false, true, size).await;
                assert_eq!((count, duration.as_secs()), (size, START_DELAY.as_secs()));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn session_ends_after_the_close_if_the_process_keeps_running() {
        for (tty, seconds) in [(false, 30), (true, 1)] {
            let (count, duration) = send_and_close(SessionKind::Exec(Vec::new()), tty, false, 100).await;
            assert_eq!((count, duration.as_secs()), (100, seconds));
        }
    }
}
