//! CEL validation rules of custom resources, and validating and mutating admission policies.

use serde_json::{Value, json};

use crate::server::{Client, Server};

const REGISTRATION: &str = "/apis/admissionregistration.k8s.io/v1";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const POOLS: &str = "/apis/bugs.example.com/v1/namespaces/default/pools";

fn definition(rule: &str) -> Value {
    let name = json!({"type": "string", "maxLength": 50,
        "x-kubernetes-validations": [{"rule": "self == oldSelf", "message": "name is immutable"}]});
    let spec = json!({"type": "object",
        "x-kubernetes-validations": [{"rule": rule, "message": "min must not exceed max"}],
        "properties": {"min": {"type": "integer", "default": 1}, "max": {"type": "integer", "maximum": 10}, "name": name}});
    let status = json!({"type": "object", "x-kubernetes-validations": [{"rule": "self.used >= 0"}],
        "properties": {"used": {"type": "integer"}}});
    let schema = json!({"type": "object", "properties": {"spec": spec, "status": status}});
    json!({"metadata": {"name": "pools.bugs.example.com"}, "spec": {"group": "bugs.example.com", "scope": "Namespaced",
        "names": {"kind": "Pool", "plural": "pools", "singular": "pool"},
        "versions": [{"name": "v1", "served": true, "storage": true, "subresources": {"status": {}},
            "schema": {"openAPIV3Schema": schema}}]}})
}

fn pool(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "bugs.example.com/v1", "kind": "Pool", "metadata": {"name": name}, "spec": spec})
}

#[tokio::test]
async fn crd_validation_rules_apply_to_every_write() {
    let server = Server::start().await;
    let admin = server.admin();
    let (code, refused) = admin.post(DEFINITIONS, definition("self.mni <= self.max")).await;
    let message = refused["message"].as_str().unwrap();
    assert!(code == 422 && message.contains("undefined field 'mni'"), "{message}");
    admin.create(DEFINITIONS, definition("self.min <= self.max")).await;
    admin.until(POOLS, |code, _| code == 200).await;

    let (code, refused) = admin.post(POOLS, pool("a", json!({"min": 5, "max": 3}))).await;
    let expected = "Pool.bugs.example.com \"a\" is invalid: spec: Invalid value: min must not exceed max";
    assert_eq!((code, &refused["message"]), (422, &json!(expected)));
    let mut made = admin.create(POOLS, pool("a", json!({"max": 3, "name": "x"}))).await;
    let path = format!("{POOLS}/a");
    let merge = "application/merge-patch+json";
    let (_, refused) = admin.patch(&path, merge, json!({"spec": {"name": "y"}})).await;
    assert!(refused["message"].as_str().is_some_and(|text| text.ends_with("name is immutable")), "{refused}");
    made["status"] = json!({"used": -1});
    assert_eq!(admin.put(&format!("{path}/status"), &made).await.0, 422);

    // A rule that is added later is ratcheted for unchanged values.
    let stricter = json!([{"op": "add", "path": "/spec/versions/0/schema/openAPIV3Schema/properties/spec/x-kubernetes-validations/-",
        "value": {"rule": "self.max > 5", "message": "too small"}}]);
    let defined = format!("{DEFINITIONS}/pools.bugs.example.com");
    let (code, changed) = admin.patch(&defined, "application/json-patch+json", stricter).await;
    assert_eq!(code, 200, "{changed}");
    admin.until_rejected(POOLS, &pool("b", json!({"max": 3}))).await;
    let labelled = admin.patch(&path, merge, json!({"metadata": {"labels": {"a": "b"}}})).await;
    assert_eq!(labelled.0, 200, "{}", labelled.1);
    assert_eq!(admin.patch(&path, merge, json!({"spec": {"max": 4}})).await.0, 422);
}

impl Client {
    /// Sends dry-run requests until the object is rejected.
    pub(crate) async fn until_rejected(&self, path: &str, object: &Value) {
        let tried = async {
            let mut pause = tokio::time::interval(std::time::Duration::from_millis(20));
            while self.post(&format!("{path}?dryRun=All"), object.clone()).await.0 == 201 {
                pause.tick().await;
            }
        };
        tokio::time::timeout(crate::server::TIMEOUT, tried).await.unwrap();
    }
}

fn constraints(group: &str, resource: &str) -> Value {
    json!({"resourceRules": [{"apiGroups": [group], "apiVersions": ["v1"], "operations": ["CREATE", "UPDATE"],
        "resources": [resource]}]})
}

async fn policy(admin: &Client, name: &str, spec: Value, binding: Value) {
    let spec_of_binding = {
        let mut spec = json!({"policyName": name, "validationActions": ["Deny"]});
        spec.as_object_mut().unwrap().extend(binding.as_object().unwrap().clone());
        spec
    };
    admin
        .create(
            &format!("{REGISTRATION}/validatingadmissionpolicies"),
            json!({"metadata": {"name": name}, "spec": spec}),
        )
        .await;
    let bindings = format!("{REGISTRATION}/validatingadmissionpolicybindings");
    admin.create(&bindings, json!({"metadata": {"name": format!("{name}-all")}, "spec": spec_of_binding})).await;
}

