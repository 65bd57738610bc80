//! Built-in components beside their replacements. CoreDNS, Traefik and Helm are the real programs. For metrics-server,
//! local-path-provisioner and MetalLB, the tests only write the objects that those programs write.

use nix::sys::signal::Signal;
use rk_tests::image::{NAME as IMAGE, fetch};
use rk_tests::kubectl::Kubectl;
use rk_tests::need::{self, Need};
use rk_tests::process::{check, output};
use rk_tests::workload::{self, Web};
use rk_tests::{Cluster, is_long_form, until};
use std::fs;
use std::path::PathBuf;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const APPLY: &[&str] = &["apply", "-f", "-"];

/// Allows only k3s's Traefik pods to connect to `web`, and rewrites a name to their Service.
const K3S_OBJECTS: &str = r"
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: only-the-proxy}
spec:
  podSelector: {matchLabels: {app: web}}
  ingress:
  - from:
    - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: kube-system}}
      podSelector: {matchLabels: {app.kubernetes.io/name: traefik}}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns-custom, namespace: kube-system}
data: {inside.override: rewrite name rk.test traefik.kube-system.svc.cluster.local}
";

/// Like the CRD in Traefik's chart, it has other `spec.versions` than the bundled CRD.
const CHART_CRD: &str = r"
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: ingressroutes.traefik.io, annotations: {controller-gen.kubebuilder.io/version: v0.19.0}}
spec:
  group: traefik.io
  scope: Namespaced
  names: {kind: IngressRoute, listKind: IngressRouteList, plural: ingressroutes, singular: ingressroute}
  versions:
  - name: v1alpha1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, description: replaced, x-kubernetes-preserve-unknown-fields: true}}
";

const CHART_OBJECTS: &str = r"
apiVersion: v1
kind: Service
metadata: {name: traefik, labels: {app.kubernetes.io/name: traefik, app.kubernetes.io/instance: traefik-kube-system}}
spec: {type: LoadBalancer, selector: {app.kubernetes.io/name: traefik}, ports: [{port: 80, targetPort: 8000}]}
---
apiVersion: networking.k8s.io/v1
kind: IngressClass
metadata: {name: traefik, labels: {app.kubernetes.io/name: traefik, app.kubernetes.io/instance: traefik-kube-system}}
spec: {controller: traefik.io/ingress-controller}
";

const COREDNS_OBJECTS: &str = r"
apiVersion: v1
kind: ConfigMap
metadata: {name: coredns, namespace: kube-system}
data:
  Corefile: |
    .:53 {
      hosts {
        192.0.2.7 only-coredns.example
        fallthrough
      }
      kubernetes cluster.local
    }
---
apiVersion: v1
kind: Service
metadata: {name: kube-dns, namespace: kube-system}
spec:
  clusterIP: 10.43.0.10
  selector: {app.kubernetes.io/name: coredns}
  ports: [{name: dns, port: 53, protocol: UDP}, {name: dns-tcp, port: 53, protocol: TCP}]
";

/// The objects of local-path-provisioner, metrics-server and the GPU operator whose names rk also uses.
const SAME_NAMES: &str = r"
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: local-path}
provisioner: rancher.io/local-path
---
apiVersion: v1
kind: ConfigMap
metadata: {name: local-path-config, namespace: kube-system}
data: {config.json: '{}', helperPod.yaml: 'kind: Pod'}
---
apiVersion: node.k8s.io/v1
kind: RuntimeClass
metadata: {name: nvidia}
handler: other
---
";

const METRICS_API_SERVICE: &str = r"
apiVersion: apiregistration.k8s.io/v1
kind: APIService
metadata: {name: v1beta1.metrics.k8s.io}
spec:
  group: metrics.k8s.io
  version: v1beta1
  groupPriorityMinimum: 100
  versionPriority: 100
  insecureSkipTLSVerify: true
  service: {namespace: kube-system, name: metrics-server}
";

