//! Tests of `rk status` and `rk support-bundle`.

use nix::sys::signal::Signal;
use rk_tests::cluster::{Machine, START};
use rk_tests::need::{self, Need};
use rk_tests::process::{check, output};
use rk_tests::{Cluster, until};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

const APPLY: &[&str] = &["apply", "-f", "-"];

/// An rk command with the machine's paths. An agent or witness has no kubeconfig at that path.
fn local(machine: &Machine, arguments: &[&str]) -> Command {
    let mut command = machine.rk(arguments);
    command.env("KUBECONFIG", machine.kubeconfig()).env("RK_DATA_DIR", machine.data_dir());
    command.env("RK_STATE_DIR", machine.folder.join("run"));
    command
}

/// Waits until `rk status` has the exit status and prints all of `expected`. Returns the output.
fn status_shows(machine: &Machine, code: i32, expected: &[&str]) -> String {
    until(&format!("rk status on {} exits with {code} and prints {expected:?}", machine.name), START, || {
        let result = output(&mut local(machine, &["status"]), None).expect("run rk status");
        let text = String::from_utf8_lossy(&[result.stdout, result.stderr].concat()).into_owned();
        assert_eq!(text.starts_with("No problems found"), result.status.success(), "{text}");
        let is_expected = result.status.code() == Some(code) && expected.iter().all(|part| text.contains(part));
        if is_expected { Ok(text) } else { Err(text) }
    })
}

fn nft(machine: &Machine, script: &str) {
    check(machine.host.command("nft").args(["-f", "-"]), Some(script)).expect("change the firewall");
}

const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: web}
spec: {defaultBackend: {service: {name: web, port: {number: 80}}}}
";

const FIREWALL: &str = "table inet host { chain input {
    type filter hook input priority 0; policy drop
    ct state vmap { established : accept, related : accept, invalid : drop }
    iifname lo accept
    meta l4proto { icmp, ipv6-icmp } accept
    ip saddr 10.42.0.0/16 accept
    tcp dport { 22, 443, 8000-8100 } accept
}; }";

