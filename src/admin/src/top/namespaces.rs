//! The usage, requests and quota of each namespace, with its GPU time.

use super::chart::format_value;
use super::{API, NodeReport, SortBy, fetch_history};
use anyhow::Context as _;
use client::Api;
use host::terminal::format_table;
use http::Request;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, ResourceQuota};
use kube::api::ListParams;
use kube::{Client, Resource};
use node::PodHistory;
use objects::quantity::Quantity;
use objects::resources::{Amounts, is_gpu, pod_requests};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeMap;

const ALLOCATED: &str = "gpuAllocatedSeconds";
const IDLE: &str = "gpuIdleSeconds";
/// A GPU is idle if it was unused for nearly all of this period.
const IDLE_PERIOD: &str = "15m";

#[derive(Debug, Default, Serialize)]
struct Amount {
    #[serde(skip_serializing_if = "Option::is_none")]
    used: Option<u64>,
    requested: u64,
    quota: Option<u64>,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct NamespaceUsage {
    cpu_nano_cores: Amount,
    memory_bytes: Amount,
    gpus: Amount,
    storage_bytes: Amount,
    gpu_allocated_seconds: u64,
    gpu_idle_seconds: u64,
    /// The number of idle GPUs, by pod.
    idle_gpus: BTreeMap<String, u64>,
}

#[derive(Debug, Default, Serialize)]
pub(super) struct Namespaces(BTreeMap<String, NamespaceUsage>);

/// The limits for CPU, memory, GPUs and storage. A quota on limits also bounds the requests.
pub(crate) fn quota_of(hard: &Amounts) -> [Option<Quantity>; 4] {
    let smallest = |name| {
        ["", "requests.", "limits."].iter().filter_map(|prefix| hard.get(&format!("{prefix}{name}"))).min().copied()
    };
    let gpus = hard.iter().filter(|(key, _)| key.strip_prefix("requests.").is_some_and(is_gpu));

    [smallest("cpu"), smallest("memory"), gpus.map(|(_, count)| *count).reduce(|a, b| a + b), smallest("storage")]
}

fn whole(amount: Quantity) -> u64 {
    amount.value().try_into().unwrap_or_default()
}

fn nano_cores(amount: Quantity) -> u64 {
    u64::try_from(amount.millis()).unwrap_or_default().saturating_mul(1_000_000)
}

fn add(sum: &mut u64, amount: u64) {
    *sum = sum.saturating_add(amount);
}

fn histories(reports: &[NodeReport]) -> impl Iterator<Item = &PodHistory> {
    reports.iter().filter_map(|report| report.history.as_ref()).flat_map(|history| &history.pods)
}

fn total(pod: &PodHistory, series: &str) -> u64 {
    pod.figures.get(series).into_iter().flatten().flatten().copied().fold(0, u64::saturating_add)
}

async fn list<K>(client: &Client, namespace: Option<&str>) -> anyhow::Result<Vec<K>>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope> + DeserializeOwned,
{
    let api: Api<K> = namespace.map_or_else(|| Api::all(client.clone()), |name| Api::namespaced(client.clone(), name));
    api.list(&ListParams::default()).await.with_context(|| format!("cannot list the {}", K::plural(&())))
}

impl Namespaces {
    /// `history` covers the period for which the GPU time is added up.
    pub(super) async fn fetch(
        client: &Client,
        namespace: Option<&str>,
        history: &[NodeReport],
    ) -> anyhow::Result<Self> {
        let scope = namespace.map(|name| format!("/namespaces/{name}")).unwrap_or_default();
        let path = format!("{API}{scope}/pods");
        let mut all = Self::default();

        all.add_gpu_time(history);
        let recent = match all.0.is_empty() {
            true => Vec::new(),
            false => fetch_history(client, format!("{path}?history={IDLE_PERIOD}&points=1")).await?.nodes,
        };
        all.add_pods(&list(client, namespace).await?, &recent);
        all.add_quotas(&list(client, namespace).await?);

        for claim in list::<PersistentVolumeClaim>(client, namespace).await? {
            let bytes = whole(objects::volumes::requested(&claim));
            add(&mut all.entry(claim.metadata.namespace.as_deref()).storage_bytes.requested, bytes);
        }

        let metrics = client.request::<Value>(Request::get(path).body(Vec::new())?).await;
        all.add_usage(&client::retry::optional(metrics).context("cannot get the current usage")?.unwrap_or_default());
        Ok(all)
    }

