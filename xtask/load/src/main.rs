//! Benchmarks and chaos tests. They link much of rk, so they are a separate package: the other tasks of `cargo xtask`
//! build in seconds.
#![forbid(unsafe_code)]

mod bench;
mod chaos;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(name = "xtask", bin_name = "cargo xtask", about = "Benchmarks and chaos tests")]
struct Cli {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Measure the release executable for docs/reference/benchmarks.md. Requires root and takes
    /// about twenty minutes.
    Bench(bench::Args),
    /// Run thousands of power failure or cluster simulations of the store, or timed tests with real processes.
    Chaos(chaos::Args),
    /// One member of the clusters of `chaos --model processes`.
    #[command(hide = true)]
    ChaosMember,
    /// The backend pod of `chaos --model traffic`.
    #[command(hide = true)]
    ChaosBackend { node: String },
}

fn main() -> anyhow::Result<()> {
    match Cli::parse().task {
        Task::Bench(args) => bench::run(&args),
        Task::Chaos(args) => chaos::run(&args),
        Task::ChaosMember => proof::processes::main().map_err(|error| anyhow::anyhow!(error)),
        Task::ChaosBackend { node } => chaos::traffic::backend::run(&node),
    }
}
