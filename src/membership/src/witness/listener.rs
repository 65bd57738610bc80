//! A witness's only port. It accepts only the cluster's servers, and serves Raft requests and its certificate's status.

use super::enrollment::Enrollment;
use crate::join::certificates::{CertificateInfo, short_ca_hash};
use crate::join::client_certificate::certified_key;
use crate::members::certificates::CertificateList;
use crate::members::{CERTIFICATES_PATH, RAFT_PATH};
use anyhow::Context;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use pki::Identity;
use rustls::server::WebPkiClientVerifier;
use rustls::sign::SingleCertAndKey;
use rustls::{RootCertStore, ServerConfig};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use storage::{MAX_RPC_BYTES, PeerIdentity, Store};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::task::AbortHandle;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

/// A further connection ends the oldest handshake, so idle connections cannot lock out the servers.
const MAX_HANDSHAKES: usize = 64;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
const HTTP2: &[u8] = b"h2";

pub struct Listener {
    tls: TlsAcceptor,
    store: Store,
    /// The response to a request for the certificates.
    certificates: Bytes,
    /// Notified when a server requests new certificates.
    pub renewal_requested: Notify,
}

impl Listener {
    pub fn new(enrollment: &Enrollment, store: Store) -> anyhow::Result<Arc<Self>> {
        let trusted: Vec<_> = CertificateDer::pem_slice_iter(enrollment.ca_pem().as_bytes()).flatten().collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(trusted.iter().cloned());
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone()).build()?;
        let mut tls = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key(&enrollment.serving())?)));
        tls.alpn_protocols = vec![HTTP2.to_vec(), b"http/1.1".to_vec()];
        let issuer = trusted.iter().find(|ca| pki::leaf::is_signed_by(enrollment.cert_pem(), ca));
        let own = CertificateInfo {
            holder: format!("witness {}", enrollment.name),
            end: pki::leaf::validity(enrollment.cert_pem()).map(|(_, end)| end),
            authority: issuer.map(|ca| short_ca_hash(ca)),
        };
        let certificates = serde_json::to_vec(&CertificateList { authorities: Vec::new(), leaves: vec![own] })?.into();
        Ok(Arc::new(Self { tls: Arc::new(tls).into(), store, certificates, renewal_requested: Notify::new() }))
    }

    /// Serves until it is cancelled.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        let mut handshakes: VecDeque<AbortHandle> = VecDeque::new();
        loop {
            let tcp = match listener.accept().await {
                Ok((tcp, _)) => tcp,
                Err(error) => {
                    tracing::debug!(%error, "cannot accept a connection");
                    tokio::time::sleep(ACCEPT_RETRY).await;
                    continue;
                }
            };
            handshakes.retain(|handshake| !handshake.is_finished());
            if handshakes.len() >= MAX_HANDSHAKES {
                handshakes.pop_front().iter().for_each(AbortHandle::abort);
            }
            let this = self.clone();
            let handshake = tokio::spawn(async move {
                match this.authenticate(tcp).await {
                    Ok((stream, server)) => drop(tokio::spawn(this.serve_connection(stream, server))),
                    Err(error) => tracing::debug!(error = format!("{error:#}"), "rejected a connection"),
                }
            });
            handshakes.push_back(handshake.abort_handle());
        }
    }

    /// Completes the handshake and returns the server's name.
    async fn authenticate(&self, tcp: TcpStream) -> anyhow::Result<(TlsStream<TcpStream>, String)> {
        tcp.set_nodelay(true)?;
        crate::https::set_keepalive(&tcp)?;
        let stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.tls.accept(tcp)).await??;
        let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
        let identity = certificate.and_then(|certificate| Identity::of_certificate(certificate));
        let server = identity.as_ref().and_then(Identity::server_name).context("the client is not a server")?;
        Ok((stream, server.to_owned()))
    }

    async fn serve_connection(self: Arc<Self>, stream: TlsStream<TcpStream>, server: String) {
        let is_http2 = stream.get_ref().1.alpn_protocol() == Some(HTTP2);
        let service = service_fn(move |request| {
            let (this, peer) = (self.clone(), PeerIdentity { name: Some(server.clone()) });
            async move {
                let (status, body) = match this.respond(request, peer).await {
                    Ok(body) => (StatusCode::OK, body),
                    Err(status) => (status, Bytes::new()),
                };
                let mut response = Response::new(Full::new(body));
                *response.status_mut() = status;
                Ok::<_, Infallible>(response)
            }
        });
        let served = match is_http2 {
            true => http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service).await,
            false => http1::Builder::new().serve_connection(TokioIo::new(stream), service).await,
        };
        if let Err(error) = served {
            tracing::debug!(%error, "connection from a server closed");
        }
    }

    async fn respond(&self, request: Request<Incoming>, peer: PeerIdentity) -> Result<Bytes, StatusCode> {
        let (head, body) = request.into_parts();
        match (head.method, head.uri.path()) {
            (Method::POST, RAFT_PATH) => {
                let body = Limited::new(body, MAX_RPC_BYTES).collect().await;
                let (body, store) = (body.map_err(|_| StatusCode::PAYLOAD_TOO_LARGE)?.to_bytes(), self.store.clone());
                // The request runs to completion even if the sender disconnects.
                let handled = tokio::spawn(async move { store.handle(body, &peer).await }).await;
                handled.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
            }
            (Method::GET, CERTIFICATES_PATH) => Ok(self.certificates.clone()),
            (Method::POST, CERTIFICATES_PATH) => {
                self.renewal_requested.notify_one();
                Ok(Bytes::new())
            }
            _ => Err(StatusCode::NOT_FOUND),
        }
    }
}
