//! `metrics.k8s.io`, served from a mock node's stats.

use std::{
    convert::Infallible,
    io,
    net::SocketAddr,
    sync::{Arc, OnceLock},
    time::Duration,
};

use apiserver::{ApiServer, Config, NodeDialer, NodeStream, User};
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use pki::Ca;
use serde_json::{Value, json};
use storage::Store;

use crate::server::{Client, config};

const API: &str = "/apis/metrics.k8s.io/v1beta1";
const MERGE: &str = "application/merge-patch+json";

/// One node, `n1`, which runs the pod with this UID.
#[derive(Clone, Default)]
struct OneNode(Arc<OnceLock<String>>);

fn summary(uid: &str) -> String {
    let used = |cores: u64, bytes: u64| {
        let time = "2026-01-02T03:04:05.6Z";
        let cpu =
            json!({"time": time, "usageNanoCores": cores, "windowMilliseconds": 15500, "usageCoreNanoSeconds": 1});
        (cpu, json!({"time": time, "usageBytes": bytes, "workingSetBytes": bytes}))
    };
    let container = |name: &str, (cpu, memory): (Value, Value)| json!({"name": name, "cpu": cpu, "memory": memory});
    let (cpu, memory) = used(1_500_000_000, 3 << 30);
    let containers = [container("a", used(250_000_001, 20 << 20)), container("b", used(0, 1 << 20))];
    let pod = json!({"podRef": {"name": "web", "namespace": "default", "uid": uid}, "containers": containers});
    json!({"node": {"nodeName": "n1", "cpu": cpu, "memory": memory}, "pods": [pod]}).to_string()
}

/// The node's history, which covers only the pod in `default`.
fn history_response(query: &str) -> String {
    let is_there = query.contains("of=pods&namespace=default&");
    let pods = if is_there { json!([{"namespace": "default", "name": "web"}]) } else { json!([]) };
    json!({"from": "2026-01-02T03:04:05Z", "stepSeconds": 1800, "pods": pods}).to_string()
}

impl NodeDialer for OneNode {
    fn dial(&self, node: String, _: Arc<User>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        let answer = summary(self.0.get().unwrap());
        Box::pin(async move {
            if node != "n1" {
                return Err(io::Error::new(io::ErrorKind::NotConnected, "no such node"));
            }
            let (ours, theirs) = tokio::io::duplex(16 << 10);
            let service = hyper::service::service_fn(move |request: Request<Incoming>| {
                let body = match request.uri().path() {
                    "/history" => history_response(request.uri().query().unwrap()),
                    _ => {
                        assert_eq!(request.uri(), "/stats/summary?only_cpu_and_memory=true");
                        answer.clone()
                    }
                };
                let body = Full::new(Bytes::from(body));
                async move { Ok::<_, Infallible>(Response::new(body)) }
            });
            let builder = hyper::server::conn::http1::Builder::new();
            tokio::spawn(builder.serve_connection(TokioIo::new(theirs), service));
            Ok(Box::new(ours) as Box<dyn NodeStream>)
        })
    }

    fn dial_tcp(&self, _: Option<String>, _: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        Box::pin(async { Err(io::ErrorKind::NotConnected.into()) })
    }
}

