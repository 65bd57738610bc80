//! Runs readiness probes against sloppy HTTP servers, and probes that cannot run, on both nodes.

use super::NODES;
use super::peer::{self, Peer};
use rk_tests::Host;
use rk_tests::kubelet::PAUSE_IMAGE;
use rk_tests::upstream::RawClient;
use serde_json::{Value, json};

/// A name, the response, and the result that both nodes must report. CI runs the first three.
const RESPONSES: [(&str, &str, &str); 13] = [
    ("line-feeds", "HTTP/1.0 200\nServer: old\n\nok", "ready"),
    ("space-before-colon", "HTTP/1.1 200 OK\r\nX-Name : a\r\nContent-Length: 2\r\n\r\nok", "ready"),
    ("no-status-line", "ok\r\n", "failed"),
    ("folded-header", "HTTP/1.1 200 OK\r\nX-Name: a\r\n b\r\n\r\n", "ready"),
    ("two-spaces", "HTTP/1.1  200  OK\r\n\r\n", "ready"),
    ("equal-lengths", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 2\r\n\r\nok", "ready"),
    ("different-lengths", "HTTP/1.1 200 OK\r\nContent-Length: 2\r\nContent-Length: 3\r\n\r\nok", "failed"),
    ("long-body", "HTTP/1.1 200 OK\r\nContent-Length: 1\r\n\r\nok", "ready"),
    (
        "chunks-and-length",
        "HTTP/1.1 200 OK\r\nContent-Length: 9\r\nTransfer-Encoding: Chunked\r\n\r\n2\r\nok\r\n0\r\n\r\n",
        "ready",
    ),
    ("continue", "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n", "ready"),
    ("redirect-without-location", "HTTP/1.1 302 Found\r\n\r\n", "ready"),
    ("header-without-colon", "HTTP/1.1 200 OK\r\nhealthy\r\n\r\n", "failed"),
    ("no-end-of-headers", "HTTP/1.1 200 OK\r\n", "failed"),
];

/// A name, the probe's handler, and the expected result.
fn cases(peer: &Peer) -> Vec<(&'static str, Value, &'static str)> {
    let mut cases = vec![
        ("unknown-port-name", json!({"httpGet": {"port": "http"}}), "errored"),
        ("missing-command", json!({"exec": {"command": ["missing"]}}), "errored"),
    ];

    let count = if rk_tests::is_long_form() { RESPONSES.len() } else { 3 };
    for (name, _, expected) in &RESPONSES[..count] {
        let get = json!({"host": peer.address.ip(), "port": peer.address.port(), "path": name});
        cases.push((*name, json!({"httpGet": get}), *expected));
    }
    cases
}

pub(super) fn compare(host: &Host, client: &RawClient) -> String {
    let peer = Peer::start(host, |head| {
        let found = RESPONSES.iter().find(|(name, ..)| head.starts_with(&format!("GET /{name} ")));
        found.map(|(_, response, _)| response.as_bytes().to_vec()).unwrap_or_default()
    });

    let mut pods = Vec::new();
    let mut expected = Vec::new();
    for (name, mut probe, result) in cases(&peer) {
        // On a busy machine, a timeout must not decide the result.
        probe["timeoutSeconds"] = 60.into();
        probe["periodSeconds"] = 2.into();

        for node in NODES {
            let name = format!("{name}-{node}");
            pods.push(peer::pod(&name, node, json!({"image": PAUSE_IMAGE, "readinessProbe": probe})));
            expected.push((name, result));
        }
    }

    let mut differences = String::new();
    for ((name, expected), (result, message)) in expected.into_iter().zip(peer::run(client, &pods, result)) {
        if result != expected {
            differences += &format!("{name}: the probe's result is {result}, not {expected}: {message}\n");
        }
    }
    differences
}

/// Classifies the message of a warning event.
fn result(message: &str) -> Option<&'static str> {
    ["failed", "errored"].into_iter().find(|result| message.starts_with(&format!("Readiness probe {result}")))
}
