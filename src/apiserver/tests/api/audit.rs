//! The audit events of real requests.

use std::{path::PathBuf, time::Duration};

use apiserver::{AuditFile, AuditLog, AuditPolicy, AuditSettings, AuditWebhook};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Empty};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};

use crate::{
    mock_services::MockService,
    server::{Server, TIMEOUT},
    webhooks::{at, hook, register, sign},
};

const PODS: &str = "/api/v1/namespaces/default/pods";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

struct Audited {
    server: Server,
    log: PathBuf,
}

impl Audited {
    async fn start(policy: AuditPolicy) -> Audited {
        let folder = std::sync::Arc::new(tempfile::tempdir().unwrap());
        let log = folder.path().join("audit/audit.log");
        let file = AuditFile { path: log.clone(), size: 1 << 20, backups: 1, age: None };
        let settings = AuditSettings { policy, log: Some(AuditLog::File(file)), webhook: None };
        Audited { server: Server::start_audited(folder, settings).await, log }
    }

    /// Stops the server after the requests and returns all events. None may be missing.
    async fn events(self) -> Vec<Value> {
        self.server.api.shutdown(Duration::from_secs(5)).await;
        lines(&self.log)
    }
}

fn lines(file: &std::path::Path) -> Vec<Value> {
    let text = std::fs::read_to_string(file).unwrap();
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn events_of_user<'e>(events: &'e [Value], user: &str) -> Vec<&'e Value> {
    events.iter().filter(|event| event["user"]["username"] == user).collect()
}

#[tokio::test]
async fn default_policy_logs_metadata_without_bodies() {
    let audited = Audited::start(AuditPolicy::built_in().unwrap()).await;
    let admin = audited.server.admin();
    admin.create(MAPS, json!({"metadata": {"generateName": "a-"}, "data": {"key": "hidden-value"}})).await;
    admin
        .create(
            "/api/v1/namespaces/default/secrets",
            json!({"metadata": {"name": "s"}, "stringData": {"a": "hidden-value"}}),
        )
        .await;
    let jane = audited.server.client("jane", &["dev"]).with(&[("x-forwarded-for", "192.0.2.1"), ("audit-id", "mine")]);
    let refused = jane.send(Method::DELETE, &format!("{PODS}/web?access_token=abc"), "application/json", None).await;
    assert_eq!((refused.status().as_u16(), &refused.headers()["audit-id"]), (403, &"mine".parse().unwrap()));
    let asked = admin.with(&[("impersonate-user", "joe")]).get("/api/v1/nodes").await;
    assert_eq!(asked.0, 403);
    admin.get("/apis").await;
    let events = audited.events().await;
    assert!(events.iter().all(|event| event["stage"] != "RequestReceived"));
    assert!(!format!("{events:?}").contains("hidden-value"));
    let [refused] = events_of_user(&events, "jane")[..] else { panic!("{events:?}") };
    for (pointer, wanted) in [
        ("/kind", json!("Event")),
        ("/apiVersion", json!("audit.k8s.io/v1")),
        ("/level", json!("Metadata")),
        ("/stage", json!("ResponseComplete")),
        ("/auditID", json!("mine")),
        ("/verb", json!("delete")),
        ("/requestURI", json!("/api/v1/namespaces/default/pods/web?access_token=REDACTED")),
        ("/user/groups", json!(["dev", "system:authenticated"])),
        ("/sourceIPs", json!(["192.0.2.1"])),
        ("/userAgent", json!("test/1")),
        ("/objectRef", json!({"resource": "pods", "namespace": "default", "name": "web", "apiVersion": "v1"})),
        ("/responseStatus/code", json!(403)),
        ("/responseStatus/reason", json!("Forbidden")),
        ("/annotations/authorization.k8s.io~1decision", json!("forbid")),
    ] {
        assert_eq!(refused.pointer(pointer), Some(&wanted), "{pointer}");
    }
    let [made, secret, node] = events_of_user(&events, "admin")[..] else { panic!("{events:?}") };
    let name = made["objectRef"]["name"].as_str().unwrap();
    assert!(name.starts_with("a-") && name.len() > 2, "{made}");
    assert_eq!(
        (&made["annotations"]["authorization.k8s.io/decision"], &made["responseStatus"]["code"]),
        (&json!("allow"), &json!(201))
    );
    assert_eq!(secret["objectRef"]["name"], "s");
    assert_eq!(node["impersonatedUser"]["username"], "joe");
}

