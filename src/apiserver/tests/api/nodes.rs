//! What a node may read and write with its own certificate, which must be no more than upstream allows.

use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::api::core::v1::Node;
use objects::nodes::{WIREGUARD, claims};
use objects::replicated_volumes::{ReplicaState, Replication, placement_patch, source_patch};
use serde_json::{Value, json};

use crate::server::{Client, Server};

const MERGE: &str = "application/merge-patch+json";
/// A CSR for the user `system:node:n1` in the group `system:nodes`.
const REQUEST: &str = "-----BEGIN CERTIFICATE REQUEST-----
MIHrMIGSAgEAMDAxFTATBgNVBAoMDHN5c3RlbTpub2RlczEXMBUGA1UEAwwOc3lz
dGVtOm5vZGU6bjEwWTATBgcqhkjOPQIBBggqhkjOPQMBBwNCAARoQ7kXSeiq5tKN
y6QEimYcafKqGBjrhjtgTHhkAm2Lvbft8SwX4R9tmTwEHnJK/vxoKul2lUAUphgA
U9ube53boAAwCgYIKoZIzj0EAwIDSAAwRQIhAJ7ZyXWkibpP8/kqgo8f3iViB7p4
r8/F/hoHU9mbrn9DAiBcmoFZrbuXfI8ShKWvDg/OikuyX9RKGGttrW6s7BiPCA==
-----END CERTIFICATE REQUEST-----
";

fn node(server: &Server, name: &str) -> Client {
    server.client(&format!("system:node:{name}"), &["system:nodes"])
}

/// Asserts that the response is upstream's Forbidden error with this reason.
fn assert_forbidden((code, answer): (u16, Value), why: &str) {
    assert_eq!(code, 403, "{answer}");
    assert!(answer["message"].as_str().is_some_and(|message| message.contains(why)), "{answer}");
}

