//! Requests that are proxied to a node: logs, exec, attach and port-forward through the kubelet API, and the HTTP
//! proxies to nodes, pods and Services. Each is one HTTP/1.1 exchange on its own stream. If the backend switches
//! protocols, the two byte streams are spliced.

pub(crate) mod forward;
mod html;
pub(crate) mod target;
pub(crate) mod tls;

use std::{io, net::SocketAddr, time::Duration};

use http::{
    HeaderValue, Method, Response, StatusCode, Uri,
    header::{HOST, LOCATION, UPGRADE},
};
use k8s_openapi::api::core::v1::Pod;
use objects::status::{Status, quote};
use serde_json::Value;

use self::{forward::ProxyRequest, html::LinkPrefix};
use crate::{
    state::{request_scope::RequestScope, store},
    support::{body::Body, browser, dial::is_proxyable, encoded, path::proxy_path},
    verbs::{request_context::RequestContext, websocket},
};

const DIAL_TIMEOUT: Duration = Duration::from_secs(30);
/// The Retry-After value for a client that has too many streams to a node.
const RETRY_AFTER_SECONDS: u32 = 1;

/// Serves the pod subresources `log`, `exec`, `attach` and `portforward`.
pub(crate) async fn kubelet(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let kv = store::read(&call.api, &scope.store_key()).await?.ok_or_else(|| scope.not_found())?;
    let pod: Pod = serde_json::from_slice(&kv.value).map_err(Status::internal)?;
    let node = pod.spec.as_ref().and_then(|spec| spec.node_name.clone()).unwrap_or_default();
    let (verb, needs_container) = match scope.subresource {
        "log" => ("containerLogs", true),
        "exec" => ("exec", true),
        "attach" => ("attach", true),
        _ => ("portForward", false),
    };
    let mut path = format!("/{verb}/{}/{}", scope.namespace, scope.name);
    if needs_container {
        let container = target::container(&pod, call.query.text("container"), scope)?;
        path.push('/');
        path.push_str(&container);
    }
    if node.is_empty() {
        return match scope.subresource {
            // The pod is not scheduled, so it has no logs yet.
            "log" => Ok(crate::verbs::respond::text(StatusCode::OK, "")),
            _ => Err(Status::bad_request(format!("pod {} does not have a host assigned", scope.name))),
        };
    }
    let query = target::kubelet_query(&call.query, scope.subresource);
    let uri = if query.is_empty() { path } else { format!("{path}?{query}") };
    let method = if scope.subresource == "log" { Method::GET } else { call.method.clone() };
    let uri: Uri = uri.parse().map_err(Status::internal)?;
    let requested = if scope.subresource == "log" { websocket::take(call)? } else { None };
    let stream = dial(call, &node).await?;
    let response = ProxyRequest { method, uri, host: node, rewrite: None }.run(call, stream).await?;
    Ok(match requested {
        Some(requested) => requested.respond(call, response),
        None => response,
    })
}

async fn dial(call: &RequestContext, node: &str) -> Result<Box<dyn crate::support::dial::NodeStream>, Status> {
    with_dial_timeout(call.api.dialer.dial(node.to_owned(), call.user.clone())).await.map_err(|error| {
        tracing::debug!(node, %error, "cannot reach the node");
        if error.kind() == io::ErrorKind::QuotaExceeded {
            return Status::too_many_requests(error.to_string(), RETRY_AFTER_SECONDS);
        }
        Status::internal(format!("error dialing backend: node {node}: {error}"))
    })
}

/// Applies the dial timeout.
async fn with_dial_timeout<T>(dialing: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(DIAL_TIMEOUT, dialing).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

/// Serves the `proxy` subresource of a node, pod or Service.
pub(crate) async fn proxy(call: &mut RequestContext, scope: &RequestScope<'_>) -> Result<Response<Body>, Status> {
    let (base, rest) = proxy_path(call.uri.path());
    let query = call.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    if rest.is_empty() && matches!(call.method, Method::GET | Method::HEAD) && !call.headers().contains_key(UPGRADE) {
        // Relative links work only if the path ends with a slash.
        return moved(&format!("{base}/{query}"));
    }
    let uri: Uri = format!("/{}{query}", rest.trim_start_matches('/')).parse().map_err(Status::internal)?;
    let method = call.method.clone();
    let base = base.to_owned();
    let requested = call.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default().to_owned();
    let (scheme, name, _) = target::split_name(scope.name);
    let tls = match scheme {
        "" | "http" => false,
        "https" => true,
        _ => {
            let kind = &scope.resource.kind.singular;
            return Err(Status::bad_request(format!("invalid {kind} request {}", quote(scope.name))));
        }
    };
    if scope.resource.is("", "nodes") {
        let (host, stream) = (name.to_owned(), dial(call, name).await?);
        let rewrite = Some(LinkPrefix { path: base, hosts: vec![host.clone(), requested] });
        return ProxyRequest { method, uri, host, rewrite }.run(call, stream).await;
    }
    let (node, address) = if scope.resource.is("", "pods") {
        pod_address(call, scope).await?
    } else {
        target::service_address(call, scope).await?
    };
    if !is_proxyable(address.ip()) {
        return Err(Status::bad_request("address not allowed"));
    }
    let connect = async {
        let stream = call.api.dialer.dial_tcp(node, address).await?;
        if tls { tls::connect(stream, address).await } else { Ok(stream) }
    };
    let stream = with_dial_timeout(connect)
        .await
        .map_err(|error| Status::unavailable(format!("error trying to reach service: dial tcp {address}: {error}")))?;
    let host = address.to_string();
    let rewrite = Some(LinkPrefix { path: base, hosts: vec![host.clone(), requested] });
    let mut response = ProxyRequest { method, uri, host, rewrite }.run(call, stream).await?;
    browser::add_sandbox_policy(call.headers(), &mut response);
    Ok(response)
}

fn moved(to: &str) -> Result<Response<Body>, Status> {
    let mut response = Response::new(Body::Empty);
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().insert(LOCATION, HeaderValue::from_str(to).map_err(Status::internal)?);
    Ok(response)
}

async fn pod_address(call: &RequestContext, scope: &RequestScope<'_>) -> Result<(Option<String>, SocketAddr), Status> {
    let (_, name, port) = target::split_name(scope.name);
    let key = crate::support::keys::object("pods", scope.namespace, name);
    let kv = store::read(&call.api, &key).await?.ok_or_else(|| Status::not_found(scope.resource.qualified(), name))?;
    let object: Value = encoded::decode(&kv.value, kv.mod_revision)?;
    let pod: Pod = objects::decode::decode(object).map_err(Status::internal)?;
    let port = target::pod_port(&pod, port)?;
    let ip = pod.status.as_ref().and_then(|status| status.pod_ip.clone()).unwrap_or_default();
    let ip = ip.parse().map_err(|_| Status::bad_request("address not allowed"))?;
    Ok((pod.spec.and_then(|spec| spec.node_name), SocketAddr::new(ip, port)))
}
