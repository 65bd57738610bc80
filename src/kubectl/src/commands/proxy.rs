//! `kubectl proxy`: the API at a port of this machine. Whoever reaches the port acts as this user, so it is open to this machine alone,
//! and to no web pages of others: what they ask for bears another host's name, or the browser says whose it is.

mod files;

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

use self::files::Files;
use crate::cli::flags::Args;
use crate::error::{Error, Result, told};
use crate::printers::output::say;
use crate::resource::session::Session;
use crate::transport::api::{Api, Relay};
use crate::transport::listen;

const PORT: i64 = 8001;
const ADDRESS: &str = "127.0.0.1";
/// Upstream's: shells in pods are not for whoever finds the port.
const HOSTS: &str = r"^localhost$,^127\.0\.0\.1$,^\[::1\]$";
const PATHS: &str = "^.*";
const NO_PATHS: &str =
    "^/api/.*/pods/.*/exec,^/api/.*/pods/.*/attach,^/api/.*/nodes/.*/proxy/(exec|attach|portForward|run)(/|$)";
const NO_METHODS: &str = "^$";

type Reply = Either<Incoming, UnsyncBoxBody<Bytes, io::Error>>;

/// Which requests are passed on.
struct Filter {
    hosts: Vec<Regex>,
    paths: Vec<Regex>,
    no_paths: Vec<Regex>,
    no_methods: Vec<Regex>,
}

/// Expressions with commas between them.
fn expressions(args: &Args, flag: &str, otherwise: &str) -> Result<Vec<Regex>> {
    let text = args.text(flag).unwrap_or(otherwise);
    let wrong = |error| told(format!("--{flag}: {error}"));
    text.split(',').filter(|text| !text.is_empty()).map(|text| Regex::new(text).map_err(wrong)).collect()
}

impl Filter {
    fn of(args: &Args) -> Result<Option<Self>> {
        if args.on("disable-filter") {
            eprintln!("Request filter disabled, your proxy is vulnerable to XSRF attacks, please be cautious");
            return Ok(None);
        }
        Ok(Some(Self {
            hosts: expressions(args, "accept-hosts", HOSTS)?,
            paths: expressions(args, "accept-paths", PATHS)?,
            no_paths: expressions(args, "reject-paths", NO_PATHS)?,
            no_methods: expressions(args, "reject-methods", NO_METHODS)?,
        }))
    }

    fn accepts(&self, method: &Method, path: &str, headers: &HeaderMap) -> bool {
        self.trusts(method, headers)
            && !any(&self.no_paths, path)
            && !any(&self.no_methods, method.as_str())
            && any(&self.paths, path)
    }

