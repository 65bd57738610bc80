//! Describes the containers of pods and pod templates.

use objects::quantity::Quantity;
use serde_json::Value;

use super::{items, plain_text, str_or_empty, time};

/// `status` is `None` for templates. `pod` resolves downward API variables.
pub(super) fn describe(container: &Value, status: Option<&Value>, pod: Option<&Value>) -> String {
    let mut text = String::new();
    if let Some(status) = status {
        text.push_str(&format!("    Container ID:\t{}\n", str_or_empty(&status["containerID"])));
    }
    text.push_str(&format!("    Image:\t{}\n", str_or_empty(&container["image"])));
    if let Some(status) = status {
        text.push_str(&format!("    Image ID:\t{}\n", str_or_empty(&status["imageID"])));
    }
    text.push_str(&ports(container));
    let profile = &container["securityContext"]["seccompProfile"];
    text.extend(profile["type"].as_str().map(|kind| format!("    SeccompProfile:\t{kind}\n")));
    text.extend(profile["localhostProfile"].as_str().map(|file| format!("      LocalhostProfile:\t{file}\n")));
    for (title, list) in [("Command", &container["command"]), ("Args", &container["args"])] {
        if items(list).next().is_some() {
            text.push_str(&format!("    {title}:\n"));
            items(list)
                .for_each(|part| text.push_str(&format!("      {}\n", str_or_empty(part).replace('\n', "\n      "))));
        }
    }
    if let Some(status) = status {
        text.push_str(&state("State", &status["state"]));
        if status["lastState"].as_object().is_some_and(|last| !last.is_empty()) {
            text.push_str(&state("Last State", &status["lastState"]));
        }
        let ready = if status["ready"] == true { "True" } else { "False" };
        text.push_str(&format!(
            "    Ready:\t{ready}\n    Restart Count:\t{}\n",
            status["restartCount"].as_i64().unwrap_or(0)
        ));
    }
    text.push_str(&resources(&container["resources"], "    "));
    for (title, kind) in [("Liveness", "livenessProbe"), ("Readiness", "readinessProbe"), ("Startup", "startupProbe")] {
        if container[kind].is_object() {
            text.push_str(&format!("    {title}:\t{}\n", probe(&container[kind])));
        }
    }
    text.push_str(&environment(container, pod));
    text + &mounts(container) + &devices(container)
}

/// Formats the limits and requests of a container or pod.
pub(super) fn resources(resources: &Value, indent: &str) -> String {
    let mut text = String::new();
    for (title, list) in [("Limits", &resources["limits"]), ("Requests", &resources["requests"])] {
        if let Some(list) = list.as_object().filter(|list| !list.is_empty()) {
            text.push_str(&format!("{indent}{title}:\n"));
            let line = |(name, amount): (&String, &Value)| format!("{indent}  {name}:\t{}\n", plain_text(amount));
            text.extend(list.iter().map(line));
        }
    }
    text
}

fn ports(container: &Value) -> String {
    let list = |field: &str| -> Vec<String> {
        let port = |port: &Value| {
            let name = port["name"].as_str().map(|name| format!(" ({name})")).unwrap_or_default();
            format!("{}/{}{name}", port[field].as_u64().unwrap_or(0), port["protocol"].as_str().unwrap_or("TCP"))
        };
        items(&container["ports"]).map(port).collect()
    };
    let (own, host) = (list("containerPort"), list("hostPort"));
    match own.len() {
        0 => "    Port:\t<none>\n    Host Port:\t<none>\n".to_owned(),
        1 => format!("    Port:\t{}\n    Host Port:\t{}\n", own[0], host[0]),
        _ => format!("    Ports:\t{}\n    Host Ports:\t{}\n", own.join(", "), host.join(", ")),
    }
}

