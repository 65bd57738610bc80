//! Finds a Rust compiler that has the standard library of an architecture.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, ensure};

use super::programs;
use crate::arch::Arch;
use crate::cargo;

pub(super) struct Toolchain {
    pub(super) rustc: PathBuf,
}

impl Toolchain {
    /// Tries the current compiler, then `rustup target add`, then Debian's compiler.
    pub(super) fn find(arch: Arch) -> anyhow::Result<Self> {
        let current = Self { rustc: env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()).into() };
        if current.supports(arch) || (add_with_rustup(arch) && current.supports(arch)) {
            return Ok(current);
        }
        Self::debian(arch)
            .with_context(|| format!("no Rust standard library for {arch}; run `rustup target add {}`", arch.triple()))
    }

    fn debian(arch: Arch) -> anyhow::Result<Self> {
        let directory = programs::user_directory("XDG_CACHE_HOME", ".cache")?.join("rk/cross-toolchain");
        let toolchain = Self { rustc: directory.join("rustc") };
        if !toolchain.supports(arch) || !toolchain.is_recent() {
            eprintln!("unpacking Debian's Rust toolchain to {}", directory.display());
            // The libraries must match the compiler's exact version, so download all of them together.
            programs::run(
                Command::new("sh")
                    .arg(cargo::workspace().join("xtask/packaging/debian-toolchain.sh"))
                    .arg(&directory)
                    .arg(env!("CARGO_PKG_RUST_VERSION"))
                    .args(Arch::ALL.map(Arch::debian)),
            )?;
            ensure!(toolchain.supports(arch), "Debian's toolchain does not support {}", arch.triple());
        }
        eprintln!("using Debian's Rust toolchain in {} for {arch}", directory.display());
        Ok(toolchain)
    }

    pub(super) fn query(&self, arguments: &[&str]) -> anyhow::Result<String> {
        Ok(programs::text(Command::new(&self.rustc).args(arguments))?.trim().to_owned())
    }

    /// A field of `rustc -vV`.
    pub(super) fn version_field(&self, name: &str) -> anyhow::Result<String> {
        let fields = self.query(&["-vV"])?;
        let value = fields.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        Ok(value.with_context(|| format!("rustc -vV does not print {name}"))?.to_owned())
    }

    fn is_recent(&self) -> bool {
        self.version_field("release").is_ok_and(|release| at_least(&release, env!("CARGO_PKG_RUST_VERSION")))
    }

    fn supports(&self, arch: Arch) -> bool {
        let directory = self.query(&["--print", "target-libdir", "--target", arch.triple()]).unwrap_or_default();
        let mut files = Path::new(&directory).read_dir().into_iter().flatten().flatten();
        files.any(|file| file.file_name().to_string_lossy().starts_with("libstd-"))
    }
}

fn add_with_rustup(arch: Arch) -> bool {
    if programs::find("rustup").is_none() {
        return false;
    }
    eprintln!("running rustup target add {}", arch.triple());
    let mut command = Command::new("rustup");
    // Without these limits, rustup waits several minutes for an unreachable server.
    command.args(["target", "add", arch.triple()]).env("RUSTUP_MAX_RETRIES", "0").env("RUSTUP_DOWNLOAD_TIMEOUT", "15");
    let result = programs::output(command.env("RUST_BACKTRACE", "0"));
    result.inspect_err(|error| eprintln!("warning: {error}")).is_ok()
}

pub(super) fn at_least(version: &str, minimum: &str) -> bool {
    let numbers = |text: &str| text.split(['.', '-']).map_while(|part| part.parse().ok()).collect::<Vec<u32>>();
    numbers(version) >= numbers(minimum)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compares_versions_as_numbers() {
        assert!(at_least("1.95.0", "1.95") && at_least("1.100.0-beta.1", "1.95"));
        assert!(!at_least("1.94.1", "1.95"));
    }
}
