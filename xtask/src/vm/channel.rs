//! The host's end of the virtio serial port to guest/agent.sh.
//!
//! A request is one line: a timeout in seconds and a shell command. A response is the command's output, followed by a
//! line with its exit status. The agent sends an empty response when it has started.

use std::io::{BufRead as _, BufReader, ErrorKind, Write as _};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};

const STATUS_PREFIX: &str = "@@exit-status ";
/// The exit status of timeout(1) after the time has run out.
const TIMED_OUT: u8 = 124;
/// How much longer than the agent the host waits for a command.
const GRACE_PERIOD: Duration = Duration::from_secs(60);

pub(super) struct Channel(BufReader<UnixStream>);

pub(super) struct Response {
    status: u8,
    output: String,
}

impl Response {
    /// The output of a successful command.
    pub(super) fn success(self) -> anyhow::Result<String> {
        match self.status {
            0 => Ok(self.output),
            TIMED_OUT => bail!("timed out\n{}", self.output),
            status => bail!("exit status {status}\n{}", self.output),
        }
    }
}

impl Channel {
    pub(super) fn new(stream: UnixStream) -> Self {
        Self(BufReader::new(stream))
    }

    /// Runs a command. After an error, the channel is unusable, because the response may still arrive.
    pub(super) fn run(&mut self, command: &str, timeout: Duration) -> anyhow::Result<Response> {
        self.send(command, timeout)?;
        self.receive(timeout + GRACE_PERIOD)
    }

    pub(super) fn send(&mut self, command: &str, timeout: Duration) -> anyhow::Result<()> {
        ensure!(!command.contains('\n'), "a guest command must be one line: {command:?}");
        let request = format!("{} {command}\n", timeout.as_secs());
        self.0.get_mut().write_all(request.as_bytes()).context("cannot send a command to the guest")
    }

    pub(super) fn receive(&mut self, timeout: Duration) -> anyhow::Result<Response> {
        let deadline = Instant::now() + timeout;
        let mut output = String::new();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(1));
            self.0.get_ref().set_read_timeout(Some(remaining))?;
            let mut line = Vec::new();
            match self.0.read_until(b'\n', &mut line) {
                Ok(0) => bail!("the guest has stopped\n{output}"),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => bail!("no response within {timeout:?}"),
                Err(error) => return Err(error).context("cannot read from the guest"),
            }
            let line = String::from_utf8_lossy(&line);
            match line.strip_prefix(STATUS_PREFIX).and_then(|status| status.trim_end().parse().ok()) {
                Some(status) => return Ok(Response { status, output: output.trim_end().to_owned() }),
                None => output += &line,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Shutdown;

    use super::*;

    #[test]
    fn splits_responses_and_reports_a_stopped_guest() {
        let (host, mut guest) = UnixStream::pair().unwrap();
        guest.write_all(b"one\ntwo\n\n@@exit-status 0\nbad \xff\n@@exit-status 3\n@@exit-status 124\nrest\n").unwrap();
        guest.shutdown(Shutdown::Both).unwrap();
        let mut channel = Channel::new(host);
        let mut next = || channel.receive(GRACE_PERIOD).and_then(Response::success).map_err(|error| error.to_string());
        assert_eq!(next().unwrap(), "one\ntwo");
        assert_eq!(next().unwrap_err(), "exit status 3\nbad \u{fffd}");
        assert_eq!(next().unwrap_err(), "timed out\n");
        assert_eq!(next().unwrap_err(), "the guest has stopped\nrest\n");
    }

    #[test]
    fn gives_up_on_a_silent_guest() {
        let (host, _guest) = UnixStream::pair().unwrap();
        let error = Channel::new(host).receive(Duration::ZERO).err().unwrap();
        assert!(error.to_string().starts_with("no response"), "{error}");
    }
}
