//! The HTTP client for probes and hooks. It uses one connection per request, follows redirects on the same host, and
//! does not verify certificates, as the API specifies.

use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use egress::AddressPolicy;
use http::{HeaderName, HeaderValue, Uri};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_rustls::TlsConnector;
use url::{ParseError, Position, Url};

use super::action::{ProbeOutcome, TargetHost};
use super::dial::{DialError, connect};
use super::http_response::{self, ProbeResponse, ResponseError};
use super::request_target::request_target;

const MAX_REDIRECTS: usize = 10;
/// User headers that are not copied: those about the request body, which is absent, and `Host`, which is handled
/// separately.
const RESERVED_HEADERS: [&str; 4] = ["host", "content-length", "transfer-encoding", "trailer"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    Probe,
    /// Any response counts as success.
    Hook,
}

/// An HTTP GET request.
#[derive(Clone, Debug)]
pub(crate) struct ProbeRequest {
    url: Url,
    /// The path and query as they are sent. `url` would normalize them.
    target: String,
    headers: Vec<(String, String)>,
    purpose: Purpose,
    policy: AddressPolicy,
    fallback: Option<IpAddr>,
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
    Http(#[from] ResponseError),
    #[error(transparent)]
    ProbeRequest(#[from] http::Error),
    #[error("failed to parse Location header {0:?}: {1}")]
    Location(String, ParseError),
    #[error("stopped after {MAX_REDIRECTS} redirects")]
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

impl ProbeRequest {
    pub(crate) fn new(
        tls: bool,
        host: &TargetHost,
        port: u16,
        path: &str,
        purpose: Purpose,
    ) -> Result<ProbeRequest, ParseError> {
        let scheme = if tls { "https" } else { "http" };
        let TargetHost { name: host, policy, fallback } = host;
        let host = if host.parse::<Ipv6Addr>().is_ok() { format!("[{host}]") } else { host.to_owned() };
        let target = request_target(path);
        let mut url = Url::parse(&format!("{scheme}://{host}:{port}"))?;
        // A relative redirect is resolved against this path.
        url.set_path(target.split_once('?').map_or(target.as_str(), |(path, _)| path));
        Ok(ProbeRequest { url, target, headers: Vec::new(), purpose, policy: *policy, fallback: *fallback })
    }

    pub(crate) fn with_headers(mut self, headers: impl IntoIterator<Item = (String, String)>) -> ProbeRequest {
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

    /// The URL as it appears in messages.
    pub(super) fn address(&self) -> String {
        format!("{}://{}{}", self.url.scheme(), self.authority(), self.target)
    }

    /// The user's headers override the defaults. An empty value removes a default header.
    fn all_headers(&self) -> Vec<(&str, String)> {
        let own = |name: &str| self.headers.iter().find(|(n, _)| n.eq_ignore_ascii_case(name)).map(|(_, v)| v.clone());
        let agent = match self.purpose {
            Purpose::Probe => "kube-probe/1.37",
            Purpose::Hook => "kube-lifecycle/1.37",
        };
        let mut all = vec![("host", own("host").filter(|host| !host.is_empty()).unwrap_or_else(|| self.authority()))];
        for (name, default) in [("user-agent", agent), ("accept", "*/*"), ("connection", "close")] {
            let value = own(name).unwrap_or_else(|| default.to_owned());
            all.extend((!value.is_empty()).then_some((name, value)));
        }
        let accepted = self.headers.iter().filter(|(name, _)| name.eq_ignore_ascii_case("accept"));
        if own("accept").is_some_and(|first| !first.is_empty()) {
            all.extend(accepted.skip(1).map(|(_, value)| ("accept", value.clone())));
        }
        let default = ["user-agent", "accept", "connection"];
        let others = self.headers.iter().filter(|(name, _)| {
            let among = |list: &[&str]| list.iter().any(|one| name.eq_ignore_ascii_case(one));
            !among(&RESERVED_HEADERS) && !among(&default)
        });
        all.extend(others.map(|(name, value)| (name.as_str(), value.clone())));
        all
    }

    /// Fails if the target or a header contains a forbidden byte, such as a line break.
    fn encode(&self) -> Result<Vec<u8>, http::Error> {
        let target = Uri::try_from(self.target.as_str())?;
        let mut output = format!("GET {target} HTTP/1.1\r\n").into_bytes();

        for (name, value) in self.all_headers() {
            egress::http1::write_header(&mut output, &HeaderName::try_from(name)?, &HeaderValue::try_from(value)?);
        }
        output.extend_from_slice(b"\r\n");
        Ok(output)
    }

    /// The request that follows a redirect.
    fn redirected(&self, location: &str) -> Result<ProbeRequest, GetError> {
        let url = self.url.join(location).map_err(|error| GetError::Location(location.to_owned(), error))?;
        let target = url[Position::BeforePath..Position::AfterQuery].to_owned();
        let mut next = ProbeRequest { url, target, ..self.clone() };
        if Url::parse(location).is_ok() {
            // An absolute URL names its own host.
            next.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("host"));
        }
        Ok(next)
    }

    /// Returns the same request without TLS.
    fn without_tls(&self) -> Option<ProbeRequest> {
        let (port, mut plain) = (self.port(), self.clone());
        plain.url.set_scheme("http").ok()?;
        plain.url.set_port(Some(port)).ok()?;
        plain.headers.retain(|(name, _)| !name.eq_ignore_ascii_case("authorization"));
        Some(plain)
    }
}

/// Sends the request and evaluates the response status.
pub(super) async fn get(request: &ProbeRequest, timeout: Duration) -> ProbeOutcome {
    match tokio::time::timeout(timeout, get_with_tls_fallback(request)).await {
        Ok(Ok(ProbeResponse { status, body, .. })) => match status {
            _ if request.purpose == Purpose::Hook => ProbeOutcome::succeeded(body),
            200..300 => ProbeOutcome::succeeded(body),
            300..400 => ProbeOutcome::with_warning(format!("Probe terminated redirects, Response body: {body}")),
            _ => ProbeOutcome::failed(format!("HTTP probe failed with statuscode: {status}")),
        },
        Ok(Err(error)) => ProbeOutcome::failed(format!("Get \"{}\": {error}", request.address())),
        Err(_) => ProbeOutcome::failed(format!(
            "Get \"{}\": context deadline exceeded (Client.Timeout exceeded while awaiting headers)",
            request.address()
        )),
    }
}

async fn get_with_tls_fallback(request: &ProbeRequest) -> Result<ProbeResponse, GetError> {
    let response = Box::pin(follow_redirects(request)).await;
    let hook = request.purpose == Purpose::Hook;
    match response {
        // Upstream's fallback for hooks that were written when `scheme` was ignored.
        Err(error) if hook && error.is_plain() => match request.without_tls() {
            Some(plain) => Box::pin(follow_redirects(&plain)).await,
            None => Err(error),
        },
        response => response,
    }
}

/// Sends the request and follows redirects on the same host.
async fn follow_redirects(first: &ProbeRequest) -> Result<ProbeResponse, GetError> {
    let mut request = first.clone();
    for _ in 0..MAX_REDIRECTS {
        let response = exchange(&request).await?;
        let location = response.location.as_deref().filter(|_| matches!(response.status, 301..=303 | 307 | 308));
        let Some(location) = location else { return Ok(response) };
        let next = request.redirected(location)?;
        if next.host() != first.host() || !matches!(next.url.scheme(), "http" | "https") {
            return Ok(response);
        }
        request = next;
    }
    Err(GetError::Redirects)
}

async fn exchange(request: &ProbeRequest) -> Result<ProbeResponse, GetError> {
    let host = request.host().trim_start_matches('[').trim_end_matches(']');
    let stream = connect(host, request.policy, request.fallback, request.port()).await?;
    if request.url.scheme() != "https" {
        return send(request, stream).await;
    }
    let name = match ServerName::try_from(host.to_owned()) {
        Ok(name) => name,
        // The name is not valid for TLS, so use the address.
        Err(_) => ServerName::from(stream.peer_addr().map_err(GetError::Tls)?.ip()),
    };
    let config = egress::tls::Verifier::no_checks().into_config()?;
    let stream = TlsConnector::from(std::sync::Arc::new(config)).connect(name, stream).await.map_err(GetError::Tls)?;
    send(request, Box::new(stream)).await
}

async fn send(
    request: &ProbeRequest,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> Result<ProbeResponse, GetError> {
    let head = request.encode()?;

    // A server may respond and close without reading the request, so only the response decides the result.
    if stream.write_all(&head).await.is_ok() {
        drop(stream.flush().await);
    }
    let response = http_response::read(&mut stream).await?;

    // TLS servers log an error if the connection ends without `close_notify`.
    drop(stream.shutdown().await);
    Ok(response)
}

/// Tests of the probe HTTP client against small loopback servers.
#[cfg(test)]
mod tests {
    use super::*;
    use std::net::SocketAddr;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    const TIMEOUT: Duration = Duration::from_secs(5);
    const GOOD: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok";

    /// Sends the next response on each connection.
    async fn serve(responses: impl IntoIterator<Item = &'static str>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        let responses: Vec<_> = responses.into_iter().collect();
        tokio::spawn(async move {
            for response in responses {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut buffer = [0; 1024];
                assert!(stream.read(&mut buffer).await.unwrap() > 0);
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        });
        to
    }

    fn host(name: &str) -> TargetHost {
        TargetHost { name: name.to_owned(), policy: AddressPolicy::Unrestricted, fallback: None }
    }

    fn request(to: SocketAddr, purpose: Purpose) -> ProbeRequest {
        ProbeRequest::new(false, &host(&to.ip().to_string()), to.port(), "healthz?a=b", purpose).unwrap()
    }

    async fn probe(responses: impl IntoIterator<Item = &'static str>) -> ProbeOutcome {
        get(&request(serve(responses).await, Purpose::Probe), TIMEOUT).await
    }

    #[tokio::test]
    async fn status_code_matters_for_probes_but_not_for_hooks() {
        const BAD: &str = "HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n";
        assert_eq!(probe([GOOD]).await, ProbeOutcome::succeeded("ok"));
        assert_eq!(probe([BAD]).await, ProbeOutcome::failed("HTTP probe failed with statuscode: 503"));
        let hook = request(serve([BAD]).await, Purpose::Hook);
        assert!(get(&hook, TIMEOUT).await.success);
    }

    #[tokio::test]
    async fn redirects_are_followed_on_the_same_host_only() {
        let here = "HTTP/1.1 302 Found\r\nLocation: /login\r\nContent-Length: 0\r\n\r\n";
        assert_eq!(probe([here, GOOD]).await, ProbeOutcome::succeeded("ok"));
        let gone = "HTTP/1.1 404 No\r\nContent-Length: 0\r\n\r\n";
        assert!(!probe([here, gone]).await.success);
        let away = "HTTP/1.1 301 Moved\r\nLocation: http://elsewhere.example/\r\nContent-Length: 0\r\n\r\n";
        let outcome = probe([away]).await;
        assert!(outcome.success && outcome.warning, "{outcome:?}");
        assert!(probe([here; 10]).await.output.ends_with("stopped after 10 redirects"));
    }

    #[tokio::test]
    async fn restricted_request_does_not_reach_loopback() {
        let port = serve([GOOD]).await.port();
        for name in ["127.0.0.1", "localhost", "127.1", "::ffff:127.0.0.1", "pod.example@127.0.0.1"] {
            for purpose in [Purpose::Probe, Purpose::Hook] {
                let host = TargetHost { policy: AddressPolicy::Restricted, ..host(name) };
                let outcome = get(&ProbeRequest::new(false, &host, port, "/", purpose).unwrap(), TIMEOUT).await;
                assert!(!outcome.success && outcome.output.contains("is not allowed"), "{name}: {outcome:?}");
            }
        }
    }

    #[tokio::test]
    async fn reports_connection_refused() {
        let to = SocketAddr::from(([127, 0, 0, 1], 1));
        let outcome = get(&request(to, Purpose::Probe), TIMEOUT).await;
        let wanted = format!("Get \"http://{to}/healthz?a=b\": dial tcp {to}: connect: connection refused");
        assert_eq!(outcome.output, wanted);
    }

    #[test]
    fn user_headers_replace_the_defaults() {
        let request = request(SocketAddr::from(([10, 0, 0, 1], 80)), Purpose::Probe);
        let usual =
            [("host", "10.0.0.1:80"), ("user-agent", "kube-probe/1.37"), ("accept", "*/*"), ("connection", "close")];
        let headers = |request: &ProbeRequest| -> Vec<(String, String)> {
            request.all_headers().into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
        };
        assert_eq!(headers(&request), usual.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let own = [("Host", "web.example"), ("Accept", ""), ("X-A", "b"), ("Content-Length", "7")];
        let request = request.with_headers(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let wanted =
            [("host", "web.example"), ("user-agent", "kube-probe/1.37"), ("connection", "close"), ("X-A", "b")];
        assert_eq!(headers(&request), wanted.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }

    #[test]
    fn headers_are_capitalized_and_validated() {
        let own = [("accept", "a/b"), ("ACCEPT", "c/d"), ("user-agent", ""), ("x-API-key", "k")];
        let request = request(SocketAddr::from(([10, 0, 0, 1], 80)), Purpose::Probe)
            .with_headers(own.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let wanted = "GET /healthz?a=b HTTP/1.1\r\nHost: 10.0.0.1:80\r\nAccept: a/b\r\nConnection: close\r\n\
                      Accept: c/d\r\nX-Api-Key: k\r\n\r\n";

        assert_eq!(request.encode().unwrap(), wanted.as_bytes());
        assert!(request.with_headers([("A".to_owned(), "1\r\nB: 2".to_owned())]).encode().is_err());
    }

    #[tokio::test]
    async fn server_may_respond_without_reading_the_request() {
        let (client, mut server) = tokio::io::duplex(1024);
        server.write_all(GOOD.as_bytes()).await.unwrap();
        drop(server);

        let request = request(SocketAddr::from(([127, 0, 0, 1], 1)), Purpose::Probe);
        assert_eq!(send(&request, client).await.unwrap().status, 200);
    }

    #[test]
    fn hook_falls_back_to_plain_http_on_the_same_port() {
        let request = ProbeRequest::new(true, &host("fd00::1"), 443, "/a b", Purpose::Hook).unwrap();
        assert_eq!(request.address(), "https://[fd00::1]:443/a%20b");
        assert_eq!(request.without_tls().unwrap().address(), "http://[fd00::1]:443/a%20b");
    }
}
