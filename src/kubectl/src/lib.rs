//! `rk kubectl`: the verbs of kubectl, for machines that have rk alone.
//!
//! Nothing of a server is touched: arguments ([`cli::flags`], [`cli::verbs`]), a kubeconfig, one HTTP/1.1 connection ([`transport::api`]), and the
//! answer in kubectl's words. Tables are the server's own, so each kind looks as it does there. Names of kinds come from
//! `objects`; the server is asked for its list only when a name is not among them ([`resource::session`]).
//!
//! Called by the executable alone, before it starts anything else.
#![deny(unsafe_code)]

mod cli;
mod commands;
mod configuration;
mod error;
mod kustomize;
mod printers;
mod resource;
#[expect(unsafe_code, reason = "the one place for system calls without a safe wrapper")]
mod sys;
mod terminal;
mod transport;

use std::ffi::OsString;
use std::process::ExitCode;

pub use commands::explain::folded;
pub use commands::on_node::exec_on_node;
use error::Error;
pub use printers::output::written;

/// How many columns the terminal has that standard output is, for rk's other commands; `None`: it is none.
pub fn terminal_width() -> Option<u16> {
    sys::window(std::io::stdout()).map(|(columns, _)| columns)
}

/// Runs one command: `args` are those after the name `kubectl`.
pub fn main(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    let args = args.into_iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            eprintln!("error: start the async runtime: {error}");
            return ExitCode::FAILURE;
        }
    };
    let outcome = runtime.block_on(cli::verbs::run(args));
    // A thread that waits for standard input must not hold up the end.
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
