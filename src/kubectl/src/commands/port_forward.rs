//! `kubectl port-forward`: each connection to a local port is a WebSocket of its own to the pod's.

use std::net::IpAddr;

use bytes::BytesMut;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Result, told};
use crate::printers::output::say;
use crate::resource::pods;
use crate::resource::session::{Session, Target};
use crate::transport::api::{Call, segment};
use crate::transport::listen;
use crate::transport::spdy::{self, Frame};
use crate::transport::websocket::{self, Sender};

const PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// The two streams of a connection.
const PROBLEMS: u32 = 1;
const DATA: u32 = 3;
const BLOCK: usize = 32 << 10;

/// `8080:80`, `80`, `:80`, `8080:http`: the local port, 0 for any, and the pod's or service's.
fn pair(text: &str) -> Result<(Option<u16>, String)> {
    let wrong = || told(format!("invalid port format '{text}': it is [LOCAL_PORT:]REMOTE_PORT"));
    let (local, remote) = text.split_once(':').map_or((None, text), |(local, remote)| (Some(local), remote));
    if remote.is_empty() {
        return Err(wrong());
    }
    let local = match local {
        Some("") => Some(0),
        Some(local) => Some(local.parse().map_err(|_| wrong())?),
        None => None,
    };
    Ok((local, remote.to_owned()))
}

/// The pod's port that a number or name means, for a service by its ports.
fn port(pod: &Value, service: Option<&Value>, wanted: &str) -> Result<u16> {
    let number = |value: &Value| value.as_u64().and_then(|port| u16::try_from(port).ok());
    let named = |name: &str| {
        let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
        let mut ports = containers.flat_map(|container| container["ports"].as_array().into_iter().flatten());
        ports.find(|port| port["name"] == name).and_then(|port| number(&port["containerPort"]))
    };
    let missing = || told(format!("Pod '{}' does not have a named port '{wanted}'", pods::name(pod)));
    let Some(service) = service else {
        return wanted.parse().or_else(|_| named(wanted).ok_or_else(missing));
    };
    let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
    let found = ports.find(|port| {
        port["name"] == wanted || port["port"].as_u64().is_some_and(|number| wanted.parse() == Ok(number))
    });
    let service_name = service["metadata"]["name"].as_str().unwrap_or_default();
    let found = found.ok_or_else(|| told(format!("Service {service_name} does not have a service port {wanted}")))?;
    match &found["targetPort"] {
        Value::String(name) => named(name).ok_or_else(missing),
        target => number(target).or_else(|| number(&found["port"])).ok_or_else(missing),
    }
}

/// Whether the pod says that nothing but UDP is there, which no connection reaches.
fn is_udp(pod: &Value, port: u16) -> bool {
    let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    let ports = containers.flat_map(|container| container["ports"].as_array().into_iter().flatten());
    let said: Vec<&Value> = ports.filter(|it| it["containerPort"] == port).map(|it| &it["protocol"]).collect();
    !said.is_empty() && said.iter().all(|protocol| **protocol == "UDP")
}

/// Where a local port leads.
struct Way {
    path: String,
    remote: u16,
}

fn usage() -> Error {
    told(
        "TYPE/NAME and list of ports are required for port-forward\nSee 'kubectl port-forward -h' for help and examples",
    )
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let [word, ports @ ..] = session.args.words.as_slice() else { return Err(usage()) };
    if ports.is_empty() {
        return Err(usage());
    }
    let target = pods::meant(session, word).await?;
    let pod = pods::one_of(session, &target).await?;
    if pod["status"]["phase"] != "Running" {
        return Err(told(format!(
            "unable to forward port because pod is not running. Current status={}",
            pod["status"]["phase"].as_str().unwrap_or_default()
        )));
    }
    let service =
        if target.resource.kind == "Service" { Some(session.api.json(Call::get(target.path())).await?) } else { None };
    let mut open = Vec::new();
    for text in ports {
        let (local, wanted) = pair(text)?;
        let remote = port(&pod, service.as_ref(), &wanted)?;
        if is_udp(&pod, remote) {
            return Err(told(format!("UDP protocol is not supported for {wanted}")));
        }
        // As upstream: without a local port it is the number that was asked for.
        let local = local.unwrap_or_else(|| wanted.parse().unwrap_or(remote));
        open.append(&mut bound(session, &target, &pod, local, remote).await?);
    }
    let serving = open.into_iter().map(|(listener, way)| serve(session, listener, way));
    futures::future::try_join_all(serving).await.map(drop)
}

