//! `cargo xtask fuzz`: builds the fuzz targets with coverage instrumentation, and runs them with libFuzzer.

#[path = "../../fuzz/src/seeds.rs"]
mod seeds;

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, anyhow, bail, ensure};

use self::seeds::Seed;
use crate::cargo;

/// libFuzzer's limits: the seconds for one input, and the memory of the process.
const LIMITS: [&str; 2] = ["-timeout=60", "-rss_limit_mb=2048"];

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The targets to run. The default is all targets of fuzz/seeds.txt.
    targets: Vec<String>,
    /// How long each target runs.
    #[arg(long, default_value_t = 120, value_parser = clap::value_parser!(u32).range(1..))]
    seconds: u32,
    /// Run this instrumented executable instead of building one.
    #[arg(long)]
    executable: Option<PathBuf>,
}

fn read_seeds() -> anyhow::Result<String> {
    fs::read_to_string(cargo::workspace().join("fuzz/seeds.txt")).context("cannot read fuzz/seeds.txt")
}

fn parse_seeds(text: &str) -> anyhow::Result<Vec<Seed<'_>>> {
    seeds::parse(text).map_err(|line| anyhow!("invalid line in fuzz/seeds.txt: {line}"))
}

/// The names of all targets.
pub(crate) fn targets() -> anyhow::Result<Vec<String>> {
    let mut targets: Vec<_> = parse_seeds(&read_seeds()?)?.iter().map(|seed| seed.target.to_owned()).collect();
    targets.dedup();
    Ok(targets)
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let (text, mut targets) = (read_seeds()?, targets()?);
    let seeds = parse_seeds(&text)?;
    if let Some(unknown) = args.targets.iter().find(|name| !targets.contains(name)) {
        bail!("unknown target {unknown}: use {}", targets.join(", "));
    }
    targets.retain(|target| args.targets.is_empty() || args.targets.contains(target));
    let executable = args.executable.clone().map_or_else(build, Ok)?;
    let mut failed = Vec::new();
    for target in targets.iter().map(String::as_str) {
        let directory = cargo::target_directory().join("fuzz").join(target);
        write_corpus(&directory.join("corpus"), seeds.iter().filter(|seed| seed.target == target))?;
        if !fuzz(&executable, target, &directory, args.seconds)
            .with_context(|| format!("cannot run the target {target}"))?
        {
            failed.push(target);
        }
    }
    ensure!(failed.is_empty(), "these targets failed: {}", failed.join(", "));
    Ok(())
}

/// Returns the path of the executable.
fn build() -> anyhow::Result<PathBuf> {
    let mut command = cargo::command();
    command.current_dir(cargo::workspace()).env("RUSTC_WORKSPACE_WRAPPER", cargo::workspace().join("fuzz/instrument"));
    command.args([
        "build",
        "--profile=test",
        "--package=rk-fuzz",
        "--features=libfuzzer",
        "--message-format=json-render-diagnostics",
    ]);
    let output = command.stderr(Stdio::inherit()).output().context("cannot run cargo")?;
    ensure!(output.status.success(), "cannot build the fuzz targets");
    let messages = serde_json::Deserializer::from_slice(&output.stdout).into_iter::<serde_json::Value>();
    let mut executables = messages.flatten().filter_map(|message| message["executable"].as_str().map(PathBuf::from));
    executables.find(|path| path.ends_with("rk-fuzz")).context("cargo did not report the executable rk-fuzz")
}

/// Adds the seeds to the inputs of earlier runs.
fn write_corpus<'a>(corpus: &Path, seeds: impl Iterator<Item = &'a Seed<'a>>) -> anyhow::Result<()> {
    fs::create_dir_all(corpus).with_context(|| format!("cannot create {}", corpus.display()))?;
    for (number, seed) in seeds.enumerate() {
        let path = corpus.join(format!("seed-{number}-{}", if seed.is_accepted { "accept" } else { "reject" }));
        fs::write(&path, &seed.input).with_context(|| format!("cannot write {}", path.display()))?;
    }
    Ok(())
}

/// Runs one target, prints the result, and returns whether it passed.
fn fuzz(executable: &Path, target: &str, directory: &Path, seconds: u32) -> anyhow::Result<bool> {
    // Targets that write files are many times faster in memory.
    let temporary = tempfile::tempdir_in("/dev/shm")?;
    let log = directory.join("log");
    let mut command = Command::new(executable);
    command.env("RK_FUZZ_TARGET", target).env("TMPDIR", temporary.path()).stderr(File::create(&log)?);
    command.args(LIMITS).args(["-print_final_stats=1", "-print_funcs=0"]).arg(format!("-max_total_time={seconds}"));
    command.arg(format!("-artifact_prefix={}/", directory.display())).arg(directory.join("corpus"));
    let is_passed = command.status()?.success();
    let output = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
    let inputs = output.lines().find_map(|line| line.strip_prefix("stat::number_of_executed_units:"));
    let result = if is_passed { "ok".to_owned() } else { format!("FAILED, see {}", log.display()) };
    println!("{target}: {} inputs, {result}", inputs.unwrap_or("0").trim());
    Ok(is_passed)
}
