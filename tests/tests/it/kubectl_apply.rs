//! Runs generated command sequences with `rk kubectl` and upstream kubectl, and compares the output and the objects.

use crate::compat::Random;
use rk_tests::need::{self, Need};
use rk_tests::process::output;
use rk_tests::{TestNamespace, is_long_form};
use serde_json::{Value, json};

const NEEDS: &[Need] = &[Need::Root, Need::Kubectl, Need::Program("ip"), Need::Program("nsenter")];
const STEPS: usize = 10;
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

fn random_manifest(random: &mut Random) -> Value {
    let mut labels = json!({"app": "web"});
    let mut containers = Vec::new();
    for name in ["a", "b"] {
        match random.below(3) {
            0 => labels[name] = Value::Null,
            1 => labels[name] = random.below(2).to_string().into(),
            _ => {}
        }
        let mut env = Vec::new();
        for variable in ["X", "Y", "Z"] {
            if random.below(3) > 0 {
                env.push(json!({"name": variable, "value": format!("<{}>", random.below(2))}));
            }
        }
        if random.below(2) == 0 {
            env.reverse();
        }
        if name == "a" || random.below(2) == 0 {
            containers.push(json!({"name": name, "image": "rk.local/none", "env": env}));
        }
    }
    let strategy = if random.below(2) == 0 { "Recreate" } else { "RollingUpdate" };
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "labels": labels}, "spec": {
        "replicas": 0, "selector": {"matchLabels": {"app": "web"}}, "strategy": {"type": strategy},
        "template": {"metadata": {"labels": {"app": "web"}}, "spec": {"containers": containers}},
    }})
}

fn random_command(random: &mut Random, step: usize) -> &'static str {
    match (step, random.below(8)) {
        (0, 0..=2) => "create -f -",
        (0, 3..=5) => "create --save-config -f -",
        (1.., 0) => r#"patch deployment web -p {"metadata":{"labels":{"a":"patched","c":"patched"}}}"#,
        (1.., 1) => "set env deployment/web -c a X=set W=set",
        (1.., 2) => "set image deployment/web a=rk.local/other",
        _ => "apply -f -",
    }
}

/// Runs a command with `rk kubectl` or upstream kubectl in the namespace, and returns its standard output.
fn run(test_namespace: &TestNamespace, namespace: &str, built_in: bool, line: &str, manifest: &Value) -> String {
    let server = &test_namespace.cluster.server;
    let mut command = if built_in {
        server.rk(&["kubectl", "--kubeconfig", &server.kubeconfig().display().to_string()])
    } else {
        test_namespace.kubectl(|kubectl| kubectl.command(&[]))
    };
    command.args(line.split(' ')).args(["-n", namespace]);
    let input = line.ends_with("-f -").then(|| manifest.to_string());
    let result = output(&mut command, input.as_deref()).expect("run kubectl");
    assert!(result.status.success(), "{line} (built-in: {built_in}) with {manifest}: {result:?}");
    String::from_utf8_lossy(&result.stdout).into_owned()
}

