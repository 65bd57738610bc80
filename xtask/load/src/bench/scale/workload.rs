//! Runs the phases of the scale workload against one control plane, and measures each phase.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::ValueEnum as _;
use futures::{StreamExt as _, TryStreamExt as _};
use http::Method;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::hollow_node::HollowNodes;
use super::http2_client::{Client, ErrorCounts};
use super::results::PhaseResult;
use super::watches::{self, Change, List, Tasks};
use super::{Options, Phase, Size};
use crate::bench::api::{Target, namespace};
use crate::bench::load::NAMESPACES;
use crate::bench::report::mib;
use crate::bench::server::Server;

const NAMESPACE: &str = "scale";
const REPLICAS: u32 = 50;
const CONCURRENT_REGISTRATIONS: usize = 16;
const CONCURRENT_DEPLOYMENT_WRITES: usize = 8;
const START_TIMEOUT: Duration = Duration::from_secs(120);
const REVISION_TIMEOUT: Duration = Duration::from_secs(30);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(100);
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the phases up to the last selected one, or up to the first that times out. The hollow nodes run until the
/// runtime is dropped.
pub(super) async fn run(
    target: Target,
    server: &Server,
    size: Size,
    options: &Options,
    results: &mut Vec<PhaseResult>,
) -> anyhow::Result<()> {
    let (errors, (tasks, mut failures)) = (ErrorCounts::default(), Tasks::new());
    let workload = Workload {
        size,
        options,
        admin: Arc::new(Client::new(target.clone(), errors.clone())),
        nodes: Arc::new(HollowNodes::new(target, errors.clone(), tasks.clone())),
        tasks,
        rollouts: watch::Sender::default(),
    };
    let started = timeout(START_TIMEOUT, workload.until_service_account("default")).await;
    started.context("the controllers did not create the default service account")??;
    server.wait_until_idle().await?;
    // Requests fail while the server starts.
    errors.take();
    for &phase in Phase::value_variants().iter().filter(|&&phase| phase <= options.last_phase) {
        let result = tokio::select! {
            result = Box::pin(workload.measure(phase, server)) => result,
            Some(error) = failures.recv() => Err(error),
        };
        let result = result.with_context(|| format!("{size}, {}: {phase}", server.name))?;
        crate::bench::progress(&result.to_string());
        let timed_out = result.timed_out;
        results.push(result);
        if timed_out {
            break;
        }
    }
    Ok(())
}

struct Workload<'a> {
    size: Size,
    options: &'a Options,
    admin: Arc<Client>,
    nodes: Arc<HollowNodes>,
    tasks: Tasks,
    /// The generation that each Deployment has completely rolled out, by name.
    rollouts: watch::Sender<HashMap<String, i64>>,
}

