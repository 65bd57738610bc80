//! `kubectl exec` and `attach`, and remote command execution for other commands.

use std::os::fd::AsFd;
use std::pin::pin;
use std::task::Poll;

use serde_json::Value;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Result, local_error};
use crate::printers::output::print_line;
use crate::resource::pods;
use crate::resource::session::Session;
use crate::terminal::{self, DetachKeys, RawMode};
use crate::transport::api::{segment, with_query};
use crate::transport::websocket::{self, Sender};

pub(crate) const PROTOCOL: &str = "v5.channel.k8s.io";
const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const ERROR: u8 = 3;
const RESIZE: u8 = 4;
/// Each read of stdin and each write to stdout passes through another thread, so both are large.
const BUFFER_BYTES: usize = 256 << 10;
/// The largest message of stdin, as in upstream's kubectl.
const MESSAGE_BYTES: usize = 32 << 10;
/// The default detach keys.
const DETACH_KEYS: &str = "ctrl-p,ctrl-q";

/// The standard streams of a remote command. `input` is `None` without stdin.
pub(crate) struct Streams<I, O, E> {
    pub(crate) input: Option<I>,
    pub(crate) output: O,
    pub(crate) errors: E,
    /// If set, the terminal is attached to the container until these detach keys are typed.
    pub(crate) terminal: Option<DetachKeys>,
}

/// Standard output without a line buffer, which would search all data for newlines and split each write.
pub(crate) fn unbuffered_stdout() -> Result<tokio::fs::File> {
    let descriptor = std::io::stdout().as_fd().try_clone_to_owned()?;
    Ok(tokio::fs::File::from_std(descriptor.into()))
}

/// The request path for `exec`, or for `attach` if the command is empty.
pub(crate) fn path(
    session: &Session,
    pod: &Value,
    container: &str,
    command: &[String],
    input: bool,
    tty: bool,
) -> Result<String> {
    let switch = |on: bool| if on { "true" } else { "" };
    let namespace = pod["metadata"]["namespace"].as_str().unwrap_or(&session.api.namespace);
    let kind = if command.is_empty() { "attach" } else { "exec" };
    let pods = session.built_in_resource("pods")?.path(Some(namespace));
    // Empty arguments must be preserved.
    let words: Vec<_> = command.iter().map(|word| format!("command={}", segment(word))).collect();
    let path = format!("{pods}/{}/{kind}?{}", segment(pods::name(pod)), words.join("&"));
    // A TTY merges stdout and stderr.
    let streams = [("stdin", switch(input)), ("stdout", "true"), ("stderr", switch(!tty)), ("tty", switch(tty))];
    Ok(with_query(&with_query(&path, &[("container", container)]), &streams))
}

/// Streams until the server sends the exit status or the user detaches.
pub(crate) async fn stream<I, O, E>(session: &Session, path: &str, streams: Streams<I, O, E>) -> Result<()>
where
    I: AsyncRead + Unpin + Send + 'static,
    O: AsyncWrite + Unpin,
    E: AsyncWrite + Unpin,
{
    stream_over(session.api.upgrade(path, PROTOCOL).await?, streams).await
}

/// Like [`stream`], on an open WebSocket.
pub(crate) async fn stream_over<C, I, O, E>(connection: C, streams: Streams<I, O, E>) -> Result<()>
where
    C: AsyncRead + AsyncWrite + Send + 'static,
    I: AsyncRead + Unpin + Send + 'static,
    O: AsyncWrite + Unpin,
    E: AsyncWrite + Unpin,
{
    let Streams { input, output, mut errors, terminal } = streams;
    let mut output = BufWriter::with_capacity(BUFFER_BYTES, output);
    let (mut messages, sender) = websocket::open(connection).await;
    let _raw = if terminal.is_some() { Some(RawMode::enter()?) } else { None };
    let _resizing = terminal.is_some().then(|| AbortOnDropHandle::new(tokio::spawn(resize(sender.clone()))));
    let (leave, left) = oneshot::channel();
    let typing = input.map(|input| forward(input, sender.clone(), terminal.unwrap_or_default(), leave));
    let _typing = typing.map(|typing| AbortOnDropHandle::new(tokio::spawn(typing)));
    let mut left = pin!(async {
        if left.await.is_err() {
            // Stdin is closed, so the user can no longer detach.
            std::future::pending::<()>().await;
        }
    });
    let mut exit_status = None;
    loop {
        let next = async {
            let mut next = pin!(messages.next());
            let received = futures::poll!(&mut next);

            // Output is buffered only while more of it has already arrived.
            if !matches!(received, Poll::Ready(Ok(Some((STDOUT, _))))) {
                output.flush().await?;
            }

            match received {
                Poll::Ready(message) => message,
                Poll::Pending => next.await,
            }
        };
        let message = tokio::select! {
            message = next => message?,
            () = &mut left => {
                sender.close().await;
                return Ok(output.flush().await?);
            }
        };
        let Some((channel, data)) = message else { break };
        match channel {
            STDOUT => output.write_all(&data).await?,
            STDERR => {
                errors.write_all(&data).await?;
                errors.flush().await?;
            }
            ERROR => exit_status = serde_json::from_slice::<Value>(&data).ok(),
            _ => {}
        }
    }
    sender.close().await;
    exit_result(&exit_status.ok_or_else(|| local_error("the connection to the container was lost"))?)
}

