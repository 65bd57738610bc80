//! The kubelet API over HTTP/1.1: logs, exec, attach, port-forward, stats and metrics.
//!
//! It is served on any byte stream that is already authenticated. The API server calls through the agent's tunnel, and
//! pods through the node's [`kubelet_port`]. Client requests arrive unchanged from the API server, including upgrades,
//! so every streaming protocol is implemented here (see [`streaming`]).
//!
//! Errors are worded for the end user. Log errors are Status objects, which the API server passes on. Upgrade errors
//! are plain text, which kubectl prints after "unable to upgrade connection".

pub mod backend;
mod connect;
pub mod cpu_rates;
pub mod diagnostics;
mod exec;
mod history;
#[doc(hidden)]
pub mod image_store;
mod images;
pub(crate) mod interface_counters;
mod journal;
pub mod kubelet_port;
pub(crate) mod logs;
mod metrics;
mod node_backend;
mod pods;
mod query;
mod responses;
mod route;
mod stats;
pub(crate) mod stream_urls;
pub(crate) mod streaming;
mod system_logs;
mod volumes;

pub use crate::compat::in_http::*;
use std::convert::Infallible;
use std::sync::Arc;

use http::{Request, Response};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::backend::Host;
use self::responses::Body;
use self::route::Route;

/// The state of the kubelet API server.
pub struct Api {
    host: Arc<dyn Host>,
    /// Tracks upgraded connections, which outlive their HTTP request.
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Api {
    /// Connections end when `stop` is cancelled; their tasks run on `tasks`.
    pub fn new(host: Arc<dyn Host>, tasks: TaskTracker, stop: CancellationToken) -> Arc<Api> {
        Arc::new(Api { host, tasks, stop })
    }

    /// Runs a streaming session on its own task.
    fn spawn(&self, session: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        self.tasks.spawn(async move {
            stop.run_until_cancelled(session).await;
        });
    }
}

/// Serves one connection until it is closed, upgraded, or the node stops.
pub async fn serve<I>(io: I, api: Arc<Api>) -> hyper::Result<()>
where
    I: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let stop = api.stop.clone();
    let service = hyper::service::service_fn(move |request| {
        let api = api.clone();
        async move { Ok::<_, Infallible>(handle(&api, request).await) }
    });
    let connection = hyper::server::conn::http1::Builder::new()
        .half_close(false)
        .serve_connection(TokioIo::new(io), service)
        .with_upgrades();
    stop.run_until_cancelled(connection).await.unwrap_or(Ok(()))
}

async fn handle(api: &Arc<Api>, request: Request<Incoming>) -> Response<Body> {
    let route = match Route::parse(request.method(), request.uri()) {
        Ok(route) => route,
        Err(rejection) => return responses::text(rejection.status(), rejection),
    };
    tracing::debug!(method = %request.method(), path = request.uri().path(), "node API request");
    match route {
        Route::Healthz => responses::text(http::StatusCode::OK, "ok"),
        Route::Pods => pods::list(&*api.host),
        Route::RunningPods => pods::running(&*api.host),
        Route::Logs(target) => logs::serve(api, &target, &request).await,
        Route::Exec(target) => exec::exec(api, &target, request),
        Route::Attach(target) => exec::attach(api, &target, request),
        Route::Run(target) => exec::run(api, &target, &request).await,
        Route::PortForward(pod) => exec::port_forward(api, &pod, request),
        Route::StatsSummary => stats::summary(&*api.host, request.uri().query().unwrap_or_default()).await,
        Route::Metrics => metrics::kubelet(&*api.host).await,
        Route::ResourceMetrics => metrics::resource(&*api.host).await,
        Route::CadvisorMetrics => metrics::cadvisor(&*api.host).await,
        Route::ProbeMetrics => metrics::probes(&*api.host),
        Route::HealthMetrics => metrics::health(),
        Route::SystemLogs(path) => {
            journal::serve(api.host.logs(), path, request.uri().query().unwrap_or_default()).await
        }
        Route::Configz => responses::json(&api.host.configuration()),
        Route::Diagnostics => responses::json(&api.host.diagnostics().await),
        Route::History => history::serve(&*api.host, request.uri().query().unwrap_or_default()).await,
        Route::Gpus => responses::json(&api.host.gpu_uses().await),
        Route::Image { repository, part } => images::serve(&*api.host, &repository, &part, &request).await,
        Route::ImageStore(operation) => image_store::serve(&*api.host, operation, request).await,
        Route::Volumes => volumes::serve(&*api.host, &request).await,
        Route::Replicas => volumes::replicas(&*api.host, request.uri().query().unwrap_or_default()).await,
        Route::VolumeTransfer => volumes::upgrade(api, request),
        Route::Connect(target) => connect::relay(api, target, request).await,
    }
}

#[cfg(test)]
mod testing;

