//! `rk`: a whole Kubernetes cluster in one executable.
//!
//! The hidden `shim` and `data-plane` subcommands are dispatched first, because they fork and so must start with one
//! thread. Neither the async runtime nor the argument parser may run before them. The same holds for the watchdog of an
//! upgrade, which blocks signals.
#![forbid(unsafe_code)]

mod addons;
mod address;
mod cli;
mod config;
mod manifests;
mod process;
mod supervisor;
mod web;

use anyhow::Context;
use host::{ExitAction, terminal};
use process::{exec, threads};
use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: runtime::heap::Allocator = runtime::heap::Allocator;

/// Exit status of a server that was removed from its cluster.
const EXIT_REMOVED: u8 = 78;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if args.get(1).is_some_and(|arg| arg == "shim") {
        runtime::shim::main(args.into_iter().skip(2));
    }

    runtime::heap::prefer_speed();
    if args.get(1).is_some_and(|arg| arg == dataplane::worker::SUBCOMMAND) {
        return dataplane::worker::main(args.into_iter().skip(2));
    }
    if args.get(1).is_some_and(|arg| arg == node::DNS_POD_SUBCOMMAND) {
        return process::dns_pod::main();
    }
    if let Some(begin) = kubectl_arguments(&args) {
        return kubectl::main(args.into_iter().skip(begin));
    }
    if let Some(status) = upgrade::machine::run_hidden_command(&args) {
        return status;
    }
    runtime::bound_heap();
    exec::remember_limits();
    let outcome = run(expand_crictl_alias(args));
    if let Err(error) = &outcome {
        let message = terminal::sanitize_lines(&client::format_error(&**error));
        upgrade::machine::note_exit_error(&message);
        eprintln!("rk: {message}");
    }
    if let Some(status) = exec::continue_upgrade(outcome.is_ok()) {
        return status;
    }
    match outcome {
        Ok(ExitAction::Success) => ExitCode::SUCCESS,
        Ok(ExitAction::Failure) => ExitCode::FAILURE,
        Ok(ExitAction::Restart) if process::stop::is_signalled() => ExitCode::SUCCESS,
        Ok(ExitAction::Restart) => {
            eprintln!("rk: cannot restart itself: {}", exec::restart());
            ExitCode::FAILURE
        }
        Err(error) => {
            // The systemd unit does not restart rk after this exit status.
            let excluded = error.is::<membership::members::bootstrap::ServerRemoved>()
                || error.is::<storage::Exclusion>()
                || error.is::<supervisor::agent::DuplicateNode>();
            if excluded { ExitCode::from(EXIT_REMOVED) } else { ExitCode::FAILURE }
        }
    }
}

/// The index of kubectl's first argument, if rk was invoked as kubectl or `rk kubectl`. kubectl runs without the async
/// runtime, to start quickly.
fn kubectl_arguments(args: &[std::ffi::OsString]) -> Option<usize> {
    let named = args.first().and_then(|name| std::path::Path::new(name).file_name());
    match args.get(1) {
        _ if named.is_some_and(|name| name == "kubectl") => Some(1),
        Some(command) if command == "kubectl" => Some(2),
        _ => None,
    }
}

/// When invoked through a link named crictl, rk acts as `rk crictl`.
fn expand_crictl_alias(mut args: Vec<std::ffi::OsString>) -> Vec<std::ffi::OsString> {
    let name = args.first().and_then(|name| std::path::Path::new(name).file_name());
    if name.is_some_and(|name| name == "crictl") {
        args.insert(1, "crictl".into());
    }
    args
}

fn run(args: Vec<std::ffi::OsString>) -> anyhow::Result<ExitAction> {
    let command = cli::parse(args)?;
    let runtime = threads::runtime("rk").context("cannot start the async runtime")?;
    let outcome = runtime.block_on(command.run());
    runtime.shutdown_timeout(threads::shutdown_timeout());
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_crictl_when_invoked_as_crictl() {
        let words = |line: &str| line.split(' ').map(Into::into).collect::<Vec<std::ffi::OsString>>();
        assert_eq!(expand_crictl_alias(words("/usr/local/bin/crictl ps")), words("/usr/local/bin/crictl crictl ps"));
        assert_eq!(expand_crictl_alias(words("rk crictl ps")), words("rk crictl ps"));
    }

    #[test]
    fn runs_kubectl_by_program_name_or_subcommand() {
        let begin =
            |line: &str| kubectl_arguments(&line.split(' ').map(Into::into).collect::<Vec<std::ffi::OsString>>());
        assert_eq!(begin("/usr/local/bin/kubectl get pods"), Some(1));
        assert_eq!(begin("rk kubectl get pods"), Some(2));
        assert_eq!(begin("rk server"), None);
        assert_eq!(begin("rk"), None);
    }
}
