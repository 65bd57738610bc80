//! Describers for pods and pod templates.

use serde_json::Value;

use super::{container, volumes};
use super::{
    controller, format_selector, head, items, labels_and_annotations, pairs, phase, plain_text, str_or_empty, time,
};

pub(super) fn describe(pod: &Value) -> String {
    let (meta, spec, status) = (&pod["metadata"], &pod["spec"], &pod["status"]);
    let mut text = head(pod);
    let mut add = |title: &str, value: &str| text.push_str(&format!("{title}:\t{value}\n"));
    if let Some(priority) = spec["priority"].as_i64() {
        add("Priority", &priority.to_string());
    }
    for (title, value) in
        [("Priority Class Name", &spec["priorityClassName"]), ("Runtime Class Name", &spec["runtimeClassName"])]
    {
        value.as_str().into_iter().for_each(|value| add(title, value));
    }
    spec["serviceAccountName"].as_str().into_iter().for_each(|account| add("Service Account", account));
    match spec["nodeName"].as_str() {
        Some(node) => add("Node", &format!("{node}/{}", str_or_empty(&status["hostIP"]))),
        None => add("Node", "<none>"),
    }
    if !status["startTime"].is_null() {
        add("Start Time", &time(&status["startTime"]));
    }
    text.push_str(&labels_and_annotations(pod));
    if meta["deletionTimestamp"].is_null() || matches!(str_or_empty(&status["phase"]), "Failed" | "Succeeded") {
        text.push_str(&format!("Status:\t{}\n", str_or_empty(&status["phase"])));
    } else {
        let grace = meta["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
        text.push_str(&format!("Status:\t{}\nTermination Grace Period:\t{grace}s\n", phase(pod)));
    }
    for (title, value) in [("Reason", &status["reason"]), ("Message", &status["message"])] {
        value.as_str().into_iter().for_each(|value| text.push_str(&format!("{title}:\t{value}\n")));
    }
    let profile = &spec["securityContext"]["seccompProfile"];
    for (title, value) in [("SeccompProfile", &profile["type"]), ("LocalhostProfile", &profile["localhostProfile"])] {
        text.extend(value.as_str().map(|value| format!("{title}:\t{value}\n")));
    }
    text.push_str(&format!("IP:\t{}\n", str_or_empty(&status["podIP"])));
    text.push_str(if items(&status["podIPs"]).next().is_some() { "IPs:\n" } else { "IPs:\t<none>\n" });
    items(&status["podIPs"]).for_each(|ip| text.push_str(&format!("  IP:\t{}\n", str_or_empty(&ip["ip"]))));
    text.push_str(&controller(pod));
    text.extend(status["nominatedNodeName"].as_str().map(|node| format!("NominatedNodeName:\t{node}\n")));
    if spec["resources"].is_object() {
        text.push_str(&format!("Resources:\n{}", container::resources(&spec["resources"], "  ")));
    }
    text.push_str(&containers(pod));
    text.push_str(&gates(pod));
    text.push_str(&conditions(status));
    text.push_str(&volumes::pod_volumes(spec, ""));
    text.push_str(&format!(
        "QoS Class:\t{}\n{}{}",
        str_or_empty(&status["qosClass"]),
        placement(spec, ""),
        spread(spec, "")
    ));
    text + &group(spec, "")
}

fn containers(pod: &Value) -> String {
    let mut text = String::new();
    for (title, list, statuses) in [
        ("Init Containers:", "initContainers", "initContainerStatuses"),
        ("Containers:", "containers", "containerStatuses"),
        ("Ephemeral Containers:", "ephemeralContainers", "ephemeralContainerStatuses"),
    ] {
        for (at, container) in items(&pod["spec"][list]).enumerate() {
            if at == 0 {
                text.push_str(&format!("{title}\n"));
            }
            let name = str_or_empty(&container["name"]);
            // The containers of an unscheduled pod have no status.
            let status = items(&pod["status"][statuses]).find(|status| status["name"] == name);
            text.push_str(&format!("  {name}:\n{}", container::describe(container, status, Some(pod))));
        }
    }
    text
}

/// Formats the pod's readiness gates.
fn gates(pod: &Value) -> String {
    let gate = |gate: &Value| {
        let kind = &gate["conditionType"];
        let state = items(&pod["status"]["conditions"]).find(|condition| condition["type"] == *kind);
        format!("  {} \t{} \n", str_or_empty(kind), state.map_or("<none>", |state| str_or_empty(&state["status"])))
    };
    let gates: String = items(&pod["spec"]["readinessGates"]).map(gate).collect();
    if gates.is_empty() { gates } else { format!("Readiness Gates:\n  Type\tStatus\n{gates}") }
}

fn conditions(status: &Value) -> String {
    let mut text = String::new();
    for condition in items(&status["conditions"]) {
        text.push_str(if text.is_empty() { "Conditions:\n  Type\tStatus\n" } else { "" });
        text.push_str(&format!("  {} \t{} \n", str_or_empty(&condition["type"]), str_or_empty(&condition["status"])));
    }
    text
}

/// The `Pod Template:` section of a workload.
pub(crate) fn template(template: &Value) -> String {
    let spec = &template["spec"];
    let mut text = format!("Pod Template:\n{}", pairs("  Labels:", &template["metadata"]["labels"], "="));
    if template["metadata"]["annotations"].is_object() {
        text.push_str(&pairs("  Annotations:", &template["metadata"]["annotations"], ": "));
    }
    if let Some(account) = spec["serviceAccountName"].as_str() {
        text.push_str(&format!("  Service Account:\t{account}\n"));
    }
    for (title, list) in [("Init Containers", "initContainers"), ("Containers", "containers")] {
        for (at, container) in items(&spec[list]).enumerate() {
            if at == 0 {
                text.push_str(&format!("  {title}:\n"));
            }
            text.push_str(&format!(
                "   {}:\n{}",
                str_or_empty(&container["name"]),
                container::describe(container, None, None)
            ));
        }
    }
    text.push_str(&volumes::pod_volumes(spec, "  "));
    text.push_str(&spread(spec, "  "));
    text.extend(spec["priorityClassName"].as_str().map(|class| format!("  Priority Class Name:\t{class}\n")));
    text + &placement(spec, "  ") + &group(spec, "  ")
}

/// Formats the pod's scheduling group.
fn group(spec: &Value, indent: &str) -> String {
    let name = spec["schedulingGroup"]["podGroupName"].as_str();
    name.map(|name| format!("{indent}SchedulingGroup:\n  PodGroupName:\t{name}\n")).unwrap_or_default()
}

fn placement(spec: &Value, indent: &str) -> String {
    let selectors = pairs(&format!("{indent}Node-Selectors:"), &spec["nodeSelector"], "=");
    let mut tolerations: Vec<&Value> = items(&spec["tolerations"]).collect();
    tolerations.sort_by_key(|toleration| str_or_empty(&toleration["key"]));
    let tolerations: Vec<String> = tolerations.into_iter().map(tolerated).collect();
    let tolerations = if tolerations.is_empty() { "<none>".to_owned() } else { tolerations.join("\n\t") };
    format!("{selectors}{indent}Tolerations:\t{tolerations}\n")
}

/// Formats the topology spread constraints.
fn spread(spec: &Value, indent: &str) -> String {
    let mut rules: Vec<&Value> = items(&spec["topologySpreadConstraints"]).collect();
    rules.sort_by_key(|rule| str_or_empty(&rule["topologyKey"]));
    let format_rule = |rule: &Value| {
        let selector = &rule["labelSelector"];
        let selector =
            if selector.is_null() { String::new() } else { format!(" for selector {}", format_selector(selector)) };
        let [key, otherwise] = ["topologyKey", "whenUnsatisfiable"].map(|field| str_or_empty(&rule[field]));
        format!("{key}:{otherwise} when max skew {} is exceeded{selector}", plain_text(&rule["maxSkew"]))
    };
    let rules: Vec<String> = rules.into_iter().map(format_rule).collect();
    if rules.is_empty() {
        return String::new();
    }
    format!("{indent}Topology Spread Constraints:\t{}\n", rules.join("\n\t"))
}

fn tolerated(toleration: &Value) -> String {
    let part = |field: &str, before: &str| match str_or_empty(&toleration[field]) {
        "" => String::new(),
        value => format!("{before}{value}"),
    };
    let exists = toleration["operator"] == "Exists" && str_or_empty(&toleration["value"]).is_empty();
    let seconds =
        toleration["tolerationSeconds"].as_i64().map(|seconds| format!(" for {seconds}s")).unwrap_or_default();
    let text = format!("{}{}{}", part("key", ""), part("value", "="), part("effect", ":"));
    let operator = if exists { " op=Exists" } else { "" };
    // A toleration that matches every taint has only the operator.
    format!("{text}{operator}{seconds}").trim_start().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pod_output_matches_upstream() {
        let pod = json!({
            "metadata": {"name": "a", "namespace": "n", "labels": {"app": "a"}, "ownerReferences": [{"kind": "ReplicaSet", "name": "r", "controller": true}]},
            "spec": {"nodeName": "server", "serviceAccountName": "default", "priority": 0, "schedulingGroup": {"podGroupName": "g"},
                "containers": [{"name": "c", "image": "i", "ports": [{"containerPort": 80, "protocol": "TCP"}],
                    "env": [{"name": "N", "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.name"}}}]}],
                "topologySpreadConstraints": [{"topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "maxSkew": 1}],
                "tolerations": [{"key": "k", "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300}, {"operator": "Exists"}]},
            "status": {"phase": "Pending", "hostIP": "10.0.0.1", "qosClass": "BestEffort",
                "containerStatuses": [{"name": "c", "ready": false, "restartCount": 2, "state": {"waiting": {"reason": "ImagePullBackOff"}}}]},
        });
        let text = describe(&pod);
        let flat = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        for line in [
            "Node: server/10.0.0.1",
            "Controlled By: ReplicaSet/r",
            "PodGroupName: g",
            "Port: 80/TCP",
            "State: Waiting",
            "Reason: ImagePullBackOff",
            "N: a (v1:metadata.name)",
            "Mounts: <none>",
            "Tolerations: op=Exists",
            "k:NoExecute op=Exists for 300s",
            "Topology Spread Constraints: zone:DoNotSchedule when max skew 1 is exceeded",
        ] {
            assert!(text.lines().any(|it| flat(it) == line), "{line}\n{text}");
        }
    }

    #[test]
    fn unscheduled_pod_shows_no_container_state() {
        let text = describe(&json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "i"}]},
            "status": {"phase": "Pending", "conditions": [{"type": "PodScheduled", "status": "False"}]}}));
        assert!(text.contains("  c:\n    Image:\ti\n    Port:\t<none>\n"), "{text}");
        assert!(!text.contains("State:") && !text.contains("Service Account"), "{text}");
        assert!(text.contains("Conditions:\n  Type\tStatus\n  PodScheduled \tFalse \n"), "{text}");
    }

    #[test]
    fn template_shows_placement_after_volumes() {
        let constraint = json!({"topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "maxSkew": 1});
        let spec =
            json!({"priorityClassName": "high", "nodeSelector": {"a": "b"}, "topologySpreadConstraints": [constraint]});
        let text = template(&json!({"spec": spec}));
        let end = "  Volumes:\t<none>\n  Topology Spread Constraints:\tzone:DoNotSchedule when max skew 1 is exceeded\n  \
                   Priority Class Name:\thigh\n  Node-Selectors:\ta=b\n  Tolerations:\t<none>\n";
        assert!(text.ends_with(end), "{text}");
    }
}