async fn forward(mut input: impl AsyncRead + Unpin, sender: Sender, mut keys: DetachKeys, leave: oneshot::Sender<()>) {
    let mut block = vec![0; BUFFER_BYTES];
    while let Ok(length @ 1..) = input.read(&mut block).await {
        for part in block[..length].chunks(MESSAGE_BYTES) {
            let (typed, is_over) = keys.pass(part);
            if !typed.is_empty() && !sender.send(STDIN, &typed).await {
                return;
            }
            if is_over {
                return leave.send(()).unwrap_or_default();
            }
        }
    }
    sender.end(STDIN).await;
}

/// Sends the terminal size, initially and on every change.
async fn resize(sender: Sender) {
    let Ok(mut changes) = signal(SignalKind::window_change()) else { return };
    loop {
        if let Some(size) = terminal::size()
            && !sender.send(RESIZE, &size).await
        {
            return;
        }
        changes.recv().await;
    }
}

/// Maps the remote command's status to this program's exit code.
fn exit_result(status: &Value) -> Result<()> {
    if status["status"] == "Success" {
        return Ok(());
    }
    let causes = status["details"]["causes"].as_array().into_iter().flatten();
    let code = causes
        .filter(|cause| cause["reason"] == "ExitCode")
        .find_map(|cause| cause["message"].as_str()?.parse::<i32>().ok());
    match code {
        Some(code) => {
            eprintln!("command terminated with exit code {code}");
            Err(Error::Exit(u8::try_from(code).unwrap_or(1)))
        }
        None => Err(local_error(status["message"].as_str().unwrap_or("the command failed"))),
    }
}

pub(crate) async fn exec(session: &Session) -> Result<()> {
    let args = &session.args;
    let begin = args.dash.unwrap_or(args.words.len());
    let (objects, command) = args.words.split_at(begin);
    let word = match objects {
        [word] if !command.is_empty() => word,
        [] if !command.is_empty() && args.has("filename") => {
            let targets = session.targets(&[], true).await?;
            let [target] = targets.as_slice() else {
                return Err(local_error("cannot exec into multiple objects at a time"));
            };
            return run_in_pod(session, &pods::one_of(session, target).await?, command).await;
        }
        [_] => return Err(local_error("you must specify at least one command for the container")),
        [_, _, ..] if command.is_empty() => {
            return Err(local_error(
                "exec [POD] [COMMAND] is not supported anymore. Use exec [POD] -- [COMMAND] instead\nSee 'kubectl exec -h' for help and examples",
            ));
        }
        _ => return Err(local_error("pod, type/name or --filename must be specified")),
    };
    run(session, word, command).await
}

pub(crate) async fn attach(session: &Session) -> Result<()> {
    match session.args.words.as_slice() {
        [] => Err(local_error("at least 1 argument is required for attach")),
        [word] => run(session, word, &[]).await,
        [kind, name] => run(session, &format!("{kind}/{name}"), &[]).await,
        more => Err(local_error(format!(
            "expected POD, TYPE/NAME, or TYPE NAME, (at most 2 arguments) saw {}: [{}]",
            more.len(),
            more.join(" ")
        ))),
    }
}

/// Runs a command with the local streams, or attaches if the command is empty.
pub(crate) async fn run(session: &Session, word: &str, command: &[String]) -> Result<()> {
    run_in_pod(session, &pods::one(session, word).await?, command).await
}

