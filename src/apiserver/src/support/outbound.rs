//! Outbound HTTP calls: webhooks configured by a kubeconfig file ([`KubeconfigWebhook`]) and documents of identity
//! providers ([`OutboundClient`]). Uses HTTP/1.1 with connection pooling, and resolves names without libc. Every call
//! has time and size limits, and bodies are never logged.
//!
//! A pooled connection can outlive the call that opened it, and even that call's runtime. So connections always belong
//! to the runtime in which the client was created.

pub(crate) mod connect;
pub(crate) mod kubeconfig;
pub(crate) mod reviews;
pub(crate) mod tls;

use std::{path::Path, time::Duration};

use bytes::Bytes;
use http::{
    HeaderValue, Request, Response, StatusCode, Uri,
    header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, LOCATION, USER_AGENT},
};
use http_body_util::{BodyExt, Full, Limited};
use hyper::rt::Executor;
use hyper_util::client::legacy::{self, Client};
use rustls::pki_types::ServerName;
use thiserror::Error;
use tokio::{runtime::Handle, sync::Semaphore};

use self::{
    connect::{Connector, Opener},
    kubeconfig::{Credential, KubeconfigError},
    tls::{ClientIdentity, TlsError, TrustRoots},
};
use crate::support::body::BoxError;

/// The number of idle connections to keep per host.
const MAX_IDLE_CONNECTIONS: usize = 8;
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Concurrent calls per webhook. Further calls wait, within their timeout.
const MAX_CONCURRENT_CALLS: usize = 64;
const MAX_REDIRECTS: usize = 5;

/// Formats an error with its causes, for logging.
pub(crate) fn error_chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// The timeout and the maximum response size of a call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CallLimits {
    pub(crate) timeout: Duration,
    pub(crate) max_response_bytes: usize,
}

/// Why a call failed.
#[derive(Debug, Error)]
pub(crate) enum CallError {
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error("the connection to the remote server failed")]
    Connection(#[source] legacy::Error),
    #[error("the response was interrupted or is larger than {most} bytes")]
    Response { most: usize, source: BoxError },
    #[error("the remote server responded with HTTP {0}")]
    ErrorStatus(StatusCode),
    #[error("the remote server redirects too often, or to a URL that is not https://")]
    BadRedirect,
    #[error("cannot build the HTTP request to the remote server")]
    Request(#[source] http::Error),
    #[error("cannot encode the request as JSON")]
    Json(#[source] serde_json::Error),
    #[error("cannot load the credential for the remote server")]
    Credential(#[source] KubeconfigError),
}

impl CallError {
    /// Whether a retry may succeed.
    pub(crate) fn is_retryable(&self) -> bool {
        match self {
            CallError::Connection(_) => true,
            CallError::ErrorStatus(status) => status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS,
            _ => false,
        }
    }
}

/// The runtime that owns the connections. Without one, they belong to the caller's runtime.
#[derive(Clone)]
struct ConnectionRuntime(Option<Handle>);

impl<F> Executor<F> for ConnectionRuntime
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, task: F) {
        match &self.0 {
            Some(runtime) => drop(runtime.spawn(task)),
            None => drop(tokio::spawn(task)),
        }
    }
}

/// An HTTP client with a fixed set of trust roots.
pub(crate) struct OutboundClient {
    http: Client<Connector, Full<Bytes>>,
}

impl OutboundClient {
    /// `name` overrides the host name that certificates are verified against.
    pub(crate) fn new(
        trust: &TrustRoots,
        identity: Option<&ClientIdentity>,
        name: Option<ServerName<'static>>,
    ) -> Result<OutboundClient, TlsError> {
        OutboundClient::build(trust, identity, name, None)
    }

    /// A client for an in-cluster Service; `opener` opens its connections.
    pub(crate) fn to_service(
        trust: &TrustRoots,
        identity: Option<&ClientIdentity>,
        name: ServerName<'static>,
        opener: Opener,
    ) -> Result<OutboundClient, TlsError> {
        OutboundClient::build(trust, identity, Some(name), Some(opener))
    }

    fn build(
        trust: &TrustRoots,
        identity: Option<&ClientIdentity>,
        name: Option<ServerName<'static>>,
        opener: Option<Opener>,
    ) -> Result<OutboundClient, TlsError> {
        let runtime = ConnectionRuntime(Handle::try_current().ok());
        let connector = Connector::new(tls::config(trust, identity)?, name, opener, runtime.clone());
        let mut http = Client::builder(runtime);
        // Idle connections are checked on the next call, so no timer runs in between.
        http.pool_idle_timeout(IDLE_TIMEOUT).pool_max_idle_per_host(MAX_IDLE_CONNECTIONS);
        Ok(OutboundClient { http: http.build(connector) })
    }

    /// Fetches a document, following redirects.
    pub(crate) async fn get(&self, url: &Uri, limits: CallLimits) -> Result<Bytes, CallError> {
        let mut url = url.clone();
        let following = async {
            for _ in 0..=MAX_REDIRECTS {
                let request = Request::get(&url).header(ACCEPT, "application/json").body(Full::default());
                let response = self.exchange(request.map_err(CallError::Request)?, limits.max_response_bytes).await?;
                if !response.status().is_redirection() {
                    return success_body(response);
                }
                url = redirect_target(&url, &response).ok_or(CallError::BadRedirect)?;
            }
            Err(CallError::BadRedirect)
        };
        tokio::time::timeout(limits.timeout, following).await.unwrap_or(Err(CallError::Timeout(limits.timeout)))
    }

    /// Posts a JSON document and returns the response body. A redirect is an error.
    pub(crate) async fn post(&self, url: &Uri, document: Bytes, limits: CallLimits) -> Result<Bytes, CallError> {
        let call = async {
            let request = Request::post(url)
                .header(CONTENT_TYPE, "application/json")
                .header(ACCEPT, "application/json")
                .body(Full::new(document))
                .map_err(CallError::Request)?;
            success_body(self.exchange(request, limits.max_response_bytes).await?)
        };
        tokio::time::timeout(limits.timeout, call).await.unwrap_or(Err(CallError::Timeout(limits.timeout)))
    }

    /// Sends a request unchanged, within the limits.
    pub(crate) async fn send(
        &self,
        request: Request<Full<Bytes>>,
        limits: CallLimits,
    ) -> Result<Response<Bytes>, CallError> {
        let call = self.exchange(request, limits.max_response_bytes);
        tokio::time::timeout(limits.timeout, call).await.unwrap_or(Err(CallError::Timeout(limits.timeout)))
    }

    async fn exchange(&self, mut request: Request<Full<Bytes>>, most: usize) -> Result<Response<Bytes>, CallError> {
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(concat!("rk/", env!("CARGO_PKG_VERSION"))));
        // A routing error is reported when connecting.
        if let Ok(route) = connect::route(request.uri()) {
            route.adapt(&mut request);
        }
        let (head, body) = self.http.request(request).await.map_err(CallError::Connection)?.into_parts();
        let body = match Limited::new(body, most).collect().await {
            Ok(body) => body.to_bytes(),
            // For an error response only the status matters.
            Err(_) if !head.status.is_success() => Bytes::new(),
            Err(source) => return Err(CallError::Response { most, source }),
        };
        Ok(Response::from_parts(head, body))
    }
}

