//! Authorization, service account tokens and impersonation.

use std::sync::Arc;

use apiserver::{Body, ExtraRoute, RequestBody, User};
use base64::Engine;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use futures::future::BoxFuture;
use http::{Request, Response};
use serde_json::json;

use crate::server::Server;

#[tokio::test]
async fn forbidden_message_names_user_verb_and_scope() {
    let server = Server::start().await;
    let (code, refused) = server.client("jane", &[]).get("/api/v1/namespaces/default/pods").await;
    assert_eq!(code, 403);
    assert_eq!(
        refused["message"],
        "pods is forbidden: User \"jane\" cannot list resource \"pods\" in API group \"\" in the namespace \"default\""
    );
    let (code, refused) = server.client("jane", &[]).get("/metrics").await;
    assert_eq!((code, &refused["message"]), (403, &json!("forbidden: User \"jane\" cannot get path \"/metrics\"")));
    assert_eq!(server.client("jane", &[]).get("/apis").await.0, 200);
}

#[tokio::test]
async fn bindings_take_effect_and_cluster_roles_aggregate() {
    let server = Server::start().await;
    let admin = server.admin();
    let binding = json!({"metadata": {"name": "jane"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane"}]});
    admin.create("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", binding).await;
    let jane = server.client("jane", &[]);
    jane.until("/api/v1/namespaces/default/pods", |code, _| code == 200).await;
    assert_eq!(jane.get("/api/v1/namespaces/default/secrets").await.0, 403);
    assert_eq!(jane.get("/api/v1/namespaces/kube-system/pods").await.0, 403);
}

#[tokio::test]
async fn access_reviews_evaluate_other_users() {
    let server = Server::start().await;
    let admin = server.admin();
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let review = |group: &str| json!({"spec": {"user": "x", "groups": [group], "resourceAttributes": {"verb": "delete", "resource": "nodes"}}});
    assert_eq!(admin.create(path, review("system:masters")).await["status"]["allowed"], true);
    assert_eq!(admin.create(path, review("nobody")).await["status"]["allowed"], false);
    let me = admin.create("/apis/authentication.k8s.io/v1/selfsubjectreviews", json!({})).await;
    assert_eq!(me["status"]["userInfo"]["username"], "admin");
}

#[tokio::test]
async fn token_is_valid_only_while_its_account_exists() {
    let server = Server::start().await;
    let admin = server.admin();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    admin.create(accounts, json!({"metadata": {"name": "robot"}})).await;
    let request = admin.create(&format!("{accounts}/robot/token"), json!({"spec": {}})).await;
    let token = request["status"]["token"].as_str().unwrap().to_owned();
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let review = admin.create(reviews, json!({"spec": {"token": token}})).await;
    assert_eq!(review["status"]["user"]["username"], "system:serviceaccount:default:robot");
    let other = admin.create(reviews, json!({"spec": {"token": token, "audiences": ["elsewhere"]}})).await;
    assert_eq!(other["status"]["authenticated"], json!(null));
    admin.delete(&format!("{accounts}/robot")).await;
    let review = admin.create(reviews, json!({"spec": {"token": token}})).await;
    assert_ne!(review["status"]["authenticated"], true);
}

#[tokio::test]
async fn a_node_reads_only_what_its_pods_use() {
    let server = Server::start().await;
    let admin = server.admin();
    let secrets = "/api/v1/namespaces/default/secrets";
    for name in ["used", "other"] {
        admin.create(secrets, json!({"metadata": {"name": name}})).await;
    }
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let pod = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n1", "containers": [
        {"name": "c", "image": "i", "envFrom": [{"secretRef": {"name": "used"}}]}]}});
    admin.create("/api/v1/namespaces/default/pods", pod).await;
    let node = server.client("system:node:n1", &["system:nodes"]);
    node.until(&format!("{secrets}/used"), |code, _| code == 200).await;
    assert_eq!(node.get(&format!("{secrets}/other")).await.0, 403);
    assert_eq!(node.get(secrets).await.0, 403);
    assert_eq!(node.get("/api/v1/pods?fieldSelector=spec.nodeName%3Dn1").await.0, 200);
    assert_eq!(node.get("/api/v1/pods").await.0, 403);
    let other = server.client("system:node:n2", &["system:nodes"]);
    assert_eq!(other.get(&format!("{secrets}/used")).await.0, 403);
    assert_eq!(other.get("/api/v1/namespaces/default/pods/p").await.0, 403);
}

