//! A load test: a thousand clients of one user send requests without pause to a separate server process on loopback.
//! Node heartbeats and an administrator must be unaffected, and the server's memory must stay within the documented
//! limit. To print the measurements: `cargo test --release -p apiserver --test api -- --ignored --nocapture a_thousand`
//! (or `documents_that`).

use std::{
    io::{BufRead, BufReader, Read},
    process::{Child, ChildStdin, ChildStdout, Command, Stdio},
    sync::atomic::{AtomicUsize, Ordering},
    time::{Duration, Instant},
};

use apiserver::Limits;
use bytes::Bytes;
use http::{Method, Request, StatusCode, header::RETRY_AFTER};
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use pki::Ca;
use serde_json::{Value, json};

use crate::server::{Server, TIMEOUT, TlsClient};

const CLIENTS: usize = 1000;
const SPAN: Duration = Duration::from_secs(5);
/// In MiB: the request memory budget, and as much again for temporary copies.
const MAX_GROWTH_MIB: u64 = 512;
const ANNOUNCEMENT: &str = "the flood's server: ";
const FLOODER: (&str, &str) = ("system:serviceaccount:shop:web", "system:serviceaccounts");
const NEIGHBOUR: (&str, &str) = ("system:serviceaccount:blog:web", "system:serviceaccounts");
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// Raises the file limit to its maximum, because each connection needs a descriptor on both sides.
fn allow_connections() {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
}

/// Not a test: the server process that this file's tests start. It serves until its standard input closes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a server for the flood, which starts it"]
async fn serve() {
    allow_connections();
    // The same runtime setup as in the executable.
    let crowd = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
    let server = Server::start_with(Limits { crowd: Some(crowd.handle().clone()), ..Limits::default() }).await;
    println!("{ANNOUNCEMENT}{} {}", server.address(), server.dir().display());
    let ended = tokio::task::spawn_blocking(|| std::io::stdin().read_to_end(&mut Vec::new()));
    ended.await.unwrap().unwrap();
    drop(server);
    crowd.shutdown_background();
}

/// A server process, which is stopped on drop.
struct Process {
    child: Child,
    input: Option<ChildStdin>,
    /// Kept open, because the process writes more when it exits.
    _output: BufReader<ChildStdout>,
    address: std::net::SocketAddr,
    ca: Ca,
}

impl Process {
    fn start() -> Process {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["flood::serve", "--exact", "--ignored", "--nocapture"]);
        // The same malloc setting as in the executable.
        command.env("MALLOC_ARENA_MAX", "2");
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(child.stdout.take().unwrap());
        let mut said = String::new();
        // Skip libtest's own output.
        while !said.contains(ANNOUNCEMENT) {
            said.clear();
            assert!(output.read_line(&mut said).unwrap() > 0, "the server did not start");
        }
        let said = said.trim_end().split_once(ANNOUNCEMENT).unwrap().1;
        let (address, dir) = said.split_once(' ').unwrap();
        let ca = Ca::load_or_create(dir.as_ref(), "ca", "test-ca", jiff::Timestamp::now()).unwrap();
        let (address, input) = (address.parse().unwrap(), child.stdin.take());
        Process { child, input, _output: output, address, ca }
    }

    fn visitor(&self, who: (&str, &str)) -> TlsClient {
        TlsClient::new(&self.ca, self.address, who, &["http/1.1"])
    }

    /// The peak resident memory, in MiB.
    fn peak(&self) -> u64 {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.child.id())).unwrap();
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        peak.trim().split(' ').next().unwrap().parse::<u64>().unwrap() / 1024
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop(self.input.take());
        self.child.wait().unwrap();
    }
}

struct Connection(SendRequest<Full<Bytes>>);

impl Connection {
    async fn open(visitor: &TlsClient) -> Connection {
        let (sender, connection) = handshake(TokioIo::new(visitor.connect().await)).await.unwrap();
        tokio::spawn(connection);
        Connection(sender)
    }

    async fn send(&mut self, method: Method, path: &str, body: &Value) -> hyper::Result<(StatusCode, bool)> {
        let body = if body.is_null() { Bytes::new() } else { body.to_string().into() };
        let request = Request::builder().method(&method).uri(path).header("host", "localhost");
        let kind = if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
        let request = request.header("content-type", kind).body(Full::new(body)).unwrap();
        self.0.ready().await?;
        let response = self.0.send_request(request).await?;
        let (status, told_when) = (response.status(), response.headers().contains_key(RETRY_AFTER));
        response.into_body().collect().await?;
        Ok((status, told_when))
    }

    async fn must(&mut self, method: Method, path: &str, body: &Value) {
        let (status, _) = self.send(method.clone(), path, body).await.unwrap();
        assert!(status.is_success(), "{method} {path}: {status}");
    }
}

fn map(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"payload": "x".repeat(1024)}})
}

fn lease(renewed: usize) -> Value {
    json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": {"name": "a"},
        "spec": {"holderIdentity": "a", "leaseDurationSeconds": 40, "leaseTransitions": renewed}})
}