#[tokio::test]
async fn logs_objects_when_the_policy_requests_them() {
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitManagedFields: true, rules: [{level: None, users: [system:apiserver]}, {level: RequestResponse, resources: [{group: '', resources: [configmaps]}]}]}";
    let audited = Audited::start(AuditPolicy::parse(policy).unwrap()).await;
    let admin = audited.server.admin();
    admin.create(MAPS, json!({"metadata": {"name": "a"}, "data": {"key": "one"}})).await;
    let patch = json!({"data": {"key": "two"}});
    assert_eq!(admin.patch(&format!("{MAPS}/a"), "application/merge-patch+json", patch.clone()).await.0, 200);
    assert_eq!(admin.get(MAPS).await.0, 200);
    admin.get(PODS).await;
    let events = audited.events().await;
    let shown: Vec<_> =
        events.iter().map(|event| (event["verb"].as_str().unwrap(), event["stage"].as_str().unwrap())).collect();
    let both = |verb| [(verb, "RequestReceived"), (verb, "ResponseComplete")];
    assert_eq!(shown, [both("create"), both("patch"), both("list")].concat());
    assert_eq!(events[1]["requestObject"]["data"]["key"], "one");
    assert_eq!(events[1]["responseObject"]["data"]["key"], "one");
    assert_eq!(events[3]["requestObject"], patch);
    assert_eq!(events[5]["responseObject"]["items"][0]["data"]["key"], "two");
    assert!(!format!("{events:?}").contains("managedFields"));
}

#[tokio::test]
async fn logs_webhook_patches_at_levels_that_include_objects() {
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: None, users: [system:apiserver]}, {level: Request, verbs: [create], resources: [{group: '', resources: [configmaps]}]}, {level: Metadata}]}";
    let audited = Audited::start(AuditPolicy::parse(policy).unwrap()).await;
    let admin = audited.server.admin();
    let stranger = MockService::start(&audited.server, 0, |_, review| sign(&review, "x")).await;
    let hooks = json!([hook("signs", &at(&audited.server, &stranger, "/"), "configmaps")]);
    register(&admin, "mutating", "lab", hooks).await;
    let made = admin.create(MAPS, json!({"metadata": {"name": "a"}, "data": {"a": "b"}})).await;
    assert_eq!(admin.put(&format!("{MAPS}/a"), &made).await.0, 200);
    let events = audited.events().await;
    let notes = |verb: &str| {
        let is_it = |event: &&Value| {
            event["verb"] == verb
                && event["stage"] == "ResponseComplete"
                && event["objectRef"]["resource"] == "configmaps"
        };
        events.iter().find(is_it).unwrap()["annotations"].clone()
    };
    let (changed, patch) =
        ("mutation.webhook.admission.k8s.io/round_0_index_0", "patch.webhook.admission.k8s.io/round_0_index_0");
    let told = r#"{"configuration":"lab","webhook":"signs.lab.example""#;
    assert_eq!(notes("create")[changed], format!(r#"{told},"mutated":true}}"#));
    let operation = r#"{"op":"add","path":"/data/seen","value":"x"}"#;
    assert_eq!(notes("create")[patch], format!(r#"{told},"patch":[{operation}],"patchType":"JSONPatch"}}"#));
    assert!(notes("update")[changed].is_string() && notes("update")[patch].is_null());
}

#[tokio::test]
async fn logs_the_start_and_the_end_of_a_watch() {
    let audited = Audited::start(AuditPolicy::built_in().unwrap()).await;
    let jane = audited.server.client("jane", &["system:masters"]);
    let watch = jane.send(Method::GET, &format!("{PODS}?watch=1"), "application/json", None).await;
    let stages = |text: &str| text.lines().filter(|line| line.contains("\"jane\"")).count();
    let begun = async {
        let mut pause = tokio::time::interval(Duration::from_millis(10));
        while stages(&std::fs::read_to_string(&audited.log).unwrap_or_default()) == 0 {
            pause.tick().await;
        }
    };
    tokio::time::timeout(TIMEOUT, begun).await.unwrap();
    drop(watch);
    let events = audited.events().await;
    let stages: Vec<_> =
        events_of_user(&events, "jane").iter().map(|event| event["stage"].as_str().unwrap().to_owned()).collect();
    assert_eq!(stages, ["ResponseStarted", "ResponseComplete"]);
}

#[tokio::test]
async fn logs_attempted_methods_of_unauthenticated_requests() {
    let mut audited = Audited::start(AuditPolicy::built_in().unwrap()).await;
    assert_eq!(audited.server.get_with_token(PODS, Some("secret-token")).await.0, 401);
    audited.log.set_file_name("audit-refused.log");
    let events = audited.events().await;
    let [event] = &events[..] else { panic!("{events:?}") };
    assert_eq!((&event["stage"], &event["user"]), (&json!("ResponseStarted"), &json!({})));
    let status = json!({"metadata": {}, "message": "Authentication failed, attempted: bearer", "code": 401});
    assert_eq!((&event["responseStatus"], &event["sourceIPs"]), (&status, &json!(["127.0.0.1"])));
    assert!(!event.to_string().contains("secret-token"));
}

#[tokio::test]
async fn annotates_pod_security_audit_violations() {
    let audited = Audited::start(AuditPolicy::built_in().unwrap()).await;
    let admin = audited.server.admin();
    let labels = json!({"pod-security.kubernetes.io/audit": "baseline"});
    admin.create("/api/v1/namespaces", json!({"metadata": {"name": "a", "labels": labels}})).await;
    admin.create("/api/v1/namespaces/a/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let pod =
        json!({"metadata": {"name": "p"}, "spec": {"hostNetwork": true, "containers": [{"name": "c", "image": "i"}]}});
    admin.create("/api/v1/namespaces/a/pods", pod).await;
    let events = audited.events().await;
    let annotations = &events_of_user(&events, "admin").last().unwrap()["annotations"];
    assert_eq!(annotations["pod-security.kubernetes.io/enforce-policy"], "privileged:latest");
    let violations = annotations["pod-security.kubernetes.io/audit-violations"].as_str().unwrap();
    assert!(violations.starts_with("would violate PodSecurity \"baseline:latest\": host namespaces"), "{violations}");
}

#[tokio::test]
async fn logs_policy_annotations_of_a_delete() {
    let audited = Audited::start(AuditPolicy::built_in().unwrap()).await;
    let admin = audited.server.admin();
    admin.create(MAPS, json!({"metadata": {"name": "kept"}})).await;
    let rule = json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE", "DELETE"],
        "resources": ["configmaps"]});
    let policy = json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "!request.name.startsWith('kept')", "message": "it is kept"}]}});
    let binding =
        json!({"metadata": {"name": "b"}, "spec": {"policyName": "p", "validationActions": ["Deny", "Audit"]}});
    let registration = "/apis/admissionregistration.k8s.io/v1";
    admin.create(&format!("{registration}/validatingadmissionpolicies"), policy).await;
    admin.create(&format!("{registration}/validatingadmissionpolicybindings"), binding).await;
    admin.until_rejected(MAPS, &json!({"metadata": {"name": "kept-too"}})).await;
    assert_eq!(admin.delete(&format!("{MAPS}/kept")).await.0, 422);
    let events = audited.events().await;
    let removal = events.iter().rfind(|event| event["verb"] == "delete").unwrap();
    let failure = removal["annotations"]["validation.policy.admission.k8s.io/validation_failure"].as_str().unwrap();
    assert!(failure.contains("it is kept"), "{failure}");
}

