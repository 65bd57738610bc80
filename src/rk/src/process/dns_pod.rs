//! The process in the container of a node's DNS pod. It only waits, because the DNS data plane process serves the pod's
//! port.

use std::process::ExitCode;

use nix::sys::signal::{SigSet, Signal};

/// Waits for the stop signal. The process is PID 1, so the signal would have no effect by default.
pub(crate) fn main() -> ExitCode {
    println!("This pod only provides an address. The node's DNS server responds on it, and writes to rk's log.");

    let signals = SigSet::from(Signal::SIGTERM);
    match signals.thread_block().and_then(|()| signals.wait()) {
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot wait for a signal: {error}");
            ExitCode::FAILURE
        }
    }
}