/// A user who may see current pod metrics may see their history, in the same namespaces.
async fn check_history(api: &ApiServer, admin: &Client) {
    let pods = format!("{API}/namespaces/default/pods");
    let (code, told) = admin.get(&format!("{pods}?history=24h")).await;
    assert_eq!((code, &told["nodes"][0]), (200, &json!({"node": "", "error": "no such node"})));
    assert_eq!(
        (&told["nodes"][1]["node"], &told["nodes"][1]["history"]["pods"][0]["name"]),
        (&json!("n1"), &json!("web"))
    );
    assert_eq!(admin.get(&format!("{pods}?history=soon")).await.0, 400);
    assert_eq!(admin.get(&format!("{pods}?history=24h&fieldSelector=metadata.name%3Dweb")).await.0, 400);
    assert_eq!(admin.get(&format!("{API}/nodes/n3?history=24h")).await.0, 404);

    let (rbac, group) = ("/apis/rbac.authorization.k8s.io/v1/namespaces/default", "rbac.authorization.k8s.io");
    let rules = json!([{"apiGroups": ["metrics.k8s.io"], "resources": ["nodes", "pods"], "verbs": ["get", "list"]}]);
    admin.create(&format!("{rbac}/roles"), json!({"metadata": {"name": "reader"}, "rules": rules})).await;
    let role = json!({"apiGroup": group, "kind": "Role", "name": "reader"});
    let subjects = json!([{"apiGroup": group, "kind": "User", "name": "jane"}]);
    let binding = json!({"metadata": {"name": "jane"}, "roleRef": role, "subjects": subjects});
    admin.create(&format!("{rbac}/rolebindings"), binding).await;
    let jane = Client::new(api, "jane", &[]);
    jane.until(&format!("{pods}?history=24h"), |code, _| code == 200).await;
    for path in ["pods", "nodes", "nodes/n1", "namespaces/kube-system/pods"] {
        assert_eq!(jane.get(&format!("{API}/{path}?history=24h")).await.0, 403, "{path}");
    }
    // The user's role applies to this path, but nothing is served there.
    assert_eq!(jane.get(&format!("{API}/namespaces/default/nodes/n1?history=24h")).await.0, 404);
}

/// Both versions return the same data, and the newer one is preferred.
async fn check_versions(admin: &Client) {
    let (_, group) = admin.get("/apis/metrics.k8s.io").await;
    assert_eq!(
        (&group["preferredVersion"]["version"], &group["versions"][1]["version"]),
        (&json!("v1"), &json!("v1beta1"))
    );
    let newer = "/apis/metrics.k8s.io/v1";
    let (code, pod) = admin.get(&format!("{newer}/namespaces/default/pods/web")).await;
    assert_eq!((code, &pod["apiVersion"], &pod["window"]), (200, &json!("metrics.k8s.io/v1"), &json!("15.5s")));
    let (_, nodes) = admin.get(&format!("{newer}/nodes")).await;
    assert_eq!(
        (&nodes["apiVersion"], &nodes["items"][0]["usage"]["cpu"]),
        (&json!("metrics.k8s.io/v1"), &json!("1500m"))
    );
    for version in ["v1", "v1beta1"] {
        let path = format!("/apis/apiregistration.k8s.io/v1/apiservices/{version}.metrics.k8s.io");
        admin.until(&path, |code, service| code == 200 && service["status"]["conditions"][0]["status"] == "True").await;
    }
}

/// A pod that runs on a node.
async fn run(admin: &Client, name: &str, node: &str) -> String {
    let pods = "/api/v1/namespaces/default/pods";
    let spec = json!({"nodeName": node, "containers": [{"name": "a", "image": "i"}, {"name": "b", "image": "i"}]});
    let made = admin.create(pods, json!({"metadata": {"name": name, "labels": {"app": name}}, "spec": spec})).await;
    let status = json!({"status": {"phase": "Running"}});
    assert_eq!(admin.patch(&format!("{pods}/{name}/status"), MERGE, status).await.0, 200);
    made["metadata"]["uid"].as_str().unwrap().to_owned()
}

async fn text(client: &Client, path: &str) -> String {
    let body = client.send(Method::GET, path, "application/json", None).await.into_body();
    String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap()
}

