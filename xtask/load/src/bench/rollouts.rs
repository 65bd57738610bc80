//! Measures the anonymous memory of a server that has been used: it serves an Ingress, and rolls out a Deployment again and
//! again.

use std::path::Path;
use std::time::Duration;

use http::Method;
use serde_json::{Value, json};

use super::ingress::ServedIngress;
use super::pods::{self, Bench};
use super::polling::Poller;
use super::report::{Report, mib};
use super::subject::Subject;
use super::{processes, start};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/bench/deployments";
const DEPLOYMENT: &str = "/apis/apps/v1/namespaces/bench/deployments/pods";
const PODS: u32 = 30;
const MORE_PODS: u32 = 50;
const ROLLOUTS: u32 = 6;
const SETTLE_TIME: Duration = Duration::from_secs(60);
const ROLLOUT_TIMEOUT: Duration = Duration::from_secs(300);

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("memory after rollouts");
    let mut subject = Subject::prepare(rk, dir)?;
    start::measure(&mut subject)?;
    subject.import_busybox()?;

    subject.inside(measure(&subject, report))?;
    subject.stop()
}

async fn measure(subject: &Subject, report: &mut Report) -> anyhow::Result<()> {
    let ingress = ServedIngress::create(subject).await?;
    ingress.request(10_000).await?;

    let cpu_seconds_before = processes::totals(subject)?.cpu_seconds;
    let mut bench = Bench::open(subject).await?;
    bench.connection.create(DEPLOYMENTS, &deployment()).await?;
    wait_for_rollout(&mut bench).await?;
    for rollout in 1..=ROLLOUTS {
        roll_out(&mut bench, PODS, rollout).await?;
    }

    let cpu_seconds = processes::totals(subject)?.cpu_seconds - cpu_seconds_before;
    report.add(&format!("CPU time of the server for {ROLLOUTS} rollouts of {PODS} pods"), cpu_seconds, "s", None);
    add_memory(subject, report, "anonymous memory after these rollouts, with an Ingress", None)?;
    tokio::time::sleep(SETTLE_TIME).await;
    add_memory(subject, report, "… a minute later", Some(45.0))?;

    // The server may have closed the idle connection.
    let mut bench = Bench::open(subject).await?;
    roll_out(&mut bench, MORE_PODS, ROLLOUTS + 1).await?;
    add_memory(subject, report, &format!("… after a further rollout, of {MORE_PODS} pods"), Some(70.0))?;

    bench.connection.send_ok(Method::DELETE, DEPLOYMENT, None).await?;
    bench.none_left().await?;
    tokio::time::sleep(SETTLE_TIME).await;
    add_memory(subject, report, "… a minute after the pods are deleted", Some(45.0))
}

fn add_memory(subject: &Subject, report: &mut Report, what: &str, budget: Option<f64>) -> anyhow::Result<()> {
    let memory = processes::memory(subject)?;
    report.add(what, mib(memory.anonymous_kib), "MiB", budget);
    report.add_size("… and resident code and files", memory.total_kib().saturating_sub(memory.anonymous_kib));

    Ok(())
}

fn deployment() -> Value {
    let labels = json!({"app": "pods"});
    let pod = pods::manifest("pods");

    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "pods"},
        "spec": {
            "replicas": PODS,
            "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod["spec"]},
        },
    })
}

/// Replaces all pods, as `kubectl rollout restart` does.
async fn roll_out(bench: &mut Bench, replicas: u32, number: u32) -> anyhow::Result<()> {
    let template = json!({"metadata": {"annotations": {"rollout": number.to_string()}}});
    let patch = json!({"spec": {"replicas": replicas, "template": template}});
    bench.connection.send_ok(Method::PATCH, DEPLOYMENT, Some(patch.to_string().into())).await?;

    wait_for_rollout(bench).await
}

/// Waits for the conditions of `kubectl rollout status`.
async fn wait_for_rollout(bench: &mut Bench) -> anyhow::Result<()> {
    let poller = Poller::relaxed("a rollout", ROLLOUT_TIMEOUT);
    loop {
        let response = bench.connection.send_ok(Method::GET, DEPLOYMENT, None).await?;
        let deployment: Value = serde_json::from_slice(&response)?;
        let status = &deployment["status"];

        let is_current = status["observedGeneration"] == deployment["metadata"]["generation"];
        let counts = ["replicas", "updatedReplicas", "availableReplicas"];
        if is_current && counts.iter().all(|count| status[count] == deployment["spec"]["replicas"]) {
            return Ok(());
        }

        poller.pause().await?;
    }
}
