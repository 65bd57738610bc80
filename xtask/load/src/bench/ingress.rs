//! Compares rk's Ingress proxy with nginx, HAProxy and Traefik, in alternating rounds with the same backend, clients
//! and machine.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use jiff::Timestamp;
use pki::{Ca, KeyCert, Leaf};
use serde_json::json;
use tokio_rustls::TlsConnector;

use super::api::namespace;
use super::http_load::{HOST, LoadRuntime, ProxyEndpoint, SIZE};
use super::latency::Latencies;
use super::load::{Clock, Load, Phase};
use super::polling::Poller;
use super::processes;
use super::proxies::{Peer, Ports, ProxyConfig};
use super::server::{RK, Server};
use super::subject::Subject;

/// The names of the phases without and with TLS.
pub(super) const PHASES: [&str; 2] = ["proxy, HTTP", "proxy, HTTPS"];
const CLIENTS: usize = 64;
const REQUESTS: usize = 30_000;
/// Each proxy's round with the median throughput is reported.
const TURNS: usize = 3;
const START: Duration = Duration::from_secs(30);
const NAMESPACE: &str = "ingress";

pub(super) struct Measured {
    pub(super) phases: Vec<Phase>,
    /// Each proxy's memory after its rounds, in KiB.
    pub(super) memory: Vec<(&'static str, u64)>,
    /// The memory of all of rk's processes before the Ingress exists, and after the load.
    pub(super) before_kib: u64,
    pub(super) after_kib: u64,
}

/// How proxies are reached.
struct ProxyClient {
    crew: LoadRuntime,
    address: IpAddr,
    tls: TlsConnector,
}

struct Proxy {
    server: Server,
    /// The name and endpoint of each phase.
    endpoints: [(&'static str, ProxyEndpoint); 2],
}

pub(super) async fn run(subject: &Subject) -> anyhow::Result<Measured> {
    let load = Load::for_subject(subject)?;
    load.server.wait_until_idle().await?;
    let before_kib = processes::memory(subject)?.total_kib();
    let folder = subject.folder().join("ingress");
    fs::create_dir(&folder).with_context(|| format!("cannot create {}", folder.display()))?;
    let (way, backend, own) = create_ingress(subject, &load).await?;
    let file = folder.join("own.pem");
    fs::write(&file, own.cert_pem + &own.key_pem).context("cannot write the certificate")?;
    let task = ProxyConfig { host: subject.host(), folder: &folder, certificate: &file, backend };
    let peers = [Peer::nginx(&task)?, Peer::haproxy(&task)?, Peer::traefik(&task)?];
    let endpoints = way.open(Ports { plain: 80, tls: 443 }).await.context("rk's proxy")?;
    let mut proxies = vec![Proxy { server: Server::new(RK, processes::proxy(subject)?), endpoints }];
    for peer in peers.iter().flatten() {
        let endpoints = way.open(peer.ports).await.with_context(|| peer.log())?;
        proxies.push(Proxy { server: peer.server(), endpoints });
    }
    let phases = in_turns(&way.crew, &proxies).await?;
    let memory = proxies.iter().map(|proxy| anyhow::Ok((proxy.server.name, proxy.server.memory_kib()?)));
    let after_kib = processes::memory(subject)?.total_kib();
    Ok(Measured { phases, memory: memory.collect::<anyhow::Result<_>>()?, before_kib, after_kib })
}

pub(super) fn cpu_microseconds_per_request(phase: &Phase) -> f64 {
    let requests = u32::try_from(phase.requests).unwrap_or(u32::MAX);

    phase.server_cpu_seconds * 1e6 / f64::from(requests)
}

/// An Ingress with its backend and clients, for the steps that measure a server that is in use.
pub(super) struct ServedIngress {
    client: ProxyClient,
    endpoints: [(&'static str, ProxyEndpoint); 2],
}

impl ServedIngress {
    pub(super) async fn create(subject: &Subject) -> anyhow::Result<Self> {
        let (client, ..) = create_ingress(subject, &Load::for_subject(subject)?).await?;
        let endpoints = client.open(Ports { plain: 80, tls: 443 }).await?;

        Ok(Self { client, endpoints })
    }

    /// Sends this many requests each over HTTP and HTTPS, on new connections.
    pub(super) async fn request(&self, requests: usize) -> anyhow::Result<()> {
        for (_, endpoint) in &self.endpoints {
            let clients = self.client.crew.connect_clients(endpoint, 8).await?;
            self.client.crew.ask(clients, requests).await?;
        }

        Ok(())
    }
}

/// Also returns the address of the Ingress's backend, and its certificate.
async fn create_ingress(subject: &Subject, load: &Load) -> anyhow::Result<(ProxyClient, SocketAddr, KeyCert)> {
    let (trusted, own) = certificate()?;
    let client = ProxyClient {
        crew: LoadRuntime::new().context("cannot start the threads of the load")?,
        address: subject.host().address.parse()?,
        tls: TlsConnector::from(Arc::new(client::tls::trusting(trusted.as_bytes(), None)?)),
    };
    let backend = client.crew.serve(client.address)?;
    publish(load, backend, &own).await?;
    Ok((client, backend, own))
}

/// Creates the CA that clients trust, and the proxies' certificate.
fn certificate() -> anyhow::Result<(String, KeyCert)> {
    let now = Timestamp::now();
    let ca = Ca::from_pem(&Ca::generate("bench", now)?)?;
    let names = vec![HOST.to_owned()];
    let own = Leaf::Server { common_name: HOST.to_owned(), dns_names: names, addresses: Vec::new() };
    Ok((ca.cert_pem().to_owned(), ca.issue(&own, now)?))
}

/// Creates an Ingress and a Service with a manual endpoint, because the backend is not a pod.
async fn publish(load: &Load, backend: SocketAddr, own: &KeyCert) -> anyhow::Result<()> {
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"name": "web"}, "type": "kubernetes.io/tls",
        "stringData": {"tls.crt": own.cert_pem, "tls.key": own.key_pem},
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"}, "spec": {"ports": [{"port": 80}]},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "web", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4", "ports": [{"port": backend.port()}], "endpoints": [{"addresses": [backend.ip()]}],
    });
    let service_port = json!({"service": {"name": "web", "port": {"number": 80}}});
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"name": "web", "annotations": {"nginx.ingress.kubernetes.io/ssl-redirect": "false"}},
        "spec": {
            "ingressClassName": "rk",
            "tls": [{"hosts": [HOST], "secretName": "web"}],
            "rules": [{"host": HOST, "http": {"paths": [{"path": "/", "pathType": "Prefix", "backend": service_port}]}}],
        },
    });
    let mut connection = load.connect().await?;
    connection.create("/api/v1/namespaces", &namespace(NAMESPACE)).await?;
    let core = format!("/api/v1/namespaces/{NAMESPACE}");
    connection.create(&format!("{core}/secrets"), &secret).await?;
    connection.create(&format!("{core}/services"), &service).await?;
    let slices = format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices");
    connection.create(&slices, &slice).await?;
    connection.create(&format!("/apis/networking.k8s.io/v1/namespaces/{NAMESPACE}/ingresses"), &ingress).await
}

