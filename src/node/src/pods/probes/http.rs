//! The HTTP client of probes and hooks: a connection for each request, redirects followed on the same host, and certificates
//! unchecked as the API promises.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use bytes::Bytes;
use http::header::LOCATION;
use http_body_util::{BodyExt, Empty, Limited};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use url::{ParseError, Position, Url};

use super::action::{Host, Outcome};
use super::dial::{DialError, connect};

const MAX_BODY: usize = 10 << 10;
const MOST_REDIRECTS: usize = 10;
/// Headers that say how a body is sent, of which there is none, and the one that is set apart.
const NOT_THE_USERS: [&str; 4] = ["host", "content-length", "transfer-encoding", "trailer"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Probe,
    /// The answer does not matter, only that there is one.
    Hook,
}

/// What to get.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    url: Url,
    headers: Vec<(String, String)>,
    purpose: Purpose,
    spare: Option<IpAddr>,
}

struct Answer {
    status: u16,
    location: Option<String>,
    body: String,
}

#[derive(Debug, thiserror::Error)]
enum GetError {
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("tls: {0}")]
    Tls(std::io::Error),
    #[error("no TLS provider: {0}")]
    Provider(#[from] rustls::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Request(#[from] http::Error),
    #[error("failed to parse Location header {0:?}: {1}")]
    Location(String, ParseError),
    #[error("stopped after {MOST_REDIRECTS} redirects")]
    Redirects,
}

impl GetError {
    /// Whether the server does not speak TLS.
    fn is_plain(&self) -> bool {
        let GetError::Tls(error) = self else { return false };
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
        matches!(inner, Some(rustls::Error::InvalidMessage(_)))
    }
}

impl Request {
    pub(crate) fn new(tls: bool, host: &Host, port: u16, path: &str, purpose: Purpose) -> Result<Request, ParseError> {
        let scheme = if tls { "https" } else { "http" };
        let Host { name: host, spare } = host;
        let host = if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() };
        let mut url = Url::parse(&format!("{scheme}://{host}:{port}"))?;
        let path = path.split_once('#').map_or(path, |(path, _)| path);
        let (path, query) = path.split_once('?').map_or((path, None), |(path, query)| (path, Some(query)));
        url.set_path(path);
        url.set_query(query);
        Ok(Request { url, headers: Vec::new(), purpose, spare: *spare })
    }

    pub(crate) fn with(mut self, headers: impl IntoIterator<Item = (String, String)>) -> Request {
        self.headers.extend(headers);
        self
    }

    fn host(&self) -> &str {
        self.url.host_str().unwrap_or_default()
    }

    fn port(&self) -> u16 {
        self.url.port_or_known_default().unwrap_or(80)
    }

    fn authority(&self) -> String {
        format!("{}:{}", self.host(), self.port())
    }

    fn target(&self) -> &str {
        &self.url[Position::BeforePath..Position::AfterQuery]
    }

    /// As messages name it.
    pub(super) fn address(&self) -> String {
        format!("{}://{}{}", self.url.scheme(), self.authority(), self.target())
    }

    /// The user's own headers go before the usual ones; an empty one takes the usual one away.
    fn all_headers(&self) -> Vec<(&str, String)> {
        let own = |name: &str| self.headers.iter().find(|(n, _)| n.eq_ignore_ascii_case(name)).map(|(_, v)| v.clone());
        let agent = match self.purpose {
            Purpose::Probe => "kube-probe/1.37",
            Purpose::Hook => "kube-lifecycle/1.37",
        };
        let mut all = vec![("host", own("host").filter(|host| !host.is_empty()).unwrap_or_else(|| self.authority()))];
        for (name, usual) in [("user-agent", agent), ("accept", "*/*"), ("connection", "close")] {
            let value = own(name).unwrap_or_else(|| usual.to_owned());
            all.extend((!value.is_empty()).then_some((name, value)));
        }
        let usual = ["user-agent", "accept", "connection"];
        let others = self.headers.iter().filter(|(name, _)| {
            let among = |list: &[&str]| list.iter().any(|one| name.eq_ignore_ascii_case(one));
            !among(&NOT_THE_USERS) && !among(&usual)
        });
        all.extend(others.map(|(name, value)| (name.as_str(), value.clone())));
        all
    }

    /// Where an answer sends on to.
    fn redirected(&self, location: &str) -> Result<Request, GetError> {
        let url = self.url.join(location).map_err(|error| GetError::Location(location.to_owned(), error))?;
        let mut next = Request { url, ..self.clone() };
        if Url::parse(location).is_ok() {
            // It names a server itself.
            next.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
        }
        Ok(next)
    }

    /// The same without TLS.
    fn in_the_clear(&self) -> Option<Request> {
        let (port, mut plain) = (self.port(), self.clone());
        plain.url.set_scheme("http").ok()?;
        plain.url.set_port(Some(port)).ok()?;
        plain.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
        Some(plain)
    }
}

