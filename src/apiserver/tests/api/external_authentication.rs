//! OIDC authentication, and authentication and authorization webhooks.

use std::{sync::Arc, time::Duration};

use apiserver::{
    Body, ExtraRoute, RequestBody, User,
    external_auth::{
        Algorithm, AuthenticationConfiguration, AuthorizationConfiguration, ExternalAuthConfig, ReviewVersion,
        TokenWebhook,
    },
};
use futures::future::BoxFuture;
use http::{Request, Response};
use serde_json::{Value, json};

use crate::{
    mock_services::{Key, MockService, provider},
    server::{Server, TIMEOUT},
};

const WHO: &str = "/api/v1/namespaces";

fn with_provider(server: &Server, issuer: &str) -> ExternalAuthConfig {
    let document = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration",
        "jwt": [{
            "issuer": {"url": issuer, "audiences": ["rk"], "certificateAuthority": server.ca().cert_pem()},
            "claimMappings": {
                "username": {"claim": "sub", "prefix": "lab:"}, "groups": {"claim": "groups", "prefix": "lab:"},
            },
        }],
    });
    let authentication = AuthenticationConfiguration::read(&document.to_string()).unwrap();
    ExternalAuthConfig { authentication, algorithms: Algorithm::ALL.to_vec(), ..ExternalAuthConfig::default() }
}

/// The user that a token authenticates as, taken from a Forbidden message.
async fn name_of(server: &Server, token: &str) -> Option<String> {
    let (code, refused) = server.get_with_token(WHO, Some(token)).await;
    let message = refused["message"].as_str().unwrap_or_default().to_owned();
    (code == 403).then(|| message.split('"').nth(1).unwrap_or_default().to_owned())
}

