//! The field specs for names, namespaces, labels, images and replica counts: Kustomize's defaults for built-in kinds,
//! plus those from `configurations` and `crds`.

use std::sync::LazyLock;

use serde::Deserialize;

use super::field_spec::FieldSpec;
use crate::error::{Result, local_error};

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct TransformerConfig {
    pub(super) name_prefix: Vec<FieldSpec>,
    pub(super) name_suffix: Vec<FieldSpec>,
    pub(super) namespace: Vec<FieldSpec>,
    /// Selectors, and the labels that they match.
    pub(super) common_labels: Vec<FieldSpec>,
    /// Labels that are not added to selectors.
    pub(super) labels: Vec<FieldSpec>,
    pub(super) template_labels: Vec<FieldSpec>,
    pub(super) volume_claim_template_labels: Vec<FieldSpec>,
    pub(super) common_annotations: Vec<FieldSpec>,
    pub(super) name_reference: Vec<NameReference>,
    pub(super) var_reference: Vec<FieldSpec>,
    pub(super) images: Vec<FieldSpec>,
    pub(super) replicas: Vec<FieldSpec>,
}

/// A kind, and the fields that refer to its objects by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
pub(super) struct NameReference {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) kind: String,
    pub(super) field_specs: Vec<FieldSpec>,
}

/// Adds a field spec, unless an existing one covers it.
pub(super) fn add(specs: &mut Vec<FieldSpec>, place: &FieldSpec) -> Result<()> {
    let fits = |wanted: &str, own: &str| wanted.is_empty() || wanted == own;
    let is_known = |known: &&FieldSpec| {
        known.path == place.path
            && fits(&place.group, &known.group)
            && fits(&place.version, &known.version)
            && fits(&place.kind, &known.kind)
    };
    match specs.iter().find(is_known) {
        Some(known) if known.create_missing != place.create_missing => {
            Err(local_error(format!("conflicting fieldspecs: {} has both create: true and create: false", place.path)))
        }
        Some(_) => Ok(()),
        None => {
            specs.push(place.clone());
            Ok(())
        }
    }
}

pub(super) fn add_all(specs: &mut Vec<FieldSpec>, more: &[FieldSpec]) -> Result<()> {
    more.iter().try_for_each(|place| add(specs, place))
}

impl TransformerConfig {
    pub(super) fn built_in() -> Self {
        BUILT_IN.clone()
    }

    /// Sorts specific field specs before general ones, as Kustomize does. When the result is merged into another
    /// configuration, a field spec for one kind therefore replaces the default for all kinds with the same path.
    pub(super) fn sort(&mut self) {
        const LAST: [&str; 2] = ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"];
        for specs in [
            &mut self.name_prefix,
            &mut self.name_suffix,
            &mut self.namespace,
            &mut self.common_labels,
            &mut self.labels,
            &mut self.template_labels,
            &mut self.common_annotations,
            &mut self.var_reference,
            &mut self.images,
            &mut self.replicas,
        ] {
            specs.sort_by_key(|spec| {
                (
                    LAST.contains(&spec.kind.as_str()),
                    spec.group.is_empty(),
                    spec.version.is_empty(),
                    spec.kind.is_empty(),
                )
            });
        }
    }

    pub(super) fn merge(&mut self, other: &Self) -> Result<()> {
        add_all(&mut self.name_prefix, &other.name_prefix)?;
        add_all(&mut self.name_suffix, &other.name_suffix)?;
        add_all(&mut self.namespace, &other.namespace)?;
        add_all(&mut self.common_labels, &other.common_labels)?;
        add_all(&mut self.labels, &other.labels)?;
        add_all(&mut self.template_labels, &other.template_labels)?;
        add_all(&mut self.volume_claim_template_labels, &other.volume_claim_template_labels)?;
        add_all(&mut self.common_annotations, &other.common_annotations)?;
        add_all(&mut self.var_reference, &other.var_reference)?;
        add_all(&mut self.images, &other.images)?;
        add_all(&mut self.replicas, &other.replicas)?;
        for named in &other.name_reference {
            let is_same = |known: &&mut NameReference| {
                known.group == named.group && known.version == named.version && known.kind == named.kind
            };
            match self.name_reference.iter_mut().find(is_same) {
                Some(known) => add_all(&mut known.field_specs, &named.field_specs)?,
                None => self.name_reference.push(named.clone()),
            }
        }
        self.sort();
        Ok(())
    }
}

