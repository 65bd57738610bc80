//! The Helm controller: installs, upgrades and uninstalls releases for HelmChart and HelmChartConfig objects,
//! compatible with k3s's helm-controller. Helm runs in a Job with the image that k3s uses.
//!
//! The controller has its own user because it creates role bindings. [`plan`] describes a Job's permissions.

mod job_spec;
mod owned_objects;
mod plan;
mod release;
mod secret_watch;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use client::retry::{is_already_exists, is_namespace_terminating, optional};
use client::{Api, EventRecorder, EventType, Informer, Informers, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret, ServiceAccount};
use k8s_openapi::api::rbac::v1::{ClusterRoleBinding, RoleBinding};
use kube::Resource;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use objects::helm::{HelmChart, HelmChartConfig, HelmChartStatus};
use parking_lot::Mutex;
use serde_json::json;

use self::owned_objects::{belongs_to, create_if_absent, remove, upsert};
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::queue::Queue;
use crate::runner::{Next, Reconcile};
use job_spec::{JobResources, LABEL, account, name, namespace};
use plan::{
    ChartInputs, FINALIZER, MANAGED_BY, MANAGER, SYSTEM, Step, created, is_complete, source, step, without_ours,
};

/// How charts are installed.
#[derive(Clone)]
pub struct Settings {
    /// A client that may create Jobs and their resources, and bind the `admin` and `cluster-admin` roles.
    pub client: kube::Client,
    /// The Helm Job image, unless a chart overrides it.
    pub image: String,
    /// Proxies, for the jobs.
    pub environment: Vec<(String, String)>,
    /// The server's local API address, for bootstrap charts that must run before Services work.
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
        // The cluster's first server creates these CRDs at startup.
        own.wait_for_crd::<HelmChart>().await;
        own.wait_for_crd::<HelmChartConfig>().await;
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
    let charts =
        HelmChartController { context: own, settings, charts, configs, jobs, namespaces, events, watched, wake };
    context.run(queue, charts, ready);
}

struct HelmChartController {
    context: Context,
    settings: Settings,
    charts: Informer<HelmChart>,
    configs: Informer<HelmChartConfig>,
    jobs: Informer<Job>,
    namespaces: Informer<Namespace>,
    events: EventRecorder,
    /// Secrets with values, by the namespace of the charts that name them.
    watched: Mutex<HashMap<String, SecretWatch>>,
    wake: Queue,
}

impl Reconcile for HelmChartController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(chart) = self.charts.get_key(&key) else {
            self.watch_secrets(&key, BTreeSet::new());
            self.report_unused_traefik_config(&key);
            return Ok(Next::Done);
        };
        let config = self.configs.get_key(&key);
        let secrets = self.secrets(&key, &chart, config.as_deref())?;
        let home = self.namespaces.get("", &key.namespace);
        let job = |name: String| self.jobs.get(&key.namespace, &name).filter(|job| belongs_to(&job.metadata, &chart));
        let (install, removal) = (job(job_spec::install(&key.name)), job(job_spec::removal(&key.name)));
        let around = ChartInputs {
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
        let release = match ended.filter(|_| around.rejection().is_none()) {
            Some(job) => release::state(&self.context, &chart, job).await?,
            None => None,
        };
        let around = ChartInputs { release: release.as_deref(), ..around };
        let step = step(&around)?;
        let wait = around.until_retry().filter(|wait| !wait.is_zero());
        self.act(&chart, step, around.is_cluster_wide()).await?;
        Ok(Next::soonest([wait]))
    }
}