async fn run_in_pod(session: &Session, pod: &Value, command: &[String]) -> Result<()> {
    let args = &session.args;
    if matches!(pod["status"]["phase"].as_str(), Some("Succeeded" | "Failed")) {
        let phase = pod["status"]["phase"].as_str().unwrap_or_default();
        let what = if command.is_empty() { "attach" } else { "exec into" };
        return Err(local_error(format!("cannot {what} a container in a completed pod; current phase is {phase}")));
    }
    let container = pods::container(pod, args.text("container"), args.on("quiet"))?;
    connect(session, pod, &container, command).await
}

/// Like [`run`], for a known container.
pub(crate) async fn connect(session: &Session, pod: &Value, container: &str, command: &[String]) -> Result<()> {
    let args = &session.args;
    let (input, verbose, attaches) = (args.on("stdin"), !args.on("quiet"), command.is_empty());
    let mut tty = args.on("tty");
    if attaches && let Some(has_one) = has_terminal(pod, container) {
        if tty && !has_one && verbose {
            eprintln!("error: Unable to use a TTY - container {container} did not allocate one");
        }
        tty = has_one;
    }
    tty &= input;
    if tty && !terminal::stdin_is_tty() {
        if verbose {
            eprintln!("Unable to use a TTY - input is not a terminal or the right kind of file");
        }
        tty = false;
    }
    let path = path(session, pod, container, command, input, tty)?;
    if attaches && verbose {
        eprintln!(
            "All commands and output from this session will be recorded in container logs, including credentials and sensitive \
             information passed through the command prompt.\nIf you don't see a command prompt, try pressing enter."
        );
    }
    let keys = if attaches {
        DetachKeys::parse(args.non_empty("detach-keys").unwrap_or(DETACH_KEYS))?
    } else {
        DetachKeys::default()
    };
    let streams = Streams {
        input: input.then(tokio::io::stdin),
        output: unbuffered_stdout()?,
        errors: tokio::io::stderr(),
        terminal: tty.then_some(keys),
    };
    stream(session, &path, streams).await?;
    if attaches && tty && verbose {
        let (name, namespace) = (pods::name(pod), pod["metadata"]["namespace"].as_str().unwrap_or_default());
        let again = format!("kubectl attach {name} -c {container} -n {namespace} -i -t");
        print_line(format!("Session ended, resume using '{again}' command"))?;
    }
    Ok(())
}

/// Whether the container has a TTY, or `None` if the pod has no such container yet.
fn has_terminal(pod: &Value, container: &str) -> Option<bool> {
    let lists = ["containers", "initContainers", "ephemeralContainers"];
    let mut all = lists.iter().flat_map(|list| pod["spec"][*list].as_array().into_iter().flatten());
    all.find(|it| it["name"] == container).map(|it| it["tty"] == true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn attach_uses_the_container_tty_setting() {
        let pod = json!({"spec": {"containers": [{"name": "a", "tty": true}], "initContainers": [{"name": "b"}]}});
        assert_eq!(["a", "b", "c"].map(|name| has_terminal(&pod, name)), [Some(true), Some(false), None]);
    }

    #[tokio::test(start_paused = true)]
    async fn output_is_not_delayed_and_precedes_later_errors() {
        let (client, mut server) = tokio::io::duplex(1 << 10);
        let (output, mut screen) = tokio::io::duplex(1 << 10);
        let (errors, mut error_screen) = tokio::io::duplex(1);
        let streams = Streams { input: None::<tokio::io::Empty>, output, errors, terminal: None };
        tokio::spawn(stream_over(client, streams));
        let mut next_byte = async || {
            let read = tokio::time::timeout(std::time::Duration::from_secs(1), screen.read_u8());
            read.await.unwrap().unwrap()
        };

        server.write_all(&[0x82, 2, STDOUT, b'a']).await.unwrap();
        assert_eq!(next_byte().await, b'a');

        // The second byte of the error blocks the client.
        server.write_all(&[0x82, 2, STDOUT, b'b', 0x82, 3, STDERR, b'c', b'd']).await.unwrap();
        assert_eq!(next_byte().await, b'b');
        assert_eq!(error_screen.read_u8().await.unwrap(), b'c');
    }

    #[test]
    fn propagates_the_exit_code() {
        assert!(exit_result(&json!({"status": "Success"})).is_ok());
        let exit = json!({"status": "Failure", "reason": "NonZeroExitCode", "details": {"causes": [{"reason": "ExitCode", "message": "5"}]}});
        assert!(matches!(exit_result(&exit), Err(Error::Exit(5))));
        let broken = json!({"status": "Failure", "message": "Internal error occurred: no such file"});
        assert_eq!(exit_result(&broken).unwrap_err().to_string(), "error: Internal error occurred: no such file");
    }
}