impl Workload<'_> {
    async fn measure(&self, phase: Phase, server: &Server) -> anyhow::Result<PhaseResult> {
        let generator = Server::new("the load generator", vec![std::process::id()]);
        let revision = self.revision().await?;
        let (cpu, generator_cpu, written) = (server.cpu_seconds()?, generator.cpu_seconds()?, server.written_bytes()?);
        let steady = if phase == Phase::Steady { self.options.steady_seconds } else { 0 };
        let limit = Duration::from_secs(self.options.timeout_seconds.saturating_add(steady));
        let started = Instant::now();
        let timed_out = timeout(limit, self.run_phase(phase)).await.ok().transpose()?.is_none();
        let mut result = PhaseResult {
            size: self.size,
            server: server.name,
            cluster_watches: !self.options.pod_watches_only,
            phase,
            timed_out,
            wall_seconds: started.elapsed().as_secs_f64(),
            cpu_seconds: server.cpu_seconds()? - cpu,
            generator_cpu_seconds: generator.cpu_seconds()? - generator_cpu,
            pss_mib: mib(server.memory_kib()?),
            anonymous_mib: mib(server.anonymous_kib()?),
            written_mib: mib(server.written_bytes()?.saturating_sub(written) / 1024),
            errors: self.admin.errors.take(),
            revisions: None,
        };
        // An overloaded server may not respond, which must not lose the other results.
        if let Ok(after) = timeout(REVISION_TIMEOUT, self.revision()).await {
            result.revisions = Some(u32::try_from(after?.saturating_sub(revision))?);
        }
        Ok(result)
    }

    /// The store's revision, which is the resource version of a consistent list.
    async fn revision(&self) -> anyhow::Result<u64> {
        let list: List<IgnoredAny> = self.admin.get(&format!("{NAMESPACES}?limit=1")).await?;
        list.metadata.resource_version.parse().context("cannot parse the resource version of a list")
    }

    async fn run_phase(&self, phase: Phase) -> anyhow::Result<()> {
        match phase {
            Phase::NodesRegistered => self.register_nodes().await,
            Phase::PodsRunning => self.create_deployments().await,
            Phase::Steady => {
                tokio::time::sleep(Duration::from_secs(self.options.steady_seconds)).await;
                Ok(())
            }
            Phase::RollingUpdate => self.update_deployments().await,
            Phase::NamespaceDeleted => self.delete_namespace().await,
        }
    }

    async fn register_nodes(&self) -> anyhow::Result<()> {
        let register = |index| self.nodes.register(index, self.options.pod_watches_only);
        for_each(self.size.nodes, CONCURRENT_REGISTRATIONS, register).await?;
        // A new node has the not-ready taint until the node lifecycle controller removes it.
        until(|| async {
            let nodes = self.admin.get::<List<Node>>("/api/v1/nodes").await?.into_items();
            let schedulable = nodes.iter().filter(|node| node.spec.taints.as_ref().is_none_or(Vec::is_empty));
            Ok(u32::try_from(schedulable.count())? == self.size.nodes)
        })
        .await
    }

    async fn until_service_account(&self, namespace: &str) -> anyhow::Result<()> {
        let path = format!("{NAMESPACES}/{namespace}/serviceaccounts/default");
        until(|| self.admin.exists(&path)).await
    }

    fn deployment_count(&self) -> u32 {
        self.size.pods.div_ceil(REPLICAS)
    }

    async fn create_deployments(&self) -> anyhow::Result<()> {
        self.admin.create(NAMESPACES, &namespace(NAMESPACE)).await?;
        self.until_service_account(NAMESPACE).await?;
        let rollouts = self.rollouts.clone();
        let on_change = move |change| {
            rollouts.send_if_modified(|rollouts| record_rollouts(rollouts, change));
            Ok(())
        };
        watches::follow(&self.admin, &self.tasks, deployments_path(), on_change).await?;
        let create = |index| async move {
            let (name, replicas) = (app_name(index), REPLICAS.min(self.size.pods - index * REPLICAS));
            self.admin.create(&format!("{NAMESPACES}/{NAMESPACE}/services"), &service(&name)).await?;
            self.admin.create(&deployments_path(), &deployment(&name, replicas)).await
        };
        for_each(self.deployment_count(), CONCURRENT_DEPLOYMENT_WRITES, create).await?;
        self.until_rolled_out(1).await
    }

    async fn update_deployments(&self) -> anyhow::Result<()> {
        let update = |index| async move {
            let patch = json!({"spec": {"template": {"spec": {"containers": [{"name": "app", "image": "app:2"}]}}}});
            let path = format!("{}/{}", deployments_path(), app_name(index));
            self.admin.send(Method::PATCH, &path, patch.to_string(), &[]).await.map(drop)
        };
        for_each(self.deployment_count(), CONCURRENT_DEPLOYMENT_WRITES, update).await?;
        self.until_rolled_out(2).await
    }

    /// Waits until all Deployments are available at this generation, the old pods are deleted, and the ready endpoints
    /// of the EndpointSlices are exactly the pods on the nodes.
    async fn until_rolled_out(&self, generation: i64) -> anyhow::Result<()> {
        let (deployments, pods) = (usize::try_from(self.deployment_count())?, usize::try_from(self.size.pods)?);
        let is_complete = |all: &HashMap<String, i64>| {
            all.len() == deployments && all.values().all(|&rolled_out| rolled_out >= generation)
        };
        self.rollouts.subscribe().wait_for(is_complete).await.map(drop)?;
        let path = format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices");
        until(|| async {
            if self.nodes.pod_uids().len() != pods {
                return Ok(false);
            }
            let ready = ready_pod_uids(self.admin.get::<List<EndpointSlice>>(&path).await?.into_items());
            Ok(ready.len() == pods && ready == *self.nodes.pod_uids())
        })
        .await
    }

    async fn delete_namespace(&self) -> anyhow::Result<()> {
        let path = format!("{NAMESPACES}/{NAMESPACE}");
        self.admin.send(Method::DELETE, &path, String::new(), &[]).await?;
        until(|| async { Ok(self.nodes.pod_uids().is_empty()) }).await?;
        until(|| async { Ok(!self.admin.exists(&path).await?) }).await
    }
}