const FAULTS: &str = r#"
apiVersion: v1
kind: Service
metadata: {name: late}
spec: {type: LoadBalancer, ports: [{port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: waits}
spec:
  nodeName: edge
  terminationGracePeriodSeconds: 0
  containers: [{name: c, image: "rk.local/busybox:test", command: [tail, -f, /dev/null], volumeMounts: [{name: v, mountPath: /v}]}]
  volumes: [{name: v, configMap: {name: absent}}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: rk-backup-status, namespace: kube-system}
data: {nextDueTime: "2020-01-01T00:00:00Z", lastFailureTime: "2020-01-01T00:00:09Z", lastFailureMessage: wrong password}
---
apiVersion: v1
kind: PersistentVolume
metadata: {name: data, annotations: {rk.io/local-volume-maintenance: being restored}}
spec: {capacity: {storage: 1Mi}, accessModes: [ReadWriteOnce], hostPath: {path: /nonexistent}}
"#;

#[test]
fn names_problems_on_a_server_and_an_agent_and_never_hides_a_skipped_check() {
    let needs = [need::CLUSTER, &[Need::Program("nft")]].concat();
    if !need::met("names_problems_on_a_server_and_an_agent_and_never_hides_a_skipped_check", &needs) {
        return;
    }
    let mut cluster = Cluster::start(&["--api-vip=10.99.0.100"]);
    cluster.agent_with("edge", &[], Machine::lay_down_busybox);
    let (server, agent) = (&cluster.server, &cluster.agents[0]);
    server.kubectl(|kubectl| kubectl.ok_with(APPLY, INGRESS));
    let healthy = status_shows(server, 0, &["2 of 2 ready", "10.99.0.100, responds", "open on 2 nodes"]);
    assert!(!healthy.contains(" 0 B"), "{healthy}");
    status_shows(agent, 0, &["No problems found on this agent.", "1 of 1 servers ready", "open on 1 node"]);
    let preflight = output(&mut local(agent, &["check", "agent"]), None).expect("run rk check");
    let preflight = String::from_utf8_lossy(&preflight.stdout);
    assert!(preflight.contains("data directory") && !preflight.contains("8472"), "{preflight}");

    let connects = || check(server.host.command("/bin/busybox").args(["nc", "-w1", &agent.host.address, "80"]), None);
    nft(agent, FIREWALL);
    assert!(connects().is_err());
    server.kubectl(|kubectl| until("the objects exist", START, || check(&mut kubectl.command(APPLY), Some(FAULTS))));
    let fix = "nft insert rule inet host input tcp dport 80 accept";
    let on_agent = [
        &format!("the host firewall of node edge blocks Ingress traffic to {}:80 (table inet host", agent.host.address),
        fix,
        "pod default/waits is stuck on a volume mount",
        "configmap \"absent\" not found",
    ];
    status_shows(agent, 1, &on_agent);
    let in_cluster = [
        "LoadBalancer Service default/late is pending and has no address: Error syncing load balancer: port 80/TCP",
        "the backup is overdue",
        "the backup failed at 2020-01-01T00:00:09Z: wrong password",
        "volume data is in maintenance",
    ];
    status_shows(server, 1, &[on_agent, in_cluster].concat());

    nft(agent, fix.trim_start_matches("nft "));
    until("the suggested rule opens the port", START, connects);
    server.kubectl(|kubectl| {
        kubectl.ok(&["create", "configmap", "absent"]);
        kubectl.ok(&["delete", "service/late", "pv/data"]);
        kubectl.ok(&["-n", "kube-system", "delete", "configmap", "rk-backup-status"]);
    });
    status_shows(server, 0, &["1 running"]);

    // The node is still Ready, but does not respond.
    let process = agent.process.as_ref().expect("the agent runs");
    process.signal(Signal::SIGSTOP);
    let frozen = output(&mut local(server, &["status", "--timeout=3s", "-o", "json"]), None).expect("run rk status");
    process.signal(Signal::SIGCONT);
    let report: Value = serde_json::from_slice(&frozen.stdout).expect("the report is JSON");
    let firewall = report["checks"].as_array().expect("a list").iter().find(|one| one["check"] == "firewall");
    assert_eq!(firewall.expect("it is listed")["result"], "not-checked", "{report}");
    assert!(report["well"] == false && frozen.status.code() == Some(1), "{report}");

    cluster.audit_early();
    cluster.server.stop(Signal::SIGKILL);
    status_shows(
        &cluster.server,
        1,
        &["the server on this machine is not running", "cannot query the API", "Not checked:"],
    );
    let offline =
        ["cannot reach the server at https://10.99.0.11:6443", "Not checked:\n  nodes, pods: ", "open on 1 node"];
    status_shows(&cluster.agents[0], 1, &offline);
}

/// A tmpfs that is unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: PathBuf) -> Self {
        fs::create_dir_all(&path).expect("create the mount point");
        check(Command::new("mount").args(["-t", "tmpfs", "-o", "size=96m", "tmpfs"]).arg(&path), None)
            .expect("mount it");
        Self(path)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = check(Command::new("umount").arg("--lazy").arg(&self.0), None) {
            eprintln!("{error:#}");
        }
    }
}

#[test]
fn names_a_full_disk_and_a_read_only_store_also_from_another_server_and_a_witness() {
    if !need::met("names_a_full_disk_and_a_read_only_store_also_from_another_server_and_a_witness", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&["--disable-agent"]);
    let second = cluster.further_server("second", &["--disable-agent"]);
    let disk = SmallDisk::mount(second.data_dir());
    second.start();
    second.api_answers();
    let token = check(&mut local(&cluster.server, &["token", "witness"]), None).expect("print the token");
    cluster.further_server("tie", &["--witness", &format!("--token={}", token.trim())]).start();
    status_shows(&cluster.servers[1], 0, &["on this witness", "2 of 2 servers ready", "3 of 3 reachable"]);
    status_shows(&cluster.server, 0, &["3 of 3 reachable"]);

    assert!(check(Command::new("sh").args(["-c", "cat /dev/zero > ballast"]).current_dir(&disk.0), None).is_err());
    // The log's preallocated space accepts some writes.
    let value = "x".repeat(500_000);
    let object =
        format!("---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{generateName: c}}, data: {{k: {value}}}}}");
    cluster.servers[0].kubectl(|kubectl| {
        let is_refused = |_| check(&mut kubectl.command(&["create", "-f", "-"]), Some(&object)).is_err();
        assert!((0..400).any(is_refused));
    });
    let read_only = "the datastore of server second is read-only, because its disk is full";
    status_shows(&cluster.servers[0], 1, &[&format!("the disk of {} is full", disk.0.display()), read_only]);
    status_shows(&cluster.server, 1, &[read_only]);
    status_shows(&cluster.servers[1], 1, &["is read-only, because its disk is full"]);

    cluster.server.stop(Signal::SIGKILL);
    cluster.servers[0].stop(Signal::SIGKILL);
    status_shows(&cluster.servers[1], 1, &["0 of 2 servers ready", "Not checked:\n  servers: "]);
    check(Command::new("mount").args(["-o", "remount,ro"]).arg(&disk.0), None).expect("make the disk read-only");
    status_shows(&cluster.servers[0], 1, &["is on a read-only file system", "is not running"]);
}

