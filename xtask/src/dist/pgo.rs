//! Profile-guided optimization (PGO). `cargo xtask record-pgo-profile` records a profile, and `--pgo-profile` uses it.
//!
//! No two recordings are equal. They are separate steps, so that a build with a given profile is reproducible.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};

use super::toolchain::Toolchain;
use super::{compile_for_host, native_arch, programs};
use crate::cargo;

const WORKLOAD: &[&str] = &[
    "--steps=pods,ingress,streams,api,backup,scale",
    "--backup-files=20000",
    "--scale=200/3000",
    "--scale-largest-without-upstream",
];
/// Continuous mode cannot record the targets of indirect calls, and both builds must agree on that.
const NO_VALUE_PROFILE: &str = "-Cllvm-args=-disable-vp";

#[derive(clap::Args, Default)]
pub(crate) struct ProfileArgs {
    /// Optimize this machine's architecture with a profile that record-pgo-profile wrote for the same commit
    #[arg(long, value_name = "FILE", value_parser = |path: &str| fs::canonicalize(path))]
    pub(super) pgo_profile: Option<PathBuf>,
}

impl ProfileArgs {
    pub(super) fn rustflags(&self) -> Vec<String> {
        let flags = |path: &PathBuf| [format!("-Cprofile-use={}", path.display()), NO_VALUE_PROFILE.to_owned()];
        self.pgo_profile.iter().flat_map(flags).collect()
    }
}

pub(crate) fn record(output: &Path) -> anyhow::Result<()> {
    let merger = find_merger(&Toolchain::find(native_arch()?)?)?;
    let directory = super::build_directory()?.canonicalize()?.join("pgo-counters");

    // In continuous mode (`%c`), the counters are a mapped file. The sandboxed proxy and a killed server could not write
    // them at their exit.
    let rk = compile_for_host(&[
        format!("-Cprofile-generate={}%c", directory.display()),
        "-Cllvm-args=-runtime-counter-relocation".to_owned(),
        NO_VALUE_PROFILE.to_owned(),
        // Unused functions of some crates refer to symbols that the static C library lacks.
        "-Clink-arg=-Wl,--gc-sections".to_owned(),
    ])?;

    if directory.exists() {
        fs::remove_dir_all(&directory)?;
    }
    fs::create_dir_all(&directory)?;
    programs::run(cargo::load_task("bench").arg("--rk").arg(rk).args(WORKLOAD)).context("the workload failed")?;

    // Without `--sparse`, the compiler would treat all code that the workload does not run as cold.
    programs::run(Command::new(merger).args(["merge", "--sparse", "-o"]).arg(output).arg(directory))
}

/// Finds an llvm-profdata that can read the counters of this compiler.
fn find_merger(toolchain: &Toolchain) -> anyhow::Result<PathBuf> {
    let version = toolchain.version_field("LLVM version")?;
    let major = version.split('.').next().unwrap_or_default();
    let advice = format!("run `rustup component add llvm-tools`, or put llvm-profdata of LLVM {major} on the PATH");

    let bundled = Path::new(&toolchain.query(&["--print", "target-libdir"])?).with_file_name("bin/llvm-profdata");
    let found = Some(bundled).filter(|path| path.exists()).or_else(|| programs::find("llvm-profdata"));
    let merger = found.with_context(|| format!("llvm-profdata is missing: {advice}"))?;

    // Old versions do not have this option.
    let banner = programs::text(Command::new(&merger).arg("--version")).unwrap_or_default();
    ensure!(banner.contains(&format!("version {major}.")), "{} has another version: {advice}", merger.display());
    Ok(merger)
}
