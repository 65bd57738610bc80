//! Describers for Nodes, including their pods' resource requests, and for Namespaces.

use std::collections::{BTreeMap, BTreeSet};

use objects::quantity::Quantity;
use objects::resources::{self, Amounts};
use serde_json::Value;

use super::{conditions, head, items, labels_and_annotations, limits, plain_text, since, str_or_empty, text_or, time};
use crate::error::Result;
use crate::resource::session::Session;
use crate::transport::api::{ApiRequest, JSON, with_query};

/// The resources whose requests are shown as a percentage of the node's allocatable.
const STANDARD: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
/// The maximum number of device pools listed.
const MAX_POOLS: usize = 10;

pub(super) async fn node(session: &Session, node: &Value) -> Result<String> {
    let (spec, status, name) = (&node["spec"], &node["status"], str_or_empty(&node["metadata"]["name"]));
    let labels = node["metadata"]["labels"].as_object().into_iter().flatten();
    let role = |(label, value): (&String, &Value)| match label.strip_prefix("node-role.kubernetes.io/") {
        None if label == "kubernetes.io/role" => Some(str_or_empty(value).to_owned()),
        role => role.map(str::to_owned),
    };
    let roles: BTreeSet<String> = labels.filter_map(role).filter(|role| !role.is_empty()).collect();
    let roles = if roles.is_empty() { "<none>".to_owned() } else { roles.into_iter().collect::<Vec<_>>().join(",") };
    let mut text = format!("{}Roles:\t{roles}\n{}", head(node), labels_and_annotations(node));
    text.push_str(&format!("CreationTimestamp:\t{}\n", time(&node["metadata"]["creationTimestamp"])));
    let mut taints: Vec<&Value> = items(&spec["taints"]).collect();
    taints.sort_by_key(|taint| (str_or_empty(&taint["effect"]), str_or_empty(&taint["key"])));
    let taints = taints.into_iter().map(|taint| {
        let value = taint["value"].as_str().map(|value| format!("={value}")).unwrap_or_default();
        format!("{}{value}:{}", str_or_empty(&taint["key"]), str_or_empty(&taint["effect"]))
    });
    let taints: Vec<_> = taints.collect();
    let taints = if taints.is_empty() { "<none>".to_owned() } else { taints.join("\n\t") };
    text.push_str(&format!("Taints:\t{taints}\nUnschedulable:\t{}\n", spec["unschedulable"] == true));
    text.push_str(&lease(session, name).await?);
    let fields = ["type ", "status ", "lastHeartbeatTime ", "lastTransitionTime ", "reason ", "message"];
    text.push_str(&conditions(status, &fields));
    text.push_str("Addresses:\n");
    items(&status["addresses"])
        .for_each(|it| text.push_str(&format!("  {}:\t{}\n", str_or_empty(&it["type"]), str_or_empty(&it["address"]))));
    text.push_str(&amounts("Capacity", &status["capacity"]));
    text.push_str(&amounts("Allocatable", &status["allocatable"]));
    let own = format!("spec.nodeName={name}");
    let slices = with_query(&session.built_in_resource("resourceslices")?.path(None), &[("fieldSelector", &own)]);
    // Ignore errors: the user may lack permission, or the server may not serve ResourceSlices.
    text.push_str(&devices(&session.list(&slices, JSON).await.unwrap_or_default()));
    text.push_str(&system(node));
    Ok(text + &pods(session, &own, status).await?)
}

/// Lists a node's pods and its allocated resources.
async fn pods(session: &Session, own: &str, status: &Value) -> Result<String> {
    let selector = format!("{own},status.phase!=Succeeded,status.phase!=Failed");
    let pods = with_query(&session.built_in_resource("pods")?.path(None), &[("fieldSelector", &selector)]);
    match session.list(&pods, JSON).await {
        Ok(pods) => Ok(usage(&pods, status)),
        Err(error) if error.has_code(403) => Ok("Pods:\tnot authorized\n".to_owned()),
        Err(error) => Err(error),
    }
}

fn amounts(title: &str, list: &Value) -> String {
    let Some(list) = list.as_object().filter(|list| !list.is_empty()) else { return String::new() };
    let line = |(name, amount): (&String, &Value)| format!("  {name}:\t{}\n", plain_text(amount));
    format!("{title}:\n{}", list.iter().map(line).collect::<String>())
}