impl HelmChartController {
    fn api<K>(&self, namespace: &str) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.settings.client.clone(), namespace)
    }

    /// In k3s, this HelmChartConfig configures the packaged Traefik. Any other may just be waiting for its HelmChart.
    fn report_unused_traefik_config(&self, key: &ObjectKey) {
        const MESSAGE: &str = "HelmChartConfig kube-system/traefik has no effect, because rk's Ingress controller is not \
            Traefik. Its access restrictions are not enforced. Set them on each Ingress or IngressRoute, or install \
            Traefik with a HelmChart of this name";

        if key.namespace != SYSTEM || key.name != "traefik" {
            return;
        }
        let Some(config) = self.configs.get_key(key) else { return };

        tracing::warn!("{MESSAGE}");
        self.events.event(&*config, EventType::Warning, "HelmChartNotFound", MESSAGE);
    }

    async fn act(&self, chart: &HelmChart, step: Step, cluster_wide: bool) -> Result<(), ReconcileError> {
        match step {
            Step::Nothing => Ok(()),
            Step::AddFinalizer => self.add_finalizer(chart).await,
            Step::Reject(reason, status) => {
                // The chart may have been installed with permissions that it no longer has. Revoke them before updating
                // the status, so that the status can be relied on and a failure is retried.
                self.remove_jobs_and_rbac(chart).await?;
                let text = status.conditions.last().map(|failed| failed.message.clone()).unwrap_or_default();
                if self.update_status(chart, &status).await? {
                    self.events.event(chart, EventType::Warning, reason, text);
                }
                Ok(())
            }
            Step::DeleteJob(job) => {
                // Delete the pods too, because two Helm processes would conflict.
                let gone = self.api::<Job>(namespace(chart)).delete(&job, &DeleteParams::foreground()).await;
                optional(gone)?;
                Ok(())
            }
            Step::Start(order) => self.start(chart, &order, cluster_wide).await,
            Step::UpdateStatus(status) => {
                let failed = status.conditions.iter().find(|one| one.type_ == "Failed" && one.status == "True");
                let text = failed.map(|failed| failed.message.clone());
                if self.update_status(chart, &status).await? {
                    text.into_iter().for_each(|text| self.events.event(chart, EventType::Warning, "JobFailed", text));
                }
                Ok(())
            }
            Step::Finish => self.finish(chart, None).await,
            Step::Abandon(why) => self.finish(chart, Some(why)).await,
        }
    }

    async fn add_finalizer(&self, chart: &HelmChart) -> Result<(), ReconcileError> {
        let mut held = chart.metadata.finalizers.clone().unwrap_or_default();
        held.push(FINALIZER.to_owned());
        let more = json!({"finalizers": held, "annotations": {MANAGED_BY: MANAGER}});
        self.patch(chart, more).await
    }

    async fn patch(&self, chart: &HelmChart, mut metadata: serde_json::Value) -> Result<(), ReconcileError> {
        // Use preconditions, or other controllers' finalizers could be lost.
        metadata["uid"] = json!(chart.metadata.uid);
        metadata["resourceVersion"] = json!(chart.metadata.resource_version);
        let patch = Patch::Merge(json!({"metadata": metadata}));
        optional(self.api::<HelmChart>(namespace(chart)).patch(name(chart), &PatchParams::default(), &patch).await)?;
        Ok(())
    }

    /// Updates the status if it differs, and returns whether it did.
    async fn update_status(&self, chart: &HelmChart, status: &HelmChartStatus) -> Result<bool, ReconcileError> {
        if chart.status == *status {
            return Ok(false);
        }
        let patch = Patch::Merge(json!({"metadata": {"uid": chart.metadata.uid}, "status": status}));
        let api = self.api::<HelmChart>(namespace(chart));
        optional(api.patch_status(name(chart), &PatchParams::default(), &patch).await)?;
        Ok(true)
    }

    async fn start(&self, chart: &HelmChart, order: &JobResources, cluster_wide: bool) -> Result<(), ReconcileError> {
        let job = order.job.metadata.name.clone().unwrap_or_default();
        let is_removal = chart.metadata.deletion_timestamp.is_some();
        match self.create_job(chart, order, cluster_wide).await {
            Ok(()) => {}
            // No Job can start in a terminating namespace. The release is deleted with the namespace or left behind.
            Err(error) if is_removal && is_namespace_terminating(&error) => return self.finish(chart, None).await,
            Err(error) if is_already_exists(&error) && !self.is_taken(chart, &job) => return Ok(()),
            Err(error) => {
                // Revoke the Job's permissions, so that no other pod can use them.
                self.remove_jobs_and_rbac(chart).await?;
                let why =
                    Some(("Job create failed", format!("Failed to create Job: {}", client::format_error(&error))));
                self.update_status(chart, &plan::status(&chart.status.job_name, false, why)).await?;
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
        self.update_status(chart, &created(chart, &job, None)).await?;
        Ok(())
    }

    /// Whether a Job with this name exists and does not belong to the chart.
    fn is_taken(&self, chart: &HelmChart, job: &str) -> bool {
        self.jobs.get(namespace(chart), job).is_some_and(|job| !belongs_to(&job.metadata, chart))
    }

    async fn create_job(&self, chart: &HelmChart, order: &JobResources, cluster_wide: bool) -> kube::Result<()> {
        let home = namespace(chart);
        if let Some(values) = &order.values {
            upsert(&self.context.api(home), &self.api(home), chart, values).await?;
        }
        if let Some(content) = &order.content {
            upsert(&self.context.api(home), &self.api(home), chart, content).await?;
        }
        let labels = json!({LABEL: name(chart)});
        let user = account(name(chart));
        let made = json!({"metadata": {"name": user, "namespace": home, "labels": labels}});
        create_if_absent(&self.api::<ServiceAccount>(home), made).await?;
        self.revoke_excess_binding(chart, cluster_wide).await?;
        let subject = json!({"kind": "ServiceAccount", "name": user, "namespace": home});
        let role = |name: &str| json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": name});
        if cluster_wide {
            let metadata = json!({"name": binding(chart), "labels": labels});
            let made = json!({"metadata": metadata, "subjects": [subject], "roleRef": role("cluster-admin")});
            create_if_absent(&Api::<ClusterRoleBinding>::all(self.settings.client.clone()), made).await?;
        } else {
            let metadata = json!({"name": user, "namespace": home, "labels": labels});
            let made = json!({"metadata": metadata, "subjects": [subject], "roleRef": role("admin")});
            create_if_absent(&self.api::<RoleBinding>(home), made).await?;
        }
        self.api::<Job>(home).create(&PostParams::default(), &order.job).await.map(drop)
    }

    /// Removes the role binding that does not match the chart's scope.
    async fn revoke_excess_binding(&self, chart: &HelmChart, cluster_wide: bool) -> kube::Result<()> {
        if cluster_wide {
            return self.remove::<RoleBinding>(chart, &account(name(chart))).await;
        }
        let all: Api<ClusterRoleBinding> = Api::all(self.settings.client.clone());
        remove(&self.context.cluster_api(), &all, chart, &binding(chart)).await
    }

    /// Removes the chart's Jobs, their ServiceAccount and its role bindings.
    async fn remove_jobs_and_rbac(&self, chart: &HelmChart) -> kube::Result<()> {
        self.revoke_excess_binding(chart, true).await?;
        self.revoke_excess_binding(chart, false).await?;
        for job in [job_spec::install(name(chart)), job_spec::removal(name(chart))] {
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

    /// `left` is the warning for a release that could not be uninstalled.
    async fn finish(&self, chart: &HelmChart, left: Option<String>) -> Result<(), ReconcileError> {
        let (home, name) = (namespace(chart), name(chart));
        self.remove_jobs_and_rbac(chart).await?;
        self.remove::<Secret>(chart, &job_spec::values(name)).await?;
        self.remove::<ConfigMap>(chart, &job_spec::content(name)).await?;
        self.patch(chart, json!({"finalizers": without_ours(&chart.metadata)})).await?;
        if let Some(text) = left {
            tracing::warn!(chart = %ObjectKey::of(chart), "{text}");
            self.events.event(chart, EventType::Warning, "ReleaseLeft", text);
        } else if !chart.status.job_name.is_empty() {
            let text =
                format!("Uninstalled HelmChart using Job {home}/{}, removing resources", job_spec::removal(name));
            self.events.event(chart, EventType::Normal, "RemoveJob", text);
        }
        Ok(())
    }
}

/// Charts of a namespace, and the Secrets that each takes values from.
type SecretsByChart = BTreeMap<String, BTreeSet<String>>;

/// A watch on a namespace's Secrets, kept while any chart references one.
struct SecretWatch {
    secrets: Informer<Secret>,
    named: Arc<Mutex<SecretsByChart>>,
    /// Dropping this stops the informer.
    _informers: Informers,
}

/// The ClusterRoleBinding name of a cluster-wide chart. Colons prevent collisions between namespaces.
fn binding(chart: &HelmChart) -> String {
    match namespace(chart) {
        SYSTEM => format!("helm-{SYSTEM}-{}", name(chart)),
        other => format!("helm:{other}:{}", name(chart)),
    }
}

/// Tests of the plan, the generated Jobs, and the controller against the fake API server.
#[cfg(test)]
mod tests {
    use std::time::Duration;

    use client::testing::{Failure, FakeApi};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    fn settings(client: kube::Client) -> Settings {
        let proxy = ("HTTPS_PROXY".to_owned(), "http://proxy.lab:3128".to_owned());
        Settings { client, image: "klipper:1".to_owned(), environment: vec![proxy], without_services: None }
    }

    /// A chart with the controller's finalizer.
    fn chart(namespace: &str, spec: serde_json::Value) -> HelmChart {
        let metadata =
            json!({"name": "web", "namespace": namespace, "uid": "u", "finalizers": [FINALIZER, "other/one"]});
        serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap()
    }

    fn around<'a>(chart: &'a HelmChart, settings: &'a Settings) -> ChartInputs<'a> {
        let now = Timestamp::UNIX_EPOCH;
        ChartInputs {
            chart,
            config: None,
            secrets: &[],
            namespace: None,
            install: None,
            removal: None,
            release: None,
            settings,
            now,
        }
    }

    fn started(around: &ChartInputs<'_>) -> JobResources {
        match step(around).unwrap() {
            Step::Start(order) => *order,
            other => panic!("{other:?}"),
        }
    }

    /// The container of a job, and its pod.
    fn pod(job: &Job) -> serde_json::Value {
        serde_json::to_value(job.spec.as_ref().unwrap().template.spec.as_ref().unwrap()).unwrap()
    }

    fn variable(job: &Job, name: &str) -> Option<String> {
        let pod = pod(job);
        let all = pod["containers"][0]["env"].as_array().unwrap().clone();
        let found = all.into_iter().find(|variable| variable["name"] == name)?;
        Some(found["value"].as_str().unwrap_or_default().to_owned())
    }

    fn ended(mut job: Job, how: &str) -> Job {
        let condition = json!({"conditions": [{"type": how, "status": "True"}]});
        job.status = Some(serde_json::from_value(condition).unwrap());
        job
    }

    #[tokio::test]
    async fn job_reflects_chart_spec() {
        let settings = settings(FakeApi::new().client());
        let web = chart(
            "kube-system",
            json!({"chart": "nginx", "repo": "https://charts.lab", "version": "1.2.3", "targetNamespace": "web",
            "createNamespace": true, "timeout": "10m", "backOffLimit": 3, "failurePolicy": "abort",
            "set": {"a": 1, "b": "true", "c": "x,y\\,z"}, "valuesContent": "replicas: 2", "values": {"image": "i"},
            "valuesSecrets": [{"name": "s", "keys": ["one", "two"]}], "authSecret": {"name": "login"}}),
        );
        let order = started(&around(&web, &settings));
        let pod = pod(&order.job);
        let arguments = json!([
            "install",
            "--namespace",
            "web",
            "--version",
            "1.2.3",
            "--set",
            "a=1",
            "--set",
            "b=true",
            "--set-string",
            "c=x\\,y\\,z",
            "--create-namespace"
        ]);
        assert_eq!(pod["containers"][0]["args"], arguments);
        assert_eq!(pod["containers"][0]["image"], "klipper:1");
        for (name, value) in [
            ("CHART", "web/nginx"),
            ("TARGET_NAMESPACE", "web"),
            ("TIMEOUT", "10m"),
            ("FAILURE_POLICY", "abort"),
            ("HTTPS_PROXY", "http://proxy.lab:3128"),
        ] {
            assert_eq!(variable(&order.job, name).as_deref(), Some(value), "{name}");
        }
        assert_eq!(order.job.spec.as_ref().unwrap().backoff_limit, Some(3));
        let data = order.values.unwrap().data.unwrap();
        assert_eq!(data["HelmChartValues"].0, br#"{"image":"i"}"#);
        let volumes = pod["volumes"].as_array().unwrap();
        let sources = &volumes.iter().find(|volume| volume["name"] == "values").unwrap()["projected"]["sources"];
        assert_eq!(sources[0]["secret"]["items"][0]["path"], "values-0-000-HelmChart-ValuesContent.yaml");
        assert_eq!(sources[1]["secret"]["items"][1]["path"], "values-0-003-HelmChart-ValuesSecret.yaml");
        assert!(volumes.iter().any(|volume| volume["secret"]["secretName"] == "login"));
    }

    #[tokio::test]
    async fn a_release_is_upgraded_when_anything_it_depends_on_changes() {
        let settings = settings(FakeApi::new().client());
        let web = chart("kube-system", json!({"chart": "nginx"}));
        let job = started(&around(&web, &settings)).job;
        let there = ChartInputs { install: Some(&job), ..around(&web, &settings) };
        assert!(matches!(step(&there).unwrap(), Step::UpdateStatus(status) if status.job_name == "helm-install-web"));

        let config: HelmChartConfig =
            serde_json::from_value(json!({"metadata": {"name": "web"}, "spec": {"valuesContent": "a: 1"}})).unwrap();
        let cleared = Step::DeleteJob("helm-install-web".to_owned());
        assert_eq!(step(&ChartInputs { config: Some(&config), ..there }).unwrap(), cleared);
        let secret: [Arc<Secret>; 1] =
            [Arc::new(serde_json::from_value(json!({"metadata": {"name": "s"}, "data": {"k": "YQ=="}})).unwrap())];
        let there = ChartInputs { install: Some(&job), ..around(&web, &settings) };
        assert_eq!(step(&ChartInputs { secrets: &secret, ..there }).unwrap(), cleared);
    }

    #[tokio::test]
    async fn bootstrap_chart_reaches_api_without_service() {
        let usual = settings(FakeApi::new().client());
        let bare = Settings { without_services: Some(([127, 0, 0, 1], 7443).into()), ..usual.clone() };
        let way = |bootstrap: bool, settings: &Settings| {
            let web = chart("kube-system", json!({"chart": "cilium", "bootstrap": bootstrap}));
            let job = started(&around(&web, settings)).job;
            let api = variable(&job, "KUBERNETES_SERVICE_HOST").zip(variable(&job, "KUBERNETES_SERVICE_PORT"));
            (api, pod(&job)["nodeSelector"]["node-role.kubernetes.io/control-plane"] == "true")
        };
        assert_eq!(way(true, &bare), (Some(("127.0.0.1".to_owned(), "7443".to_owned())), true));
        assert_eq!((way(false, &bare), way(true, &usual)), ((None, false), (None, false)));
    }

    #[tokio::test]
    async fn retries_failed_release_only_with_retry_policy() {
        let settings = settings(FakeApi::new().client());
        let after = |policy: &str, release: &str, time: Duration| {
            let web = chart("kube-system", json!({"chart": "nginx", "failurePolicy": policy}));
            let mut job = ended(started(&around(&web, &settings)).job, "Complete");
            job.status.as_mut().unwrap().completion_time =
                serde_json::from_value(json!("1970-01-01T00:00:00Z")).unwrap();
            let now = Timestamp::UNIX_EPOCH + time;
            let around = ChartInputs { install: Some(&job), release: Some(release), now, ..around(&web, &settings) };
            match step(&around).unwrap() {
                Step::UpdateStatus(status) => (status.conditions[1].status.clone(), around.until_retry()),
                step => (format!("{step:?}"), None),
            }
        };
        let again = plan::RETRY_INTERVAL;
        assert_eq!(after("retry", "failed", again / 2), ("True".to_owned(), Some(again / 2)));
        assert_eq!(after("retry", "failed", again), (r#"DeleteJob("helm-install-web")"#.to_owned(), None));
        assert_eq!(after("retry", "deployed", again), ("False".to_owned(), None));
        assert_eq!(after("reinstall", "failed", again), ("True".to_owned(), None));
    }

    #[tokio::test]
    async fn reads_release_status_from_newest_revision() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop);
        let put = |name: &str, version: u32, status: &str| {
            let labels = json!({"owner": "helm", "name": name, "version": version.to_string(), "status": status});
            let name = format!("sh.helm.release.v1.{name}.v{version}");
            let secret = json!({"metadata": {"name": name, "namespace": "shop", "labels": labels}});
            fake.put(&serde_json::from_value::<Secret>(secret).unwrap()).unwrap();
        };
        put("web", 9, "deployed");
        put("web", 10, "failed");
        put("other", 11, "deployed");
        fake.put(&serde_json::from_value::<Job>(json!({"metadata": {"name": "j", "namespace": "shop"}})).unwrap())
            .unwrap();
        let job = fake.get::<Job>("shop", "j").unwrap();
        let state = async |spec| release::state(&context, &chart("kube-system", spec), &job).await.unwrap();
        assert_eq!(state(json!({"targetNamespace": "shop"})).await.as_deref(), Some("failed"));
        assert_eq!(state(json!({"targetNamespace": "shop", "driver": "configmap"})).await, None);
        assert_eq!((state(json!({})).await, state(json!({"targetNamespace": "a b/c"})).await), (None, None));
        put("web", 999, "failed");
        assert_eq!(state(json!({"targetNamespace": "shop"})).await, None, "anybody there may have written that");
        let spec = json!({"targetNamespace": "shop"});
        let mut later = job.clone();
        later.metadata.resource_version = Some(u64::MAX.to_string());
        let state = async || release::state(&context, &chart("kube-system", spec.clone()), &later).await.unwrap();
        assert_eq!(state().await.as_deref(), Some("failed"));
        (20..40).for_each(|version| put("web", version, "failed"));
        assert_eq!(state().await, None, "more than Helm keeps");
    }

    #[tokio::test]
    async fn chart_is_deleted_after_uninstall() {
        let settings = settings(FakeApi::new().client());
        let mut web = chart("kube-system", json!({"chart": "nginx"}));
        let install = started(&around(&web, &settings)).job;
        web.metadata.deletion_timestamp = Some(serde_json::from_value(json!("2026-01-01T00:00:00Z")).unwrap());
        assert_eq!(step(&around(&web, &settings)).unwrap(), Step::Finish, "nothing was ever installed");
        web.status.job_name = "helm-install-web".to_owned();
        let first = ChartInputs { install: Some(&install), ..around(&web, &settings) };
        assert_eq!(step(&first).unwrap(), Step::DeleteJob("helm-install-web".to_owned()));
        let removal = started(&around(&web, &settings)).job;
        assert_eq!(pod(&removal)["containers"][0]["args"], json!(["delete"]));
        let failed = ended(removal.clone(), "Failed");
        let stuck = ChartInputs { removal: Some(&failed), ..around(&web, &settings) };
        assert!(
            matches!(step(&stuck).unwrap(), Step::UpdateStatus(status) if status.conditions[1].reason == "Job failed")
        );
        let done = ended(removal, "Complete");
        assert_eq!(step(&ChartInputs { removal: Some(&done), ..around(&web, &settings) }).unwrap(), Step::Finish);
        let left =
            step(&ChartInputs { removal: Some(&done), release: Some("uninstalling"), ..around(&web, &settings) });
        assert!(matches!(left.unwrap(), Step::Abandon(why) if why.contains("helm uninstall web -n kube-system")));
        assert_eq!(without_ours(&web.metadata), ["other/one"]);
    }

    #[tokio::test]
    async fn confines_charts_outside_kube_system() {
        let settings = settings(FakeApi::new().client());
        let own = chart("team", json!({"chart": "nginx", "createNamespace": true}));
        let order = started(&around(&own, &settings));
        let pod = pod(&order.job);
        assert!(pod["priorityClassName"].is_null());
        assert_eq!(pod["containers"][0]["args"], json!(["install"]));

        let other = chart("team", json!({"chart": "nginx", "targetNamespace": "web"}));
        match step(&around(&other, &settings)).unwrap() {
            Step::Reject("ForbiddenNamespace", status) => {
                let told = &status.conditions[1].message;
                assert!(told.contains("rk.io/cluster-charts=true") && told.contains("kube-system"), "{told}");
            }
            step => panic!("{step:?}"),
        }
        let labelled = json!({"metadata": {"name": "team", "labels": {"rk.io/cluster-charts": "true"}}});
        let labelled: Namespace = serde_json::from_value(labelled).unwrap();
        started(&ChartInputs { namespace: Some(&labelled), ..around(&other, &settings) });
    }

    #[tokio::test]
    async fn charts_of_other_controllers_and_old_versions_are_left_alone() {
        let settings = settings(FakeApi::new().client());
        let mut web = chart("kube-system", json!({"chart": "nginx", "helmVersion": "v2"}));
        assert!(matches!(step(&around(&web, &settings)).unwrap(), Step::Reject("UnsupportedVersion", _)));
        web.metadata.annotations = Some([(MANAGED_BY.to_owned(), "somebody".to_owned())].into());
        assert_eq!(step(&around(&web, &settings)).unwrap(), Step::Nothing);
        web.metadata.annotations = None;
        web.metadata.finalizers = None;
        web.spec.helm_version.clear();
        assert_eq!(step(&around(&web, &settings)).unwrap(), Step::AddFinalizer);
        assert_eq!(step(&around(&chart("kube-system", json!({})), &settings)).unwrap(), Step::Nothing);
    }

    #[tokio::test]
    async fn installs_and_uninstalls_chart_with_rbac() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start_now(&context, settings(fake.client()));
        let mut web = chart("kube-system", json!({"chart": "nginx"}));
        web.metadata.finalizers = None;
        fake.put(&web).unwrap();
        let job = |f: &FakeApi, name: &str| f.get::<Job>("kube-system", name);
        fake.wait_for(|f| job(f, "helm-install-web")).await.expect("a job installs it");
        let told =
            |f: &FakeApi| Some(f.get::<HelmChart>("kube-system", "web")?.status).filter(|s| !s.job_name.is_empty());
        assert_eq!(fake.wait_for(told).await.expect("its status names the job").job_name, "helm-install-web");
        let binding = |f: &FakeApi| f.get::<ClusterRoleBinding>("", "helm-kube-system-web");
        assert_eq!(binding(&fake).expect("a binding").role_ref.name, "cluster-admin");

        fake.delete::<HelmChart>("kube-system", "web").unwrap();
        // As the garbage collector does once the job's pods are gone.
        let leaving = |f: &FakeApi| job(f, "helm-install-web").filter(|job| job.metadata.deletion_timestamp.is_some());
        let mut gone = fake.wait_for(leaving).await.expect("the first job goes");
        gone.metadata.finalizers = None;
        let jobs: Api<Job> = Api::namespaced(fake.client(), "kube-system");
        gone.metadata.resource_version = None;
        jobs.replace("helm-install-web", &PostParams::default(), &gone).await.unwrap();
        let removal = fake.wait_for(|f| job(f, "helm-delete-web")).await.expect("a job uninstalls it");
        fake.put(&ended(removal, "Complete")).unwrap();
        fake.wait_for(|f| f.get::<HelmChart>("kube-system", "web").is_none().then_some(()))
            .await
            .expect("the chart goes");
        assert!(binding(&fake).is_none() && fake.get::<ServiceAccount>("kube-system", "helm-web").is_none());
        stop.cancel();
    }

    #[tokio::test]
    async fn values_secrets_share_one_watch() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start_now(&context, settings(fake.client()));
        let before = context.informers.count();
        let named: Vec<_> = (0..2_000).map(|n| json!({"name": format!("s{n}"), "keys": ["k"]})).collect();
        fake.put(&chart("kube-system", json!({"chart": "nginx", "valuesSecrets": named}))).unwrap();
        let job = |f: &FakeApi| f.get::<Job>("kube-system", "helm-install-web");
        fake.wait_for(job).await.expect("a job installs it");
        assert_eq!(context.informers.count(), before + 1);
        let secret = json!({"metadata": {"name": "s7", "namespace": "kube-system"}, "data": {"k": "YQ=="}});
        fake.put(&serde_json::from_value::<Secret>(secret).unwrap()).unwrap();
        let is_leaving = |f: &FakeApi| job(f).filter(|job| job.metadata.deletion_timestamp.is_some());
        fake.wait_for(is_leaving).await.expect("another job takes its place");
        stop.cancel();
    }

    #[tokio::test(start_paused = true)]
    async fn does_not_upgrade_before_secrets_sync() {
        let fake = FakeApi::new();
        let start = || {
            let stop = CancellationToken::new();
            let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
            start_now(
                &Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()),
                settings(fake.client()),
            );
            stop
        };
        let secret = json!({"metadata": {"name": "s", "namespace": "kube-system"}, "data": {"k": "YQ=="}});
        fake.put(&serde_json::from_value::<Secret>(secret).unwrap()).unwrap();
        let named = json!([{"name": "s", "keys": ["k"]}]);
        fake.put(&chart("kube-system", json!({"chart": "nginx", "valuesSecrets": named}))).unwrap();
        let former = start();
        let job = |f: &FakeApi| f.get::<Job>("kube-system", "helm-install-web");
        fake.wait_for(job).await.expect("a job installs it");
        former.cancel();
        for _ in 0..1000 {
            fake.fail_once("GET", "/secrets", Failure::new(503, "ServiceUnavailable", "the server is starting"));
        }
        let stop = start();
        tokio::time::sleep(Duration::from_secs(30)).await;
        assert!(job(&fake).is_some_and(|job| job.metadata.deletion_timestamp.is_none()));
        stop.cancel();
    }

    #[tokio::test]
    async fn rejected_chart_loses_rbac() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start_now(&context, settings(fake.client()));
        fake.put(&chart("kube-system", json!({"chart": "nginx"}))).unwrap();
        let installed =
            |f: &FakeApi| f.get::<HelmChart>("kube-system", "web").filter(|web| !web.status.job_name.is_empty());
        let mut web = fake.wait_for(installed).await.expect("its status names the job");
        let rights = |f: &FakeApi| {
            let account = f.get::<ServiceAccount>("kube-system", "helm-web").is_some();
            (account, f.get::<ClusterRoleBinding>("", "helm-kube-system-web").is_some())
        };
        assert_eq!(rights(&fake), (true, true));
        web.spec.helm_version = "v2".to_owned();
        fake.put(&web).unwrap();
        fake.wait_for(refused).await.expect("its status says why");
        assert_eq!(rights(&fake), (false, false));
        assert!(fake.get::<Job>("kube-system", "helm-install-web").is_none());
        stop.cancel();
    }

    /// `Some` once the chart's status reports the rejection.
    fn refused(fake: &FakeApi) -> Option<()> {
        let status = fake.get::<HelmChart>("kube-system", "web")?.status;
        status.conditions.iter().any(|one| one.reason == "UnsupportedVersion").then_some(())
    }

    #[tokio::test]
    async fn rejection_keeps_unrelated_objects_of_same_name() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start_now(&context, settings(fake.client()));
        let others = |name: &str| json!({"metadata": {"name": name, "namespace": "kube-system"}});
        fake.put(&serde_json::from_value::<ServiceAccount>(others("helm-web")).unwrap()).unwrap();
        fake.put(&serde_json::from_value::<Job>(others("helm-install-web")).unwrap()).unwrap();
        fake.put(&chart("kube-system", json!({"chart": "nginx", "helmVersion": "v2"}))).unwrap();
        fake.wait_for(refused).await.expect("its status says why");
        assert!(fake.get::<ServiceAccount>("kube-system", "helm-web").is_some());
        assert!(fake.get::<Job>("kube-system", "helm-install-web").is_some());
        stop.cancel();
    }

    #[tokio::test]
    async fn traefik_config_without_a_chart_gets_an_event() {
        let fake = FakeApi::new();
        let stop = CancellationToken::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start_now(&context, settings(fake.client()));

        let traefik = json!({"metadata": {"name": "traefik", "namespace": "kube-system"}, "spec": {}});
        fake.put(&serde_json::from_value::<HelmChartConfig>(traefik).unwrap()).unwrap();

        let event = fake.wait_for(|fake| fake.list::<k8s_openapi::api::core::v1::Event>().pop()).await.unwrap();
        assert_eq!(event.reason.as_deref(), Some("HelmChartNotFound"));
        assert_eq!(event.involved_object.kind.as_deref(), Some("HelmChartConfig"));
        stop.cancel();
    }

    #[tokio::test]
    async fn does_not_overwrite_unrelated_secret() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start_now(&context, settings(fake.client()));
        let metadata = json!({"name": "chart-values-web", "namespace": "kube-system"});
        let secret: Secret = serde_json::from_value(json!({"metadata": metadata, "data": {"own": "YQ=="}})).unwrap();
        fake.put(&secret).unwrap();
        fake.put(&chart("kube-system", json!({"chart": "nginx"}))).unwrap();
        let told = |f: &FakeApi| {
            let status = f.get::<HelmChart>("kube-system", "web")?.status;
            status.conditions.into_iter().find(|one| one.reason == "Job create failed")
        };
        let told = fake.wait_for(told).await.expect("its status says why");
        assert!(told.message.contains("does not belong to this HelmChart"), "{}", told.message);
        assert_eq!(fake.get::<Secret>("kube-system", "chart-values-web").unwrap().data, secret.data);
        stop.cancel();
    }
}
