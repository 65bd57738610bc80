//! The objects that `rk user add` applies. Pure.

use super::{ACCOUNTS, LABEL, OBJECT_NAME, UserName};
use anyhow::{Context as _, ensure};
use objects::quantity::{Format, Quantity};
use objects::resources::{Amounts, is_gpu};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};

const DEFAULT_QUOTA: [(&str, &str); 13] = [
    ("requests.cpu", "4"),
    ("limits.memory", "16Gi"),
    ("requests.storage", "50Gi"),
    ("requests.ephemeral-storage", "10Gi"),
    ("limits.ephemeral-storage", "80Gi"),
    ("pods", "20"),
    ("persistentvolumeclaims", "10"),
    ("services", "10"),
    ("services.nodeports", "2"),
    ("services.loadbalancers", "0"),
    ("count/networkpolicies.networking.k8s.io", "10"),
    ("count/volumesnapshots.snapshot.storage.k8s.io", "0"),
    (MIG_CLAIMS, "0"),
];
/// ResourceClaims for whole GPUs count as `nvidia.com/gpu`, but those for MIG devices have only this quota.
const MIG_CLAIMS: &str = "mig.nvidia.com.deviceclass.resource.k8s.io/devices";
/// A container without limits gets this part of the quota.
const DEFAULT_CONTAINERS: i64 = 8;
/// A limit of zero means no limit, and would not count against the quota.
const MIN_BYTES: i64 = 1 << 20;

/// The flags that set a quota. One that is absent keeps the current value.
#[derive(Debug, Default)]
pub struct QuotaFlags {
    pub cpu: Option<String>,
    pub memory: Option<String>,
    pub gpus: Option<u32>,
    pub storage: Option<String>,
    /// Each is `RESOURCE=QUANTITY`.
    pub other: Vec<String>,
}

impl QuotaFlags {
    /// `gpu_resources` are those that the nodes offer.
    pub(super) fn apply(&self, current: Option<Amounts>, gpu_resources: &BTreeSet<String>) -> anyhow::Result<Amounts> {
        let defaults = || DEFAULT_QUOTA.map(|(name, text)| (name.to_owned(), text.parse().unwrap_or_default())).into();
        let mut quota: Amounts = current.unwrap_or_else(defaults);

        let mut gpu_keys: BTreeSet<_> = gpu_resources.iter().map(|name| format!("requests.{name}")).collect();
        gpu_keys.extend(quota.keys().filter(|key| key.strip_prefix("requests.").is_some_and(is_gpu)).cloned());
        if gpu_keys.is_empty() {
            gpu_keys.insert("requests.nvidia.com/gpu".to_owned());
        }
        for key in gpu_keys {
            let count = self.gpus.map(|count| Quantity::new(count.into(), Format::DecimalSi));
            let count = count.or(quota.get(&key).copied()).unwrap_or_default();
            quota.insert(key, count);
        }

        let named = [("requests.cpu", &self.cpu), ("limits.memory", &self.memory), ("requests.storage", &self.storage)];
        let mut settings: Vec<_> = named.into_iter().filter_map(|(key, text)| Some((key, text.as_deref()?))).collect();
        for setting in &self.other {
            settings
                .push(setting.split_once('=').with_context(|| format!("--quota {setting:?} must look like pods=30"))?);
        }
        for (key, text) in settings {
            quota.insert(key.to_owned(), parse_amount(key, text)?);
        }

        Ok(quota)
    }
}

fn parse_amount(key: &str, text: &str) -> anyhow::Result<Quantity> {
    let amount = text.parse::<Quantity>().ok().filter(|amount| !amount.is_negative());
    let amount =
        amount.with_context(|| format!("{text:?} is not a valid quota for {key}: write it like 4, 500m or 16Gi"))?;

    ensure!(!is_gpu(key), "a quota for {key} has no effect: use --gpus, or requests.{key}");
    ensure!(!(key.ends_with("cpu") && text.ends_with('i')), "the quota for {key} is a number of cores, not {text}");

    let is_size = key.ends_with("memory") || key.ends_with("storage");
    ensure!(
        !is_size || amount.is_zero() || amount.value() >= MIN_BYTES,
        "the quota {text} for {key} is less than 1Mi: use a unit such as Gi"
    );
    Ok(amount)
}

fn object(api_version: &str, kind: &str, metadata: Value, mut fields: Value) -> Value {
    fields["apiVersion"] = json!(api_version);
    fields["kind"] = json!(kind);
    fields["metadata"] = metadata;
    fields
}