#[tokio::test]
async fn node_cannot_set_its_pod_cidr() {
    let server = Server::start().await;
    let agent = node(&server, "n1");
    for field in [json!({"podCIDR": "203.0.113.0/24"}), json!({"podCIDRs": ["203.0.113.0/24"]})] {
        let claims = json!({"metadata": {"name": "n1"}, "spec": field});
        assert_forbidden(agent.post("/api/v1/nodes", claims).await, "is not allowed to set podCIDR");
    }
    agent.create("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    let claims = json!({"spec": {"podCIDR": "203.0.113.0/24", "podCIDRs": ["203.0.113.0/24"]}});
    assert_forbidden(agent.patch("/api/v1/nodes/n1", MERGE, claims).await, "is not allowed to set podCIDR");
    // A CIDR that the control plane assigned does not block the node's updates.
    let given = json!({"spec": {"podCIDR": "10.42.1.0/24", "podCIDRs": ["10.42.1.0/24"]}});
    assert_eq!(server.admin().patch("/api/v1/nodes/n1", MERGE, given).await.0, 200);
    let described = json!({"metadata": {"labels": {"example.com/rack": "7"}}});
    let (code, written) = agent.patch("/api/v1/nodes/n1", MERGE, described).await;
    assert_eq!((code, &written["spec"]["podCIDR"]), (200, &json!("10.42.1.0/24")));
}

#[tokio::test]
async fn new_node_is_tainted_whoever_creates_it() {
    let server = Server::start().await;
    let own = json!([{"key": "own", "effect": "NoExecute"}]);
    for (client, name) in [(server.admin(), "n1"), (node(&server, "n2"), "n2")] {
        let made = json!({"metadata": {"name": name}, "spec": {"taints": own}});
        let made = client.create("/api/v1/nodes", made).await;
        let closed = json!({"key": "node.kubernetes.io/not-ready", "effect": "NoSchedule"});
        assert_eq!(made["spec"]["taints"], json!([own[0], closed]));
    }
}

#[tokio::test]
async fn only_the_node_sets_its_wireguard_key() {
    let server = Server::start().await;
    let (admin, agent) = (server.admin(), node(&server, "n1"));
    let key = |key: Value| json!({"metadata": {"name": "n1", "annotations": {"rk.io/wireguard": key}}});
    let why = "only the node itself may change the annotation rk.io/wireguard";
    assert_forbidden(admin.post("/api/v1/nodes", key(json!("theirs:1"))).await, why);
    agent.create("/api/v1/nodes", key(json!("own:1"))).await;
    for path in ["/api/v1/nodes/n1", "/api/v1/nodes/n1/status"] {
        assert_forbidden(admin.patch(path, MERGE, key(json!("theirs:1"))).await, why);
        // Other updates are unaffected.
        let label = json!({"metadata": {"labels": {"example.com/rack": path.len().to_string()}}});
        assert_eq!(admin.patch(path, MERGE, label).await.0, 200);
        assert_eq!(agent.patch(path, MERGE, key(json!(path))).await.0, 200);
    }
    assert_eq!(admin.patch("/api/v1/nodes/n1", MERGE, key(Value::Null)).await.0, 200, "it may be taken away");
}

#[tokio::test]
async fn node_cannot_claim_pod_or_service_addresses() {
    let server = Server::start().await;
    let (admin, agent) = (server.admin(), node(&server, "n1"));
    let status = |ip: &str| json!({"addresses": [{"type": "InternalIP", "address": ip}]});
    let other = json!({"metadata": {"name": "n2"}, "spec": {"podCIDR": "10.42.2.0/24"}, "status": status("10.0.2.15")});
    admin.create("/api/v1/nodes", other).await;
    let service = json!({"ports": [{"port": 80}], "externalIPs": ["203.0.113.5"]});
    let service = json!({"metadata": {"name": "outside"}, "spec": service});
    admin.create("/api/v1/namespaces/default/services", service).await;
    agent.create("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    for ip in ["10.42.2.77", "10.43.0.9", "203.0.113.5"] {
        let written = agent.patch("/api/v1/nodes/n1/status", MERGE, json!({"status": status(ip)})).await;
        assert_forbidden(written, "which belongs to a pod CIDR or a Service");
    }
    // Hosts behind NAT often share an address.
    let (code, _) = agent.patch("/api/v1/nodes/n1/status", MERGE, json!({"status": status("10.0.2.15")})).await;
    assert_eq!(code, 200);
}

/// Which of the nodes owns the address 192.168.1.2, and which owns their WireGuard key.
async fn owners(admin: &Client) -> [String; 2] {
    let (_, list) = admin.get("/api/v1/nodes").await;
    let nodes: Vec<Node> = serde_json::from_value(list["items"].clone()).unwrap();
    let by_address = nodes.iter().min_by_key(|node| claims::address_rank(node, [192, 168, 1, 2].into()));
    let by_key = nodes.iter().min_by_key(|node| claims::wireguard_rank(node));
    [by_address, by_key].map(|node| node.unwrap().metadata.name.clone().unwrap())
}

#[tokio::test]
async fn address_and_key_belong_to_the_node_that_reported_them_first() {
    let server = Server::start().await;
    let admin = server.admin();
    let older = node(&server, "a-older");
    let newer = node(&server, "b-newer");
    let report = |name: &str, ip: &str, key: &str| {
        json!({"metadata": {"name": name, "annotations": {WIREGUARD: key}},
            "status": {"addresses": [{"type": "InternalIP", "address": ip}]}})
    };
    older.create("/api/v1/nodes", report("a-older", "192.0.2.1", "other:1")).await;
    newer.create("/api/v1/nodes", report("b-newer", "192.168.1.2", "key:1")).await;

    let record = |value: Value| json!({"metadata": {"annotations": {claims::ANNOTATION: value}}});
    for (subresource, patch) in [
        ("/status", report("a-older", "::ffff:192.168.1.2", "key:2")),
        ("/status", record(Value::Null)),
        ("", record(json!(r#"{"192.168.1.2":0,"key":0}"#))),
        ("", json!({"status": {"addresses": null}})),
    ] {
        let (code, answer) = older.patch(&format!("/api/v1/nodes/a-older{subresource}"), MERGE, patch.clone()).await;
        assert_eq!(code, 200, "{answer}");
        assert_eq!(owners(&admin).await, ["b-newer", "b-newer"], "{patch}");
    }

    // A node that gives a value up and reports it again is the newcomer.
    for patch in [report("b-newer", "192.0.2.2", "next:1"), report("b-newer", "192.168.1.2", "key:1")] {
        assert_eq!(newer.patch("/api/v1/nodes/b-newer/status", MERGE, patch).await.0, 200);
    }
    assert_eq!(owners(&admin).await, ["a-older", "a-older"]);
}

#[tokio::test]
async fn status_subresource_does_not_bypass_node_restriction() {
    let server = Server::start().await;
    let agent = node(&server, "n1");
    agent.create("/api/v1/nodes", json!({"metadata": {"name": "n1"}})).await;
    let labels = json!({"metadata": {"labels": {"node-restriction.kubernetes.io/secret": "yes"}}});
    assert_forbidden(agent.patch("/api/v1/nodes/n1/status", MERGE, labels).await, "is not allowed to modify labels");
    let owner = json!([{"apiVersion": "v1", "kind": "Namespace", "name": "default", "uid": "u"}]);
    let owned = json!({"metadata": {"ownerReferences": owner}});
    assert_forbidden(
        agent.patch("/api/v1/nodes/n1/status", MERGE, owned).await,
        "is not allowed to modify ownerReferences",
    );
    let other = node(&server, "n2");
    let status = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
    let written = other.patch("/api/v1/nodes/n1/status", MERGE, status.clone()).await;
    assert_forbidden(written, "is not allowed to modify node \"n1\"");
    assert_eq!(agent.patch("/api/v1/nodes/n1/status", MERGE, status).await.0, 200);
}

#[tokio::test]
async fn no_selector_reveals_other_nodes_pods() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let pods = "/api/v1/namespaces/default/pods";
    for (name, node) in [("own", "n1"), ("theirs", "n2")] {
        let spec = json!({"nodeName": node, "containers": [{"name": "c", "image": "i"}]});
        admin.create(pods, json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    let agent = node(&server, "n1");
    agent.until(&format!("{pods}/own"), |code, _| code == 200).await;
    for (selector, code) in [
        ("/api/v1/pods?fieldSelector=metadata.name%3Dtheirs", 403),
        ("/api/v1/namespaces/default/pods?fieldSelector=metadata.name%3Dtheirs", 403),
        // The pod may later belong to another node, and the watch would continue.
        ("/api/v1/namespaces/default/pods?watch=1&timeoutSeconds=1&fieldSelector=metadata.name%3Dlater", 403),
        ("/api/v1/pods?fieldSelector=spec.nodeName%21%3Dn1", 403),
        ("/api/v1/pods?fieldSelector=spec.nodeName%3Dn2", 403),
        ("/api/v1/namespaces/default/pods?fieldSelector=metadata.name%3Down", 200),
        ("/api/v1/pods?fieldSelector=spec.nodeName%3Dn1", 200),
    ] {
        let (got, answer) = agent.get(selector).await;
        assert_eq!(got, code, "{selector}: {answer}");
        let items = answer["items"].as_array().into_iter().flatten();
        assert!(items.into_iter().all(|pod| pod["metadata"]["name"] == "own"), "{answer}");
    }
}

#[tokio::test]
async fn a_node_has_one_lease_and_one_csi_node() {
    let server = Server::start().await;
    let (admin, agent) = (server.admin(), node(&server, "n1"));
    let leases = |namespace: &str| format!("/apis/coordination.k8s.io/v1/namespaces/{namespace}/leases");
    let named = |name: &str| json!({"metadata": {"name": name}});
    let nodes = leases("kube-node-lease");
    assert_forbidden(agent.post(&nodes, named("n2")).await, "can only access node lease with the same name");
    assert_forbidden(agent.post(&leases("kube-system"), named("n1")).await, "can only access leases in the");
    agent.create(&nodes, named("n1")).await;
    admin.create(&nodes, named("n2")).await;
    assert_eq!(agent.get(&format!("{nodes}/n1")).await.0, 200);
    assert_forbidden(agent.get(&format!("{nodes}/n2")).await, "can only access node lease with the same name");
    assert_forbidden(agent.delete(&format!("{nodes}/n2")).await, "can only access node lease with the same name");
    assert_forbidden(agent.get(&nodes).await, "can only get, create, update, patch, or delete a node lease");
    let csi = "/apis/storage.k8s.io/v1/csinodes";
    let drivers = |name: &str| json!({"metadata": {"name": name}, "spec": {"drivers": []}});
    assert_forbidden(agent.post(csi, drivers("n2")).await, "can only access CSINode with the same name");
    agent.create(csi, drivers("n1")).await;
}

#[tokio::test]
async fn node_publishes_only_its_own_resource_slices() {
    let server = Server::start().await;
    let agent = node(&server, "n1");
    for name in ["n1", "n2"] {
        server.admin().create("/api/v1/nodes", json!({"metadata": {"name": name}})).await;
    }
    let slices = "/apis/resource.k8s.io/v1/resourceslices";
    let slice = |name: &str, node: &str, pool: &str| {
        let pool = json!({"name": pool, "generation": 1, "resourceSliceCount": 1});
        let spec = json!({"driver": "v.com", "nodeName": node, "pool": pool, "devices": [{"name": "card"}]});
        json!({"metadata": {"name": name}, "spec": spec})
    };
    assert_forbidden(agent.post(slices, slice("a", "n2", "n1")).await, "with the same NodeName as the requesting node");
    assert_forbidden(agent.post(slices, slice("a", "n1", "n2")).await, "in the pool \"n1\" or below, not in \"n2\"");
    assert_forbidden(agent.post(slices, slice("a", "n1", "n9")).await, "not in \"n9\"");
    agent.create(slices, slice("a", "n1", "n1")).await;
    agent.create(slices, slice("b", "n1", "n1/cards")).await;
}

#[tokio::test]
async fn node_may_update_only_the_capacity_of_a_pvc() {
    let server = Server::start().await;
    let admin = server.admin();
    admin.create("/api/v1/namespaces/default/serviceaccounts", json!({"metadata": {"name": "default"}})).await;
    let claims = "/api/v1/namespaces/default/persistentvolumeclaims";
    let spec = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    for name in ["used", "other"] {
        admin.create(claims, json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    let volume = json!({"name": "v", "persistentVolumeClaim": {"claimName": "used"}});
    let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}], "volumes": [volume]});
    admin.create("/api/v1/namespaces/default/pods", json!({"metadata": {"name": "p"}, "spec": spec})).await;
    let agent = node(&server, "n1");
    agent.until(&format!("{claims}/used"), |code, _| code == 200).await;
    let named = |name: &str| format!("{claims}?fieldSelector=metadata.name%3D{name}");
    let (code, found) = agent.get(&named("used")).await;
    assert_eq!((code, found["items"].as_array().map(Vec::len)), (200, Some(1)), "it is told when that changes");
    assert_forbidden(agent.get(&named("other")).await, "no relationship found");
    assert_forbidden(agent.get(claims).await, "can only get individual resources");
    let status = format!("{claims}/used/status");
    let larger = json!({"status": {"capacity": {"storage": "2Gi"}}});
    let (code, answer) = agent.patch(&status, MERGE, larger.clone()).await;
    assert_eq!(code, 200, "{answer}");
    assert_forbidden(agent.patch(&format!("{claims}/other/status"), MERGE, larger).await, "no relationship found");
    for change in [json!({"metadata": {"labels": {"a": "b"}}}), json!({"status": {"phase": "Lost"}})] {
        assert_forbidden(agent.patch(&status, MERGE, change).await, "is not allowed to update fields other than");
    }
}

#[tokio::test]
async fn node_requests_certificates_only_in_its_own_name() {
    let server = Server::start().await;
    let agent = node(&server, "n1");
    let path = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let ask = || {
        json!({"metadata": {"generateName": "csr-"}, "spec": {"request": STANDARD.encode(REQUEST),
            "signerName": "kubernetes.io/kube-apiserver-client-kubelet", "usages": ["client auth", "digital signature"]}})
    };
    agent.create(path, ask()).await;
    let other = node(&server, "n2");
    assert_forbidden(other.post(path, ask()).await, "can only create a node CSR with CN=system:node:n2");
}

#[tokio::test]
async fn node_requests_certificates_only_for_its_own_pods() {
    let server = Server::start().await;
    let (admin, agent) = (server.admin(), node(&server, "n1"));
    let named = |name: &str| json!({"metadata": {"name": name}});
    let account = admin.create("/api/v1/namespaces/default/serviceaccounts", named("default")).await;
    let own = agent.create("/api/v1/nodes", named("n1")).await;
    let certificate = json!({"signerName": "e.com/ca", "keyType": "ED25519", "credentialBundlePath": "all.pem"});
    let volume = json!({"name": "v", "projected": {"sources": [{"podCertificate": certificate}]}});
    let spec = json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}], "volumes": [volume]});
    let pods = "/api/v1/namespaces/default/pods";
    let pod = admin.create(pods, json!({"metadata": {"name": "p"}, "spec": spec})).await;
    agent.until(&format!("{pods}/p"), |code, _| code == 200).await;
    let key = pki::pod_key::KeyType::Ed25519.generate().unwrap();
    let uid = |object: &Value| object["metadata"]["uid"].clone();
    let ask = |signer: &str, request: &[u8]| {
        json!({"metadata": {"generateName": "req-"}, "spec": {"signerName": signer, "podName": "p", "podUID": uid(&pod),
            "serviceAccountName": "default", "serviceAccountUID": uid(&account), "nodeName": "n1", "nodeUID": uid(&own),
            "stubPKCS10Request": STANDARD.encode(request)}})
    };
    let path = "/apis/certificates.k8s.io/v1/namespaces/default/podcertificaterequests";
    let made = agent.create(path, ask("e.com/ca", &key.request)).await;
    let made = format!("{path}/{}", made["metadata"]["name"].as_str().unwrap());
    assert_eq!(agent.get(&made).await.0, 200);
    assert_eq!(agent.get(&format!("{path}?fieldSelector=spec.nodeName%3Dn1")).await.0, 200);
    let other = node(&server, "n2");
    assert_forbidden(other.get(&made).await, "no relationship found");
    assert_forbidden(other.post(path, ask("e.com/ca", &key.request)).await, "which is not the requesting node");
    assert_forbidden(
        agent.post(path, ask("e.com/other", &key.request)).await,
        "does not mount a podCertificate projected volume",
    );
    let (code, answer) = admin.post(path, ask("e.com/ca", b"x")).await;
    assert_eq!(code, 422, "{answer}");
}

