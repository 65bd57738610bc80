//! Runs `rk migrate k3s` on a store that kube-apiserver wrote. k3s embeds the same API server, which stores several
//! kinds in versions that it no longer serves.

use super::api_shape::diff;
use super::cel::CRDS;
use rk_tests::cluster::START;
use rk_tests::process::{check as run, output};
use rk_tests::upstream::{KubeApiserver, RawClient};
use rk_tests::{Cluster, until};
use serde_json::json;

/// Objects whose `spec` must be the same after the import.
const COMPARED: [&str; 7] = [
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.example.com",
    "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/gadgets.example.com",
    "/apis/example.com/v1/namespaces/shape/widgets/a",
    "/apis/apps/v1/namespaces/shape/deployments/minimal",
    "/apis/autoscaling/v2/namespaces/shape/horizontalpodautoscalers/old-minimal",
    "/apis/resource.k8s.io/v1/namespaces/shape/resourceclaims/zero",
    "/api/v1/namespaces/shape/services/minimal",
];

/// Imports the server's objects into a new cluster, and returns what went wrong.
pub(super) fn check(upstream: &KubeApiserver, source: &RawClient) -> Vec<String> {
    create_custom_resources(source);
    let cluster = Cluster::start(&["--disable-agent"]);
    let (server, target) = (&cluster.server, cluster.kubectl(RawClient::start));
    let migrate = |flags: &[&str]| {
        let snapshot = server.folder.join("etcd-snapshot.db");
        run(upstream.etcdctl(&["snapshot", "save"]).arg(&snapshot), None).expect("save an etcd snapshot");
        let mut command = server.rk(&["migrate", "k3s"]);
        command.args(flags).arg("--from").arg(&snapshot);
        command.arg("--kubeconfig").arg(server.kubeconfig()).arg("--data-dir").arg(server.data_dir());
        let result = output(&mut command, None).expect("run rk migrate k3s");
        (result.status.success(), String::from_utf8_lossy(&result.stderr).into_owned())
    };
    let mut problems = Vec::new();

    let key = "/registry/configmaps/shape/Invalid";
    let invalid =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "shape", "name": "Invalid"}});
    run(&mut upstream.etcdctl(&["put", key, &invalid.to_string()]), None).expect("store an invalid object");
    let (succeeded, warnings) = migrate(&["--dry-run"]);
    if !succeeded || warnings.lines().count() != 1 || !warnings.contains("ConfigMap shape/Invalid would be rejected") {
        problems.push(format!("the dry run must warn only about the invalid ConfigMap:\n{warnings}"));
    }
    assert_eq!(target.request("GET", "/api/v1/namespaces/shape", None).0, 404, "the dry run created a namespace");
    run(&mut upstream.etcdctl(&["del", key]), None).expect("delete the invalid object");

    let (succeeded, errors) = migrate(&[]);
    if !succeeded {
        problems.push(format!("the migration failed:\n{errors}"));
    }
    for path in COMPARED {
        let (expected, (_, imported)) = (source.ok("GET", path, None), target.request("GET", path, None));
        diff(&format!("migrated {path} .spec"), expected.get("spec"), imported.get("spec"), &mut problems);
    }
    problems
}

/// The stored form of a CRD depends on whether its versions differ. The Widget has one version, and the Gadget two.
fn create_custom_resources(client: &RawClient) {
    let v1 = json!({
        "name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
        "selectableFields": [{"jsonPath": ".spec"}],
        "additionalPrinterColumns": [{"name": "Spec", "type": "string", "jsonPath": ".spec"}],
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": {"type": "string"}}}},
    });
    let v2 = json!({"name": "v2", "served": true, "storage": false, "schema": {"openAPIV3Schema": {"type": "object"}}});
    let webhook = json!({"strategy": "Webhook", "webhook": {
        "conversionReviewVersions": ["v1"], "clientConfig": {"service": {"namespace": "shape", "name": "none"}},
    }});
    for (plural, kind, versions, conversion) in [
        ("widgets", "Widget", json!([v1]), json!({"strategy": "None"})),
        ("gadgets", "Gadget", json!([v1, v2]), webhook),
    ] {
        let crd = json!({"metadata": {"name": format!("{plural}.example.com")}, "spec": {
            "group": "example.com", "scope": "Namespaced", "names": {"plural": plural, "kind": kind},
            "versions": versions, "conversion": conversion,
        }});
        client.ok("POST", CRDS, Some(&crd));
    }
    let widget = json!({"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"name": "a"}, "spec": "b"});
    let path = "/apis/example.com/v1/namespaces/shape/widgets";
    until("the CRD is served", START, || match client.request("POST", path, Some(&widget)) {
        (201, _) => Ok(()),
        (code, response) => Err(format!("{code} {response}")),
    });
}