/// Tests of the kubelet API as the API server uses it: one request per byte stream, upgraded where needed.
#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use http::{Method, Request, Response, StatusCode, header};
    use http_body_util::{BodyExt, Empty};
    use hyper::body::Incoming;
    use hyper::upgrade::Upgraded;
    use hyper_util::rt::TokioIo;
    use serde_json::Value;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::net::TcpListener;

    use super::testing::{FakeNode, send};
    use crate::http::streaming::spdy::testing::Client as Spdy;

    type Io = TokioIo<Upgraded>;

    #[derive(Clone, Copy)]
    enum Opcode {
        Continuation = 0,
        Binary = 2,
        Close = 8,
        Ping = 9,
    }

    /// A final, masked WebSocket frame with any opcode, so that tests can also send invalid frames.
    fn client_frame(opcode: Opcode, payload: &[u8]) -> Vec<u8> {
        use egress::websocket::{Message, Outgoing};
        let mut wire = Vec::new();
        Outgoing::Data(Message::Binary(payload.to_vec().into())).encode(&mut wire, Some([0x12, 0x34, 0x56, 0x78]));
        wire[0] = 0x80 | opcode as u8;
        wire
    }

    async fn within<T>(what: impl Future<Output = T>) -> T {
        tokio::time::timeout(Duration::from_secs(10), what).await.expect("in time")
    }

    fn get(path: &str) -> Request<Empty<&'static [u8]>> {
        Request::get(path).body(Empty::new()).unwrap()
    }

    async fn body(response: Response<Incoming>) -> (StatusCode, String) {
        let status = response.status();
        let bytes = within(response.into_body().collect()).await.unwrap().to_bytes();
        (status, String::from_utf8(bytes.to_vec()).unwrap())
    }

    async fn fetch(node: &Arc<FakeNode>, path: &str) -> (StatusCode, String) {
        body(send(node, get(path)).await).await
    }

    fn upgrade(path: &str, to: &str, protocol: &str) -> Request<Empty<&'static [u8]>> {
        let request = Request::get(path).header(header::CONNECTION, "Upgrade").header(header::UPGRADE, to);
        let request = if to == "websocket" {
            request
                .header(header::SEC_WEBSOCKET_VERSION, "13")
                .header(header::SEC_WEBSOCKET_KEY, "dGhlIHNhbXBsZSBub25jZQ==")
                .header(header::SEC_WEBSOCKET_PROTOCOL, protocol)
        } else {
            request.header("X-Stream-Protocol-Version", protocol)
        };
        request.body(Empty::new()).unwrap()
    }

    async fn upgraded(node: &Arc<FakeNode>, path: &str, to: &str, protocol: &str) -> Io {
        let response = send(node, upgrade(path, to, protocol)).await;
        assert_eq!(response.status(), StatusCode::SWITCHING_PROTOCOLS);
        let name = if to == "websocket" { "sec-websocket-protocol" } else { "x-stream-protocol-version" };
        assert_eq!(response.headers()[name], protocol);
        TokioIo::new(hyper::upgrade::on(response).await.unwrap())
    }

    /// A WebSocket client that records the data of each channel and the close code.
    struct WebSocket {
        io: Io,
        channels: [String; 5],
        closed: Option<u16>,
        pongs: Vec<Vec<u8>>,
    }

    impl WebSocket {
        async fn open(node: &Arc<FakeNode>, path: &str, protocol: &str) -> Self {
            let io = upgraded(node, path, "websocket", protocol).await;
            Self { io, channels: Default::default(), closed: None, pongs: Vec::new() }
        }

        async fn send(&mut self, opcode: Opcode, payload: &[u8]) {
            let wire = client_frame(opcode, payload);
            self.io.write_all(&wire).await.unwrap();
        }

        async fn channel(&mut self, channel: u8, data: &[u8]) {
            self.send(Opcode::Binary, &[&[channel], data].concat()).await;
        }

        async fn frame(&mut self) -> (u8, Vec<u8>) {
            let head = self.io.read_u16().await.unwrap().to_be_bytes();
            let length = match head[1] {
                126 => usize::from(self.io.read_u16().await.unwrap()),
                127 => usize::try_from(self.io.read_u64().await.unwrap()).unwrap(),
                short => usize::from(short),
            };
            let mut payload = vec![0; length];
            self.io.read_exact(&mut payload).await.unwrap();
            (head[0] & 0x0f, payload)
        }

        async fn step(&mut self) {
            match within(self.frame()).await {
                (8, code) => self.closed = Some(u16::from_be_bytes([code[0], code[1]])),
                (10, payload) => self.pongs.push(payload),
                (_, payload) => {
                    let channel = usize::from(payload[0] & 0x0f);
                    self.channels[channel].push_str(std::str::from_utf8(&payload[1..]).unwrap());
                }
            }
        }

        async fn finish(mut self) -> Self {
            while self.closed.is_none() {
                self.step().await;
            }
            assert_eq!(self.closed, Some(1000));
            self.send(Opcode::Close, &1000u16.to_be_bytes()).await;
            self
        }

        fn status(&self) -> Value {
            serde_json::from_str(&self.channels[3]).unwrap()
        }
    }

    const EXEC: &str = "/exec/default/web/app";

    #[tokio::test]
    async fn serves_simple_endpoints() {
        let node = FakeNode::new();
        assert_eq!(fetch(&node, "/healthz").await, (StatusCode::OK, "ok".into()));
        assert_eq!(fetch(&node, "/nowhere").await.0, StatusCode::NOT_FOUND);
        let pods: Value = serde_json::from_str(&fetch(&node, "/pods").await.1).unwrap();
        assert_eq!((&pods["kind"], &pods["items"][0]["metadata"]["name"]), (&"PodList".into(), &"web".into()));
        let summary: Value = serde_json::from_str(&fetch(&node, "/stats/summary").await.1).unwrap();
        assert_eq!(summary["node"]["memory"]["workingSetBytes"], 60);
        assert!(summary["node"]["rlimit"]["maxpid"].as_u64() > Some(0), "{summary}");
        assert_eq!(summary["node"]["cpu"]["usageNanoCores"], Value::Null, "there is no rate in a single look");
        assert!(fetch(&node, "/metrics/resource").await.1.contains("\nnode_cpu_usage_seconds_total 5\n"));
        assert!(fetch(&node, "/metrics/cadvisor").await.1.contains("\nmachine_cpu_cores 2\n"));
        assert_eq!(fetch(&node, "/metrics/probes").await.0, StatusCode::OK);
        let health = "kubernetes_healthcheck{name=\"ping\",type=\"healthz\"} 1\n";
        assert!(fetch(&node, "/metrics/slis").await.1.contains(health));
        assert_eq!(fetch(&node, "/healthz/syncloop").await.1, "ok");
        assert!(fetch(&node, "/metrics").await.1.contains("kubelet_node_name{node=\"n1\"} 1\n"));
    }

    #[tokio::test]
    async fn log_errors_are_status_objects_with_upstream_messages() {
        let node = FakeNode::new();
        let message = async |path: &str| {
            let (code, text) = fetch(&node, path).await;
            let status: Value = serde_json::from_str(&text).unwrap();
            (code.as_u16(), status["message"].as_str().unwrap().to_owned())
        };
        assert_eq!(message("/containerLogs/default/gone/app").await, (404, "pods \"gone\" not found".into()));
        let previous = message("/containerLogs/default/web/app?previous=true").await;
        assert_eq!(previous, (400, "previous terminated container \"app\" in pod \"web\" not found".into()));
        node.running.send_replace(None);
        let waiting = message("/containerLogs/default/web/app").await;
        assert_eq!(waiting, (400, "container \"app\" in pod \"web\" is waiting to start: ContainerCreating".into()));
        assert_eq!(message("/containerLogs/default/web/app?tailLines=-3").await.0, 422);
    }

    #[tokio::test]
    async fn follow_streams_lines_until_the_container_exits() {
        let node = FakeNode::new();
        node.running.send_replace(None);
        let starting = {
            let node = node.clone();
            async move {
                // The request is in progress before the container starts.
                node.running.subscribe();
                tokio::task::yield_now().await;
                node.log("first");
                node.running.send_replace(Some(true));
            }
        };
        let request = send(&node, get("/containerLogs/default/web/app?follow=true&tailLines=5"));
        let (response, ()) = tokio::join!(request, starting);
        assert_eq!(response.status(), StatusCode::OK);
        let mut body = response.into_body();
        let mut next = async || {
            let frame = within(body.frame()).await?;
            Some(String::from_utf8(frame.unwrap().into_data().unwrap().to_vec()).unwrap())
        };
        assert_eq!(next().await.as_deref(), Some("first\n"));
        node.log("second");
        assert_eq!(next().await.as_deref(), Some("second\n"));
        node.running.send_replace(Some(false));
        assert_eq!(next().await, None);
    }

    #[tokio::test]
    async fn log_read_error_aborts_the_response() {
        let node = FakeNode::new();
        node.log("first");
        let mut body = send(&node, get("/containerLogs/default/web/app?follow=true")).await.into_body();
        let first = within(body.frame()).await.unwrap().unwrap().into_data().unwrap();
        assert_eq!(&first[..], b"first\n");
        std::fs::rename(node.log_path(), node.logs.path().join("0.log.1")).unwrap();
        std::fs::create_dir(node.log_path()).unwrap();
        assert!(within(body.frame()).await.unwrap().is_err());
    }

    #[tokio::test]
    async fn exec_over_websocket_v5_closes_stdin() {
        let node = FakeNode::new();
        let path = format!("{EXEC}?command=cat&stdin=true&stdout=true&stderr=true");
        let mut client = WebSocket::open(&node, &path, "v5.channel.k8s.io").await;
        client.send(Opcode::Ping, b"alive").await;
        client.channel(0, b"hello ").await;
        client.channel(0, b"world").await;
        client.channel(255, &[0]).await;
        let client = client.finish().await;
        assert_eq!(client.channels[1], "hello world");
        assert_eq!(client.pongs, [b"alive"]);
        assert_eq!(client.status()["status"], "Success");
    }

    #[tokio::test]
    async fn exit_codes_and_failures_are_reported_as_status() {
        let node = FakeNode::new();
        let run = async |command: &str, protocol: &str| {
            let path = format!("{EXEC}?{command}&output=1&error=1");
            WebSocket::open(&node, &path, protocol).await.finish().await
        };
        let exit = run("command=exit&command=7", "v4.channel.k8s.io").await.status();
        assert_eq!(exit["reason"], "NonZeroExitCode");
        assert_eq!(exit["details"]["causes"][0]["message"], "7");
        let none = run("command=none", "v5.channel.k8s.io").await.status();
        assert_eq!(none["reason"], "InternalError");
        assert!(none["message"].as_str().unwrap().contains("executable file not found in $PATH"), "{none}");
        let warn = run("command=warn", "v5.channel.k8s.io").await;
        assert_eq!((warn.channels[1].as_str(), warn.channels[2].as_str()), ("", "careful"));
        let old = run("command=exit&command=7", "channel.k8s.io").await;
        assert!(old.channels[3].starts_with("command terminated with non-zero exit code"), "{}", old.channels[3]);
    }

    #[tokio::test]
    async fn resize_reaches_the_terminal() {
        let node = FakeNode::new();
        let path = format!("{EXEC}?command=size&stdout=true&stdin=true&tty=true");
        let mut client = WebSocket::open(&node, &path, "v5.channel.k8s.io").await;
        client.channel(4, br#"{"Width":132,"Height":43}"#).await;
        assert_eq!(client.finish().await.channels[1], "132x43");
    }

    #[tokio::test]
    async fn base64_channels_carry_text() {
        let node = FakeNode::new();
        let path = format!("{EXEC}?command=hi&stdout=true");
        let mut client = WebSocket::open(&node, &path, "v4.base64.channel.k8s.io").await;
        let mut frames = Vec::new();
        loop {
            let (opcode, payload) = within(client.frame()).await;
            if opcode == 8 {
                break;
            }
            frames.push(String::from_utf8(payload).unwrap());
        }
        // The empty greeting, then ["hi"] in Base64, then the status.
        assert_eq!(frames[..2], ["1", "1WyJoaSJd"]);
        assert!(frames[2].starts_with('3'));
    }

    #[tokio::test]
    async fn protocol_violation_closes_the_connection() {
        let node = FakeNode::new();
        let path = format!("{EXEC}?command=sleep&stdin=true&stdout=true");
        let mut client = WebSocket::open(&node, &path, "v5.channel.k8s.io").await;
        client.send(Opcode::Continuation, b"of nothing").await;
        while client.closed.is_none() {
            client.step().await;
        }
        assert_eq!(client.closed, Some(1002));
    }

    #[tokio::test]
    async fn rejected_upgrades_have_plain_text_errors() {
        let node = FakeNode::new();
        let path = format!("{EXEC}?command=cat&stdout=true");
        assert_eq!(fetch(&node, &path).await.0, StatusCode::BAD_REQUEST);
        let unknown = body(send(&node, upgrade(&path, "websocket", "chat")).await).await;
        assert_eq!(unknown.0, StatusCode::FORBIDDEN);
        let missing = upgrade("/exec/default/web/nope?command=cat&stdout=1", "websocket", "v5.channel.k8s.io");
        let missing = body(send(&node, missing).await).await;
        assert_eq!(missing, (StatusCode::INTERNAL_SERVER_ERROR, "container not found (\"nope\")".into()));
        let gone = upgrade("/exec/default/gone/app?command=cat&stdout=1", "SPDY/3.1", "v4.channel.k8s.io");
        let gone = body(send(&node, gone).await).await;
        assert_eq!(gone, (StatusCode::NOT_FOUND, "pod does not exist".into()));
        let empty = upgrade(&format!("{EXEC}?stdout=1"), "SPDY/3.1", "v4.channel.k8s.io");
        assert_eq!(send(&node, empty).await.status(), StatusCode::BAD_REQUEST);
    }

    #[tokio::test]
    async fn exec_over_spdy_runs_on_named_streams() {
        let node = FakeNode::new();
        let path = format!("{EXEC}?command=cat&input=1&output=1&error=1");
        let mut client = Spdy::new(upgraded(&node, &path, "SPDY/3.1", "v4.channel.k8s.io").await);
        let error = client.open(&[("streamtype", "error")], false).await;
        let stdin = client.open(&[("streamtype", "stdin")], false).await;
        let stdout = client.open(&[("streamtype", "stdout")], false).await;
        let stderr = client.open(&[("streamtype", "stderr")], false).await;
        client.data(stdin, b"over spdy", true).await;
        let status: Value = serde_json::from_str(&within(client.read_to_end(error)).await).unwrap();
        assert_eq!(status["status"], "Success");
        assert_eq!(client.text(stdout), "over spdy");
        assert!(client.ended(stdout) && client.ended(stderr));
    }

    #[tokio::test]
    async fn attach_uses_the_container_tty_and_stdin_settings() {
        let node = FakeNode::new();
        let path = "/attach/default/web/u-1/app?stdin=true&stdout=true&stderr=true";
        let mut client = WebSocket::open(&node, path, "v5.channel.k8s.io").await;
        client.channel(0, b"to the container").await;
        client.channel(255, &[0]).await;
        let client = client.finish().await;
        assert_eq!((client.channels[1].as_str(), &client.status()["status"]), ("to the container", &"Success".into()));
        let spec = node.attached.lock().unwrap();
        assert!(spec.stdin && spec.stdout && spec.stderr);
    }

    #[tokio::test]
    async fn run_returns_the_output() {
        let node = FakeNode::new();
        let post = |cmd: &str| {
            Request::post(format!("/run/default/web/app?cmd={cmd}")).body(Empty::<&'static [u8]>::new()).unwrap()
        };
        assert_eq!(body(send(&node, post("hello")).await).await, (StatusCode::OK, "[\"hello\"]".into()));
        assert_eq!(send(&node, post("exit%203")).await.status(), StatusCode::INTERNAL_SERVER_ERROR);
    }

    /// Entering a namespace requires privileges, even the current one.
    pub(super) fn may_enter_namespaces() -> bool {
        let root = nix::unistd::geteuid().is_root();
        if !root {
            skip::because!("port-forward tests need root to enter network namespaces");
        }
        root
    }

    /// A server that echoes each connection's input in upper case, after the input has ended.
    pub(super) async fn uppercase_echo_server() -> u16 {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let mut text = String::new();
                stream.read_to_string(&mut text).await.unwrap();
                stream.write_all(text.to_uppercase().as_bytes()).await.unwrap();
            }
        });
        port
    }

    /// Nothing listens on this port, and no other test can be assigned it.
    const CLOSED_PORT: u16 = 1;

    async fn forward<I>(client: &mut Spdy<I>, request: &str, port: u16) -> (u32, u32)
    where
        I: tokio::io::AsyncRead + tokio::io::AsyncWrite,
    {
        let port = port.to_string();
        let headers = |kind| [("streamtype", kind), ("port", port.as_str()), ("requestid", request)];
        let error = client.open(&headers("error"), true).await;
        let data = client.open(&headers("data"), false).await;
        (error, data)
    }

    async fn forwards_work<I>(mut client: Spdy<I>)
    where
        I: tokio::io::AsyncRead + tokio::io::AsyncWrite,
    {
        let port = uppercase_echo_server().await;
        let (first_error, first) = forward(&mut client, "0", port).await;
        let (second_error, second) = forward(&mut client, "1", port).await;
        client.data(second, b"two", true).await;
        client.data(first, b"one", true).await;
        assert_eq!(within(client.read_to_end(first)).await, "ONE");
        assert_eq!(within(client.read_to_end(second)).await, "TWO");
        assert_eq!(within(client.read_to_end(first_error)).await, "");
        assert_eq!(within(client.read_to_end(second_error)).await, "");
        let port = CLOSED_PORT;
        let (error, _) = forward(&mut client, "2", port).await;
        let text = within(client.read_to_end(error)).await;
        let expected =
            format!("error forwarding port {port} to pod web, uid u-1: failed to connect to localhost:{port}");
        assert!(text.starts_with(&expected) && text.contains("refused"), "{text}");
    }

    #[tokio::test]
    async fn ports_are_forwarded_over_spdy() {
        if may_enter_namespaces() {
            let node = FakeNode::new();
            let io = upgraded(&node, "/portForward/default/web", "SPDY/3.1", "portforward.k8s.io").await;
            forwards_work(Spdy::new(io)).await;
        }
    }

    /// A client's end of a WebSocket tunnel, as a byte stream.
    fn tunnel(io: Io) -> DuplexStream {
        let (near, far) = tokio::io::duplex(16 << 10);
        let (mut from_near, mut to_near) = tokio::io::split(far);
        let (mut input, mut output) = tokio::io::split(io);
        tokio::spawn(async move {
            let mut buffer = vec![0; 1000];
            while let Ok(read @ 1..) = from_near.read(&mut buffer).await {
                let wire = client_frame(Opcode::Binary, &buffer[..read]);
                output.write_all(&wire).await.unwrap();
            }
        });
        tokio::spawn(async move {
            while let Ok(head) = input.read_u16().await {
                let length = match head & 0x7f {
                    126 => u64::from(input.read_u16().await.unwrap()),
                    127 => input.read_u64().await.unwrap(),
                    short => u64::from(short),
                };
                tokio::io::copy(&mut (&mut input).take(length), &mut to_near).await.unwrap();
            }
        });
        near
    }

    #[tokio::test]
    async fn ports_are_forwarded_over_spdy_in_a_websocket() {
        if may_enter_namespaces() {
            let node = FakeNode::new();
            let protocol = "SPDY/3.1+portforward.k8s.io";
            let io = upgraded(&node, "/portForward/default/web", "websocket", protocol).await;
            forwards_work(Spdy::new(tunnel(io))).await;
        }
    }

    #[tokio::test]
    async fn ports_are_forwarded_over_websocket_channels() {
        if may_enter_namespaces() {
            let node = FakeNode::new();
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let port = listener.local_addr().unwrap().port();
            let path = format!("/portForward/default/web?ports={port}");
            let io = upgraded(&node, &path, "websocket", "v4.channel.k8s.io").await;
            let mut client = WebSocket { io, channels: Default::default(), closed: None, pongs: Vec::new() };
            let greeting = port.to_le_bytes();
            for channel in [0, 1] {
                assert_eq!(within(client.frame()).await.1, [channel, greeting[0], greeting[1]]);
            }
            client.channel(0, b"ping").await;
            let (mut stream, _) = within(listener.accept()).await.unwrap();
            let mut buffer = [0; 4];
            within(stream.read_exact(&mut buffer)).await.unwrap();
            stream.write_all(b"pong").await.unwrap();
            assert_eq!((&buffer, within(client.frame()).await.1), (b"ping", b"\0pong".to_vec()));
        }
    }

    #[tokio::test]
    async fn port_forward_requires_a_running_pod() {
        let node = FakeNode::new();
        node.running.send_replace(Some(false));
        let request = upgrade("/portForward/default/web", "SPDY/3.1", "portforward.k8s.io");
        let (status, text) = body(send(&node, request).await).await;
        assert_eq!(status, StatusCode::BAD_REQUEST);
        assert!(text.starts_with("unable to forward port because pod is not running"), "{text}");
    }

    #[tokio::test]
    async fn connect_relays_bytes() {
        let node = FakeNode::new();
        let connect = |port: u16| {
            let uri = format!("127.0.0.1:{port}");
            Request::builder().method(Method::CONNECT).uri(uri).body(Empty::<&'static [u8]>::new()).unwrap()
        };
        let response = send(&node, connect(uppercase_echo_server().await)).await;
        assert_eq!(response.status(), StatusCode::OK);
        let mut io = TokioIo::new(hyper::upgrade::on(response).await.unwrap());
        io.write_all(b"through").await.unwrap();
        io.shutdown().await.unwrap();
        let mut text = String::new();
        within(io.read_to_string(&mut text)).await.unwrap();
        assert_eq!(text, "THROUGH");
        assert_eq!(send(&node, connect(CLOSED_PORT)).await.status(), StatusCode::BAD_GATEWAY);
    }
}

