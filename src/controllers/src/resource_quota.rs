//! The ResourceQuota controller: writes the hard limits and the usage to the status, using the same evaluators as
//! admission (`objects::quota`). Admission does not read the status; it computes usage itself.

mod object_counts;
mod pod_usage;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use client::informer::Observed;
use client::retry::optional;
use client::{Change, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, ResourceQuota, ResourceQuotaStatus, Service};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as Wire;
use kube::api::PostParams;
use objects::pods::CachedPod;
use objects::quantity::Quantity;
use objects::quota::{self, Scopes, Source};
use objects::resources::{Amounts, add};

use self::object_counts::ObjectCounter;
use self::pod_usage::PodUsage;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::expectations::Expectations;
use crate::incremental::Incremental;
use crate::pods;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};
use crate::urgency::Urgency;

struct Controller {
    context: Context,
    quotas: Informer<ResourceQuota>,
    pods: Informer<CachedPod>,
    services: Informer<Service>,
    claims: Informer<PersistentVolumeClaim>,
    object_counter: ObjectCounter,
    pod_usage: Incremental<PodUsage>,
    status_writes: Expectations,
}

pub(crate) fn start(context: &Context) {
    let quotas = context.informers.of::<ResourceQuota>();
    let pods = context.informers.of::<CachedPod>();
    let services = context.informers.of::<Service>();
    let claims = context.informers.of::<PersistentVolumeClaim>();
    let queue = context.queue("resourcequota");
    let pod_usage: Incremental<PodUsage> = Incremental::new();
    let changed = pod_usage.clone();
    context.on_pod_change(move |change| {
        let pod = change.object();
        changed.mark_in(pod.metadata.namespace.as_deref().unwrap_or_default(), pods::name(pod));
    });
    let later = queue.clone();
    context.on_change(&quotas, move |change| {
        let is_new_spec = change.old().is_none_or(|old| old.spec != change.object().spec);
        later.add_with(Urgency::immediate_if(is_new_spec), ObjectKey::of(&**change.object()));
    });
    context.on_pod_change(handler(quotas.clone(), queue.clone(), |old: &CachedPod, new: &CachedPod| {
        // Usage also depends on the pod's status: its phase, and its actual resources during a resize.
        let used = |pod: &CachedPod| quota::of_pod(&pod.to_pod(), Timestamp::UNIX_EPOCH);
        old.spec != new.spec
            || used(old) != used(new)
            || old.metadata.deletion_timestamp != new.metadata.deletion_timestamp
    }));
    feed(context, &services, &quotas, &queue, |old, new| old.spec != new.spec);
    feed(context, &claims, &quotas, &queue, |old, new| old.spec != new.spec || old.status != new.status);
    let ready = vec![synced(&quotas), synced(&pods), synced(&services), synced(&claims)];
    let object_counter = ObjectCounter::new(context, &quotas, &queue);
    let status_writes = Expectations::default();
    context.run(
        queue,
        Controller {
            context: context.clone(),
            quotas,
            pods,
            services,
            claims,
            object_counter,
            pod_usage,
            status_writes,
        },
        ready,
    );
}

/// Enqueues a namespace's quotas when an object is added, deleted or changed in a way that `matters`.
fn feed<K: Observed>(
    context: &Context,
    informer: &Informer<K>,
    quotas: &Informer<ResourceQuota>,
    queue: &Queue,
    matters: fn(&K, &K) -> bool,
) {
    context.on_change(informer, handler(quotas.clone(), queue.clone(), matters));
}

fn handler<K: Observed>(
    quotas: Informer<ResourceQuota>,
    queue: Queue,
    matters: fn(&K, &K) -> bool,
) -> impl Fn(&Change<K>) + Send + 'static {
    move |change: &Change<K>| {
        let affected = quotas.in_namespace(change.object().meta().namespace.as_deref().unwrap_or_default());
        if !affected.is_empty() && change.old().is_none_or(|old| matters(old, change.object())) {
            affected.iter().for_each(|quota| queue.add_with(Urgency::Batched, ObjectKey::of(&**quota)));
        }
    }
}

/// The usage of a quota, and when it changes through time alone.
#[derive(Debug, Default)]
struct QuotaUsage {
    used: Amounts,
    changes_at: Option<Timestamp>,
    /// What could not be counted, and why not.
    unknown: BTreeSet<Source>,
    failure: Option<ReconcileError>,
}

/// Updates the quota's running total. Reads all pods of the namespace only if the quota is new or its spec has changed.
/// Also returns the number of pods that it has read.
fn count_pods(
    quota: &ResourceQuota,
    all: &Informer<CachedPod>,
    known: Option<(PodUsage, BTreeSet<String>)>,
    now: Timestamp,
) -> (PodUsage, usize) {
    let namespace = quota.metadata.namespace.as_deref().unwrap_or_default();
    let (mut usage, mut names) = known.filter(|(usage, _)| usage.is_for(quota)).unwrap_or_else(|| {
        let names = all.in_namespace(namespace).iter().map(|pod| pods::name(pod).to_owned()).collect();
        (PodUsage::new(quota), names)
    });
    names.extend(usage.expired(now));
    for name in &names {
        usage.update(name, all.get(namespace, name).as_deref(), now);
    }
    (usage, names.len())
}

