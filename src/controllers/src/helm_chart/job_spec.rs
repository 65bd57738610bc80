//! Builds the Job, Secret and ConfigMap that install, upgrade or uninstall a chart. Environment variables, arguments
//! and paths match k3s's helm-controller. No I/O.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use k8s_openapi::ByteString;
use k8s_openapi::api::batch::v1::Job;
use k8s_openapi::api::core::v1::{ConfigMap, EnvVar, LocalObjectReference, Secret};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use objects::helm::{HelmChart, HelmChartConfig, HelmChartSpec, SecretSpec};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::plan::ChartInputs;

/// Label on all of a chart's objects; the value is the chart's name.
pub(super) const LABEL: &str = "helmcharts.helm.cattle.io/chart";
/// Pod template annotation with the configuration hash. A new value replaces the Job.
pub(super) const HASH: &str = "helmcharts.helm.cattle.io/configHash";
const VALUES_TYPE: &str = "helmcharts.helm.cattle.io/values";
/// Upstream's `backoffLimit`: images may take long to pull.
const RETRIES: i32 = 1000;
/// Taints that a bootstrap chart must tolerate.
const BOOTSTRAP_TOLERATIONS: &[(&str, &str)] = &[
    ("node.kubernetes.io/not-ready", "NoSchedule"),
    ("node.kubernetes.io/network-unavailable", "NoSchedule"),
    ("node.cloudprovider.kubernetes.io/uninitialized", "NoSchedule"),
    ("CriticalAddonsOnly", ""),
    ("node-role.kubernetes.io/etcd", "NoExecute"),
    ("node-role.kubernetes.io/control-plane", "NoSchedule"),
];

/// The objects to create, in this order.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct JobResources {
    pub(super) values: Option<Secret>,
    pub(super) content: Option<ConfigMap>,
    pub(super) job: Job,
}

pub(super) fn account(chart: &str) -> String {
    format!("helm-{chart}")
}

pub(super) fn values(chart: &str) -> String {
    format!("chart-values-{chart}")
}

pub(super) fn content(chart: &str) -> String {
    format!("chart-content-{chart}")
}

pub(super) fn install(chart: &str) -> String {
    format!("helm-install-{chart}")
}

pub(super) fn removal(chart: &str) -> String {
    format!("helm-delete-{chart}")
}

pub(super) fn name(chart: &HelmChart) -> &str {
    chart.metadata.name.as_deref().unwrap_or_default()
}

pub(super) fn namespace(chart: &HelmChart) -> &str {
    chart.metadata.namespace.as_deref().unwrap_or_default()
}

/// Namespace of the release.
pub(super) fn target(chart: &HelmChart) -> &str {
    let target = chart.spec.target_namespace.as_str();
    if target.is_empty() { namespace(chart) } else { target }
}

/// The job that uninstalls the release.
pub(super) fn to_remove(inputs: &ChartInputs<'_>) -> Result<JobResources, serde_json::Error> {
    let mut pod = HelmPodBuilder::new(inputs, vec!["delete".to_owned()]);
    pod.policies(inputs);
    let mut job = pod.job(inputs, &removal(name(inputs.chart)))?;
    set_api_endpoint(&mut job, inputs);
    Ok(JobResources { values: None, content: None, job })
}

/// The job that installs or upgrades the release.
pub(super) fn to_install(inputs: &ChartInputs<'_>) -> Result<JobResources, serde_json::Error> {
    let chart = inputs.chart;
    let mut pod = HelmPodBuilder::new(inputs, arguments(&chart.spec, inputs.is_cluster_wide()));
    pod.policies(inputs);
    let (secret, sources) = values_of(inputs);
    pod.mount("values", "/config", json!({"projected": {"defaultMode": 0o644, "sources": sources}}));
    let map = content_of(chart);
    pod.mount("content", "/chart", json!({"configMap": {"defaultMode": 0o644, "name": content(name(chart))}}));
    let mut job = pod.job(inputs, &install(name(chart)))?;
    let hash = hash(&job, inputs, &secret, &map)?;
    set_config_hash(&mut job, &hash);
    set_api_endpoint(&mut job, inputs);
    Ok(JobResources { values: Some(secret), content: Some(map), job })
}

/// The configuration hash of an existing Job.
pub(super) fn hash_of(job: &Job) -> Option<&str> {
    job.spec.as_ref()?.template.metadata.as_ref()?.annotations.as_ref()?.get(HASH).map(String::as_str)
}

