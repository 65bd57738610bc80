//! `cargo xtask compat`, `failover` and `effects`: run the long form of black-box tests.

use std::os::unix::process::CommandExt as _;

use anyhow::Context as _;

use crate::cargo;

/// The name filters of the tests that compare rk with another program.
pub(crate) const COMPAT: &[&str] = &["compat::", "kubectl_apply::"];
/// The name filters of the tests in which servers fail, move or leave.
pub(crate) const FAILOVER: &[&str] =
    &["address_changes::", "agent_failover::", "failover_traffic::", "high_availability::"];
/// The name filter of the seeded model, which crosses features with ordinary events.
pub(crate) const EFFECTS: &[&str] = &["effects::"];

/// Runs the tests through `tests/run`, which installs the other programs and fails if a test is skipped.
pub(crate) fn run(filters: &[&str]) -> anyhow::Result<()> {
    let mut command = cargo::without_package_variables(cargo::workspace().join("tests/run").as_os_str());
    command.env("RK_LONG_FORM", "1").arg("--run-ignored=all").args(filters);
    Err(command.exec()).context("cannot run tests/run")
}