#[tokio::test]
async fn node_can_get_only_the_static_local_volumes_that_select_it() {
    let server = Server::start().await;
    let (admin, agent, volumes) = (server.admin(), node(&server, "n1"), "/api/v1/persistentvolumes");
    admin.create("/api/v1/nodes", json!({"metadata": {"name": "n1", "labels": {"host": "n1"}}})).await;
    for (name, source, host) in [("theirs", "local", "n2"), ("other", "hostPath", "n1"), ("own", "local", "n1")] {
        let term = json!({"matchExpressions": [{"key": "host", "operator": "In", "values": [host]}]});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, source: {"path": "/v"},
            "claimRef": {"namespace": "shop", "name": name}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}});
        admin.create(volumes, json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    agent.until(&format!("{volumes}/own"), |code, _| code == 200).await;
    for name in ["theirs", "other"] {
        assert_forbidden(agent.get(&format!("{volumes}/{name}")).await, "no relationship found");
    }
    assert_forbidden(agent.patch(&format!("{volumes}/own"), MERGE, json!({})).await, "can only get individual");
}

/// Creates the volume `data`. Its primary is `n1`, and the replica on `n2` is outdated.
async fn create_replicated_volume(admin: &Client) -> Replication {
    let mut record = Replication::new("data".into(), String::new(), 17000, 1 << 30, ["n1", "n2"]);
    (record.epoch, record.primary, record.replicas[0].state) = (1, Some("n1".into()), ReplicaState::Current);
    let mut volume = source_patch(&record);
    let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}});
    objects::patch::merge_patch(&mut volume, json!({"metadata": {"name": "data"}, "spec": spec}));
    admin.create("/api/v1/persistentvolumes", volume).await;
    record
}

