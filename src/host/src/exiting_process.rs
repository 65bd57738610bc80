//! Waits for the ports and locks of a process that is exiting.
//!
//! `kill -9` returns before the kernel has closed the process's files. That takes milliseconds, or seconds if a thread
//! is blocked on the disk. By then `/proc` no longer lists the files, so the holder cannot be identified.

use nix::sys::signal::Signal;
use std::fs;
use std::time::{Duration, Instant};

/// How long any conflict is retried.
const MIN_WAIT: Duration = Duration::from_secs(1);
/// How long a conflict is retried while some process on the host is exiting.
const MAX_WAIT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Repeats `attempt` while `is_conflict` accepts its error and an exiting process may be the cause. Blocks the thread.
pub(crate) fn retry_while_held<T, E>(
    mut attempt: impl FnMut() -> Result<T, E>,
    is_conflict: impl Fn(&E) -> bool,
) -> Result<T, E> {
    let began = Instant::now();
    loop {
        // Check first: a holder that finishes its exit after the attempt must still get a retry.
        let retry = should_retry(began.elapsed(), any_process_is_exiting);
        match attempt() {
            Err(error) if retry && is_conflict(&error) => std::thread::sleep(RETRY_DELAY),
            outcome => return outcome,
        }
    }
}

fn should_retry(waited: Duration, any_exiting: impl FnOnce() -> bool) -> bool {
    waited < MIN_WAIT || waited < MAX_WAIT && any_exiting()
}

fn any_process_is_exiting() -> bool {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| fs::read_to_string(entry.path().join("status")).ok()).any(|status| is_exiting(&status))
}

/// Whether a process is about to exit and may still have open files, according to its `/proc/PID/status` (proc(5)).
fn is_exiting(status: &str) -> bool {
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default().trim();
    // The state is that of the main thread. The files are closed when the last thread exits.
    if field("State:").starts_with('Z') {
        return field("Threads:").parse::<u32>().is_ok_and(|threads| threads > 1);
    }
    let killed = 1 << (Signal::SIGKILL as i32 - 1);
    u64::from_str_radix(field("ShdPnd:"), 16).is_ok_and(|pending| pending & killed != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io;
    use std::net::TcpListener;

    #[test]
    fn gets_a_port_that_is_released_after_the_first_attempt() {
        let mut holder = Some(TcpListener::bind("127.0.0.1:0").unwrap());
        let address = holder.as_ref().unwrap().local_addr().unwrap();
        let attempt = || TcpListener::bind(address).inspect_err(|_| holder = None);
        let listener = retry_while_held(attempt, |error| error.kind() == io::ErrorKind::AddrInUse).unwrap();
        assert_eq!(listener.local_addr().unwrap(), address);
        assert!(holder.is_none());
    }

    #[test]
    fn waits_longer_only_while_a_process_is_exiting() {
        assert!(should_retry(Duration::ZERO, || false));
        assert!(!should_retry(MIN_WAIT, || false));
        assert!(should_retry(MIN_WAIT, || true));
        assert!(!should_retry(MAX_WAIT, || true));
    }

    #[test]
    fn recognizes_an_exiting_process() {
        let status = |state: &str, threads: u32, pending: u64| {
            format!("Name:\trk\nState:\t{state}\nThreads:\t{threads}\nShdPnd:\t{pending:016x}\n")
        };
        assert!(is_exiting(&status("D (disk sleep)", 9, 0x100)), "killed during a flush");
        assert!(is_exiting(&status("Z (zombie)", 2, 0)), "one thread is left");
        assert!(!is_exiting(&status("Z (zombie)", 1, 0x100)), "all files are closed");
        assert!(!is_exiting(&status("T (stopped)", 9, 0x4000)), "SIGTERM can be handled");
        assert!(!is_exiting(&fs::read_to_string("/proc/self/status").unwrap()));
    }
}