fn needs(programs: &[&'static str]) -> Vec<Need> {
    need::CLUSTER.iter().copied().chain(programs.iter().copied().map(Need::Program)).collect()
}

/// A server and the agent `edge`, both Ready and with the busybox image.
fn two_nodes(flags: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(flags).with_busybox();
    cluster.server.start();
    cluster.api_answers();
    cluster.agent_with("edge", &[], |agent| agent.lay_down_busybox());
    cluster.node_ready("server");
    cluster.node_ready("edge");
    cluster
}

fn restart(cluster: &mut Cluster) {
    cluster.server.stop(Signal::SIGTERM);
    cluster.server.start();
    cluster.api_answers();
}

/// A pod in `kube-system` that runs a program from the PATH with the host's loader. Its ConfigMap is optional.
fn program_pod(name: &str, arguments: &str, port: u16) -> String {
    let directories: Vec<PathBuf> = std::env::split_paths(&std::env::var_os("PATH").expect("PATH is set")).collect();
    let path =
        directories.iter().find_map(|directory| directory.join(name).canonicalize().ok()).expect("it is installed");
    let path = path.display();
    format!(
        "apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}, namespace: kube-system}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {{name: {name}}}
roleRef: {{apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: cluster-admin}}
subjects: [{{kind: ServiceAccount, name: {name}, namespace: kube-system}}]
---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: kube-system, labels: {{app.kubernetes.io/name: {name}}}}}
spec:
  nodeName: server
  serviceAccountName: {name}
  terminationGracePeriodSeconds: 1
  containers:
  - name: main
    image: {IMAGE}
    imagePullPolicy: Never
    command: [/program, {arguments}]
    readinessProbe: {{tcpSocket: {{port: {port}}}, periodSeconds: 1}}
    volumeMounts:
    - {{name: program, mountPath: /program, readOnly: true}}
    - {{name: lib, mountPath: /lib, readOnly: true}}
    - {{name: lib64, mountPath: /lib64, readOnly: true}}
    - {{name: config, mountPath: /config}}
  volumes:
  - {{name: lib, hostPath: {{path: /lib}}}}
  - {{name: lib64, hostPath: {{path: /lib64}}}}
  - {{name: program, hostPath: {{path: {path}}}}}
  - {{name: config, configMap: {{name: {name}, optional: true}}}}
"
    )
}

/// An Ingress for the host `CLASS.test`.
fn ingress(class: &str) -> String {
    format!(
        "apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {{name: {class}}}
spec:
  ingressClassName: {class}
  rules:
  - host: {class}.test
    http: {{paths: [{{path: /, pathType: Prefix, backend: {{service: {{name: web, port: {{number: 80}}}}}}}}]}}
---
"
    )
}

/// A shell command that prints the response for `host` from port 80 of `address`.
fn request(address: &str, host: &str) -> String {
    fetch(address, "80").replace("HTTP/1.0", &format!("HTTP/1.0\\r\\nHost: {host}"))
}

/// Waits until the response of the agent's port 80 contains `expected`.
fn wait_for_page(cluster: &Cluster, host: &str, expected: &str) {
    let script = request(&cluster.agents[0].host.address, host);
    until(&format!("{host} responds with {expected}"), TIMEOUT, || {
        let mut command = cluster.server.host.command("/bin/busybox");
        let page = check(command.args(["sh", "-c", &script]), None).map_err(|error| format!("{error:#}"))?;
        if page.contains(expected) { Ok(()) } else { Err(page) }
    });
}

/// Waits until the output of a script in the pod `client` satisfies `accept`.
fn wait_in_client(kubectl: &Kubectl<'_>, script: &str, accept: impl Fn(&str) -> bool) {
    kubectl.until(TIMEOUT, &["exec", "client", "--", "sh", "-c", &format!("{script}; true")], accept);
}

fn wait_for_status(cluster: &Cluster, expected: &str) {
    until(&format!("rk status reports {expected}"), TIMEOUT, || {
        let mut command = cluster.server.rk(&["status", "-o", "json", "--kubeconfig"]);
        let report = output(command.arg(cluster.server.kubeconfig()), None).expect("run rk status").stdout;
        let report = String::from_utf8_lossy(&report).into_owned();
        if report.contains(expected) { Ok(()) } else { Err(report) }
    });
}