fn state(title: &str, state: &Value) -> String {
    let optional = |name: &str, value: &Value| match str_or_empty(value) {
        "" => String::new(),
        value => format!("      {name}:\t{value}\n"),
    };
    if state["running"].is_object() {
        format!("    {title}:\tRunning\n      Started:\t{}\n", time(&state["running"]["startedAt"]))
    } else if state["terminated"].is_object() {
        let end = &state["terminated"];
        let signal = end["signal"].as_i64().filter(|signal| *signal > 0);
        let signal = signal.map(|signal| format!("      Signal:\t{signal}\n")).unwrap_or_default();
        format!(
            "    {title}:\tTerminated\n{}{}      Exit Code:\t{}\n{signal}      Started:\t{}\n      Finished:\t{}\n",
            optional("Reason", &end["reason"]),
            optional("Message", &end["message"]),
            end["exitCode"].as_i64().unwrap_or(0),
            time(&end["startedAt"]),
            time(&end["finishedAt"])
        )
    } else {
        format!("    {title}:\tWaiting\n{}", optional("Reason", &state["waiting"]["reason"]))
    }
}

fn probe(probe: &Value) -> String {
    let number = |field: &str, otherwise: i64| probe[field].as_i64().unwrap_or(otherwise);
    let what = if let Some(get) = probe["httpGet"].as_object() {
        let part = |name: &str| get.get(name).map(plain_text).unwrap_or_default();
        format!("http-get {}://{}:{}{}", part("scheme").to_lowercase(), part("host"), part("port"), part("path"))
    } else if probe["exec"].is_object() {
        let command: Vec<_> = items(&probe["exec"]["command"]).map(str_or_empty).collect();
        format!("exec [{}]", command.join(" "))
    } else if probe["tcpSocket"].is_object() {
        format!("tcp-socket {}:{}", str_or_empty(&probe["tcpSocket"]["host"]), plain_text(&probe["tcpSocket"]["port"]))
    } else {
        format!("grpc <pod>:{} {}", plain_text(&probe["grpc"]["port"]), str_or_empty(&probe["grpc"]["service"]))
    };
    format!(
        "{what} delay={}s timeout={}s period={}s successThreshold={} failureThreshold={}",
        number("initialDelaySeconds", 0),
        number("timeoutSeconds", 1),
        number("periodSeconds", 10),
        number("successThreshold", 1),
        number("failureThreshold", 3)
    )
}

fn environment(container: &Value, pod: Option<&Value>) -> String {
    let mut text = String::new();
    for source in items(&container["envFrom"]) {
        let (kind, about) = if source["secretRef"].is_object() {
            ("Secret", &source["secretRef"])
        } else {
            ("ConfigMap", &source["configMapRef"])
        };
        text.push_str(if text.is_empty() { "    Environment Variables from:\n" } else { "" });
        let prefix = source["prefix"].as_str().filter(|prefix| !prefix.is_empty());
        let prefix = prefix.map(|prefix| format!(" with prefix '{prefix}'")).unwrap_or_default();
        let optional = about["optional"] == true;
        text.push_str(&format!("      {}\t{kind}{prefix}\tOptional: {optional}\n", str_or_empty(&about["name"])));
    }
    if items(&container["env"]).next().is_none() {
        return text + "    Environment:\t<none>\n";
    }
    text.push_str("    Environment:\n");
    for variable in items(&container["env"]) {
        text.push_str(&format!("      {}:\t{}\n", str_or_empty(&variable["name"]), value(variable, container, pod)));
    }
    text
}

fn value(variable: &Value, container: &Value, pod: Option<&Value>) -> String {
    let from = &variable["valueFrom"];
    let key = |kind: &str| {
        let (key, name) = (str_or_empty(&from[kind]["key"]), str_or_empty(&from[kind]["name"]));
        (key, name, from[kind]["optional"] == true)
    };
    if from["fieldRef"].is_object() {
        let path = str_or_empty(&from["fieldRef"]["fieldPath"]);
        let known = pod.map(|pod| field(pod, path)).unwrap_or_default();
        format!("{known} ({}:{path})", from["fieldRef"]["apiVersion"].as_str().unwrap_or("v1"))
    } else if from["resourceFieldRef"].is_object() {
        format!(
            "{} ({})",
            amount(container, &from["resourceFieldRef"]),
            str_or_empty(&from["resourceFieldRef"]["resource"])
        )
    } else if from["secretKeyRef"].is_object() {
        let (key, name, optional) = key("secretKeyRef");
        format!("<set to the key '{key}' in secret '{name}'>\tOptional: {optional}")
    } else if from["configMapKeyRef"].is_object() {
        let (key, name, optional) = key("configMapKeyRef");
        format!("<set to the key '{key}' of config map '{name}'>\tOptional: {optional}")
    } else {
        str_or_empty(&variable["value"]).replace('\n', "\n      \t")
    }
}

