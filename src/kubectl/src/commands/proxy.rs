//! `kubectl proxy`: serves the API on a local port. Anyone who reaches the port acts as the current user, so by default
//! it listens only on localhost. It also rejects requests from foreign web pages, which it recognizes by their Host
//! header or by the browser's `Sec-Fetch-Site`.

mod static_files;

use std::convert::Infallible;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Either, Full};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use nix::sys::stat::{Mode, umask};
use percent_encoding::percent_decode_str;
use regex_lite::Regex;
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::Mutex;

use self::static_files::StaticFiles;
use crate::cli::flags::Args;
use crate::error::{Error, Result, local_error};
use crate::printers::output::print_line;
use crate::resource::session::Session;
use crate::transport::api::{ApiClient, Relay};
use crate::transport::listen;

const PORT: i64 = 8001;
const ADDRESS: &str = "127.0.0.1";
/// Upstream's default filters, which keep exec and attach from anyone who finds the port.
const HOSTS: &str = r"^localhost$,^127\.0\.0\.1$,^\[::1\]$";
const PATHS: &str = "^.*";
const REJECTED_PATHS: &str =
    "^/api/.*/pods/.*/exec,^/api/.*/pods/.*/attach,^/api/.*/nodes/.*/proxy/(exec|attach|portForward|run)(/|$)";
const REJECTED_METHODS: &str = "^$";

type Reply = Either<Incoming, UnsyncBoxBody<Bytes, io::Error>>;

/// Decides which requests are proxied.
struct Filter {
    hosts: Vec<Regex>,
    paths: Vec<Regex>,
    rejected_paths: Vec<Regex>,
    rejected_methods: Vec<Regex>,
}

/// Parses a flag with comma-separated regular expressions.
fn expressions(args: &Args, flag: &str, otherwise: &str) -> Result<Vec<Regex>> {
    let text = args.text(flag).unwrap_or(otherwise);
    let wrong = |error| local_error(format!("--{flag}: {error}"));
    text.split(',').filter(|text| !text.is_empty()).map(|text| Regex::new(text).map_err(wrong)).collect()
}

impl Filter {
    fn from_args(args: &Args) -> Result<Option<Self>> {
        if args.on("disable-filter") {
            eprintln!("Request filter disabled, your proxy is vulnerable to XSRF attacks, please be cautious");
            return Ok(None);
        }
        Ok(Some(Self {
            hosts: expressions(args, "accept-hosts", HOSTS)?,
            paths: expressions(args, "accept-paths", PATHS)?,
            rejected_paths: expressions(args, "reject-paths", REJECTED_PATHS)?,
            rejected_methods: expressions(args, "reject-methods", REJECTED_METHODS)?,
        }))
    }

    fn accepts(&self, method: &Method, path: &str, headers: &HeaderMap) -> bool {
        self.trusts(method, headers)
            && !any(&self.rejected_paths, path)
            && !any(&self.rejected_methods, method.as_str())
            && any(&self.paths, path)
    }

    /// Whether the request does not come from a foreign web page.
    fn trusts(&self, method: &Method, headers: &HeaderMap) -> bool {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        // Allow navigation by links: it only reads, and the linking page cannot see the response.
        let is_link = method == Method::GET && text("sec-fetch-mode") == "navigate";
        (is_link || text("sec-fetch-site") != "cross-site") && any(&self.hosts, without_port(text("host")))
    }
}

fn any(all: &[Regex], text: &str) -> bool {
    all.iter().any(|one| one.is_match(text))
}

fn without_port(host: &str) -> &str {
    let is_port = |text: &str| !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
    host.rsplit_once(':').filter(|(_, port)| is_port(port)).map_or(host, |(name, _)| name)
}

struct Proxy<'s> {
    api: &'s ApiClient,
    filter: Option<Filter>,
    /// Begins and ends with a slash.
    prefix: String,
    files: Option<StaticFiles>,
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let prefix = format!("/{}/", args.text("api-prefix").unwrap_or_default().trim_matches('/')).replace("//", "/");
    let proxy =
        Proxy { api: &session.api, filter: Filter::from_args(args)?, prefix, files: StaticFiles::from_args(args) };
    if let Some(path) = args.non_empty("unix-socket") {
        if args.has("port") {
            return Err(local_error("cannot set --unix-socket and --port at the same time"));
        }
        let listener = bind(Path::new(path)).map_err(|error| local_error(format!("listen unix {path}: {error}")))?;
        print_line(format!("Starting to serve on {path}"))?;
        return proxy.serve(|| async { listener.accept().await.map(|(stream, _)| (stream, None)) }).await;
    }
    let address = args.non_empty("address").unwrap_or(ADDRESS);
    let port = args.number("port")?.unwrap_or(PORT);
    let wrong = || local_error(format!("invalid listen address {address}:{port}"));
    let place = (address.parse::<IpAddr>().map_err(|_| wrong())?, u16::try_from(port).map_err(|_| wrong())?);
    let listener = TcpListener::bind(place).await;
    let listener = listener.map_err(|error| local_error(format!("listen tcp {address}:{port}: {error}")))?;
    print_line(format!("Starting to serve on {}", listener.local_addr()?))?;
    proxy.serve(|| async { listener.accept().await.map(|(stream, from)| (stream, Some(from.ip()))) }).await
}

