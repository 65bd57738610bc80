//! `kubectl port-forward`. Each local connection uses its own WebSocket to the pod's port.

use std::net::IpAddr;

use bytes::BytesMut;
use egress::relay;
use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::net::tcp::OwnedReadHalf;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::task::AbortOnDropHandle;

use crate::error::{Error, Result, local_error};
use crate::printers::output::print_line;
use crate::resource::pods;
use crate::resource::session::{Session, Target};
use crate::transport::api::{ApiRequest, segment};
use crate::transport::listen;
use crate::transport::spdy::{self, Frame};
use crate::transport::websocket::{self, Sender};

const PROTOCOL: &str = "SPDY/3.1+portforward.k8s.io";
/// The IDs of a connection's error and data streams.
const ERRORS: u32 = 1;
const DATA: u32 = 3;

/// Parses `8080:80`, `80`, `:80` or `8080:http` into the local port (0 for any) and the remote port.
fn pair(text: &str) -> Result<(Option<u16>, String)> {
    let wrong = || local_error(format!("invalid port format '{text}': expected [LOCAL_PORT:]REMOTE_PORT"));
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

/// Resolves a port number or name to a container port, through the Service's ports if there is a Service.
fn port(pod: &Value, service: Option<&Value>, wanted: &str) -> Result<u16> {
    let number = |value: &Value| value.as_u64().and_then(|port| u16::try_from(port).ok());
    let named = |name: &str| {
        let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
        let mut ports = containers.flat_map(|container| container["ports"].as_array().into_iter().flatten());
        ports.find(|port| port["name"] == name).and_then(|port| number(&port["containerPort"]))
    };
    let missing = || local_error(format!("Pod '{}' does not have a named port '{wanted}'", pods::name(pod)));
    let Some(service) = service else {
        return wanted.parse().or_else(|_| named(wanted).ok_or_else(missing));
    };
    let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
    let found = ports.find(|port| {
        port["name"] == wanted || port["port"].as_u64().is_some_and(|number| wanted.parse() == Ok(number))
    });
    let service_name = service["metadata"]["name"].as_str().unwrap_or_default();
    let found =
        found.ok_or_else(|| local_error(format!("Service {service_name} does not have a service port {wanted}")))?;
    match &found["targetPort"] {
        Value::String(name) => named(name).ok_or_else(missing),
        target => number(target).or_else(|| number(&found["port"])).ok_or_else(missing),
    }
}

/// Whether the pod declares this port only for UDP, which cannot be forwarded.
fn is_udp(pod: &Value, port: u16) -> bool {
    let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
    let ports = containers.flat_map(|container| container["ports"].as_array().into_iter().flatten());
    let said: Vec<&Value> = ports.filter(|it| it["containerPort"] == port).map(|it| &it["protocol"]).collect();
    !said.is_empty() && said.iter().all(|protocol| **protocol == "UDP")
}

/// The target of a local port.
struct ForwardTarget {
    path: String,
    remote: u16,
}

fn usage() -> Error {
    local_error(
        "TYPE/NAME and list of ports are required for port-forward\nSee 'kubectl port-forward -h' for help and examples",
    )
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let [word, ports @ ..] = session.args.words.as_slice() else { return Err(usage()) };
    if ports.is_empty() {
        return Err(usage());
    }
    let target = pods::resolve(session, word).await?;
    let pod = pods::one_of(session, &target).await?;
    if pod["status"]["phase"] != "Running" {
        return Err(local_error(format!(
            "unable to forward port because pod is not running. Current status={}",
            pod["status"]["phase"].as_str().unwrap_or_default()
        )));
    }
    let service = if target.resource.kind == "Service" {
        Some(session.api.json(ApiRequest::get(target.path())).await?)
    } else {
        None
    };
    let mut open = Vec::new();
    for text in ports {
        let (local, wanted) = pair(text)?;
        let remote = port(&pod, service.as_ref(), &wanted)?;
        if is_udp(&pod, remote) {
            return Err(local_error(format!("UDP protocol is not supported for {wanted}")));
        }
        // As upstream does, default the local port to the requested number.
        let local = local.unwrap_or_else(|| wanted.parse().unwrap_or(remote));
        open.append(&mut bind_listeners(session, &target, &pod, local, remote).await?);
    }
    let serving = open.into_iter().map(|(listener, forward_target)| serve(session, listener, forward_target));
    futures::future::try_join_all(serving).await.map(drop)
}

async fn bind_listeners(
    session: &Session,
    target: &Target,
    pod: &Value,
    local: u16,
    remote: u16,
) -> Result<Vec<(TcpListener, ForwardTarget)>> {
    let mut addresses = session.args.listed("address");
    if addresses.is_empty() {
        addresses.push("localhost");
    }
    let (mut open, mut port, mut failure) = (Vec::new(), local, None);
    for address in addresses
        .into_iter()
        .flat_map(|address| if address == "localhost" { vec!["127.0.0.1", "::1"] } else { vec![address] })
    {
        let ip: IpAddr = address.parse().map_err(|_| local_error(format!("{address} is not a valid IP")))?;
        let listener = match TcpListener::bind((ip, port)).await {
            Ok(listener) => listener,
            Err(error) => {
                failure = Some(local_error(format!("unable to listen on port {port}: {address}: {error}")));
                continue;
            }
        };
        let place = listener.local_addr()?;
        // Reuse an automatically chosen port for the other addresses.
        port = place.port();
        print_line(format!("Forwarding from {place} -> {remote}"))?;
        let pods = session.built_in_resource("pods")?.path(Some(&target.namespace));
        let path = format!("{pods}/{}/portforward", segment(pods::name(pod)));
        open.push((listener, ForwardTarget { path, remote }));
    }
    // A host may lack one of the two localhost addresses.
    match failure {
        Some(failure) if open.is_empty() => Err(failure),
        _ => Ok(open),
    }
}

async fn serve(session: &Session, listener: TcpListener, forward_target: ForwardTarget) -> Result<()> {
    let mut connections = futures::stream::FuturesUnordered::new();
    loop {
        tokio::select! {
            (stream, _) = listen::next(|| listener.accept()) => {
                print_line(format!("Handling connection for {}", listener.local_addr()?.port()))?;
                connections.push(connection(session, stream, &forward_target));
            }
            Some(ended) = futures::StreamExt::next(&mut connections) => {
                if let Err(error) = ended {
                    eprintln!("{error}");
                }
            }
        }
    }
}

/// Forwards one connection over the protocol's pair of streams: one for errors and one for data.
async fn connection(session: &Session, stream: TcpStream, forward_target: &ForwardTarget) -> Result<()> {
    let (mut messages, sender) = websocket::open(session.api.upgrade(&forward_target.path, PROTOCOL).await?).await;
    let port = forward_target.remote.to_string();
    let mut opening = Vec::new();
    for (id, kind) in [(ERRORS, "error"), (DATA, "data")] {
        spdy::open(&mut opening, id, &[("streamtype", kind), ("port", &port), ("requestid", "0")]);
    }
    // The client sends nothing on the error stream.
    spdy::data(&mut opening, ERRORS, &[], true);
    sender.send_raw(opening).await;
    stream.set_nodelay(true)?;
    let (input, mut output) = stream.into_split();
    let _sending = AbortOnDropHandle::new(tokio::spawn(forward(input, sender.clone())));
    let (mut wire, mut problem) = (BytesMut::new(), String::new());
    'connected: while let Some(message) = messages.next_raw().await? {
        wire.extend_from_slice(&message);
        while let Some(frame) = spdy::take(&mut wire) {
            match frame {
                Frame::Data { id: DATA, data, last } => {
                    // The local client may have disconnected.
                    let is_over = output.write_all(&data).await.is_err() || last;
                    if is_over {
                        break 'connected;
                    }
                }
                Frame::Data { id: ERRORS, data, last } => {
                    problem.push_str(&String::from_utf8_lossy(&data));
                    if last && !problem.is_empty() {
                        break 'connected;
                    }
                }
                Frame::Reset { id: DATA } => break 'connected,
                Frame::Ping(echo) => {
                    sender.send_raw(echo.to_vec()).await;
                }
                _ => {}
            }
        }
    }
    sender.close().await;
    if problem.is_empty() {
        return Ok(());
    }
    Err(local_error(format!("an error occurred forwarding to port {}: {}", forward_target.remote, problem.trim())))
}

async fn forward(mut input: OwnedReadHalf, sender: Sender) {
    loop {
        let chunk = relay::read_chunk(&mut input).await.unwrap_or_default();
        let mut frame = Vec::with_capacity(chunk.len() + 8);
        spdy::data(&mut frame, DATA, &chunk, chunk.is_empty());
        if !sender.send_raw(frame).await || chunk.is_empty() {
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
    fn rejects_udp_only_ports() {
        let port = |protocol: &str, number: u16| json!({"containerPort": number, "protocol": protocol});
        let ports = [port("UDP", 53), port("TCP", 53), port("UDP", 123)];
        let pod = json!({"spec": {"containers": [{"ports": ports}]}});
        assert_eq!([53, 123, 80].map(|port| is_udp(&pod, port)), [false, true, false]);
    }

    #[test]
    fn service_port_maps_to_container_port() {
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
