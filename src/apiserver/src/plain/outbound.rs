//! Calls to services of others: webhooks that a kubeconfig file describes ([`Webhook`]), and documents of identity providers
//! ([`Outbound`]). HTTP/1.1, connections kept for the next call; names are resolved without the C library. Every call is
//! bounded in time and size, and nothing that was sent or came back is ever logged here.
//!
//! Connections outlive the call that has made them, and perhaps the threads that it came on. So they belong to the runtime in which
//! the client was made, whoever calls.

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
use serde::Serialize;
use thiserror::Error;
use tokio::{runtime::Handle, sync::Semaphore};

use self::{
    connect::{Connector, Opener},
    kubeconfig::{Credential, KubeconfigError},
    tls::{Identity, TlsError, Trust},
};
use crate::plain::body::BoxError;

/// Connections that wait for the next call, and how long.
const IDLE: usize = 8;
const IDLE_TIME: Duration = Duration::from_secs(60);
/// Calls of one webhook at the same time; who comes beyond these waits, within the time of the call.
const MOST_CALLS: usize = 64;
/// How often a document may be somewhere else.
const MOST_REDIRECTS: usize = 5;

/// An error with its causes, for a log line.
pub(crate) fn chain(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    causes.fold(error.to_string(), |text, cause| format!("{text}: {cause}"))
}

/// How long a call may take, and how large its answer may be.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Bounds {
    pub(crate) time: Duration,
    pub(crate) size: usize,
}