    fn entry(&mut self, namespace: Option<&str>) -> &mut NamespaceUsage {
        self.0.entry(namespace.unwrap_or_default().to_owned()).or_default()
    }

    fn add_gpu_time(&mut self, history: &[NodeReport]) {
        for pod in histories(history).filter(|pod| pod.figures.contains_key(ALLOCATED)) {
            let usage = self.entry(Some(&pod.namespace));
            add(&mut usage.gpu_allocated_seconds, total(pod, ALLOCATED));
            add(&mut usage.gpu_idle_seconds, total(pod, IDLE));
        }
    }

    fn add_pods(&mut self, pods: &[Pod], recent: &[NodeReport]) {
        let recent: BTreeMap<_, _> = histories(recent).map(|pod| ((&pod.namespace, &pod.name), pod)).collect();

        for pod in pods.iter().filter(|pod| !objects::pods::is_terminal(pod)) {
            let Some(spec) = pod.spec.as_ref().filter(|spec| spec.node_name.is_some()) else { continue };
            let requests = pod_requests(spec);
            let gpus = whole(requests.iter().filter(|(name, _)| is_gpu(name)).map(|(_, count)| *count).sum());

            let usage = self.entry(pod.metadata.namespace.as_deref());
            add(&mut usage.cpu_nano_cores.requested, requests.get("cpu").copied().map_or(0, nano_cores));
            add(&mut usage.memory_bytes.requested, requests.get("memory").copied().map_or(0, whole));
            add(&mut usage.gpus.requested, gpus);

            let key = pod.metadata.namespace.as_ref().zip(pod.metadata.name.as_ref());
            let Some(history) = key.and_then(|key| recent.get(&key)) else { continue };
            let allocated = total(history, ALLOCATED);
            let idle = gpus.saturating_mul(total(history, IDLE)).saturating_add(allocated / 20).checked_div(allocated);
            usage.idle_gpus.extend(idle.filter(|count| *count > 0).map(|count| (history.name.clone(), count)));
        }
    }

    /// A quota with a scope applies to only some pods. Of several others, the smallest limit counts.
    fn add_quotas(&mut self, quotas: &[ResourceQuota]) {
        let mut limits = BTreeMap::<_, Amounts>::new();
        for quota in quotas {
            let spec = quota
                .spec
                .as_ref()
                .filter(|spec| spec.scope_selector.is_none() && spec.scopes.as_ref().is_none_or(Vec::is_empty));
            for (key, amount) in spec.iter().flat_map(|spec| spec.hard.iter().flatten()) {
                let amount = Quantity::of(amount);
                let limit =
                    limits.entry(quota.metadata.namespace.as_deref()).or_default().entry(key.clone()).or_insert(amount);
                *limit = amount.min(*limit);
            }
        }

        for (namespace, hard) in limits {
            let [cpu, memory, gpus, storage] = quota_of(&hard);
            let usage = self.entry(namespace);
            usage.cpu_nano_cores.quota = cpu.map(nano_cores);
            usage.memory_bytes.quota = memory.map(whole);
            usage.gpus.quota = gpus.map(whole);
            usage.storage_bytes.quota = storage.map(whole);
        }
    }

    fn add_usage(&mut self, metrics: &Value) {
        for pod in metrics["items"].as_array().into_iter().flatten() {
            let containers = || pod["containers"].as_array().into_iter().flatten();
            let sum = |name| containers().filter_map(|one| one["usage"][name].as_str()?.parse::<Quantity>().ok()).sum();

            let usage = self.entry(pod["metadata"]["namespace"].as_str());
            add(usage.cpu_nano_cores.used.get_or_insert_default(), nano_cores(sum("cpu")));
            add(usage.memory_bytes.used.get_or_insert_default(), whole(sum("memory")));
        }
    }