#[tokio::test]
async fn a_node_gets_tokens_for_its_own_pods_only() {
    let server = Server::start().await;
    let admin = server.admin();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    admin.create(accounts, json!({"metadata": {"name": "default"}})).await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod = |name: &str, node: &str| json!({"metadata": {"name": name}, "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}]}});
    let own = admin.create(pods, pod("own", "n1")).await;
    let other = admin.create(pods, pod("other", "n2")).await;
    let node = server.client("system:node:n1", &["system:nodes"]);
    node.until(&format!("{pods}/own"), |code, _| code == 200).await;
    let path = format!("{accounts}/default/token");
    let bound = |pod: &serde_json::Value, audiences: &[&str]| {
        let reference =
            json!({"apiVersion": "v1", "kind": "Pod", "name": pod["metadata"]["name"], "uid": pod["metadata"]["uid"]});
        json!({"spec": {"boundObjectRef": reference, "audiences": audiences}})
    };
    let token = node.create(&path, bound(&own, &[])).await["status"]["token"].as_str().unwrap().to_owned();
    for (request, why) in [
        (json!({"spec": {}}), "node requested token not bound to a pod"),
        (bound(&other, &[]), "node requested token bound to a pod scheduled on a different node"),
        (bound(&own, &["vault"]), "system:node:n1 is not authorized to request tokens for this audience"),
    ] {
        let (code, refused) = node.post(&path, request).await;
        assert_eq!(code, 403, "{refused}");
        assert!(refused["message"].as_str().is_some_and(|m| m.ends_with(why)), "{refused}");
    }
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let review = json!({"spec": {"token": token}});
    assert_eq!(admin.create(reviews, review.clone()).await["status"]["authenticated"], true);
    admin.delete(&format!("{pods}/own?gracePeriodSeconds=0")).await;
    assert_ne!(admin.create(reviews, review).await["status"]["authenticated"], true);
}

#[tokio::test]
async fn node_creates_only_mirror_pods_and_gains_no_secrets() {
    let server = Server::start().await;
    let admin = server.admin();
    let node = admin.create("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    admin.create("/api/v1/namespaces/default/secrets", json!({"metadata": {"name": "s"}})).await;
    let agent = server.client("system:node:n1", &["system:nodes"]);
    let pods = "/api/v1/namespaces/default/pods";
    let owner =
        json!({"apiVersion": "v1", "kind": "Node", "name": "n1", "uid": node["metadata"]["uid"], "controller": true});
    let plain =
        json!({"metadata": {"name": "plain"}, "spec": {"nodeName": "n1", "containers": [{"name": "c", "image": "i"}]}});
    // A mirror pod, as a node creates it for a static pod.
    let mut mirror = plain.clone();
    mirror["metadata"] = json!({"name": "mirror", "ownerReferences": [owner],
        "annotations": {"kubernetes.io/config.mirror": "x"}});
    let mut curious = mirror.clone();
    curious["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": "s"}}]);
    let mut foreign = mirror.clone();
    foreign["metadata"]["ownerReferences"][0]["uid"] = "another".into();
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    for pod in [plain, curious, foreign] {
        let (code, refused) = agent.post(pods, pod).await;
        assert_eq!(code, 403, "{refused}");
    }
    let made = agent.create(pods, mirror).await;
    assert!(made["spec"]["serviceAccountName"].is_null() && made["spec"]["volumes"].is_null(), "{made}");
    let labels = json!({"metadata": {"labels": {"node-role.kubernetes.io/control-plane": ""}}});
    let (code, refused) = agent.patch("/api/v1/nodes/n1", "application/merge-patch+json", labels.clone()).await;
    assert_eq!(code, 403, "{refused}");
    let second = server.client("system:node:n2", &["system:nodes"]);
    let mut fresh = labels;
    fresh["metadata"]["name"] = "n2".into();
    let (code, refused) = second.post("/api/v1/nodes", fresh).await;
    assert_eq!(code, 403, "{refused}");
    assert_eq!(agent.get("/api/v1/namespaces/default/secrets/s").await.0, 403);
}

