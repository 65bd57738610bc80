//! rk's own endpoints under `/rk/v1/` on the API port: the CA certificate, agent and server joins, tunnels, and
//! server-to-server requests. Each endpoint does its own authorization, and none counts against the API server's
//! request limits.

use super::admin_policy_server::AdminPolicyServer;
use super::dialer::KubeletDialer;
use super::pod_index_server::PodIndexServer;
use super::registered_nodes::RegisteredNodes;
use super::registry_mirror::{MirrorRequest, RegistryMirror};
use apiserver::{Body, ExtraRoute, RequestBody, SERVERS, User};
use backup::snapshot::{Snapshotter, save_api};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Limited};
use hyper_util::rt::TokioIo;
use ingress::controller::IngressServer;
use ingress::table_delta::PATH as INGRESS_PATH;
use membership::join::server::JoinService;
use membership::join::{CA_PATH, JOIN_PATH, NODES_PATH};
use membership::members::data_formats;
use membership::members::join_api::{self, MembershipApi};
use membership::members::{CERTIFICATES_PATH, ENCRYPTION_PATH, MEMBERS_PATH, RAFT_PATH, SERVER_JOIN_PATH, TOKENS_PATH};
use membership::tunnel::server::Tunnels;
use membership::{tunnel, witness};
use node::network::policies::admin_policy_stream::PATH as POLICIES_PATH;
use node::network::policies::pod_index::PATH as PODS_PATH;
use objects::nodes::uplink::{METERED_HEADER, Uplink};
use pki::leaf::SERVER_USER;
use runtime::images::PEERS_PATH;
use serde::Serialize;
use std::sync::Arc;
use std::time::Duration;
use storage::{MAX_RPC_BYTES, PeerIdentity};
use tokio::sync::Semaphore;

pub(crate) const PREFIX: &str = "/rk/v1/";
const MAX_JOIN_BYTES: usize = 64 * 1024;
/// Bounds how long an unauthenticated client can hold a connection while sending a body.
const BODY_TIMEOUT: Duration = Duration::from_secs(20);
/// Longer, because a Raft request may carry a snapshot chunk over a slow link.
const RAFT_BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Further joins get 503. Each join costs a datastore round trip.
const MAX_CONCURRENT_JOINS: usize = 64;
pub(super) const ADMINISTRATORS: &str = "system:masters";

#[derive(Clone)]
pub(crate) struct Routes {
    joins: JoinService,
    tunnels: Tunnels,
    membership: MembershipApi,
    snapshots: Snapshotter,
    joining: Arc<Semaphore>,
    registered: RegisteredNodes,
    sharing: RegistryMirror,
    pod_index: PodIndexServer,
    ingresses: IngressServer,
    policies: AdminPolicyServer,
}