    pub(super) fn text(&self, since: &str) -> String {
        if self.0.is_empty() {
            return String::new();
        }

        let mut rows =
            vec![["NAMESPACE", "CPU", "MEMORY", "GPUS", "STORAGE", "GPU HOURS", "IDLE GPU HOURS"].map(str::to_owned)];
        rows.extend(self.0.iter().map(|(name, usage)| usage.row(name)));
        let mut text = format!(
            "\nCPU and MEMORY are used / requested / quota. GPUS and STORAGE are requested / quota. GPU hours cover {since}.\n{}",
            format_table(&rows)
        );

        for (namespace, usage) in &self.0 {
            for (pod, count) in &usage.idle_gpus {
                text += &format!("pod {namespace}/{pod} has not used {count} of its GPUs in the last {IDLE_PERIOD}\n");
            }
        }
        host::terminal::sanitize_lines(&text)
    }
}

impl NamespaceUsage {
    fn row(&self, name: &str) -> [String; 7] {
        let cell = |values: &[Option<u64>], format: &dyn Fn(u64) -> String| {
            values.iter().map(|value| value.map_or_else(|| "-".to_owned(), format)).collect::<Vec<_>>().join(" / ")
        };
        let with_usage = |amount: &Amount, unit| {
            cell(&[amount.used, Some(amount.requested), amount.quota], &|value| format_value(unit, value))
        };
        let hours = |seconds| format!("{:.1}", seconds as f64 / 3600.0);

        [
            name.to_owned(),
            with_usage(&self.cpu_nano_cores, SortBy::Cpu),
            with_usage(&self.memory_bytes, SortBy::Memory),
            cell(&[Some(self.gpus.requested), self.gpus.quota], &|count| count.to_string()),
            cell(&[Some(self.storage_bytes.requested), self.storage_bytes.quota], &|bytes| {
                format_value(SortBy::Storage, bytes)
            }),
            hours(self.gpu_allocated_seconds),
            hours(self.gpu_idle_seconds),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn adds_up_scheduled_pods_and_finds_idle_gpus() {
        let metadata = json!({"namespace": "lab", "name": "train"});
        let container = json!({"name": "c", "resources": {"requests": {"cpu": "500m", "nvidia.com/gpu": "2"}}});
        let pod = |node: Option<&str>| {
            from_value(json!({"metadata": metadata, "spec": {"nodeName": node, "containers": [container]}})).unwrap()
        };
        let quota = |spec| from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
        let series = json!({ALLOCATED: [3600, null, 3600], IDLE: [1800, null, 1790]});
        let pods = json!([{"namespace": "lab", "name": "train", "figures": series}]);
        let history = json!({"from": "2026-01-01T00:00:00Z", "stepSeconds": 1800, "pods": pods});
        let reports = [from_value(json!({"node": "a", "history": history})).unwrap()];

        let mut all = Namespaces::default();
        all.add_gpu_time(&reports);
        all.add_pods(&[pod(Some("a")), pod(None)], &reports);
        all.add_usage(&json!({"items": [{"metadata": metadata, "containers": [{"usage": {"cpu": "20000000n"}}]}]}));
        all.add_quotas(&[
            quota(json!({"hard": {"requests.cpu": "4", "requests.nvidia.com/gpu": "3"}})),
            quota(json!({"hard": {"cpu": "2"}})),
            quota(json!({"hard": {"cpu": "1"}, "scopes": ["Terminating"]})),
        ]);

        assert_eq!(
            all.0["lab"].row("lab"),
            ["lab", "20m / 500m / 2.0", "0B / 0B / -", "2 / 3", "0B / -", "2.0", "1.0"]
        );
        assert!(all.text("24h").ends_with("pod lab/train has not used 1 of its GPUs in the last 15m\n"));
    }
}