#[tokio::test]
async fn node_makes_only_valid_changes_to_the_record_of_its_replica() {
    let server = Server::start().await;
    let mut record = create_replicated_volume(&server.admin()).await;
    let (path, [primary, outdated, other]) =
        ("/api/v1/persistentvolumes/data", ["n1", "n2", "n3"].map(|name| node(&server, name)));
    outdated.until(path, |code, _| code == 200).await;
    let list = "/api/v1/persistentvolumes?labelSelector=rk.io%2Freplica-1%3Dn2";
    assert_eq!((outdated.get(list).await.0, other.get(list).await.0), (200, 403));
    record.replicas[1].state = ReplicaState::Current;
    let promotion = placement_patch(&record);
    assert_forbidden(other.patch(path, MERGE, promotion.clone()).await, "can only get individual resources");
    assert_forbidden(outdated.patch(path, MERGE, promotion.clone()).await, "can only make a valid change");
    for change in [
        json!({"metadata": {"labels": {"rk.io/replica-1": "n3"}}}),
        json!({"metadata": {"annotations": {"rk.io/replication": null}}}),
        json!({"metadata": {"annotations": {"rk.io/converted-from": "[\"n2\",\"/etc\"]"}}}),
        json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}}),
    ] {
        assert_forbidden(primary.patch(path, MERGE, change).await, "can only make a valid change");
    }
    let (code, response) = primary.patch(path, MERGE, promotion).await;
    assert_eq!(code, 200, "{response}");
}

