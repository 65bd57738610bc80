//! Compares the output of `rk kubectl` with upstream kubectl. It needs a running cluster with the pod `tool`.

use rk_tests::cluster::Machine;
use rk_tests::kubectl::Kubectl;
use rk_tests::process::output;
use rk_tests::until;
use std::process::Command;
use std::time::Duration;

/// Retry for this long, because the pod's status or the width of an age can change between the two commands.
const TIMEOUT: Duration = Duration::from_secs(20);

const KUSTOMIZATION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../src/kubectl/samples/kustomize/shop/over");

const COMMANDS: &[&[&str]] = &[
    &["kustomize", KUSTOMIZATION],
    &["get", "pods"],
    &["get", "po", "-A", "-o", "wide"],
    &["get", "pods,services", "--show-labels", "-L", "app"],
    &["get", "pod/tool", "-o", "yaml"],
    &["get", "pods", "-o", "json"],
    &["get", "nodes", "-o", "name"],
    &[
        "get",
        "pods",
        "-o",
        r#"jsonpath={range .items[?(@.status.phase=="Running")]}{.metadata.name}{"\t"}{.status.podIP}{"\n"}{end}"#,
    ],
    &["get", "pods", "-o", "custom-columns=NAME:.metadata.name,IMAGES:.spec.containers[*].image,NONE:.nope"],
    &["get", "pods", "-o", "jsonpath={.nope}", "--allow-missing-template-keys=false"],
    &["get", "events", "--field-selector=reason=none"],
    &["get", "nope"],
    &["get", "pod", "nope"],
    &["describe", "configmap", "kube-root-ca.crt", "nope"],
    &["logs", "tool", "-c", "main", "--tail=1"],
    &["exec", "tool", "-c", "main", "--", "sh", "-c", "echo out; exit 3"],
    &["explain", "pod.spec.containers.image"],
    &["explain", "deployments.apps.spec.strategy"],
    &["explain", "pods.spec.containers", "--recursive"],
    &["auth", "whoami"],
    &["auth", "can-i", "delete", "nodes"],
    &["config", "view"],
    &["api-versions"],
    &["label", "pod", "tool", "try=it", "--dry-run=client", "-o", "jsonpath={.metadata.labels.try}"],
    &["label", "pod", "tool", "app=tool"],
];