async fn bound(
    session: &Session,
    target: &Target,
    pod: &Value,
    local: u16,
    remote: u16,
) -> Result<Vec<(TcpListener, Way)>> {
    let mut addresses = session.args.listed("address");
    if addresses.is_empty() {
        addresses.push("localhost");
    }
    let (mut open, mut port, mut failure) = (Vec::new(), local, None);
    for address in addresses
        .into_iter()
        .flat_map(|address| if address == "localhost" { vec!["127.0.0.1", "::1"] } else { vec![address] })
    {
        let ip: IpAddr = address.parse().map_err(|_| told(format!("{address} is not a valid IP")))?;
        let listener = match TcpListener::bind((ip, port)).await {
            Ok(listener) => listener,
            Err(error) => {
                failure = Some(told(format!("unable to listen on port {port}: {address}: {error}")));
                continue;
            }
        };
        let place = listener.local_addr()?;
        // The same for all addresses, where any would do.
        port = place.port();
        say(format!("Forwarding from {place} -> {remote}"))?;
        let pods = session.known("pods")?.path(Some(&target.namespace));
        let path = format!("{pods}/{}/portforward", segment(pods::name(pod)));
        open.push((listener, Way { path, remote }));
    }
    // A machine may lack one of the two addresses of localhost.
    match failure {
        Some(failure) if open.is_empty() => Err(failure),
        _ => Ok(open),
    }
}

async fn serve(session: &Session, listener: TcpListener, way: Way) -> Result<()> {
    let mut connections = futures::stream::FuturesUnordered::new();
    loop {
        tokio::select! {
            (stream, _) = listen::next(|| listener.accept()) => {
                say(format!("Handling connection for {}", listener.local_addr()?.port()))?;
                connections.push(connection(session, stream, &way));
            }
            Some(ended) = futures::StreamExt::next(&mut connections) => {
                if let Err(error) = ended {
                    eprintln!("{error}");
                }
            }
        }
    }
}

/// The pair of streams that the protocol wants for a connection: one for what goes wrong, one for the data.
async fn connection(session: &Session, stream: TcpStream, way: &Way) -> Result<()> {
    let (mut messages, sender) = websocket::open(session.api.upgrade(&way.path, PROTOCOL).await?).await;
    let port = way.remote.to_string();
    let mut opening = Vec::new();
    for (id, kind) in [(PROBLEMS, "error"), (DATA, "data")] {
        spdy::open(&mut opening, id, &[("streamtype", kind), ("port", &port), ("requestid", "0")]);
    }
    // Of one's own problems nobody there wants to hear.
    spdy::data(&mut opening, PROBLEMS, &[], true);
    sender.whole(opening).await;
    let (input, mut output) = stream.into_split();
    let _sending = AbortOnDropHandle::new(tokio::spawn(forward(input, sender.clone())));
    let (mut wire, mut problem) = (BytesMut::new(), String::new());
    'connected: while let Some(message) = messages.whole().await? {
        wire.extend_from_slice(&message);
        while let Some(frame) = spdy::take(&mut wire) {
            match frame {
                Frame::Data { id: DATA, data, last } => {
                    // Whoever called may have hung up.
                    let is_over = output.write_all(&data).await.is_err() || last;
                    if is_over {
                        break 'connected;
                    }
                }
                Frame::Data { id: PROBLEMS, data, last } => {
                    problem.push_str(&String::from_utf8_lossy(&data));
                    if last && !problem.is_empty() {
                        break 'connected;
                    }
                }
                Frame::Reset { id: DATA } => break 'connected,
                Frame::Ping(echo) => {
                    sender.whole(echo.to_vec()).await;
                }
                _ => {}
            }
        }
    }
    sender.close().await;
    if problem.is_empty() {
        return Ok(());
    }
    Err(told(format!("an error occurred forwarding to port {}: {}", way.remote, problem.trim())))
}

async fn forward(mut input: OwnedReadHalf, sender: Sender) {
    let mut block = vec![0; BLOCK];
    loop {
        let length = input.read(&mut block).await.unwrap_or(0);
        let mut frame = Vec::with_capacity(length + 8);
        spdy::data(&mut frame, DATA, &block[..length], length == 0);
        if !sender.whole(frame).await || length == 0 {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn ports_are_numbers_names_and_pairs() {
        assert_eq!(pair("8080:80").unwrap(), (Some(8080), "80".into()));
        assert_eq!(pair("80").unwrap(), (None, "80".into()));
        assert_eq!(pair(":http").unwrap(), (Some(0), "http".into()));
        assert!(pair("8080:").is_err() && pair("x:80").is_err());
    }

    #[test]
    fn what_speaks_udp_alone_is_not_reached() {
        let port = |protocol: &str, number: u16| json!({"containerPort": number, "protocol": protocol});
        let ports = [port("UDP", 53), port("TCP", 53), port("UDP", 123)];
        let pod = json!({"spec": {"containers": [{"ports": ports}]}});
        assert_eq!([53, 123, 80].map(|port| is_udp(&pod, port)), [false, true, false]);
    }

    #[test]
    fn a_services_port_leads_to_the_pods() {
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"ports": [{"name": "http", "containerPort": 8080}]}]}});
        let service = json!({"metadata": {"name": "s"}, "spec": {"ports": [{"name": "web", "port": 80, "targetPort": "http"}, {"port": 90, "targetPort": 9}]}});
        let lead = |service: Option<&Value>, wanted: &str| port(&pod, service, wanted).ok();
        assert_eq!([lead(None, "81"), lead(None, "http"), lead(None, "no")], [Some(81), Some(8080), None]);
        let service = Some(&service);
        assert_eq!(
            [lead(service, "80"), lead(service, "web"), lead(service, "90"), lead(service, "99")],
            [Some(8080), Some(8080), Some(9), None]
        );
    }
}
