//! The external programs that a release build runs.

use std::env;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};

use crate::arch::Arch;

/// The C compiler for an architecture, which is also the linker.
pub(super) fn c_compiler(arch: Arch) -> String {
    if arch.is_native() { "cc".into() } else { format!("{}-gcc", gnu_triple(arch)) }
}

fn gnu_triple(arch: Arch) -> String {
    arch.triple().replace("-unknown", "")
}

/// The path of a static library that the architecture's linker uses.
pub(super) fn static_library(arch: Arch, name: &str) -> anyhow::Result<PathBuf> {
    let path = text(Command::new(c_compiler(arch)).arg(format!("-print-file-name={name}")))?;
    Path::new(path.trim()).canonicalize().with_context(|| format!("cannot find {name} for {arch}"))
}

/// QEMU's user mode emulator for an architecture.
pub(super) fn emulator(arch: Arch) -> Option<PathBuf> {
    ["-static", ""].iter().find_map(|suffix| find(&format!("qemu-{}{suffix}", arch.machine())))
}

pub(super) fn find(program: &str) -> Option<PathBuf> {
    env::split_paths(&env::var_os("PATH")?)
        .map(|directory| directory.join(program))
        .find(|path| path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & 0o111 != 0))
}

/// Fails with the names of all Debian packages that are missing.
pub(super) fn check(architectures: &[Arch]) -> anyhow::Result<()> {
    let mut missing = Vec::new();
    for (program, package) in [("git", "git"), ("openssl", "openssl"), ("dpkg-deb", "dpkg"), ("rpmbuild", "rpm")] {
        missing.extend(find(program).is_none().then(|| package.to_owned()));
    }
    missing.extend((!Path::new(super::image::MOZILLA_CERTIFICATES).is_dir()).then(|| "ca-certificates".to_owned()));
    for &arch in architectures {
        let (compiler, library) = if arch.is_native() {
            ("gcc".to_owned(), "libc6-dev".to_owned())
        } else {
            (format!("gcc-{}", gnu_triple(arch).replace('_', "-")), format!("libc6-dev-{}-cross", arch.debian()))
        };
        missing.extend(find(&c_compiler(arch)).is_none().then_some(compiler));
        missing.extend(static_library(arch, "libc.a").is_err().then_some(library));
    }
    if architectures.first().is_some_and(|&arch| !arch.is_native() && emulator(arch).is_none()) {
        missing.push("qemu-user-static".to_owned());
    }
    ensure!(missing.is_empty(), "build tools are missing; install them with: apt-get install {}", missing.join(" "));
    Ok(())
}

/// Runs a command and returns its standard output. The error contains its standard error.
pub(super) fn output(command: &mut Command) -> anyhow::Result<Vec<u8>> {
    let program = command.get_program().to_string_lossy().into_owned();
    let output = command.stdin(Stdio::null()).output().with_context(|| format!("cannot run {program}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program} failed ({}): {}", output.status, errors.trim());
    Ok(output.stdout)
}

pub(super) fn text(command: &mut Command) -> anyhow::Result<String> {
    String::from_utf8(output(command)?)
        .with_context(|| format!("the output of {:?} is not UTF-8", command.get_program()))
}

/// Runs a command that prints its own progress and errors.
pub(super) fn run(command: &mut Command) -> anyhow::Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    let status = command.status().with_context(|| format!("cannot run {program}"))?;
    ensure!(status.success(), "{program} failed ({status})");
    Ok(())
}

/// A command that ignores the user's variables and configuration files, which could change its output.
pub(super) fn isolated(program: impl AsRef<std::ffi::OsStr>, home: &Path) -> Command {
    let mut command = Command::new(program);
    command.env_clear().envs(env::var_os("PATH").map(|path| ("PATH", path))).env("HOME", home).env("TZ", "UTC");
    command
}

/// The directory in `variable`, or else `default` in the user's home directory.
pub(super) fn user_directory(variable: &str, default: &str) -> anyhow::Result<PathBuf> {
    match env::var_os(variable).filter(|value| !value.is_empty()) {
        Some(directory) => Ok(std::path::absolute(directory)?),
        None => Ok(env::home_dir().with_context(|| format!("set HOME or {variable}"))?.join(default)),
    }
}