fn hash(job: &Job, inputs: &ChartInputs<'_>, secret: &Secret, map: &ConfigMap) -> Result<String, serde_json::Error> {
    let mut hash = Sha256::new();
    hash.update(serde_json::to_vec(&(&job.spec, &secret.data, &map.data, inputs.is_cluster_wide()))?);
    for secret in inputs.secrets {
        hash.update(serde_json::to_vec(&(&secret.metadata.name, &secret.data))?);
    }
    Ok(format!("{:x}", hash.finalize()).to_ascii_uppercase())
}

/// Helm labels the release with it, and a label holds 63 characters.
fn set_config_hash(job: &mut Job, hash: &str) {
    let Some(spec) = &mut job.spec else { return };
    let notes = spec.template.metadata.get_or_insert_default().annotations.get_or_insert_default();
    notes.insert(HASH.to_owned(), format!("SHA256={hash}"));
    add_variable(job, "CONFIG_HASH", &hash.chars().take(63).collect::<String>());
}

/// Points the Job at the API server directly, without a Service. The address is not hashed, because it differs between
/// servers.
fn set_api_endpoint(job: &mut Job, inputs: &ChartInputs<'_>) {
    if let Some(api) = direct_api_address(inputs) {
        add_variable(job, "KUBERNETES_SERVICE_HOST", &api.ip().to_string());
        add_variable(job, "KUBERNETES_SERVICE_PORT", &api.port().to_string());
    }
}

fn add_variable(job: &mut Job, name: &str, value: &str) {
    let pod = job.spec.as_mut().and_then(|spec| spec.template.spec.as_mut());
    for container in pod.into_iter().flat_map(|pod| &mut pod.containers) {
        let variable = EnvVar { name: name.to_owned(), value: Some(value.to_owned()), value_from: None };
        container.env.get_or_insert_default().push(variable);
    }
}

fn arguments(spec: &HelmChartSpec, is_wide: bool) -> Vec<String> {
    let mut arguments = vec!["install".to_owned()];
    let mut flag = |name: &str, value: &str| arguments.extend([name.to_owned(), value.to_owned()]);
    if !spec.target_namespace.is_empty() {
        flag("--namespace", &spec.target_namespace);
    }
    if !spec.version.is_empty() {
        flag("--version", &spec.version);
    }
    for (key, value) in &spec.set {
        match value {
            IntOrString::Int(number) => flag("--set", &format!("{key}={number}")),
            IntOrString::String(text) if is_typed_value(text) => flag("--set", &format!("{key}={text}")),
            IntOrString::String(text) => flag("--set-string", &format!("{key}={}", escape_commas(text))),
        }
    }
    // A chart confined to its own namespace must not create it: the namespace exists, and Helm lacks the permission.
    if spec.create_namespace && is_wide {
        arguments.push("--create-namespace".to_owned());
    }
    if spec.take_ownership {
        arguments.push("--take-ownership".to_owned());
    }
    arguments
}

/// Whether Helm should parse the value instead of treating it as a string.
fn is_typed_value(text: &str) -> bool {
    ["true", "false", "null"].iter().any(|word| text.eq_ignore_ascii_case(word))
}

/// Helm splits at commas, unless an odd number of backslashes precedes them.
fn escape_commas(text: &str) -> String {
    let (mut escaped, mut slashes) = (String::with_capacity(text.len()), 0_usize);
    for character in text.chars() {
        if character == ',' && slashes.is_multiple_of(2) {
            escaped.push('\\');
        }
        slashes = if character == '\\' { slashes + 1 } else { 0 };
        escaped.push(character);
    }
    escaped
}

/// Returns the Secret with the inline values, and the projected sources for it and the other values Secrets. Helm reads
/// the files in name order.
fn values_of(inputs: &ChartInputs<'_>) -> (Secret, Vec<Value>) {
    let (chart, spec) = (inputs.chart, &inputs.chart.spec);
    let mut own = InlineValues::default();
    own.add("HelmChartValuesContent", "values-0-000-HelmChart-ValuesContent.yaml", &spec.values_content);
    own.add("HelmChartValues", "values-0-001-HelmChart-Values.yaml", &values_file(spec.values.as_ref()));
    own.add("RepoCA", "ca-file.pem", &spec.repo_ca);
    let mut others = named(chart, &spec.values_secrets, "0", "HelmChart");
    if let Some(HelmChartConfig { spec: config, .. }) = inputs.config {
        let files = ["values-1-000-HelmChartConfig-ValuesContent.yaml", "values-1-001-HelmChartConfig-Values.yaml"];
        own.add("HelmChartConfigValuesContent", files[0], &config.values_content);
        own.add("HelmChartConfigValues", files[1], &values_file(config.values.as_ref()));
        others.extend(named(chart, &config.values_secrets, "1", "HelmChartConfig"));
    }
    let mut sources = vec![json!({"secret": {"name": values(name(chart)), "items": own.items}})];
    sources.extend(others);
    let metadata = metadata(chart, values(name(chart)));
    let secret = Secret { metadata, type_: Some(VALUES_TYPE.to_owned()), data: Some(own.data), ..Secret::default() };
    (secret, sources)
}