/// Binds a socket that only the owner can use, from the moment it is created. Removes a stale socket first.
fn bind(path: &Path) -> io::Result<UnixListener> {
    use std::os::unix::fs::FileTypeExt;
    if std::fs::symlink_metadata(path).is_ok_and(|there| there.file_type().is_socket()) {
        std::fs::remove_file(path)?;
    }
    let before = umask(Mode::from_bits_truncate(0o077));
    let listener = UnixListener::bind(path);
    umask(before);
    listener
}

impl Proxy<'_> {
    async fn serve<S, F>(&self, accept: impl Fn() -> F) -> Result<()>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
        F: Future<Output = io::Result<(S, Option<IpAddr>)>>,
    {
        let mut connections = FuturesUnordered::new();
        loop {
            tokio::select! {
                (stream, from) = listen::next(&accept) => connections.push(self.connection(stream, from)),
                Some(()) = connections.next() => {}
            }
        }
    }

    async fn connection(&self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, from: Option<IpAddr>) {
        let line = Mutex::new(None);
        let line = &line;
        let service = service_fn(move |request| async move {
            let mut line = line.lock().await;
            Ok::<_, Infallible>(self.handle(&mut line, from, request).await)
        });
        // The client may disconnect at any time.
        drop(http1::Builder::new().serve_connection(TokioIo::new(stream), service).with_upgrades().await);
    }

    /// The path and query to request from the server, or `None` if the path is outside the API prefix.
    fn upstream_path(&self, request: &Request<Incoming>) -> Option<String> {
        let path = request.uri().path_and_query()?.as_str();
        let rest = path.strip_prefix(&self.prefix)?;
        // As upstream does, keep a prefix that starts with `/api`.
        Some(if self.prefix.starts_with("/api") { path.to_owned() } else { format!("/{rest}") })
    }

    /// Serves a file from `--www`. The API path filters do not apply to files.
    fn file(&self, request: &Request<Incoming>) -> Option<Response<Reply>> {
        let path = decoded(request.uri().path());
        let files = self.files.as_ref().filter(|files| files.handles(&path, &self.prefix))?;
        Some(if has_dot_segments(&path) {
            text_response(StatusCode::BAD_REQUEST, "400 Bad Request")
        } else if self.filter.as_ref().is_some_and(|filter| !filter.trusts(request.method(), request.headers())) {
            text_response(StatusCode::FORBIDDEN, "Forbidden")
        } else {
            files.respond(request.method(), &path)
        })
    }

    async fn handle(
        &self,
        line: &mut Option<Relay>,
        from: Option<IpAddr>,
        mut request: Request<Incoming>,
    ) -> Response<Reply> {
        if let Some(reply) = self.file(&request) {
            return reply;
        }
        let Some(place) = self.upstream_path(&request) else {
            return text_response(StatusCode::NOT_FOUND, "404 page not found");
        };
        let path = decoded(place.split('?').next().unwrap_or_default());
        // The server could resolve dot segments to a path that the filter did not check.
        if has_dot_segments(&path) {
            return text_response(StatusCode::BAD_REQUEST, "400 Bad Request");
        }
        if self.filter.as_ref().is_some_and(|filter| !filter.accepts(request.method(), &path, request.headers())) {
            return text_response(StatusCode::FORBIDDEN, "Forbidden");
        }
        if let Some(from) = from.and_then(|from| HeaderValue::try_from(from.to_string()).ok()) {
            request.headers_mut().append("x-forwarded-for", from);
        }
        let ours = request.headers().contains_key(header::UPGRADE).then(|| hyper::upgrade::on(&mut request));
        match self.api.relay(line, &place, request).await {
            Ok(mut response) => {
                if response.status() == StatusCode::SWITCHING_PROTOCOLS
                    && let Some(ours) = ours
                {
                    let theirs = hyper::upgrade::on(&mut response);
                    tokio::spawn(async move {
                        if let Ok((ours, theirs)) = tokio::try_join!(ours, theirs) {
                            drop(copy_bidirectional(&mut TokioIo::new(ours), &mut TokioIo::new(theirs)).await);
                        }
                    });
                }
                response.map(Either::Left)
            }
            // The connection error was already printed to standard error.
            Err(Error::Exit(_)) => text_response(StatusCode::BAD_GATEWAY, "the server cannot be reached"),
            Err(error) => text_response(StatusCode::BAD_GATEWAY, &error.to_string()),
        }
    }
}

