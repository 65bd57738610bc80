//! Admission: external IPs, Pod Security, and warnings about unsupported features.

use apiserver::{ApiServer, Config};
use http::Method;
use http_body_util::BodyExt;
use pki::Ca;
use serde_json::{Value, json};
use storage::Store;

use crate::server::{Client, Server, config};

const NAMESPACES: &str = "/api/v1/namespaces";
const PODS: &str = "/api/v1/namespaces/default/pods";
const SERVICES: &str = "/api/v1/namespaces/default/services";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const ROLES: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/default";
const MERGE: &str = "application/strategic-merge-patch+json";

/// Sends an object, asserts the status code, and returns the warnings or the error message.
async fn send_for_messages(client: &Client, method: Method, path: &str, body: &Value, code: u16) -> Vec<String> {
    let kind = if method == Method::PATCH { MERGE } else { "application/json" };
    let response = client.send(method, path, kind, Some(body)).await;
    let answered = response.status().as_u16();
    let text = |value: &http::HeaderValue| {
        let text = value.to_str().unwrap().strip_prefix("299 - \"").unwrap();
        text.strip_suffix('"').unwrap().replace("\\\"", "\"")
    };
    let warnings: Vec<String> = response.headers().get_all("warning").iter().map(text).collect();
    let body: Value = serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap();
    assert_eq!(answered, code, "{body}");
    if answered < 300 { warnings } else { vec![body["message"].as_str().unwrap().to_owned()] }
}

fn service(name: &str, ips: &[&str]) -> Value {
    json!({"metadata": {"name": name}, "spec": {"ports": [{"port": 6443}], "externalIPs": ips}})
}

async fn bind(admin: &Client, user: &str, kind: &str, role: &str) {
    let subject = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user});
    let role_ref = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": kind, "name": role});
    let binding = json!({"metadata": {"name": format!("{user}-{role}")}, "roleRef": role_ref, "subjects": [subject]});
    admin.create(&format!("{ROLES}/rolebindings"), binding).await;
}