#[tokio::test]
async fn serves_metrics_like_metrics_server() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::load_or_create(dir.path(), "ca", "test-ca", Timestamp::now()).unwrap();
    let store = Store::open(storage::Config::new(dir.path().join("db"), 1)).await.unwrap();
    let settings = config(dir.path(), &ca, store.clone(), ([127, 0, 0, 1], 6443).into());
    let running = OneNode::default();
    let api = ApiServer::start(Config { dialer: Arc::new(running.clone()), ..settings }).await.unwrap();
    let admin = Client::new(&api, "admin", &["system:masters"]);
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    for node in ["n1", "n2"] {
        admin.create("/api/v1/nodes", json!({"metadata": {"name": node, "labels": {"rack": node}}})).await;
    }
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let meta = json!({"name": "data", "labels": {"excluded_from_alerts": "true"}});
    admin.create(claims, json!({"metadata": meta, "spec": spec})).await;
    running.0.set(run(&admin, "web", "n1").await).unwrap();
    run(&admin, "lost", "n2").await;

    let (code, pod) = admin.get(&format!("{API}/namespaces/default/pods/web")).await;
    assert_eq!((code, &pod["kind"], &pod["apiVersion"]), (200, &json!("PodMetrics"), &json!("metrics.k8s.io/v1beta1")));
    assert_eq!((&pod["timestamp"], &pod["window"]), (&json!("2026-01-02T03:04:05Z"), &json!("15.5s")));
    assert_eq!(pod["containers"][0], json!({"name": "a", "usage": {"cpu": "250000001n", "memory": "20Mi"}}));
    assert_eq!(pod["containers"][1]["usage"]["cpu"], "0");

    let (_, nodes) = admin.get(&format!("{API}/nodes")).await;
    assert_eq!((&nodes["kind"], &nodes["metadata"]), (&json!("NodeMetricsList"), &json!({})));
    assert_eq!(nodes["items"].as_array().map(Vec::len), Some(1), "a node that does not answer is left out: {nodes}");
    assert_eq!(nodes["items"][0]["usage"], json!({"cpu": "1500m", "memory": "3Gi"}));

    let (_, chosen) = admin.get(&format!("{API}/pods?labelSelector=app%3Dweb")).await;
    assert_eq!(chosen["items"].as_array().map(Vec::len), Some(1), "{chosen}");
    let (_, none) = admin.get(&format!("{API}/pods?fieldSelector=metadata.name%3Dother")).await;
    assert_eq!(none["items"], json!([]));
    let table = admin.table(&format!("{API}/pods")).await;
    assert_eq!(table["rows"][0]["cells"], json!(["web", "250000001n", "21Mi", "15.5s"]));

    check_history(&api, &admin).await;
    let state = text(&admin, "/metrics/state").await;
    let uid = running.0.get().unwrap();
    for sample in [
        format!("kube_pod_status_phase{{namespace=\"default\",pod=\"web\",uid=\"{uid}\",phase=\"Running\"}} 1"),
        "kube_node_spec_unschedulable{node=\"n2\"} 0".to_owned(),
        "kube_namespace_status_phase{namespace=\"default\",phase=\"Active\"} 1".to_owned(),
        "kube_persistentvolumeclaim_labels{namespace=\"default\",persistentvolumeclaim=\"data\",label_excluded_from_alerts=\"true\"} 1"
            .to_owned(),
        "kube_state_metrics_shard_ordinal{shard_ordinal=\"0\"} 0".to_owned(),
    ] {
        assert!(state.lines().any(|line| line == sample), "{sample} is missing in {state}");
    }
    let health = text(&admin, "/metrics/slis").await;
    assert!(health.contains("\nkubernetes_healthcheck{name=\"etcd\",type=\"readyz\"} 1\n"), "{health}");
    let own = text(&admin, "/metrics").await;
    let created =
        "verb=\"POST\",group=\"\",version=\"v1\",resource=\"nodes\",subresource=\"\",scope=\"resource\",code=\"201\"";
    assert!(own.contains(&format!("apiserver_request_total{{{created}}} 2\n")), "{own}");

    let (code, lost) = admin.get(&format!("{API}/namespaces/default/pods/lost")).await;
    assert_eq!((code, &lost["message"]), (404, &json!("podmetrics.metrics.k8s.io \"default/lost\" not found")));
    let (_, resources) = admin.get(API).await;
    assert_eq!(resources["resources"][0]["verbs"], json!(["get", "list"]));
    check_versions(&admin).await;
    api.shutdown(Duration::from_secs(5)).await;
    store.shutdown().await;
}