impl ExtraRoute for Routes {
    fn handle(&self, request: Request<RequestBody>, user: Arc<User>) -> BoxFuture<'static, Response<Body>> {
        let routes = self.clone();
        Box::pin(async move {
            let place = (request.method().clone(), request.uri().path().to_owned());
            match (&place.0, place.1.as_str()) {
                (&Method::GET, CA_PATH) => {
                    // The certificate whose hash is in join tokens. Later CAs are cross-signed by it.
                    text(StatusCode::OK, "application/x-pem-file", pki::leaf::pem(routes.joins.ca.cert_der()))
                }
                (&Method::POST, JOIN_PATH) => routes.join(request, &user).await,
                (&Method::GET, tunnel::PATH) => routes.tunnel(request, &user),
                (&Method::POST, save_api::PATH) => routes.snapshot(request, &user).await,
                (&Method::POST, RAFT_PATH) => routes.raft(request, &user).await,
                (&Method::POST, SERVER_JOIN_PATH) => routes.join_server(request, &user).await,
                (&Method::POST, MEMBERS_PATH) => routes.register_member(request, &user).await,
                (&Method::POST, witness::PATH) => routes.join_witness(request, &user).await,
                // Servers check that their peers support witnesses.
                (&Method::GET, witness::PATH) if server_name(&user).is_some() => membership_response(Ok(())),
                (&Method::GET, data_formats::PATH) if server_name(&user).is_some() => {
                    membership_response(Ok(data_formats::offered()))
                }
                (&Method::POST, TOKENS_PATH) => routes.tokens(request, &user).await,
                (&Method::GET | &Method::HEAD, path) if path.starts_with(PEERS_PATH) => {
                    let wanted = MirrorRequest::from_request(&request, &user);
                    routes.images(wanted).await
                }
                (&Method::GET, PODS_PATH) => {
                    routes.node_stream(&user, "pods with `kubectl get pods -A`", |_| routes.pod_index.stream()).await
                }
                (&Method::GET, INGRESS_PATH) => {
                    let instead = "Ingresses with `kubectl get ingress -A`";
                    routes.node_stream(&user, instead, |node| routes.ingresses.stream(node)).await
                }
                (&Method::GET, POLICIES_PATH) => {
                    let instead = "the policies with `kubectl get clusternetworkpolicies`";
                    routes.node_stream(&user, instead, |_| routes.policies.stream()).await
                }
                (_, CERTIFICATES_PATH) => routes.certificates(request, &user).await,
                (_, ENCRYPTION_PATH) => routes.encryption(request, &user).await,
                (method, path) if path.starts_with(NODES_PATH) => routes.nodes(method, path, &user).await,
                (method, path) if path.starts_with(MEMBERS_PATH) => {
                    routes.members(method, path, request.uri().query(), &user).await
                }
                _ => status_response(StatusCode::NOT_FOUND, "no such path"),
            }
        })
    }
}

impl Routes {
    pub(crate) fn new(
        joins: JoinService,
        dialer: KubeletDialer,
        membership: MembershipApi,
        snapshots: Snapshotter,
        pod_index: PodIndexServer,
        ingresses: IngressServer,
        policies: AdminPolicyServer,
    ) -> Self {
        let registered = RegisteredNodes::new(pod_index.informers().clone());
        let (tunnels, sharing) = (dialer.tunnels().clone(), RegistryMirror::new(dialer, registered.clone()));
        Self {
            registered,
            sharing,
            pod_index,
            ingresses,
            policies,
            joins,
            tunnels,
            membership,
            snapshots,
            joining: Arc::new(Semaphore::new(MAX_CONCURRENT_JOINS)),
        }
    }

    async fn images(&self, wanted: Option<MirrorRequest>) -> Response<Body> {
        let Some(wanted) = wanted else {
            return status_response(
                StatusCode::FORBIDDEN,
                "only the cluster's nodes may fetch images from other nodes",
            );
        };
        if self.registered.authorize(wanted.requester()).await.is_none() {
            return not_registered(wanted.requester());
        }
        let found = self.sharing.fetch(&wanted).await;
        found.unwrap_or_else(|| status_response(StatusCode::NOT_FOUND, "no other node provides this image"))
    }

    /// Streams data to a registered node until its Node is deleted. Other users are told to list `instead`.
    async fn node_stream<S>(&self, user: &User, instead: &str, open: impl FnOnce(&str) -> S) -> Response<Body>
    where
        S: Stream<Item = Bytes> + Send + 'static,
    {
        let Some(node) = user.node_name() else {
            let message = format!("only the cluster's nodes may use this path: list {instead}");
            return status_response(StatusCode::FORBIDDEN, &message);
        };
        match self.registered.authorize(node).await {
            Some(deleted) => Response::new(Body::stream(open(node).take_until(deleted).map(Ok))),
            None => not_registered(node),
        }
    }

    async fn join(&self, request: Request<RequestBody>, user: &User) -> Response<Body> {
        let (head, body) = request.into_parts();
        let Some(body) = read_small_body(body).await else { return too_large() };
        let authorization = head.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let Ok(_permit) = self.joining.try_acquire() else { return busy() };
        join_response(self.joins.join_as(authorization, user, &body).await)
    }

