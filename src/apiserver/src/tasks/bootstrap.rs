//! Creates the bootstrap objects: system namespaces, roles and bindings, PriorityClasses, flow control configuration,
//! the `kubernetes` Service and the `extension-apiserver-authentication` ConfigMap. Every server does this at each
//! start, possibly concurrently, through the normal create and update code as a superuser. Existing objects are
//! completed, never reset.

use std::sync::Arc;

use k8s_openapi::api::rbac::v1::PolicyRule;
use objects::{status::Status, strategy::Part};
use serde_json::{Value, json};

use crate::{
    access::authz::roles,
    admission::Api,
    handler::{
        aggregation,
        flow_control::suggested::{self, AUTOUPDATE},
    },
    persistence::crd::registrar,
    state::alloc::service::nth,
    support::encoded::child_mut,
    tasks::{endpoint_reconciler, service_repair, writer::LoopbackWriter},
    verbs::rest::update::UpdateMode,
};

const NAMESPACES: [&str; 4] = ["kube-system", "default", "kube-public", "kube-node-lease"];
const RBAC: &str = "rbac.authorization.k8s.io/v1";
const FLOW_CONTROL: &str = "flowcontrol.apiserver.k8s.io/v1";
const NETWORKING: &str = "networking.k8s.io/v1";

/// Waits for the caches, then creates the missing objects.
pub(crate) async fn run(api: &Arc<Api>) -> Result<(), Status> {
    api.watch_cache.linearize().await?;
    super::restored_local_volumes::correct(api).await?;
    super::restored_volumes::mark(api).await?;
    let writer = LoopbackWriter::new(api);
    for name in NAMESPACES {
        writer.ensure("v1", "namespaces", json!({"metadata": {"name": name}}), |_, _| false).await?;
    }
    rbac(&writer).await?;
    priority_classes(&writer).await?;
    flow_control(&writer).await?;
    authentication_config(&writer).await?;
    default_service_cidr(&writer).await?;
    let leads = api.config.store.is_leader();
    if leads {
        service_repair::repair(api).await?;
    }
    kubernetes_service(&writer).await?;
    registrar::sync(&api.watch_cache, &api.registry)?;
    // The other servers find this done, or see the leader do it.
    if leads {
        endpoint_reconciler::write_endpoints(api).await?;
        crate::tasks::clusterrole_aggregation::sync(api).await?;
        crate::tasks::api_services::sync(api).await?;
    }
    Ok(())
}

async fn rbac(writer: &LoopbackWriter<'_>) -> Result<(), Status> {
    writer.ensure_all(RBAC, "clusterroles", roles::cluster_roles(), add_rules).await?;
    writer.ensure_all(RBAC, "clusterrolebindings", roles::cluster_role_bindings(), add_subjects).await?;
    writer.ensure_all(RBAC, "roles", roles::roles(), add_rules).await?;
    writer.ensure_all(RBAC, "rolebindings", roles::role_bindings(), add_subjects).await
}

/// Whether an administrator has disabled reconciliation of the object.
fn is_autoupdate_disabled(object: &Value) -> bool {
    object.pointer("/metadata/annotations/rbac.authorization.kubernetes.io~1autoupdate").is_some_and(|v| v == "false")
}

fn add_rules(object: &mut Value, desired: &Value) -> bool {
    if is_autoupdate_disabled(object) || object.get("aggregationRule").is_some() {
        return false;
    }
    let rules = |value: &Value| -> Vec<PolicyRule> {
        value.get("rules").and_then(|rules| objects::decode::decode_ref(rules).ok()).unwrap_or_default()
    };
    let present = rules(object);
    let missing: Vec<_> = rules(desired).into_iter().filter(|rule| !present.contains(rule)).collect();
    if missing.is_empty() {
        return false;
    }
    let all: Vec<PolicyRule> = present.into_iter().chain(missing).collect();
    object["rules"] = serde_json::to_value(all).unwrap_or_default();
    true
}

fn add_subjects(object: &mut Value, desired: &Value) -> bool {
    if is_autoupdate_disabled(object) {
        return false;
    }
    let subjects = |value: &Value| value.get("subjects").and_then(Value::as_array).cloned().unwrap_or_default();
    let mut all = subjects(object);
    let missing: Vec<_> = subjects(desired).into_iter().filter(|subject| !all.contains(subject)).collect();
    if missing.is_empty() {
        return false;
    }
    all.extend(missing);
    object["subjects"] = Value::Array(all);
    true
}

async fn priority_classes(writer: &LoopbackWriter<'_>) -> Result<(), Status> {
    let class = |name: &str, value: i64, description: &str| json!({"metadata": {"name": name}, "value": value, "globalDefault": false, "description": description});
    let classes = [
        class(
            "system-cluster-critical",
            2_000_000_000,
            "Used for system critical pods that must run in the cluster, but can be moved to another node if necessary.",
        ),
        class(
            "system-node-critical",
            2_000_001_000,
            "Used for system critical pods that must not be moved from their current node.",
        ),
    ];
    for class in classes {
        writer.ensure_own("scheduling.k8s.io/v1", "priorityclasses", class, |_, _| false).await?;
    }
    Ok(())
}