/// Gets, and judges the answer by its status.
pub(super) async fn get(request: &Request, timeout: Duration) -> Outcome {
    match tokio::time::timeout(timeout, ask(request)).await {
        Ok(Ok(Answer { status, body, .. })) => match status {
            _ if request.purpose == Purpose::Hook => Outcome::fine(body),
            200..300 => Outcome::fine(body),
            300..400 => Outcome::doubtful(format!("Probe terminated redirects, Response body: {body}")),
            _ => Outcome::failed(format!("HTTP probe failed with statuscode: {status}")),
        },
        Ok(Err(error)) => Outcome::failed(format!("Get \"{}\": {error}", request.address())),
        Err(_) => Outcome::failed(format!(
            "Get \"{}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)",
            request.address()
        )),
    }
}

async fn ask(request: &Request) -> Result<Answer, GetError> {
    let answer = Box::pin(follow(request)).await;
    let hook = request.purpose == Purpose::Hook;
    match answer {
        // As upstream does it for hooks that were written when `scheme` was ignored.
        Err(error) if hook && error.is_plain() => match request.in_the_clear() {
            Some(plain) => Box::pin(follow(&plain)).await,
            None => Err(error),
        },
        answer => answer,
    }
}

/// Asks, and goes where it is sent on the same host.
async fn follow(first: &Request) -> Result<Answer, GetError> {
    let mut request = first.clone();
    for _ in 0..MOST_REDIRECTS {
        let answer = exchange(&request).await?;
        let location = answer.location.as_deref().filter(|_| matches!(answer.status, 301..=303 | 307 | 308));
        let Some(location) = location else { return Ok(answer) };
        let next = request.redirected(location)?;
        if next.host() != first.host() || !matches!(next.url.scheme(), "http" | "https") {
            return Ok(answer);
        }
        request = next;
    }
    Err(GetError::Redirects)
}

async fn exchange(request: &Request) -> Result<Answer, GetError> {
    let host = request.host().trim_start_matches('[').trim_end_matches(']');
    let stream = connect(host, request.spare, request.port()).await?;
    if request.url.scheme() != "https" {
        return send(request, stream).await;
    }
    let name = match ServerName::try_from(host.to_owned()) {
        Ok(name) => name,
        // Names that no certificate could have.
        Err(_) => ServerName::from(stream.peer_addr().map_err(GetError::Tls)?.ip()),
    };
    let config = egress::tls::Verifier::no_checks().into_config()?;
    let stream = TlsConnector::from(std::sync::Arc::new(config)).connect(name, stream).await.map_err(GetError::Tls)?;
    send(request, stream).await
}

async fn send(
    request: &Request,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Answer, GetError> {
    let (mut sender, connection) = egress::http1::handshake(stream, None).await?;
    // The connection ends with its task; both end with this future.
    let connection = AbortOnDrop(tokio::spawn(connection));
    let mut builder = http::Request::get(request.target());
    for (name, value) in request.all_headers() {
        builder = builder.header(name, value);
    }
    let answer = sender.send_request(builder.body(Empty::<Bytes>::new())?).await?;
    let status = answer.status().as_u16();
    let location = answer.headers().get(LOCATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let body = Limited::new(answer.into_body(), MAX_BODY).collect().await;
    let body = body.map(|b| String::from_utf8_lossy(&b.to_bytes()).into_owned()).unwrap_or_default();
    drop(connection);
    Ok(Answer { status, location: location.filter(|to| !to.is_empty()), body })
}

struct AbortOnDrop<T>(tokio::task::JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

#[cfg(test)]
#[path = "http_tests.rs"]
mod tests;
