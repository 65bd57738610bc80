//! `rk`: a whole Kubernetes cluster in one executable.
//!
//! The hidden `shim` subcommand is taken before anything else happens in the process: the shim must stay
//! single-threaded, so neither the async runtime nor the argument parser may run in it.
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
use host::{Next, screen};
use process::threads;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;

/// Exit status of a server that its cluster has shut out for good.
const REMOVED: u8 = 78;

fn main() -> ExitCode {
    let args: Vec<_> = std::env::args_os().collect();
    if args.get(1).is_some_and(|arg| arg == "shim") {
        runtime::shim::main(args.into_iter().skip(2));
    }
    if let Some(begin) = kubectl_arguments(&args) {
        return kubectl::main(args.into_iter().skip(begin));
    }
    runtime::bound_heap();
    match run(by_name(args)) {
        Ok(Next::End) => ExitCode::SUCCESS,
        Ok(Next::Unwell) => ExitCode::FAILURE,
        Ok(Next::Again) => {
            eprintln!("rk: cannot start itself again: {}", again());
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("rk: {}", screen::lines(&client::chain(&*error)));
            // The service's unit knows this one, and does not start rk again.
            let excluded = error.is::<membership::members::enter::Removed>()
                || error.is::<storage::Exclusion>()
                || error.is::<supervisor::agent::Copied>();
            if excluded { ExitCode::from(REMOVED) } else { ExitCode::FAILURE }
        }
    }
}

/// Where kubectl's arguments begin: by a link of that name, rk is kubectl. It needs no threads, and is to be quick.
fn kubectl_arguments(args: &[std::ffi::OsString]) -> Option<usize> {
    let named = args.first().and_then(|name| std::path::Path::new(name).file_name());
    match args.get(1) {
        _ if named.is_some_and(|name| name == "kubectl") => Some(1),
        Some(command) if command == "kubectl" => Some(2),
        _ => None,
    }
}

/// By a link that is called crictl, rk is `rk crictl`.
fn by_name(mut args: Vec<std::ffi::OsString>) -> Vec<std::ffi::OsString> {
    let name = args.first().and_then(|name| std::path::Path::new(name).file_name());
    if name.is_some_and(|name| name == "crictl") {
        args.insert(1, "crictl".into());
    }
    args
}

fn run(args: Vec<std::ffi::OsString>) -> anyhow::Result<Next> {
    let command = cli::parse(args)?;
    let runtime = threads::runtime("rk").context("start the async runtime")?;
    let outcome = runtime.block_on(command.run());
    runtime.shutdown_timeout(threads::LAST_CALLS);
    outcome
}

/// Replaces this process by a new one of the same arguments; returns only when that fails.
fn again() -> std::io::Error {
    let mut args = std::env::args_os();
    let name = args.next().unwrap_or_else(|| "rk".into());
    // By this name the executable is found even if another has taken its place on disk.
    std::process::Command::new("/proc/self/exe").arg0(name).args(args).exec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rk_is_crictl_by_name() {
        let words = |line: &str| line.split(' ').map(Into::into).collect::<Vec<std::ffi::OsString>>();
        assert_eq!(by_name(words("/usr/local/bin/crictl ps")), words("/usr/local/bin/crictl crictl ps"));
        assert_eq!(by_name(words("rk crictl ps")), words("rk crictl ps"));
    }

    #[test]
    fn rk_is_kubectl_by_name_and_by_command() {
        let begin =
            |line: &str| kubectl_arguments(&line.split(' ').map(Into::into).collect::<Vec<std::ffi::OsString>>());
        assert_eq!(begin("/usr/local/bin/kubectl get pods"), Some(1));
        assert_eq!(begin("rk kubectl get pods"), Some(2));
        assert_eq!(begin("rk server"), None);
        assert_eq!(begin("rk"), None);
    }
}