static BUILT_IN: LazyLock<TransformerConfig> = LazyLock::new(|| TransformerConfig {
    name_prefix: field_specs("* metadata/name"),
    name_suffix: field_specs("* metadata/name"),
    namespace: field_specs(NAMESPACES),
    common_labels: field_specs(&[SELECTORS, LABELS, CLAIMS].concat()),
    labels: Vec::new(),
    template_labels: field_specs(LABELS),
    volume_claim_template_labels: field_specs(CLAIMS),
    common_annotations: field_specs(ANNOTATIONS),
    name_reference: name_references(NAMES),
    var_reference: field_specs(VARIABLES),
    images: field_specs(IMAGES),
    replicas: field_specs(REPLICAS),
});

/// The path of the pod spec in each kind. In the tables below, `pods` stands for all of them.
const PODS: &[(&str, &str)] = &[
    ("Pod", "spec"),
    ("PodTemplate", "template/spec"),
    ("ReplicationController", "spec/template/spec"),
    ("Deployment", "spec/template/spec"),
    ("ReplicaSet", "spec/template/spec"),
    ("DaemonSet", "spec/template/spec"),
    ("StatefulSet", "spec/template/spec"),
    ("Job", "spec/template/spec"),
    ("CronJob", "spec/jobTemplate/spec/template/spec"),
];

/// Parses a table with `KIND.GROUP@VERSION PATH` on each line. A trailing `+` means that a missing field is created.
fn field_specs(table: &str) -> Vec<FieldSpec> {
    table.lines().flat_map(line).collect()
}

fn line(line: &str) -> Vec<FieldSpec> {
    let mut words = line.split_whitespace();
    let (Some(kind), Some(path)) = (words.next(), words.next()) else { return Vec::new() };
    let create_missing = words.next().is_some();
    if kind == "pods" {
        let place = |(kind, spec): &(&str, &str)| FieldSpec {
            kind: (*kind).to_owned(),
            path: format!("{spec}/{path}"),
            create_missing,
            ..FieldSpec::default()
        };
        return PODS.iter().map(place).collect();
    }
    let (group, version, kind) = kind_of(kind);
    vec![FieldSpec { group, version, kind, path: path.to_owned(), create_missing }]
}

fn kind_of(word: &str) -> (String, String, String) {
    let (word, version) = word.split_once('@').unwrap_or((word, ""));
    let (kind, group) = word.split_once('.').unwrap_or((word, ""));
    (group.to_owned(), version.to_owned(), if kind == "*" { String::new() } else { kind.to_owned() })
}

/// Like [`field_specs`], where a `> KIND` line names the kind that the following fields refer to.
fn name_references(table: &str) -> Vec<NameReference> {
    let mut found: Vec<NameReference> = Vec::new();
    for text in table.lines() {
        if let Some(kind) = text.strip_prefix("> ") {
            let (group, version, kind) = kind_of(kind);
            found.push(NameReference { group, version, kind, field_specs: Vec::new() });
        } else if let Some(named) = found.last_mut() {
            named.field_specs.append(&mut line(text));
        }
    }
    found
}

const NAMESPACES: &str = "
Namespace metadata/name +
APIService.apiregistration.k8s.io spec/service/namespace +
CustomResourceDefinition.apiextensions.k8s.io spec/conversion/webhook/clientConfig/service/namespace
";

const LABELS: &str = "
* metadata/labels +
ReplicationController@v1 spec/template/metadata/labels +
Deployment spec/template/metadata/labels +
ReplicaSet spec/template/metadata/labels +
DaemonSet spec/template/metadata/labels +
StatefulSet.apps spec/template/metadata/labels +
Job.batch spec/template/metadata/labels +
CronJob.batch spec/jobTemplate/metadata/labels +
CronJob.batch spec/jobTemplate/spec/template/metadata/labels +
";

const CLAIMS: &str = "
StatefulSet.apps spec/volumeClaimTemplates[]/metadata/labels +
";