/// Formats the node's heartbeat Lease.
async fn lease(session: &Session, node: &str) -> Result<String> {
    let path = format!("{}/{node}", session.built_in_resource("leases")?.path(Some("kube-node-lease")));
    Ok(match session.api.json(ApiRequest::get(path)).await {
        Ok(lease) => {
            let spec = &lease["spec"];
            let (holder, acquired) = (text_or(&spec["holderIdentity"], "<unset>"), time(&spec["acquireTime"]));
            let renewed = time(&spec["renewTime"]);
            format!("Lease:\n  HolderIdentity:\t{holder}\n  AcquireTime:\t{acquired}\n  RenewTime:\t{renewed}\n")
        }
        Err(error) => format!("Lease:\tFailed to get lease: {}\n", error.message()),
    })
}

fn system(node: &Value) -> String {
    let info = &node["status"]["nodeInfo"];
    let mut text = "System Info:\n".to_owned();
    for (title, field) in [
        ("Machine ID", "machineID"),
        ("System UUID", "systemUUID"),
        ("Boot ID", "bootID"),
        ("Kernel Version", "kernelVersion"),
        ("OS Image", "osImage"),
        ("Operating System", "operatingSystem"),
        ("Architecture", "architecture"),
        ("Container Runtime Version", "containerRuntimeVersion"),
        ("Kubelet Version", "kubeletVersion"),
    ] {
        text.push_str(&format!("  {title}:\t{}\n", str_or_empty(&info[field])));
    }
    for (title, value) in [
        ("PodCIDR", str_or_empty(&node["spec"]["podCIDR"]).to_owned()),
        ("PodCIDRs", items(&node["spec"]["podCIDRs"]).map(str_or_empty).collect::<Vec<_>>().join(",")),
        ("ProviderID", str_or_empty(&node["spec"]["providerID"]).to_owned()),
    ] {
        if !value.is_empty() {
            text.push_str(&format!("{title}:\t{value}\n"));
        }
    }
    text
}

/// Formats an amount with its percentage: `250m (12%)`.
fn share(amount: Quantity, of: &Value) -> String {
    let all = plain_text(of).parse::<Quantity>().map_or(0.0, Quantity::as_f64);
    let percent = if all > 0.0 { (amount.as_f64() * 100.0 / all).floor() } else { 0.0 };
    format!("{amount} ({percent}%)")
}

/// Formats the requests and limits of a node's pods, per pod and in total.
fn usage(pods: &[Value], status: &Value) -> String {
    let allocatable = if status["allocatable"].is_object() { &status["allocatable"] } else { &status["capacity"] };
    let amount = |amounts: &Amounts, resource: &str| amounts.get(resource).copied().unwrap_or_default();
    let mut text = format!("Non-terminated Pods:\t({} in total)\n", pods.len());
    text.push_str("  Namespace\tName\t\tCPU Requests\tCPU Limits\tMemory Requests\tMemory Limits\tAge\n");
    text.push_str("  ---------\t----\t\t------------\t----------\t---------------\t-------------\t---\n");
    let (mut all_requests, mut all_limits) = (Amounts::new(), Amounts::new());
    for pod in pods {
        let [requests, limits] = resources::of_object(pod).unwrap_or_default();
        let cells = [(&requests, "cpu"), (&limits, "cpu"), (&requests, "memory"), (&limits, "memory")]
            .map(|(amounts, resource)| share(amount(amounts, resource), &allocatable[resource]));
        let meta = &pod["metadata"];
        let (namespace, name, age) =
            (str_or_empty(&meta["namespace"]), str_or_empty(&meta["name"]), since(&meta["creationTimestamp"]));
        text.push_str(&format!("  {namespace}\t{name}\t\t{}\t{age}\n", cells.join("\t")));
        resources::add(&mut all_requests, &requests);
        resources::add(&mut all_limits, &limits);
    }
    text.push_str("Allocated resources:\n  (Total limits may be over 100 percent, i.e., overcommitted.)\n");
    text.push_str("  Resource\tRequests\tLimits\n  --------\t--------\t------\n");
    let others = || allocatable.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    let huge = others().filter(|name| name.starts_with("hugepages-"));
    for resource in STANDARD.into_iter().chain(huge) {
        let [requests, limits] =
            [&all_requests, &all_limits].map(|amounts| share(amount(amounts, resource), &allocatable[resource]));
        text.push_str(&format!("  {resource}\t{requests}\t{limits}\n"));
    }
    let is_extended = |name: &&str| !STANDARD.contains(name) && !name.starts_with("hugepages-") && *name != "pods";
    for resource in others().filter(is_extended) {
        let [requests, limits] = [&all_requests, &all_limits].map(|amounts| amount(amounts, resource));
        text.push_str(&format!("  {resource}\t{requests}\t{limits}\n"));
    }
    text
}

