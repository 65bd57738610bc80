//! Records the commit for `rk --version`, and lets an unoptimized build link on arm64.

use std::env;
use std::path::Path;
use std::process::Command;

/// The number of hexadecimal digits that `rk --version` shows.
const DIGITS: usize = 9;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    // Release builds and builds from a source archive set the variable.
    println!("cargo::rerun-if-env-changed=RK_COMMIT");
    let commit = env::var("RK_COMMIT").ok().filter(|commit| !commit.is_empty()).or_else(checked_out_commit);
    let commit = commit.as_deref().unwrap_or("unknown");
    let (hash, suffix) = commit.split_at(commit.find('-').unwrap_or(commit.len()));
    println!("cargo::rustc-env=RK_SHORT_COMMIT={}{suffix}", hash.get(..DIGITS).unwrap_or(hash));

    let variable = |name| env::var(name).unwrap_or_default();
    if variable("CARGO_CFG_TARGET_ARCH") == "aarch64" && variable("OPT_LEVEL") == "0" {
        println!("cargo::rerun-if-changed=arm64-debug.ld");
        println!("cargo::rustc-link-arg=-T{}/arm64-debug.ld", variable("CARGO_MANIFEST_DIR"));
    }
}

fn checked_out_commit() -> Option<String> {
    // A source archive may have been unpacked inside another project's repository.
    git(&["ls-files", "--error-unmatch", "build.rs"])?;
    // The reflog grows whenever HEAD moves. cargo would always rerun this script for a path that does not exist.
    for file in ["HEAD", "logs/HEAD"] {
        if let Some(path) = git(&["rev-parse", "--git-path", file]).filter(|path| Path::new(path).exists()) {
            println!("cargo::rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok().filter(|output| output.status.success())?;
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