#[tokio::test]
async fn token_secret_is_filled_and_deleted_with_its_account() {
    let server = Server::start().await;
    let admin = server.admin();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let secrets = "/api/v1/namespaces/default/secrets";
    let account = admin.create(accounts, json!({"metadata": {"name": "robot"}})).await;
    let secret = json!({"metadata": {"name": "t", "annotations": {"kubernetes.io/service-account.name": "robot"}},
        "type": "kubernetes.io/service-account-token"});
    // A Secret that cannot be filled does not block the others.
    let mut frozen = secret.clone();
    (frozen["metadata"]["name"], frozen["immutable"]) = ("frozen".into(), true.into());
    admin.create(secrets, frozen).await;
    admin.create(secrets, secret).await;
    let filled = admin.until(&format!("{secrets}/t"), |_, secret| secret["data"]["token"].is_string()).await;
    assert_eq!(filled["metadata"]["annotations"]["kubernetes.io/service-account.uid"], account["metadata"]["uid"]);
    assert_eq!(filled["data"]["namespace"], "ZGVmYXVsdA==");
    assert!(filled["data"]["ca.crt"].is_string());
    let token = STANDARD.decode(filled["data"]["token"].as_str().unwrap()).unwrap();
    let review = json!({"spec": {"token": String::from_utf8(token).unwrap()}});
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    let answer = admin.create(reviews, review.clone()).await;
    assert_eq!(answer["status"]["user"]["username"], "system:serviceaccount:default:robot", "{answer}");
    assert_eq!(answer["status"]["user"]["uid"], account["metadata"]["uid"]);
    let day = "kubernetes.io/legacy-token-last-used";
    admin.until(&format!("{secrets}/t"), |_, secret| secret["metadata"]["labels"][day].is_string()).await;
    for (since, is_taken) in [("2026-01-02", false), ("", true)] {
        let labels = json!({"metadata": {"labels": {"kubernetes.io/legacy-token-invalid-since": since}}});
        admin.patch(&format!("{secrets}/t"), "application/merge-patch+json", labels).await;
        let answer = admin.create(reviews, review.clone()).await;
        assert_eq!(answer["status"]["authenticated"] == true, is_taken, "{answer}");
    }
    admin.delete(&format!("{accounts}/robot")).await;
    assert_ne!(admin.create(reviews, review).await["status"]["authenticated"], true);
    admin.until(&format!("{secrets}/t"), |code, _| code == 404).await;
}