    /// Whether no page of others asks.
    fn trusts(&self, method: &Method, headers: &HeaderMap) -> bool {
        let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
        // Links are followed all the same: they read, and their answer stays with the browser.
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
    api: &'s Api,
    filter: Option<Filter>,
    /// Begins and ends with a slash.
    prefix: String,
    files: Option<Files>,
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let prefix = format!("/{}/", args.text("api-prefix").unwrap_or_default().trim_matches('/')).replace("//", "/");
    let proxy = Proxy { api: &session.api, filter: Filter::of(args)?, prefix, files: Files::of(args) };
    if let Some(path) = args.filled("unix-socket") {
        if args.has("port") {
            return Err(told("cannot set --unix-socket and --port at the same time"));
        }
        let listener = bind(Path::new(path)).map_err(|error| told(format!("listen unix {path}: {error}")))?;
        say(format!("Starting to serve on {path}"))?;
        return proxy.serve(|| async { listener.accept().await.map(|(stream, _)| (stream, None)) }).await;
    }
    let address = args.filled("address").unwrap_or(ADDRESS);
    let port = args.number("port")?.unwrap_or(PORT);
    let wrong = || told(format!("{address}:{port} is no address to listen on"));
    let place = (address.parse::<IpAddr>().map_err(|_| wrong())?, u16::try_from(port).map_err(|_| wrong())?);
    let listener = TcpListener::bind(place).await;
    let listener = listener.map_err(|error| told(format!("listen tcp {address}:{port}: {error}")))?;
    say(format!("Starting to serve on {}", listener.local_addr()?))?;
    proxy.serve(|| async { listener.accept().await.map(|(stream, from)| (stream, Some(from.ip()))) }).await
}

/// Nobody else may use the socket, not even at first. One that is left of another time goes.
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
            Ok::<_, Infallible>(self.answer(&mut line, from, request).await)
        });
        // Whoever called may hang up when he likes.
        drop(http1::Builder::new().serve_connection(TokioIo::new(stream), service).with_upgrades().await);
    }

    /// The request's path at the server, with its query; `None`: there is nothing here.
    fn place(&self, request: &Request<Incoming>) -> Option<String> {
        let path = request.uri().path_and_query()?.as_str();
        let rest = path.strip_prefix(&self.prefix)?;
        // As upstream: what begins like the API's own paths stays what it is.
        Some(if self.prefix.starts_with("/api") { path.to_owned() } else { format!("/{rest}") })
    }

    /// What `--www` has at the request's path. Which paths of the API are open is no matter of files.
    fn file(&self, request: &Request<Incoming>) -> Option<Response<Reply>> {
        let path = decoded(request.uri().path());
        let files = self.files.as_ref().filter(|files| files.has(&path, &self.prefix))?;
        Some(if wanders(&path) {
            plain(StatusCode::BAD_REQUEST, "400 Bad Request")
        } else if self.filter.as_ref().is_some_and(|filter| !filter.trusts(request.method(), request.headers())) {
            plain(StatusCode::FORBIDDEN, "Forbidden")
        } else {
            files.answer(request.method(), &path)
        })
    }

    async fn answer(
        &self,
        line: &mut Option<Relay>,
        from: Option<IpAddr>,
        mut request: Request<Incoming>,
    ) -> Response<Reply> {
        if let Some(answer) = self.file(&request) {
            return answer;
        }
        let Some(place) = self.place(&request) else { return plain(StatusCode::NOT_FOUND, "404 page not found") };
        let path = decoded(place.split('?').next().unwrap_or_default());
        // The server could take them for another place than the filter does.
        if wanders(&path) {
            return plain(StatusCode::BAD_REQUEST, "400 Bad Request");
        }
        if self.filter.as_ref().is_some_and(|filter| !filter.accepts(request.method(), &path, request.headers())) {
            return plain(StatusCode::FORBIDDEN, "Forbidden");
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
            // Who cannot be reached at all is named on standard error already.
            Err(Error::Exit(_)) => plain(StatusCode::BAD_GATEWAY, "the server cannot be reached"),
            Err(error) => plain(StatusCode::BAD_GATEWAY, &error.to_string()),
        }
    }
}

fn decoded(path: &str) -> String {
    percent_decode_str(path).decode_utf8_lossy().into_owned()
}

/// Whether a path has steps to elsewhere.
fn wanders(path: &str) -> bool {
    path.split('/').any(|part| part == "." || part == "..")
}

fn plain(status: StatusCode, text: &str) -> Response<Reply> {
    let body = Full::new(Bytes::from(format!("{text}\n"))).map_err(|never| -> io::Error { match never {} });
    let mut response = Response::new(Either::Right(body.boxed_unsync()));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    *response.status_mut() = status;
    response
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::configuration::kubeconfig::Place;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    fn args(words: &[&str]) -> Args {
        let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
        crate::cli::flags::parse(&crate::cli::verbs::flags_of("proxy"), &words).unwrap()
    }

    #[test]
    fn pages_of_others_and_shells_are_kept_out() {
        let accepts = |words: &[&str], path: &str, headers: &[(&'static str, &'static str)]| {
            let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
            Filter::of(&args(words)).unwrap().unwrap().accepts(&Method::GET, path, &headers)
        };
        let (pods, local) = ("/api/v1/pods", ("host", "localhost:8001"));
        assert!(accepts(&[], pods, &[local]) && accepts(&[], pods, &[("host", "[::1]:8001")]));
        assert!(!accepts(&[], pods, &[("host", "evil.example:8001")]));
        assert!(!accepts(&[], pods, &[local, ("sec-fetch-site", "cross-site"), ("sec-fetch-mode", "cors")]));
        assert!(!accepts(&[], "/api/v1/namespaces/a/pods/b/exec", &[local]));
        assert!(accepts(&["--reject-paths=^/apis"], "/api/v1/namespaces/a/pods/b/exec", &[local]));
        assert!(!accepts(&["--reject-methods=GET,PUT"], pods, &[local]));
        assert!(Filter::of(&args(&["--accept-paths=("])).is_err());
    }

    async fn head(stream: &mut TcpStream) -> String {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await.unwrap());
        }
        String::from_utf8(head).unwrap()
    }

    #[tokio::test]
    async fn requests_are_passed_on_in_the_users_name_over_one_connection() {
        let behind = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let server = format!("http://{}", behind.local_addr().unwrap());
        let place = Place { server, authorization: Some("Bearer t".into()), ..Place::default() };
        let api = Api::new(place, &Args::default()).unwrap();
        let proxy =
            Proxy { api: &api, filter: Filter::of(&args(&[])).unwrap(), prefix: "/k8s/".to_owned(), files: None };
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