/// The objects that all users share. The policies close two gaps of the `baseline` level: without seccomp, root in a
/// container can raise its own limits, and file servers trust the address of the node.
pub(super) fn cluster_objects() -> Vec<Value> {
    let constraints = json!({
        "namespaceSelector": {"matchExpressions": [{"key": LABEL, "operator": "Exists"}]},
        "resourceRules": [{"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}],
    });
    let set_profile = "Object{spec: Object.spec{securityContext: Object.spec.securityContext{seccompProfile: \
                       Object.spec.securityContext.seccompProfile{type: 'RuntimeDefault'}}}}";
    let seccomp = json!({
        "matchConstraints": constraints,
        "matchConditions": [{"name": "no-profile", "expression": "!object.spec.?securityContext.?seccompProfile.hasValue()"}],
        "reinvocationPolicy": "Never",
        "mutations": [{"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": set_profile}}],
    });
    let volumes = json!({
        "matchConstraints": constraints,
        "validations": [{
            "expression": "object.spec.?volumes.orValue([]).all(volume, !has(volume.nfs) && !has(volume.iscsi))",
            "message": "a user's pod cannot have nfs or iscsi volumes: use a PersistentVolumeClaim",
        }],
    });

    let policy =
        |kind, spec| object("admissionregistration.k8s.io/v1", kind, json!({"name": ACCOUNTS}), json!({"spec": spec}));
    vec![
        object("v1", "Namespace", json!({"name": ACCOUNTS}), json!({})),
        policy("MutatingAdmissionPolicy", seccomp),
        policy("MutatingAdmissionPolicyBinding", json!({"policyName": ACCOUNTS})),
        policy("ValidatingAdmissionPolicy", volumes),
        policy("ValidatingAdmissionPolicyBinding", json!({"policyName": ACCOUNTS, "validationActions": ["Deny"]})),
    ]
}

/// A user gets access only with the last object, after all limits exist.
pub(super) fn user_objects(UserName(user): &UserName, quota: &Amounts, level: &str, datasets: &[String]) -> Vec<Value> {
    let metadata = |name: &str| json!({"name": name, "namespace": user});
    let core = |kind, name: &str, spec| object("v1", kind, metadata(name), json!({"spec": spec}));
    let forbid = |name, scope| {
        core("ResourceQuota", name, json!({"hard": {"pods": "0"}, "scopeSelector": {"matchExpressions": [scope]}}))
    };

    let labels = json!({LABEL: user, "pod-security.kubernetes.io/enforce": level});
    let mut objects = vec![object("v1", "Namespace", json!({"name": user, "labels": labels}), json!({}))];

    // The API server rejects PVCs until a new quota has a status, so they come first.
    objects.extend(datasets.iter().map(|class| {
        let spec = json!({"storageClassName": class, "accessModes": ["ReadOnlyMany"], "resources": {"requests": {"storage": "1Mi"}}});
        core("PersistentVolumeClaim", class, spec)
    }));

    let others = json!({"matchExpressions": [{"key": LABEL, "operator": "DoesNotExist"}]});
    let isolation =
        json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": {}}, {"namespaceSelector": others}]}]});
    let hard: BTreeMap<_, _> = quota.iter().map(|(key, amount)| (key, amount.to_string())).collect();
    let critical = ["system-node-critical", "system-cluster-critical"];
    let binding = json!({
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "edit"},
        "subjects": [{"kind": "ServiceAccount", "namespace": ACCOUNTS, "name": user}],
    });
    objects.extend([
        object("networking.k8s.io/v1", "NetworkPolicy", metadata(OBJECT_NAME), json!({"spec": isolation})),
        core("ResourceQuota", OBJECT_NAME, json!({"hard": hard})),
        forbid("no-critical-pods", json!({"scopeName": "PriorityClass", "operator": "In", "values": critical})),
        forbid("no-affinity-to-others", json!({"scopeName": "CrossNamespacePodAffinity", "operator": "Exists"})),
        core("LimitRange", OBJECT_NAME, json!({"limits": [container_limits(quota)]})),
        account(user),
        object("rbac.authorization.k8s.io/v1", "RoleBinding", metadata(OBJECT_NAME), binding),
    ]);
    objects
}

/// It is outside the user's namespace, where the user could create tokens for it.
pub(super) fn account(user: &str) -> Value {
    object("v1", "ServiceAccount", json!({"name": user, "namespace": ACCOUNTS}), json!({}))
}

pub(super) fn quota_without_pods(user: &str, name: &str) -> Value {
    object("v1", "ResourceQuota", json!({"name": name, "namespace": user}), json!({"spec": {"hard": {"pods": "0"}}}))
}

fn container_limits(quota: &Amounts) -> Value {
    let size = |bytes| Quantity::new(bytes, Format::BinarySi).to_string();
    let part_of = |key| {
        let bytes = quota.get(key).map_or(1 << 30, |amount: &Quantity| amount.value() / DEFAULT_CONTAINERS);
        size((bytes / MIN_BYTES).max(1) * MIN_BYTES)
    };

    json!({
        "type": "Container",
        "min": {"memory": size(MIN_BYTES), "ephemeral-storage": size(MIN_BYTES)},
        "defaultRequest": {"cpu": "100m", "memory": part_of("limits.memory"), "ephemeral-storage": size(MIN_BYTES)},
        "default": {"memory": part_of("limits.memory"), "ephemeral-storage": part_of("limits.ephemeral-storage")},
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_changes_only_its_own_quota() {
        let offered = BTreeSet::from(["amd.com/gpu".to_owned()]);
        let first = QuotaFlags { gpus: Some(2), memory: Some("8Gi".to_owned()), ..QuotaFlags::default() };
        let second = QuotaFlags { other: vec!["pods=3".to_owned()], ..QuotaFlags::default() };

        let quota = first.apply(None, &BTreeSet::new()).unwrap();
        let quota = second.apply(Some(quota), &offered).unwrap();

        let keys = ["requests.nvidia.com/gpu", "requests.amd.com/gpu", "limits.memory", "requests.cpu", "pods"];
        assert_eq!(keys.map(|key| quota[key].to_string()), ["2", "0", "8Gi", "4", "3"]);
        assert_eq!(container_limits(&quota)["default"]["memory"], "1Gi");
    }

    #[test]
    fn a_mistyped_quota_is_an_error() {
        for text in ["16", "512m", "16GB", "-1Gi", ""] {
            assert!(parse_amount("limits.memory", text).is_err(), "{text}");
        }
        assert!(parse_amount("requests.cpu", "2Gi").is_err());
        assert!(parse_amount("nvidia.com/gpu", "3").is_err());
    }
}
