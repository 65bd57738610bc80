//! The objects every cluster has: system namespaces, roles and bindings, priority classes, flow control, the
//! `kubernetes` Service, and the ConfigMap by which extension servers know this one. Written at each start of each
//! server, several at the same time among them, through the same create and update code as any request, as a user that
//! may do all; what is there is completed, never reset.

use std::sync::Arc;

use k8s_openapi::api::rbac::v1::PolicyRule;
use objects::{status::Status, strategy::Part};
use serde_json::{Value, json};

use crate::{
    access::authz::roles,
    admission::Api,
    handler::{
        aggregation,
        flow::suggested::{self, AUTOUPDATE},
    },
    plain::encoded::child_mut,
    state::alloc::service::nth,
    stored::crd::registrar,
    tasks::{servers, service_records, writer::Writer},
    verbs::rest::update::Mode,
};

const NAMESPACES: [&str; 4] = ["kube-system", "default", "kube-public", "kube-node-lease"];
const RBAC: &str = "rbac.authorization.k8s.io/v1";
const FLOW_CONTROL: &str = "flowcontrol.apiserver.k8s.io/v1";
const NETWORKING: &str = "networking.k8s.io/v1";

/// Writes everything that is not there yet, once this server has what the cluster has.
pub(crate) async fn run(api: &Arc<Api>) -> Result<(), Status> {
    api.hub.linearize().await?;
    let writer = Writer::new(api);
    for name in NAMESPACES {
        writer.ensure("v1", "namespaces", json!({"metadata": {"name": name}}), |_, _| false).await?;
    }
    rbac(&writer).await?;
    priority_classes(&writer).await?;
    flow_control(&writer).await?;
    authentication_config(&writer).await?;
    service_range(&writer).await?;
    let leads = api.config.store.is_leader();
    if leads {
        service_records::once(api).await?;
    }
    kubernetes_service(&writer).await?;
    registrar::sync(&api.hub, &api.registry)?;
    // Others find this done, or see the leader do it.
    if leads {
        servers::write_endpoints(api).await?;
        crate::tasks::role_sums::once(api).await?;
        crate::tasks::api_services::sync(api).await?;
    }
    Ok(())
}

async fn rbac(writer: &Writer<'_>) -> Result<(), Status> {
    writer.ensure_all(RBAC, "clusterroles", roles::cluster_roles(), add_rules).await?;
    writer.ensure_all(RBAC, "clusterrolebindings", roles::cluster_role_bindings(), add_subjects).await?;
    writer.ensure_all(RBAC, "roles", roles::roles(), add_rules).await?;
    writer.ensure_all(RBAC, "rolebindings", roles::role_bindings(), add_subjects).await
}

/// Whether an administrator has taken the object out of reconciliation.
fn is_kept(object: &Value) -> bool {
    object.pointer("/metadata/annotations/rbac.authorization.kubernetes.io~1autoupdate").is_some_and(|v| v == "false")
}

fn add_rules(object: &mut Value, wanted: &Value) -> bool {
    if is_kept(object) || object.get("aggregationRule").is_some() {
        return false;
    }
    let rules = |value: &Value| -> Vec<PolicyRule> {
        value.get("rules").and_then(|rules| objects::decode::decode_ref(rules).ok()).unwrap_or_default()
    };
    let present = rules(object);
    let missing: Vec<_> = rules(wanted).into_iter().filter(|rule| !present.contains(rule)).collect();
    if missing.is_empty() {
        return false;
    }
    let all: Vec<PolicyRule> = present.into_iter().chain(missing).collect();
    object["rules"] = serde_json::to_value(all).unwrap_or_default();
    true
}

fn add_subjects(object: &mut Value, wanted: &Value) -> bool {
    if is_kept(object) {
        return false;
    }
    let subjects = |value: &Value| value.get("subjects").and_then(Value::as_array).cloned().unwrap_or_default();
    let mut all = subjects(object);
    let missing: Vec<_> = subjects(wanted).into_iter().filter(|subject| !all.contains(subject)).collect();
    if missing.is_empty() {
        return false;
    }
    all.extend(missing);
    object["subjects"] = Value::Array(all);
    true
}

async fn priority_classes(writer: &Writer<'_>) -> Result<(), Status> {
    let class = |name: &str, value: i64, about: &str| json!({"metadata": {"name": name}, "value": value, "globalDefault": false, "description": about});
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

/// Keeps that ConfigMap up with the authorities that are trusted.
pub(crate) async fn tell_of_authorities(api: Arc<Api>) {
    let mut trusted = api.trusted.subscribe();
    while let Some(Ok(())) = api.stop.run_until_cancelled(trusted.changed()).await {
        if let Err(error) = authentication_config(&Writer::new(&api)).await {
            tracing::warn!(%error, "extension servers are not told of the cluster's authorities");
        }
    }
}

async fn authentication_config(writer: &Writer<'_>) -> Result<(), Status> {
    let object = json!({
        "metadata": {"name": "extension-apiserver-authentication", "namespace": "kube-system"},
        "data": aggregation::authentication(&writer.api.trusted.borrow()),
    });
    let complete = |object: &mut Value, wanted: &Value| {
        let wanted = wanted["data"].as_object().into_iter().flatten();
        child_mut(object, "data").extend(wanted.map(|(name, value)| (name.clone(), value.clone())));
        true
    };
    writer.ensure_own("v1", "configmaps", object, complete).await
}

/// The range that services get their addresses from, shown as an object. It is the configuration that counts: the
/// object follows it ([`crate::tasks::service_ranges`]). Further ones are objects alone ([`crate::state::alloc::ranges`]).
pub(crate) async fn service_range(writer: &Writer<'_>) -> Result<(), Status> {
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
    // Clients cannot give such an object another range.
    let follow = |old: &Value| {
        let mut new = old.clone();
        new["spec"] = object["spec"].clone();
        new
    };
    writer.keep((NETWORKING, "servicecidrs", "kubernetes"), Part::Main, Mode::Direct, follow).await?;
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

/// The Service by which pods reach the servers, at the first address of the range; [`servers`] keeps its endpoints.
async fn kubernetes_service(writer: &Writer<'_>) -> Result<(), Status> {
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
    let complete = |object: &mut Value, wanted: &Value| {
        child_mut(object, "spec").insert("ports".into(), wanted["spec"]["ports"].clone());
        true
    };
    writer.ensure_own("v1", "services", service, complete).await
}

/// One that an administrator has taken out of updates is left as it is.
async fn flow_control(writer: &Writer<'_>) -> Result<(), Status> {
    writer.ensure_all(FLOW_CONTROL, "prioritylevelconfigurations", suggested::levels(), restore).await?;
    writer.ensure_all(FLOW_CONTROL, "flowschemas", suggested::schemas(), restore).await
}

fn restore(object: &mut Value, wanted: &Value) -> bool {
    let updated = object.pointer("/metadata/annotations").and_then(|annotations| annotations.get(AUTOUPDATE));
    if updated.is_some_and(|updated| updated == "true") {
        object["spec"] = wanted["spec"].clone();
        return true;
    }
    false
}