/// Why a call brought no answer.
#[derive(Debug, Error)]
pub(crate) enum CallError {
    #[error("no answer within {0:?}")]
    Late(Duration),
    #[error("the connection failed")]
    Connection(#[source] legacy::Error),
    #[error("the answer broke off, or is larger than {most} bytes")]
    Answer { most: usize, source: BoxError },
    #[error("the service answered {0}")]
    Refused(StatusCode),
    #[error("the service leads from one address to the next without end, or to none that begins with https://")]
    Astray,
    #[error("the request cannot be written")]
    Request(#[source] http::Error),
    #[error("the request cannot be written as JSON")]
    Json(#[source] serde_json::Error),
    #[error("the credential for the service cannot be used")]
    Credential(#[source] KubeconfigError),
}

impl CallError {
    /// Whether the same call may do better in a moment.
    pub(crate) fn may_pass(&self) -> bool {
        match self {
            CallError::Connection(_) => true,
            CallError::Refused(status) => status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS,
            _ => false,
        }
    }
}

/// Whose threads connections belong to; without any, to those of the call that makes them.
#[derive(Clone)]
struct Home(Option<Handle>);

impl<F> Executor<F> for Home
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    fn execute(&self, task: F) {
        match &self.0 {
            Some(home) => drop(home.spawn(task)),
            None => drop(tokio::spawn(task)),
        }
    }
}

/// An HTTP client with one idea of whom to trust.
pub(crate) struct Outbound {
    http: Client<Connector, Full<Bytes>>,
}

impl Outbound {
    /// `name`: whom certificates must be for, if not for the host that is called.
    pub(crate) fn new(
        trust: &Trust,
        identity: Option<&Identity>,
        name: Option<ServerName<'static>>,
    ) -> Result<Outbound, TlsError> {
        Outbound::by(trust, identity, name, None)
    }

    /// For a service of the cluster, to which `opener` opens the lines.
    pub(crate) fn to_service(
        trust: &Trust,
        identity: Option<&Identity>,
        name: ServerName<'static>,
        opener: Opener,
    ) -> Result<Outbound, TlsError> {
        Outbound::by(trust, identity, Some(name), Some(opener))
    }

    fn by(
        trust: &Trust,
        identity: Option<&Identity>,
        name: Option<ServerName<'static>>,
        opener: Option<Opener>,
    ) -> Result<Outbound, TlsError> {
        let home = Home(Handle::try_current().ok());
        let connector = Connector::new(tls::config(trust, identity)?, name, opener, home.clone());
        let mut http = Client::builder(home);
        // Looked at when the next call comes: no timer runs while there is none.
        http.pool_idle_timeout(IDLE_TIME).pool_max_idle_per_host(IDLE);
        Ok(Outbound { http: http.build(connector) })
    }

    /// The document at an address, or at the one it leads to.
    pub(crate) async fn get(&self, url: &Uri, bounds: Bounds) -> Result<Bytes, CallError> {
        let mut url = url.clone();
        let following = async {
            for _ in 0..=MOST_REDIRECTS {
                let request = Request::get(&url).header(ACCEPT, "application/json").body(Full::default());
                let answer = self.exchange(request.map_err(CallError::Request)?, bounds.size).await?;
                if !answer.status().is_redirection() {
                    return whole(answer);
                }
                url = next(&url, &answer).ok_or(CallError::Astray)?;
            }
            Err(CallError::Astray)
        };
        tokio::time::timeout(bounds.time, following).await.unwrap_or(Err(CallError::Late(bounds.time)))
    }

    /// Sends a JSON document, and gives back the answer to it. An address that leads elsewhere is none that answers.
    pub(crate) async fn post(&self, url: &Uri, document: Bytes, bounds: Bounds) -> Result<Bytes, CallError> {
        let asking = async {
            let request = Request::post(url)
                .header(CONTENT_TYPE, "application/json")
                .header(ACCEPT, "application/json")
                .body(Full::new(document))
                .map_err(CallError::Request)?;
            whole(self.exchange(request, bounds.size).await?)
        };
        tokio::time::timeout(bounds.time, asking).await.unwrap_or(Err(CallError::Late(bounds.time)))
    }

    /// Sends a request as it is, within a time.
    pub(crate) async fn send(
        &self,
        request: Request<Full<Bytes>>,
        bounds: Bounds,
    ) -> Result<Response<Bytes>, CallError> {
        let asking = self.exchange(request, bounds.size);
        tokio::time::timeout(bounds.time, asking).await.unwrap_or(Err(CallError::Late(bounds.time)))
    }

    async fn exchange(&self, mut request: Request<Full<Bytes>>, most: usize) -> Result<Response<Bytes>, CallError> {
        request.headers_mut().insert(USER_AGENT, HeaderValue::from_static(concat!("rk/", env!("CARGO_PKG_VERSION"))));
        // A route that cannot be had is told when the connection is made.
        if let Ok(route) = connect::route(request.uri()) {
            route.adapt(&mut request);
        }
        let (head, body) = self.http.request(request).await.map_err(CallError::Connection)?.into_parts();
        let body = match Limited::new(body, most).collect().await {
            Ok(body) => body.to_bytes(),
            // The refusal is what counts, not what is said about it.
            Err(_) if !head.status.is_success() => Bytes::new(),
            Err(source) => return Err(CallError::Answer { most, source }),
        };
        Ok(Response::from_parts(head, body))
    }
}

fn whole(answer: Response<Bytes>) -> Result<Bytes, CallError> {
    let status = answer.status();
    if status.is_success() { Ok(answer.into_body()) } else { Err(CallError::Refused(status)) }
}

/// Where a redirect leads: never from an encrypted address to a plain one.
fn next(from: &Uri, answer: &Response<Bytes>) -> Option<Uri> {
    let to = answer.headers().get(LOCATION)?.to_str().ok()?;
    let to = if to.starts_with('/') && !to.starts_with("//") {
        format!("{}://{}{to}", from.scheme_str()?, from.authority()?)
    } else {
        to.to_owned()
    };
    to.parse().ok().filter(|uri: &Uri| uri.scheme_str() == Some("https"))
}

/// A service that is asked by JSON documents, at the one address that a kubeconfig file names.
pub(crate) struct Webhook {
    url: Uri,
    outbound: Outbound,
    credential: Credential,
    room: Semaphore,
}

impl Webhook {
    /// Reads the file, and those it names. Nothing is called yet.
    pub(crate) fn read(file: &Path) -> Result<Webhook, KubeconfigError> {
        let described = kubeconfig::read(file)?;
        let outbound = Outbound::new(&described.trust, described.identity.as_ref(), described.server_name);
        let outbound = outbound.map_err(|source| KubeconfigError::Tls { file: file.to_owned(), source })?;
        Ok(Webhook {
            url: described.server,
            outbound,
            credential: described.credential,
            room: Semaphore::new(MOST_CALLS),
        })
    }

    /// Who is called, for messages.
    pub(crate) fn host(&self) -> &str {
        self.url.authority().map_or("", |authority| authority.as_str())
    }

    /// Sends a document once, and gives back the answer to it.
    pub(crate) async fn post(&self, document: &impl Serialize, bounds: Bounds) -> Result<Bytes, CallError> {
        let body = Bytes::from(serde_json::to_vec(document).map_err(CallError::Json)?);
        let asking = async {
            // Never closed; if it were, the call would go on without its place.
            let _place = self.room.acquire().await;
            let mut request = Request::post(&self.url)
                .header(CONTENT_TYPE, "application/json")
                .header(ACCEPT, "application/json")
                .body(Full::new(body))
                .map_err(CallError::Request)?;
            if let Some(value) = self.credential.header().await.map_err(CallError::Credential)? {
                request.headers_mut().insert(AUTHORIZATION, value);
            }
            whole(self.outbound.exchange(request, bounds.size).await?)
        };
        tokio::time::timeout(bounds.time, asking).await.unwrap_or(Err(CallError::Late(bounds.time)))
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io,
        sync::{Arc, Mutex},
    };

    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn connections_belong_to_the_threads_that_the_client_was_made_on() {
        let [own, caller] =
            [(); 2].map(|()| tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap());
        let seen = Arc::new(Mutex::new(None));
        let told = seen.clone();
        let opener: Opener = Arc::new(move || {
            *told.lock().unwrap() = Some(Handle::current().id());
            async { Err(io::Error::other("nobody is there")) }.boxed()
        });
        let name = ServerName::try_from("a.b.svc").unwrap();
        let made = own.enter();
        let outbound = Outbound::to_service(&Trust::Anybody, None, name, opener).unwrap();
        drop(made);
        let bounds = Bounds { time: Duration::from_secs(20), size: 1 };
        caller.block_on(outbound.get(&"https://a.b.svc/".parse().unwrap(), bounds)).unwrap_err();
        assert_eq!(*seen.lock().unwrap(), Some(own.handle().id()));
    }

    #[test]
    fn a_redirect_leads_to_encrypted_addresses_alone() {
        let to = |place: &str| {
            let answer = Response::builder().header(LOCATION, place).body(Bytes::new()).unwrap();
            next(&"https://id.lab/realm/x".parse().unwrap(), &answer).map(|uri| uri.to_string())
        };
        assert_eq!(to("/other?a=b").as_deref(), Some("https://id.lab/other?a=b"));
        assert_eq!(to("https://b.lab/x").as_deref(), Some("https://b.lab/x"));
        assert_eq!(to("http://id.lab/x"), None);
        assert_eq!(to("//b.lab/x"), None);
    }
}