fn deployment(name: &str, replicas: u32) -> Value {
    let labels = json!({"app": "a"});
    json!({"metadata": {"name": name}, "spec": {"replicas": replicas, "selector": {"matchLabels": labels},
        "template": {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "c", "image": "i"}]}}}})
}

#[tokio::test]
async fn policies_deny_with_their_own_messages() {
    let server = Server::start().await;
    let admin = server.admin();
    let spec = json!({
        "matchConstraints": constraints("apps", "deployments"),
        "variables": [{"name": "replicas", "expression": "object.spec.replicas"}],
        "matchConditions": [{"name": "not-mine", "expression": "!object.metadata.name.startsWith('free')"}],
        "validations": [
            {"expression": "variables.replicas > 1", "messageExpression": "'wants more than ' + string(variables.replicas)"},
            {"expression": "namespaceObject.metadata.name == request.namespace", "reason": "Forbidden"},
        ],
    });
    policy(&admin, "replicas", spec, json!({})).await;
    admin.until_rejected(DEPLOYMENTS, &deployment("one", 1)).await;
    let (code, refused) = admin.post(DEPLOYMENTS, deployment("one", 1)).await;
    let expected = "deployments.apps \"one\" is forbidden: ValidatingAdmissionPolicy 'replicas' with binding 'replicas-all' \
                    denied request: wants more than 1";
    assert_eq!((code, &refused["reason"], &refused["message"]), (422, &json!("Invalid"), &json!(expected)));
    admin.create(DEPLOYMENTS, deployment("two", 2)).await;
    admin.create(DEPLOYMENTS, deployment("free", 1)).await;
}

