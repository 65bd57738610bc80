//! Sends the same raw HTTP/1.1 requests through nginx and rk to one backend, and compares what the backend and the client
//! receive. The differences that are asserted here are listed in `docs/reference/ingress.md`.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rk_tests::host::in_namespace;
use rk_tests::need::{self, Need};
use rk_tests::process::Background;
use rk_tests::{Cluster, is_long_form, until};
use serde_json::json;

use super::Random;

const TIMEOUT: Duration = Duration::from_secs(30);
const OK: &str = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Length: 2\r\n\r\nok";
const CHUNKED_OK: &str = "2\r\nok\r\n0\r\n\r\n";

/// The backend's next response, and the target of its latest request.
#[derive(Default)]
struct BackendState {
    response: String,
    target: Option<Vec<u8>>,
    is_stopped: bool,
}

fn serve(stream: &TcpStream, state: &Mutex<BackendState>) -> io::Result<()> {
    stream.set_read_timeout(Some(TIMEOUT))?;
    let (mut reader, mut request) = (BufReader::new(stream), Vec::new());
    while !request.ends_with(b"\r\n\r\n") {
        if reader.read_until(b'\n', &mut request)? == 0 {
            return Ok(());
        }
    }
    let response = {
        let mut state = state.lock();
        state.target = request.split(|byte| *byte == b' ').nth(1).map(<[u8]>::to_vec);
        state.response.clone()
    };
    let mut writer = stream;
    writer.write_all(response.as_bytes())?;
    stream.shutdown(std::net::Shutdown::Write)?;
    // An unread request body would reset the connection.
    io::copy(&mut reader, &mut io::sink()).map(drop)
}

/// What the backend and the client received.
#[derive(Debug, PartialEq, Eq)]
struct Outcome {
    target: Option<Vec<u8>>,
    /// Including those of interim responses.
    statuses: Vec<u16>,
    /// The headers whose names start with `x-`, sorted.
    headers: Vec<String>,
}

struct Proxies {
    namespace: File,
    nginx: SocketAddr,
    rk: SocketAddr,
    backend: SocketAddr,
    state: Arc<Mutex<BackendState>>,
    _process: Background,
}

