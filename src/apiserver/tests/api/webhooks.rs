//! Mutating, validating and conversion webhooks, called over TLS at a URL or a Service.

use std::sync::mpsc;

use base64::{Engine, engine::general_purpose::STANDARD};
use http::Method;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::{
    mock_services::MockService,
    server::{Client, Server, TIMEOUT},
};

const REGISTRATION: &str = "/apis/admissionregistration.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

pub(crate) fn at(server: &Server, mock: &MockService, path: &str) -> Value {
    let url = format!("https://{}{path}", mock.address);
    json!({"url": url, "caBundle": STANDARD.encode(server.ca().cert_pem())})
}

fn of_service(server: &Server) -> Value {
    let service = json!({"name": "stranger", "namespace": "default", "path": "/service"});
    json!({"service": service, "caBundle": STANDARD.encode(server.ca().cert_pem())})
}

pub(crate) fn hook(name: &str, client: &Value, resource: &str) -> Value {
    json!({
        "name": format!("{name}.lab.example"), "clientConfig": client, "sideEffects": "None", "timeoutSeconds": 5,
        "admissionReviewVersions": ["v1"],
        "rules": [{"apiGroups": ["*"], "apiVersions": ["*"], "operations": ["*"], "resources": [resource]}],
    })
}

pub(crate) async fn register(admin: &Client, kind: &str, name: &str, hooks: Value) {
    let path = format!("{REGISTRATION}/{kind}webhookconfigurations");
    admin.create(&path, json!({"metadata": {"name": name}, "webhooks": hooks})).await;
}

fn answer(review: &Value, response: Value) -> (u16, String) {
    let mut response = response;
    response["uid"] = review["request"]["uid"].clone();
    (200, json!({"apiVersion": review["apiVersion"], "kind": "AdmissionReview", "response": response}).to_string())
}

/// Allows the request, and appends this text to the ConfigMap's `seen`.
pub(crate) fn sign(review: &Value, text: &str) -> (u16, String) {
    let seen = review["request"]["object"]["data"]["seen"].as_str().unwrap_or_default();
    let patch = json!([{"op": "add", "path": "/data/seen", "value": format!("{seen}{text}")}]).to_string();
    answer(review, json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch)}))
}

fn map(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"a": "b"}})
}

#[tokio::test]
async fn mutates_in_order_and_validates_the_final_object() {
    let server = Server::start().await;
    let admin = server.admin();
    let mock = MockService::start(&server, 0, |path, review| match path {
        "/first" => sign(&review, "1"),
        "/second" => sign(&review, "2"),
        _ => {
            let seen = review["request"]["object"]["data"]["seen"] == "121";
            let status = json!({"message": "not signed", "code": 403});
            answer(&review, json!({"allowed": seen, "status": status, "warnings": ["each signs once"]}))
        }
    })
    .await;
    let mut first = hook("first", &at(&server, &mock, "/first"), "configmaps");
    first["reinvocationPolicy"] = "IfNeeded".into();
    register(&admin, "mutating", "b", json!([hook("second", &at(&server, &mock, "/second"), "configmaps")])).await;
    register(&admin, "mutating", "a", json!([first])).await;
    register(&admin, "validating", "c", json!([hook("last", &at(&server, &mock, "/last"), "configmaps")])).await;
    let made = admin.create(MAPS, map("x")).await;
    assert_eq!(made["data"], json!({"a": "b", "seen": "121"}), "the first was asked again");
    let (code, refused) = admin.put(&format!("{MAPS}/x"), &made).await;
    let message = "admission webhook \"last.lab.example\" denied the request: not signed";
    assert_eq!((code, &refused["message"]), (403, &json!(message)));
    let refused = admin.send(Method::PUT, &format!("{MAPS}/x"), "application/json", Some(&made)).await;
    assert_eq!(refused.headers()["warning"], "299 - \"each signs once\"");
    let (_, stored) = admin.get(&format!("{MAPS}/x")).await;
    assert_eq!(stored["metadata"]["resourceVersion"], made["metadata"]["resourceVersion"]);
    admin.create("/api/v1/namespaces/default/secrets", json!({"metadata": {"name": "s"}})).await;
}