#[tokio::test]
async fn resolves_parameters_and_handles_missing_ones() {
    let server = Server::start().await;
    let admin = server.admin();
    let spec = json!({
        "matchConstraints": constraints("apps", "deployments"),
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "validations": [{"expression": "object.spec.replicas <= int(params.data.most)", "message": "too many"}],
    });
    let reference = json!({"name": "limits", "parameterNotFoundAction": "Deny"});
    policy(&admin, "limit", spec, json!({"paramRef": reference})).await;
    admin.until_rejected(DEPLOYMENTS, &deployment("a", 1)).await;
    let (_, refused) = admin.post(DEPLOYMENTS, deployment("a", 1)).await;
    let why = "failed to configure binding: no params found for policy binding with `Deny` parameterNotFoundAction";
    assert!(refused["message"].as_str().is_some_and(|text| text.ends_with(why)), "{refused}");
    admin.create(MAPS, json!({"metadata": {"name": "limits"}, "data": {"most": "3"}})).await;
    admin.until(&format!("{MAPS}/limits"), |code, _| code == 200).await;
    admin.create(DEPLOYMENTS, deployment("a", 3)).await;
    let (_, refused) = admin.post(DEPLOYMENTS, deployment("b", 4)).await;
    assert!(refused["message"].as_str().is_some_and(|text| text.ends_with("denied request: too many")), "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn policy_with_many_parameters_does_not_block_other_requests() {
    let server = Server::start().await;
    let admin = server.admin();
    let numbers = json!((0..20).collect::<Vec<u32>>()).to_string();
    let all = "variables.n.all(a, variables.n.all(b, variables.n.all(c, a + b + c >= 0)))";
    let spec = json!({
        "matchConstraints": constraints("apps", "deployments"),
        "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
        "variables": [{"name": "n", "expression": numbers}],
        "validations": [{"expression": all}],
    });
    let reference = json!({"selector": {"matchLabels": {"of": "policy"}}, "parameterNotFoundAction": "Deny"});
    policy(&admin, "slow", spec, json!({"paramRef": reference})).await;
    for n in 0..60 {
        admin.create(MAPS, json!({"metadata": {"name": format!("p{n}"), "labels": {"of": "policy"}}})).await;
    }
    let path = format!("{DEPLOYMENTS}?dryRun=All");
    let making = tokio::spawn(async move { admin.post(&path, deployment("a", 1)).await });
    // This task shares the only worker thread with the request.
    let others = tokio::spawn(async move {
        let mut turns = 0;
        while !making.is_finished() {
            tokio::task::yield_now().await;
            turns += 1;
        }
        (making.await.unwrap(), turns)
    });
    let ((code, made), turns) = others.await.unwrap();
    assert_eq!(code, 201, "{made}");
    // The task runs once or twice at the start in any case.
    assert!(turns > 5, "{turns}");
}

#[tokio::test]
async fn reports_expression_errors_to_policy_authors() {
    let server = Server::start().await;
    let admin = server.admin();
    let path = format!("{REGISTRATION}/validatingadmissionpolicies");
    let spec = |validation: Value| {
        json!({"metadata": {"name": "p"}, "spec": {"matchConstraints": constraints("apps", "deployments"),
            "validations": [validation]}})
    };
    let (code, refused) = admin.post(&path, spec(json!({"expression": "object.spec.replicas >"}))).await;
    assert!(code == 422 && refused["message"].to_string().contains("compilation failed: ERROR"), "{refused}");
    let confused =
        json!({"expression": "object.spec.replicas > '1'", "messageExpression": "'got ' + object.spec.replicas"});
    admin.create(&path, spec(confused)).await;
    let checked = admin.until(&format!("{path}/p"), |_, policy| policy["status"]["typeChecking"].is_object()).await;
    let warnings = &checked["status"]["typeChecking"]["expressionWarnings"];
    assert_eq!(warnings[0]["fieldRef"], "spec.validations[0].expression");
    assert!(
        warnings[0]["warning"].to_string().contains("found no matching overload for '_>_' applied to '(int, string)'")
    );
    assert!(
        warnings[1]["warning"].to_string().contains("found no matching overload for '_+_' applied to '(string, int)'")
    );
}

async fn mutation(admin: &Client, name: &str, mutation: Value, again: &str) {
    let spec = json!({"matchConstraints": constraints("", "configmaps"), "mutations": [mutation], "reinvocationPolicy": again});
    let policies = format!("{REGISTRATION}/mutatingadmissionpolicies");
    admin.create(&policies, json!({"metadata": {"name": name}, "spec": spec})).await;
    let bindings = format!("{REGISTRATION}/mutatingadmissionpolicybindings");
    admin.create(&bindings, json!({"metadata": {"name": name}, "spec": {"policyName": name}})).await;
}

#[tokio::test]
async fn mutating_policies_apply_and_are_reinvoked() {
    let server = Server::start().await;
    let admin = server.admin();
    let count = "[JSONPatch{op: 'add', path: '/metadata/annotations', value: {'labels': \
                 string(object.metadata.?labels.orValue({}).size())}}]";
    mutation(&admin, "a-count", json!({"patchType": "JSONPatch", "jsonPatch": {"expression": count}}), "IfNeeded")
        .await;
    let label = "Object{metadata: Object.metadata{labels: {'team': 'a'}}}";
    let label = json!({"patchType": "ApplyConfiguration", "applyConfiguration": {"expression": label}});
    mutation(&admin, "b-label", label, "Never").await;
    let map = |name: &str| json!({"metadata": {"name": name}, "data": {"a": "b"}});
    let mut pause = tokio::time::interval(std::time::Duration::from_millis(20));
    let made = loop {
        pause.tick().await;
        let (_, made) = admin.post(&format!("{MAPS}?dryRun=All"), map("x")).await;
        if made["metadata"]["labels"].is_object() {
            break made;
        }
    };
    assert_eq!(made["metadata"]["labels"], json!({"team": "a"}));
    assert_eq!(made["metadata"]["annotations"], json!({"labels": "1"}), "it was asked again");
    assert_eq!(made["data"], json!({"a": "b"}));
}

#[tokio::test]
async fn policy_parameters_cannot_leak_unreadable_objects() {
    let server = Server::start().await;
    let admin = server.admin();
    let rbac = "/apis/rbac.authorization.k8s.io/v1";
    let rules = json!([
        {"apiGroups": ["admissionregistration.k8s.io"], "resources": ["*"], "verbs": ["*"]},
        {"apiGroups": [""], "resources": ["configmaps"], "verbs": ["get"]},
    ]);
    admin.create(&format!("{rbac}/clusterroles"), json!({"metadata": {"name": "author"}, "rules": rules})).await;
    let binding = json!({"metadata": {"name": "author"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "author"},
        "subjects": [{"apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "jane"}]});
    admin.create(&format!("{rbac}/clusterrolebindings"), binding).await;
    let policies = format!("{REGISTRATION}/validatingadmissionpolicies");
    let jane = server.client("jane", &[]);
    jane.until(&policies, |code, _| code == 200).await;

    let policy = |name: &str, kind: &str| {
        json!({"metadata": {"name": name}, "spec": {"matchConstraints": constraints("apps", "deployments"),
            "paramKind": {"apiVersion": "v1", "kind": kind}, "validations": [{"expression": "has(params.data)"}]}})
    };
    let (code, refused) = jane.post(&policies, policy("secrets", "Secret")).await;
    let why = "must have \"get\" permission on all objects of the referenced paramKind (kind=Secret, apiVersion=v1)";
    assert!(code == 422 && refused["message"].as_str().is_some_and(|text| text.contains(why)), "{refused}");
    assert_eq!(jane.post(&policies, policy("maps", "ConfigMap")).await.0, 201);

    admin.create(&policies, policy("secrets", "Secret")).await;
    let bindings = format!("{REGISTRATION}/validatingadmissionpolicybindings");
    let binding = |more: Value| {
        let mut spec = json!({"policyName": "secrets", "validationActions": ["Deny"]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        json!({"metadata": {"name": "all"}, "spec": spec})
    };
    let reference = json!({"name": "key", "namespace": "kube-system", "parameterNotFoundAction": "Deny"});
    let (code, refused) = jane.post(&bindings, binding(json!({"paramRef": reference}))).await;
    assert_eq!((code, &refused["details"]["causes"][0]["field"]), (422, &json!("spec.paramRef")), "{refused}");
    assert_eq!(jane.post(&bindings, binding(json!({}))).await.0, 201);
}