impl Proxies {
    fn start(cluster: &Cluster) -> Self {
        let (host, directory) = (&cluster.server.host, cluster.server.folder.join("nginx"));
        let namespace = host.network_namespace();
        let listener = in_namespace(&namespace, || TcpListener::bind(format!("{}:0", host.address))).expect("listen");
        let (backend, state) = (listener.local_addr().expect("get the address"), Arc::<Mutex<BackendState>>::default());
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                if shared.lock().is_stopped {
                    return;
                }
                // A proxy may reset the connection after a response that it rejects.
                serve(&stream, &shared).ok();
            }
        });
        let service = json!({"service": {"name": "raw", "port": {"number": 80}}});
        let paths = json!([{"path": "/", "pathType": "Prefix", "backend": service}]);
        let objects = json!({"apiVersion": "v1", "kind": "List", "items": [
            {"apiVersion": "v1", "kind": "Service", "metadata": {"name": "raw"},
                "spec": {"ports": [{"name": "http", "port": 80}]}},
            {"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
                "metadata": {"name": "raw", "labels": {"kubernetes.io/service-name": "raw"}},
                "ports": [{"name": "http", "port": backend.port()}], "endpoints": [{"addresses": [host.address]}]},
            {"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": "raw"},
                "spec": {"ingressClassName": "nginx", "rules": [{"host": "raw.test", "http": {"paths": paths}}]}},
        ]});
        cluster.kubectl(|kubectl| kubectl.ok_with(&["create", "--validate=false", "-f", "-"], &objects.to_string()));

        let address = |port: u16| SocketAddr::new(backend.ip(), port);
        let (nginx, rk) = (address(8080), address(80));
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path temp;"));
        let config = format!(
            "daemon off; master_process off; pid nginx.pid; error_log stderr; events {{}}
            http {{ access_log off; {} server {{ listen {nginx}; location / {{
                proxy_pass http://{backend}; proxy_http_version 1.1; proxy_buffering off;
                proxy_buffer_size 64k; proxy_buffers 4 64k;
            }} }} }}",
            paths.concat()
        );
        std::fs::create_dir_all(&directory).expect("create the directory");
        std::fs::write(directory.join("nginx.conf"), config).expect("write the configuration");
        let mut command = host.command("nginx");
        command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(&directory);
        let process = Background::start(command, &directory.join("log"));
        let proxies = Self { namespace, nginx, rk, backend, state, _process: process };
        for proxy in [nginx, rk] {
            until("the proxy reaches the backend", TIMEOUT, || match proxies.send(proxy, &get(b"/"), OK) {
                Ok(outcome) if outcome.statuses == [200] => Ok(()),
                other => Err(format!("{proxy}: {other:?}")),
            });
        }
        proxies
    }

    fn send(&self, proxy: SocketAddr, request: &[u8], response: &str) -> io::Result<Outcome> {
        *self.state.lock() = BackendState { response: response.to_owned(), ..BackendState::default() };
        let mut stream = in_namespace(&self.namespace, || TcpStream::connect(proxy))?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request)?;
        let mut received = Vec::new();
        stream.read_to_end(&mut received)?;
        let received = String::from_utf8_lossy(&received).to_ascii_lowercase();
        let statuses =
            received.lines().filter_map(|line| line.strip_prefix("http/1.1 ")?.get(..3)?.parse::<u16>().ok());
        let mut headers: Vec<String> =
            received.lines().filter(|line| line.starts_with("x-")).map(str::to_owned).collect();
        headers.sort();
        let target = self.state.lock().target.take();
        Ok(Outcome { target, statuses: statuses.collect(), headers })
    }

    /// The outcomes through nginx and through rk.
    fn both(&self, request: &[u8], response: &str) -> [Outcome; 2] {
        [self.nginx, self.rk].map(|proxy| self.send(proxy, request, response).expect("send the request"))
    }
}

impl Drop for Proxies {
    fn drop(&mut self) {
        self.state.lock().is_stopped = true;
        // Wakes the backend's thread.
        let backend = self.backend;
        in_namespace(&self.namespace, || TcpStream::connect(backend)).ok();
    }
}

fn request(method: &str, target: &[u8], rest: &str) -> Vec<u8> {
    [method.as_bytes(), b" ", target, b" HTTP/1.1\r\nHost: raw.test\r\nConnection: close\r\n", rest.as_bytes()].concat()
}

fn get(target: &[u8]) -> Vec<u8> {
    request("GET", target, "\r\n")
}

/// Pieces of a target, each with what rk forwards for it in the path and in the query. nginx forwards all unchanged.
const PIECES: [(&[u8], &str, &str); 12] = [
    (b"a", "a", "a"),
    (b"/b", "/b", "/b"),
    (b"=&", "=&", "=&"),
    (b"{|}", "{|}", "{|}"),
    (b"[^]", "[^]", "[^]"),
    (b"%22", "%22", "%22"),
    (b"\xc3\xa9", "é", "é"),
    (b"\"", "\"", "%22"),
    (b"`", "%60", "`"),
    (b"<", "%3C", "%3C"),
    (b">", "%3E", "%3E"),
    (b"\xe9", "%E9", "%E9"),
];

fn compare_targets(proxies: &Proxies, random: &mut Random, count: usize) {
    let mut cases = vec![(b"/find?q={\"room\":\"hall\"}".to_vec(), "/find?q={%22room%22:%22hall%22}".to_owned())];
    for _ in 0..count {
        let (mut sent, mut forwarded) = (Vec::new(), String::new());
        for start in ["/", "?"] {
            sent.extend(start.bytes());
            forwarded.push_str(start);
            for _ in 0..=random.below(5) {
                let (piece, in_path, in_query) = *random.pick(&PIECES);
                sent.extend_from_slice(piece);
                forwarded.push_str(if start == "/" { in_path } else { in_query });
            }
        }
        cases.push((sent, forwarded));
    }
    for (sent, forwarded) in cases {
        let [nginx, rk] = proxies.both(&get(&sent), OK);
        assert_eq!((&nginx.statuses, &nginx.target), (&vec![200], &Some(sent)), "nginx, {forwarded}");
        assert_eq!(rk, Outcome { target: Some(forwarded.into_bytes()), ..nginx });
    }
}

