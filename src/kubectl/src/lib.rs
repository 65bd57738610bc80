//! `rk kubectl`: the kubectl commands, for hosts that have only rk.
//!
//! The crate uses no server code. It parses the arguments (`cli`), reads a kubeconfig (`configuration`), runs the
//! command (`commands`), sends requests over one HTTP/1.1 connection (`transport`) and prints the results in upstream's
//! format (`printers`). Tables are rendered by the server. Resource names come from `objects`, and discovery is used
//! only for unknown names (`resource::session`).
//!
//! Only the `rk` executable calls this crate, before it starts anything else.
#![deny(unsafe_code)]

mod cli;
mod commands;
mod compat;
mod configuration;
mod error;
mod kustomize;
mod printers;
mod resource;
#[expect(unsafe_code, reason = "system calls without a safe wrapper are confined to this module")]
mod sys;
mod terminal;
mod transport;

pub use compat::*;
use std::ffi::OsString;
use std::process::ExitCode;

pub use commands::explain::wrap_text;
pub use commands::node_exec::exec_on_node;
use error::Error;
pub use printers::output::format_value;

/// The width of the terminal on standard output, or `None` if it is not a terminal. Other rk commands use this.
pub fn terminal_width() -> Option<u16> {
    sys::window(std::io::stdout()).map(|(columns, _)| columns)
}

/// Runs one command. `args` are the arguments after `kubectl`.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = args.into_iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: cannot start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let outcome = runtime.block_on(cli::verbs::run(args));
    // A thread blocked on standard input must not delay the exit.
    runtime.shutdown_background();
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(Error::Exit(code)) => ExitCode::from(code),
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