    /// Lists, excludes and admits nodes.
    async fn nodes(&self, method: &Method, path: &str, user: &User) -> Response<Body> {
        if !user.in_group(ADMINISTRATORS) {
            return status_response(StatusCode::FORBIDDEN, "this request requires an administrator's certificate");
        }
        match (method, path.trim_start_matches(NODES_PATH).trim_matches('/')) {
            (&Method::GET, "") => join_response(self.joins.excluded().await),
            (&Method::DELETE, node) if !node.is_empty() => join_response(self.joins.exclude(node).await),
            (&Method::POST, node) if !node.is_empty() => join_response(self.joins.admit(node).await),
            _ => status_response(StatusCode::NOT_FOUND, "no such path"),
        }
    }

    async fn snapshot(&self, request: Request<RequestBody>, user: &User) -> Response<Body> {
        let Some(body) = read_small_body(request.into_body()).await else { return too_large() };
        match save_api::handle(&self.snapshots, &user.groups, &body).await {
            Ok(json) => text(StatusCode::OK, "application/json", json),
            Err(refusal) => status_response(refusal.status(), &refusal.to_string()),
        }
    }

    /// Handles a Raft request. It runs to completion even if the sender disconnects.
    async fn raft(&self, request: Request<RequestBody>, user: &User) -> Response<Body> {
        let Some(name) = member_name(user).map(str::to_owned) else {
            return status_response(StatusCode::FORBIDDEN, "only the cluster's servers may use this path");
        };
        let Some(body) = read_body(request.into_body(), MAX_RPC_BYTES, RAFT_BODY_TIMEOUT).await else {
            return too_large();
        };
        let store = self.membership.store.clone();
        let peer = PeerIdentity { name: Some(name) };
        match tokio::spawn(async move { store.handle(body, &peer).await }).await {
            Ok(response) => Response::new(Body::Full(response)),
            Err(_) => status_response(StatusCode::INTERNAL_SERVER_ERROR, "the Raft request handler failed"),
        }
    }

    async fn join_server(&self, request: Request<RequestBody>, user: &User) -> Response<Body> {
        let (head, body) = request.into_parts();
        let Some(body) = read_small_body(body).await else { return too_large() };
        let authorization = head.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let Ok(_permit) = self.joining.try_acquire() else { return busy() };
        membership_response(self.membership.join(authorization, server_name(user), &body).await)
    }

    async fn join_witness(&self, request: Request<RequestBody>, user: &User) -> Response<Body> {
        let (head, body) = request.into_parts();
        let Some(body) = read_small_body(body).await else { return too_large() };
        let authorization = head.headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        let Ok(_permit) = self.joining.try_acquire() else { return busy() };
        // A certificate that has expired while the witness was off still allows a renewal, as for an agent.
        let expired = user.name.strip_prefix(apiserver::EXPIRED_WITNESS).filter(|_| user.groups.is_empty());
        let certified = match expired {
            Some(name) => witness::member_name(name, &[apiserver::SERVERS.to_owned()]),
            None => witness::member_name(&user.name, &user.groups),
        };
        membership_response(self.membership.admit_witness(authorization, certified, &body).await)
    }

    async fn register_member(&self, request: Request<RequestBody>, user: &User) -> Response<Body> {
        let Some(name) = member_name(user) else {
            return status_response(StatusCode::FORBIDDEN, "only the cluster's servers may use this path");
        };
        let Some(body) = read_small_body(request.into_body()).await else { return too_large() };
        membership_response(self.membership.register(name, &body).await)
    }

    async fn tokens(&self, request: Request<RequestBody>, user: &User) -> Response<Body> {
        if !user.in_group(ADMINISTRATORS) {
            return status_response(StatusCode::FORBIDDEN, "this request requires an administrator's certificate");
        }
        let Some(body) = read_small_body(request.into_body()).await else { return too_large() };
        membership_response(self.membership.rotate_tokens(&body).await)
    }

    async fn certificates(&self, request: Request<RequestBody>, user: &User) -> Response<Body> {
        let administrator = user.in_group(ADMINISTRATORS);
        let here = request.uri().query() == Some("here");
        match request.method().clone() {
            Method::GET if administrator || (here && server_name(user).is_some()) => {
                membership_response(self.membership.certificates(here).await)
            }
            Method::POST if administrator => {
                let Some(body) = read_small_body(request.into_body()).await else { return too_large() };
                membership_response(self.membership.advance(&body).await)
            }
            _ => status_response(StatusCode::FORBIDDEN, "this request requires an administrator's certificate"),
        }
    }