#[tokio::test]
async fn external_ips_need_permission_and_must_be_outside_the_cluster() {
    let server = Server::start().await;
    let admin = server.admin();
    let node = json!({"metadata": {"name": "n"}, "spec": {"podCIDR": "10.42.7.0/24"},
        "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
    admin.create("/api/v1/nodes", node).await;
    for (ip, owner) in [
        ("192.0.2.1", "the address of node \"n\""),
        ("10.42.7.9", "in the pod CIDR of node \"n\""),
        ("10.43.0.9", "in the Service CIDR"),
        ("239.1.2.3", "a special-purpose address"),
    ] {
        let refused = send_for_messages(&admin, Method::POST, SERVICES, &service("a", &[ip]), 403).await;
        let expected =
            format!("services \"a\" is forbidden: spec.externalIPs: {ip} is {owner} and cannot be used by a Service");
        assert!(refused[0].starts_with(&expected), "{refused:?}");
    }
    for special in ["127.0.0.1", "169.254.169.254", "0.0.0.0"] {
        send_for_messages(&admin, Method::POST, SERVICES, &service("a", &[special]), 422).await;
    }

    bind(&admin, "jane", "ClusterRole", "edit").await;
    let jane = server.client("jane", &[]);
    jane.until(SERVICES, |code, _| code == 200).await;
    let refused = send_for_messages(&jane, Method::POST, SERVICES, &service("b", &["203.0.113.5"]), 403).await;
    assert_eq!(
        refused[0],
        "services \"b\" is forbidden: spec.externalIPs: user \"jane\" may not assign 203.0.113.5 to a Service: \
         this requires a role with the verb \"use\" on \"services/externalips\""
    );
    let rule = json!({"apiGroups": [""], "resources": ["services/externalips"], "verbs": ["use"],
        "resourceNames": ["203.0.113.5"]});
    admin.create(&format!("{ROLES}/roles"), json!({"metadata": {"name": "one-address"}, "rules": [rule]})).await;
    bind(&admin, "jane", "Role", "one-address").await;
    send_for_messages(&jane, Method::POST, SERVICES, &service("b", &["203.0.113.5"]), 201).await;

    // Existing addresses may stay, whoever updates the Service.
    admin.create(SERVICES, service("c", &["203.0.113.6"])).await;
    let path = format!("{SERVICES}/c");
    send_for_messages(&jane, Method::PATCH, &path, &json!({"metadata": {"labels": {"a": "b"}}}), 200).await;
    let more = json!({"spec": {"externalIPs": ["203.0.113.6", "203.0.113.7"]}});
    send_for_messages(&jane, Method::PATCH, &path, &more, 403).await;
    send_for_messages(&jane, Method::PATCH, &path, &json!({"spec": {"externalIPs": []}}), 200).await;
}

#[tokio::test]
async fn load_balancer_may_publish_node_ips_but_not_cluster_addresses() {
    let server = Server::start().await;
    let admin = server.admin();
    let made = json!({"metadata": {"name": "lb"}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    assert_eq!(send_for_messages(&admin, Method::POST, SERVICES, &made, 201).await, [""; 0]);
    let status = |ip: &str| json!({"status": {"loadBalancer": {"ingress": [{"ip": ip}]}}});
    let path = format!("{SERVICES}/lb/status");
    let refused = send_for_messages(&admin, Method::PATCH, &path, &status("10.43.0.1"), 403).await;
    assert!(refused[0].ends_with("10.43.0.1 is in the Service CIDR and cannot be used by a load balancer"));
    send_for_messages(&admin, Method::PATCH, &path, &status("203.0.113.5"), 200).await;
    let second = json!({"metadata": {"name": "lb2"}, "spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}});
    assert_eq!(send_for_messages(&admin, Method::POST, SERVICES, &second, 201).await, [""; 0]);

    // The first namespace keeps its address and port. Other ports of the address are free.
    admin.create(NAMESPACES, json!({"metadata": {"name": "tenant"}})).await;
    let tenants = format!("{NAMESPACES}/tenant/services");
    let spec = json!({"type": "LoadBalancer", "ports": [{"name": "https", "port": 443}]});
    admin.create(&tenants, json!({"metadata": {"name": "lb"}, "spec": spec})).await;
    send_for_messages(&admin, Method::PATCH, &format!("{tenants}/lb/status"), &status("203.0.113.5"), 200).await;
    let ports = json!({"spec": {"ports": [{"name": "http", "port": 80, "protocol": "TCP"}]}});
    let refused = send_for_messages(&admin, Method::PATCH, &format!("{tenants}/lb"), &ports, 403).await;
    let why = "port 80 of 203.0.113.5 is already used by a Service in another namespace";
    assert!(refused[0].ends_with(why), "{refused:?}");
    send_for_messages(&admin, Method::PATCH, &format!("{SERVICES}/lb2/status"), &status("203.0.113.5"), 200).await;
}

fn load_balancer(name: &str, ports: &[u16], allowed: Option<&str>) -> Value {
    let ports: Vec<Value> = ports.iter().map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    let annotations = allowed.map(|list| json!({"rk.io/allowed-ports": list}));
    json!({"metadata": {"name": name, "annotations": annotations}, "spec": {"type": "LoadBalancer", "ports": ports}})
}

fn allowed_ports(service: &Value) -> Option<&str> {
    service["metadata"]["annotations"]["rk.io/allowed-ports"].as_str()
}

/// The status that the load balancer controller writes.
fn on_node_addresses() -> Value {
    let condition = json!({"type": "rk.io/LoadBalancer", "status": "True", "reason": "NodeAddresses", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z"});
    json!({"status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.5"}]}, "conditions": [condition]}})
}

#[tokio::test]
async fn reserved_ports_are_allowed_only_with_permission() {
    let server = Server::start().await;
    let (admin, jane) = (server.admin(), server.client("jane", &[]));
    bind(&admin, "jane", "ClusterRole", "edit").await;
    jane.until(SERVICES, |code, _| code == 200).await;
    let path = |name: &str| format!("{SERVICES}/{name}");
    assert_eq!(allowed_ports(&admin.create(SERVICES, load_balancer("own", &[80, 81], None)).await), Some("80"));
    let (_, edited) = jane.patch(&path("own"), MERGE, load_balancer("own", &[80, 443], None)).await;
    assert_eq!(allowed_ports(&edited), Some("80"), "a tenant neither removes nor extends it: {edited}");

    assert_eq!(allowed_ports(&jane.create(SERVICES, load_balancer("a", &[80], None)).await), None);
    let (_, labelled) = admin.patch(&path("a"), MERGE, json!({"metadata": {"labels": {"a": "b"}}})).await;
    assert_eq!(allowed_ports(&labelled), None, "an unrelated update allows nothing");
    let forged = load_balancer("a", &[80], Some("80"));
    let warnings = send_for_messages(&jane, Method::PATCH, &path("a"), &forged, 200).await;
    assert!(warnings[0].contains("services/reservedports"), "{warnings:?}");
    assert_eq!(allowed_ports(&admin.get(&path("a")).await.1), Some(""));
    assert_eq!(allowed_ports(&admin.patch(&path("a"), MERGE, forged).await.1), Some("80"));

    // Nodes would forward a port that is added to a published Service at once.
    jane.create(SERVICES, load_balancer("b", &[8080], None)).await;
    send_for_messages(&admin, Method::PATCH, &path("b/status"), &on_node_addresses(), 200).await;
    let refused =
        send_for_messages(&jane, Method::PATCH, &path("b"), &load_balancer("b", &[22], Some("22")), 403).await;
    assert!(refused[0].contains("port 22 is reserved"), "{refused:?}");
    let rule =
        json!({"apiGroups": [""], "resources": ["services/reservedports"], "verbs": ["use"], "resourceNames": ["22"]});
    admin.create(&format!("{ROLES}/roles"), json!({"metadata": {"name": "ssh"}, "rules": [rule]})).await;
    bind(&admin, "jane", "Role", "ssh").await;
    assert_eq!(allowed_ports(&jane.patch(&path("b"), MERGE, load_balancer("b", &[22], None)).await.1), Some("22"));
    send_for_messages(&jane, Method::PATCH, &path("b"), &load_balancer("b", &[22, 443], None), 403).await;

    // A Service that an earlier release published keeps its port, even while it has no addresses.
    jane.create(SERVICES, load_balancer("old", &[443], None)).await;
    send_for_messages(&admin, Method::PATCH, &path("old/status"), &on_node_addresses(), 200).await;
    let withdrawn = json!({"status": {"loadBalancer": {"ingress": null}, "conditions": null}});
    assert_eq!(allowed_ports(&admin.patch(&path("old/status"), MERGE, withdrawn).await.1), Some("443"));
    let revoked = admin.patch(&path("old"), MERGE, load_balancer("old", &[443], Some(""))).await.1;
    assert_eq!(allowed_ports(&revoked), Some(""));
}

#[tokio::test]
async fn quota_can_restrict_critical_priority_classes() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let classes = json!({"scopeName": "PriorityClass", "operator": "In",
        "values": ["system-node-critical", "system-cluster-critical"]});
    let spec = json!({"hard": {"pods": 0}, "scopeSelector": {"matchExpressions": [classes]}});
    let quota = json!({"metadata": {"name": "no-critical-pods"}, "spec": spec});
    admin.create("/api/v1/namespaces/default/resourcequotas", quota).await;
    let critical = pod("a", json!({"priorityClassName": "system-node-critical"}));
    let refused = send_for_messages(&admin, Method::POST, PODS, &critical, 403).await;
    assert!(refused[0].contains("exceeded quota: no-critical-pods"), "{refused:?}");
    send_for_messages(&admin, Method::POST, PODS, &pod("a", json!({})), 201).await;
}

#[tokio::test]
async fn api_server_port_is_not_allocated_as_a_node_port() {
    let dir = tempfile::tempdir().unwrap();
    let ca = Ca::load_or_create(dir.path(), "ca", "test-ca", jiff::Timestamp::now()).unwrap();
    let store = Store::open(storage::Config::new(dir.path().join("db"), 1)).await.unwrap();
    let config = config(dir.path(), &ca, store.clone(), "192.0.2.1:30443".parse().unwrap());
    let api = ApiServer::start(Config { node_ports: 30443..=30443, ..config }).await.unwrap();
    let admin = Client::new(&api, "admin", &["system:masters"]);
    let asked = |port: Value| json!({"metadata": {"name": "a"}, "spec": {"type": "NodePort", "ports": [port]}});
    let taken =
        send_for_messages(&admin, Method::POST, SERVICES, &asked(json!({"port": 80, "nodePort": 30443})), 422).await;
    assert!(taken[0].ends_with("provided port is already allocated"), "{taken:?}");
    let full = send_for_messages(&admin, Method::POST, SERVICES, &asked(json!({"port": 80})), 422).await;
    assert!(full[0].ends_with("range is full"), "{full:?}");
    api.shutdown(std::time::Duration::from_secs(5)).await;
    store.shutdown().await;
}

fn pod(name: &str, spec: Value) -> Value {
    let mut pod = json!({"metadata": {"name": name}, "spec": spec});
    pod["spec"]["containers"] = json!([{"name": "c", "image": "i"}]);
    pod
}

fn labels(labels: &[(&str, &str)]) -> Value {
    let labels = labels.iter().map(|(name, value)| (format!("pod-security.kubernetes.io/{name}"), json!(value)));
    json!({"metadata": {"labels": labels.collect::<serde_json::Map<_, _>>()}})
}

#[tokio::test]
async fn enforces_pod_security_and_warns_about_templates() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let default = format!("{NAMESPACES}/default");
    for name in ["a", "b", "c"] {
        admin.create(PODS, pod(name, json!({"hostPID": name != "c"}))).await;
    }
    let warned = send_for_messages(&admin, Method::PATCH, &default, &labels(&[("enforce", "baseline")]), 200).await;
    assert_eq!(
        warned,
        [
            "existing pods in namespace \"default\" violate the new PodSecurity enforce level \"baseline:latest\"",
            "a (and 1 other pod): host namespaces"
        ]
    );
    assert_eq!(
        send_for_messages(&admin, Method::PATCH, &default, &labels(&[("audit", "baseline")]), 200).await,
        [""; 0]
    );
    let host = "PodSecurity \"baseline:latest\": host namespaces (hostIPC=true)";
    let refused = send_for_messages(&admin, Method::POST, PODS, &pod("d", json!({"hostIPC": true})), 403).await;
    assert_eq!(refused, [format!("pods \"d\" is forbidden: violates {host}")]);
    let deployment = json!({"metadata": {"name": "web"}, "spec": {"selector": {"matchLabels": {"a": "b"}},
        "template": {"metadata": {"labels": {"a": "b"}}, "spec": pod("", json!({"hostIPC": true}))["spec"]}}});
    assert_eq!(
        send_for_messages(&admin, Method::POST, DEPLOYMENTS, &deployment, 201).await,
        [format!("would violate {host}")]
    );
    // An update that adds no container is not checked, even for an existing pod that violates the level.
    send_for_messages(&admin, Method::PATCH, &format!("{PODS}/a"), &json!({"metadata": {"labels": {"x": "y"}}}), 200)
        .await;
    let image = json!({"spec": {"containers": [{"name": "c", "image": "j"}]}});
    send_for_messages(&admin, Method::PATCH, &format!("{PODS}/a"), &image, 403).await;
    let debugger = json!({"spec": {"ephemeralContainers": [
        {"name": "e", "image": "i", "securityContext": {"privileged": true}}]}});
    let refused =
        send_for_messages(&admin, Method::PATCH, &format!("{PODS}/c/ephemeralcontainers"), &debugger, 403).await;
    assert!(refused[0].contains("privileged (container \"e\" must not set"), "{refused:?}");
}

#[tokio::test]
async fn invalid_pod_security_level_is_rejected_or_enforced_as_restricted() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let mut namespace = labels(&[("enforce", "restrictd")]);
    namespace["metadata"]["name"] = json!("n");
    let refused = send_for_messages(&admin, Method::POST, NAMESPACES, &namespace, 422).await;
    assert_eq!(
        refused[0],
        "Namespace \"n\" is invalid: metadata.labels[pod-security.kubernetes.io/enforce]: Invalid value: \
         \"restrictd\": must be one of privileged, baseline, restricted"
    );
    let default = format!("{NAMESPACES}/default");
    send_for_messages(&admin, Method::PATCH, &default, &labels(&[("enforce-version", "1.30")]), 422).await;

    // Stored by an earlier release, which accepted it.
    let key = "/registry/namespaces/default";
    let stored = server.store().range(&storage::RangeRequest::key(key)).unwrap().kvs.remove(0);
    let mut old: Value = serde_json::from_slice(&stored.value).unwrap();
    old["metadata"]["labels"]["pod-security.kubernetes.io/enforce"] = json!("restrictd");
    let put = storage::Op::put(key, serde_json::to_vec(&old).unwrap());
    server.store().txn(storage::Txn { success: vec![put], ..Default::default() }).await.unwrap();
    admin.until(&default, |_, namespace| namespace["metadata"]["labels"].to_string().contains("restrictd")).await;
    let refused = send_for_messages(&admin, Method::POST, PODS, &pod("p", json!({})), 403).await;
    assert!(refused[0].contains("violates PodSecurity \"restricted:latest\""), "{refused:?}");
    send_for_messages(&admin, Method::PATCH, &default, &json!({"metadata": {"labels": {"team": "a"}}}), 200).await;
    send_for_messages(&admin, Method::PATCH, &default, &labels(&[("enforce", "privileged")]), 200).await;
    admin.create(PODS, pod("p", json!({}))).await;
}

#[tokio::test]
async fn warns_about_dns_selectors_only_if_pods_query_a_host_address() {
    let server = Server::start().await;
    let admin = server.admin();
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let system = json!({"matchLabels": {"kubernetes.io/metadata.name": "kube-system"}});
    let policy = json!({"metadata": {"generateName": "dns-"},
        "spec": {"podSelector": {}, "egress": [{"to": [{"namespaceSelector": system}]}]}});
    assert_eq!(send_for_messages(&admin, Method::POST, policies, &policy, 201).await, [""; 0]);

    for (name, expected) in [("kube-dns", true), ("rk-coredns-disabled", false)] {
        let service = json!({"metadata": {"name": name, "annotations": {"rk.io/dns-host-address": "169.254.20.10"}},
            "spec": {"clusterIP": "None"}});
        send_for_messages(&admin, Method::POST, "/api/v1/namespaces/kube-system/services", &service, 201).await;

        let warnings = send_for_messages(&admin, Method::POST, policies, &policy, 201).await;
        assert_eq!(warnings.concat().contains("169.254.20.10/32"), expected, "{name}");
    }
}

#[tokio::test]
async fn warns_only_about_unsupported_features() {
    let server = Server::start().await;
    let admin = server.admin();
    let policies = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
    let policy = json!({"metadata": {"name": "deny"}, "spec": {"podSelector": {}}});
    assert_eq!(send_for_messages(&admin, Method::POST, policies, &policy, 201).await, [""; 0]);

    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let definition = |plural: &str, schema: Value| {
        json!({"metadata": {"name": format!("{plural}.example.com")}, "spec": {
            "group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": plural.to_uppercase()},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}]}})
    };
    let plain = definition("as", json!({"type": "object"}));
    assert_eq!(send_for_messages(&admin, Method::POST, definitions, &plain, 201).await, [""; 0]);
    let rules = json!([{"rule": "self.a > 1"}]);
    let ruled = json!({"type": "object", "properties": {"spec": {"type": "object", "x-kubernetes-validations": rules,
        "properties": {"a": {"type": "integer"}}}}});
    assert_eq!(send_for_messages(&admin, Method::POST, definitions, &definition("bs", ruled), 201).await, [""; 0]);

    let job = json!({"metadata": {"name": "j"}, "spec": {"template": {"spec": {"restartPolicy": "Never",
        "containers": [{"name": "c", "image": "i"}],
        "volumes": [{"name": "v", "fc": {"wwids": ["w"]}}, {"name": "w", "emptyDir": {}}]}}}});
    let warned = send_for_messages(&admin, Method::POST, "/apis/batch/v1/namespaces/default/jobs", &job, 201).await;
    assert_eq!(warned, ["fc, flexVolume, cephfs and rbd volumes are not supported yet: the pod will not start"]);
    let volume = |name: &str, policy: &str| {
        json!({"metadata": {"name": name}, "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteMany"],
            "persistentVolumeReclaimPolicy": policy, "nfs": {"server": "files", "path": "/srv"}}})
    };
    let volumes = "/api/v1/persistentvolumes";
    assert_eq!(send_for_messages(&admin, Method::POST, volumes, &volume("a", "Retain"), 201).await, [""; 0]);
    let warned = send_for_messages(&admin, Method::POST, volumes, &volume("b", "Recycle"), 201).await;
    assert!(warned.len() == 2 && warned[1].starts_with("the Recycle reclaim policy is not supported"), "{warned:?}");
    let map = json!({"metadata": {"name": "m"}});
    assert_eq!(
        send_for_messages(&admin, Method::POST, "/api/v1/namespaces/default/configmaps", &map, 201).await,
        [""; 0]
    );
}