/// Keeps `extension-apiserver-authentication` in sync with the trusted CAs.
pub(crate) async fn publish_client_cas(api: Arc<Api>) {
    let mut trusted = api.client_ca_bundle.subscribe();
    while let Some(Ok(())) = api.stop.run_until_cancelled(trusted.changed()).await {
        if let Err(error) = authentication_config(&LoopbackWriter::new(&api)).await {
            tracing::warn!(%error, "cannot update the CA bundle in the ConfigMap kube-system/extension-apiserver-authentication");
        }
    }
}

async fn authentication_config(writer: &LoopbackWriter<'_>) -> Result<(), Status> {
    let object = json!({
        "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"},
        "data": aggregation::authentication(&writer.api.client_ca_bundle.borrow()),
    });
    let complete = |object: &mut Value, desired: &Value| {
        let desired = desired["data"].as_object().into_iter().flatten();
        child_mut(object, "data").extend(desired.map(|(name, value)| (name.clone(), value.clone())));
        true
    };
    writer.ensure_own("v1", "configmaps", object, complete).await
}

/// Creates the default ServiceCIDR. The configuration is authoritative, and the object mirrors it
/// ([`crate::tasks::service_cidr_controller`]). Additional CIDRs exist only as objects
/// ([`crate::state::alloc::service_cidrs`]).
pub(crate) async fn default_service_cidr(writer: &LoopbackWriter<'_>) -> Result<(), Status> {
    let cidrs: Vec<String> = writer.api.config.service_cidrs.iter().map(|range| range.trunc().to_string()).collect();
    if cidrs.is_empty() {
        return Ok(());
    }
    let object = json!({
        "metadata": {"name": "kubernetes", "finalizers": ["networking.k8s.io/service-cidr-finalizer"]},
        "spec": {"cidrs": cidrs},
        "status": {"conditions": [{
            "type": "Ready",
            "status": "True",
            "reason": "",
            "message": "Kubernetes default Service CIDR is ready",
            "lastTransitionTime": jiff::Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
        }]},
    });
    writer.ensure_own(NETWORKING, "servicecidrs", object.clone(), |_, _| false).await?;
    // Clients cannot change the CIDRs of such an object.
    let follow = |old: &Value| {
        let mut new = old.clone();
        new["spec"] = object["spec"].clone();
        new
    };
    writer.try_update((NETWORKING, "servicecidrs", "kubernetes"), Part::Main, UpdateMode::Direct, follow).await?;
    let is_ready = |object: &Value| {
        let conditions = object.pointer("/status/conditions").and_then(Value::as_array);
        conditions.into_iter().flatten().any(|condition| condition["type"] == "Ready")
    };
    writer
        .update(NETWORKING, "servicecidrs", Part::Status, &object, |old| {
            let mut new = old.clone();
            if !is_ready(old) {
                new["status"] = object["status"].clone();
            }
            new
        })
        .await
}

/// The `kubernetes` Service, at the first address of the Service CIDR. [`endpoint_reconciler`] maintains its endpoints.
async fn kubernetes_service(writer: &LoopbackWriter<'_>) -> Result<(), Status> {
    let config = &writer.api.config;
    let Some(cidr) = config.service_cidrs.first() else { return Ok(()) };
    let address = nth(cidr, 1).to_string();
    let labels = json!({"component": "apiserver", "provider": "kubernetes"});
    let service = json!({
        "metadata": {"name": "kubernetes", "namespace": "default", "labels": labels},
        "spec": {
            "clusterIP": address,
            "type": "ClusterIP",
            "sessionAffinity": "None",
            "ports": [{"name": "https", "port": 443, "protocol": "TCP", "targetPort": config.advertise.port()}],
        },
    });
    let complete = |object: &mut Value, desired: &Value| {
        child_mut(object, "spec").insert("ports".into(), desired["spec"]["ports"].clone());
        true
    };
    writer.ensure_own("v1", "services", service, complete).await
}

/// Objects whose autoupdate annotation is not "true" are left unchanged.
async fn flow_control(writer: &LoopbackWriter<'_>) -> Result<(), Status> {
    writer.ensure_all(FLOW_CONTROL, "prioritylevelconfigurations", suggested::levels(), restore).await?;
    writer.ensure_all(FLOW_CONTROL, "flowschemas", suggested::schemas(), restore).await
}

fn restore(object: &mut Value, desired: &Value) -> bool {
    let updated = object.pointer("/metadata/annotations").and_then(|annotations| annotations.get(AUTOUPDATE));
    if updated.is_some_and(|updated| updated == "true") {
        object["spec"] = desired["spec"].clone();
        return true;
    }
    false
}