impl Controller {
    async fn count(
        &self,
        quota: &ResourceQuota,
        scopes: &Scopes,
        sources: BTreeSet<Source>,
        now: Timestamp,
    ) -> QuotaUsage {
        let (key, mut count) = (ObjectKey::of(quota), QuotaUsage::default());
        let namespace = key.namespace.as_str();
        if !sources.contains(&Source::Pods) {
            self.pod_usage.forget(&key);
        }
        for source in sources {
            match source {
                Source::Pods => {
                    let (usage, pods_read) = count_pods(quota, &self.pods, self.pod_usage.begin(&key), now);
                    tracing::trace!(quota = %key, pods_read, "counted pods");
                    add(&mut count.used, usage.totals());
                    count.changes_at = usage.changes_at();
                    self.pod_usage.commit(&key, usage);
                }
                Source::Claims => {
                    for claim in self.claims.in_namespace(namespace).iter().filter(|claim| scopes.cover_claim(claim)) {
                        add(&mut count.used, &quota::of_claim(claim));
                    }
                }
                _ if !scopes.cover_others() => {}
                Source::Services => {
                    for service in self.services.in_namespace(namespace) {
                        add(&mut count.used, &quota::of_service(&service));
                    }
                }
                other => match self.object_counter.used(namespace, &other).await {
                    Ok(used) => add(&mut count.used, &used),
                    Err(error) => {
                        count.unknown.insert(other);
                        count.failure = Some(error);
                    }
                },
            }
        }
        count
    }
}

/// The kinds of objects that the quota resource `name` counts.
fn sources(name: &str) -> impl Iterator<Item = Source> + use<> {
    Source::of(name).into_iter().chain(quota::extended::counts_claims(name).then_some(Source::DeviceClaims))
}

/// The quota's desired status. It lists every supported resource, even if unused. A resource that cannot be counted now
/// keeps its value from `before`.
fn status(
    hard: &BTreeMap<String, Wire>,
    count: &QuotaUsage,
    before: Option<&ResourceQuotaStatus>,
) -> ResourceQuotaStatus {
    let previous = |name: &str| before?.used.as_ref()?.get(name).cloned();
    let used = hard.keys().filter_map(|name| {
        Source::of(name)?;
        let amount = if sources(name).any(|source| count.unknown.contains(&source)) {
            previous(name)?
        } else {
            count.used.get(name).copied().unwrap_or(Quantity::ZERO).to_wire()
        };
        Some((name.clone(), amount))
    });
    ResourceQuotaStatus {
        hard: Some(hard.clone()).filter(|hard| !hard.is_empty()),
        used: Some(used.collect::<BTreeMap<_, _>>()).filter(|used| !used.is_empty()),
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        if !self.status_writes.satisfied(&key, &self.quotas) {
            return Ok(Next::StaleCache);
        }
        let Some(quota) = self.quotas.get_key(&key) else {
            self.pod_usage.forget(&key);
            return Ok(Next::Done);
        };
        let spec = quota.spec.clone().unwrap_or_default();
        let hard = spec.hard.clone().unwrap_or_default();
        let sources = hard.keys().flat_map(|name| sources(name)).collect();
        let now = Timestamp::now();
        let count = self.count(&quota, &Scopes::of(&spec), sources, now).await;
        let wanted = status(&hard, &count, quota.status.as_ref());
        if quota.status.as_ref() != Some(&wanted) {
            let mut written = (*quota).clone();
            written.status = Some(wanted);
            let api = self.context.api::<ResourceQuota>(&key.namespace);
            if let Some(written) = optional(api.replace_status_meta(&key.name, &PostParams::default(), &written).await)?
            {
                self.status_writes.expect_revision(&key, written.revision);
            }
        }
        if let Some(failure) = count.failure {
            return Err(failure);
        }
        let again = count.changes_at.map(|at| Duration::try_from(at.duration_since(now)).unwrap_or_default());
        Ok(Next::soonest([again.map(|wait| wait + Duration::from_secs(1))]))
    }
}

/// ResourceQuota status against the fake API server.
#[cfg(test)]
mod tests {
    use client::Api;
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::core::v1::{ConfigMap, ResourceQuota};
    use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
    use objects::crd_summary::Definition;
    use objects::pods::CachedPod;
    use objects::quota::Source;
    use serde_json::{Value, json};
    use tokio_util::sync::CancellationToken;

    use super::ObjectCounter;
    use crate::Config;
    use crate::context::Context;

    fn read<T: serde::de::DeserializeOwned>(value: Value) -> T {
        serde_json::from_value(value).unwrap()
    }

    fn used(fake: &FakeApi, name: &str) -> Option<Vec<String>> {
        let used = fake.get::<ResourceQuota>("team", "q")?.status?.used?;
        Some(
            used.into_iter()
                .filter(|(n, _)| name.is_empty() || n == name)
                .map(|(n, q)| format!("{n}={}", q.0))
                .collect(),
        )
    }