#[tokio::test]
async fn pod_group_needs_an_existing_template_and_gets_warnings() {
    let server = Server::start().await;
    let admin = server.admin();
    let path = |plural: &str| format!("/apis/scheduling.k8s.io/v1beta1/namespaces/default/{plural}");
    let (groups, policy) = (path("podgroups"), json!({"gang": {"minCount": 2}}));
    let group = |template: &str| {
        let reference = json!({"workloadName": "w", "templateName": template});
        json!({"metadata": {"name": "g"}, "spec": {"schedulingPolicy": policy, "workloadRef": reference}})
    };
    let refused = send_for_messages(&admin, Method::POST, &groups, &group("t"), 403).await;
    assert!(refused[0].ends_with("Workload \"w\" not found"), "{refused:?}");
    let templates = json!([{"name": "t", "schedulingPolicy": policy}]);
    let workload = json!({"metadata": {"name": "w"}, "spec": {"podGroupTemplates": templates}});
    let warnings = send_for_messages(&admin, Method::POST, &path("workloads"), &workload, 201).await;
    assert!(warnings.len() == 1 && warnings[0].starts_with("PodGroups are not created automatically"), "{warnings:?}");
    let refused = send_for_messages(&admin, Method::POST, &groups, &group("u"), 403).await;
    assert!(refused[0].ends_with("PodGroupTemplate \"u\" not found in Workload \"w\""), "{refused:?}");
    assert_eq!(send_for_messages(&admin, Method::POST, &groups, &group("t"), 201).await, Vec::<String>::new());

    let group = |more: Value| {
        let mut spec = json!({"schedulingPolicy": policy});
        objects::patch::merge_patch(&mut spec, more);
        json!({"metadata": {"name": "h"}, "spec": spec})
    };
    for (wrong, code, why) in [
        (json!({"priorityClassName": "none"}), 403, "no PriorityClass with name none was found"),
        (json!({"priority": 5}), 403, "priority set in the pod group (5) must match the priority computed (0)"),
        (json!({"priorityClassName": "system-node-critical"}), 422, "spec.priority: Invalid value: 2000001000"),
    ] {
        let refused = send_for_messages(&admin, Method::POST, &groups, &group(wrong), code).await;
        assert!(refused[0].contains(why), "{refused:?}");
    }
    let whole = group(json!({"disruptionMode": {"all": {}}}));
    assert_eq!(send_for_messages(&admin, Method::POST, &groups, &whole, 201).await, Vec::<String>::new());
    assert_eq!(admin.get(&format!("{groups}/h")).await.1["spec"]["priority"], 0);
}