/// Runs `work` for each index below `count`, with at most `concurrency` at a time.
async fn for_each<F: Future<Output = anyhow::Result<()>>>(
    count: u32,
    concurrency: usize,
    work: impl FnMut(u32) -> F,
) -> anyhow::Result<()> {
    futures::stream::iter(0..count).map(work).buffer_unordered(concurrency).try_collect().await
}

/// Polls a condition. An expensive check is repeated less often, so that it adds little to the server's CPU time.
async fn until<F: Future<Output = anyhow::Result<bool>>>(mut condition: impl FnMut() -> F) -> anyhow::Result<()> {
    loop {
        let started = Instant::now();
        if condition().await? {
            return Ok(());
        }
        tokio::time::sleep((started.elapsed() * 10).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
}

fn deployments_path() -> String {
    format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments")
}

fn app_name(index: u32) -> String {
    format!("app-{index:04}")
}

fn service(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]},
    })
}

fn deployment(name: &str, replicas: u32) -> Value {
    let container = json!({
        "name": "app", "image": "app:1", "ports": [{"containerPort": 8080}],
        "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}},
    });
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}},
        },
    })
}

#[derive(Deserialize)]
struct Node {
    spec: NodeSpec,
}

#[derive(Deserialize)]
struct NodeSpec {
    taints: Option<Vec<IgnoredAny>>,
}

#[derive(Deserialize)]
struct Deployment {
    metadata: DeploymentMetadata,
    spec: DeploymentSpec,
    #[serde(default)]
    status: DeploymentStatus,
}

#[derive(Deserialize)]
struct DeploymentMetadata {
    name: String,
}

#[derive(Deserialize)]
struct DeploymentSpec {
    replicas: u32,
}

#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct DeploymentStatus {
    observed_generation: i64,
    replicas: u32,
    updated_replicas: u32,
    available_replicas: u32,
}

/// Records the generations that are completely rolled out. Returns whether there is a new one.
fn record_rollouts(rollouts: &mut HashMap<String, i64>, change: Change<Deployment>) -> bool {
    let deployments = match change {
        Change::Listed(deployments) => deployments,
        Change::Updated(deployment) => vec![deployment],
        Change::Deleted(_) => Vec::new(),
    };
    let mut is_changed = false;
    for Deployment { metadata, spec, status } in deployments {
        if [status.replicas, status.updated_replicas, status.available_replicas] == [spec.replicas; 3] {
            let generation = status.observed_generation;
            is_changed |= rollouts.insert(metadata.name, generation) != Some(generation);
        }
    }
    is_changed
}

#[derive(Deserialize)]
struct EndpointSlice {
    endpoints: Option<Vec<Endpoint>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Endpoint {
    conditions: EndpointConditions,
    target_ref: TargetRef,
}

#[derive(Deserialize)]
struct EndpointConditions {
    ready: Option<bool>,
}

#[derive(Deserialize)]
struct TargetRef {
    uid: String,
}

fn ready_pod_uids(slices: Vec<EndpointSlice>) -> HashSet<String> {
    let endpoints = slices.into_iter().flat_map(|slice| slice.endpoints.unwrap_or_default());
    endpoints.filter(|endpoint| endpoint.conditions.ready == Some(true)).map(|ready| ready.target_ref.uid).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rollout_is_complete_only_without_old_or_unavailable_replicas() {
        let mut rollouts = HashMap::new();
        let mut record = |replicas: u32, updated: u32, available: u32| {
            let mut object = deployment("app", 50);
            object["status"] = json!({
                "observedGeneration": 2, "replicas": replicas, "updatedReplicas": updated, "availableReplicas": available,
            });
            record_rollouts(&mut rollouts, Change::Updated(serde_json::from_value(object).unwrap()))
        };
        assert!(!record(50, 0, 50) && !record(51, 50, 50) && !record(50, 50, 49));
        assert!(record(50, 50, 50));
        assert!(!record(50, 50, 50));
        assert_eq!(rollouts, HashMap::from([("app".to_owned(), 2)]));
    }

    #[test]
    fn only_ready_endpoints_count() {
        let endpoint = |uid: &str, ready: bool| json!({"conditions": {"ready": ready}, "targetRef": {"uid": uid}});
        let slices = json!([{"endpoints": null}, {"endpoints": [endpoint("a", true), endpoint("b", false)]}]);
        assert_eq!(ready_pod_uids(serde_json::from_value(slices).unwrap()), HashSet::from(["a".to_owned()]));
    }
}