#[tokio::test]
async fn namespace_is_set_before_webhooks_are_called() {
    let server = Server::start().await;
    let admin = server.admin();
    let mock = MockService::start(&server, 0, |_, review| {
        let (request, metadata) = (&review["request"], &review["request"]["object"]["metadata"]);
        let is_new = request["operation"] == "CREATE";
        let told = metadata["namespace"] == "default" && !(is_new && metadata["uid"].is_string());
        answer(&review, json!({"allowed": told}))
    })
    .await;
    register(&admin, "mutating", "a", json!([hook("first", &at(&server, &mock, "/"), "configmaps")])).await;
    let mut copy = admin.create(MAPS, map("x")).await;
    copy["metadata"]["name"] = "y".into();
    copy["metadata"]["resourceVersion"] = "".into();
    admin.create(MAPS, copy).await;
    let (code, refused) = admin.put(&format!("{MAPS}/x"), &map("x")).await;
    assert_eq!(code, 200, "{refused}");

    let role = json!({"metadata": {"name": "everywhere", "namespace": "default"}, "rules": []});
    let made = admin.create("/apis/rbac.authorization.k8s.io/v1/clusterroles", role).await;
    assert_eq!(made["metadata"].get("namespace"), None);
}

#[tokio::test]
async fn webhook_timeout_is_capped_by_the_request_timeout() {
    let server = Server::start().await;
    let admin = server.admin();
    let mute = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}/", mute.local_addr().unwrap());
    let client = json!({"url": url, "caBundle": STANDARD.encode(server.ca().cert_pem())});
    let mut check = hook("check", &client, "configmaps");
    check["failurePolicy"] = "Ignore".into();
    register(&admin, "mutating", "mute", json!([check])).await;
    let (code, refused) = admin.post(&format!("{MAPS}?timeout=300ms"), map("x")).await;
    let why = "Timeout: request did not complete within the allotted timeout";
    assert_eq!((code, &refused["message"]), (504, &json!(why)));
    assert_eq!(admin.get(&format!("{MAPS}/x")).await.0, 404);
}

#[tokio::test]
async fn webhook_without_endpoints_is_reported_with_a_hint() {
    let server = Server::start().await;
    let admin = server.admin();
    register(&admin, "validating", "closed", json!([hook("check", &of_service(&server), "configmaps")])).await;
    let (code, refused) = admin.post(MAPS, map("x")).await;
    let message = refused["message"].as_str().unwrap();
    let expected = "Internal error occurred: failed calling webhook \"check.lab.example\": failed to call webhook: Post \
                    \"https://stranger.default.svc:443/service?timeout=5s\": service \"stranger\" not found";
    assert!(code == 500 && message.starts_with(expected), "{message}");
    assert!(message.contains("kubectl delete validatingwebhookconfiguration closed"), "{message}");

    let mock = MockService::start(&server, 0, |_, review| answer(&review, json!({"allowed": true}))).await;
    mock.serve(&server).await;
    admin.create(MAPS, map("x")).await;

    for (code, text, why) in [
        (302, String::new(), "responded with a redirect"),
        (500, String::new(), "an error on the server"),
        (200, "{}".to_owned(), "received invalid webhook response: webhook response was absent"),
        (200, " ".repeat(10 << 20), "larger than"),
    ] {
        mock.set_handler(move |_, _| (code, text.clone()));
        let (_, refused) = admin.post(MAPS, map("y")).await;
        assert!(refused["message"].as_str().is_some_and(|message| message.contains(why)), "{refused}");
    }
    // Webhooks cannot block changes to admission configuration.
    assert_eq!(admin.delete(&format!("{REGISTRATION}/validatingwebhookconfigurations/closed")).await.0, 200);
    admin.create(MAPS, map("y")).await;
}

