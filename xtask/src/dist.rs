//! `cargo xtask dist`: builds the files of a release (docs/internals/releasing.md).
//!
//! The files depend only on the commit, the signing key, the versions of the build tools and any PGO profile.
//! Everything that can be checked without an executable is checked before the first compilation.

mod commit;
mod compile;
mod components;
mod crates;
mod deb;
mod elf;
mod file_tree;
mod image;
mod installer;
mod manuals;
mod notices;
mod output;
mod package;
pub(crate) mod pgo;
mod programs;
mod rpm;
mod sbom;
pub(crate) mod sign;
mod signing;
mod toolchain;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use clap::ValueEnum as _;

pub(crate) use self::commit::Commit;
use self::components::Components;
use self::installer::Installer;
use self::manuals::Manuals;
use self::output::{ArchFiles, Staging};
use self::package::Package;
use self::signing::SigningKey;
use self::toolchain::Toolchain;
use crate::arch::Arch;
use crate::cargo;

const VERSION: &str = env!("CARGO_PKG_VERSION");
const SUMMARY: &str = "Kubernetes distribution in one executable";

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Architectures to build, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    arch: Vec<Arch>,
    /// RSA private key in PEM format that signs the checksums [default: a development key]
    #[arg(long, env = "RK_RELEASE_KEY", value_name = "FILE")]
    key: Option<PathBuf>,
    /// Directory for the release. An earlier release in it is replaced [default: dist in the repository]
    #[arg(long, value_name = "DIRECTORY")]
    output: Option<PathBuf>,
    /// Package this file instead of compiling rk for the architecture. Can be repeated
    #[arg(long, value_name = "ARCH=PATH", value_parser = parse_prebuilt)]
    executable: Vec<(Arch, PathBuf)>,
    #[command(flatten)]
    profile: pgo::ProfileArgs,
}

fn parse_prebuilt(text: &str) -> Result<(Arch, PathBuf), String> {
    let (arch, path) = text.split_once('=').ok_or("expected ARCH=PATH, for example amd64=./rk")?;
    let arch = Arch::from_str(arch, false).map_err(|_| format!("unknown architecture {arch:?}"))?;
    Ok((arch, path.into()))
}

impl Args {
    /// The selected architectures. The host's is first, because its executable runs without an emulator.
    fn architectures(&self) -> anyhow::Result<Vec<Arch>> {
        let mut selected: Vec<_> =
            Arch::ALL.into_iter().filter(|arch| self.arch.is_empty() || self.arch.contains(arch)).collect();
        selected.sort_by_key(|arch| !arch.is_native());
        for (index, (arch, _)) in self.executable.iter().enumerate() {
            ensure!(selected.contains(arch), "--executable names {arch}, but --arch does not");
            ensure!(self.executable[..index].iter().all(|(other, _)| other != arch), "--executable names {arch} twice");
        }

        let is_compiled = |arch: &Arch| self.executable.iter().all(|(given, _)| given != arch);
        ensure!(
            self.profile.pgo_profile.is_none() || selected.iter().any(|arch| arch.is_native() && is_compiled(arch)),
            "--pgo-profile applies only to this machine's architecture, which is not being compiled"
        );
        Ok(selected)
    }
}

/// Where the executable of an architecture comes from.
enum Source {
    Prebuilt(Vec<u8>),
    Compile(Toolchain),
}

