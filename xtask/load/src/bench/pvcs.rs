//! Benchmarks the built-in provisioner on its own server: the startup time of a pod created together with its PVC, and
//! the time to bind hundreds of PVCs on ten nodes. The nodes are real agents that share this machine at a lower CPU
//! priority than the server.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures::future::try_join_all;
use http::Method;
use hyper::body::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use super::api::{Connection, Target};
use super::latency::Latencies;
use super::pods::{self, Bench, CREATORS, PODS};
use super::polling::Poller;
use super::report::Report;
use super::server::{RK, Server};
use super::start;
use super::subject::{NODE, Subject};

const ONE_BY_ONE: usize = 50;
const NODES: usize = 10;
/// The number of PVCs without pods; a thousand pods are too many for a small machine.
const BARE: usize = 1000;
const CLAIMS: &str = "/api/v1/namespaces/bench/persistentvolumeclaims";
const VOLUMES: &str = "/api/v1/persistentvolumes?limit=1";
const REMOVAL: Duration = Duration::from_secs(120);

#[derive(Deserialize)]
struct List {
    items: Vec<IgnoredAny>,
}

pub(super) fn run(rk: &Path, dir: &Path, many: usize, report: &mut Report) -> anyhow::Result<()> {
    super::progress("pods with claims, one after another");
    let mut subject = start::ready(rk, dir)?;
    let latencies = subject.inside(one_by_one(&subject))?;
    for (percent, budget) in [(50, Some(250.0)), (99, None)] {
        let what = format!("claim and pod create → Running, p{percent} of {}", latencies.len());
        report.add(&what, latencies.percentile(percent), "ms", budget);
    }
    subject.inside(remove_all(&subject))?;
    super::progress("claims on ten nodes");
    let names: Vec<_> = (0..NODES).map(|number| format!("agent-{number}")).collect();
    names.iter().try_for_each(|name| subject.join(name))?;
    subject.inside(ready(&subject, &names))?;
    subject.import_busybox()?;
    let bare = subject.inside(without_pods(&subject, &names))?;
    report.add(&format!("{BARE} claims whose nodes are chosen, without pods, all Bound"), bare, "s", Some(10.0));
    subject.inside(remove_all(&subject))?;
    let [bound, cpu, running] = subject.inside(all_at_once(&subject, many))?;
    report.add(
        &format!("{many} claims with their pods on {NODES} nodes of one machine, all Bound"),
        bound,
        "s",
        Some(10.0),
    );
    report.add("… processor time of the server until then", cpu, "s", None);
    report.add("… all their pods Running", running, "s", None);
    subject.stop()
}

async fn ready(subject: &Subject, names: &[String]) -> anyhow::Result<()> {
    let target = Target::parse(&std::fs::read_to_string(subject.kubeconfig_path())?)?;
    let (mut connection, began) = (Connection::open(&target).await?, Instant::now());
    for name in names {
        start::node_ready(&mut connection, name, began).await?;
    }
    // Exclude the server's own node.
    let cordon = Bytes::from_static(br#"{"spec":{"unschedulable":true}}"#);
    connection.send_ok(Method::PATCH, &format!("/api/v1/nodes/{NODE}"), Some(cordon)).await.map(drop)
}

async fn one_by_one(subject: &Subject) -> anyhow::Result<Latencies> {
    let mut bench = Bench::open(subject).await?;
    let mut latencies = Latencies::default();
    for number in 0..ONE_BY_ONE {
        let name = format!("claimed-{number:03}");
        let started = Instant::now();
        create(&mut bench.connection, &name).await?;
        latencies.add(bench.last_of(&[name]).await?.duration_since(started));
    }
    Ok(latencies)
}

/// Returns the seconds until all PVCs are Bound. Each has a selected node, as if set by the scheduler.
async fn without_pods(subject: &Subject, nodes: &[String]) -> anyhow::Result<f64> {
    let claims = Bench::watch(subject, CLAIMS, "Bound").await?;
    let names: Vec<_> = (0..BARE).map(|number| format!("bare-{number:04}")).collect();
    let (started, target) = (Instant::now(), &claims.kubeconfig);
    let creations = names.chunks(BARE.div_ceil(CREATORS)).map(|names| async move {
        let mut connection = Connection::open(target).await?;
        for (name, node) in names.iter().zip(nodes.iter().cycle()) {
            let mut claim = claim(name);
            claim["metadata"]["annotations"] = json!({"volume.kubernetes.io/selected-node": node});
            connection.create(CLAIMS, &claim).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(creations).await?;
    Ok(claims.last_of(&names).await.context("claims")?.duration_since(started).as_secs_f64())
}

/// Returns the seconds until all PVCs are Bound, the server's CPU time until then, and the seconds until all pods are
/// Running.
async fn all_at_once(subject: &Subject, many: usize) -> anyhow::Result<[f64; 3]> {
    let (claims, pods) = (Bench::watch(subject, CLAIMS, "Bound").await?, Bench::open(subject).await?);
    let names: Vec<_> = (0..many).map(|number| format!("many-{number:04}")).collect();
    let mut connections = Vec::new();
    for _ in 0..CREATORS {
        connections.push(Connection::open(&pods.kubeconfig).await?);
    }
    let server = Server::new(RK, vec![subject.pid()?]);
    let (started, before) = (Instant::now(), server.cpu_seconds()?);
    let creations = names.chunks(many.div_ceil(CREATORS)).zip(connections).map(|(names, mut connection)| async move {
        for name in names {
            create(&mut connection, name).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(creations).await?;
    let bound = claims.last_of(&names).await.context("claims")?;
    let cpu = server.cpu_seconds()? - before;
    let running = pods.last_of(&names).await.context("pods")?;
    let [bound, running] = [bound, running].map(|end| end.duration_since(started).as_secs_f64());
    Ok([bound, cpu, running])
}

async fn create(connection: &mut Connection, name: &str) -> anyhow::Result<()> {
    connection.create(CLAIMS, &claim(name)).await?;
    connection.send_ok(Method::POST, PODS, Some(pod(name))).await.map(drop)
}

/// Deletes all pods and claims, and waits until their volumes are gone.
async fn remove_all(subject: &Subject) -> anyhow::Result<()> {
    pods::remove_all(subject).await?;
    let mut bench = Bench::watch(subject, CLAIMS, "Bound").await?;
    bench.connection.send_ok(Method::DELETE, CLAIMS, None).await?;
    bench.none_left().await?;
    let patience = Poller::relaxed("the removal of all volumes", REMOVAL);
    loop {
        let volumes = bench.connection.send_ok(Method::GET, VOLUMES, None).await?;
        if serde_json::from_slice::<List>(&volumes)?.items.is_empty() {
            return Ok(());
        }
        patience.pause().await?;
    }
}

fn claim(name: &str) -> serde_json::Value {
    json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "10Mi"}}},
    })
}

fn pod(name: &str) -> Bytes {
    let mut pod = pods::manifest(name);
    pod["spec"]["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": name}}]);
    pod["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    pod.to_string().into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pod_mounts_the_pvc_with_its_name() {
        let pod: serde_json::Value = serde_json::from_slice(&pod("a")).unwrap();
        let claim = claim("a");
        assert_eq!(pod["spec"]["volumes"][0]["persistentVolumeClaim"]["claimName"], claim["metadata"]["name"]);
        assert_eq!(pod["spec"]["containers"][0]["volumeMounts"][0]["name"], pod["spec"]["volumes"][0]["name"]);
    }
}