/// Every planted secret starts with this text.
const PLANTED: &str = "Planted";
/// That text in base64, at each of the three offsets.
const PLANTED_BASE64: [&str; 3] = ["UGxhbnRlZ", "BsYW50ZW", "QbGFudGVk"];

const CONFIG_FILES: [(&str, &str); 5] = [
    ("config.yaml", "# PlantedComment\nmax-pods: 77\ns3-access-key: PlantedAccess\nagent-token: PlantedAgentToken\n"),
    ("config.yaml.d/s3.yaml", "s3-secret-key: PlantedSecretKey\ns3-endpoint: https://u:PlantedEndpoint@s3.test\n"),
    (
        "rk.env",
        "HTTPS_PROXY='http://ann:PlantedProxy@proxy.test:3128'\nRK_BACKUP_PASSWORD='PlantedBackup'\nMY_OWN=PlantedOwn\n",
    ),
    ("password", "PlantedFile\n"),
    (
        "registries.yaml",
        "mirrors: {a.test: {endpoint: ['https://u:PlantedMirror@mirror.test']}}\n\
         configs: {a.test: {auth: {username: u, password: PlantedRegistry}}, b.test: {auth: {auth: dTpQbGFudGVkUGFpcg==}}}\n",
    ),
];

const OBJECTS_WITH_SECRETS: &str = r#"
apiVersion: v1
kind: Secret
metadata: {name: db}
stringData: {password: PlantedSecret}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: db}
data: {password: PlantedConfigMap}
---
apiVersion: v1
kind: Pod
metadata: {name: db, annotations: {note: PlantedAnnotation}}
spec:
  nodeName: edge
  containers:
  - name: main
    image: rk.local/busybox:test
    command: [sh, -c, "echo $A $B; exec tail -f /dev/null", PlantedArgument]
    env: [{name: A, value: PlantedVariable}, {name: B, valueFrom: {secretKeyRef: {name: db, key: password}}}]
    readinessProbe: {exec: {command: [sh, -c, "echo $A $B; false"]}, periodSeconds: 1, timeoutSeconds: 30}
  - {name: broken, image: "rk.local/busybox:test", command: [PlantedCommand]}
  - name: expanded
    image: rk.local/busybox:test
    command: ["db --pin $(B)"]
    env: [{name: B, valueFrom: {secretKeyRef: {name: db, key: password}}}]
---
apiVersion: helm.cattle.io/v1
kind: HelmChart
metadata: {name: shop}
spec: {chart: shop, repo: "https://u:PlantedRepository@charts.test", set: {a: PlantedSet}, valuesContent: "b: PlantedValues"}
---
apiVersion: v1
kind: Event
metadata: {name: quoting}
involvedObject: {kind: Pod, namespace: default, name: db}
reason: Quoting
message: an operator quotes PlantedVariable, PlantedArgument, PlantedSet and PlantedValues
"#;

/// Creates a bundle, checks that it has none of the secrets, and returns a function that reads its files.
fn bundle(machine: &Machine, name: &str, secrets: &[String]) -> impl Fn(&str) -> String + use<> {
    let (archive, unpacked) = (machine.folder.join(format!("{name}.tar.gz")), machine.folder.join(name));
    let mut command = local(machine, &["support-bundle", "--config-dir"]);
    command.arg(machine.folder.join("etc")).arg("--output").arg(&archive);
    command.args(machine.process.is_none().then(|| format!("--log-file={}/rk.log", machine.folder.display())));
    check(&mut command, None).expect("create the bundle");
    assert!(check(&mut command, None).is_err(), "an existing file is not replaced");
    assert_eq!(archive.metadata().expect("it exists").permissions().mode() & 0o777, 0o600);
    fs::create_dir(&unpacked).expect("create a directory");
    check(Command::new("tar").args(["--strip-components=1", "-xzf"]).arg(&archive).current_dir(&unpacked), None)
        .expect("unpack it");
    for secret in secrets {
        let found = output(Command::new("grep").args(["-rF", "-e", secret]).arg(&unpacked), None).expect("run grep");
        assert_eq!(found.status.code(), Some(1), "{secret}: {}", String::from_utf8_lossy(&found.stdout));
    }
    move |pattern| {
        check(Command::new("sh").args(["-c", &format!("cat {pattern}")]).current_dir(&unpacked), None).expect("read it")
    }
}

