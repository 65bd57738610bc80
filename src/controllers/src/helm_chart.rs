//! Charts that the cluster installs, keeps as their objects say, and uninstalls with these: HelmChart and HelmChartConfig as
//! k3s's helm-controller has them. Helm itself runs in a Job, by the image that k3s uses.
//!
//! The controller has a user of its own, for it hands out rights: what a job may do is said in [`plan`].

mod order;
mod plan;
mod release;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use client::retry::{is_already_exists, is_namespace_terminating, optional};
use client::{Api, EventRecorder, EventType, Informer, Informers, ObjectKey, Scope};
use jiff::Timestamp;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Resource;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::Status;
use kube::core::metadata::PartialObjectMeta;
use objects::helm::{HelmChart, HelmChartConfig, HelmChartStatus};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};
use order::{LABEL, Order, account, name, namespace};
use plan::{Around, FINALIZER, MANAGED_BY, MANAGER, SYSTEM, Step, created, is_complete, source, step, without_ours};

/// How charts are installed.
#[derive(Clone)]
pub struct Settings {
    /// May make jobs and what they need, and bind the roles `admin` and `cluster-admin`.
    pub client: kube::Client,
    /// Runs Helm, unless a chart names another.
    pub image: String,
    /// Proxies, for the jobs.
    pub environment: Vec<(String, String)>,
    /// Where a server's own programs reach its API, if no Service leads anywhere before a chart has brought what serves them.
    pub without_services: Option<SocketAddr>,
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // A proxy's address may hold a password.
        f.debug_struct("Settings").field("image", &self.image).finish_non_exhaustive()
    }
}

pub(crate) fn start(context: &Context) {
    let Some(settings) = context.config.helm_charts.clone() else { return };
    let own = context.clone();
    context.spawn(async move {
        // The first server of a cluster defines these kinds at its start.
        own.defined::<HelmChart>().await;
        own.defined::<HelmChartConfig>().await;
        start_now(&own, settings);
    });
}

fn start_now(context: &Context, settings: Settings) {
    let informers = &context.informers;
    let charts: Informer<HelmChart> = informers.of();
    let configs: Informer<HelmChartConfig> = informers.of();
    let (jobs, namespaces): (Informer<Job>, Informer<Namespace>) = (informers.of(), informers.of());
    let queue = context.queue("helm-chart");
    context.feed_own(&charts, &queue);
    context.feed_own(&configs, &queue);
    context.feed(&jobs, &queue, |change| {
        let meta = &change.object().metadata;
        let chart = meta.labels.as_ref().and_then(|labels| labels.get(LABEL));
        chart.map(|chart| ObjectKey::new(meta.namespace.clone().unwrap_or_default(), chart)).into_iter().collect()
    });
    let all = charts.clone();
    context.feed(&namespaces, &queue, move |change| {
        let meta = &change.object().metadata;
        let there = all.in_namespace(meta.name.as_deref().unwrap_or_default());
        there.iter().map(|chart| ObjectKey::of(&**chart)).collect()
    });
    let ready = vec![synced(&charts), synced(&configs), synced(&jobs), synced(&namespaces)];
    let events = EventRecorder::new(settings.client.clone(), MANAGER, "");
    let (own, wake, watched) = (context.clone(), queue.clone(), Mutex::default());
    let charts = Charts { context: own, settings, charts, configs, jobs, namespaces, events, watched, wake };
    context.run(queue, charts, ready);
}

struct Charts {
    context: Context,
    settings: Settings,
    charts: Informer<HelmChart>,
    configs: Informer<HelmChartConfig>,
    jobs: Informer<Job>,
    namespaces: Informer<Namespace>,
    events: EventRecorder,
    /// Secrets with values, by the namespace of the charts that name them.
    watched: Mutex<HashMap<String, Watched>>,
    wake: Queue,
}

impl Reconcile for Charts {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(chart) = self.charts.get_key(&key) else {
            self.follow(&key, BTreeSet::new());
            return Ok(Next::Done);
        };
        let config = self.configs.get_key(&key);
        let secrets = self.secrets(&key, &chart, config.as_deref())?;
        let home = self.namespaces.get("", &key.namespace);
        let job = |name: String| self.jobs.get(&key.namespace, &name).filter(|job| is_of(&job.metadata, &chart));
        let (install, removal) = (job(order::install(&key.name)), job(order::removal(&key.name)));
        let around = Around {
            chart: &chart,
            config: config.as_deref(),
            secrets: &secrets,
            namespace: home.as_deref(),
            install: install.as_deref(),
            removal: removal.as_deref(),
            release: None,
            settings: &self.settings,
            now: Timestamp::now(),
        };
        let ended = install.iter().chain(&removal).find(|job| is_complete(job));
        let release = match ended.filter(|_| around.refusal().is_none()) {
            Some(job) => release::state(&self.context, &chart, job).await?,
            None => None,
        };
        let around = Around { release: release.as_deref(), ..around };
        let step = step(&around)?;
        let wait = around.until_retry().filter(|wait| !wait.is_zero());
        self.act(&chart, step, around.is_wide()).await?;
        Ok(Next::soonest([wait]))
    }
}