/// Tests of the kubelet API with the real kubectl. Between them is the smallest API server that kubectl accepts:
/// discovery, one pod, and a proxy for its subresources, including upgrades.
#[cfg(test)]
mod kubectl_tests {
    use std::convert::Infallible;
    use std::path::PathBuf;
    use std::process::{Output, Stdio};
    use std::sync::Arc;
    use std::time::Duration;

    use http::{Request, Response, StatusCode, Uri};
    use hyper::body::Incoming;
    use hyper_util::rt::TokioIo;
    use serde_json::{Value, json};
    use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, Lines};
    use tokio::net::{TcpListener, TcpStream};
    use tokio::process::{Child, ChildStdout, Command};
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::TaskTracker;

    use super::responses::{self, Body};
    use super::testing::FakeNode;
    use super::{Api, serve};

    const TIMEOUT: Duration = Duration::from_secs(60);

    fn kubectl_path() -> Option<PathBuf> {
        let folders = std::env::var_os("PATH").unwrap_or_default();
        let found = std::env::split_paths(&folders).map(|f| f.join("kubectl")).find(|k| k.is_file());
        if found.is_none() {
            skip::because!("there is no kubectl in PATH");
        }
        found
    }

    /// The proxying API server and the kubectl command line.
    struct KubectlFixture {
        kubectl: PathBuf,
        server: String,
        home: tempfile::TempDir,
    }

    impl KubectlFixture {
        async fn new(node: &Arc<FakeNode>) -> Option<KubectlFixture> {
            let kubectl = kubectl_path()?;
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let server = format!("http://{}", listener.local_addr().unwrap());
            let node = node.clone();
            tokio::spawn(async move {
                while let Ok((stream, _)) = listener.accept().await {
                    tokio::spawn(serve_api(stream, node.clone()));
                }
            });
            Some(KubectlFixture { kubectl, server, home: tempfile::tempdir().unwrap() })
        }

        fn command(&self, args: &[&str]) -> Command {
            let mut command = Command::new(&self.kubectl);
            command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default()).env("HOME", self.home.path());
            command.args(["--server", &self.server]).args(args).kill_on_drop(true);
            command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
            command
        }

        async fn output(&self, mut command: Command, input: &[u8]) -> Output {
            let mut child = command.spawn().unwrap();
            if let Some(mut stdin) = child.stdin.take() {
                stdin.write_all(input).await.unwrap();
            }
            tokio::time::timeout(TIMEOUT, child.wait_with_output()).await.expect("kubectl in time").unwrap()
        }

        async fn run(&self, args: &[&str]) -> (Option<i32>, String, String) {
            let output = self.output(self.command(args), b"").await;
            (output.status.code(), text(&output.stdout), text(&output.stderr))
        }
    }

    fn text(bytes: &[u8]) -> String {
        String::from_utf8_lossy(bytes).into_owned()
    }

    async fn serve_api(stream: TcpStream, node: Arc<FakeNode>) {
        let service = hyper::service::service_fn(move |request| {
            let node = node.clone();
            async move { Ok::<_, Infallible>(route(request, &node).await) }
        });
        let connection = hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service);
        drop(connection.with_upgrades().await);
    }

    async fn route(request: Request<Incoming>, node: &Arc<FakeNode>) -> Response<Body> {
        let path = request.uri().path().to_owned();
        let pod = "/api/v1/namespaces/default/pods/web";
        let found = |value: Value| responses::json(&value);
        match path.strip_prefix(pod) {
            Some("") => found(json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"namespace": "default", "name": "web", "uid": "u-1"},
            "spec": {"containers": [{"name": "app", "stdin": true}]},
            "status": {"phase": "Running", "containerStatuses": [{"name": "app", "state": {"running": {}}}]}})),
            Some(subresource) => forward(request, subresource.trim_start_matches('/'), node).await,
            None => match path.as_str() {
                "/api" => found(json!({"kind": "APIVersions", "versions": ["v1"]})),
                "/apis" => found(json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": []})),
                "/api/v1" => found(json!({"kind": "APIResourceList", "groupVersion": "v1", "resources": [
                {"name": "pods", "singularName": "pod", "namespaced": true, "kind": "Pod", "verbs": ["get"]}]})),
                _ => responses::text(StatusCode::NOT_FOUND, "not here"),
            },
        }
    }

    /// Proxies the request to the node, including both directions of an upgraded connection.
    async fn forward(mut request: Request<Incoming>, subresource: &str, node: &Arc<FakeNode>) -> Response<Body> {
        let target = match subresource {
            "log" => "/containerLogs/default/web/app",
            "exec" => "/exec/default/web/app",
            "attach" => "/attach/default/web/app",
            "portforward" => "/portForward/default/web",
            _ => return responses::text(StatusCode::NOT_FOUND, "no such subresource"),
        };
        let query = request.uri().query().unwrap_or_default();
        *request.uri_mut() = format!("{target}?{query}").parse::<Uri>().unwrap();
        let (ours, theirs) = tokio::io::duplex(64 << 10);
        tokio::spawn(serve(ours, Api::new(node.clone(), TaskTracker::new(), CancellationToken::new())));
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(theirs)).await.unwrap();
        tokio::spawn(connection.with_upgrades());
        let near = hyper::upgrade::on(&mut request);
        let mut response = sender.send_request(request).await.unwrap();
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let far = hyper::upgrade::on(&mut response);
            tokio::spawn(async move {
                let (near, far) = tokio::try_join!(near, far).unwrap();
                drop(tokio::io::copy_bidirectional(&mut TokioIo::new(near), &mut TokioIo::new(far)).await);
            });
        }
        response
            .map(|body| http_body_util::BodyExt::map_err(body, std::io::Error::other))
            .map(http_body_util::BodyExt::boxed)
    }

    /// Recent versions of kubectl use WebSocket, or SPDY if that is disabled.
    const TRANSPORTS: [(&str, &str); 2] = [("true", "WebSocket"), ("false", "SPDY")];

    fn set_transport(command: &mut Command, websocket: &str) {
        command.env("KUBECTL_REMOTE_COMMAND_WEBSOCKETS", websocket).env("KUBECTL_PORT_FORWARD_WEBSOCKETS", websocket);
    }

    #[tokio::test]
    async fn kubectl_execs_over_websocket_and_spdy() {
        let node = FakeNode::new();
        let Some(lab) = KubectlFixture::new(&node).await else { return };
        for (websocket, name) in TRANSPORTS {
            let mut command = lab.command(&["exec", "-i", "web", "--", "cat"]);
            set_transport(&mut command, websocket);
            command.stdin(Stdio::piped());
            let output = lab.output(command, &b"0123456789".repeat(20_000)).await;
            assert_eq!(output.stdout.len(), 200_000, "{name}: {}", text(&output.stderr));
            assert_eq!(output.status.code(), Some(0), "{name}");
            // Some versions of kubectl drop data that arrives before they have created all WebSocket streams. They have
            // done so once they send the end of stdin.
            let mut command = lab.command(&["exec", "-i", "web", "--", "exit", "7", "later"]);
            set_transport(&mut command, websocket);
            command.stdin(Stdio::piped());
            let output = lab.output(command, b"").await;
            assert_eq!(output.status.code(), Some(7), "{name}: {}", text(&output.stderr));
            assert_eq!(text(&output.stderr), "command terminated with exit code 7\n", "{name}");
            let mut command = lab.command(&["exec", "-i", "web", "--", "warn", "later"]);
            set_transport(&mut command, websocket);
            command.stdin(Stdio::piped());
            assert_eq!(text(&lab.output(command, b"").await.stderr), "careful", "{name}");
        }
    }

    #[tokio::test]
    async fn kubectl_attaches() {
        let node = FakeNode::new();
        let Some(lab) = KubectlFixture::new(&node).await else { return };
        for (websocket, name) in TRANSPORTS {
            let mut command = lab.command(&["attach", "-i", "-q", "web"]);
            set_transport(&mut command, websocket);
            command.stdin(Stdio::piped());
            let output = lab.output(command, b"hello").await;
            assert_eq!(text(&output.stdout), "hello", "{name}: {}", text(&output.stderr));
        }
    }

    #[tokio::test]
    async fn kubectl_reads_logs() {
        let node = FakeNode::new();
        let Some(lab) = KubectlFixture::new(&node).await else { return };
        (0..10).for_each(|n| node.log(&format!("line {n}")));
        let (code, out, err) = lab.run(&["logs", "web", "--tail", "2"]).await;
        assert_eq!((code, out.as_str()), (Some(0), "line 8\nline 9\n"), "{err}");
        let (code, _, err) = lab.run(&["logs", "web", "--previous"]).await;
        let words = "Error from server (BadRequest): previous terminated container \"app\" in pod \"web\" not found\n";
        assert_eq!((code, err.as_str()), (Some(1), words));
        let mut follower = lab.command(&["logs", "-f", "web", "--tail", "1"]).spawn().unwrap();
        let mut lines = BufReader::new(follower.stdout.take().unwrap()).lines();
        let mut next = async || tokio::time::timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap();
        assert_eq!(next().await.as_deref(), Some("line 9"));
        node.log("more");
        assert_eq!(next().await.as_deref(), Some("more"));
        node.running.send_replace(Some(false));
        assert_eq!(next().await, None);
        assert!(tokio::time::timeout(TIMEOUT, follower.wait()).await.unwrap().unwrap().success());
    }

    /// Parses the port that kubectl listens on from its output. The reader is returned too, because kubectl exits if
    /// its output is closed.
    async fn forwarding(child: &mut Child) -> (u16, Lines<BufReader<ChildStdout>>) {
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let line = tokio::time::timeout(TIMEOUT, lines.next_line()).await.unwrap().unwrap().unwrap_or_default();
        let port =
            line.strip_prefix("Forwarding from 127.0.0.1:").and_then(|rest| rest.split(' ').next()?.parse().ok());
        (port.unwrap_or_else(|| panic!("kubectl says {line:?}")), lines)
    }

    #[tokio::test]
    async fn kubectl_forwards_ports_over_websocket_and_spdy() {
        let node = FakeNode::new();
        let Some(lab) = KubectlFixture::new(&node).await else { return };
        if !super::tests::may_enter_namespaces() {
            return;
        }
        let target = super::tests::uppercase_echo_server().await;
        for (websocket, name) in TRANSPORTS {
            let mut command = lab.command(&["port-forward", "web", &format!(":{target}"), "--address", "127.0.0.1"]);
            set_transport(&mut command, websocket);
            let mut child = command.spawn().unwrap();
            let (port, _output) = forwarding(&mut child).await;
            for _ in 0..3 {
                let talk = async {
                    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
                    stream.write_all(b"hello").await.unwrap();
                    stream.shutdown().await.unwrap();
                    let mut answer = String::new();
                    stream.read_to_string(&mut answer).await.unwrap();
                    answer
                };
                assert_eq!(tokio::time::timeout(TIMEOUT, talk).await.expect(name), "HELLO", "{name}");
            }
            child.kill().await.unwrap();
        }
    }
}
