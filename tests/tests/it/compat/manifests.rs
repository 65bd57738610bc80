//! Sends the untidy manifests of `manifests.yaml` to kube-apiserver and to rk as dry runs, and compares the status codes
//! and the resulting objects.

use super::api_shape::diff;
use rk_tests::cluster::START;
use rk_tests::kubectl::Kubectl;
use rk_tests::process::Background;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;

/// docs/reference/compatibility.md lists them.
const KNOWN_DIFFERENCES: [&str; 7] = [
    "yaml ConfigMap boolean-as-a-string",
    "yaml ConfigMap boolean-keys",
    "yaml ConfigMap comment-without-a-space",
    "yaml ConfigMap tab-on-an-empty-line",
    "json ConfigMap half-a-surrogate-pair",
    "json ConfigMap repeated-mapping",
    "json Container numbers-as-quantities",
];

/// The parts of manifests by format, kind and name.
type Parts = BTreeMap<String, BTreeMap<String, BTreeMap<String, String>>>;

struct Manifest {
    name: String,
    format: String,
    kind: String,
    body: Vec<u8>,
}

/// The status code, and the object if the server accepted it.
pub(super) type Response = (u16, Value);

fn manifests() -> Vec<Manifest> {
    let parts: Parts = serde_yaml_ng::from_str(include_str!("manifests.yaml")).expect("parse manifests.yaml");
    let mut manifests = Vec::new();

    for (format, kinds) in &parts {
        for (kind, parts) in kinds {
            for (name, part) in parts {
                let (object_kind, text) = complete(format, kind, part);
                let files = if name == "plain" { saved_forms(&text) } else { vec![(name.as_str(), text.into_bytes())] };

                manifests.extend(files.into_iter().map(|(name, body)| Manifest {
                    name: format!("{format} {kind} {name}"),
                    format: format.clone(),
                    kind: object_kind.to_owned(),
                    body,
                }));
            }
        }
    }
    manifests
}

/// Returns the kind and the text of the whole object.
fn complete<'a>(format: &str, kind: &'a str, part: &str) -> (&'a str, String) {
    if kind == "Container" {
        let template = format!(r#""template": {{"spec": {{"containers": [{{"name": "a", "image": "a", {part}}}]}}}}"#);
        return complete(format, "PodTemplate", &template);
    }

    let text = match format {
        "yaml" => format!("apiVersion: v1\nkind: {kind}\nmetadata:\n  name: a\n{part}"),
        _ => format!("{{\"apiVersion\": \"v1\",\n\"kind\": \"{kind}\", \"metadata\": {{\"name\": \"a\"}}, {part}}}"),
    };
    (kind, text)
}

/// The same text as editors and templates save it.
fn saved_forms(text: &str) -> Vec<(&'static str, Vec<u8>)> {
    let with_mark = format!("\u{feff}{text}");
    let utf16 = with_mark.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let latin1 = text.chars().map(|character| u8::try_from(character).expect("a Latin-1 character")).collect();

    let texts = [
        ("plain", text.to_owned()),
        ("byte-order-mark", with_mark),
        ("crlf", text.replace('\n', "\r\n")),
        ("cr", text.replace('\n', "\r")),
        ("trailing-spaces", text.replace('\n', "  \n")),
        ("indented", format!("  {}", text.replace('\n', "\n  "))),
        ("separators", format!("# comment\n---\n{text}\n---\n")),
        ("directive-and-end-marker", format!("%YAML 1.1\n---\n{text}\n...\n")),
        ("two-documents", format!("{text}\n---\n{text}")),
        ("kind-in-another-case", text.replace("kind", "Kind")),
    ];
    let files = texts.into_iter().map(|(name, text)| (name, text.into_bytes()));
    files.chain([("utf-16", utf16), ("latin-1", latin1)]).collect()
}

/// Sends each manifest unchanged, which only `kubectl proxy` can do.
pub(super) fn send_all(kubectl: &Kubectl<'_>) -> Vec<Response> {
    // The path of a Unix socket must be short.
    let directory = tempfile::tempdir_in("/tmp").expect("create a temporary directory");
    let socket = directory.path().join("proxy.sock");
    let command = kubectl.command(&["proxy", &format!("--unix-socket={}", socket.display())]);
    let _proxy = Background::start(command, &directory.path().join("proxy.log"));
    rk_tests::until("kubectl proxy listens", START, || UnixStream::connect(&socket));

    manifests().iter().map(|manifest| send(&socket, manifest)).collect()
}

fn send(socket: &Path, manifest: &Manifest) -> Response {
    let Manifest { format, kind, body, .. } = manifest;
    let head = format!(
        "POST /api/v1/namespaces/default/{}s?dryRun=All HTTP/1.0\r\nHost: localhost\r\nAccept: application/json\r\n\
         Content-Type: application/{format}\r\nContent-Length: {}\r\n\r\n",
        kind.to_lowercase(),
        body.len()
    );

    let mut stream = UnixStream::connect(socket).expect("connect to kubectl proxy");
    stream.set_read_timeout(Some(START)).expect("set a timeout");
    stream.write_all(&[head.as_bytes(), body].concat()).expect("send the request");
    let mut response = String::new();
    stream.read_to_string(&mut response).expect("read the response");

    let code = response.split(' ').nth(1).and_then(|code| code.parse().ok()).expect("read the status code");
    if code != 201 {
        return (code, Value::Null);
    }

    let (_, json) = response.split_once("\r\n\r\n").expect("the response has a body");
    let mut object: Value = serde_json::from_str(json).expect("the response is JSON");
    for generated in ["uid", "creationTimestamp", "managedFields"] {
        object["metadata"][generated] = Value::Null;
    }
    (code, object)
}

pub(super) fn compare(upstream: &[Response], rk: &[Response]) -> Vec<String> {
    let accepted = upstream.iter().filter(|(code, _)| *code == 201).count();
    assert!(accepted > upstream.len() / 2, "kube-apiserver accepts only {accepted} manifests");

    let mut differences = Vec::new();
    for (Manifest { name, .. }, (upstream, rk)) in manifests().into_iter().zip(upstream.iter().zip(rk)) {
        match (KNOWN_DIFFERENCES.contains(&name.as_str()), upstream == rk) {
            (true, true) => differences.push(format!("{name} is no longer a difference")),
            (false, false) if upstream.0 != rk.0 => {
                differences.push(format!("{name}: upstream responds with {}, rk with {}", upstream.0, rk.0));
            }
            (false, false) => diff(&name, Some(&upstream.1), Some(&rk.1), &mut differences),
            _ => {}
        }
    }
    differences
}
