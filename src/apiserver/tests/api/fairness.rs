//! API Priority and Fairness under overload, and its configuration objects.

use apiserver::Limits;
use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::timeout,
};

use crate::{
    connections::{answer, request},
    server::{Server, TIMEOUT},
};

const LEVELS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/prioritylevelconfigurations";
const SCHEMAS: &str = "/apis/flowcontrol.apiserver.k8s.io/v1/flowschemas";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";

/// The sum of a metric over all series whose labels contain this text.
async fn metric(server: &Server, name: &str, with: &str) -> f64 {
    let body = server.admin().send(Method::GET, "/metrics", "text/plain", None).await.into_body();
    let text = String::from_utf8(body.collect().await.unwrap().to_bytes().to_vec()).unwrap();
    let lines = text
        .lines()
        .filter(|line| line.strip_prefix(name).is_some_and(|rest| rest.starts_with([' ', '{'])) && line.contains(with));
    lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum()
}

async fn until(server: &Server, name: &str, with: &str, expected: f64) {
    let reached = async {
        let mut pause = tokio::time::interval(std::time::Duration::from_millis(20));
        while metric(server, name, with).await < expected {
            pause.tick().await;
        }
    };
    timeout(TIMEOUT, reached).await.unwrap_or_else(|_| panic!("{name} with {with} does not become {expected}"));
}

fn post(path: &str, body: &Value) -> String {
    let body = body.to_string();
    let head =
        format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\nconnection: close");
    format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

#[tokio::test]
async fn incomplete_requests_hold_no_seats() {
    let server = Server::start_with(Limits { reading: 4, writing: 4, ..Limits::default() }).await;
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview",
        "spec": {"resourceAttributes": {"verb": "get", "resource": "pods"}}});
    let review = post("/apis/authorization.k8s.io/v1/selfsubjectaccessreviews", &review);
    let mut unfinished = Vec::new();
    for _ in 0..40 {
        let mut connection =
            server.connect("system:serviceaccount:shop:web", "system:serviceaccounts", &["http/1.1"]).await;
        connection.write_all(&review.as_bytes()[..review.len() - 1]).await.unwrap();
        unfinished.push(connection);
    }
    // The metrics request itself adds one.
    until(&server, "apiserver_current_inflight_requests", "", 41.0).await;
    let lease = post(LEASES, &json!({"metadata": {"name": "a"}, "spec": {"holderIdentity": "a"}}));
    let node = server.connect("system:node:a", "system:nodes", &["http/1.1"]).await;
    assert!(answer(node, &lease).await.starts_with("HTTP/1.1 201 Created"));
    let same = server.connect("system:serviceaccount:shop:web", "system:serviceaccounts", &["http/1.1"]).await;
    assert!(answer(same, &review).await.starts_with("HTTP/1.1 201 Created"));
    // They are served as soon as their bodies are complete.
    for mut connection in unfinished {
        connection.write_all(b"}").await.unwrap();
        let mut seen = [0; 20];
        timeout(TIMEOUT, connection.read_exact(&mut seen)).await.unwrap().unwrap();
        assert_eq!(&seen, b"HTTP/1.1 201 Created");
    }
}

#[tokio::test]
async fn schemas_and_levels_take_effect_when_stored() {
    let server = Server::start().await;
    let admin = server.admin();
    let get = async || {
        let text = answer(server.connect("guest", "guests", &["http/1.1"]).await, &request("/version")).await;
        text.split_once("\r\n\r\n").unwrap().0.to_lowercase()
    };
    let uid = async |path: String| admin.get(&path).await.1["metadata"]["uid"].as_str().unwrap().to_owned();
    let judged_by = async |schema: &str, level: &str| {
        let schema = uid(format!("{SCHEMAS}/{schema}")).await;
        let level = uid(format!("{LEVELS}/{level}")).await;
        format!("x-kubernetes-pf-flowschema-uid: {schema}\r\nx-kubernetes-pf-prioritylevel-uid: {level}")
    };
    let usual = get().await;
    assert!(usual.starts_with("http/1.1 200") && usual.contains(&judged_by("global-default", "global-default").await));
    // A level that has no seats, and may borrow none.
    let closed =
        json!({"nominalConcurrencyShares": 0, "borrowingLimitPercent": 0, "limitResponse": {"type": "Reject"}});
    let level = json!({"metadata": {"name": "closed"}, "spec": {"type": "Limited", "limited": closed}});
    let schema = json!({"metadata": {"name": "guests"}, "spec": {
        "matchingPrecedence": 50,
        "priorityLevelConfiguration": {"name": "closed"},
        "rules": [{"subjects": [{"kind": "Group", "group": {"name": "guests"}}],
                   "nonResourceRules": [{"verbs": ["*"], "nonResourceURLs": ["*"]}]}],
    }});
    admin.create(SCHEMAS, schema).await;
    // Its level does not exist yet, so the schema is skipped.
    let dangling = |expected: &'static str| {
        move |_, schema: &Value| {
            let conditions = schema["status"]["conditions"].as_array().cloned().unwrap_or_default();
            conditions.iter().any(|condition| condition["type"] == "Dangling" && condition["status"] == expected)
        }
    };
    assert!(get().await.starts_with("http/1.1 200"));
    admin.until(&format!("{SCHEMAS}/guests"), dangling("True")).await;
    admin.create(LEVELS, level).await;
    let refused = get().await;
    assert!(refused.starts_with("http/1.1 429"), "{refused}");
    assert!(refused.contains("\r\nretry-after: 1\r\n") && refused.contains(&judged_by("guests", "closed").await));
    assert_eq!(metric(&server, "apiserver_flowcontrol_rejected_requests_total", "flow_schema=\"guests\"").await, 1.0);
    admin.until(&format!("{SCHEMAS}/guests"), dangling("False")).await;
    assert_eq!(admin.delete(&format!("{SCHEMAS}/guests")).await.0, 200);
    assert!(get().await.starts_with("http/1.1 200"));
    let served = metric(&server, "apiserver_flowcontrol_dispatched_requests_total", "\"global-default\"").await;
    assert!(served >= 3.0, "{served}");
}

#[tokio::test]
async fn watch_holds_its_seat_only_until_established() {
    let server = Server::start_with(Limits { reading: 1, writing: 0, ..Limits::default() }).await;
    let path = "/api/v1/pods?watch=true&timeoutSeconds=600";
    let mut watches = Vec::new();
    for _ in 0..5 {
        // The scheduler's level has one seat.
        let mut connection = server.connect("system:kube-scheduler", "g", &["http/1.1"]).await;
        connection.write_all(request(path).as_bytes()).await.unwrap();
        let mut seen = [0; 15];
        timeout(TIMEOUT, connection.read_exact(&mut seen)).await.unwrap().unwrap();
        assert_eq!(&seen, b"HTTP/1.1 200 OK");
        watches.push(connection);
    }
    assert_eq!(metric(&server, "apiserver_flowcontrol_current_executing_seats", "").await, 0.0);
}
