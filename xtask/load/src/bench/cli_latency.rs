//! Measures the latency of interactive commands on the server's machine, from exec to exit, and compares upstream's
//! kubectl with rk's.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, bail};
use rk_tests::need::{Need, met};

use super::latency::Latencies;
use super::pods;
use super::report::Report;
use super::start;
use super::subject::Subject;

const TIMES: usize = 50;
const PODS: usize = 50;

struct TimedCommand {
    what: &'static str,
    budget: Option<f64>,
    command: Command,
    latencies: Latencies,
}

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("commands");
    let mut subject = start::ready(rk, dir)?;
    subject.inside(pods::one_by_one(&subject, PODS))?;
    for typed in subject.inside(async { all(commands(rk, &subject)?) })? {
        let what = format!("{}, {PODS} pods, median of {}", typed.what, typed.latencies.len());
        report.add(&what, typed.latencies.percentile(50), "ms", typed.budget);
    }
    subject.stop()
}

fn commands(rk: &Path, subject: &Subject) -> anyhow::Result<Vec<TimedCommand>> {
    // kubectl keeps its discovery cache there.
    let home = subject.folder().join("home");
    fs::create_dir_all(&home).context("cannot create a home")?;
    let typed = |what, budget, program: &Path, arguments: &[&str]| {
        let mut command = Command::new(program);
        command.args(arguments).arg("--kubeconfig").arg(subject.kubeconfig_path());
        command.env("HOME", &home).env("RK_STATE_DIR", subject.state_dir());
        TimedCommand { what, budget, command, latencies: Latencies::default() }
    };
    let pods = ["kubectl", "get", "pods", "--namespace=bench"];
    let mut all =
        vec![typed("rk kubectl get pods", Some(30.0), rk, &pods), typed("rk status", Some(100.0), rk, &["status"])];
    if met("bench of upstream's kubectl", &[Need::Kubectl]) {
        all.insert(1, typed("… upstream's kubectl", None, Path::new("kubectl"), &pods[1..]));
    }
    Ok(all)
}

/// Runs the commands alternately, so that background load affects them equally. The first round, with cold caches, is
/// not counted.
fn all(mut commands: Vec<TimedCommand>) -> anyhow::Result<Vec<TimedCommand>> {
    for turn in 0..=TIMES {
        for TimedCommand { what, command, latencies, .. } in &mut commands {
            let started = Instant::now();
            let output = command.output().with_context(|| format!("cannot run {what}"))?;
            let took = started.elapsed();
            // `rk status` exits with an error when it finds a problem, and prints it on standard output.
            if output.stdout.is_empty() {
                bail!("{what}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
            }
            if turn > 0 {
                latencies.add(took);
            } else if !output.status.success() {
                eprintln!("bench: {what}: {}\n{}", output.status, String::from_utf8_lossy(&output.stdout));
            }
        }
    }
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn typed(script: &str) -> TimedCommand {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        TimedCommand { what: "sh", budget: None, command, latencies: Latencies::default() }
    }

    #[test]
    fn command_without_output_is_an_error() {
        let done = all(vec![typed("echo here; exit 1")]).unwrap();
        assert_eq!(done[0].latencies.len(), TIMES);
        assert!(all(vec![typed("echo gone >&2; exit 1")]).is_err_and(|error| error.to_string().contains("gone")));
    }
}