pub(crate) fn run(args: &Args) -> anyhow::Result<()> {
    let workspace = cargo::workspace();
    let architectures = args.architectures()?;
    let output = args.output.clone().unwrap_or_else(|| workspace.join("dist"));
    programs::check(&architectures)?;
    output::check(&output)?;
    let key = args.key.as_deref().map_or_else(SigningKey::development, SigningKey::load)?;
    let commit = Commit::read(workspace)?;
    let installer = Installer::read(workspace)?;
    let install_script = installer.with_public_key(key.public_pem())?;
    let (services, selinux_module) = (&installer.services()?, &installer.selinux_module()?);
    let ca_bundle = image::CaBundle::read()?;
    let mut targets = Vec::new();
    for &arch in &architectures {
        let source = match args.executable.iter().find(|(given, _)| *given == arch) {
            Some((_, path)) => Source::Prebuilt(read_executable(path, arch)?),
            None => Source::Compile(Toolchain::find(arch)?),
        };
        targets.push((arch, source, Components::collect(workspace, arch)?));
    }

    let target_directory = build_directory()?;
    let scratch = tempfile::Builder::new().prefix("packaging-").tempdir_in(&target_directory)?;
    let mut staging = Staging::create(scratch.path().join("release"))?;
    let mut shared_manuals = None;
    for (arch, source, components) in targets {
        let executable = match source {
            Source::Prebuilt(executable) => executable,
            Source::Compile(toolchain) => {
                let flags = if arch.is_native() { args.profile.rustflags() } else { Vec::new() };
                read_executable(&compile::run(workspace, &target_directory, arch, &toolchain, &commit, &flags)?, arch)?
            }
        };
        eprintln!("packaging rk {VERSION} for {arch}");
        let scratch = scratch.path().join(arch.name());
        let manuals = match &shared_manuals {
            Some(manuals) => manuals,
            None => shared_manuals.insert(Manuals::generate(&executable, arch, &scratch.join("manuals"))?),
        };
        let notices = notices::render(&components, arch, &commit)?;
        let package = Package {
            arch,
            commit: &commit,
            executable: &executable,
            notices: &notices,
            manuals,
            services,
            selinux_module,
        };
        let names = ArchFiles::of(arch);
        staging.add(&names.executable, &executable)?;
        staging.add(&names.deb, &deb::build(&package, &scratch.join("deb"))?)?;
        staging.add(&names.rpm, &rpm::build(&package, &scratch.join("rpm"))?)?;
        staging.add(&names.image, &image::build(&package, &ca_bundle)?)?;
        staging.add(&names.sbom, &sbom::render(&components, arch, &commit, &executable)?)?;
        staging.add(&names.notices, notices.as_bytes())?;
    }

    let manuals = shared_manuals.context("no architecture is selected")?;
    staging.add(output::COMPLETIONS, &manuals.completions_archive(commit.time)?)?;
    staging.add(output::MAN_PAGES, &manuals.man_archive(commit.time)?)?;
    staging.sign_and_publish(&architectures, &install_script, &key, &output)?;
    eprintln!("wrote rk {VERSION} ({}) to {}", commit.id, output.display());
    if args.key.is_none() {
        eprintln!("warning: these files are signed with a development key; do not publish them");
    }
    Ok(())
}

/// Compiles the executable of a release without packaging it, and returns its path.
pub(crate) fn build_for_host(profile: &pgo::ProfileArgs) -> anyhow::Result<PathBuf> {
    compile_for_host(&profile.rustflags())
}

fn native_arch() -> anyhow::Result<Arch> {
    Arch::ALL.into_iter().find(|arch| arch.is_native()).context("rk does not support this architecture")
}

fn compile_for_host(pgo_flags: &[String]) -> anyhow::Result<PathBuf> {
    let arch = native_arch()?;
    let commit = Commit::read(cargo::workspace())?;

    compile::run(cargo::workspace(), &build_directory()?, arch, &Toolchain::find(arch)?, &commit, pgo_flags)
}

fn build_directory() -> anyhow::Result<PathBuf> {
    let directory = cargo::target_directory().join("dist-build");
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    Ok(directory)
}

fn read_executable(path: &Path, arch: Arch) -> anyhow::Result<Vec<u8>> {
    let executable = file_tree::read(path)?;
    elf::check(&executable, arch).with_context(|| format!("cannot release {} for {arch}", path.display()))?;
    Ok(executable)
}

/// Replaces each `@NAME@` in a template of `xtask/packaging`.
fn fill(template: &str, values: &[(&str, &str)]) -> String {
    values.iter().fold(template.to_owned(), |text, (name, value)| text.replace(&format!("@{name}@"), value))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(arch: &[Arch], executables: &[&str]) -> anyhow::Result<Vec<Arch>> {
        let executable = executables.iter().map(|text| parse_prebuilt(text).unwrap()).collect();
        Args { arch: arch.to_vec(), key: None, output: None, executable, profile: pgo::ProfileArgs::default() }
            .architectures()
    }

    #[test]
    fn selects_each_architecture_once() {
        assert_eq!(select(&[], &[]).unwrap().len(), Arch::ALL.len());
        assert_eq!(select(&[Arch::Arm64, Arch::Arm64], &["arm64=a=b"]).unwrap(), [Arch::Arm64]);
    }

    #[test]
    fn rejects_an_executable_that_would_be_ignored() {
        assert!(select(&[Arch::Arm64], &["amd64=rk"]).is_err());
        assert!(select(&[], &["amd64=a", "amd64=b"]).is_err());
    }
}