impl ProxyClient {
    /// Returns a proxy's two endpoints once both serve requests.
    async fn open(&self, ports: Ports) -> anyhow::Result<[(&'static str, ProxyEndpoint); 2]> {
        let plain = ProxyEndpoint { address: SocketAddr::new(self.address, ports.plain), tls: None };
        let tls = ProxyEndpoint { address: SocketAddr::new(self.address, ports.tls), tls: Some(self.tls.clone()) };
        for door in [&plain, &tls] {
            let patience = Poller::new("a proxy's first answer", START);
            while let Err(error) = self.crew.connect_clients(door, 1).await {
                patience.pause().await.with_context(|| format!("{error:#}"))?;
            }
        }
        Ok([(PHASES[0], plain), (PHASES[1], tls)])
    }
}

async fn in_turns(crew: &LoadRuntime, proxies: &[Proxy]) -> anyhow::Result<Vec<Phase>> {
    let mut turns: BTreeMap<_, Vec<Phase>> = BTreeMap::new();
    for _ in 0..TURNS {
        for (number, proxy) in proxies.iter().enumerate() {
            for (what, door) in &proxy.endpoints {
                let phase = proxy.phase(crew, what, door).await?;
                turns.entry((*what, number)).or_default().push(phase);
            }
        }
    }
    Ok(turns.into_values().filter_map(median).collect())
}

fn median(mut phases: Vec<Phase>) -> Option<Phase> {
    phases.sort_by(|one, other| one.per_second.total_cmp(&other.per_second));
    let middle = phases.len() / 2;
    phases.into_iter().nth(middle)
}

impl Proxy {
    async fn phase(&self, crew: &LoadRuntime, what: &str, door: &ProxyEndpoint) -> anyhow::Result<Phase> {
        let visitors = crew.connect_clients(door, CLIENTS).await?;
        self.server.wait_until_idle().await?;
        let clock = Clock::start(&self.server)?;
        let latencies = crew.ask(visitors, REQUESTS).await.with_context(|| format!("{}: {what}", self.server.name))?;
        let latencies: Latencies = latencies.into_iter().collect();
        Ok(Phase { answer_bytes: Some(SIZE), ..clock.stop(&self.server, what, CLIENTS, &latencies)? })
    }
}