    async fn encryption(&self, request: Request<RequestBody>, user: &User) -> Response<Body> {
        let administrator = user.in_group(ADMINISTRATORS);
        let here = request.uri().query() == Some("here");
        match request.method().clone() {
            Method::GET if administrator || (here && server_name(user).is_some()) => {
                membership_response(self.membership.encryption(here).await)
            }
            Method::POST if administrator => {
                let Some(body) = read_small_body(request.into_body()).await else { return too_large() };
                membership_response(self.membership.change_encryption(&body).await)
            }
            _ => status_response(StatusCode::FORBIDDEN, "this request requires an administrator's certificate"),
        }
    }

    async fn members(&self, method: &Method, path: &str, query: Option<&str>, user: &User) -> Response<Body> {
        let administrator = user.in_group(ADMINISTRATORS);
        let witness = witness::member_name(&user.name, &user.groups);
        let is_member = server_name(user).is_some() || witness.is_some_and(|name| self.membership.has_member(name));
        let rest: Vec<_> = path.trim_start_matches(MEMBERS_PATH).trim_matches('/').split('/').collect();
        match (method, rest.as_slice()) {
            (&Method::GET, [""]) if administrator || is_member => {
                membership_response(Ok(self.membership.list(query == Some("here")).await))
            }
            _ if !administrator => {
                status_response(StatusCode::FORBIDDEN, "this request requires an administrator's certificate")
            }
            (&Method::DELETE, [which]) => membership_response(self.membership.remove(which).await),
            (&Method::POST, [which, "promote"]) => membership_response(self.membership.promote(which).await),
            _ => status_response(StatusCode::NOT_FOUND, "no such path"),
        }
    }

    fn tunnel(&self, mut request: Request<RequestBody>, user: &User) -> Response<Body> {
        let Some(node) = user.node_name().map(str::to_owned) else {
            return status_response(StatusCode::FORBIDDEN, "a tunnel requires a node's certificate");
        };
        if request.headers().get(header::UPGRADE).is_none_or(|value| value != tunnel::PROTOCOL) {
            return status_response(StatusCode::UPGRADE_REQUIRED, "a tunnel requires the header Upgrade: rk-tunnel/1");
        }
        let (tunnels, joins) = (self.tunnels.clone(), self.joins.clone());
        let uplink = Uplink::metered_if(request.headers().contains_key(METERED_HEADER));
        let connection = hyper::upgrade::on(&mut request);
        tokio::spawn(async move {
            match connection.await {
                Ok(connection) => tokio::select! {
                    () = async { joins.mark_registered(&node).await; std::future::pending().await } => {}
                    () = tunnels.serve_over(node.clone(), TokioIo::new(connection), uplink) => {}
                    () = joins.exclusions.wait_until_excluded(&node) => tracing::info!(%node, "closed the tunnel of an excluded node"),
                },
                Err(error) => tracing::debug!(%node, %error, "cannot open the tunnel"),
            }
        });
        let mut response = Response::new(Body::Empty);
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        response.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("Upgrade"));
        response.headers_mut().insert(header::UPGRADE, header::HeaderValue::from_static(tunnel::PROTOCOL));
        response
    }
}

/// The server name, if the user is a server.
fn server_name(user: &User) -> Option<&str> {
    user.name.strip_prefix(SERVER_USER).filter(|name| !name.is_empty() && user.in_group(SERVERS))
}

/// The name in the Raft membership, if the user is a server or a witness.
pub(super) fn member_name(user: &User) -> Option<&str> {
    server_name(user).or_else(|| witness::member_name(&user.name, &user.groups))
}

/// Reads a body of at most `MAX_JOIN_BYTES`.
async fn read_small_body(body: RequestBody) -> Option<Bytes> {
    read_body(body, MAX_JOIN_BYTES, BODY_TIMEOUT).await
}

/// Reads a body within a size and time limit.
async fn read_body(body: RequestBody, limit: usize, timeout: Duration) -> Option<Bytes> {
    let body = tokio::time::timeout(timeout, Limited::new(body, limit).boxed_unsync().collect()).await;
    body.ok()?.ok().map(|body| body.to_bytes())
}