#[tokio::test]
async fn webhook_cannot_change_object_identity() {
    let server = Server::start().await;
    let admin = server.admin();
    let mock = MockService::start(&server, 0, |path, review| {
        let (field, value) = match path {
            "/kind" => ("/kind", "Secret"),
            "/name" => ("/metadata/name", "other"),
            _ => ("/metadata/namespace", "kube-system"),
        };
        let patch = json!([{"op": "add", "path": field, "value": value}]).to_string();
        answer(&review, json!({"allowed": true, "patchType": "JSONPatch", "patch": STANDARD.encode(patch)}))
    })
    .await;
    admin.create(MAPS, map("a")).await;
    for (path, what) in
        [("kind", "the kind of the object"), ("name", "metadata.name"), ("namespace", "metadata.namespace")]
    {
        let changing = hook(path, &at(&server, &mock, &format!("/{path}")), "configmaps");
        register(&admin, "mutating", path, json!([changing])).await;
        let (code, refused) = admin.put(&format!("{MAPS}/a"), &map("a")).await;
        let message = refused["message"].as_str().unwrap();
        assert!(
            code == 500
                && message.ends_with(&format!(
                    "cannot apply the patch of admission webhook \"{path}.lab.example\": it changes {what}"
                )),
            "{message}"
        );
        let registered = format!("{REGISTRATION}/mutatingwebhookconfigurations/{path}");
        assert_eq!(admin.delete(&registered).await.0, 200);
    }
}

#[tokio::test]
async fn webhook_may_fail_open_and_match_only_some_requests() {
    let server = Server::start().await;
    let admin = server.admin();
    let mut open = hook("open", &of_service(&server), "configmaps");
    open["failurePolicy"] = "Ignore".into();
    let mock = MockService::start(&server, 0, |_, review| answer(&review, json!({"allowed": false}))).await;
    let mut some = hook("some", &at(&server, &mock, "/"), "configmaps");
    some["objectSelector"] = json!({"matchLabels": {"watched": "yes"}});
    some["matchConditions"] = json!([{"name": "big", "expression": "object.data.size() > 1"},
        {"name": "here", "expression": "namespaceObject.metadata.name == 'default'"}]);
    register(&admin, "validating", "both", json!([open, some])).await;
    admin.create(MAPS, map("plain")).await;
    let mut watched = map("watched");
    watched["metadata"]["labels"] = json!({"watched": "yes"});
    admin.create(MAPS, watched.clone()).await;
    watched["data"]["c"] = "d".into();
    let (code, refused) = admin.put(&format!("{MAPS}/watched"), &watched).await;
    let message = "admission webhook \"some.lab.example\" denied the request without explanation";
    assert_eq!((code, &refused["message"]), (400, &json!(message)));
}