impl Charts {
    fn api<K>(&self, namespace: &str) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.settings.client.clone(), namespace)
    }

    async fn act(&self, chart: &HelmChart, step: Step, wide: bool) -> Result<(), ReconcileError> {
        match step {
            Step::Nothing => Ok(()),
            Step::Claim => self.claim(chart).await,
            Step::Refuse(reason, status) => {
                // What it was installed with, it may have had when more was allowed. It goes first: whoever reads that the chart is
                // refused may rely on it, and what failed is tried again.
                self.disarm(chart).await?;
                let text = status.conditions.last().map(|failed| failed.message.clone()).unwrap_or_default();
                if self.tell(chart, &status).await? {
                    self.events.event(chart, EventType::Warning, reason, text);
                }
                Ok(())
            }
            Step::Clear(job) => {
                // With its pods, for two Helms would be in each other's way.
                let gone = self.api::<Job>(namespace(chart)).delete(&job, &DeleteParams::foreground()).await;
                optional(gone)?;
                Ok(())
            }
            Step::Start(order) => self.start(chart, &order, wide).await,
            Step::Tell(status) => {
                let failed = status.conditions.iter().find(|one| one.type_ == "Failed" && one.status == "True");
                let text = failed.map(|failed| failed.message.clone());
                if self.tell(chart, &status).await? {
                    text.into_iter().for_each(|text| self.events.event(chart, EventType::Warning, "JobFailed", text));
                }
                Ok(())
            }
            Step::Finish => self.finish(chart, None).await,
            Step::Abandon(why) => self.finish(chart, Some(why)).await,
        }
    }

    async fn claim(&self, chart: &HelmChart) -> Result<(), ReconcileError> {
        let mut held = chart.metadata.finalizers.clone().unwrap_or_default();
        held.push(FINALIZER.to_owned());
        let more = json!({"finalizers": held, "annotations": {MANAGED_BY: MANAGER}});
        self.patch(chart, more).await
    }

    async fn patch(&self, chart: &HelmChart, mut metadata: serde_json::Value) -> Result<(), ReconcileError> {
        // As it was read, or the finalizers of others would be lost.
        metadata["uid"] = json!(chart.metadata.uid);
        metadata["resourceVersion"] = json!(chart.metadata.resource_version);
        let patch = Patch::Merge(json!({"metadata": metadata}));
        optional(self.api::<HelmChart>(namespace(chart)).patch(name(chart), &PatchParams::default(), &patch).await)?;
        Ok(())
    }

    /// Writes a status that differs, and says whether it did.
    async fn tell(&self, chart: &HelmChart, status: &HelmChartStatus) -> Result<bool, ReconcileError> {
        if chart.status == *status {
            return Ok(false);
        }
        let patch = Patch::Merge(json!({"metadata": {"uid": chart.metadata.uid}, "status": status}));
        let api = self.api::<HelmChart>(namespace(chart));
        optional(api.patch_status(name(chart), &PatchParams::default(), &patch).await)?;
        Ok(true)
    }

    async fn start(&self, chart: &HelmChart, order: &Order, wide: bool) -> Result<(), ReconcileError> {
        let job = order.job.metadata.name.clone().unwrap_or_default();
        let is_removal = chart.metadata.deletion_timestamp.is_some();
        match self.make(chart, order, wide).await {
            Ok(()) => {}
            // Its release goes with the namespace, or stays where nothing can be started for it any more.
            Err(error) if is_removal && is_namespace_terminating(&error) => return self.finish(chart, None).await,
            Err(error) if is_already_exists(&error) && !self.is_taken(chart, &job) => return Ok(()),
            Err(error) => {
                // Nobody else is to have what was meant for the job.
                self.disarm(chart).await?;
                let why = Some(("Job create failed", format!("Failed to create Job: {}", client::chain(&error))));
                self.tell(chart, &plan::status(&chart.status.job_name, false, why)).await?;
                return Err(error.into());
            }
        }
        let place = format!("{}/{job}", namespace(chart));
        let (reason, text) = if is_removal {
            ("RemoveJob", format!("Uninstalling HelmChart using Job {place}"))
        } else {
            ("ApplyJob", format!("Applying HelmChart from {} using Job {place}", source(chart)))
        };
        self.events.event(chart, EventType::Normal, reason, text);
        self.tell(chart, &created(chart, &job, None)).await?;
        Ok(())
    }

    /// Whether a job of this name is there that is not the chart's.
    fn is_taken(&self, chart: &HelmChart, job: &str) -> bool {
        self.jobs.get(namespace(chart), job).is_some_and(|job| !is_of(&job.metadata, chart))
    }

    async fn make(&self, chart: &HelmChart, order: &Order, wide: bool) -> kube::Result<()> {
        let home = namespace(chart);
        if let Some(values) = &order.values {
            put(&self.context.api(home), &self.api(home), chart, values).await?;
        }
        if let Some(content) = &order.content {
            put(&self.context.api(home), &self.api(home), chart, content).await?;
        }
        let labels = json!({LABEL: name(chart)});
        let user = account(name(chart));
        let made = json!({"metadata": {"name": user, "namespace": home, "labels": labels}});
        supply(&self.api::<ServiceAccount>(home), made).await?;
        self.take_back(chart, wide).await?;
        let subject = json!({"kind": "ServiceAccount", "name": user, "namespace": home});
        let role = |name: &str| json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name});
        if wide {
            let metadata = json!({"name": binding(chart), "labels": labels});
            let made = json!({"metadata": metadata, "subjects": [subject], "roleRef": role("cluster-admin")});
            supply(&Api::<ClusterRoleBinding>::all(self.settings.client.clone()), made).await?;
        } else {
            let metadata = json!({"name": user, "namespace": home, "labels": labels});
            let made = json!({"metadata": metadata, "subjects": [subject], "roleRef": role("admin")});
            supply(&self.api::<RoleBinding>(home), made).await?;
        }
        self.api::<Job>(home).create(&PostParams::default(), &order.job).await.map(drop)
    }

    /// Removes the rights that the chart's account is not to have.
    async fn take_back(&self, chart: &HelmChart, wide: bool) -> kube::Result<()> {
        if wide {
            return self.remove::<RoleBinding>(chart, &account(name(chart))).await;
        }
        let all: Api<ClusterRoleBinding> = Api::all(self.settings.client.clone());
        remove(&self.context.cluster_api(), &all, chart, &binding(chart)).await
    }

    /// Removes the chart's jobs, and the account that they run as with all of its rights.
    async fn disarm(&self, chart: &HelmChart) -> kube::Result<()> {
        self.take_back(chart, true).await?;
        self.take_back(chart, false).await?;
        for job in [order::install(name(chart)), order::removal(name(chart))] {
            self.remove::<Job>(chart, &job).await?;
        }
        self.remove::<ServiceAccount>(chart, &account(name(chart))).await
    }

    async fn remove<K>(&self, chart: &HelmChart, name: &str) -> kube::Result<()>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        remove::<K>(&self.context.api(namespace(chart)), &self.api(namespace(chart)), chart, name).await
    }

    /// `left`: what is to be said of a release that stays.
    async fn finish(&self, chart: &HelmChart, left: Option<String>) -> Result<(), ReconcileError> {
        let (home, name) = (namespace(chart), name(chart));
        self.disarm(chart).await?;
        self.remove::<Secret>(chart, &order::values(name)).await?;
        self.remove::<ConfigMap>(chart, &order::content(name)).await?;
        self.patch(chart, json!({"finalizers": without_ours(&chart.metadata)})).await?;
        if let Some(text) = left {
            tracing::warn!(chart = %ObjectKey::of(chart), "{text}");
            self.events.event(chart, EventType::Warning, "ReleaseLeft", text);
        } else if !chart.status.job_name.is_empty() {
            let text = format!("Uninstalled HelmChart using Job {home}/{}, removing resources", order::removal(name));
            self.events.event(chart, EventType::Normal, "RemoveJob", text);
        }
        Ok(())
    }

    /// Secrets that the chart takes values from, watched from now on: their changes upgrade the release.
    fn secrets(
        &self,
        key: &ObjectKey,
        chart: &HelmChart,
        config: Option<&HelmChartConfig>,
    ) -> Result<Vec<Arc<Secret>>, ReconcileError> {
        let more = config.into_iter().flat_map(|config| &config.spec.values_secrets);
        let named = chart.spec.values_secrets.iter().chain(more).filter(|secret| !secret.ignore_updates);
        let names = named.map(|secret| secret.name.clone()).filter(|name| !name.is_empty());
        // No release needs its values to go.
        let is_staying = chart.metadata.deletion_timestamp.is_none();
        let names: BTreeSet<String> = names.filter(|_| is_staying).collect();
        let Some(secrets) = self.follow(key, names.clone()) else { return Ok(Vec::new()) };
        if !secrets.is_synced() {
            // Taken for missing, they would be a reason to upgrade.
            return Err(ReconcileError::Blocked("the Secrets with the chart's values are not listed yet".to_owned()));
        }
        Ok(names.iter().filter_map(|name| secrets.get(&key.namespace, name)).collect())
    }

    /// Heeds these Secrets for the chart, and no others. One watch is enough for a namespace, however many its charts name.
    fn follow(&self, key: &ObjectKey, names: BTreeSet<String>) -> Option<Informer<Secret>> {
        let mut watched = self.watched.lock().unwrap_or_else(PoisonError::into_inner);
        if names.is_empty() {
            let own = watched.get(&key.namespace)?;
            if own.forget(&key.name) {
                watched.remove(&key.namespace);
            }
            return None;
        }
        let own = watched.entry(key.namespace.clone()).or_insert_with(|| {
            let informers = self.context.informers.borrowed();
            let secrets: Informer<Secret> = informers.scoped(Scope::secrets(&key.namespace));
            let (named, home) = (Arc::new(Mutex::new(Named::new())), key.namespace.clone());
            let charts = Arc::clone(&named);
            self.context.feed(&secrets, &self.wake, move |change| {
                let secret = change.object().metadata.name.as_deref().unwrap_or_default();
                let charts = charts.lock().unwrap_or_else(PoisonError::into_inner);
                let taking = charts.iter().filter(|(_, names)| names.contains(secret));
                taking.map(|(chart, _)| ObjectKey::new(home.clone(), chart.clone())).collect()
            });
            Watched { secrets, named, _informers: informers }
        });
        own.named().insert(key.name.clone(), names);
        Some(own.secrets.clone())
    }
}