#[tokio::test]
async fn changing_a_replication_record_needs_the_permission_to_create_volumes() {
    let server = Server::start().await;
    let (admin, editor, path) = (server.admin(), server.client("editor", &[]), "/api/v1/persistentvolumes/data");
    let mut record = create_replicated_volume(&admin).await;
    let (group, metadata) = ("rbac.authorization.k8s.io", json!({"name": "editor"}));
    let rules = json!([{"apiGroups": [""], "resources": ["persistentvolumes"], "verbs": ["get", "patch"]}]);
    admin.create(&format!("/apis/{group}/v1/clusterroles"), json!({"metadata": metadata, "rules": rules})).await;
    let [role, user] = ["ClusterRole", "User"].map(|kind| json!({"apiGroup": group, "kind": kind, "name": "editor"}));
    let binding = json!({"metadata": metadata, "roleRef": role, "subjects": [user]});
    admin.create(&format!("/apis/{group}/v1/clusterrolebindings"), binding).await;
    editor.until(path, |code, _| code == 200).await;
    assert_eq!(editor.patch(path, MERGE, json!({"metadata": {"labels": {"team": "a"}}})).await.0, 200);
    record.directory = "/etc".into();
    assert_forbidden(editor.patch(path, MERGE, placement_patch(&record)).await, "cannot create");
    record.replicas[1].node = "n3".into();
    let (code, response) = admin.patch(path, MERGE, source_patch(&record)).await;
    assert_eq!(code, 200, "the node affinity follows the replicas: {response}");
}