const SELECTORS: &str = "
Service@v1 spec/selector +
ReplicationController@v1 spec/selector +
Deployment spec/selector/matchLabels +
ReplicaSet spec/selector/matchLabels +
DaemonSet spec/selector/matchLabels +
StatefulSet.apps spec/selector/matchLabels +
Deployment.apps spec/template/spec/affinity/podAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels
Deployment.apps spec/template/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels
Deployment.apps spec/template/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels
Deployment.apps spec/template/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels
Deployment.apps spec/template/spec/topologySpreadConstraints/labelSelector/matchLabels
StatefulSet.apps spec/template/spec/affinity/podAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels
StatefulSet.apps spec/template/spec/affinity/podAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels
StatefulSet.apps spec/template/spec/affinity/podAntiAffinity/preferredDuringSchedulingIgnoredDuringExecution/podAffinityTerm/labelSelector/matchLabels
StatefulSet.apps spec/template/spec/affinity/podAntiAffinity/requiredDuringSchedulingIgnoredDuringExecution/labelSelector/matchLabels
StatefulSet.apps spec/template/spec/topologySpreadConstraints/labelSelector/matchLabels
Job.batch spec/selector/matchLabels
CronJob.batch spec/jobTemplate/spec/selector/matchLabels
PodDisruptionBudget.policy spec/selector/matchLabels
NetworkPolicy.networking.k8s.io spec/podSelector/matchLabels
NetworkPolicy.networking.k8s.io spec/ingress/from/podSelector/matchLabels
NetworkPolicy.networking.k8s.io spec/egress/to/podSelector/matchLabels
";

const ANNOTATIONS: &str = "
* metadata/annotations +
ReplicationController@v1 spec/template/metadata/annotations +
Deployment spec/template/metadata/annotations +
ReplicaSet spec/template/metadata/annotations +
DaemonSet spec/template/metadata/annotations +
StatefulSet spec/template/metadata/annotations +
Job.batch spec/template/metadata/annotations +
CronJob.batch spec/jobTemplate/metadata/annotations +
CronJob.batch spec/jobTemplate/spec/template/metadata/annotations +
";

const IMAGES: &str = "
* spec/containers[]/image +
* spec/initContainers[]/image +
* spec/volumes[]/image/reference +
* spec/template/spec/containers[]/image +
* spec/template/spec/initContainers[]/image +
* spec/template/spec/volumes[]/image/reference +
";

const REPLICAS: &str = "
Deployment spec/replicas +
ReplicationController spec/replicas +
ReplicaSet spec/replicas +
StatefulSet spec/replicas +
";

const VARIABLES: &str = "
pods containers/args
pods containers/command
pods containers/env/value
pods containers/volumeMounts/mountPath
pods initContainers/args
pods initContainers/command
pods initContainers/env/value
pods initContainers/volumeMounts/mountPath
pods volumes/nfs/server
Deployment spec/template/metadata/annotations
Ingress spec/rules/host
Ingress spec/tls/hosts
Ingress spec/tls/secretName
Service spec/ports/port
Service spec/ports/targetPort
StatefulSet spec/volumeClaimTemplates/spec/nfs/server
PersistentVolume spec/nfs/server
* metadata/labels
* metadata/annotations
";