/// A webhook that fails its first call and then collects the events.
async fn collector(listener: tokio::net::TcpListener, lists: tokio::sync::mpsc::UnboundedSender<Value>) {
    let calls = std::sync::Arc::new(std::sync::atomic::AtomicUsize::new(0));
    while let Ok((stream, _)) = listener.accept().await {
        let (lists, calls) = (lists.clone(), calls.clone());
        let service = service_fn(move |request: Request<Incoming>| {
            let (lists, calls) = (lists.clone(), calls.clone());
            async move {
                let body = request.into_body().collect().await.unwrap().to_bytes();
                let mut answer = Response::new(Empty::<bytes::Bytes>::new());
                if calls.fetch_add(1, std::sync::atomic::Ordering::Relaxed) == 0 {
                    *answer.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
                } else {
                    lists.send(serde_json::from_slice(&body).unwrap()).unwrap();
                }
                Ok::<_, std::convert::Infallible>(answer)
            }
        });
        tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
    }
}

#[tokio::test]
async fn webhook_receives_events_after_it_recovers() {
    let folder = std::sync::Arc::new(tempfile::tempdir().unwrap());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let file = folder.path().join("webhook.yaml");
    let address = listener.local_addr().unwrap();
    let text = format!(
        "{{apiVersion: v1, kind: Config, current-context: c, clusters: [{{name: s, cluster: {{server: 'http://{address}/events'}}}}], contexts: [{{name: c, context: {{cluster: s}}}}]}}"
    );
    std::fs::write(&file, text).unwrap();
    let (lists, mut sent) = tokio::sync::mpsc::unbounded_channel();
    tokio::spawn(collector(listener, lists));
    let webhook = Some(AuditWebhook::read(&file).unwrap());
    let settings = AuditSettings { policy: AuditPolicy::built_in().unwrap(), log: None, webhook };
    let server = Server::start_audited(folder, settings).await;
    assert_eq!(server.client("jane", &[]).get(PODS).await.0, 403);
    let list = tokio::time::timeout(TIMEOUT, sent.recv()).await.unwrap().unwrap();
    assert_eq!((&list["kind"], &list["apiVersion"]), (&json!("EventList"), &json!("audit.k8s.io/v1")));
    assert_eq!((&list["items"][0]["user"]["username"], &list["items"][0]["verb"]), (&json!("jane"), &json!("list")));
    let (_, metrics) = text_of(&server, "/metrics").await;
    assert!(metrics.contains("apiserver_audit_event_total 1\n"), "{metrics}");
    assert!(metrics.contains("apiserver_audit_error_total{plugin=\"webhook\"} 0\n"), "{metrics}");
}

async fn text_of(server: &Server, path: &str) -> (u16, String) {
    let answer = server.admin().send(Method::GET, path, "", None).await;
    let code = answer.status().as_u16();
    (code, String::from_utf8(answer.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap())
}