#[tokio::test]
async fn node_manages_only_its_own_local_volumes() {
    let server = Server::start().await;
    let (admin, agent, volumes) = (server.admin(), node(&server, "n1"), "/api/v1/persistentvolumes");
    for (name, keeper) in [("own", "n1"), ("theirs", "n2")] {
        let metadata =
            json!({"name": name, "labels": {"rk.io/local-volume-node": keeper}, "finalizers": ["rk.io/local-volume"]});
        let spec =
            json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/v"}});
        admin.create(volumes, json!({"metadata": metadata, "spec": spec})).await;
    }
    agent.until(&format!("{volumes}/own"), |code, _| code == 200).await;
    let list = |keeper: &str| format!("{volumes}?labelSelector=rk.io%2Flocal-volume-node%3D{keeper}");
    assert_eq!(agent.get(&list("n1")).await.0, 200);
    assert_forbidden(agent.get(&list("n2")).await, "can only get individual resources");
    assert_forbidden(agent.get(volumes).await, "can only get individual resources");
    let sized = json!({"metadata": {"annotations": {"rk.io/local-volume-size": "1Gi"}}});
    let (code, answer) = agent.patch(&format!("{volumes}/own"), MERGE, sized.clone()).await;
    assert_eq!(code, 200, "{answer}");
    assert_forbidden(
        agent.patch(&format!("{volumes}/theirs"), MERGE, sized).await,
        "can only get individual resources",
    );
    for change in [
        json!({"metadata": {"finalizers": null}}),
        json!({"metadata": {"labels": {"rk.io/local-volume-node": "n2"}}}),
        json!({"spec": {"capacity": {"storage": "2Gi"}}}),
    ] {
        assert_forbidden(
            agent.patch(&format!("{volumes}/own"), MERGE, change).await,
            "can only report the volume's size",
        );
    }
    admin.delete(&format!("{volumes}/own")).await;
    let freed = |finalizers: Value| json!({"metadata": {"finalizers": finalizers}});
    let protection = agent.patch(&format!("{volumes}/own"), MERGE, freed(Value::Null)).await;
    assert_forbidden(protection, "can only report the volume's size");
    let gone = freed(json!(["kubernetes.io/pv-protection"]));
    let (code, answer) = agent.patch(&format!("{volumes}/own"), MERGE, gone).await;
    assert_eq!(code, 200, "{answer}");
}

