//! Non-resource endpoints: health, version, metrics, discovery and OpenAPI.

use http::Method;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::server::{Client, Server};

pub(crate) async fn text(client: &Client, path: &str) -> (u16, String) {
    let response = client.send(Method::GET, path, "application/json", None).await;
    let code = response.status().as_u16();
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    (code, String::from_utf8_lossy(&bytes).into_owned())
}

#[tokio::test]
async fn serves_health_version_and_metrics() {
    let server = Server::start().await;
    let admin = server.admin();
    for path in ["/healthz", "/livez", "/readyz"] {
        assert_eq!(text(&admin, path).await, (200, "ok".to_owned()));
        let (_, verbose) = text(&admin, &format!("{path}?verbose")).await;
        let name = path.trim_start_matches('/');
        assert!(
            verbose.starts_with("[+]ping ok\n") && verbose.ends_with(&format!("{name} check passed\n")),
            "{verbose}"
        );
        for check in ["poststarthook/crd-informer-synced", "autoregister-completion"] {
            assert!(verbose.contains(&format!("\n[+]{check} ok\n")), "{check} is missing in {verbose}");
        }
    }
    assert_eq!(text(&admin, "/readyz/ping").await.1, "ok");
    let (_, version) = admin.get("/version").await;
    assert_eq!((&version["major"], &version["minor"]), (&json!("1"), &json!("37")));
    let (_, metrics) = text(&admin, "/metrics").await;
    for series in [
        "\napiserver_request_total{",
        "\napiserver_request_terminations_total 0\n",
        "\napiserver_client_certificate_expiration_seconds_count ",
        "\naggregator_unavailable_apiservice{name=\"v1.apps\"} 0\n",
        "\nkubernetes_build_info{git_version=\"v",
    ] {
        assert!(metrics.contains(series), "{series:?} is missing in {metrics}");
    }
}

#[tokio::test]
async fn serves_discovery_in_the_requested_format() {
    let server = Server::start().await;
    let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,application/json";
    let admin = server.admin().with(&[("accept", accept)]);
    let response = admin.send(Method::GET, "/apis", "application/json", None).await;
    let kind = response.headers()["content-type"].to_str().unwrap().to_owned();
    assert_eq!(kind, "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList");
    let bytes = response.into_body().collect().await.unwrap().to_bytes();
    let groups: Value = serde_json::from_slice(&bytes).unwrap();
    assert_eq!(groups["kind"], "APIGroupDiscoveryList");
    let names: Vec<_> = groups["items"].as_array().unwrap().iter().map(|g| g["metadata"]["name"].clone()).collect();
    assert!(names.contains(&json!("flowcontrol.apiserver.k8s.io")) && names.contains(&json!("apps")), "{names:?}");
    let yaml = server.admin().with(&[("accept", "application/yaml")]);
    let (code, list) = text(&yaml, "/apis/apps/v1").await;
    assert!(code == 200 && list.contains("kind: APIResourceList\n"), "{list}");
    assert_eq!(text(&server.admin().with(&[("accept", "text/html, */*")]), "/apis/apps/v1").await.0, 200);
    assert_eq!(text(&server.admin().with(&[("accept", "application")]), "/api").await.0, 406);
    let (_, index) = server.admin().get("/openapi/v3").await;
    let url = index["paths"]["apis/apps/v1"]["serverRelativeURL"].as_str().unwrap().to_owned();
    let (code, document) = server.admin().get(&url).await;
    assert_eq!((code, &document["openapi"]), (200, &json!("3.0.0")));
    let (code, swagger) = server.admin().get("/openapi/v2").await;
    assert_eq!((code, &swagger["swagger"]), (200, &json!("2.0")));
    let sent = server.admin().send(Method::GET, "/openapi/v2", "application/json", None).await;
    let known = format!("\"another\", W/{}", sent.headers()["etag"].to_str().unwrap());
    let again = server.admin().with(&[("if-none-match", &known)]);
    assert_eq!(again.send(Method::GET, "/openapi/v2", "application/json", None).await.status().as_u16(), 304);
}

#[tokio::test]
async fn serves_flow_control_objects() {
    let server = Server::start().await;
    let admin = server.admin();
    let group = "/apis/flowcontrol.apiserver.k8s.io/v1";
    let (_, levels) = admin.get(&format!("{group}/prioritylevelconfigurations")).await;
    assert_eq!(levels["items"].as_array().map(Vec::len), Some(8));
    let (_, schemas) = admin.get(&format!("{group}/flowschemas")).await;
    assert_eq!(schemas["items"].as_array().map(Vec::len), Some(13));
    let (_, catch_all) = admin.get(&format!("{group}/flowschemas/catch-all")).await;
    assert_eq!(catch_all["spec"]["matchingPrecedence"], 10000);
}

#[tokio::test]
async fn issuer_documents_are_cacheable_for_an_hour() {
    let server = Server::start().await;
    for (path, kind) in
        [("/.well-known/openid-configuration", "application/json"), ("/openid/v1/jwks", "application/jwk-set+json")]
    {
        let response = server.admin().send(Method::GET, path, "application/json", None).await;
        let header = |name: &str| response.headers()[name].to_str().unwrap().to_owned();
        assert_eq!((header("content-type"), header("cache-control")), (kind.into(), "public, max-age=3600".into()));
    }
}