    async fn until(fake: &FakeApi, name: &str, wanted: &[&str]) {
        let seen = fake.wait_for(|f| used(f, name).filter(|used| used == wanted)).await;
        assert!(seen.is_some(), "wanted {wanted:?}, have {:?}", used(fake, name));
    }

    fn start(fake: &FakeApi) {
        let config = Config::new("PEM".into(), "10.42.0.0/16".parse().unwrap());
        super::start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
    }

    #[tokio::test]
    async fn unlistable_resource_does_not_block_other_counts() {
        let fake = FakeApi::new();
        for _ in 0..1000 {
            fake.fail_once("GET", "/configmaps", Failure::new(500, "InternalError", "no webhook converts them"));
        }
        start(&fake);
        let quotas: Api<ResourceQuota> = Api::namespaced(fake.client(), "team");
        let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": {"pods": "2", "configmaps": "5"}}});
        quotas.create(&PostParams::default(), &read(quota)).await.unwrap();
        until(&fake, "", &["pods=0"]).await;
    }

    #[tokio::test]
    async fn caches_discovery_for_unknown_resources() {
        let fake = FakeApi::new();
        let config = Config::new("PEM".into(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let quotas = context.informers.of::<ResourceQuota>();
        let others = ObjectCounter::new(&context, &quotas, &context.queue("test"));
        context.informers.of::<Definition>().synced().await;
        let widgets = |name: &str| Source::of_resource("example.com", name);
        assert!(others.used("team", &widgets("widgets")).await.unwrap().is_empty());
        // A second discovery request would fail.
        fake.silence(true);
        for name in ["widgets", "gadgets"] {
            assert!(others.used("team", &widgets(name)).await.unwrap().is_empty());
        }
    }

    #[tokio::test]
    async fn status_follows_usage() {
        let fake = FakeApi::new();
        start(&fake);
        let quotas: Api<ResourceQuota> = Api::namespaced(fake.client(), "team");
        let quota: ResourceQuota = read(json!({"metadata": {"name": "q"},
        "spec": {"hard": {"pods": "2", "requests.cpu": "1", "configmaps": "5", "services": "1"}}}));
        quotas.create(&PostParams::default(), &quota).await.unwrap();
        until(&fake, "", &["configmaps=0", "pods=0", "requests.cpu=0", "services=0"]).await;
        let hard = fake.get::<ResourceQuota>("team", "q").unwrap().status.unwrap().hard;
        assert_eq!(hard, quota.spec.unwrap().hard);

        let pods: Api<CachedPod> = Api::namespaced(fake.client(), "team");
        let pod: CachedPod = read(json!({"metadata": {"name": "p"},
        "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "300m"}}}]}}));
        pods.create(&PostParams::default(), &pod).await.unwrap();
        let maps: Api<ConfigMap> = Api::namespaced(fake.client(), "team");
        maps.create(&PostParams::default(), &read(json!({"metadata": {"name": "m"}}))).await.unwrap();
        until(&fake, "", &["configmaps=1", "pods=1", "requests.cpu=300m", "services=0"]).await;

        // A pending resize has not shrunk the container yet.
        let has = json!({"name": "c", "image": "i", "imageID": "", "ready": true, "restartCount": 0,
        "resources": {"requests": {"cpu": "500m"}}});
        let resized = Patch::Merge(json!({"status": {"containerStatuses": [has]}}));
        pods.patch_status("p", &PatchParams::default(), &resized).await.unwrap();
        until(&fake, "requests.cpu", &["requests.cpu=500m"]).await;

        let done = Patch::Merge(json!({"status": {"phase": "Succeeded"}}));
        pods.patch_status("p", &PatchParams::default(), &done).await.unwrap();
        maps.delete("m", &DeleteParams::default()).await.unwrap();
        until(&fake, "", &["configmaps=0", "pods=0", "requests.cpu=0", "services=0"]).await;

        let fewer =
            Patch::Merge(json!({"spec": {"hard": {"configmaps": null, "services": null, "requests.cpu": null}}}));
        quotas.patch("q", &PatchParams::default(), &fewer).await.unwrap();
        until(&fake, "", &["pods=0"]).await;
    }

    #[tokio::test]
    async fn sync_reads_only_changed_pods() {
        for size in [3, 100] {
            let fake = FakeApi::new();
            (0..size).for_each(|n| fake.put(&crate::pods::fixture::pod(&format!("p{n}"), "Running")).unwrap());
            let informers = Informers::new(fake.client());
            let (pods, now) = (informers.of::<CachedPod>(), jiff::Timestamp::now());
            pods.synced().await;
            let quota: ResourceQuota = read(json!({"metadata": {"namespace": "ns"}, "spec": {"hard": {"pods": "2"}}}));
            let (usage, first) = super::count_pods(&quota, &pods, None, now);
            let (usage, second) = super::count_pods(&quota, &pods, Some((usage, ["p1".to_owned()].into())), now);
            assert_eq!((first, second), (size, 1));
            assert_eq!(usize::try_from(usage.totals()["pods"].value()), Ok(size));
        }
    }
}