#[tokio::test]
async fn node_cannot_change_which_nodes_serve_load_balancers() {
    const ENABLED: &str = "svccontroller.k3s.cattle.io/enablelb";
    const POOL: &str = "svccontroller.k3s.cattle.io/lbpool";
    const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
    let server = Server::start().await;
    let (admin, agent) = (server.admin(), node(&server, "n1"));
    let with = |name: &str, labels: Value| json!({"metadata": {"name": name, "labels": labels}});
    let first = agent.create("/api/v1/nodes", with("n1", json!({ENABLED: "true", POOL: "east"}))).await;
    assert_eq!(first["metadata"]["labels"], json!({POOL: "east"}), "it would be the only load balancer node");
    for path in ["/api/v1/nodes/n1", "/api/v1/nodes/n1/status"] {
        let (code, written) = agent.patch(path, MERGE, with("n1", json!({ENABLED: "true", POOL: "west"}))).await;
        assert_eq!((code, &written["metadata"]["labels"]), (200, &json!({POOL: "east"})));
    }
    let given = json!({ENABLED: "true", POOL: "west", EXCLUDED: ""});
    assert_eq!(admin.patch("/api/v1/nodes/n1", MERGE, with("n1", given.clone())).await.0, 200);
    let (_, written) = agent.patch("/api/v1/nodes/n1", MERGE, with("n1", Value::Null)).await;
    assert_eq!(written["metadata"]["labels"], given);
    let second = node(&server, "n2").create("/api/v1/nodes", with("n2", json!({ENABLED: "true"}))).await;
    assert_eq!(second["metadata"]["labels"], json!({ENABLED: "true"}), "it only adds itself");
}

#[tokio::test]
async fn node_cannot_register_with_an_owner_or_many_addresses() {
    let server = Server::start().await;
    let agent = node(&server, "n1");
    let owner = json!({"apiVersion": "storage.k8s.io/v1", "kind": "CSINode", "name": "n1", "uid": "u"});
    let owned = json!({"metadata": {"name": "n1", "ownerReferences": [owner]}});
    assert_forbidden(agent.post("/api/v1/nodes", owned).await, "is not allowed to set ownerReferences");
    let addresses: Vec<_> =
        (1..=17).map(|at| json!({"type": "ExternalIP", "address": format!("192.0.2.{at}")})).collect();
    let many = json!({"metadata": {"name": "n1"}, "status": {"addresses": addresses}});
    assert_forbidden(agent.post("/api/v1/nodes", many).await, "more than 16 IP addresses");
}
