//! Exercises every controller, to check that its restricted RBAC role is sufficient.

use rk_tests::{Cluster, need};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(90);
/// A certificate request for `O=dev, CN=jane`.
const REQUEST: &str = "\
    LS0tLS1CRUdJTiBDRVJUSUZJQ0FURSBSRVFVRVNULS0tLS0KTUlIWE1IOENBUUF3SFRFTU1Bb0dBMVVFQ2d3RFpHVjJNUTB3Q3dZRFZRUUREQV\
    JxWVc1bE1Ga3dFd1lIS29aSQp6ajBDQVFZSUtvWkl6ajBEQVFjRFFnQUU3TC85UDBFK3pkRGlHUFdESFZrRmxjOTZPa3RVZjRTZTVlRDlCdE16\
    CmhPTEZTT2U4RkdxdGhtQ2J1TmNLZnlrWWRuRWtmdExWamcvRjcxTDg1d2gvaEtBQU1Bb0dDQ3FHU000OUJBTUMKQTBnQU1FVUNJUUNYOVMxLz\
    NtVmZmS0lDSCswREFTVEZ2eDQrUGRIU0hLNnZURThOeHBXN1F3SWdIWTl1U3FFeQpYOE9TRmFnajhKMmhBL0gxbTA1OWRzUWNvSXlWb2oyeWNi\
    MD0KLS0tLS1FTkQgQ0VSVElGSUNBVEUgUkVRVUVTVC0tLS0tCg==";

const TEMPLATE: &str = "template: {metadata: {labels: {app: NAME}}, spec: {terminationGracePeriodSeconds: 1, \
     containers: [{name: main, image: \"rk.local/busybox:test\", imagePullPolicy: Never, command: [tail, -f, /dev/null]}]}}";

/// A PersistentVolume, a PVC that binds to it, and a pod that uses the PVC.
const VOLUME: &str = r#"apiVersion: v1
kind: Pod
metadata: {name: keeper}
spec:
  terminationGracePeriodSeconds: 1
  containers:
  - {name: main, image: "rk.local/busybox:test", imagePullPolicy: Never, command: [tail, -f, /dev/null],
     volumeMounts: [{name: data, mountPath: /data}]}
  volumes: [{name: data, persistentVolumeClaim: {claimName: mine}}]
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: mine}
spec: {accessModes: [ReadWriteOnce], storageClassName: "", resources: {requests: {storage: 1Mi}}}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: v}
spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], hostPath: {path: /tmp}}
"#;

fn workload(api: &str, kind: &str, name: &str, more: &str) -> String {
    let template = TEMPLATE.replace("NAME", name);
    let selector = if api == "v1" { format!("{{app: {name}}}") } else { format!("{{matchLabels: {{app: {name}}}}}") };
    format!(
        "apiVersion: {api}\nkind: {kind}\nmetadata: {{name: {name}}}\nspec:\n  selector: {selector}\n  {template}\n{more}---\n"
    )
}

/// Work for the controllers, in its own namespace.
fn manifests() -> String {
    let claims = "  serviceName: set\n  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}\n  volumeClaimTemplates:\n  - metadata: {name: data}\n    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Mi}}}\n";
    let run = "restartPolicy: Never, containers: [{name: main, image: \"rk.local/busybox:test\", imagePullPolicy: Never, command: [\"true\"]}]";
    let job = format!("template: {{spec: {{{run}}}}}");
    [
        workload("apps/v1", "Deployment", "web", "  replicas: 1\n"),
        workload("apps/v1", "DaemonSet", "all", ""),
        workload("apps/v1", "StatefulSet", "set", claims),
        workload("v1", "ReplicationController", "old", "  replicas: 1\n"),
        format!("apiVersion: batch/v1\nkind: Job\nmetadata: {{name: once}}\nspec:\n  ttlSecondsAfterFinished: 0\n  {job}\n---\n"),
        format!("apiVersion: batch/v1\nkind: CronJob\nmetadata: {{name: often}}\nspec:\n  schedule: \"* * * * *\"\n  jobTemplate: {{spec: {{{job}}}}}\n---\n"),
        "apiVersion: v1\nkind: Service\nmetadata: {name: web}\nspec: {selector: {app: web}, ports: [{port: 80}]}\n---\n".into(),
        "apiVersion: v1\nkind: Service\nmetadata: {name: beyond}\nspec: {ports: [{port: 80}]}\n---\n".into(),
        "apiVersion: v1\nkind: Endpoints\nmetadata: {name: beyond}\nsubsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]\n---\n".into(),
        "apiVersion: policy/v1\nkind: PodDisruptionBudget\nmetadata: {name: web}\nspec: {minAvailable: 1, selector: {matchLabels: {app: web}}}\n---\n".into(),
        "apiVersion: v1\nkind: ResourceQuota\nmetadata: {name: many}\nspec: {hard: {pods: \"50\"}}\n".into(),
    ]
    .concat()
}