fn not_registered(node: &str) -> Response<Body> {
    let message = format!("node {node:?} is not registered: restart rk on it to register it again");
    status_response(StatusCode::FORBIDDEN, &message)
}

fn busy() -> Response<Body> {
    status_response(StatusCode::SERVICE_UNAVAILABLE, "too many machines are joining at once: try again")
}

fn too_large() -> Response<Body> {
    status_response(StatusCode::PAYLOAD_TOO_LARGE, "the request body is incomplete, too slow or too large")
}

fn join_response<T: Serialize>(outcome: Result<T, membership::join::server::JoinError>) -> Response<Body> {
    match outcome.map(|response| serde_json::to_string(&response)) {
        Ok(Ok(json)) => text(StatusCode::OK, "application/json", json),
        Ok(Err(error)) => status_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        Err(refusal) => {
            let (status, text) = (refusal.status(), refusal.to_string());
            if status == StatusCode::SERVICE_UNAVAILABLE {
                tracing::warn!(
                    error = format!("{:#}", anyhow::Error::new(refusal)),
                    "cannot process a node join request"
                );
            }
            status_response(status, &text)
        }
    }
}

fn membership_response<T: Serialize>(outcome: Result<T, join_api::MembershipError>) -> Response<Body> {
    match outcome.map(|response| serde_json::to_string(&response)) {
        Ok(Ok(json)) => text(StatusCode::OK, "application/json", json),
        Ok(Err(error)) => status_response(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        Err(refusal) => {
            let (status, text) = (refusal.status(), refusal.to_string());
            tracing::info!(
                error = format!("{:#}", anyhow::Error::new(refusal)),
                "rejected a membership or admin request"
            );
            status_response(status, &text)
        }
    }
}

pub(super) fn status_response(status: StatusCode, message: &str) -> Response<Body> {
    // Respond with a `Status`, so that kubectl shows the message.
    let reason = match status {
        StatusCode::UNAUTHORIZED => "Unauthorized",
        StatusCode::FORBIDDEN => "Forbidden",
        StatusCode::NOT_FOUND => "NotFound",
        StatusCode::CONFLICT => "Conflict",
        StatusCode::PAYLOAD_TOO_LARGE => "RequestEntityTooLarge",
        StatusCode::INTERNAL_SERVER_ERROR => "InternalError",
        StatusCode::SERVICE_UNAVAILABLE => "ServiceUnavailable",
        _ => "",
    };
    let body = serde_json::json!({
        "kind": "Status", "apiVersion": "v1", "status": "Failure", "message": message, "reason": reason,
        "code": status.as_u16(),
    });
    text(status, "application/json", body.to_string())
}

fn text(status: StatusCode, content_type: &'static str, body: String) -> Response<Body> {
    let mut response = Response::new(Body::Full(Bytes::from(body)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(content_type));
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use http_body_util::{Full, StreamBody};
    use hyper::body::Frame;
    use std::convert::Infallible;

    fn body<B>(body: B) -> RequestBody
    where
        B: hyper::body::Body<Data = Bytes, Error = Infallible> + Send + 'static,
    {
        apiserver::request_body(body.map_err(|never| match never {}))
    }

    #[tokio::test(start_paused = true)]
    async fn rejects_a_body_that_is_too_large_or_too_slow() {
        assert!(read_small_body(body(Full::new(Bytes::from_static(b"{}")))).await.is_some());
        assert!(read_small_body(body(Full::new(Bytes::from(vec![0; MAX_JOIN_BYTES + 1])))).await.is_none());
        let drop_by_drop = futures::stream::unfold((), |()| async {
            tokio::time::sleep(Duration::from_secs(5)).await;
            Some((Ok::<_, Infallible>(Frame::data(Bytes::from_static(b" "))), ()))
        });
        let begun = tokio::time::Instant::now();
        assert!(read_small_body(body(StreamBody::new(drop_by_drop))).await.is_none());
        assert_eq!(begun.elapsed(), BODY_TIMEOUT);
    }
}