/// Gives service accounts all permissions, and objects to list.
async fn prepare(server: &Process) {
    let mut admin = Connection::open(&server.visitor(("admin", "system:masters"))).await;
    let binding = json!({"metadata": {"name": "flood"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": FLOODER.1}]});
    admin.must(Method::POST, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", &binding).await;
    for n in 0..100 {
        admin.must(Method::POST, MAPS, &map(&format!("flood-{n}"))).await;
    }
    let mut node = Connection::open(&server.visitor(("system:node:a", "system:nodes"))).await;
    node.must(Method::POST, LEASES, &lease(0)).await;
}

#[derive(Default)]
struct ResponseCounts {
    served: AtomicUsize,
    throttled: AtomicUsize,
    other: AtomicUsize,
}

/// One client that alternates lists and writes until the deadline.
async fn flood(mut connection: Connection, number: usize, until: Instant, seen: &ResponseCounts) {
    let name = format!("flood-{}", number % 100);
    for turn in number.. {
        let asked = if turn % 2 == 0 {
            connection.send(Method::GET, MAPS, &Value::Null).await
        } else {
            connection.send(Method::PUT, &format!("{MAPS}/{name}"), &map(&name)).await
        };
        let counter = match asked {
            Ok((status, _)) if status.is_success() => &seen.served,
            Ok((StatusCode::TOO_MANY_REQUESTS, true)) => &seen.throttled,
            _ => &seen.other,
        };
        counter.fetch_add(1, Ordering::Relaxed);
        if Instant::now() >= until {
            return;
        }
    }
}

fn median_and_worst(mut times: Vec<Duration>) -> (Duration, Duration) {
    times.sort_unstable();
    (times[times.len() / 2], times[times.len() - 1])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn a_thousand_clients_of_one_user_do_not_delay_nodes_or_administrators() {
    allow_connections();
    let server = tokio::task::spawn_blocking(Process::start).await.unwrap();
    prepare(&server).await;
    let visitor = server.visitor(FLOODER);
    let mut connections = Vec::new();
    for _ in 0..CLIENTS {
        connections.push(Connection::open(&visitor).await);
    }
    let (seen, until) = (ResponseCounts::default(), Instant::now() + SPAN);
    let clients = connections.into_iter().enumerate();
    let flooding = futures::future::join_all(clients.map(|(n, connection)| flood(connection, n, until, &seen)));
    let others = async {
        let mut node = Connection::open(&server.visitor(("system:node:a", "system:nodes"))).await;
        let admin = server.visitor(("admin", "system:masters"));
        let mut neighbour = Connection::open(&server.visitor(NEIGHBOUR)).await;
        let (mut heartbeats, mut administrator, mut others) = (Vec::new(), Vec::new(), Vec::new());
        let mut pause = tokio::time::interval(Duration::from_millis(100));
        while Instant::now() < until {
            pause.tick().await;
            let begin = Instant::now();
            node.must(Method::PATCH, &format!("{LEASES}/a"), &lease(heartbeats.len() + 1)).await;
            heartbeats.push(begin.elapsed());
            // Like kubectl, use a new connection for each call.
            let begin = Instant::now();
            Connection::open(&admin).await.must(Method::GET, "/api/v1/nodes", &Value::Null).await;
            administrator.push(begin.elapsed());
            let begin = Instant::now();
            neighbour.must(Method::PUT, &format!("{MAPS}/flood-0"), &map("flood-0")).await;
            others.push(begin.elapsed());
        }
        [heartbeats, administrator, others].map(median_and_worst)
    };
    let ((), [heartbeat, administrator, neighbour]) =
        tokio::time::timeout(TIMEOUT + SPAN, async { tokio::join!(async { drop(flooding.await) }, others) })
            .await
            .unwrap();
    let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
    println!(
        "{CLIENTS} clients of one user for {SPAN:?}: {} served, {} asked to come again, {} neither; heartbeat {heartbeat:.1?}, \
         administrator {administrator:.1?}, another of the same level {neighbour:.1?} (median, worst); the server's memory at most {} MiB",
        count(&seen.served),
        count(&seen.throttled),
        count(&seen.other),
        server.peak()
    );
    assert!(count(&seen.throttled) > 0 && count(&seen.served) > 0);
    assert_eq!(count(&seen.other), 0);
    let most = Duration::from_secs(1);
    assert!(heartbeat.1 < most && administrator.1 < most && neighbour.0 < most);
}

/// A document whose tree is a hundred times larger than its text.
fn dense() -> Value {
    let mut dense = map("dense");
    dense["unknown"] = std::iter::repeat_with(|| json!({"": 0})).take(100_000).collect();
    dense
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn documents_that_expand_stay_within_the_memory_limit() {
    allow_connections();
    let server = tokio::task::spawn_blocking(Process::start).await.unwrap();
    prepare(&server).await;
    let (visitor, dense) = (server.visitor(FLOODER), dense());
    let before = server.peak();
    let until = Instant::now() + SPAN;
    let clients = (0..64).map(async |_| {
        let mut connection = Connection::open(&visitor).await;
        let mut refused = 0;
        while Instant::now() < until {
            let (status, _) = connection.send(Method::POST, &format!("{MAPS}?dryRun=All"), &dense).await.unwrap();
            refused += usize::from(status == StatusCode::TOO_MANY_REQUESTS);
        }
        refused
    });
    let refused: usize = futures::future::join_all(clients).await.into_iter().sum();
    let grown = server.peak() - before;
    println!(
        "64 clients that send dense documents: {refused} asked to come again; the server grew by {grown} MiB at most"
    );
    assert!(refused > 0);
    assert!(grown < MAX_GROWTH_MIB, "{grown} MiB");
    let mut admin = Connection::open(&server.visitor(("admin", "system:masters"))).await;
    admin.must(Method::GET, "/api/v1/nodes", &Value::Null).await;
}