#[test]
fn controllers_work_with_their_own_rbac_roles() {
    if !need::met("controllers_work_with_their_own_rbac_roles", need::CLUSTER) {
        return;
    }
    let cluster = Cluster::ready();
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["create", "namespace", "work"]);
        let until = |what: &[&str], accept: &dyn Fn(&str) -> bool| {
            kubectl.until(TIMEOUT, &[&["--namespace=work", "get", "--ignore-not-found"][..], what].concat(), accept);
        };
        until(&["serviceaccount/default", "configmap/kube-root-ca.crt", "-o=name"], &|names| names.lines().count() == 2);
        kubectl.ok_with(&["--namespace=work", "apply", "-f", "-"], &manifests());
        for (object, path, wanted) in [
            ("deployment/web", "{.status.availableReplicas}", "1"),
            ("daemonset/all", "{.status.numberAvailable}", "1"),
            ("replicationcontroller/old", "{.status.availableReplicas}", "1"),
            ("statefulset/set", "{.status.replicas}", "1"),
            ("endpoints/web", "{.subsets[0].ports[0].port}", "80"),
            ("poddisruptionbudget/web", "{.status.currentHealthy}", "1"),
            ("resourcequota/many", "{.status.hard.pods}", "50"),
        ] {
            until(&[object, &format!("-o=jsonpath={path}")], &|text| text == wanted);
        }
        let slices = "-o=jsonpath={.items[*].endpoints[*].addresses[0]}";
        until(&["endpointslices", "-lkubernetes.io/service-name=beyond", slices], &|text| text == "192.0.2.1");
        until(&["job/once"], &str::is_empty);
        // Roll out a new revision, then roll back.
        kubectl.ok(&["--namespace=work", "set", "env", "deployment/web", "daemonset/all", "A=b"]);
        kubectl.ok(&["--namespace=work", "rollout", "status", "deployment/web", "--timeout=90s"]);
        kubectl.ok(&["--namespace=work", "rollout", "undo", "deployment/web"]);
        // The PVC is deleted with its StatefulSet, and the ReplicaSets with their Deployment.
        until(&["persistentvolumeclaim/data-set-0", "-o=jsonpath={.metadata.ownerReferences[0].name}"], &|text| text == "set");
        kubectl.ok(&["--namespace=work", "delete", "statefulset/set", "deployment/web", "--timeout=90s"]);
        until(&["persistentvolumeclaims"], &str::is_empty);
        until(&["replicasets"], &str::is_empty);

        kubectl.ok_with(&["--namespace=work", "apply", "-f", "-"], VOLUME);
        kubectl.ok(&["--namespace=work", "wait", "--for=condition=Ready", "pod/keeper", "--timeout=90s"]);
        until(&["persistentvolumeclaim/mine", "-o=jsonpath={.status.phase} {.spec.volumeName}"], &|text| text == "Bound v");
        kubectl.ok(&["--namespace=work", "delete", "pod/keeper", "persistentvolumeclaim/mine", "--timeout=90s"]);
        until(&["persistentvolume/v", "-o=jsonpath={.status.phase}"], &|text| text == "Released");
        kubectl.ok(&["delete", "persistentvolume/v", "--timeout=90s"]);

        let request = format!(
            "apiVersion: certificates.k8s.io/v1\nkind: CertificateSigningRequest\nmetadata: {{name: jane}}\nspec: {{signerName: kubernetes.io/kube-apiserver-client, usages: [client auth], request: {REQUEST}}}\n"
        );
        kubectl.ok_with(&["create", "-f", "-"], &request);
        kubectl.ok(&["certificate", "approve", "jane"]);
        until(&["csr/jane", "-o=jsonpath={.status.certificate}"], &|text| !text.is_empty());

        until(&["jobs", "-o=name"], &|names| names.contains("job.batch/often-"));
        kubectl.ok(&["taint", "node", "server", "away=now:NoExecute"]);
        until(&["pods", "-lapp=old", "--field-selector=spec.nodeName=server"], &str::is_empty);
        kubectl.ok(&["delete", "namespace", "work", "--timeout=90s"]);
    });
    let log = cluster.server.log();
    let refused: Vec<_> = log.lines().filter(|line| line.contains("is forbidden: User")).collect();
    assert!(refused.is_empty(), "{}", refused.join("\n"));
}