/// Charts of a namespace, and the Secrets that each takes values from.
type Named = BTreeMap<String, BTreeSet<String>>;

/// The Secrets of a namespace, as long as a chart names any.
struct Watched {
    secrets: Informer<Secret>,
    named: Arc<Mutex<Named>>,
    /// The informer is let go with it.
    _informers: Informers,
}

impl Watched {
    fn named(&self) -> MutexGuard<'_, Named> {
        self.named.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether no other chart is left.
    fn forget(&self, chart: &str) -> bool {
        let mut named = self.named();
        named.remove(chart);
        named.is_empty()
    }
}

/// Of a chart that may install anywhere. With dashes alone, the charts of one namespace could have the names of another's.
fn binding(chart: &HelmChart) -> String {
    match namespace(chart) {
        SYSTEM => format!("helm-{SYSTEM}-{}", name(chart)),
        other => format!("helm:{other}:{}", name(chart)),
    }
}

/// Makes an object for a chart, or makes it what it is to be. The user of `api` may not read what it replaces.
async fn put<K>(known: &Api<PartialObjectMeta<K>>, api: &Api<K>, chart: &HelmChart, object: &K) -> kube::Result<()>
where
    K: Resource<DynamicType = ()> + Clone + Serialize + DeserializeOwned,
{
    match api.create(&PostParams::default(), object).await {
        Err(error) if is_already_exists(&error) => {}
        made => return made.map(drop),
    }
    let name = object.meta().name.clone().unwrap_or_default();
    let found = known.get(&name).await?.metadata;
    if !is_of(&found, chart) {
        let why = format!("{} \"{name}\" is there already, and was not made for this chart", K::kind(&()));
        return Err(kube::Error::Api(Status::failure(&why, "Forbidden").with_code(403).boxed()));
    }
    let mut object = object.clone();
    // The one that was looked at, and no other.
    object.meta_mut().resource_version = found.resource_version;
    api.replace(&name, &PostParams::default(), &object).await.map(drop)
}