/// Installs a chart with the same conflicts as Traefik's, under the name that Traefik has in k3s. It has no pod.
fn install_chart(cluster: &Cluster) {
    let chart = cluster.server.folder.join("chart");
    let metadata = "apiVersion: v2\nname: traefik\nversion: 1.0.0\n";
    for (name, text) in [("Chart.yaml", metadata), ("crds/crd.yaml", CHART_CRD), ("templates/all.yaml", CHART_OBJECTS)]
    {
        let path = chart.join(name);
        fs::create_dir_all(path.parent().expect("it is in the chart")).expect("create the directory");
        fs::write(path, text).expect("write the chart");
    }
    let mut helm = cluster.server.host.command("helm");
    helm.args(["install", "traefik", "--namespace=kube-system"]).arg(chart);
    helm.env("KUBECONFIG", cluster.server.kubeconfig()).env("HOME", &cluster.server.folder);
    check(&mut helm, None).expect("the chart installs without force");
}

#[test]
fn the_proxy_stands_in_for_traefik_until_traefik_can_serve() {
    if !need::met("the_proxy_stands_in_for_traefik_until_traefik_can_serve", &needs(&["helm", "traefik"])) {
        return;
    }
    let mut cluster = two_nodes(&[]);
    let web = Web { name: "web", replicas: 1, node_port: Some(30080), place: "nodeName: server", lingers: 0 };
    let objects = [web.manifest(), workload::client("client", "edge"), ingress("rk"), ingress("traefik")].concat();
    cluster.kubectl(|kubectl| kubectl.ok_with(APPLY, &(objects + K3S_OBJECTS)));
    wait_for_page(&cluster, "rk.test", "web-");
    cluster.kubectl(|kubectl| {
        // The policy blocks other pods, also through a node port of another node.
        wait_in_client(kubectl, &fetch("web", "80"), str::is_empty);
        let node_port = fetch(&cluster.agents[0].host.address, "30080");
        wait_in_client(kubectl, &node_port, str::is_empty);
        let mut outside = cluster.server.host.command("/bin/busybox");
        assert_eq!(output(outside.args(["sh", "-c", &node_port]), None).expect("run busybox").stdout, b"");
        for name in ["rk-ingress.kube-system", "traefik.kube-system", "rk.test"] {
            wait_in_client(kubectl, &request(name, "rk.test"), |page| page.starts_with("web-"));
        }
        kubectl.until(TIMEOUT, &["get", "crd", "ingressroutes.traefik.io", "-o=name"], |name| !name.is_empty());
        // Now only Traefik's routes keep the ports open.
        kubectl.ok(&["delete", "ingress", "rk"]);
        let taken_ports = ["get", "nodes", r"-o=jsonpath={.items[*].metadata.annotations.rk\.io/taken-ports}"];
        kubectl.until(TIMEOUT, &taken_ports, |ports| ports == "80/TCP 443/TCP 80/TCP 443/TCP");
    });

    install_chart(&cluster);
    wait_for_status(&cluster, "Service kube-system/traefik has no address");
    // rk has seen the IngressClass once it serves a later Ingress of that class.
    cluster.kubectl(|kubectl| kubectl.ok_with(APPLY, &ingress("traefik").replace("traefik.test", "later.test")));
    wait_for_page(&cluster, "later.test", "web-");
    if !is_long_form() {
        return;
    }

    let traefik = program_pod("traefik", "'--entrypoints.web.address=:8000', --providers.kubernetesingress", 8000);
    cluster.kubectl(|kubectl| kubectl.ok_with(APPLY, &traefik));
    wait_for_page(&cluster, "rk.test", "404 page not found");
    cluster.server.set_flag("--disable=traefik");
    restart(&mut cluster);
    cluster.kubectl(|kubectl| {
        let address = ["-n=kube-system", "get", "service", "traefik", "-o=jsonpath={.status.loadBalancer.ingress}"];
        kubectl.until(TIMEOUT, &address, |addresses| addresses.contains(&cluster.agents[0].host.address));
        wait_in_client(kubectl, &request("traefik.kube-system", "later.test"), |page| page.starts_with("web-"));
        assert!(kubectl.ok(&["get", "crd", "ingressroutes.traefik.io", "-o=yaml"]).contains("description: replaced"));
    });
    wait_for_page(&cluster, "later.test", "web-");
}