/// Resolves a metadata field of the pod. For other fields, kubectl prints only the path.
fn field(pod: &Value, path: &str) -> String {
    let Some(name) = path.strip_prefix("metadata.") else { return String::new() };
    let key = name.strip_suffix("']").and_then(|name| name.split_once("['"));
    match key {
        Some((list, key)) => plain_text(&pod["metadata"][list][key]),
        None => match &pod["metadata"][name] {
            Value::Object(all) => {
                all.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>().join("\n      \t")
            }
            single => plain_text(single),
        },
    }
}

/// Resolves a `resourceFieldRef`: the container's quantity divided by the divisor, rounded up.
fn amount(container: &Value, wanted: &Value) -> String {
    let resource = str_or_empty(&wanted["resource"]);
    let (kind, name) = resource.split_once('.').unwrap_or_default();
    let read = |value: &Value| plain_text(value).parse::<Quantity>().ok().filter(|amount| !amount.is_zero());
    let Some(amount) = read(&container["resources"][kind][name]) else {
        return if kind == "limits" { "node allocatable".to_owned() } else { "0".to_owned() };
    };
    let unit = read(&wanted["divisor"]).map_or(1.0, Quantity::as_f64);
    format!("{:.0}", (amount.as_f64() / unit).ceil())
}

fn mounts(container: &Value) -> String {
    let mut mounts: Vec<_> = items(&container["volumeMounts"]).collect();
    mounts.sort_by_key(|mount| str_or_empty(&mount["mountPath"]));
    if mounts.is_empty() {
        return "    Mounts:\t<none>\n".to_owned();
    }
    let mut text = "    Mounts:\n".to_owned();
    for mount in mounts {
        let mut flags = if mount["readOnly"] == true { "ro".to_owned() } else { "rw".to_owned() };
        if let Some(path) = mount["subPath"].as_str().filter(|path| !path.is_empty()) {
            flags.push_str(&format!(",path=\"{path}\""));
        }
        text.push_str(&format!(
            "      {} from {} ({flags})\n",
            str_or_empty(&mount["mountPath"]),
            str_or_empty(&mount["name"])
        ));
    }
    text
}

/// Block devices.
fn devices(container: &Value) -> String {
    let mut lines: Vec<String> = items(&container["volumeDevices"])
        .map(|device| format!("      {} from {}\n", str_or_empty(&device["devicePath"]), str_or_empty(&device["name"])))
        .collect();
    lines.sort();
    if lines.is_empty() { String::new() } else { format!("    Devices:\n{}", lines.concat()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn killed_container_shows_signal_and_message() {
        let end = json!({"exitCode": 137, "signal": 9, "reason": "Error", "message": "one\ntwo"});
        let text = state("Last State", &json!({"terminated": end}));
        let expected = "    Last State:\tTerminated\n      Reason:\tError\n      Message:\tone\ntwo\n      Exit Code:\t137\n      Signal:\t9\n";
        assert!(text.starts_with(expected), "{text}");
        assert!(!state("State", &json!({"terminated": {"exitCode": 0}})).contains("Signal"));
    }

    #[test]
    fn resolves_environment_variable_sources() {
        let limits = json!({"limits": {"cpu": "1500m", "memory": "1Gi"}});
        let container = json!({"resources": limits});
        let pod = json!({"metadata": {"name": "p", "labels": {"app.io/x": "y"}}, "status": {"podIP": "10.0.0.1"}});
        let shown = |from: Value| value(&json!({"valueFrom": from}), &container, Some(&pod));
        let of_field = |path: &str| shown(json!({"fieldRef": {"fieldPath": path}}));
        assert_eq!(of_field("metadata.labels['app.io/x']"), "y (v1:metadata.labels['app.io/x'])");
        assert_eq!(of_field("status.podIP"), " (v1:status.podIP)");
        let of_resource =
            |resource: &str, unit: &str| shown(json!({"resourceFieldRef": {"resource": resource, "divisor": unit}}));
        assert_eq!(of_resource("limits.cpu", "0"), "2 (limits.cpu)");
        assert_eq!(of_resource("limits.memory", "1Mi"), "1024 (limits.memory)");
        assert_eq!(of_resource("requests.cpu", "1"), "0 (requests.cpu)");
    }
}
