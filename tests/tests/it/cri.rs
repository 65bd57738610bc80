//! Calls the CRI socket with grpcurl and upstream's definition of the API, as crictl, Falco and NeuVector call it.

use rk_tests::cluster::START;
use rk_tests::need::{self, Need};
use rk_tests::process::{Background, check};
use rk_tests::{Cluster, until};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

const PODS: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: web, labels: {app: web}}
spec:
  terminationGracePeriodSeconds: 0
  securityContext: {runAsUser: 33}
  initContainers: [{name: init, image: "rk.local/busybox:test", command: ["true"]}]
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [tail, -f, /dev/null]
    env: [{name: PASSWORD, value: secret-value}]
    resources: {limits: {memory: 64Mi}}
---
apiVersion: v1
kind: Pod
metadata: {name: once}
spec:
  restartPolicy: Never
  hostNetwork: true
  containers: [{name: job, image: "rk.local/busybox:test", command: [tail, -f, /dev/null], securityContext: {privileged: true}}]
"#;

struct Cri<'a>(&'a Cluster);

impl Cri<'_> {
    fn command(&self, method: &str, request: &Value, flags: &[&str]) -> Command {
        let service = if method.contains("Image") { "ImageService" } else { "RuntimeService" };
        let mut command = self.0.server.host.command("grpcurl-cri");
        command.args(flags).args(["-plaintext", "-emit-defaults", "-d", &request.to_string()]);
        command.arg(format!("unix://{}", self.0.server.folder.join("run/cri.sock").display()));
        command.arg(format!("runtime.v1.{service}/{method}"));
        command
    }

    fn call(&self, method: &str, request: Value) -> Value {
        let output = check(&mut self.command(method, &request, &[]), None).expect("call CRI");
        serde_json::from_str(&output).expect("grpcurl prints JSON")
    }

    fn error(&self, method: &str, request: Value) -> String {
        check(&mut self.command(method, &request, &[]), None).expect_err("the call fails").to_string()
    }

    /// The only container with this name and state.
    fn container(&self, name: &str, state: &str) -> Value {
        let filter = json!({"state": {"state": state}, "label_selector": {"io.kubernetes.container.name": name}});
        let list = self.call("ListContainers", json!({"filter": filter}))["containers"].take();
        assert!(list[0].is_object() && list[1].is_null(), "{list}");
        list[0].clone()
    }

    /// A verbose status, with its details parsed.
    fn inspect(&self, method: &str, field: &str, id: &Value) -> (Value, Value) {
        let mut response = self.call(method, json!({field: id, "verbose": true}));
        let info = serde_json::from_str(response["info"]["info"].as_str().expect("details")).expect("JSON");
        (response["status"].take(), info)
    }

    fn wait_for(&self, pod: &str, path: &str, expected: &str) {
        let output = format!("-o=jsonpath={path}");
        self.0.kubectl(|kubectl| kubectl.until(START, &["get", "pod", pod, &output], |text| text == expected));
    }
}

#[test]
fn tools_inspect_and_control_containers() {
    let needs = [need::CLUSTER, &[Need::Program("grpcurl"), Need::Program("grpcurl-cri")]].concat();
    if !need::met("tools_inspect_and_control_containers", &needs) {
        return;
    }
    let cluster = Cluster::ready();
    cluster.kubectl(|kubectl| {
        kubectl.until(START, &["get", "serviceaccount", "default", "-o=name"], |_| true);
        kubectl.ok_with(&["apply", "-f", "-"], PODS);
        kubectl.ok(&["wait", "--for=condition=Ready", "pod/web", "pod/once", "--timeout=120s"]);
    });
    let cri = Cri(&cluster);
    let socket = std::fs::metadata(cluster.server.folder.join("run/cri.sock")).expect("find the socket");
    assert_eq!(socket.permissions().mode() & 0o777, 0o600);
    assert_eq!(cri.call("Version", json!({}))["runtimeName"], "rk");
    assert_eq!(cri.call("Status", json!({}))["status"]["conditions"][1]["status"], true);
    assert!(cri.error("RunPodSandbox", json!({})).contains("use a Pod"));
    let main = cri.container("main", "CONTAINER_RUNNING");
    describes_containers(&cri, &main);
    runs_commands(&cri, &main["id"]);
    stops_and_removes(&cri, &main);
    manages_images(&cri);
}

fn describes_containers(cri: &Cri<'_>, main: &Value) {
    let prefix = json!(main["id"].as_str().expect("an ID")[..12]);
    let (status, info) = cri.inspect("ContainerStatus", "container_id", &prefix);
    assert_eq!(status["labels"]["io.kubernetes.pod.name"], "web");
    assert_eq!(status["image"]["image"], "rk.local/busybox:test");
    assert_eq!(status["user"]["linux"]["uid"], "33");
    assert_eq!(status["resources"]["linux"]["memoryLimitInBytes"], "67108864");
    assert!(status["mounts"].to_string().contains("/etc/hosts"), "{status}");
    assert!(std::path::Path::new(status["logPath"].as_str().expect("a path")).exists());
    assert!(!format!("{status}{info}").contains("secret-value"));
    let command = std::fs::read_to_string(format!("/proc/{}/cmdline", info["pid"])).expect("find the process");
    assert!(command.starts_with("tail") && info["privileged"] == false, "{command} {info}");

    let (sandbox, _) = cri.inspect("PodSandboxStatus", "pod_sandbox_id", &info["sandboxID"]);
    assert_eq!(sandbox["labels"]["app"], "web");
    assert_eq!(sandbox["linux"]["namespaces"]["options"]["pid"], "CONTAINER");
    cri.wait_for("web", "{.status.podIP}", sandbox["network"]["ip"].as_str().expect("an address"));
    let job = cri.container("job", "CONTAINER_RUNNING");
    assert_eq!(cri.inspect("ContainerStatus", "container_id", &job["id"]).1["privileged"], true);
    let (host, _) = cri.inspect("PodSandboxStatus", "pod_sandbox_id", &job["podSandboxId"]);
    assert!(host["network"].is_object() && host["linux"]["namespaces"]["options"]["network"] == "NODE", "{host}");

    let stats = cri.call("ContainerStats", json!({"container_id": prefix}))["stats"].take();
    assert!(stats["memory"]["workingSetBytes"]["value"].as_str().is_some_and(|bytes| bytes != "0"), "{stats}");
    let pods = cri.call("ListPodSandboxStats", json!({"filter": {"label_selector": {"app": "web"}}}));
    assert_eq!(pods["stats"][0]["linux"]["containers"][0]["attributes"]["id"], main["id"], "{pods}");
    assert!(cri.error("ContainerStatus", json!({"container_id": "none"})).contains("NotFound"));
    assert!(cri.error("RemoveContainer", json!({})).contains("InvalidArgument"));
}