fn write_file(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().expect("it has a parent")).expect("create the directory");
    fs::write(path, text).expect("write the file");
}

#[test]
fn support_bundle_has_the_diagnostics_and_no_secrets() {
    if !need::met("support_bundle_has_the_diagnostics_and_no_secrets", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&["--token=PlantedToken", "--s3-session-token", "PlantedSession"]);
    let etc = cluster.server.folder.join("etc");
    CONFIG_FILES.iter().for_each(|(name, text)| write_file(&etc.join(name), text));
    cluster.server.set_flag(&format!("--config={}/config.yaml", etc.display()));
    // When rk is stopped, its command line is unknown, so the bundle finds this file only in the default location.
    cluster.server.set_flag(&format!("--registries={}/registries.yaml", etc.display()));
    // rk logs no secrets, so the test puts some into the log.
    let leaked = "leaked PlantedProxy PlantedBackup PlantedOwn PlantedFile PlantedAccess PlantedSecretKey PlantedRegistry \
        PlantedPair PlantedMirror dTpQbGFudGVkUmVnaXN0cnk= PlantedToken PlantedAgentToken\n";
    write_file(&cluster.server.folder.join("rk.log"), leaked);
    cluster.server.start();
    cluster.api_answers();
    cluster.agent_with("edge", &[], Machine::lay_down_busybox);
    cluster.node_ready("server");
    cluster.node_ready("edge");
    cluster.kubectl(|kubectl| {
        until("the objects exist", START, || check(&mut kubectl.command(APPLY), Some(OBJECTS_WITH_SECRETS)));
        let quoted = |events: &str| events.contains("PlantedSecret") && events.contains("PlantedCommand");
        kubectl.until(START, &["get", "events"], quoted);
        let events = kubectl.until(START, &["get", "events"], |events| events.contains("db --pin $(B)"));
        assert!(!events.contains("--pin PlantedSecret"), "{events}");
    });
    let mut secrets: Vec<String> =
        PLANTED_BASE64.into_iter().chain([PLANTED, "PRIVATE KEY"]).map(str::to_owned).collect();
    for (machine, file) in
        [(&cluster.server, "server/tls/service-account.key"), (&cluster.agents[0], "agent/pki/client.key")]
    {
        let key = fs::read_to_string(machine.data_dir().join(file)).expect("read the key");
        secrets.push(key.lines().nth(2).expect("the key has lines").to_owned());
    }
    let has = |text: String, expected: &[&str]| {
        expected.iter().for_each(|part| assert!(text.contains(part), "{part}\n{text}"))
    };

    let read = bundle(&cluster.server, "online", &secrets);
    has(read("logs/*"), &["leaked [redacted] [redacted]", "server ready at"]);
    has(read("configuration.txt"), &["max-pods: 77", "--token=[redacted]", "@proxy.test:3128", "password: [redacted]"]);
    has(read("status.txt"), &["2 of 2 ready"]);
    has(read("check.txt"), &["cgroups"]);
    has(read("host.txt cluster/version.json"), &["role: server", "gitVersion"]);
    has(
        read("cluster/*.jsonl"),
        &["an operator quotes [redacted]", "kubeletVersion", "rk.local/busybox:test", "\"shop\""],
    );

    let read = bundle(&cluster.agents[0], "online", &secrets);
    has(
        read("logs/* containers.txt cluster/pods.jsonl"),
        &["joined the cluster as an agent", "default/db", "\"broken\""],
    );
    has(read("contents.txt"), &["this agent may not read them"]);

    cluster.audit_early();
    cluster.server.stop(Signal::SIGKILL);
    write_file(&etc.join("config.yaml.d/broken.yaml"), "token: [PlantedBroken\n");
    let read = bundle(&cluster.server, "offline", &secrets);
    has(read("contents.txt"), &["cluster objects and events: ", "broken.yaml: not a valid YAML mapping"]);
    has(read("status.txt logs/*"), &["the server on this machine is not running", "server ready at"]);
}