fn decoded(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into_owned()
}

/// Whether a path contains `.` or `..` segments.
fn has_dot_segments(path: &str) -> bool {
    path.split('/').any(|part| part == "." || part == "..")
}

fn text_response(status: StatusCode, text: &str) -> Response<Reply> {
    let body = Full::new(Bytes::from(format!("{text}\n"))).map_err(|never| -> io::Error { match never {} });
    let mut response = Response::new(Either::Right(body.boxed_unsync()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::kubeconfig::RestConfig;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    fn args(words: &[&str]) -> Args {
        let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
        crate::cli::flags::parse(&crate::cli::verbs::flags_of("proxy"), &words).unwrap()
    }

    #[test]
    fn rejects_cross_site_requests_and_exec() {
        let accepts = |words: &[&str], path: &str, headers: &[(&'static str, &'static str)]| {
            let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            Filter::from_args(&args(words)).unwrap().unwrap().accepts(&Method::GET, path, &headers)
        };
        let (pods, local) = ("/api/v1/pods", ("host", "localhost:8001"));
        assert!(accepts(&[], pods, &[local]) && accepts(&[], pods, &[("host", "[::1]:8001")]));
        assert!(!accepts(&[], pods, &[("host", "evil.example:8001")]));
        assert!(!accepts(&[], pods, &[local, ("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "cors")]));
        assert!(!accepts(&[], "/api/v1/namespaces/a/pods/b/exec", &[local]));
        assert!(accepts(&["--reject-paths=^/apis"], "/api/v1/namespaces/a/pods/b/exec", &[local]));
        assert!(!accepts(&["--reject-methods=GET,PUT"], pods, &[local]));
        assert!(Filter::from_args(&args(&["--accept-paths=("])).is_err());
    }

    async fn head(stream: &mut TcpStream) -> String {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        String::from_utf8(head).unwrap()
    }

    #[tokio::test]
    async fn proxies_with_user_credentials_over_one_connection() {
        let behind = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", behind.local_addr().unwrap());
        let place = RestConfig { server, authorization: Some("Bearer t".into()), ..RestConfig::default() };
        let api = ApiClient::new(place, &Args::default()).unwrap();
        let proxy = Proxy {
            api: &api,
            filter: Filter::from_args(&args(&[])).unwrap(),
            prefix: "/k8s/".to_owned(),
            files: None,
        };
        let front = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = front.local_addr().unwrap();
        let serving = proxy.serve(|| async { front.accept().await.map(|(stream, from)| (stream, Some(from.ip()))) });
        let server = async {
            let (mut stream, _) = behind.accept().await.unwrap();
            let mut asked = Vec::new();
            for _ in 0..2 {
                asked.push(head(&mut stream).await);
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await.unwrap();
            }
            asked
        };
        let client = async {
            let mut stream = TcpStream::connect(address).await.unwrap();
            let mut answers = Vec::new();
            for path in ["/k8s/api/v1/pods?limit=1", "/k8s/a/%2e%2e/b", "/other", "/k8s/version"] {
                stream.write_all(format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n\r\n").as_bytes()).await.unwrap();
                let head = head(&mut stream).await.to_lowercase();
                let length = head.split("content-length: ").nth(1).and_then(|rest| rest.lines().next()).unwrap();
                let mut body = vec![0; length.parse().unwrap()];
                stream.read_exact(&mut body).await.unwrap();
                answers.push(head[9..12].to_owned());
            }
            answers
        };
        let (asked, answers) = tokio::select! {
            ended = serving => panic!("{ended:?}"),
            both = async { tokio::join!(server, client) } => both,
        };
        assert_eq!(answers, ["200", "400", "404", "200"]);
        assert!(asked[0].starts_with("GET /api/v1/pods?limit=1 HTTP/1.1\r\n"), "{asked:?}");
        assert!(asked[1].starts_with("GET /version HTTP/1.1\r\n"), "{asked:?}");
        for head in asked {
            assert!(
                head.contains("authorization: Bearer t\r\n") && head.contains("x-forwarded-for: 127.0.0.1\r\n"),
                "{head}"
            );
            assert!(!head.contains("localhost"), "{head}");
        }
    }
}
