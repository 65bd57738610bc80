//! A scripted HTTP server that both nodes can reach, and pods that depend on its responses.

use crate::compat::api_shape::{items, text};
use rk_tests::cluster::START;
use rk_tests::host::in_namespace;
use rk_tests::upstream::RawClient;
use rk_tests::{Host, until};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

pub(super) const NAMESPACE: &str = "/api/v1/namespaces/default";

/// It runs until the test's process ends.
pub(super) struct Peer {
    /// The server also listens on the host's loopback address.
    pub(super) address: SocketAddr,
}

impl Peer {
    /// `respond` gets the head of a request, and returns the raw response. Then the connection is closed.
    pub(super) fn start(host: &Host, respond: impl Fn(&str) -> Vec<u8> + Copy + Send + 'static) -> Self {
        let listener = in_namespace(&host.network_namespace(), || TcpListener::bind("0.0.0.0:0")).expect("listen");
        let port = listener.local_addr().expect("get the address").port();

        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The client may close the connection early.
                std::thread::spawn(move || serve(&stream, respond).ok());
            }
        });
        Self { address: SocketAddr::new(host.address.parse().expect("an IP address"), port) }
    }
}

fn serve(mut stream: &TcpStream, respond: impl Fn(&str) -> Vec<u8>) -> std::io::Result<()> {
    let lines = BufReader::new(stream).lines().map_while(Result::ok);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    stream.write_all(&respond(&head.join("\n")))?;

    // An unread request body would reset the connection.
    stream.shutdown(Shutdown::Write)?;
    stream.read_to_end(&mut Vec::new()).map(drop)
}

/// A pod on the host's network, which needs no working CNI plugin.
pub(super) fn pod(name: &str, node: &str, mut container: Value) -> Value {
    container["name"] = "main".into();
    let spec = json!({
        "nodeName": node, "hostNetwork": true, "automountServiceAccountToken": false, "containers": [container],
    });
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"peer": ""}}, "spec": spec})
}

/// Creates the pods, and waits for the result of each. That is `ready`, or what `classify` returns for the message of
/// one of its events, together with that message.
pub(super) fn run(
    client: &RawClient,
    pods: &[Value],
    classify: fn(&str) -> Option<&'static str>,
) -> Vec<(&'static str, String)> {
    for pod in pods {
        client.ok("POST", &format!("{NAMESPACE}/pods"), Some(pod));
    }

    until("every pod has a result", START * 5, || {
        let lists = ["pods?labelSelector=peer", "events?fieldSelector=type%3DWarning"];
        let lists = lists.map(|list| client.ok("GET", &format!("{NAMESPACE}/{list}"), None));

        let result = |pod: &Value| {
            let name = &pod["metadata"]["name"];
            let found = lists.iter().find_map(|list| result_of(name, items(&list["items"]), classify));
            found.ok_or_else(|| format!("{name} has none"))
        };
        pods.iter().map(result).collect::<Result<Vec<_>, _>>()
    })
}

fn result_of(
    pod_name: &Value,
    objects: &[Value],
    classify: fn(&str) -> Option<&'static str>,
) -> Option<(&'static str, String)> {
    objects.iter().find_map(|object| {
        if object["metadata"]["name"] == *pod_name && object["status"]["containerStatuses"][0]["ready"] == true {
            return Some(("ready", String::new()));
        }

        let message = text(&object["message"]);
        let result = classify(message).filter(|_| object["involvedObject"]["name"] == *pod_name)?;
        Some((result, message.to_owned()))
    })
}