#[test]
fn generated_commands_match_upstream_kubectl() {
    if !need::met("generated_commands_match_upstream_kubectl", NEEDS) {
        return;
    }
    let (upstream, mixed) = ("apply-upstream", "apply-mixed");
    let test_namespace = TestNamespace::bare(upstream);
    run(&test_namespace, upstream, true, &format!("create namespace {mixed}"), &Value::Null);
    let state = |namespace: &str| {
        let text = run(&test_namespace, namespace, true, "get deployment web -o json", &Value::Null);
        let object: Value = serde_json::from_str(&text.replace(namespace, "")).expect("parse the Deployment");
        let meta = &object["metadata"];
        json!([meta["labels"], meta["annotations"][LAST_APPLIED], object["spec"]])
    };
    for seed in 1..=if is_long_form() { 100 } else { 3 } {
        let mut random = Random(seed);
        let mut manifest = random_manifest(&mut random);
        for step in 0..STEPS {
            if random.below(3) > 0 {
                manifest = random_manifest(&mut random);
            }
            let line = random_command(&mut random, step);
            // Upstream kubectl runs some commands on the second object too, so that the tools take turns.
            let built_in = random.below(4) > 0;
            let context = format!("seed {seed}, step {step}: {line} with {manifest}");
            let expected = run(&test_namespace, upstream, false, line, &manifest);
            assert_eq!(run(&test_namespace, mixed, built_in, line, &manifest), expected, "{context}");
            assert_eq!(state(mixed), state(upstream), "{context}");
        }
        for namespace in [upstream, mixed] {
            run(&test_namespace, namespace, true, "delete deployment web", &Value::Null);
        }
    }

    // A saved object with an unknown field is restored, and converges after server-side apply.
    let map = |data: Value| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data});
    let mut saved = map(json!({"a": "1"}));
    saved["metadata"]["uid"] = "0b5e6f0a-1111-4222-8333-444455556666".into();
    saved["metadata"]["resourceVersion"] = "812".into();
    saved["remark"] = "unknown".into();
    assert_eq!(run(&test_namespace, mixed, true, "apply --validate=false -f -", &saved), "configmap/a created\n");
    run(&test_namespace, upstream, true, "apply --server-side -f -", &map(json!({"a": "1", "b": "2"})));
    run(&test_namespace, upstream, true, "apply --force-conflicts -f -", &map(json!({"a": "1"})));
    assert_eq!(
        run(&test_namespace, upstream, true, "get configmap a -o jsonpath={.data}", &Value::Null),
        r#"{"a":"1"}"#
    );
}

/// An earlier release applied server-side as field manager `kubectl`, which also owned the last-applied annotation. A
/// manifest that was too large for the annotation had none.
#[test]
fn apply_converges_on_objects_of_an_earlier_release() {
    if !need::met("apply_converges_on_objects_of_an_earlier_release", NEEDS) {
        return;
    }
    let namespace = "apply-released";
    let test_namespace = TestNamespace::bare(namespace);
    let rk = |line: &str, manifest: &Value| run(&test_namespace, namespace, true, line, manifest);
    for (name, is_annotated) in [("annotated", true), ("plain", false)] {
        let map = |data: Value| {
            let metadata = json!({"name": name, "namespace": namespace});
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data})
        };
        let live = || -> Value {
            let text = rk(&format!("get configmap {name} -o json --show-managed-fields"), &Value::Null);
            serde_json::from_str(&text).expect("parse the ConfigMap")
        };
        let mut old = map(json!({"a": "1", "b": "2", "c": "3"}));
        let mut fields = json!({"f:data": {"f:a": {}, "f:b": {}, "f:c": {}}});
        if is_annotated {
            old["metadata"]["annotations"] = json!({LAST_APPLIED: format!("{old}\n")});
            fields["f:metadata"]["f:annotations"][format!("f:{LAST_APPLIED}")] = json!({});
        }
        run(&test_namespace, namespace, false, "create -f -", &old);
        let managers = json!([{"manager": "kubectl", "operation": "Apply", "apiVersion": "v1",
            "time": "2026-01-01T00:00:00Z", "fieldsType": "FieldsV1", "fieldsV1": fields}]);
        let patch = json!({"metadata": {"managedFields": managers}});
        run(
            &test_namespace,
            namespace,
            false,
            &format!("patch configmap {name} --type=merge -p {patch}"),
            &Value::Null,
        );
        assert_eq!(live()["metadata"]["managedFields"], managers);
        rk(&format!(r#"patch configmap {name} -p {{"data":{{"other":"kept"}}}}"#), &Value::Null);

        for mut data in [json!({"a": "changed", "c": "3"}), json!({"d": "4"})] {
            for result in ["configured", "unchanged"] {
                assert_eq!(rk("apply -f -", &map(data.clone())), format!("configmap/{name} {result}\n"));
            }
            data["other"] = "kept".into();
            assert_eq!(live()["data"], data, "{name}");
        }
    }
}