/// Makes an object where there is none of its name; what people have added to one stays.
async fn supply<K: Serialize + DeserializeOwned>(api: &Api<K>, object: serde_json::Value) -> kube::Result<()> {
    let object: K = serde_json::from_slice(object.to_string().as_bytes()).map_err(kube::Error::SerdeError)?;
    match api.create(&PostParams::default(), &object).await {
        Err(error) if is_already_exists(&error) => Ok(()),
        made => made.map(drop),
    }
}

/// Whether an object was made for a chart. Its name alone says nothing: anybody may give it.
fn is_of(meta: &ObjectMeta, chart: &HelmChart) -> bool {
    meta.labels.as_ref().and_then(|labels| labels.get(LABEL)).is_some_and(|of| of == name(chart))
}

/// Removes an object that was made for a chart. The user of `api` may not read what it removes.
async fn remove<K>(known: &Api<PartialObjectMeta<K>>, api: &Api<K>, chart: &HelmChart, name: &str) -> kube::Result<()> {
    let found = known.get_opt(name).await?.map(|object| object.metadata);
    let Some(meta) = found.filter(|meta| is_of(meta, chart)) else { return Ok(()) };
    let only = Preconditions { uid: meta.uid, resource_version: None };
    let params = DeleteParams { preconditions: Some(only), ..DeleteParams::background() };
    optional(api.delete(name, &params).await).map(drop)
}
