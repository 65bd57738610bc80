//! Resolves the target of a proxied request: container, port, endpoint and path.

use std::net::SocketAddr;

use k8s_openapi::api::core::v1::{Pod, Service};
use objects::status::{Qualified, Status, quote};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};

use crate::{
    state::{request_scope::RequestScope, service_resolver::endpoint, store},
    support::{keys, query::Query},
    verbs::request_context::RequestContext,
};

/// Returns the requested container, or the pod's only or default container.
pub(super) fn container(pod: &Pod, requested: Option<&str>, scope: &RequestScope<'_>) -> Result<String, Status> {
    let Some(spec) = &pod.spec else { return Err(Status::bad_request("the pod has no spec")) };
    let plain: Vec<&str> = spec.containers.iter().map(|c| c.name.as_str()).collect();
    let init: Vec<&str> = spec.init_containers.iter().flatten().map(|c| c.name.as_str()).collect();
    let ephemeral = spec.ephemeral_containers.iter().flatten().map(|c| c.name.as_str());
    if let Some(requested) = requested {
        if plain.iter().chain(&init).copied().chain(ephemeral).any(|name| name == requested) {
            return Ok(requested.to_owned());
        }
        return Err(Status::bad_request(format!("container {requested} is not valid for pod {}", scope.name)));
    }
    let annotations = pod.metadata.annotations.as_ref();
    if let Some(default) = annotations.and_then(|a| a.get("kubectl.kubernetes.io/default-container"))
        && plain.contains(&default.as_str())
    {
        return Ok(default.clone());
    }
    if let [only] = plain.as_slice() {
        return Ok((*only).to_owned());
    }
    let mut message =
        format!("a container name must be specified for pod {}, choose one of: [{}]", scope.name, plain.join(" "));
    if !init.is_empty() {
        message.push_str(&format!(" or one of the init containers: [{}]", init.join(" ")));
    }
    Err(Status::bad_request(message))
}

/// The query for the kubelet, which uses different names for the exec and attach streams.
pub(super) fn kubelet_query(query: &Query, subresource: &str) -> String {
    let mut out: Vec<(&str, String)> = Vec::new();
    match subresource {
        "log" => {
            let names =
                ["follow", "previous", "timestamps", "sinceSeconds", "sinceTime", "tailLines", "limitBytes", "stream"];
            for name in names {
                out.extend(query.text(name).map(|value| (name, value.to_owned())));
            }
        }
        "portforward" => out.extend(query.all("ports").map(|port| ("ports", port.to_owned()))),
        _ => {
            for (requested, there) in [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")] {
                if query.flag(requested) {
                    out.push((there, "1".into()));
                }
            }
            out.extend(query.all("command").map(|word| ("command", word.to_owned())));
        }
    }
    let encode = |text: &str| utf8_percent_encode(text, NON_ALPHANUMERIC).to_string();
    out.iter().map(|(name, value)| format!("{name}={}", encode(value))).collect::<Vec<_>>().join("&")
}

/// Splits `[scheme:]name[:port]`.
pub(super) fn split_name(text: &str) -> (&str, &str, &str) {
    let parts: Vec<&str> = text.split(':').collect();
    match parts.as_slice() {
        [scheme, name, port] => (scheme, name, port),
        [name, port] => ("", name, port),
        _ => ("", text, ""),
    }
}

/// Resolves the port of a pod proxy request: a number, a port name, or by default the pod's first port.
pub(super) fn pod_port(pod: &Pod, requested: &str) -> Result<u16, Status> {
    if let Ok(number) = requested.parse() {
        return Ok(number);
    }
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut ports = containers.flat_map(|container| container.ports.iter().flatten());
    let found =
        if requested.is_empty() { ports.next() } else { ports.find(|port| port.name.as_deref() == Some(requested)) };
    match found.and_then(|port| u16::try_from(port.container_port).ok()) {
        Some(port) => Ok(port),
        None if requested.is_empty() => Ok(80),
        None => Err(Status::bad_request(format!("no port named {} in the pod", quote(requested)))),
    }
}

/// A ready endpoint of a Service, and the node it is on.
pub(super) async fn service_address(
    call: &RequestContext,
    scope: &RequestScope<'_>,
) -> Result<(Option<String>, SocketAddr), Status> {
    let (_, name, requested) = split_name(scope.name);
    let key = keys::object("services", scope.namespace, name);
    let kv = store::read(&call.api, &key).await?;
    let kv = kv.ok_or_else(|| Status::not_found(Qualified::new("", "services"), name))?;
    let service: Service = serde_json::from_slice(&kv.value).map_err(Status::internal)?;
    let ports = service.spec.and_then(|spec| spec.ports).unwrap_or_default();
    let port = ports.iter().find(|port| match requested {
        "" => ports.len() == 1,
        _ => port.name.as_deref() == Some(requested) || port.port.to_string() == requested,
    });
    let none = || Status::unavailable(format!("no endpoints available for service {}", quote(scope.name)));
    let port = port.ok_or_else(none)?;
    endpoint(&call.api.watch_cache, (scope.namespace, name), port)?.ok_or_else(none)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn splits_names_and_paths() {
        assert_eq!(split_name("https:web:443"), ("https", "web", "443"));
        assert_eq!(split_name("web:http"), ("", "web", "http"));
    }

    #[test]
    fn exec_streams_are_renamed_for_the_kubelet() {
        let query = Query::parse(Some("stdin=true&stdout=true&stderr=false&tty=true&command=ls&command=-l%20x"));
        assert_eq!(kubelet_query(&query, "exec"), "input=1&output=1&tty=1&command=ls&command=%2Dl%20x");
        assert_eq!(kubelet_query(&Query::parse(Some("tailLines=5&container=c")), "log"), "tailLines=5");
        let ports = Query::parse(Some("ports=80&ports=81"));
        assert_eq!(kubelet_query(&ports, "portforward"), "ports=80&ports=81", "as the node's agent reads it");
    }
}
