//! Serves `healthCheckNodePort`, on which load balancers ask each node whether it has endpoints of a Service with
//! `externalTrafficPolicy: Local`. Each port has its own small HTTP server.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::ObjectKey;
use client::backoff::Backoff;
use http::{Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::json;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::ProxyStatus;
use super::translation::CommonInputs;
use crate::network::service_changes::ServiceSource;
use objects::endpoints::{SlicesByService, address, is_ready};

/// The timeout for reading a request, so that idle connections cannot lock out load balancers.
const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of concurrent connections per port.
const MAX_CONNECTIONS: usize = 512;
/// The back-off for binding a port that another process is using.
const BIND_BACKOFF_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// The health of one Service on this node.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ServiceHealth {
    namespace: String,
    name: String,
    endpoints: usize,
}

/// The health of each Service that has a health check port, by port.
fn health_by_port(
    services: &[Arc<Service>],
    slices: &[Arc<EndpointSlice>],
    node: &str,
) -> BTreeMap<u16, ServiceHealth> {
    let slices = SlicesByService::new(slices);
    let mut all = BTreeMap::new();
    for service in services {
        let Some(port) = port(service) else { continue };
        let endpoints = slices.for_service(service).iter().flat_map(|slice| slice.endpoints.iter().flatten());
        let local = endpoints.filter(|endpoint| endpoint.node_name.as_deref() == Some(node) && is_ready(endpoint));
        let mut addresses: Vec<IpAddr> = local.filter_map(address).collect();
        addresses.sort_unstable();
        addresses.dedup();
        // A pod may have an address in each family.
        let first = addresses.iter().filter(|ip| ip.is_ipv4()).count();
        let endpoints = first.max(addresses.len() - first);
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        let (namespace, name) = (text(&service.metadata.namespace), text(&service.metadata.name));
        all.entry(port).or_insert(ServiceHealth { namespace, name, endpoints });
    }
    all
}

fn port(service: &Service) -> Option<u16> {
    let spec = service.spec.as_ref()?;
    let local =
        spec.type_.as_deref() == Some("LoadBalancer") && spec.external_traffic_policy.as_deref() == Some("Local");
    spec.health_check_node_port.filter(|_| local).and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0)
}

/// The health check servers. Each stops when its entry is removed.
pub(super) struct HealthCheckServers {
    /// The port and health of each Service that has a health check port.
    services: BTreeMap<ObjectKey, (u16, ServiceHealth)>,
    all: BTreeMap<u16, (watch::Sender<ServiceHealth>, DropGuard)>,
    proxy_status: Arc<ProxyStatus>,
}

impl HealthCheckServers {
    pub(super) fn new(proxy_status: Arc<ProxyStatus>) -> HealthCheckServers {
        HealthCheckServers { services: BTreeMap::new(), all: BTreeMap::new(), proxy_status }
    }

    /// Updates the servers of the changed Services. New ones listen on `ip`.
    pub(super) fn update(
        &mut self,
        source: &impl ServiceSource,
        changed: &BTreeSet<ObjectKey>,
        inputs: &CommonInputs,
        ip: IpAddr,
    ) {
        let mut differs = false;
        for key in changed {
            let service = source.service(key).filter(|service| port(service).is_some() && inputs.serves(key));
            let new = service.and_then(|service| {
                health_by_port(&[service], &source.slices_of(key), &inputs.topology.node).pop_first()
            });
            differs |= self.services.remove(key) != new;
            self.services.extend(new.map(|new| (key.clone(), new)));
        }
        if differs {
            // If two Services have the same port, the first one wins.
            let mut desired = BTreeMap::new();
            for (port, health) in self.services.values() {
                desired.entry(*port).or_insert_with(|| health.clone());
            }
            self.set(desired, ip);
        }
    }

    fn set(&mut self, desired: BTreeMap<u16, ServiceHealth>, ip: IpAddr) {
        self.all.retain(|port, _| desired.contains_key(port));
        for (port, health) in desired {
            if let Some((sender, _)) = self.all.get(&port) {
                sender.send_if_modified(|known| std::mem::replace(known, health.clone()) != health);
                continue;
            }
            let (sender, responses) = watch::channel(health);
            let (stop, address) = (CancellationToken::new(), SocketAddr::new(ip, port));
            let (guard, proxy_status) = (stop.clone().drop_guard(), Arc::clone(&self.proxy_status));
            tokio::spawn(async move { stop.run_until_cancelled(listen(address, responses, proxy_status)).await });
            self.all.insert(port, (sender, guard));
        }
    }
}

