//! Generators for Services and Ingresses. They do no I/O.

use serde_json::{Value, json};

use super::{int_or_string, overridden, pairs};
use crate::cli::flags::Args;
use crate::error::{Result, local_error};
use crate::resource::session::Target;

pub(super) fn service(kind: &str, name: &str, args: &Args) -> Result<Value> {
    let mut ports = Vec::new();
    for text in args.listed("tcp") {
        let (port, target) = text.split_once(':').unwrap_or((text, text));
        let number: u16 = port.parse().map_err(|_| local_error(format!("invalid port: {text}")))?;
        let mut port = json!({"name": text.replace(':', "-"), "port": number, "protocol": "TCP", "targetPort": int_or_string(target)});
        if let Some(node) = args.number("node-port")?.filter(|port| *port > 0) {
            port["nodePort"] = node.into();
        }
        ports.push(port);
    }
    let kind = match kind {
        "nodeport" => "NodePort",
        "loadbalancer" => "LoadBalancer",
        "externalname" => "ExternalName",
        _ => "ClusterIP",
    };
    let mut spec = json!({"type": kind, "selector": {"app": name}});
    if ports.is_empty() && kind != "ExternalName" && args.text("clusterip") != Some("None") {
        return Err(local_error("at least one tcp port specifier must be provided"));
    }
    if !ports.is_empty() {
        spec["ports"] = ports.into();
    }
    if let Some(address) = args.text("clusterip") {
        spec["clusterIP"] = address.into();
    }
    if kind == "ExternalName" {
        spec["externalName"] =
            args.text("external-name").ok_or_else(|| local_error("--external-name is required"))?.into();
    }
    Ok(
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name, "labels": {"app": name}}, "spec": spec}),
    )
}

fn backend(text: &str) -> Result<Value> {
    let (name, port) = text.split_once(':').ok_or_else(|| local_error(format!("{text:?} must be SERVICE:PORT")))?;
    let port = match int_or_string(port) {
        Value::Number(number) => json!({"number": number}),
        name => json!({"name": name}),
    };
    Ok(json!({"service": {"name": name, "port": port}}))
}

pub(super) fn ingress(name: &str, args: &Args) -> Result<Value> {
    let (mut rules, mut tls) = (Vec::<Value>::new(), Vec::new());
    for text in args.all("rule") {
        let (rule, secret) =
            text.split_once(",tls").map_or((text, None), |(rule, secret)| (rule, Some(secret.trim_start_matches('='))));
        let wrong = || {
            local_error(format!(
                "rule {text} is invalid and should be in format host/path=svcname:svcport[,tls[=secret]]"
            ))
        };
        let (place, service) = rule.split_once('=').ok_or_else(wrong)?;
        let (host, path) = place.split_once('/').ok_or_else(wrong)?;
        let (path, kind) = path.strip_suffix('*').map_or((path, "Exact"), |path| (path, "Prefix"));
        let path = json!({"path": format!("/{path}"), "pathType": kind, "backend": backend(service)?});
        match rules.iter_mut().find(|rule| rule["host"].as_str().unwrap_or_default() == host) {
            Some(rule) => rule["http"]["paths"].as_array_mut().into_iter().for_each(|paths| paths.push(path.clone())),
            None if host.is_empty() => rules.push(json!({"http": {"paths": [path]}})),
            None => rules.push(json!({"host": host, "http": {"paths": [path]}})),
        }
        if let Some(secret) = secret {
            let mut entry = if host.is_empty() { json!({}) } else { json!({"hosts": [host]}) };
            if !secret.is_empty() {
                entry["secretName"] = secret.into();
            }
            tls.push(entry);
        }
    }
    let mut spec = json!({});
    for (field, list) in [("rules", rules), ("tls", tls)] {
        if !list.is_empty() {
            spec[field] = list.into();
        }
    }
    if let Some(class) = args.text("class") {
        spec["ingressClassName"] = class.into();
    }
    if let Some(service) = args.text("default-backend") {
        spec["defaultBackend"] = backend(service)?;
    }
    if spec["rules"].is_null() && spec["defaultBackend"].is_null() {
        return Err(local_error(
            "not enough information provided: every ingress has to either specify a default-backend (which catches all traffic) or a list of rules (which catch specific paths)",
        ));
    }
    if let Some(members) = spec.as_object_mut() {
        members.retain(|_, value| !value.is_null());
    }
    let mut meta = json!({"name": name});
    if args.has("annotation") {
        meta["annotations"] = pairs(&args.all("annotation"))?;
    }
    Ok(json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": meta, "spec": spec}))
}

/// Service names are DNS labels.
const MAX_NAME_LENGTH: usize = 63;

/// The error for exposing an object without a selector.
fn no_selector_error(kind: &str) -> String {
    let why = match kind {
        "Pod" => "the pod has no labels and cannot be exposed".to_owned(),
        "Service" => "the service has no pod selector set".to_owned(),
        kind => format!("invalid {}: no selectors, therefore cannot be exposed", kind.to_lowercase()),
    };
    format!("couldn't retrieve selectors via --selector flag or introspection: {why}")
}

/// The number and protocol of each port of a Service, or of an object's containers.
fn ports_of<'o>(kind: &str, object: &'o Value) -> Vec<(&'o Value, &'o Value)> {
    let all = |list: &'o Value| list.as_array().into_iter().flatten();
    if kind == "Service" {
        return all(&object["spec"]["ports"]).map(|port| (&port["port"], &port["protocol"])).collect();
    }
    let containers = object.pointer(&format!("{}/spec/containers", crate::commands::patching::template_path(kind)));
    let ports = containers.into_iter().flat_map(all).flat_map(|container| all(&container["ports"]));
    ports.map(|port| (&port["containerPort"], &port["protocol"])).collect()
}

