//! `cargo xtask vm`: installs a release in Debian virtual machines and tests it there.
//! See docs/internals/release-tests.md.

mod apt;
pub(crate) mod busybox_image;
mod channel;
mod debugger;
mod faults;
mod guest;
mod host;
mod profile;
mod qemu;
mod report;
mod root_image;
mod runner;
mod scenarios;
mod switch;
mod test_disk;

use std::path::PathBuf;

use anyhow::ensure;
use clap::builder::PossibleValuesParser;

use crate::arch::Arch;
use profile::PROFILES;
use qemu::Accelerator;
use report::{Outcome, Report};
use scenarios::{Plan, Scenario};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The architectures to test.
    #[arg(long, value_delimiter = ',', default_values_t = Arch::ALL)]
    arch: Vec<Arch>,
    /// The directory that `cargo xtask dist` wrote.
    #[arg(long, default_value = "dist")]
    dist: PathBuf,
    /// Test this amd64 executable with the checkout's install.sh, instead of a signed release.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["dist", "arch"])]
    rk: Option<PathBuf>,
    /// The amd64 executable of the previous release, for the `upgrade` and `operations` scenarios.
    #[arg(long, value_name = "PATH")]
    upgrade_from: Option<PathBuf>,
    /// The scenarios to run.
    #[arg(long, value_name = "SCENARIO", value_delimiter = ',', default_value = "lifecycle,upgrade,packages,mixed")]
    only: Vec<Scenario>,
    /// The systems that the `profiles` scenario imitates [default: all]
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(PROFILES.iter().map(|one| one.name)))]
    profile: Vec<String>,
    /// The number of faults that the `replication` scenario injects.
    #[arg(long, default_value_t = 30)]
    faults: usize,
    /// The QEMU accelerator for guests of the host's architecture. Other guests are always emulated.
    #[arg(long, default_value = "tcg")]
    accel: Accelerator,
    /// After a failed step, keep the guests running and read commands from standard input.
    #[arg(long)]
    debug: bool,
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    if let Some(executable) = &args.rk {
        ensure!(executable.is_file(), "--rk: {} is not a file", executable.display());
    } else if args.only.iter().any(|scenario| scenario.needs_release()) {
        let dist = args.dist.display();
        ensure!(args.dist.join("install.sh").is_file(), "{dist} has no install.sh: run `cargo xtask dist` first");
    }
    if let Some(previous) = &args.upgrade_from {
        ensure!(previous.is_file(), "--upgrade-from: {} is not a file", previous.display());
    }
    let is_selected = |plan: &Plan| {
        plan.scenario != Scenario::Profiles
            || args.profile.is_empty()
            || args.profile.iter().any(|name| name == plan.profile.name)
    };
    let architectures = if args.rk.is_some() { &[Arch::Amd64] } else { args.arch.as_slice() };
    let mut report = Report::default();
    for scenario in &args.only {
        match scenario.plans(architectures, args.upgrade_from.is_some(), args.faults) {
            Ok(plans) => {
                plans.iter().filter(|plan| is_selected(plan)).for_each(|plan| runner::run(plan, args, &mut report))
            }
            Err(reason) => report.add(scenario.name(), &reason, Outcome::Skipped),
        }
    }
    println!("\n{}", report.summary());
    ensure!(!report.has_failures(), "the release tests failed");
    Ok(())
}