/// Values as a file; JSON is YAML.
fn values_file(values: Option<&Value>) -> String {
    values.filter(|values| !values.is_null()).map(ToString::to_string).unwrap_or_default()
}

#[derive(Default)]
struct InlineValues {
    data: BTreeMap<String, ByteString>,
    items: Vec<Value>,
}

impl InlineValues {
    fn add(&mut self, key: &str, file: &str, text: &str) {
        if !text.is_empty() {
            self.data.insert(key.to_owned(), ByteString(text.as_bytes().to_vec()));
            self.items.push(json!({"key": key, "path": file}));
        }
    }
}

/// Projected sources for the `valuesSecrets` of a HelmChart or HelmChartConfig.
fn named(chart: &HelmChart, secrets: &[SecretSpec], rank: &str, of: &str) -> Vec<Value> {
    let mut count = 1;
    let used = secrets.iter().filter(|secret| !secret.keys.is_empty() && secret.name != values(name(chart)));
    let source = |secret: &SecretSpec| {
        let items = secret.keys.iter().map(|key| {
            count += 1;
            json!({"key": key, "path": format!("values-{rank}-{count:03}-{of}-ValuesSecret.yaml")})
        });
        let items: Vec<_> = items.collect();
        json!({"secret": {"name": secret.name, "optional": secret.ignore_updates, "items": items}})
    };
    used.map(source).collect()
}

fn content_of(chart: &HelmChart) -> ConfigMap {
    let text = &chart.spec.chart_content;
    let entry = (!text.is_empty()).then(|| (format!("{}.tgz.base64", name(chart)), text.clone()));
    let metadata = metadata(chart, content(name(chart)));
    ConfigMap { metadata, data: Some(entry.into_iter().collect()), ..ConfigMap::default() }
}

fn metadata(chart: &HelmChart, of: String) -> ObjectMeta {
    ObjectMeta {
        name: Some(of),
        namespace: chart.metadata.namespace.clone(),
        labels: Some([(LABEL.to_owned(), name(chart).to_owned())].into()),
        ..ObjectMeta::default()
    }
}

/// Builder for the pod that runs Helm.
struct HelmPodBuilder {
    arguments: Vec<String>,
    variables: Vec<Value>,
    volumes: Vec<Value>,
    mounts: Vec<Value>,
}

impl HelmPodBuilder {
    fn new(inputs: &ChartInputs<'_>, arguments: Vec<String>) -> Self {
        let (chart, spec) = (inputs.chart, &inputs.chart.spec);
        let mut pod = Self { arguments, variables: Vec::new(), volumes: Vec::new(), mounts: Vec::new() };
        let of_repository = format!("{}/{}", name(chart), spec.chart);
        for (variable, value) in [
            ("NAME", name(chart)),
            ("VERSION", spec.version.as_str()),
            ("REPO", spec.repo.as_str()),
            ("HELM_DRIVER", if spec.driver.is_empty() { "secret" } else { spec.driver.as_str() }),
            ("CHART_NAMESPACE", namespace(chart)),
            ("CHART", if spec.repo.is_empty() { spec.chart.as_str() } else { of_repository.as_str() }),
            ("HELM_VERSION", spec.helm_version.as_str()),
            ("TARGET_NAMESPACE", target(chart)),
            ("AUTH_PASS_CREDENTIALS", bool_str(spec.auth_pass_credentials)),
            ("INSECURE_SKIP_TLS_VERIFY", bool_str(spec.insecure_skip_tls_verify)),
            ("PLAIN_HTTP", bool_str(spec.plain_http)),
        ] {
            pod.set_env(variable, value);
        }
        if !spec.timeout.is_empty() {
            pod.set_env("TIMEOUT", &spec.timeout);
        }
        if spec.bootstrap {
            pod.set_env("BOOTSTRAP", "true");
        }
        // Only cluster-wide charts get proxy settings that contain a password.
        let proxies =
            inputs.settings.environment.iter().filter(|(_, value)| inputs.is_cluster_wide() || !value.contains('@'));
        proxies.for_each(|(variable, value)| pod.set_env(variable, value));
        for (volume, mount_path) in [
            ("klipper-helm", "/home/klipper-helm/.helm"),
            ("klipper-cache", "/home/klipper-helm/.cache"),
            ("klipper-config", "/home/klipper-helm/.config"),
            ("tmp", "/tmp"),
        ] {
            pod.mount(volume, mount_path, json!({"emptyDir": {"medium": "Memory"}}));
        }
        pod.mount_credentials(spec);
        pod
    }