#[tokio::test]
async fn limits_the_config_maps_and_secrets_that_a_pod_references() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let pod = |secrets: usize| {
        let names = (0..secrets).map(|n| json!({"secretRef": {"name": format!("s{n}"), "optional": true}}));
        let container = json!({"name": "c", "image": "i", "envFrom": names.collect::<Vec<_>>()});
        json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}})
    };
    let refused = send_for_messages(&admin, Method::POST, PODS, &pod(5_000), 403).await;
    assert!(refused[0].starts_with("pods \"p\" is forbidden: the pod references 500"), "{refused:?}");
    send_for_messages(&admin, Method::POST, PODS, &pod(400), 201).await;
}

#[tokio::test]
async fn service_account_enforces_mountable_secrets() {
    let server = Server::start().await;
    let admin = server.admin();
    let account = json!({"secrets": [{"name": "own"}], "metadata": {"name": "default",
        "annotations": {"kubernetes.io/enforce-mountable-secrets": "true"}}});
    let warnings =
        send_for_messages(&admin, Method::POST, "/api/v1/namespaces/default/serviceaccounts", &account, 201).await;
    assert!(warnings[0].contains("deprecated in v1.32+; prefer separate namespaces"), "{warnings:?}");
    let pod = |secret: &str| {
        let container = json!({"name": "c", "image": "i", "envFrom": [{"secretRef": {"name": secret}}]});
        json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}})
    };
    let refused = send_for_messages(&admin, Method::POST, PODS, &pod("other"), 403).await;
    assert!(refused[0].contains("secret \"other\" is not allowed"), "{refused:?}");
    send_for_messages(&admin, Method::POST, PODS, &pod("own"), 201).await;
}

#[tokio::test]
async fn terminating_namespace_rejects_new_content() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces", json!({"metadata": {"name": "old"}})).await;
    assert_eq!(admin.delete("/api/v1/namespaces/old").await.0, 200);
    let (code, refused) = admin.post("/api/v1/namespaces/old/configmaps", json!({"metadata": {"name": "late"}})).await;
    let why = "unable to create new content in namespace old because it is being terminated";
    let wanted = format!("configmaps \"late\" is forbidden: {why}");
    assert_eq!((code, refused["message"].as_str()), (403, Some(wanted.as_str())));
    assert_eq!(refused["details"]["causes"][0]["reason"], "NamespaceTerminating");
}