async fn listen(address: SocketAddr, responses: watch::Receiver<ServiceHealth>, proxy_status: Arc<ProxyStatus>) {
    let (port, mut backoff, mut has_warned) =
        (address.port(), Backoff::new(BIND_BACKOFF_RANGE.0, BIND_BACKOFF_RANGE.1), false);
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) if !has_warned => {
                let ServiceHealth { namespace, name, .. } = responses.borrow().clone();
                tracing::warn!(namespace, service = name, port, %error, "cannot listen on the Service's healthCheckNodePort; load balancer health checks fail \
                     until the port is free");
                has_warned = true;
            }
            // There is no notification when the port becomes free.
            Err(_) => {}
        }
        tokio::time::sleep(backoff.next_delay()).await;
    };
    accept(listener, move |_| respond(&responses.borrow(), !proxy_status.is_late())).await;
}

/// Serves HTTP, with a response for each request path.
pub(super) async fn accept(
    listener: TcpListener,
    responses: impl Fn(&str) -> Response<Full<Bytes>> + Clone + Send + Sync + 'static,
) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(permit) = slots.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let responses = responses.clone();
                tokio::spawn(async move {
                    serve(stream, responses).await;
                    drop(permit);
                });
            }
            Err(error) => {
                tracing::debug!(%error, "cannot accept health check connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve(stream: TcpStream, responses: impl Fn(&str) -> Response<Full<Bytes>>) {
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let response = responses(request.uri().path());
        async move { Ok::<_, Infallible>(response) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADER_READ_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::trace!(%error, "health check connection failed");
    }
}

/// A node whose service table is out of date is unhealthy, whatever endpoints it has.
fn respond(health: &ServiceHealth, proxy_healthy: bool) -> Response<Full<Bytes>> {
    let ServiceHealth { namespace, name, endpoints } = health;
    let body = json!({
        "service": {"namespace": namespace, "name": name},
        "localEndpoints": endpoints,
        "serviceProxyHealthy": proxy_healthy,
    });
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() =
        if *endpoints > 0 && proxy_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, header::HeaderValue::from_static("nosniff"));
    headers.insert("x-load-balancing-endpoint-weight", header::HeaderValue::from(*endpoints));
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_healthy_for_a_service_while_it_has_a_ready_endpoint() {
        let service = |policy: &str| {
            let service = json!({"metadata": {"namespace": "n", "name": "web"}, "spec": {"type": "LoadBalancer",
                "externalTrafficPolicy": policy, "healthCheckNodePort": 30_100}});
            Arc::new(serde_json::from_value::<Service>(service).unwrap())
        };
        let slice = json!({"addressType": "IPv4", "metadata": {"namespace": "n", "name": "web-1",
            "labels": {"kubernetes.io/service-name": "web"}}, "endpoints": [
                {"addresses": ["10.42.0.2"], "nodeName": "a", "conditions": {"ready": true}},
                {"addresses": ["10.42.1.2"], "nodeName": "b", "conditions": {"ready": false}}]});
        let mut second = slice.clone();
        (second["addressType"], second["endpoints"][0]["addresses"]) = (json!("IPv6"), json!(["fd42::2"]));
        let slices = [slice, second].map(|one| Arc::new(serde_json::from_value::<EndpointSlice>(one).unwrap()));
        assert_eq!(
            health_by_port(&[service("Local")], &slices, "a")[&30_100].endpoints,
            1,
            "one pod, with two addresses"
        );
        let health = |node: &str, proxy_healthy| {
            respond(&health_by_port(&[service("Local")], &slices, node)[&30_100], proxy_healthy)
        };
        let status = |node: &str| health(node, true).status().as_u16();
        assert_eq!((status("a"), status("b"), status("c")), (200, 503, 503));
        assert_eq!(health("a", false).status(), StatusCode::SERVICE_UNAVAILABLE, "it may send clients anywhere");
        assert!(health_by_port(&[service("Cluster")], &slices, "a").is_empty());
    }
}