    /// Mounts the credentials and CA certificates that the chart references.
    fn mount_credentials(&mut self, spec: &HelmChartSpec) {
        let named = |reference: &Option<LocalObjectReference>| reference.as_ref().map(|one| one.name.clone());
        if let Some(secret) = named(&spec.auth_secret) {
            self.mount("auth", "/auth", json!({"secret": {"defaultMode": 0o644, "secretName": secret}}));
        }
        if let Some(secret) = named(&spec.docker_registry_secret) {
            let items = [json!({"key": ".dockerconfigjson", "path": "config.json"})];
            let source = json!({"secret": {"defaultMode": 0o644, "secretName": secret, "items": items}});
            self.mount("dockerconfig", "/home/klipper-helm/.docker", source);
        }
        if let Some(map) = named(&spec.repo_ca_config_map) {
            self.mount("ca-files", "/ca-files", json!({"configMap": {"defaultMode": 0o644, "name": map}}));
        }
    }

    fn set_env(&mut self, name: &str, value: &str) {
        self.variables.push(json!({"name": name, "value": value}));
    }

    fn mount(&mut self, name: &str, mount_path: &str, mut source: Value) {
        source["name"] = name.into();
        self.volumes.push(source);
        self.mounts.push(json!({"name": name, "mountPath": mount_path}));
    }

    /// Sets the chart's policies; the HelmChartConfig takes precedence.
    fn policies(&mut self, inputs: &ChartInputs<'_>) {
        let (spec, config) = (&inputs.chart.spec, inputs.config.map(|config| &config.spec));
        let given = config.map(|config| &config.server_side).into_iter().chain([&spec.server_side]);
        let server_side = given.map(String::as_str).find(|text| !text.is_empty()).unwrap_or("auto");
        let force = config.and_then(|config| config.force_conflicts).unwrap_or(spec.force_conflicts);
        self.set_env("FAILURE_POLICY", inputs.failure_policy());
        self.set_env("SERVER_SIDE", server_side);
        self.set_env("FORCE_CONFLICTS", bool_str(force));
    }

    fn job(self, inputs: &ChartInputs<'_>, job: &str) -> Result<Job, serde_json::Error> {
        let (chart, spec) = (inputs.chart, &inputs.chart.spec);
        let image = Some(spec.job_image.trim()).filter(|image| !image.is_empty());
        let labels = json!({LABEL: name(chart)});
        let mut security = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
                                  "readOnlyRootFilesystem": true});
        if let Some(given) = &spec.security_context {
            security = serde_json::to_value(given)?;
        }
        let mut pod = json!({
            "restartPolicy": "OnFailure",
            "serviceAccountName": account(name(chart)),
            "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            "nodeSelector": {"kubernetes.io/os": "linux"},
            "volumes": self.volumes,
            "containers": [{
                "name": "helm", "image": image.unwrap_or(&inputs.settings.image), "imagePullPolicy": "IfNotPresent",
                "args": self.arguments, "env": self.variables, "volumeMounts": self.mounts, "securityContext": security
            }]
        });
        if let Some(given) = &spec.pod_security_context {
            pod["securityContext"] = serde_json::to_value(given)?;
        }
        // Only cluster-wide charts get a priority class.
        if inputs.is_cluster_wide() {
            pod["priorityClassName"] = "system-cluster-critical".into();
        }
        if spec.bootstrap {
            pod["hostNetwork"] = true.into();
            pod["tolerations"] = BOOTSTRAP_TOLERATIONS.iter().map(|(taint, effect)| tolerate(taint, effect)).collect();
        }
        if direct_api_address(inputs).is_some() {
            pod["nodeSelector"]["node-role.kubernetes.io/control-plane"] = "true".into();
        }
        let made = json!({
            "metadata": {"name": job, "namespace": namespace(chart), "labels": labels},
            "spec": {"backoffLimit": spec.back_off_limit.unwrap_or(RETRIES),
                     "template": {"metadata": {"labels": labels}, "spec": pod}}
        });
        // Deserialize from bytes, like an API response, to keep empty lists, which affect the hash.
        serde_json::from_slice(made.to_string().as_bytes())
    }
}

/// The API server's address for a bootstrap Job that cannot use the Service.
fn direct_api_address(inputs: &ChartInputs<'_>) -> Option<SocketAddr> {
    inputs.settings.without_services.filter(|_| inputs.chart.spec.bootstrap)
}

fn tolerate(taint: &str, effect: &str) -> Value {
    if effect.is_empty() {
        return json!({"key": taint, "operator": "Exists"});
    }
    json!({"key": taint, "operator": "Exists", "effect": effect})
}

fn bool_str(is: bool) -> &'static str {
    if is { "true" } else { "false" }
}