/// Generates the Service that exposes an object.
pub(super) fn exposed(target: &Target, object: &Value, args: &Args) -> Result<Value> {
    const EXPOSED: [&str; 7] =
        ["Pod", "Service", "Deployment", "ReplicaSet", "ReplicationController", "StatefulSet", "DaemonSet"];
    let kind = target.resource.kind.as_str();
    if !EXPOSED.contains(&kind) {
        return Err(local_error(format!("cannot expose a {kind}")));
    }
    let selector = match (args.text("selector"), kind) {
        (Some(selector), _) => pairs(&selector.split(',').collect::<Vec<_>>())?,
        (None, "Pod") => object["metadata"]["labels"].clone(),
        (None, "Service" | "ReplicationController") => object["spec"]["selector"].clone(),
        _ => object["spec"]["selector"]["matchLabels"].clone(),
    };
    if selector.as_object().is_none_or(serde_json::Map::is_empty) {
        return Err(local_error(no_selector_error(kind)));
    }
    let protocol = args.text("protocol").unwrap_or("TCP");
    let target_port = args.text("target-port").map(int_or_string);
    let ports: Vec<Value> = if let Some(port) = args.number("port")? {
        vec![json!({"port": port, "protocol": protocol, "targetPort": target_port.unwrap_or(port.into())})]
    } else {
        let ports = ports_of(kind, object);
        let several = ports.len() > 1;
        let port = |(at, (number, own)): (usize, &(&Value, &Value))| {
            let target_port = target_port.as_ref().unwrap_or(number);
            let mut made =
                json!({"port": number, "protocol": own.as_str().unwrap_or(protocol), "targetPort": target_port});
            if several {
                made["name"] = format!("port-{}", at + 1).into();
            }
            made
        };
        ports.iter().enumerate().map(port).collect()
    };
    if ports.is_empty() {
        return Err(local_error("couldn't find port via --port flag or introspection"));
    }
    let mut spec = json!({"selector": selector, "ports": ports});
    for (field, flag) in [
        ("type", "type"),
        ("clusterIP", "cluster-ip"),
        ("sessionAffinity", "session-affinity"),
        ("loadBalancerIP", "load-balancer-ip"),
    ] {
        if let Some(value) = args.text(flag) {
            spec[field] = value.into();
        }
    }
    if let Some(address) = args.text("external-ip") {
        spec["externalIPs"] = json!([address]);
    }
    let own: String = target.name.chars().take(MAX_NAME_LENGTH).collect();
    let mut meta = json!({"name": args.text("name").unwrap_or(&own)});
    if args.has("labels") {
        meta["labels"] = pairs(&args.listed("labels"))?;
    } else if object["metadata"]["labels"].is_object() {
        meta["labels"] = object["metadata"]["labels"].clone();
    }
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": meta, "spec": spec});
    // With `run --expose`, the overrides apply to the pod.
    if args.on("expose") { Ok(service) } else { overridden(service, args) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    fn args(verb: &str, line: &str) -> Args {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        flags::parse(&verbs::flags_of(verb), &words).unwrap()
    }

    #[test]
    fn rules_become_hosts_and_paths() {
        let made =
            ingress("i", &args("create ingress", "i --rule=foo.com/bar*=svc:80 --rule=foo.com/=web:http,tls=cert"))
                .unwrap();
        let rules = &made["spec"]["rules"];
        assert_eq!(rules.as_array().unwrap().len(), 1);
        assert_eq!(rules[0]["http"]["paths"][0]["pathType"], "Prefix");
        assert_eq!(rules[0]["http"]["paths"][1]["backend"]["service"]["port"], json!({"name": "http"}));
        assert_eq!(made["spec"]["tls"], json!([{"hosts": ["foo.com"], "secretName": "cert"}]));
        assert!(ingress("i", &args("create ingress", "i")).is_err());
    }

    #[test]
    fn service_selects_pods_by_app_label() {
        let made = service("nodeport", "np", &args("create service nodeport", "np --tcp=80:8080")).unwrap();
        assert_eq!(
            made["spec"]["ports"],
            json!([{"name": "80-8080", "port": 80, "protocol": "TCP", "targetPort": 8080}])
        );
        assert_eq!((&made["spec"]["type"], &made["spec"]["selector"]["app"]), (&json!("NodePort"), &json!("np")));
        assert!(service("clusterip", "np", &args("create service clusterip", "np")).is_err());
    }

    #[test]
    fn expose_copies_selector_and_ports() {
        let kinds = crate::resource::resources::built_in();
        let resource = crate::resource::resources::find(&kinds, "deployments").unwrap().clone();
        let target = Target { resource, namespace: "n".into(), name: "web".into() };
        let pods = json!({"spec": {"containers": [{"ports": [{"containerPort": 8080}]}]}});
        let object = json!({"metadata": {}, "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": pods}});
        let made = exposed(&target, &object, &args("expose", "deploy web")).unwrap();
        assert_eq!(
            made["spec"],
            json!({"selector": {"app": "web"}, "ports": [{"port": 8080, "protocol": "TCP", "targetPort": 8080}]})
        );
        let none = json!({"spec": {"selector": {}, "template": pods}});
        let error = exposed(&target, &none, &args("expose", "deploy web")).unwrap_err().to_string();
        assert!(error.ends_with("invalid deployment: no selectors, therefore cannot be exposed"), "{error}");
    }

    #[test]
    fn exposing_a_service_keeps_ports_and_truncates_name() {
        let kinds = crate::resource::resources::built_in();
        let target = |kind: &str| {
            let resource = crate::resource::resources::find(&kinds, kind).unwrap().clone();
            Target { resource, namespace: "n".into(), name: "n".repeat(70) }
        };
        let spec = json!({"selector": {"a": "b"}, "ports": [{"port": 53, "protocol": "UDP", "targetPort": 5353}]});
        let made = exposed(&target("services"), &json!({"spec": spec}), &args("expose", "svc web")).unwrap();
        assert_eq!(made["spec"]["ports"], json!([{"port": 53, "protocol": "UDP", "targetPort": 53}]));
        assert_eq!(made["metadata"]["name"], "n".repeat(63));
        let error = exposed(&target("nodes"), &json!({}), &args("expose", "node a")).unwrap_err().to_string();
        assert_eq!(error, "error: cannot expose a Node");
    }
}
