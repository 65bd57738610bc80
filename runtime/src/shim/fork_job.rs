//! Runs work in a forked child that replies with one message: the PID of the process it created, or an error.

use crate::protocol::{Failure, FailureKind};
use crate::sys::fd::{receive_message, send_message};
use crate::sys::process::{self, Fork};
use nix::sys::socket::{AddressFamily, SockFlag, SockType, socketpair};
use serde::{Deserialize, Serialize};
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

#[derive(Debug)]
pub(super) struct Job {
    channel: OwnedFd,
}

/// The process that a job created.
#[derive(Debug)]
pub(super) struct SpawnedProcess {
    pub pid: i32,
    /// Master of the process's terminal, if it has one.
    pub master: Option<OwnedFd>,
}

#[derive(Serialize, Deserialize)]
struct Message {
    result: Result<i32, Failure>,
}

impl Job {
    /// Forks. The child keeps the standard streams and the descriptors in `keep`, runs `work`, reports the result and
    /// exits.
    pub(super) fn spawn(keep: &[i32], work: impl FnOnce() -> Result<SpawnedProcess, Failure>) -> io::Result<Self> {
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        match process::fork()? {
            Fork::Parent(_) => Ok(Self { channel: ours }),
            Fork::Child => run_child(keep, &theirs, work),
        }
    }

    pub(super) fn fd(&self) -> BorrowedFd<'_> {
        self.channel.as_fd()
    }

    /// Reads the result. Call it once the channel is readable.
    pub(super) fn read_result(&self) -> Result<SpawnedProcess, Failure> {
        let failure = |text: String| Failure::new(FailureKind::Refused, text);
        let mut buffer = vec![0; 64 << 10];
        let (length, master) = receive_message(&self.channel, &mut buffer)
            .map_err(|e| failure(format!("cannot read the result of the forked child: {e}")))?;
        if length == 0 {
            return Err(failure("the forked child died before creating the process".into()));
        }
        let message: Message = serde_json::from_slice(&buffer[..length])
            .map_err(|e| failure(format!("cannot parse the result of the forked child: {e}")))?;
        message.result.map(|pid| SpawnedProcess { pid, master })
    }
}

fn run_child(keep: &[i32], outlet: &OwnedFd, work: impl FnOnce() -> Result<SpawnedProcess, Failure>) -> ! {
    let mut keep = keep.to_vec();
    keep.push(outlet.as_raw_fd());
    process::reset_signals();
    if process::close_all_but(&keep).is_err() {
        process::exit_now(1);
    }
    let code = match std::panic::catch_unwind(std::panic::AssertUnwindSafe(work)) {
        Ok(result) => send_result(outlet, result),
        Err(_) => send_result(outlet, Err(Failure::new(FailureKind::Refused, "creating the process panicked"))),
    };
    process::exit_now(code)
}

/// An error can quote a long path from the image, but the result must fit into one message. The reason is at the end.
fn shorten(message: &str) -> String {
    const KEPT_BYTES: usize = 2048;

    if message.len() <= 2 * KEPT_BYTES {
        return message.to_owned();
    }
    let start = &message[..message.floor_char_boundary(KEPT_BYTES)];
    let end = &message[message.ceil_char_boundary(message.len() - KEPT_BYTES)..];
    format!("{start}...{end}")
}

fn send_result(outlet: &OwnedFd, result: Result<SpawnedProcess, Failure>) -> i32 {
    let (result, master) = match result {
        Ok(made) => (Ok(made.pid), made.master),
        Err(failure) => (Err(Failure::new(failure.kind, shorten(&failure.message))), None),
    };
    let payload = serde_json::to_vec(&Message { result }).unwrap_or_default();
    i32::from(send_message(outlet, &payload, master.as_ref()).is_err())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_error_reaches_the_shim_with_its_reason() {
        let flags = SockFlag::SOCK_CLOEXEC;
        let (ours, theirs) = socketpair(AddressFamily::Unix, SockType::SeqPacket, None, flags).unwrap();
        let message = format!("cannot create /{}: File name too long", "é".repeat(100_000));
        assert_eq!(send_result(&theirs, Err(Failure::new(FailureKind::CannotRun, message))), 0);

        let Err(failure) = (Job { channel: ours }).read_result() else { panic!("the result must be an error") };
        assert!(failure.message.starts_with("cannot create /é") && failure.message.ends_with("é: File name too long"));
    }
}
