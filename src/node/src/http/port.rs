//! The port that the node's status names, for pods that scrape nodes. It listens on the pods' gateway alone, and the node's
//! own address leads there for pods and nodes of the cluster ([`crate::network::services::own`]): to everybody else it is closed.
//!
//! Who calls shows a client certificate of the cluster or a bearer token, and needs the permissions that upstream's kubelet
//! asks for ([`gate`]). What the API server opens to itself (`CONNECT`) is not to be had here. Started by the executable.

mod certificate;
mod gate;

use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use client::chain;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use net::Net;
use pki::Identity;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsAcceptor;

pub use self::certificate::Authority;
use self::certificate::Certificate;
use self::gate::{Gate, Wanted};
use super::answer::{self, Body};
use super::{Api, handle};
pub use crate::compat::port::*;
use crate::context::{Context, deref_to_base};
use crate::metrics::deeds::Deeds;
use crate::network::family::Family;
use crate::network::services::own;
use crate::node_status::health::Health;

/// Connections at a time.
const MOST: usize = 128;
const HANDSHAKE: Duration = Duration::from_secs(10);
/// Between requests: longer than scrapers pause.
const IDLE: Duration = Duration::from_secs(90);

/// The handles that the kubelet port needs.
pub(crate) struct PortContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) health: watch::Sender<Health>,
    pub(crate) deeds: Arc<Deeds>,
}

deref_to_base!(PortContext);

struct Port {
    context: Arc<PortContext>,
    api: Arc<Api>,
    certificate: Certificate,
    gate: Gate,
}

/// Serves the port until the node stops. Where it is taken, the node goes on without.
pub(crate) fn spawn(context: &Arc<PortContext>, api: Arc<Api>, authority: Authority) {
    if context.config.kubelet_port == 0 {
        return;
    }
    let port = Arc::new(Port {
        context: context.clone(),
        api,
        certificate: Certificate::new(context, authority),
        gate: Gate::new(context.client.clone(), &context.config.name),
    });
    let stop = context.stop.clone();
    context.tasks.spawn(async move { stop.run_until_cancelled(listen(port)).await });
}

/// At the gateway of each address family.
async fn listen(port: Arc<Port>) {
    let mut health = port.context.health.subscribe();
    if health.wait_for(|health| health.network).await.is_err() {
        return;
    }
    let first = async {
        if let Some(listener) = bound(&port, port.context.net.gateway().map(IpAddr::V4)).await {
            accept(&port, listener).await;
        }
    };
    tokio::join!(first, listen_second(&port));
}

/// `None`: somebody has the port.
async fn bound(port: &Port, gateway: Option<IpAddr>) -> Option<TcpListener> {
    let address = SocketAddr::from((gateway?, port.context.config.kubelet_port));
    let taken = |error: &io::Error| {
        tracing::warn!(%address, %error, "the node's port is taken: pods cannot ask this node for its metrics");
    };
    TcpListener::bind(address).await.inspect_err(taken).ok()
}

/// A cluster's second family may come later, and the node's range be another one than before.
async fn listen_second(port: &Arc<Port>) {
    let mut here = port.context.second.subscribe();
    loop {
        let gateway = here.borrow_and_update().gateway();
        let serving = async {
            match bound(port, gateway.map(IpAddr::V6)).await {
                Some(listener) => accept(port, listener).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = serving => {}
            is_gone = async { here.wait_for(|here| here.gateway() != gateway).await.is_err() } => if is_gone { return },
        }
    }
}

async fn accept(port: &Arc<Port>, listener: TcpListener) {
    let turns = Arc::new(Semaphore::new(MOST));
    while let Ok(turn) = turns.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((stream, from)) if port.is_inside(from.ip()) => {
                let (port, stop) = (port.clone(), port.context.stop.clone());
                let tasks = port.context.tasks.clone();
                tasks.spawn(async move { stop.run_until_cancelled(serve(port, stream, turn)).await });
            }
            Ok((_, from)) => tracing::debug!(%from, "the node's port is for the cluster alone"),
            Err(error) => {
                tracing::debug!(%error, "no connection at the node's port");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve(port: Arc<Port>, stream: TcpStream, _turn: OwnedSemaphorePermit) {
    let accepted = async {
        let tls = port.certificate.tls().await.map_err(|error| chain(&error))?;
        TlsAcceptor::from(tls).accept(stream).await.map_err(|error| error.to_string())
    };
    let stream = match tokio::time::timeout(HANDSHAKE, Box::pin(accepted)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(error, "no TLS connection at the node's port"),
        Err(_) => return,
    };
    let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let client = shown.and_then(|certificate| Identity::of_certificate(certificate));
    let service = hyper::service::service_fn(move |request| {
        let (port, client) = (port.clone(), client.clone());
        async move { Ok::<_, Infallible>(port.answer(client, request).await) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .half_close(false)
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    if let Err(error) = connection.await {
        tracing::debug!(%error, "a connection at the node's port broke off");
    }
}

impl Port {
    /// Whether it is a pod or a node who calls. A neighbour of this host could find the gateway's address, too.
    fn is_inside(&self, ip: IpAddr) -> bool {
        let (context, nodes) = (&self.context, self.context.node.list());
        let config = context.net.config();
        match (ip, &config.second) {
            (IpAddr::V4(ip), _) => {
                let own = Ipv4Addr::from_ip(context.net.node_ip());
                own::inside(&nodes, config.cluster_cidr, own).iter().any(|range| range.contains(&ip))
            }
            (IpAddr::V6(ip), Some(second)) => {
                let own = context.second.borrow().ip;
                own::inside(&nodes, second.cluster_cidr, own).iter().any(|range| range.contains(&ip))
            }
            (IpAddr::V6(_), None) => false,
        }
    }

    async fn answer(&self, client: Option<Identity>, request: Request<Incoming>) -> Response<Body> {
        if request.method() == Method::CONNECT {
            return answer::text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
        }
        let wanted = Wanted::of(&request);
        match self.gate.admit(client, wanted).await {
            Ok(()) => Box::pin(handle(&self.api, request)).await,
            Err(refusal) => answer::text(refusal.status(), refusal),
        }
    }
}
