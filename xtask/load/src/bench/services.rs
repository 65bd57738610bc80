//! With thousands of Services, measures the time from an EndpointSlice change until connections reach the new endpoint.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use super::api::namespace;
use super::latency::Latencies;
use super::load::{Load, post};
use super::polling::Poller;
use super::subject::Subject;

pub(super) const SERVICES: usize = 5_000;
const CHANGES: usize = 20;
const CREATORS: usize = 16;
const NAMESPACE: &str = "services";
/// The timeout for programming the rules of all Services.
const ALL_SERVICES_TIMEOUT: Duration = Duration::from_secs(120);
const ONE_CHANGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout per attempt. Without a matching rule there is no response.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(100);

#[derive(Deserialize)]
struct Service {
    spec: Spec,
}

#[derive(Deserialize)]
struct Spec {
    #[serde(rename = "clusterIP")]
    cluster_ip: IpAddr,
}

pub(super) async fn run(subject: &Subject) -> anyhow::Result<Latencies> {
    let load = Load::for_subject(subject)?;
    let address: IpAddr = subject.host().address.parse()?;
    let endpoints = [listen(address, 0).await?, listen(address, 1).await?];
    let services = format!("/api/v1/namespaces/{NAMESPACE}/services");
    let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices");
    let mut connection = load.connect().await?;
    connection.create("/api/v1/namespaces", &namespace(NAMESPACE)).await?;
    let names = || (0..SERVICES).map(|number| format!("web-{number:04}"));
    let all = names().map(|name| post(&services, &service(&name))).collect();
    load.phase("create Service", CREATORS, all).await?;
    let all = names().map(|name| post(&slices, &slice(&name, endpoints[0]))).collect();
    load.phase("create EndpointSlice", CREATORS, all).await?;

    let name = names().nth(SERVICES / 2).context("there is no Service")?;
    let made = connection.send_ok(Method::GET, &format!("{services}/{name}"), None).await?;
    let cluster_ip = serde_json::from_slice::<Service>(&made).context("cannot read a Service")?.spec.cluster_ip;
    let service_address = SocketAddr::new(cluster_ip, 80);
    until(service_address, 0, ALL_SERVICES_TIMEOUT).await?;
    load.server.wait_until_idle().await?;
    let mut latencies = Latencies::default();
    for endpoint in [1_u8, 0].into_iter().cycle().take(CHANGES) {
        let changed = slice(&name, endpoints[usize::from(endpoint)]).to_string();
        let started = Instant::now();
        connection.send_ok(Method::PUT, &format!("{slices}/{name}"), Some(changed.into())).await?;
        until(service_address, endpoint, ONE_CHANGE_TIMEOUT).await?;
        latencies.add(started.elapsed());
    }
    Ok(latencies)
}

/// An endpoint that answers every connection with its number.
async fn listen(address: IpAddr, number: u8) -> anyhow::Result<SocketAddr> {
    let listener = TcpListener::bind((address, 0)).await.context("cannot listen")?;
    let at = listener.local_addr()?;
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            // Ignore errors from clients that have timed out.
            stream.write_all(&[number]).await.unwrap_or_default();
        }
    });
    Ok(at)
}

/// Waits until connections to a Service reach this endpoint.
async fn until(service_address: SocketAddr, endpoint: u8, limit: Duration) -> anyhow::Result<()> {
    let patience = Poller::precise("reaching a Service's endpoint", limit);
    while query_endpoint(service_address).await != Some(endpoint) {
        patience.pause().await?;
    }
    Ok(())
}

async fn query_endpoint(service_address: SocketAddr) -> Option<u8> {
    let asking = async { TcpStream::connect(service_address).await?.read_u8().await };
    tokio::time::timeout(ATTEMPT_TIMEOUT, asking).await.ok()?.ok()
}

fn service(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": {"ports": [{"port": 80}]}})
}

fn slice(name: &str, endpoint: SocketAddr) -> Value {
    json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": name, "labels": {"kubernetes.io/service-name": name}},
        "addressType": "IPv4", "ports": [{"port": endpoint.port()}], "endpoints": [{"addresses": [endpoint.ip()]}],
    })
}