fn runs_commands(cri: &Cri<'_>, id: &Value) {
    let result = cri.call("ExecSync", json!({"container_id": id, "cmd": ["sh", "-c", "printf abc; exit 3"]}));
    assert_eq!(result, json!({"stdout": "YWJj", "stderr": "", "exitCode": 3}));
    let endless = json!({"container_id": id, "cmd": ["tail", "-f", "/etc/hosts"], "timeout": 1});
    assert!(cri.error("ExecSync", endless).contains("DeadlineExceeded"));
    let find = json!({"container_id": id, "cmd": ["sh", "-c", "cat /proc/*/cmdline | grep -q 'etc.host[s]'"]});
    assert_eq!(cri.call("ExecSync", find)["exitCode"], 1, "the command was killed");

    let exec = json!({"container_id": id, "cmd": ["sh", "-c", "echo 'a&b' $((6*7))"], "stdout": true});
    let url = cri.call("Exec", exec)["url"].take();
    // curl prints the WebSocket frames as they are.
    let mut curl = cri.0.server.host.command("curl");
    curl.args(["-s", "--noproxy", "*", "-H", "Connection: Upgrade", "-H", "Upgrade: websocket"]);
    curl.args(["-H", "Sec-WebSocket-Version: 13", "-H", "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ=="]);
    curl.args(["--max-time", "30", url.as_str().expect("a URL")]);
    let frames = rk_tests::process::output(&mut curl, None).expect("run curl").stdout;
    assert!(String::from_utf8_lossy(&frames).contains("a&b 42"), "{frames:?}");
}

fn stops_and_removes(cri: &Cri<'_>, main: &Value) {
    let watch = cri.command("GetContainerEvents", &json!({}), &["-v"]);
    let events = Background::start(watch, &cri.0.server.folder.join("events"));
    let has = |text: &str| until(text, START, || events.log().contains(text).then_some(()).ok_or(events.log()));
    has("Response headers received");

    cri.call("RemoveContainer", json!({"container_id": cri.container("init", "CONTAINER_EXITED")["id"]}));
    cri.call("StopContainer", json!({"container_id": main["id"]}));
    cri.wait_for("web", "{.status.containerStatuses[0]['restartCount','ready']}", "1 true");
    ["CREATED", "STARTED", "STOPPED", "DELETED"].iter().for_each(|kind| has(&format!("CONTAINER_{kind}_EVENT")));
    cri.wait_for("web", "{.status.initContainerStatuses[0]['restartCount','ready']}", "0 true");

    // A removed container does not run again unless its pod's restart policy says so.
    cri.call("RemoveContainer", json!({"container_id": cri.container("job", "CONTAINER_RUNNING")["id"]}));
    cri.wait_for("once", "{.status.phase} {.status.containerStatuses[0].restartCount}", "Failed 0");
    cri.0.kubectl(|kubectl| kubectl.ok(&["logs", "once"]));

    let sandbox = json!({"pod_sandbox_id": main["podSandboxId"]});
    cri.call("RemovePodSandbox", sandbox.clone());
    cri.wait_for("web", "{.status.containerStatuses[0]['restartCount','ready']}", "2 true");
    let replacement = cri.container("main", "CONTAINER_RUNNING");
    cri.call("StopPodSandbox", sandbox);
    assert_eq!(cri.container("main", "CONTAINER_RUNNING"), replacement, "the old ID does not select it");
}

fn manages_images(cri: &Cri<'_>) {
    let name = json!({"image": {"image": "rk.local/busybox:test"}});
    let image = cri.call("ImageStatus", name.clone())["image"].take();
    assert_eq!(cri.call("ListImages", json!({"filter": name}))["images"], json!([image]));
    assert_eq!(image["pinned"], true);
    assert_ne!(cri.call("ImageFsInfo", json!({}))["imageFilesystems"][0]["usedBytes"]["value"], "0");
    assert!(cri.error("PullImage", json!({"image": {"image": "UPPER/Case"}})).contains("InvalidArgument"));
    cri.call("RemoveImage", name.clone());
    assert_eq!(cri.call("ImageStatus", name)["image"], Value::Null);
    let running = json!({"container_id": cri.container("main", "CONTAINER_RUNNING")["id"], "cmd": ["true"]});
    assert_eq!(cri.call("ExecSync", running)["exitCode"], 0, "its container keeps the layers");
}