fn answer(mut command: Command, input: Option<&str>) -> (Option<i32>, String) {
    let output = output(&mut command, input).expect("run kubectl");
    (output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Replaces the digits in the `AGE` column of each table. The server formats ages, and on a busy machine they differ
/// between any two commands.
fn mask_ages(output: &str) -> String {
    let mut column = None;
    let mask_line = |line: &str| {
        if line.starts_with("NAME") {
            column = line.find(" AGE").map(|space| space + 1);
        }
        let Some((before, rest)) = column.and_then(|start| line.split_at_checked(start)) else {
            return line.to_owned();
        };
        let (age, after) = rest.split_at(rest.find(' ').unwrap_or(rest.len()));
        format!("{before}{}{after}", age.replace(|c: char| c.is_ascii_digit(), "#"))
    };
    output.split_inclusive('\n').map(mask_line).collect()
}

#[test]
fn only_ages_are_masked() {
    let tables =
        "NAME   READY   AGE    APP\na1     2/2     2m3s   23s\n\nNAME   AGE\nb2     33s\n\nNAME   IMAGE\nc3     4s\n";
    assert_eq!(mask_ages(tables), tables.replace("2m3s", "#m#s").replace("33s", "##s"));
}

/// Applied values replace server defaults.
fn apply_replaces_defaults(own: &dyn Fn(&[&str]) -> Command, kubectl: &Kubectl<'_>) {
    let deployment = |strategy: &str, source: &str| {
        let pod = format!("{{containers: [{{name: a, image: rk.local/none}}], volumes: [{{name: v{source}}}]}}");
        format!(
            "apiVersion: apps/v1\nkind: Deployment\nmetadata: {{name: own}}\nspec:\n  replicas: 0\n  strategy: {{{strategy}}}\n  \
             selector: {{matchLabels: {{app: own}}}}\n  template: {{metadata: {{labels: {{app: own}}}}, spec: {pod}}}\n"
        )
    };
    let changes = [("", "", "created"), ("type: Recreate", ", configMap: {name: c}", "configured")];
    for (strategy, source, done) in changes {
        let told = answer(own(&["apply", "-f", "-"]), Some(&deployment(strategy, source)));
        assert_eq!(told, (Some(0), format!("deployment.apps/own {done}\n")));
    }
    let shown = "jsonpath={.spec.strategy}{.spec.template.spec.volumes[0].emptyDir}";
    assert_eq!(kubectl.ok(&["get", "deployment", "own", "-o", shown]), r#"{"type":"Recreate"}"#);
    let scaled = answer(own(&["scale", "deployment", "own", "--current-replicas=0", "--replicas=0"]), None);
    assert_eq!(scaled, (Some(0), "deployment.apps/own scaled\n".to_owned()));
    kubectl.ok(&["delete", "deployment", "own"]);
}

pub(crate) fn matches_upstream_kubectl(server: &Machine, kubectl: &Kubectl<'_>) {
    let kubeconfig = server.kubeconfig().display().to_string();
    let own = |arguments: &[&str]| {
        let mut command = server.rk(&["kubectl", "--kubeconfig", &kubeconfig]);
        command.args(arguments);
        command
    };
    for question in COMMANDS {
        until(&format!("both say the same to {question:?}"), TIMEOUT, || {
            let [ours, theirs] = [own(question), kubectl.command(question)].map(|command| {
                let (code, output) = answer(command, None);
                (code, mask_ages(&output))
            });
            if ours == theirs { Ok(()) } else { Err(format!("{ours:?}\n{theirs:?}")) }
        });
    }
    apply_replaces_defaults(&own, kubectl);
    let map = |value: &str| format!("apiVersion: v1\nkind: ConfigMap\nmetadata: {{name: own}}\ndata: {{{value}}}\n");
    for (value, done) in [("a: b, c: d", "created"), ("a: b, c: d", "unchanged"), ("a: b", "configured")] {
        let (code, text) = answer(own(&["apply", "-f", "-"]), Some(&map(value)));
        assert_eq!((code, text), (Some(0), format!("configmap/own {done}\n")));
    }
    assert_eq!(kubectl.ok(&["get", "cm", "own", "-o", "jsonpath={.data}"]), r#"{"a":"b"}"#);
    let theirs = output(&mut kubectl.command(&["apply", "-f", "-"]), Some(&map("a: b"))).expect("run kubectl");
    assert_eq!(String::from_utf8_lossy(&theirs.stderr), "", "the other goes on with what was applied here");
    let deleted = "configmap \"own\" deleted from default namespace\n".to_owned();
    assert_eq!(answer(own(&["delete", "cm", "own"]), None), (Some(0), deleted));
    kubectl.ok(&["create", "configmap", "own", "--from-literal=x=y"]);
    let told = answer(own(&["replace", "--field-manager=tester", "-f", "-"]), Some(&map("a: b")));
    assert_eq!(told, (Some(0), "configmap/own replaced\n".to_owned()));
    let managers = "jsonpath={.metadata.managedFields[*].manager}";
    assert!(kubectl.ok(&["get", "configmap", "own", "--show-managed-fields", "-o", managers]).contains("tester"));
    let misspelt = map("a: b").replace("\ndata", "\ndaat");
    assert_eq!(answer(own(&["replace", "-f", "-"]), Some(&misspelt)).0, Some(1));
    assert_eq!(answer(own(&["replace", "--validate=ignore", "-f", "-"]), Some(&misspelt)).0, Some(0));
    kubectl.ok(&["delete", "configmap", "own"]);
    kubectl.ok(&["create", "service", "clusterip", "own", "--clusterip=None"]);
    for (verb, done) in [(&["apply", "--server-side"][..], "serverside-applied"), (&["replace"][..], "replaced")] {
        let part = format!(
            "apiVersion: v1\nkind: Service\nmetadata: {{name: own}}\nstatus: {{conditions: [{{type: Tried, status: 'True', \
             reason: Tried, message: {done}, lastTransitionTime: '2026-01-01T00:00:00Z'}}]}}\n"
        );
        let told = answer(own(&[verb, &["--subresource=status", "-f", "-"]].concat()), Some(&part));
        assert_eq!(told, (Some(0), format!("service/own {done}\n")));
        assert_eq!(kubectl.ok(&["get", "service", "own", "-o", "jsonpath={.status.conditions[*].message}"]), done);
    }
    kubectl.ok(&["delete", "service", "own"]);
    let mut status = server.rk(&["status", "--kubeconfig", &kubeconfig, "-o", "json"]);
    let status = output(&mut status, None).expect("run rk status");
    assert!(String::from_utf8_lossy(&status.stdout).contains("\"well\""), "{status:?}");
}
