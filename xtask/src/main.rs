//! Developer tasks: `cargo xtask --help` lists them.
#![forbid(unsafe_code)]

mod arch;
mod cargo;
mod check_release;
mod dist;
mod fuzz;
mod gen_tables;
mod hot_code;
mod long_form;
mod vm;

use std::ffi::OsString;
use std::os::unix::process::CommandExt as _;

use anyhow::Context as _;
use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "xtask", bin_name = "cargo xtask", about = "Developer tasks")]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Build the executable of a release for this machine, and print its path.
    Build(dist::pgo::ProfileArgs),
    /// Build the files of a release.
    Dist(dist::Args),
    /// Sign an existing release with another key, without running any of its files.
    Sign(dist::sign::Args),
    /// Install a release in Debian virtual machines and test it there.
    Vm(vm::Args),
    /// Run all checks that CI does not, and print the latest result of each. A new run continues an interrupted one.
    CheckRelease(check_release::Args),
    /// Compare rk with the programs that it replaces, with more inputs than CI uses.
    Compat,
    /// Run the high availability tests with more failures and rounds than CI uses.
    Failover,
    /// Run the seeded model of features and ordinary events, with more seeds and steps than CI uses.
    Effects,
    /// Fuzz the parsers of untrusted input, with limits on time and memory.
    Fuzz(fuzz::Args),
    /// Rebuild embedded/tables from published API descriptions.
    GenTables(gen_tables::Args),
    /// Update the list of the functions that a release keeps next to each other. Requires root.
    #[cfg(target_arch = "x86_64")]
    RecordHotCode,
    /// Run benchmarks with an instrumented build, and write a profile for --pgo-profile. Requires root.
    RecordPgoProfile { output: std::path::PathBuf },
    /// The linker of a release.
    #[command(hide = true)]
    Link(hot_code::link::Args),
    /// Measure the release executable for docs/reference/benchmarks.md.
    Bench(Forwarded),
    /// Run thousands of power failure or cluster simulations of the store, or timed tests with real processes.
    Chaos(Forwarded),
}

/// The arguments of a task of the package `xtask-load`.
#[derive(clap::Args)]
#[command(disable_help_flag = true)]
struct Forwarded {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

impl Forwarded {
    fn run(&self, task: &str) -> anyhow::Result<()> {
        Err(cargo::load_task(task).args(&self.arguments).exec()).context("cannot run cargo")
    }
}

fn main() -> anyhow::Result<()> {
    match Cli::parse().task {
        Task::Build(profile) => dist::build_for_host(&profile).map(|path| println!("{}", path.display())),
        Task::Dist(args) => dist::run(&args),
        Task::Sign(args) => dist::sign::run(&args),
        Task::Vm(args) => vm::run(&args),
        Task::CheckRelease(args) => check_release::run(&args),
        Task::Compat => long_form::run(long_form::COMPAT),
        Task::Failover => long_form::run(long_form::FAILOVER),
        Task::Effects => long_form::run(long_form::EFFECTS),
        Task::Fuzz(args) => fuzz::run(&args),
        Task::GenTables(args) => gen_tables::run(&args),
        #[cfg(target_arch = "x86_64")]
        Task::RecordHotCode => hot_code::record::run(),
        Task::RecordPgoProfile { output } => dist::pgo::record(&output),
        Task::Link(args) => hot_code::link::run(&args),
        Task::Bench(args) => args.run("bench"),
        Task::Chaos(args) => args.run("chaos"),
    }
}