/// For clients that never reload their projected token, it stays valid for the maximum lifetime, which is a day here.
#[tokio::test]
async fn projected_token_is_valid_longer_than_reported() {
    let server = Server::start().await;
    let admin = server.admin();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    admin.create(accounts, json!({"metadata": {"name": "default"}})).await;
    let pod = json!({"metadata": {"name": "reader"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    admin.create("/api/v1/namespaces/default/pods", pod).await;
    for (asked, good_for) in [(3600, 3600), (3607, 86_400)] {
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": "reader"});
        let request = json!({"spec": {"boundObjectRef": bound, "expirationSeconds": asked}});
        let status = admin.create(&format!("{accounts}/default/token"), request).await["status"].clone();
        let claims = URL_SAFE_NO_PAD.decode(status["token"].as_str().unwrap().split('.').nth(1).unwrap()).unwrap();
        let claims: serde_json::Value = serde_json::from_slice(&claims).unwrap();
        let (from, until) = (claims["iat"].as_i64().unwrap(), claims["exp"].as_i64().unwrap());
        let told: jiff::Timestamp = status["expirationTimestamp"].as_str().unwrap().parse().unwrap();
        assert_eq!((until - from, told.as_second() - from), (good_for, asked));
        let renewal = (good_for > asked).then_some(from + asked);
        assert_eq!(claims["kubernetes.io"]["warnafter"].as_i64(), renewal);
    }
}

#[tokio::test]
async fn token_is_invalidated_with_its_bound_secret() {
    let server = Server::start().await;
    let admin = server.admin();
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    let secrets = "/api/v1/namespaces/default/secrets";
    admin.create(accounts, json!({"metadata": {"name": "robot"}})).await;
    admin.create(secrets, json!({"metadata": {"name": "s"}})).await;
    let bound = json!({"apiVersion": "v1", "kind": "Secret", "name": "s"});
    let request = json!({"spec": {"boundObjectRef": bound}});
    let token = admin.create(&format!("{accounts}/robot/token"), request).await["status"]["token"].clone();
    let review = json!({"spec": {"token": token}});
    let reviews = "/apis/authentication.k8s.io/v1/tokenreviews";
    assert_eq!(admin.create(reviews, review.clone()).await["status"]["authenticated"], true);
    admin.delete(&format!("{secrets}/s")).await;
    assert_ne!(admin.create(reviews, review).await["status"]["authenticated"], true);
}

#[tokio::test]
async fn impersonation_needs_permission_for_each_attribute() {
    let server = Server::start().await;
    let admin = server.admin();
    let who = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let as_jane = [
        ("impersonate-user", "jane"),
        ("impersonate-group", "dev"),
        ("impersonate-uid", "7"),
        ("impersonate-extra-acme.com%2fproject", "x"),
    ];
    let me = admin.with(&as_jane).create(who, json!({})).await;
    let info = &me["status"]["userInfo"];
    assert_eq!((&info["username"], &info["uid"]), (&json!("jane"), &json!("7")));
    assert_eq!(info["groups"], json!(["dev", "system:authenticated"]));
    assert_eq!(info["extra"], json!({"acme.com/project": ["x"]}));
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!([{"verbs": ["impersonate"], "apiGroups": [""], "resources": ["users", "groups"]}]);
    admin.create(&format!("{rbac}/clusterroles"), json!({"metadata": {"name": "i"}, "rules": rules})).await;
    let binding = json!({"metadata": {"name": "i"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "i"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "boss"}]});
    admin.create(&format!("{rbac}/clusterrolebindings"), binding).await;
    let boss = server.client("boss", &[]);
    let (code, answer) = boss.with(&as_jane[..2]).post(who, json!({})).await;
    assert_eq!(code, 201, "{answer}");
    let (code, refused) = boss.with(&as_jane[..3]).post(who, json!({})).await;
    assert_eq!(code, 403, "{refused}");
    assert_eq!(
        refused["message"],
        "uids.authentication.k8s.io \"7\" is forbidden: User \"boss\" cannot impersonate resource \"uids\" in API group \"authentication.k8s.io\" at the cluster scope"
    );
    let (code, refused) = boss.with(&as_jane[1..2]).post(who, json!({})).await;
    assert_eq!(code, 400, "{refused}");
}

/// A route that responds with the requesting user.
struct EchoUserRoute;

impl ExtraRoute for EchoUserRoute {
    fn handle(&self, _: Request<RequestBody>, user: Arc<User>) -> BoxFuture<'static, Response<Body>> {
        let text = json!({"name": user.name, "groups": user.groups}).to_string();
        Box::pin(async move { Response::new(Body::Full(text.into())) })
    }
}

#[tokio::test]
async fn extra_routes_use_the_connections_user() {
    let server = Server::start().await;
    server.api.add_route("/beyond/v1/", Arc::new(EchoUserRoute));
    let admin = server.admin();
    assert_eq!(admin.get("/beyond/v1/who").await.1["name"], "admin");
    for headers in [
        vec![("impersonate-user", "system:rk:server:a"), ("impersonate-group", "system:rk:servers")],
        vec![("impersonate-group", "system:rk:servers")],
        vec![("impersonate-user", "")],
    ] {
        let (code, refused) = admin.with(&headers).get("/beyond/v1/who").await;
        assert_eq!((code, &refused["reason"]), (403, &json!("Forbidden")), "{refused}");
    }
}

#[tokio::test]
async fn rules_review_lists_the_users_rules() {
    let server = Server::start().await;
    let admin = server.admin();
    let binding = json!({"metadata": {"name": "jane"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "view"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane"}]});
    admin.create("/apis/rbac.authorization.k8s.io/v1/namespaces/default/rolebindings", binding).await;
    let jane = server.client("jane", &[]);
    jane.until("/api/v1/namespaces/default/pods", |code, _| code == 200).await;
    let path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let has_pods = |review: &serde_json::Value| {
        let rules = review["status"]["resourceRules"].as_array().unwrap();
        rules.iter().any(|rule| rule["resources"].as_array().is_some_and(|r| r.contains(&json!("pods"))))
    };
    let review = jane.create(path, json!({"spec": {"namespace": "default"}})).await;
    assert!(has_pods(&review) && !review["status"]["nonResourceRules"].as_array().unwrap().is_empty());
    let review = jane.create(path, json!({"spec": {"namespace": "kube-system"}})).await;
    assert!(!has_pods(&review));
}

#[tokio::test]
async fn bindings_and_roles_take_effect_as_they_change() {
    let server = Server::start().await;
    let admin = server.admin();
    let rbac = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
    let jane = server.client("jane", &[]);
    let maps = "/api/v1/namespaces/default/configmaps";
    assert_eq!(jane.get(maps).await.0, 403);
    let subject = |name: &str| json!([{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": name}]);
    let binding = json!({"metadata": {"name": "b"}, "subjects": subject("jane"),
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": "r"}});
    admin.create(&format!("{rbac}/rolebindings"), binding).await;
    let rule = |resource: &str| json!([{"verbs": ["list"], "apiGroups": [""], "resources": [resource]}]);
    admin.create(&format!("{rbac}/roles"), json!({"metadata": {"name": "r"}, "rules": rule("configmaps")})).await;
    jane.until(maps, |code, _| code == 200).await;
    let merge = "application/merge-patch+json";
    admin.patch(&format!("{rbac}/roles/r"), merge, json!({"rules": rule("secrets")})).await;
    jane.until(maps, |code, _| code == 403).await;
    let secrets = "/api/v1/namespaces/default/secrets";
    assert_eq!(jane.get(secrets).await.0, 200);
    admin.patch(&format!("{rbac}/rolebindings/b"), merge, json!({"subjects": subject("joe")})).await;
    jane.until(secrets, |code, _| code == 403).await;
    let joe = server.client("joe", &[]);
    assert_eq!(joe.get(secrets).await.0, 200);
    admin.delete(&format!("{rbac}/rolebindings/b")).await;
    joe.until(secrets, |code, _| code == 403).await;
}

#[tokio::test]
async fn approving_and_signing_csrs_needs_signer_permissions() {
    let server = Server::start().await;
    let admin = server.admin();
    let requests = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let (_, pem) = pki::authority::signing_request().unwrap();
    let spec = json!({"request": STANDARD.encode(pem), "signerName": "kubernetes.io/kube-apiserver-client",
        "usages": ["client auth"]});
    let mut csr = admin.create(requests, json!({"metadata": {"name": "jane"}, "spec": spec})).await;
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!([
        {"verbs": ["update"], "apiGroups": ["certificates.k8s.io"],
         "resources": ["certificatesigningrequests/approval", "certificatesigningrequests/status"]}]);
    admin.create(&format!("{rbac}/clusterroles"), json!({"metadata": {"name": "writer"}, "rules": rules})).await;
    let bind = |role: &str| {
        json!({"metadata": {"name": role.replace(':', "-")},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": role},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "clerk"}]})
    };
    admin.create(&format!("{rbac}/clusterrolebindings"), bind("writer")).await;
    let clerk = server.client("clerk", &[]);
    csr["status"] = json!({"conditions": [{"type": "Approved", "status": "True", "reason": "X"}]});
    let approval = format!("{requests}/jane/approval");
    let (code, refused) = clerk.put(&approval, &csr).await;
    assert_eq!(code, 403, "{refused}");
    let why = "user not permitted to approve requests with signerName \"kubernetes.io/kube-apiserver-client\"";
    assert!(refused["message"].as_str().is_some_and(|m| m.ends_with(why)), "{refused}");
    let approver = "system:certificates.k8s.io:kube-apiserver-client-approver";
    admin.create(&format!("{rbac}/clusterrolebindings"), bind(approver)).await;
    let (code, mut approved) = clerk.put(&approval, &csr).await;
    assert_eq!(code, 200, "{approved}");
    approved["status"]["certificate"] = STANDARD.encode("-----BEGIN CERTIFICATE-----").into();
    let (code, refused) = clerk.put(&format!("{requests}/jane/status"), &approved).await;
    assert_eq!(code, 403, "{refused}");
}

#[tokio::test]
async fn cluster_info_is_signed_with_bootstrap_tokens() {
    const INFO: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";
    let server = Server::start().await;
    let admin = server.admin();
    let token = json!({
        "metadata": {"name": "bootstrap-token-abcdef"},
        "type": "bootstrap.kubernetes.io/token",
        "stringData": {"token-id": "abcdef", "token-secret": "0123456789abcdef", "usage-bootstrap-signing": "true"},
    });
    admin.create("/api/v1/namespaces/kube-system/secrets", token).await;
    admin.until(INFO, |_, info| info["data"]["jws-kubeconfig-abcdef"].is_string()).await;
    let (code, info) = server.get_with_token(INFO, None).await;
    assert_eq!(code, 200, "{info}");
    let kubeconfig = info["data"]["kubeconfig"].as_str().unwrap();
    assert!(kubeconfig.contains(&format!("server: https://{}", server.address())), "{kubeconfig}");
    assert_eq!(server.get_with_token("/api/v1/namespaces/kube-public/configmaps", None).await.0, 403);
    admin.delete("/api/v1/namespaces/kube-system/secrets/bootstrap-token-abcdef").await;
    admin.until(INFO, |_, info| info["data"].as_object().is_some_and(|data| data.len() == 1)).await;
}

#[tokio::test]
async fn writing_a_trust_bundle_needs_the_attest_verb() {
    let server = Server::start().await;
    let admin = server.admin();
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules =
        json!([{"verbs": ["create"], "apiGroups": ["certificates.k8s.io"], "resources": ["clustertrustbundles"]}]);
    admin.create(&format!("{rbac}/clusterroles"), json!({"metadata": {"name": "writer"}, "rules": rules})).await;
    let binding = json!({"metadata": {"name": "writer"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "writer"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "clerk"}]});
    admin.create(&format!("{rbac}/clusterrolebindings"), binding).await;
    let clerk = server.client("clerk", &[]);
    let bundles = "/apis/certificates.k8s.io/v1/clustertrustbundles";
    let authority = pki::Ca::generate("test", jiff::Timestamp::now()).unwrap().cert_pem;
    let bundle = |name: &str, signer: Option<&str>, text: &str| json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": text}});
    let (code, made) = clerk.post(bundles, bundle("mine", None, &authority)).await;
    assert_eq!(code, 201, "{made}");
    let of_signer = || bundle("example.com:ca:1", Some("example.com/ca"), &authority);
    let (code, refused) = clerk.post(bundles, of_signer()).await;
    let why = "user not permitted to attest for signerName \"example.com/ca\"";
    assert!(code == 403 && refused["message"].as_str().is_some_and(|m| m.ends_with(why)), "{refused}");
    assert_eq!(admin.post(bundles, of_signer()).await.0, 201);
    let (code, refused) = admin.post(bundles, bundle("none", None, "no certificate")).await;
    assert_eq!(code, 422, "{refused}");
}
