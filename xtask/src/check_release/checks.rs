//! The checks of a release, in the order in which they run.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use sha2::{Digest as _, Sha256};

use crate::arch::Arch;
use crate::{cargo, fuzz};

pub(super) const DIST: &str = "dist";
/// The models of `cargo xtask chaos` that test only the store, and those that run rk.
const STORE_MODELS: [&str; 7] = ["power-cut", "busy", "simulation", "growing", "one-way", "witness", "processes"];
const CLUSTER_MODELS: [&str; 4] = ["claims", "traffic", "backup", "upgrade"];
/// The ignored tests that are neither measurements nor helper processes of other tests.
const IGNORED_TESTS: &str = "test(/^(compat|etcdctl)::/)";

pub(super) struct Check {
    pub(super) name: String,
    pub(super) program: OsString,
    pub(super) arguments: Vec<String>,
    /// The check that must pass first, on the same commit.
    pub(super) after: Option<&'static str>,
    /// What this machine or this run lacks for the check.
    pub(super) missing: Option<&'static str>,
    /// The SHA-256 of a file outside the repository that the check tests. A result for another file does not count.
    pub(super) input: Option<String>,
}

impl Check {
    pub(super) fn new(name: &str, program: impl Into<OsString>, arguments: &[&str]) -> Self {
        let arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
        Self { name: name.to_owned(), program: program.into(), arguments, after: None, missing: None, input: None }
    }

    pub(super) fn command(&self) -> Command {
        let mut command = cargo::without_package_variables(&self.program);
        command.current_dir(cargo::workspace()).args(&self.arguments);
        // The checks need no release key. Without it, `dist` uses the development key.
        command.env_remove("RK_RELEASE_KEY");
        command
    }
}

/// `dist` is the directory for the release, and `previous` the executable of the previous release.
pub(super) fn all(dist: &Path, previous: Option<&Path>) -> anyhow::Result<Vec<Check>> {
    let own = std::env::current_exe()?;
    let task = |name: &str, arguments: &[&str]| Check::new(name, &own, arguments);
    let script = |name: &str, arguments: &[&str]| Check::new(name, "env", arguments);
    let with_release = |check: Check| Check { after: Some(DIST), ..check };
    let native = Arch::ALL.into_iter().find(|arch| arch.is_native()).unwrap_or(Arch::Amd64);
    let (rk, dist) = (dist.join(format!("rk-{native}")).display().to_string(), dist.display().to_string());
    let vm = |name: &str, arguments: &[&str]| {
        with_release(task(&format!("vm-{name}"), &[&["vm", "--dist", &dist], arguments].concat()))
    };

    let mut checks = vec![script("advisories", &[".ci/lint", "advisories"]), task(DIST, &["dist", "--output", &dist])];
    checks.extend(Arch::ALL.map(|arch| vm(arch.name(), &["--only", "lifecycle", "--arch", arch.name()])));
    checks.extend(
        ["packages", "mixed", "profiles", "clock", "replication", "replica-disks"]
            .map(|scenario| vm(scenario, &["--only", scenario])),
    );
    let old = previous.unwrap_or(Path::new("")).display().to_string();
    let missing = previous.is_none().then_some("needs --upgrade-from");
    let input = previous.map(std::fs::read).transpose()?.map(|executable| format!("{:x}", Sha256::digest(executable)));
    for scenario in ["upgrade", "operations"] {
        let check = vm(scenario, &["--only", scenario, "--upgrade-from", &old]);
        checks.push(Check { missing, input: input.clone(), ..check });
    }

    checks.push(script("tests-long", &["RK_LONG_FORM=1", "tests/run"]));
    checks.push(script("tests-ignored", &["RK_LONG_FORM=1", "tests/run", "--run-ignored=only", "-E", IGNORED_TESTS]));
    checks.push(script("wireguard-network", &["tests/in-guest"]));
    checks.push(with_release(script("wireguard-cluster", &[&format!("RK={rk}"), "tests/in-guest", "cluster"])));
    checks.push(with_release(script(
        "containers",
        &[&format!("RK={rk}"), "RK_LONG_FORM=1", "tests/in-guest", "containers"],
    )));
    let missing = (!Path::new("/proc/driver/nvidia/version").exists()).then_some("needs an NVIDIA GPU");
    checks.push(Check { missing, ..with_release(script("gpu", &["tests/gpu/run", &rk])) });

    let chaos =
        |model: &str, more: &[&str]| task(&format!("chaos-{model}"), &[&["chaos", "--model", model], more].concat());
    checks.extend(STORE_MODELS.map(|model| chaos(model, &[])));
    checks.extend(CLUSTER_MODELS.map(|model| with_release(chaos(model, &["--rk", &rk]))));
    checks.extend(fuzz::targets()?.iter().map(|target| task(&format!("fuzz-{target}"), &["fuzz", target])));
    Ok(checks)
}