fn compare_responses(proxies: &Proxies, random: &mut Random, count: usize) {
    for _ in 0..count {
        let (status, headers) = (*random.pick(&[200, 201, 404, 500]), *random.pick(&[0, 3, 99, 101, 500, 990]));
        let lines: Vec<String> =
            (0..headers).map(|_| format!("X-{}: {}\r\n", random.below(50), random.below(1000))).collect();
        let body = match random.below(3) {
            0 => "Content-Length: 2\r\n\r\nok".to_owned(),
            1 => format!("Transfer-Encoding: chunked\r\n\r\n{CHUNKED_OK}"),
            _ => "\r\nok".to_owned(),
        };
        let response = format!("HTTP/1.1 {status} Status\r\nConnection: close\r\n{}{body}", lines.concat());
        let [nginx, rk] = proxies.both(&get(b"/"), &response);
        assert_eq!((&nginx.statuses, nginx.headers.len()), (&vec![status], lines.len()));
        assert_eq!(rk, nginx);
    }
}

fn compare_fixed_cases(proxies: &Proxies) {
    let post = |coding: &str| request("POST", b"/", &format!("Transfer-Encoding: {coding}\r\n\r\n{CHUNKED_OK}"));
    let with_header = |line: &str| OK.replace("Content-Length", &format!("{line}\r\nContent-Length"));
    for (request, response) in [
        (post("Chunked"), OK.to_owned()),
        (post("gzip, chunked"), OK.to_owned()),
        (post("chunked, chunked"), OK.to_owned()),
        (get(b"*"), OK.to_owned()),
        (get(b"/a\x7f"), OK.to_owned()),
        (get(b"/a b"), OK.to_owned()),
        (get(b"/"), format!("HTTP/1.1 103 Early Hints\r\nX-Hint: 1\r\n\r\n{OK}")),
    ] {
        let [nginx, rk] = proxies.both(&request, &response);
        assert_eq!(rk, nginx, "{}", request.escape_ascii());
    }
    let coded = format!("HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n\r\n{CHUNKED_OK}");
    // The deliberate differences, with the statuses of nginx and rk.
    for (request, response, wanted) in [
        (request("OPTIONS", b"*", "\r\n"), OK.to_owned(), [400, 200]),
        (post("gzip"), OK.to_owned(), [501, 400]),
        (get(b"/"), coded, [200, 502]),
        (get(b"/"), with_header("X-A : b"), [502, 200]),
        (get(b"/"), with_header("X-A: b\r\n c"), [502, 200]),
        (get(b"/"), with_header(&["X-A: b"; 1000].join("\r\n")), [200, 502]),
    ] {
        let statuses = proxies.both(&request, &response).map(|outcome| outcome.statuses);
        assert_eq!(statuses, wanted.map(|status: u16| vec![status]), "{}{response}", request.escape_ascii());
    }
}

#[test]
fn http_messages_are_forwarded_as_by_nginx() {
    if !need::met("http_messages_are_forwarded_as_by_nginx", &[need::CLUSTER, &[Need::Program("nginx")]].concat()) {
        return;
    }
    let cluster = Cluster::ready();
    let (proxies, mut random) = (Proxies::start(&cluster), Random(1));
    let count = if is_long_form() { 2000 } else { 30 };
    compare_fixed_cases(&proxies);
    compare_targets(&proxies, &mut random, count);
    compare_responses(&proxies, &mut random, count / 3);
}
