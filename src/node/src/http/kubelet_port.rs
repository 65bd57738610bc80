//! The kubelet's HTTPS port, for pods that scrape nodes. It listens only on the pods' gateway address. Traffic from the
//! cluster's pods and nodes to the node's own address is redirected there ([`crate::network::services::kubelet_port`]);
//! for everyone else the port is closed.
//!
//! Callers present a client certificate of the cluster or a bearer token, and need the same permissions as with
//! upstream's kubelet ([`authorization`]). `CONNECT` and volume transfers are reserved for the API server and are not
//! available here. The `rk` executable starts the port.

mod authorization;
mod certificate;

pub use crate::compat::in_http_kubelet_port::*;
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use client::format_error;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::{TokioIo, TokioTimer};
use net::Net;
use pki::Identity;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsAcceptor;

use self::authorization::{KubeletAuthorizer, RequestAttributes};
pub use self::certificate::ServingCertIssuer;
use self::certificate::ServingCertificate;
use super::responses::{self, Body};
use super::{Api, handle};
pub use crate::compat::port::*;
use crate::context::{Context, deref_to_base};
use crate::metrics::kubelet_metrics::KubeletMetrics;
use crate::network::ip_family::Family;
use crate::network::services::kubelet_port;
use crate::node_status::health::NodeHealth;

/// The maximum number of concurrent connections.
const MAX_CONNECTIONS: usize = 128;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// The idle timeout between requests. It is longer than common scrape intervals.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The handles that the kubelet port needs.
pub(crate) struct PortContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) health: watch::Sender<NodeHealth>,
    pub(crate) metrics: Arc<KubeletMetrics>,
}

deref_to_base!(PortContext);

struct KubeletPort {
    context: Arc<PortContext>,
    api: Arc<Api>,
    certificate: ServingCertificate,
    authorizer: KubeletAuthorizer,
}

/// Serves the port until the node stops. If the port is in use, the node continues without it.
pub(crate) fn spawn(context: &Arc<PortContext>, api: Arc<Api>, issuer: ServingCertIssuer) {
    if context.config.kubelet_port == 0 {
        return;
    }
    let port = Arc::new(KubeletPort {
        context: context.clone(),
        api,
        certificate: ServingCertificate::new(context, issuer),
        authorizer: KubeletAuthorizer::new(context.client.clone(), &context.config.name),
    });
    let stop = context.stop.clone();
    context.tasks.spawn(async move { stop.run_until_cancelled(listen(port)).await });
}

/// Listens on the gateway address of each IP family.
async fn listen(port: Arc<KubeletPort>) {
    let mut health = port.context.health.subscribe();
    if health.wait_for(|health| health.network_ready).await.is_err() {
        return;
    }
    let first = async {
        if let Some(listener) = bind(&port, port.context.net.gateway().map(IpAddr::V4)).await {
            accept(&port, listener).await;
        }
    };
    tokio::join!(first, listen_ipv6(&port));
}

/// Returns `None` if the port is in use.
async fn bind(port: &KubeletPort, gateway: Option<IpAddr>) -> Option<TcpListener> {
    let address = SocketAddr::from((gateway?, port.context.config.kubelet_port));
    let taken = |error: &io::Error| {
        tracing::warn!(%address, %error, "cannot listen on the kubelet port; pods cannot scrape this node's metrics");
    };
    TcpListener::bind(address).await.inspect_err(taken).ok()
}

/// Dual-stack may be enabled later, and the node's IPv6 pod CIDR may change.
async fn listen_ipv6(port: &Arc<KubeletPort>) {
    let mut here = port.context.dual_stack.subscribe();
    loop {
        let gateway = here.borrow_and_update().gateway();
        let serving = async {
            match bind(port, gateway.map(IpAddr::V6)).await {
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

async fn accept(port: &Arc<KubeletPort>, listener: TcpListener) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(permit) = slots.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((stream, from)) if port.is_cluster_address(from.ip()) => {
                let (port, stop) = (port.clone(), port.context.stop.clone());
                let tasks = port.context.tasks.clone();
                tasks.spawn(async move { stop.run_until_cancelled(serve(port, stream, permit)).await });
            }
            Ok((_, from)) => tracing::debug!(%from, "rejected connection to the kubelet port from outside the cluster"),
            Err(error) => {
                tracing::debug!(%error, "cannot accept connection on the kubelet port");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

async fn serve(port: Arc<KubeletPort>, stream: TcpStream, _permit: OwnedSemaphorePermit) {
    let accepted = async {
        let tls = port.certificate.tls().await.map_err(|error| format_error(&error))?;
        TlsAcceptor::from(tls).accept(stream).await.map_err(|error| error.to_string())
    };
    let stream = match tokio::time::timeout(HANDSHAKE_TIMEOUT, Box::pin(accepted)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return tracing::debug!(error, "TLS handshake failed on the kubelet port"),
        Err(_) => return,
    };
    let shown = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
    let client = shown.and_then(|certificate| Identity::of_certificate(certificate));
    let service = hyper::service::service_fn(move |request| {
        let (port, client) = (port.clone(), client.clone());
        async move { Ok::<_, Infallible>(port.authorize_and_handle(client, request).await) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .half_close(false)
        .timer(TokioTimer::new())
        .header_read_timeout(IDLE_TIMEOUT)
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    if let Err(error) = connection.await {
        tracing::debug!(%error, "connection on the kubelet port failed");
    }
}

impl KubeletPort {
    /// Whether the caller is a pod or a node of the cluster. Another host on the same network could also reach the
    /// gateway address.
    fn is_cluster_address(&self, ip: IpAddr) -> bool {
        let (context, nodes) = (&self.context, self.context.node.list());
        let config = context.net.config();
        match (ip, &config.second) {
            (IpAddr::V4(ip), _) => {
                let own = Ipv4Addr::from_ip(context.net.node_ip());
                kubelet_port::cluster_cidrs(&nodes, config.cluster_cidr, own).iter().any(|range| range.contains(&ip))
            }
            (IpAddr::V6(ip), Some(second)) => {
                let own = context.dual_stack.borrow().ip;
                kubelet_port::cluster_cidrs(&nodes, second.cluster_cidr, own).iter().any(|range| range.contains(&ip))
            }
            (IpAddr::V6(_), None) => false,
        }
    }

    async fn authorize_and_handle(&self, client: Option<Identity>, request: Request<Incoming>) -> Response<Body> {
        if request.method() == Method::CONNECT || super::volumes::is_transfer(&request) {
            return responses::text(StatusCode::METHOD_NOT_ALLOWED, "405: Method Not Allowed");
        }
        let attributes = RequestAttributes::from_request(&request);
        match self.authorizer.admit(client, attributes).await {
            Ok(()) => Box::pin(handle(&self.api, request)).await,
            Err(denial) => responses::text(denial.status(), denial),
        }
    }
}