/// Summarizes the node-local ResourceSlices by pool.
fn devices(slices: &[Value]) -> String {
    let mut pools: BTreeMap<[&str; 2], (usize, usize)> = BTreeMap::new();
    for spec in slices.iter().map(|slice| &slice["spec"]) {
        let (slices, devices) =
            pools.entry([str_or_empty(&spec["driver"]), str_or_empty(&spec["pool"]["name"])]).or_default();
        *slices += 1;
        *devices += items(&spec["devices"]).count();
    }
    if pools.is_empty() {
        return String::new();
    }
    let mut text =
        "Node-Local ResourceSlices:\n  Driver\tPool\tSlices\tDevices\n  ------\t----\t------\t-------\n".to_owned();
    for ([driver, pool], (slices, devices)) in pools.iter().take(MAX_POOLS) {
        text.push_str(&format!("  {driver}\t{pool}\t{slices}\t{devices}\n"));
    }
    if pools.len() > MAX_POOLS {
        text.push_str(&format!("  ...and {} more pools\n", pools.len() - MAX_POOLS));
    }
    text
}

pub(super) async fn namespace(session: &Session, object: &Value) -> Result<String> {
    let name = object["metadata"]["name"].as_str();
    let mut text = format!(
        "{}{}Status:\t{}\n",
        head(object),
        labels_and_annotations(object),
        str_or_empty(&object["status"]["phase"])
    );
    text.push_str(&conditions(&object["status"], &["type", "status", "lastTransitionTime", "reason", "message"]));
    let quotas = session.list(&session.built_in_resource("resourcequotas")?.path(name), JSON).await?;
    text.push_str(if quotas.is_empty() { "\nNo resource quota.\n" } else { "\nResource Quotas\n" });
    for quota in &quotas {
        let (name, scopes) = (str_or_empty(&quota["metadata"]["name"]), limits::scopes(quota, "  ", "  "));
        text.push_str(&format!("  Name:\t{name}\n{scopes}  Resource\tUsed\tHard\n  --------\t---\t---\n"));
        text.push_str(&limits::used(quota, "  "));
    }
    let ranges = session.list(&session.built_in_resource("limitranges")?.path(name), JSON).await?;
    if ranges.is_empty() {
        return Ok(text + "\nNo LimitRange resource.\n");
    }
    Ok(format!("{text}\nResource Limits\n{}", limits::table(ranges.iter(), " ")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn requests_are_added_up_and_compared_with_the_node() {
        let container = |name: &str, cpu: &str, memory: &str| {
            let requests = json!({"cpu": cpu, "memory": memory, "example.com/toy": "1"});
            json!({"name": name, "resources": {"requests": requests}})
        };
        let containers = json!([container("a", "250m", "16Mi"), container("b", "250m", "16Mi")]);
        let spec = json!({"containers": containers, "initContainers": [container("i", "1", "8Mi")], "overhead": {"memory": "32Mi"}});
        let pod = json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec});
        let allocatable =
            json!({"cpu": "4", "memory": "128Mi", "pods": "110", "example.com/toy": "4", "hugepages-2Mi": "0"});
        let text = usage(&[pod.clone(), pod], &json!({"allocatable": allocatable}));
        for line in [
            "  n\tp\t\t1 (25%)\t0 (0%)\t64Mi (50%)\t0 (0%)\t<unknown>",
            "  cpu\t2 (50%)\t0 (0%)",
            "  memory\t128Mi (100%)\t0 (0%)",
            "  ephemeral-storage\t0 (0%)\t0 (0%)",
        ] {
            assert!(text.lines().any(|it| it == line), "{line}\n{text}");
        }
        assert!(text.ends_with("  hugepages-2Mi\t0 (0%)\t0 (0%)\n  example.com/toy\t4\t0\n"), "{text}");
    }

    #[test]
    fn devices_of_a_node_are_counted_by_pool() {
        let slice = |pool: &str, devices: usize| {
            let devices = vec![json!({}); devices];
            json!({"spec": {"driver": "gpu.example.com", "pool": {"name": pool}, "devices": devices}})
        };
        let text = devices(&[slice("a", 2), slice("a", 1), slice("b", 1)]);
        assert!(text.ends_with("-------\n  gpu.example.com\ta\t2\t3\n  gpu.example.com\tb\t1\t1\n"), "{text}");
        let many: Vec<Value> = (0..12).map(|pool| slice(&pool.to_string(), 1)).collect();
        assert!(devices(&many).ends_with("  ...and 2 more pools\n"));
        assert_eq!(devices(&[]), "");
    }
}
