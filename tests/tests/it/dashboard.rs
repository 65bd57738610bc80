//! Runs the dashboard's JavaScript tests with Node.js: the pure functions, and the pages in a fake browser.

use rk_tests::need::{self, Need};
use rk_tests::process::check;
use std::path::Path;
use std::process::Command;

fn run(name: &str, file: &str) -> anyhow::Result<()> {
    if !need::met(name, &[Need::Program("node")]) {
        return Ok(());
    }
    let tests = Path::new(env!("CARGO_MANIFEST_DIR")).join("dashboard").join(file);
    check(Command::new("node").arg(tests), None).map(drop)
}

#[test]
fn dashboard_unit_tests_pass() -> anyhow::Result<()> {
    run("dashboard_unit_tests_pass", "pure.test.mjs")
}

#[test]
fn dashboard_survives_server_and_network_failures() -> anyhow::Result<()> {
    run("dashboard_survives_server_and_network_failures", "life.test.mjs")
}

#[test]
fn dashboard_reports_cluster_status() -> anyhow::Result<()> {
    run("dashboard_reports_cluster_status", "status.test.mjs")
}

#[test]
fn dashboard_reports_usage_to_each_user() -> anyhow::Result<()> {
    run("dashboard_reports_usage_to_each_user", "usage.test.mjs")
}

#[test]
fn dashboard_explains_objects_and_failures() -> anyhow::Result<()> {
    run("dashboard_explains_objects_and_failures", "objects.test.mjs")
}

#[test]
fn dashboard_renders_logs() -> anyhow::Result<()> {
    run("dashboard_renders_logs", "logs.test.mjs")
}