fn success_body(response: Response<Bytes>) -> Result<Bytes, CallError> {
    let status = response.status();
    if status.is_success() { Ok(response.into_body()) } else { Err(CallError::ErrorStatus(status)) }
}

/// The target of a redirect, which must be https.
fn redirect_target(from: &Uri, response: &Response<Bytes>) -> Option<Uri> {
    let to = response.headers().get(LOCATION)?.to_str().ok()?;
    let to = if to.starts_with('/') && !to.starts_with("//") {
        format!("{}://{}{to}", from.scheme_str()?, from.authority()?)
    } else {
        to.to_owned()
    };
    to.parse().ok().filter(|uri: &Uri| uri.scheme_str() == Some("https"))
}

/// A JSON webhook at the URL that a kubeconfig file names.
pub(crate) struct KubeconfigWebhook {
    url: Uri,
    outbound: OutboundClient,
    credential: Credential,
    call_permits: Semaphore,
}

impl KubeconfigWebhook {
    /// Reads the kubeconfig and the files that it references. Does not connect.
    pub(crate) fn read(file: &Path) -> Result<KubeconfigWebhook, KubeconfigError> {
        let config = kubeconfig::read(file)?;
        let outbound = OutboundClient::new(&config.trust, config.identity.as_ref(), config.server_name);
        let outbound = outbound.map_err(|source| KubeconfigError::Tls { file: file.to_owned(), source })?;
        Ok(KubeconfigWebhook {
            url: config.server,
            outbound,
            credential: config.credential,
            call_permits: Semaphore::new(MAX_CONCURRENT_CALLS),
        })
    }

    /// The webhook's host, for messages.
    pub(crate) fn host(&self) -> &str {
        self.url.authority().map_or("", |authority| authority.as_str())
    }

    /// Posts a JSON document once and returns the response body.
    pub(crate) async fn post(&self, body: Bytes, limits: CallLimits) -> Result<Bytes, CallError> {
        let call = async {
            // The semaphore is never closed. If it were, the call would proceed without a permit.
            let _permit = self.call_permits.acquire().await;
            let mut request = Request::post(&self.url)
                .header(CONTENT_TYPE, "application/json")
                .header(ACCEPT, "application/json")
                .body(Full::new(body))
                .map_err(CallError::Request)?;
            if let Some(value) = self.credential.header().await.map_err(CallError::Credential)? {
                request.headers_mut().insert(AUTHORIZATION, value);
            }
            success_body(self.outbound.exchange(request, limits.max_response_bytes).await?)
        };
        tokio::time::timeout(limits.timeout, call).await.unwrap_or(Err(CallError::Timeout(limits.timeout)))
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use std::{io, sync::Arc};

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn connections_belong_to_the_runtime_that_created_the_client() {
        let [own, caller] =
            [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap());
        let seen = Arc::new(Mutex::new(None));
        let told = seen.clone();
        let opener: Opener = Arc::new(move || {
            *told.lock() = Some(Handle::current().id());
            async { Err(io::Error::other("nobody is there")) }.boxed()
        });
        let name = ServerName::try_from("a.b.svc").unwrap();
        let made = own.enter();
        let outbound = OutboundClient::to_service(&TrustRoots::Insecure, None, name, opener).unwrap();
        drop(made);
        let limits = CallLimits { timeout: Duration::from_secs(20), max_response_bytes: 1 };
        caller.block_on(outbound.get(&"https://a.b.svc/".parse().unwrap(), limits)).unwrap_err();
        assert_eq!(*seen.lock(), Some(own.handle().id()));
    }

    #[test]
    fn follows_redirects_only_to_https() {
        let to = |place: &str| {
            let answer = Response::builder().header(LOCATION, place).body(Bytes::new()).unwrap();
            redirect_target(&"https://id.lab/realm/x".parse().unwrap(), &answer).map(|uri| uri.to_string())
        };
        assert_eq!(to("/other?a=b").as_deref(), Some("https://id.lab/other?a=b"));
        assert_eq!(to("https://b.lab/x").as_deref(), Some("https://b.lab/x"));
        assert_eq!(to("http://id.lab/x"), None);
        assert_eq!(to("//b.lab/x"), None);
    }
}