#[tokio::test]
async fn scale_matches_selectors_for_absent_labels() {
    let server = Server::start().await;
    let admin = server.admin();
    let mock = MockService::start(&server, 0, |_, review| answer(&review, json!({"allowed": false}))).await;
    let mut scaling = hook("scaling", &at(&server, &mock, "/"), "deployments/scale");
    scaling["objectSelector"] = json!({"matchExpressions": [{"key": "exempt", "operator": "DoesNotExist"}]});
    register(&admin, "validating", "a", json!([scaling])).await;
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let web =
        json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": {"a": "b"}}, "template": template}});
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    admin.create(deployments, web).await;
    let change = json!({"spec": {"replicas": 5}});
    let (code, answer) = admin.patch(&format!("{deployments}/web/scale"), "application/merge-patch+json", change).await;
    assert_eq!(code, 400, "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn pod_that_becomes_ready_during_eviction_uses_its_budget() {
    let server = Server::start().await;
    let admin = server.admin();
    let (pods, budgets) =
        ("/api/v1/namespaces/default/pods", "/apis/policy/v1/namespaces/default/poddisruptionbudgets");
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let spec = json!({"containers": [{"name": "c", "image": "i"}]});
    admin.create(pods, json!({"metadata": {"name": "p", "labels": {"app": "web"}}, "spec": spec})).await;
    let spec = json!({"minAvailable": 1, "selector": {"matchLabels": {"app": "web"}}});
    admin.create(budgets, json!({"metadata": {"name": "b"}, "spec": spec})).await;
    let merge = "application/merge-patch+json";
    let full = json!({"status": {"observedGeneration": 1, "disruptionsAllowed": 0, "currentHealthy": 1,
        "desiredHealthy": 1, "expectedPods": 1}});
    assert_eq!(admin.patch(&format!("{budgets}/b/status"), merge, full).await.0, 200);
    let (ask, asked) = mpsc::channel();
    let (go, gone) = mpsc::channel::<()>();
    let gone = Mutex::new(gone);
    let mock = MockService::start(&server, 0, move |_, review| {
        ask.send(()).unwrap();
        gone.lock().recv().unwrap();
        answer(&review, json!({"allowed": true}))
    })
    .await;
    let mut removal = hook("removal", &at(&server, &mock, "/"), "pods");
    removal["rules"][0]["operations"] = json!(["DELETE"]);
    register(&admin, "validating", "a", json!([removal])).await;
    let evictor = server.admin();
    let evicting =
        tokio::spawn(
            async move { evictor.post(&format!("{pods}/p/eviction"), json!({"metadata": {"name": "p"}})).await },
        );
    tokio::task::spawn_blocking(move || asked.recv_timeout(TIMEOUT).unwrap()).await.unwrap();
    let ready = json!({"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}});
    assert_eq!(admin.patch(&format!("{pods}/p/status"), merge, ready).await.0, 200);
    go.send(()).unwrap();
    let (code, refused) = evicting.await.unwrap();
    assert_eq!(code, 429, "{refused}");
}

/// Converts cars to the other version.
fn convert_cars(review: &Value) -> (u16, String) {
    let request = &review["request"];
    let wanted = request["desiredAPIVersion"].as_str().unwrap();
    let (from, to) = if wanted.ends_with("v2") { ("color", "paint") } else { ("paint", "color") };
    let turned = request["objects"].as_array().unwrap().iter().map(|object| {
        let mut object = object.clone();
        object["apiVersion"] = wanted.into();
        object["spec"] = object["spec"].get(from).map_or_else(|| json!({}), |paint| json!({ to: paint }));
        object
    });
    let response = json!({"uid": request["uid"], "result": {"status": "Success"},
        "convertedObjects": turned.collect::<Vec<_>>()});
    (200, json!({"apiVersion": review["apiVersion"], "kind": "ConversionReview", "response": response}).to_string())
}

/// A CRD with two versions that name a field differently, and its conversion webhook.
async fn cars(server: &Server, admin: &Client, scope: &str) -> MockService {
    let mock = MockService::start(server, 0, |_, review| convert_cars(&review)).await;
    mock.serve(server).await;
    let version = |name: &str, field: &str| {
        let spec = json!({"type": "object", "properties": {field: {"type": "string"}}});
        let selectable = json!([{"jsonPath": format!(".spec.{field}")}]);
        json!({"name": name, "served": true, "storage": name == "v1", "selectableFields": selectable,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}}})
    };
    let webhook = json!({"clientConfig": of_service(server), "conversionReviewVersions": ["v1"]});
    let definition = json!({"metadata": {"name": "cars.example.com"}, "spec": {
        "group": "example.com", "scope": scope, "names": {"plural": "cars", "kind": "Car"},
        "conversion": {"strategy": "Webhook", "webhook": webhook},
        "versions": [version("v1", "color"), version("v2", "paint")]}});
    admin.create(DEFINITIONS, definition).await;
    admin.until("/apis/example.com/v2/cars", |code, _| code == 200).await;
    mock
}

fn car(name: &str, paint: &str) -> Value {
    json!({"apiVersion": "example.com/v2", "kind": "Car", "metadata": {"name": name}, "spec": {"paint": paint}})
}

#[tokio::test]
async fn paginates_lists_selected_by_converted_fields() {
    let server = Server::start().await;
    let admin = server.admin();
    let _stranger = cars(&server, &admin, "Cluster").await;
    let cars = "/apis/example.com/v2/cars";
    for number in 0..9 {
        admin.create(cars, car(&format!("c{number}"), if number % 4 == 0 { "red" } else { "blue" })).await;
    }
    let red = format!("{cars}?fieldSelector=spec.paint%3Dred");
    let names = |list: &Value| {
        let items = list["items"].as_array().into_iter().flatten();
        items.map(|item| item["metadata"]["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(names(&admin.get(&red).await.1), ["c0", "c4", "c8"]);
    assert_eq!(names(&admin.get(&format!("{red}&limit=2&resourceVersion=0")).await.1), ["c0", "c4", "c8"]);
    let (_, first) = admin.get(&format!("{red}&limit=2")).await;
    assert_eq!((names(&first), first["metadata"].get("remainingItemCount")), (vec!["c0".into(), "c4".into()], None));
    // Later pages show the same state despite concurrent changes.
    admin.delete(&format!("{cars}/c8")).await;
    let (mut token, mut rest) = (first["metadata"]["continue"].clone(), Vec::new());
    while let Some(next) = token.as_str() {
        let (code, page) = admin.get(&format!("{red}&limit=2&continue={next}")).await;
        assert_eq!(
            (code, &page["metadata"]["resourceVersion"]),
            (200, &first["metadata"]["resourceVersion"]),
            "{page}"
        );
        rest.extend(names(&page));
        token = page["metadata"]["continue"].clone();
    }
    assert_eq!(rest, ["c8"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn quota_lock_is_not_held_during_conversion() {
    let server = Server::start().await;
    let admin = server.admin();
    let mock = cars(&server, &admin, "Namespaced").await;
    let hard = json!({"count/cars.example.com": "9", "count/configmaps": "9"});
    let quota = json!({"metadata": {"name": "q"}, "spec": {"hard": hard}});
    admin.create("/api/v1/namespaces/default/resourcequotas", quota).await;
    let (ask, asked) = mpsc::channel();
    let (go, gone) = mpsc::channel::<()>();
    let gone = Mutex::new(gone);
    mock.set_handler(move |_, review| {
        ask.send(()).unwrap();
        gone.lock().recv().unwrap();
        convert_cars(&review)
    });
    let author = server.admin();
    let making =
        tokio::spawn(async move { author.post("/apis/example.com/v2/namespaces/default/cars", car("a", "red")).await });
    tokio::task::spawn_blocking(move || asked.recv_timeout(TIMEOUT).unwrap()).await.unwrap();
    tokio::time::timeout(TIMEOUT, admin.create(MAPS, map("x"))).await.expect("it waits for the webhook");
    go.send(()).unwrap();
    let (code, made) = making.await.unwrap();
    assert_eq!(code, 201, "{made}");
}

#[tokio::test]
async fn custom_objects_are_converted_between_their_versions() {
    let server = Server::start().await;
    let admin = server.admin();
    let mock = cars(&server, &admin, "Cluster").await;
    let cars = |version: &str| format!("/apis/example.com/{version}/cars");
    let made = admin.create(&cars("v2"), car("a", "red")).await;
    assert_eq!((&made["spec"], &made["apiVersion"]), (&json!({"paint": "red"}), &json!("example.com/v2")));
    let (_, old) = admin.get(&format!("{}/a", cars("v1"))).await;
    assert_eq!((&old["spec"], &old["metadata"]["uid"]), (&json!({"color": "red"}), &made["metadata"]["uid"]));
    let change = json!({"spec": {"paint": "blue"}});
    let (code, changed) = admin.patch(&format!("{}/a", cars("v2")), "application/merge-patch+json", change).await;
    assert_eq!((code, &changed["spec"]), (200, &json!({"paint": "blue"})), "{changed}");
    let (_, list) = admin.get(&cars("v2")).await;
    assert_eq!(list["items"][0]["spec"], json!({"paint": "blue"}));
    for (version, field, count) in [("v2", "paint%3Dblue", 1), ("v2", "paint%3Dred", 0), ("v1", "color%3Dblue", 1)] {
        let (_, list) = admin.get(&format!("{}?fieldSelector=spec.{field}", cars(version))).await;
        assert_eq!(list["items"].as_array().map(Vec::len), Some(count), "{version} {field}: {list}");
    }
    mock.set_handler(|_, _| (500, String::new()));
    let (code, refused) = admin.get(&cars("v2")).await;
    assert!(code == 500 && refused["message"].as_str().unwrap().contains("conversion webhook for"), "{refused}");
    // Metadata-only requests still find them, so namespace deletion works.
    let outline = |kind: &str| {
        let accept = format!("application/json;as={kind};v=v1;g=meta.k8s.io");
        admin.with(&[("accept", accept.as_str())])
    };
    let (code, list) = outline("PartialObjectMetadataList").get(&cars("v2")).await;
    assert_eq!((code, &list["items"][0]["metadata"]["name"]), (200, &json!("a")), "{list}");
    let (code, one) = outline("PartialObjectMetadata").get(&format!("{}/a", cars("v2"))).await;
    assert_eq!((code, &one["metadata"]["uid"]), (200, &made["metadata"]["uid"]), "{one}");
    assert_eq!(admin.delete(&format!("{}/a", cars("v2"))).await.0, 200, "a webhook that is gone keeps nothing alive");
}

#[tokio::test]
async fn apply_removes_fields_applied_in_another_version() {
    let server = Server::start().await;
    let admin = server.admin();
    let _stranger = cars(&server, &admin, "Cluster").await;
    for (from, field, to) in [("v1", "color", "v2"), ("v2", "paint", "v1")] {
        let apply = async |version: &str, spec: Value| {
            let path = format!("/apis/example.com/{version}/cars/of-{from}?fieldManager=me");
            let header = json!({"name": format!("of-{from}")});
            let config = json!({"apiVersion": format!("example.com/{version}"), "kind": "Car", "metadata": header, "spec": spec});
            admin.patch(&path, "application/apply-patch+yaml", config).await
        };
        let (code, made) = apply(from, json!({ field: "red" })).await;
        assert_eq!((code, &made["spec"][field]), (201, &json!("red")), "{made}");
        let (code, changed) = apply(to, json!({})).await;
        assert_eq!((code, &changed["spec"]), (200, &json!({})), "{changed}");
    }
}

#[tokio::test]
async fn object_stored_in_old_version_gets_that_versions_defaults() {
    let server = Server::start().await;
    let admin = server.admin();
    let mock = cars(&server, &admin, "Cluster").await;
    let cars = "/apis/example.com/v1/cars";
    let mut old = car("a", "");
    (old["apiVersion"], old["spec"]) = (json!("example.com/v1"), json!({"color": "red"}));
    admin.create(cars, old).await;
    let definition = format!("{DEFINITIONS}/cars.example.com");
    let (_, mut changed) = admin.get(&definition).await;
    let versions = &mut changed["spec"]["versions"];
    (versions[0]["storage"], versions[1]["storage"]) = (json!(false), json!(true));
    let fields = &mut versions[0]["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"];
    fields["wheels"] = json!({"type": "integer", "default": 4});
    let (code, answer) = admin.put(&definition, &changed).await;
    assert_eq!(code, 200, "{answer}");
    // No conversion is needed.
    mock.set_handler(|_, _| (500, String::new()));
    let expected = json!({"color": "red", "wheels": 4});
    admin.until(&format!("{cars}/a"), |_, car| car["spec"] == expected).await;
    assert_eq!(admin.get(cars).await.1["items"][0]["spec"], expected);
}
