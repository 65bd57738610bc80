//! `cargo xtask compat`: runs the long form of the differential tests.

use std::os::unix::process::CommandExt as _;

use anyhow::Context as _;

use crate::cargo;

/// The name filters of the tests that compare rk with another program.
const TESTS: [&str; 2] = ["compat::", "kubectl_apply::"];

/// Runs the tests through `tests/run`, which installs the other programs and fails if a test is skipped.
pub(crate) fn run() -> anyhow::Result<()> {
    let mut command = cargo::without_package_variables(cargo::workspace().join("tests/run").as_os_str());
    command.env("RK_COMPAT_FULL", "1").args(["--", "--include-ignored"]).args(TESTS);
    Err(command.exec()).context("run tests/run")
}
