//! The steady clients of the traffic model. They never retry a request.
//!
//! HTTP, Service and DNS clients use a new socket for each request, and do not wait for earlier responses. A WebSocket
//! client has one connection and one message in flight. After a failure, it reconnects for the next message.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use futures::{SinkExt as _, StreamExt as _};
use http::header::HOST;
use http::{Request, StatusCode};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Bytes;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, MutexGuard};
use rk_tests::host::in_namespace;
use rk_tests::traffic::{dns_address, dns_query};
use tokio::net::{TcpStream, UdpSocket};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{MissedTickBehavior, interval};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;

use super::accounting::{ClientId, Kind, Outcome, Sample};

const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// A lost SYN is sent again after one second, so it fails the request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const SITE: &str = "shop.example";
pub(super) const WEBSOCKET_PATH: &str = "/socket";
const SERVICE_NAME: &str = "web.default.svc.cluster.local";
const CLUSTER_DNS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 43, 0, 10), 53);

/// The completed requests of all clients.
#[derive(Clone, Default)]
pub(super) struct Recorder(Arc<Mutex<Vec<Sample>>>);

impl Recorder {
    pub(super) fn samples(&self) -> MutexGuard<'_, Vec<Sample>> {
        self.0.lock()
    }

    fn record(&self, client: ClientId, sent: Instant, outcome: Outcome) {
        self.samples().push(Sample { client, sent, completed: Instant::now(), outcome });
    }
}

/// The clients in one network namespace. Dropping it cancels their requests, which are then not counted.
pub(super) struct Clients {
    runtime: Runtime,
    recorder: Recorder,
    pub(super) ids: Vec<ClientId>,
}

impl Clients {
    pub(super) fn new(namespace: &File, recorder: &Recorder) -> anyhow::Result<Self> {
        // The worker thread inherits the namespace, and runs all tasks.
        let runtime = in_namespace(namespace, || Builder::new_multi_thread().worker_threads(1).enable_all().build());
        Ok(Self {
            runtime: runtime.context("cannot start the clients' thread")?,
            recorder: recorder.clone(),
            ids: Vec::new(),
        })
    }

    /// Starts a client of `address`, which is a pool address or the Service's cluster IP. A DNS client expects that
    /// address in each response.
    pub(super) fn start(&mut self, client: ClientId, address: Ipv4Addr) {
        let recorder = self.recorder.clone();
        self.ids.push(client);
        match client.kind {
            Kind::Http | Kind::Service => self.runtime.spawn(send_requests(client, recorder, move || get(address))),
            Kind::Dns => self.runtime.spawn(send_requests(client, recorder, move || resolve(address))),
            Kind::WebSocket => self.runtime.spawn(send_messages(client, recorder, address)),
        };
    }
}

async fn with_timeout<T>(request: impl Future<Output = anyhow::Result<T>>) -> Result<T, String> {
    let result = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    result.unwrap_or_else(|_| Err(anyhow!("timed out"))).map_err(|error| format!("{error:#}"))
}

/// The client is counted from its first response on, because its pod may start before the rest of its node.
async fn send_requests<F>(client: ClientId, recorder: Recorder, request: impl Fn() -> F)
where
    F: Future<Output = anyhow::Result<String>> + Send + 'static,
{
    while with_timeout(request()).await.is_err() {
        tokio::time::sleep(REQUEST_INTERVAL).await;
    }
    let mut ticks = interval(REQUEST_INTERVAL);
    loop {
        ticks.tick().await;
        let (recorder, response) = (recorder.clone(), request());
        tokio::spawn(async move {
            let sent = Instant::now();
            let outcome = with_timeout(response).await.map_or_else(Outcome::Failed, Outcome::Response);
            recorder.record(client, sent, outcome);
        });
    }
}

async fn get(address: Ipv4Addr) -> anyhow::Result<String> {
    let stream = TcpStream::connect((address, 80)).await.context("cannot connect")?;
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let request = Request::get("/").header(HOST, SITE).body(Empty::<Bytes>::new())?;
    let exchange = async move {
        let response = sender.send_request(request).await?;
        ensure!(response.status() == StatusCode::OK, "HTTP {}", response.status());
        let body = response.into_body().collect().await?.to_bytes();
        anyhow::Ok(String::from_utf8_lossy(&body).into_owned())
    };
    // The connection ends when the exchange drops the sender. An error of the connection also fails the exchange.
    tokio::join!(exchange, connection).0
}

async fn resolve(expected: Ipv4Addr) -> anyhow::Result<String> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).await?;
    socket.connect(CLUSTER_DNS).await?;
    let query = dns_query(SERVICE_NAME)?;
    socket.send(&query).await?;
    let mut response = [0; 512];
    let read = socket.recv(&mut response).await?;
    let address = dns_address(&response[..read])?;
    ensure!(address == expected, "{SERVICE_NAME} resolves to {address}");
    Ok(address.to_string())
}

async fn send_messages(client: ClientId, recorder: Recorder, address: Ipv4Addr) {
    let mut ticks = interval(REQUEST_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut connection = None;
    for number in 0_u64.. {
        ticks.tick().await;
        let sent = Instant::now();
        let failure = if connection.is_some() { Outcome::Broken } else { Outcome::Failed };
        let outcome = match with_timeout(Box::pin(exchange_message(connection.take(), address, number))).await {
            Ok(socket) => {
                connection = Some(socket);
                Outcome::Response(String::new())
            }
            Err(error) => failure(error),
        };
        recorder.record(client, sent, outcome);
    }
}

/// Connects if there is no connection, sends a message and waits for its echo. Returns the connection.
async fn exchange_message(
    connection: Option<WebSocketStream<TcpStream>>,
    address: Ipv4Addr,
    number: u64,
) -> anyhow::Result<WebSocketStream<TcpStream>> {
    let mut socket = match connection {
        Some(socket) => socket,
        None => {
            let stream = TcpStream::connect((address, 80)).await.context("cannot connect")?;
            let url = format!("ws://{SITE}{WEBSOCKET_PATH}");
            tokio_tungstenite::client_async(url, stream).await.context("cannot upgrade")?.0
        }
    };
    let message = Message::text(number.to_string());
    socket.send(message.clone()).await?;
    let echo = socket.next().await.context("the connection was closed")??;
    ensure!(echo == message, "received {echo:?} instead of {message:?}");
    Ok(socket)
}