async fn until(is_so: impl AsyncFn() -> bool) {
    let waiting = async {
        let mut pause = tokio::time::interval(Duration::from_millis(100));
        while !is_so().await {
            pause.tick().await;
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.unwrap();
}

#[tokio::test]
async fn oidc_tokens_authenticate_and_new_keys_are_fetched() {
    let server = Server::start().await;
    let (old, new) = (Key::new("old"), Key::new("new"));
    let stranger = MockService::start(&server, 0, |_, _| (503, String::new())).await;
    let issuer = format!("https://{}", stranger.address);
    stranger.set_handler(provider(issuer.clone(), &old));
    let jane = json!({"sub": "jane", "groups": ["dev"]});
    let token = old.token(&issuer, jane.clone());
    assert_eq!(server.get_with_token(WHO, Some(&token)).await.0, 401, "nobody has been told of the provider");
    server.api.configure_external_auth(&with_provider(&server, &issuer)).unwrap();
    assert_eq!(name_of(&server, &token).await.as_deref(), Some("lab:jane"));
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let review = server.admin().create(reviews, json!({"spec": {"token": token}})).await;
    assert_eq!(review["status"]["user"]["groups"], json!(["lab:dev", "system:authenticated"]));
    for claims in [json!({"sub": "jane", "aud": "other"}), json!({"sub": "jane", "exp": 1}), json!({})] {
        assert_eq!(name_of(&server, &old.token(&issuer, claims.clone())).await, None, "{claims}");
    }
    stranger.set_handler(provider(issuer.clone(), &new));
    assert_eq!(name_of(&server, &new.token(&issuer, jane)).await.as_deref(), Some("lab:jane"));
    assert_eq!(name_of(&server, &token).await, None, "the provider has withdrawn that key");

    // Forged tokens do not prevent the next key from being fetched.
    let (forged, next) = (Key::new("forged").token(&issuer, json!({"sub": "eve"})), Key::new("next"));
    stranger.set_handler(provider(issuer.clone(), &next));
    let token = next.token(&issuer, json!({"sub": "jane"}));
    until(async || {
        assert_eq!(name_of(&server, &forged).await, None);
        name_of(&server, &token).await.is_some()
    })
    .await;
}

#[tokio::test]
async fn resolves_distributed_groups_claim() {
    let server = Server::start().await;
    let (key, other) = (Key::new("a"), Key::new("b"));
    let stranger = MockService::start(&server, 0, |_, _| (503, String::new())).await;
    let registrar = MockService::start(&server, 0, |_, _| (503, String::new())).await;
    let [issuer, groups] = [&stranger, &registrar].map(|one| format!("https://{}", one.address));
    stranger.set_handler(provider(issuer.clone(), &key));
    server.api.configure_external_auth(&with_provider(&server, &issuer)).unwrap();
    let answers = |claims: Value| {
        let (keys, token) = (provider(groups.clone(), &other), other.token(&groups, claims));
        registrar.set_handler(move |path, body| if path == "/jane" { (200, token.clone()) } else { keys(path, body) });
    };
    let token = |number: u8| {
        let source = json!({"endpoint": format!("{groups}/jane"), "access_token": "t"});
        let names = json!({"groups": "registrar"});
        let claims =
            json!({"sub": "jane", "jti": number, "_claim_names": names, "_claim_sources": {"registrar": source}});
        key.token(&issuer, claims)
    };
    answers(json!({"groups": ["dev"]}));
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let review = server.admin().create(reviews, json!({"spec": {"token": token(0)}})).await;
    assert_eq!(review["status"]["user"]["groups"], json!(["lab:dev", "system:authenticated"]), "{review}");
    for (number, wrong) in
        [(1, json!({})), (2, json!({"groups": ["dev"], "aud": "x"})), (3, json!({"groups": [], "exp": 1}))]
    {
        answers(wrong);
        assert_eq!(name_of(&server, &token(number)).await, None, "{number}");
    }
}

#[tokio::test]
async fn unavailable_provider_does_not_block_other_users() {
    let server = Server::start().await;
    let key = Key::new("a");
    // Nothing listens there yet, and no other test can get the port.
    let held = tokio::net::TcpSocket::new_v4().unwrap();
    held.set_reuseaddr(true).unwrap();
    held.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let port = held.local_addr().unwrap().port();
    let issuer = format!("https://127.0.0.1:{port}");
    server.api.configure_external_auth(&with_provider(&server, &issuer)).unwrap();
    let token = key.token(&issuer, json!({"sub": "jane"}));
    assert_eq!(name_of(&server, &token).await, None);
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    server.admin().create(accounts, json!({"metadata": {"name": "robot"}})).await;
    let robot = server.admin().create(&format!("{accounts}/robot/token"), json!({"spec": {}})).await;
    let robot = name_of(&server, robot["status"]["token"].as_str().unwrap()).await;
    assert_eq!(robot.as_deref(), Some("system:serviceaccount:default:robot"));
    let _provider = MockService::start(&server, port, provider(issuer, &key)).await;
    until(async || name_of(&server, &token).await.is_some()).await;
}

#[tokio::test]
async fn token_webhook_authenticates_and_fails_closed() {
    let server = Server::start().await;
    let known = |_: &str, review: Value| {
        let is_jane = review["spec"]["token"] == "letmein" && review["apiVersion"] == "authentication.k8s.io/v1";
        let status = json!({"authenticated": is_jane, "user": {"username": if is_jane { "jane" } else { "" }}});
        (200, json!({"apiVersion": review["apiVersion"], "kind": "TokenReview", "status": status}).to_string())
    };
    let hook = MockService::start(&server, 0, known).await;
    let webhook =
        TokenWebhook { file: hook.kubeconfig(&server), version: ReviewVersion::V1, cache_ttl: Duration::from_secs(60) };
    server
        .api
        .configure_external_auth(&ExternalAuthConfig { token_webhook: Some(webhook), ..ExternalAuthConfig::default() })
        .unwrap();
    for silence in [(500, "{}"), (200, ""), (200, "{}"), (200, r#"{"kind":"Pod","status":{"authenticated":true}}"#)] {
        hook.set_handler(move |_, _| (silence.0, silence.1.to_owned()));
        let other = format!("{}-{}", silence.0, silence.1.len());
        assert_eq!(server.get_with_token(WHO, Some(&other)).await.0, 401, "{silence:?}");
    }
    hook.set_handler(known);
    assert_eq!(name_of(&server, "letmein").await.as_deref(), Some("jane"));
    assert_eq!(name_of(&server, "wrong").await, None);
    hook.set_handler(|_, _| (500, String::new()));
    assert_eq!(name_of(&server, "letmein").await.as_deref(), Some("jane"), "the answer is kept");
}

fn with_authorizer(server: &Server, hook: &MockService, policy: &str) -> ExternalAuthConfig {
    let webhook = json!({
        "timeout": "5s", "subjectAccessReviewVersion": "v1", "failurePolicy": policy,
        "cacheUnauthorizedRequests": false,
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": hook.kubeconfig(server)},
    });
    let document = json!({
        "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthorizationConfiguration",
        "authorizers": [
            {"type": "Webhook", "name": "hook", "webhook": webhook}, {"type": "Node", "name": "node"},
            {"type": "RBAC", "name": "rbac"},
        ],
    });
    let authorization = Some(AuthorizationConfiguration::read(&document.to_string()).unwrap());
    ExternalAuthConfig { authorization, ..ExternalAuthConfig::default() }
}

#[tokio::test]
async fn authorization_webhook_decides_but_components_do_not_need_it() {
    let server = Server::start().await;
    let hook = MockService::start(&server, 0, |_, review| {
        let status = match review["spec"]["resourceAttributes"]["resource"].as_str() {
            Some("pods") => json!({"allowed": true}),
            Some("secrets") => json!({"allowed": false, "denied": true, "reason": "not on a Sunday"}),
            _ => json!({"allowed": false}),
        };
        (200, json!({"kind": "SubjectAccessReview", "status": status}).to_string())
    })
    .await;
    server.api.configure_external_auth(&with_authorizer(&server, &hook, "Deny")).unwrap();
    let jane = server.client("jane", &[]);
    assert_eq!(jane.get("/api/v1/namespaces/default/pods").await.0, 200);
    let (code, refused) = jane.get("/api/v1/namespaces/default/secrets").await;
    assert!(code == 403 && refused["message"].as_str().unwrap().ends_with(": not on a Sunday"), "{refused}");
    assert_eq!(jane.get("/api/v1/namespaces/default/services").await.0, 403);
    assert_eq!(jane.get("/version").await.0, 200, "RBAC is asked after the webhook");
    let review = json!({"spec": {"user": "x", "resourceAttributes": {"verb": "get", "resource": "secrets"}}});
    let review = server.admin().create("/apis/authorization.k8s.io/v1/subjectaccessreviews", review).await;
    assert_eq!(review["status"], json!({"allowed": false, "denied": true, "reason": "not on a Sunday"}));

    drop(hook);
    assert_eq!(jane.get("/version").await.0, 403, "no answer is a no");
    assert_eq!(server.admin().get("/api/v1/namespaces/default/secrets").await.0, 200);
    let controllers = server.client("system:kube-controller-manager", &[]);
    assert_eq!(controllers.get("/api/v1/namespaces/default/secrets").await.0, 200);
    let node = server.client("system:node:a", &["system:nodes"]);
    assert_eq!(node.get("/api/v1/nodes/a").await.0, 404, "allowed, and not there");

    let other = MockService::start(&server, 0, |_, _| (500, String::new())).await;
    server.api.configure_external_auth(&with_authorizer(&server, &other, "NoOpinion")).unwrap();
    assert_eq!(jane.get("/version").await.0, 200);
}

struct Greeting;

impl ExtraRoute for Greeting {
    fn handle(&self, _: Request<RequestBody>, _: Arc<User>) -> BoxFuture<'static, Response<Body>> {
        Box::pin(async { Response::new(Body::Empty) })
    }
}

#[tokio::test]
async fn anonymous_access_covers_configured_paths_and_join_routes() {
    let server = Server::start().await;
    server.api.add_route("/rk/v1/", Arc::new(Greeting));
    let seen = async |anonymous: Value| {
        let document = json!({
            "apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration", "anonymous": anonymous,
        });
        let authentication = AuthenticationConfiguration::read(&document.to_string()).unwrap();
        server
            .api
            .configure_external_auth(&ExternalAuthConfig { authentication, ..ExternalAuthConfig::default() })
            .unwrap();
        let mut codes = Vec::new();
        for path in ["/version", "/version/", "/readyz", "/rk/v1/ca"] {
            codes.push(server.get_with_token(path, None).await.0);
        }
        codes
    };
    assert_eq!(seen(Value::Null).await, [200, 200, 200, 200]);
    assert_eq!(seen(json!({"enabled": true})).await, [200, 200, 200, 200]);
    assert_eq!(seen(json!({"enabled": true, "conditions": [{"path": "/version"}]})).await, [200, 401, 200, 200]);
    assert_eq!(seen(json!({"enabled": false})).await, [401, 401, 200, 200]);
}
