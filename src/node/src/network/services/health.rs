//! `healthCheckNodePort`: load balancers ask every node whether it has endpoints of a Service that wants its clients'
//! addresses kept. One small HTTP server for each such port.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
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

use super::Upkeep;
use objects::endpoints::{Slices, address, is_ready};

/// For a question to come. Whoever comes by and says nothing must not keep load balancers from asking.
const IDLE: Duration = Duration::from_secs(5);
/// Connections at a time for one port.
const MOST: usize = 512;
/// Between attempts at a port that another program has.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));

/// What a port answers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Answer {
    namespace: String,
    name: String,
    endpoints: usize,
}

/// The ports of all services that have one, with what this node answers there.
pub(super) fn answers(services: &[Arc<Service>], slices: &[Arc<EndpointSlice>], node: &str) -> BTreeMap<u16, Answer> {
    let slices = Slices::new(slices);
    let mut all = BTreeMap::new();
    for service in services {
        let Some(port) = port(service) else { continue };
        let endpoints = slices.of(service).iter().flat_map(|slice| slice.endpoints.iter().flatten());
        let local = endpoints.filter(|endpoint| endpoint.node_name.as_deref() == Some(node) && is_ready(endpoint));
        let mut places: Vec<IpAddr> = local.filter_map(address).collect();
        places.sort_unstable();
        places.dedup();
        // A pod may have an address of each family.
        let first = places.iter().filter(|ip| ip.is_ipv4()).count();
        let endpoints = first.max(places.len() - first);
        let text = |field: &Option<String>| field.clone().unwrap_or_default();
        let (namespace, name) = (text(&service.metadata.namespace), text(&service.metadata.name));
        all.entry(port).or_insert(Answer { namespace, name, endpoints });
    }
    all
}

fn port(service: &Service) -> Option<u16> {
    let spec = service.spec.as_ref()?;
    let local =
        spec.type_.as_deref() == Some("LoadBalancer") && spec.external_traffic_policy.as_deref() == Some("Local");
    spec.health_check_node_port.filter(|_| local).and_then(|port| u16::try_from(port).ok()).filter(|port| *port != 0)
}

/// The servers, which end with their entries.
pub(super) struct Servers {
    all: BTreeMap<u16, (watch::Sender<Answer>, DropGuard)>,
    upkeep: Arc<Upkeep>,
}

impl Servers {
    pub(super) fn new(upkeep: Arc<Upkeep>) -> Servers {
        Servers { all: BTreeMap::new(), upkeep }
    }

    /// New ones listen at `ip`.
    pub(super) fn set(&mut self, wanted: BTreeMap<u16, Answer>, ip: IpAddr) {
        self.all.retain(|port, _| wanted.contains_key(port));
        for (port, answer) in wanted {
            if let Some((told, _)) = self.all.get(&port) {
                told.send_if_modified(|known| std::mem::replace(known, answer.clone()) != answer);
                continue;
            }
            let (told, answers) = watch::channel(answer);
            let (stop, address) = (CancellationToken::new(), SocketAddr::new(ip, port));
            let (guard, upkeep) = (stop.clone().drop_guard(), Arc::clone(&self.upkeep));
            tokio::spawn(async move { stop.run_until_cancelled(listen(address, answers, upkeep)).await });
            self.all.insert(port, (told, guard));
        }
    }
}

async fn listen(address: SocketAddr, answers: watch::Receiver<Answer>, upkeep: Arc<Upkeep>) {
    let (port, mut backoff, mut told) = (address.port(), Backoff::new(PAUSES.0, PAUSES.1), false);
    let listener = loop {
        match TcpListener::bind(address).await {
            Ok(listener) => break listener,
            Err(error) if !told => {
                let Answer { namespace, name, .. } = answers.borrow().clone();
                tracing::warn!(namespace, service = name, port, %error, "load balancers cannot ask for the service's health");
                told = true;
            }
            // Nobody tells when the port is free.
            Err(_) => {}
        }
        tokio::time::sleep(backoff.next_delay()).await;
    };
    accept(listener, move |_| respond(&answers.borrow(), !upkeep.is_late())).await;
}

/// Answers by the path that is asked for.
pub(super) async fn accept(
    listener: TcpListener,
    answers: impl Fn(&str) -> Response<Full<Bytes>> + Clone + Send + Sync + 'static,
) {
    let turns = Arc::new(Semaphore::new(MOST));
    while let Ok(turn) = turns.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((stream, _)) => {
                let answers = answers.clone();
                tokio::spawn(async move {
                    serve(stream, answers).await;
                    drop(turn);
                });
            }
            Err(error) => {
                tracing::debug!(%error, "no connection for a health check");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve(stream: TcpStream, answers: impl Fn(&str) -> Response<Full<Bytes>>) {
    let service = hyper::service::service_fn(move |request: Request<Incoming>| {
        let response = answers(request.uri().path());
        async move { Ok::<_, Infallible>(response) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .serve_connection(TokioIo::new(stream), service);
    if let Err(error) = connection.await {
        tracing::trace!(%error, "a health check broke off");
    }
}

/// A node that does not follow the changes of Services gets no new clients, whatever endpoints it has.
fn respond(answer: &Answer, follows: bool) -> Response<Full<Bytes>> {
    let Answer { namespace, name, endpoints } = answer;
    let body = json!({
        "service": {"namespace": namespace, "name": name},
        "localEndpoints": endpoints,
        "serviceProxyHealthy": follows,
    });
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() = if *endpoints > 0 && follows { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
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
        assert_eq!(answers(&[service("Local")], &slices, "a")[&30_100].endpoints, 1, "one pod, with two addresses");
        let answer = |node: &str, follows| respond(&answers(&[service("Local")], &slices, node)[&30_100], follows);
        let status = |node: &str| answer(node, true).status().as_u16();
        assert_eq!((status("a"), status("b"), status("c")), (200, 503, 503));
        assert_eq!(answer("a", false).status(), StatusCode::SERVICE_UNAVAILABLE, "it may send clients anywhere");
        assert!(answers(&[service("Cluster")], &slices, "a").is_empty());
    }
}
