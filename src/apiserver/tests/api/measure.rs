//! How long the server itself takes for reads, without TLS and a network:
//! `cargo test --release -p apiserver --test api -- --ignored --nocapture measure`.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use apiserver::{AuditFile, AuditLog, AuditPolicy, AuditSettings};
use bytes::Bytes;
use http::{Method, Request};
use http_body_util::{BodyExt, Empty};
use hyper_util::rt::TokioIo;
use serde_json::json;

use crate::server::Server;

const PODS: &str = "/api/v1/namespaces/default/pods";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const GETS: u32 = 20_000;

#[tokio::test]
#[ignore = "a measurement"]
async fn lists_of_two_thousand_pods() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    for n in 0..2000 {
        let env: Vec<_> = (0..5).map(|at| json!({"name": format!("E{at}"), "value": format!("value-{at}")})).collect();
        let container = json!({"name": "c", "image": "registry.k8s.io/e2e-test-images/busybox:1.37.0-1", "env": env,
            "command": ["sleep", "3600"], "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}},
            "readinessProbe": {"httpGet": {"path": "/", "port": 80}}});
        let labels = json!({"app": "load", "shard": (n % 10).to_string()});
        let metadata = json!({"name": format!("pod-{n:05}"), "labels": labels});
        admin
            .create(PODS, json!({"metadata": metadata, "spec": {"schedulerName": "nobody", "containers": [container]}}))
            .await;
    }
    let table = "application/json;as=Table;v=v1;g=meta.k8s.io";
    for accept in ["application/json", "application/vnd.kubernetes.protobuf", table] {
        for path in [PODS.to_owned(), format!("{PODS}?resourceVersion=0")] {
            let client = admin.with(&[("accept", accept)]);
            let (mut best, mut size, begun) = (Duration::MAX, 0, Instant::now());
            while begun.elapsed() < Duration::from_secs(5) {
                let begin = Instant::now();
                let mut body = client.send(Method::GET, &path, "application/json", None).await.into_body();
                size = 0;
                while let Some(frame) = body.frame().await {
                    size += frame.unwrap().into_data().unwrap().len();
                }
                best = best.min(begin.elapsed());
            }
            println!("{accept} {path}: {size} B, best {best:?}");
        }
    }
}

#[tokio::test]
#[ignore = "a measurement"]
async fn gets_of_a_small_object() {
    let folder = Arc::new(tempfile::tempdir().unwrap());
    let file = AuditFile { path: folder.path().join("audit.log"), size: 100 << 20, backups: 1, age: None };
    let (policy, log) = (AuditPolicy::built_in().unwrap(), Some(AuditLog::File(file)));
    let server = Server::start_audited(folder, AuditSettings { policy, log, webhook: None }).await;
    let admin = server.admin();
    admin.create(MAPS, json!({"metadata": {"name": "m"}, "data": {"payload": "x".repeat(1024)}})).await;
    let path = format!("{MAPS}/m");
    let begun = Instant::now();
    for _ in 0..GETS {
        let response = admin.send(Method::GET, &path, "application/json", None).await;
        assert!(response.into_body().collect().await.unwrap().to_bytes().len() > 1024);
    }
    println!("alone: {:?}", begun.elapsed() / GETS);
    let stream = server.connect("admin", "system:masters", &["http/1.1"]).await;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let begun = Instant::now();
    for _ in 0..GETS {
        let request = Request::get(path.as_str()).header("host", "localhost").body(Empty::<Bytes>::new()).unwrap();
        sender.ready().await.unwrap();
        let response = sender.send_request(request).await.unwrap();
        assert!(response.into_body().collect().await.unwrap().to_bytes().len() > 1024);
    }
    println!("over TLS, with the client's part: {:?}", begun.elapsed() / GETS);
}