/// If a field can refer to several kinds, they are tried in this order.
const NAMES: &str = "
> StorageClass.storage.k8s.io@v1
PersistentVolume spec/storageClassName
PersistentVolumeClaim spec/storageClassName
StatefulSet spec/volumeClaimTemplates/spec/storageClassName
> ServiceAccount@v1
RoleBinding.rbac.authorization.k8s.io subjects
ClusterRoleBinding.rbac.authorization.k8s.io subjects
pods serviceAccountName
> Role.rbac.authorization.k8s.io
RoleBinding.rbac.authorization.k8s.io roleRef/name
> ClusterRole.rbac.authorization.k8s.io
RoleBinding.rbac.authorization.k8s.io roleRef/name
ClusterRoleBinding.rbac.authorization.k8s.io roleRef/name
> ConfigMap@v1
pods volumes/configMap/name
pods containers/env/valueFrom/configMapKeyRef/name
pods initContainers/env/valueFrom/configMapKeyRef/name
pods containers/envFrom/configMapRef/name
pods initContainers/envFrom/configMapRef/name
pods volumes/projected/sources/configMap/name
Node spec/configSource/configMap
Role rules/resourceNames
ClusterRole rules/resourceNames
Ingress metadata/annotations/nginx.ingress.kubernetes.io\\/fastcgi-params-configmap
> Secret@v1
pods volumes/secret/secretName
pods containers/env/valueFrom/secretKeyRef/name
pods initContainers/env/valueFrom/secretKeyRef/name
pods containers/envFrom/secretRef/name
pods initContainers/envFrom/secretRef/name
pods imagePullSecrets/name
pods volumes/projected/sources/secret/name
Ingress spec/tls/secretName
Ingress metadata/annotations/ingress.kubernetes.io\\/auth-secret
Ingress metadata/annotations/nginx.ingress.kubernetes.io\\/auth-secret
Ingress metadata/annotations/nginx.ingress.kubernetes.io\\/auth-tls-secret
ServiceAccount imagePullSecrets/name
StorageClass parameters/secretName
StorageClass parameters/adminSecretName
StorageClass parameters/userSecretName
StorageClass parameters/secretRef
Role rules/resourceNames
ClusterRole rules/resourceNames
Service.serving.knative.dev@v1 spec/template/spec/containers/env/valueFrom/secretKeyRef/name
PersistentVolume spec/azureFile/secretName
> Service@v1
StatefulSet.apps spec/serviceName
Ingress spec/rules/http/paths/backend/serviceName
Ingress spec/backend/serviceName
Ingress spec/rules/http/paths/backend/service/name
Ingress spec/defaultBackend/service/name
APIService.apiregistration.k8s.io spec/service/name
ValidatingWebhookConfiguration.admissionregistration.k8s.io webhooks/clientConfig/service
MutatingWebhookConfiguration.admissionregistration.k8s.io webhooks/clientConfig/service
> PriorityClass.scheduling.k8s.io@v1
pods priorityClassName
> PersistentVolume@v1
PersistentVolumeClaim spec/volumeName
ClusterRole rules/resourceNames
> PersistentVolumeClaim@v1
pods volumes/persistentVolumeClaim/claimName
> Deployment
HorizontalPodAutoscaler spec/scaleTargetRef/name
> StatefulSet
HorizontalPodAutoscaler spec/scaleTargetRef/name
> ReplicationController
HorizontalPodAutoscaler spec/scaleTargetRef/name
> ReplicaSet
HorizontalPodAutoscaler spec/scaleTargetRef/name
> ValidatingAdmissionPolicy.admissionregistration.k8s.io
ValidatingAdmissionPolicyBinding.admissionregistration.k8s.io spec/policyName
";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_the_built_in_tables() {
        let rules = TransformerConfig::built_in();
        let tables = [NAMESPACES, SELECTORS, LABELS, CLAIMS, ANNOTATIONS, IMAGES, REPLICAS, VARIABLES, NAMES];
        for line in tables.iter().flat_map(|table| table.lines()).filter(|line| !line.is_empty()) {
            assert!((2..=3).contains(&line.split(' ').count()), "{line}");
        }
        let service = rules.name_reference.iter().find(|named| named.kind == "Service").unwrap();
        assert_eq!((service.group.as_str(), service.version.as_str()), ("", "v1"));
        let secret = rules.name_reference.iter().find(|named| named.kind == "Secret").unwrap();
        let has = |kind: &str, path: &str| {
            secret.field_specs.iter().any(|place| place.kind == kind && place.path == path && !place.create_missing)
        };
        assert!(has("CronJob", "spec/jobTemplate/spec/template/spec/volumes/secret/secretName"));
        assert!(has("Ingress", "metadata/annotations/nginx.ingress.kubernetes.io\\/auth-secret"));
    }

    #[test]
    fn skips_field_spec_covered_by_existing_one() {
        let place = |kind: &str, create_missing| FieldSpec {
            kind: kind.into(),
            path: "a".into(),
            create_missing,
            ..FieldSpec::default()
        };
        let mut specs = vec![place("Pod", true)];
        add(&mut specs, &place("", true)).unwrap();
        assert_eq!(specs.len(), 1);
        assert!(add(&mut specs, &place("Pod", false)).is_err());
        add(&mut specs, &place("Job", false)).unwrap();
        assert_eq!(specs.len(), 2);
    }
}