#[test]
fn coredns_takes_over_cluster_dns_on_every_node() {
    if !need::met("coredns_takes_over_cluster_dns_on_every_node", &needs(&["coredns"])) {
        return;
    }
    let mut cluster = two_nodes(&["--disable=coredns"]);
    let (cluster_name, own_name) = ("nslookup kubernetes.default.svc.cluster.local", "nslookup only-coredns.example.");
    let has_api_address = |text: &str| text.lines().any(|line| line.ends_with(" 10.43.0.1"));
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(APPLY, &workload::client("client", "edge"));
        wait_in_client(kubectl, cluster_name, has_api_address);
    });
    wait_for_status(&cluster, "there is no replacement");
    cluster.kubectl(|kubectl| {
        // Like Helm, `create` fails if the name or the address is taken.
        kubectl.ok_with(&["create", "-f", "-"], COREDNS_OBJECTS);
        kubectl.ok_with(APPLY, &program_pod("coredns", "-conf, /config/Corefile", 53));
        for server in ["10.43.0.10", "169.254.20.11"] {
            wait_in_client(kubectl, &format!("{own_name} {server}"), |text| text.contains("192.0.2.7"));
        }
        wait_in_client(kubectl, cluster_name, has_api_address);
    });
    if !is_long_form() {
        return;
    }

    // Only the built-in server resolves the names of nodes.
    cluster.server.drop_flags("--disable=");
    restart(&mut cluster);
    let server = &cluster.server.host.address;
    cluster.kubectl(|kubectl| wait_in_client(kubectl, "nslookup server.", |text| text.contains(server)));
}

#[test]
#[ignore = "runs in `cargo xtask compat`"]
fn disabled_components_leave_their_objects_to_a_replacement() {
    if !need::met("disabled_components_leave_their_objects_to_a_replacement", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&[
        "--disable-agent",
        "--disable=local-storage,metrics-server,runtimes,servicelb,helm-controller",
    ]);
    let status = r#"{"status":{"loadBalancer":{"ingress":[{"ip":"192.0.2.9"}]}}}"#;
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["create", "-f", "-"], &[SAME_NAMES, METRICS_API_SERVICE].concat());
        kubectl.ok(&["create", "service", "loadbalancer", "web", "--tcp=8080"]);
        kubectl.ok(&["patch", "service", "web", "--subresource=status", "--type=merge", "-p", status]);
    });
    // The next start creates the IngressClass again, in parallel with the tasks that could delete the objects.
    cluster.kubectl(|kubectl| kubectl.ok(&["delete", "ingressclass", "rk", "--ignore-not-found"]));
    restart(&mut cluster);
    cluster.kubectl(|kubectl| {
        kubectl.until(TIMEOUT, &["get", "ingressclass", "rk", "-o=name"], |name| !name.is_empty());
        assert_eq!(kubectl.ok_with(&["get", "-f", "-", "-o=name"], SAME_NAMES).lines().count(), 3);
        assert!(kubectl.ok(&["get", "apiservice", "v1beta1.metrics.k8s.io"]).contains("kube-system/metrics-server"));
        assert!(kubectl.ok(&["get", "service", "web"]).contains("192.0.2.9"));
        assert!(!kubectl.ok(&["get", "crd", "-o=name"]).contains("helm.cattle.io"));
    });
}

#[test]
#[ignore = "runs in `cargo xtask compat`"]
fn server_side_apply_replaces_built_in_objects_once() {
    if !need::met("server_side_apply_replaces_built_in_objects_once", need::CLUSTER) {
        return;
    }
    let cluster = Cluster::start(&["--disable-agent"]);
    let apply = |manager| ["apply", "--server-side", manager, "-f", "-"];
    cluster.kubectl(|kubectl| {
        let get = ["get", "crd", "gateways.gateway.networking.k8s.io", "-o=json"];
        let bundled = kubectl.until(TIMEOUT, &get, |crd| crd.contains("Established"));
        let mut crd: serde_json::Value = serde_json::from_str(&bundled).expect("kubectl prints JSON");
        let approval = serde_json::json!({"api-approved.kubernetes.io": "https://example.com/pull/1"});
        crd["metadata"] = serde_json::json!({"name": get[2], "annotations": approval});
        crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["description"] = "replaced".into();
        crd.as_object_mut().expect("a CRD is an object").remove("status");
        kubectl.ok_with(&apply("--field-manager=helm"), &crd.to_string());
        let again = crd.to_string().replace("\"replaced\"", "\"replaced again\"");
        assert!(kubectl.fails(&apply("--field-manager=other"), Some(&again)).contains("conflict"));
        kubectl.ok_with(&apply("--field-manager=helm"), METRICS_API_SERVICE);
    });
}
