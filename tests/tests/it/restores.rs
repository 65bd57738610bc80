//! `rk backup restore` on a wiped machine and into a running cluster, and the confirmation of destructive commands.

use nix::sys::signal::Signal;
use rk_tests::cluster::Machine;
use rk_tests::process::{check, output};
use rk_tests::{Cluster, need};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(120);
/// Fills a volume with files that differ in type, owner and mode.
const FILL: &str = "cd /data; mkdir sub; echo one >sub/file; ln sub/file hard; ln -s /etc/passwd link; mkfifo pipe; \
     busybox chown 70:71 sub/file; chmod 2750 sub";
const DESCRIBE: &str = "cd /data; ls; cat hard; stat -c '%N %F %a %u:%g %h' sub/file link pipe; stat -c %a sub";
const APPLY: [&str; 5] = ["apply", "--server-side", "-n=shop", "-f", "-"];
const SERVICE: &str = "
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {type: NodePort, clusterIP: 10.43.0.77, ports: [{port: 80, nodePort: 30077}]}
";

/// A StatefulSet with one volume. Its pod prefers `node`.
fn stateful_set(name: &str, node: &str) -> String {
    let term = format!("{{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [{node}]}}]}}");
    format!(
        "
apiVersion: apps/v1
kind: StatefulSet
metadata: {{name: {name}}}
spec:
  selector: {{matchLabels: {{app: {name}}}}}
  persistentVolumeClaimRetentionPolicy: {{whenDeleted: Delete}}
  template:
    metadata: {{labels: {{app: {name}}}}}
    spec:
      terminationGracePeriodSeconds: 0
      affinity:
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution: [{{weight: 100, preference: {term}}}]
      containers:
      - name: main
        image: rk.local/busybox:test
        command: [sh, -c, 'ls /data >/tmp/at-start; tail -f /dev/null']
        volumeMounts: [{{name: data, mountPath: /data}}]
  volumeClaimTemplates:
  - metadata: {{name: data}}
    spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 10Mi}}}}}}
"
    )
}

pub(crate) fn backup(server: &Machine, arguments: &[&str]) -> Command {
    let mut command = server.rk(&["backup"]);
    command.args(arguments).arg("--repository").arg(server.folder.join("repository"));
    command.arg("--data-dir").arg(server.data_dir()).arg("--config").arg(server.folder.join("etc/config.yaml"));
    command.env("KUBECONFIG", server.kubeconfig()).env("RK_BACKUP_PASSWORD", "correct horse");
    command
}

fn ok(mut command: Command) -> String {
    check(&mut command, None).expect("the command succeeds")
}

fn fails(mut command: Command) -> String {
    format!("{:#}", check(&mut command, None).expect_err("the command fails"))
}

/// Runs a command on a terminal and types `answer`. Returns whether it succeeded, and its standard error.
fn on_terminal(mut command: Command, answer: &str) -> (bool, String) {
    let terminal = nix::pty::openpty(None, None).expect("open a terminal");
    let mut keyboard = File::from(terminal.master);
    writeln!(keyboard, "{answer}").expect("type the answer");
    let output = command.stdin(terminal.slave).output().expect("run the command");
    (output.status.success(), String::from_utf8_lossy(&output.stderr).into_owned())
}

fn declined(command: Command) -> String {
    let (succeeded, text) = on_terminal(command, "n");
    assert!(!succeeded && text.contains("Continue? [y/N]") && text.contains("cancelled"), "{text}");
    text
}

/// Runs a script in a pod of the namespace `shop`, as soon as the pod runs.
fn exec(cluster: &Cluster, pod: &str, script: &str) -> String {
    cluster.kubectl(|kubectl| {
        kubectl.until(TIMEOUT, &["exec", "-n=shop", pod, "--", "test", "-e", "/tmp/at-start"], |_| true);
        kubectl.ok(&["exec", "-n=shop", pod, "--", "sh", "-c", script])
    })
}

/// Checks that the pod has the files, and that it had them when it started.
fn assert_restored(cluster: &Cluster, pod: &str, expected: &str) {
    assert_eq!(exec(cluster, pod, DESCRIBE), expected, "{pod}");
    assert_eq!(exec(cluster, pod, "cat /tmp/at-start"), "hard\nlink\npipe\nsub\n", "{pod}");
}

fn get(cluster: &Cluster, object: &str, path: &str) -> String {
    cluster.kubectl(|kubectl| kubectl.ok(&["get", "-n=shop", object, &format!("-o=jsonpath={{{path}}}")]))
}

/// Flips a bit in every data file of a repository. A second call repairs it.
fn toggle_damage(repository: &Path) {
    for dir in fs::read_dir(repository.join("data")).expect("list the repository").flatten() {
        for file in fs::read_dir(dir.path()).expect("list the repository").flatten() {
            let mut bytes = fs::read(file.path()).expect("read a pack file");
            bytes[20] ^= 1;
            fs::write(file.path(), bytes).expect("write a pack file");
        }
    }
}

/// Returns a cluster with one volume on the server and one on an agent, its backup, and the description of both volumes.
fn backed_up_cluster() -> (Cluster, String) {
    let mut cluster = Cluster::prepare(&[]).with_busybox();
    let etc = cluster.server.folder.join("etc");
    fs::create_dir_all(etc.join("config.yaml.d")).expect("create the configuration directory");
    fs::write(etc.join("config.yaml"), "").expect("write the configuration");
    cluster.server.set_flag(&format!("--config={}", etc.join("config.yaml").display()));
    cluster.server.start();
    cluster.node_ready("server");
    cluster.agent_with("edge", &[], Machine::lay_down_busybox);
    cluster.node_ready("edge");
    // The server has started without this file, so its address need not exist.
    fs::write(etc.join("config.yaml.d/site.yaml"), "node-ip: 192.0.2.1\nmax-pods: 50\n").expect("write a drop-in");
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["create", "namespace", "shop"]);
        kubectl.ok(&["create", "-n=shop", "secret", "generic", "login", "--from-literal=password=abc"]);
        kubectl.ok(&["create", "-n=shop", "rolebinding", "tenant", "--clusterrole=edit", "--user=tenant"]);
        let create = ["create", "-n=shop", "--as=tenant", "service", "loadbalancer", "ssh", "--tcp=22"];
        kubectl.until(rk_tests::cluster::START, &create, |_| true);
        let manifests = [stateful_set("db", "server"), stateful_set("cache", "edge"), SERVICE.to_owned()];
        kubectl.ok_with(&APPLY, &manifests.join("---"));
    });
    exec(&cluster, "cache-0", FILL);
    let files = exec(&cluster, "db-0", &format!("{FILL}; {DESCRIBE}"));
    assert_eq!(get(&cluster, "pods", ".items[*].spec.nodeName"), "edge server");
    ok(backup(&cluster.server, &["create"]));
    (cluster, files)
}

/// A failing hook in one pod makes the backup partial, which must affect only that pod's volume.
fn latest_is_per_volume(cluster: &Cluster) {
    let run = |arguments: &[&str]| backup(&cluster.server, arguments);
    exec(cluster, "db-0", "touch /data/second");
    cluster.kubectl(|kubectl| kubectl.ok(&["annotate", "-n=shop", "pod/cache-0", "backup.rk.io/pre-hook=false"]));
    let partial = rk_tests::until("the node runs the hook", TIMEOUT, || match check(&mut run(&["create"]), None) {
        Ok(output) => Err(output),
        Err(error) => Ok(format!("{error:#}")),
    });
    assert!(partial.contains("is partial"), "{partial}");
    let summary = ok(run(&["show", "latest"]));
    let line = summary.lines().find(|line| line.starts_with("shop/data-cache-0")).expect("a line for each volume");
    assert!(line.contains("last saved in backup"), "{summary}");
    assert!(ok(run(&["show", "latest", "--volume=shop/data-db-0"])).contains(" /second\n"));
    let objects = ok(run(&["show", "latest", "--namespace=shop"]));
    assert!(objects.contains("login") && !objects.contains("YWJj"), "{objects}");

    // The live volume and its pod stay as they are.
    exec(cluster, "db-0", "rm /data/second; touch /tmp/same-pod");
    let into = ["restore", "latest", "--volume=shop/data-db-0", "--into=copy"];
    ok(run(&into));
    let volume = format!("pv/{}", get(cluster, "pvc/copy", ".spec.volumeName"));
    assert!(Path::new(&get(cluster, &volume, ".spec.local.path")).join("second").exists());
    exec(cluster, "db-0", "test -e /tmp/same-pod -a ! -e /data/second");
    assert!(fails(run(&into)).contains("PVC shop/copy already exists"));
    cluster.kubectl(|kubectl| kubectl.ok(&["delete", "-n=shop", "pvc/copy"]));

    // From now on, the volume of `cache-0` comes from an older backup than everything else.
    fails(run(&["create"]));
}

/// The node leaves the directory of a static volume in place, because it may be a mount point.
fn restore_into_a_static_volume(cluster: &Cluster, files: &str) {
    let disk = cluster.server.folder.join("disk");
    fs::create_dir_all(disk.join("stale")).expect("create the directory");
    let inode = fs::metadata(&disk).expect("read the directory").ino();
    let manifests = format!(
        "
apiVersion: v1
kind: PersistentVolume
metadata: {{name: disk}}
spec:
  capacity: {{storage: 10Mi}}
  accessModes: [ReadWriteOnce]
  storageClassName: manual
  local: {{path: {}}}
  nodeAffinity:
    required: {{nodeSelectorTerms: [{{matchExpressions: [{{key: kubernetes.io/hostname, operator: In, values: [server]}}]}}]}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {{name: data-db-0}}
spec: {{accessModes: [ReadWriteOnce], storageClassName: manual, resources: {{requests: {{storage: 10Mi}}}}}}
---{}",
        disk.display(),
        stateful_set("db", "server")
    );
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["delete", "-n=shop", "statefulset/db", "pvc/data-db-0", "--ignore-not-found"]);
        kubectl.ok_with(&APPLY, &manifests);
    });
    assert_eq!(exec(cluster, "db-0", "ls /data"), "stale\n");
    let inner = serde_json::json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "inner"},
        "spec": {"capacity": {"storage": "1Mi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": disk.join("stale")}}});
    cluster.kubectl(|kubectl| kubectl.ok_with(&["create", "-f", "-"], &inner.to_string()));
    let error = fails(backup(&cluster.server, &["restore", "latest", "--volume=shop/data-db-0"]));
    assert!(error.contains("is in use by volume inner") && disk.join("stale").exists(), "{error}");
    cluster.kubectl(|kubectl| kubectl.ok(&["delete", "pv/inner"]));
    ok(backup(&cluster.server, &["restore", "latest", "--volume=shop/data-db-0"]));
    assert_restored(cluster, "db-0", files);
    assert_eq!(fs::metadata(&disk).expect("read the directory").ino(), inode);
    assert_eq!(get(cluster, "pv/disk", ".metadata.labels"), "");
}

fn restore_a_volume_and_a_deleted_namespace(cluster: &Cluster, files: &str) {
    let restore = |flags: &[&str]| backup(&cluster.server, &[&["restore", "latest"], flags].concat());
    let error = fails(restore(&["--volume=shop/data"]));
    assert!(error.contains("Its volumes: shop/data-cache-0, shop/data-db-0"), "{error}");
    exec(cluster, "db-0", "echo changed >/data/hard; touch /data/new");
    let warning = declined(restore(&["--volume=shop/data-db-0"]));
    assert!(warning.contains("shop/data-db-0 on node server, used by shop/db-0"), "{warning}");
    assert_eq!(exec(cluster, "db-0", "cat /data/hard"), "changed\n");
    ok(restore(&["--volume=shop/data-db-0"]));
    assert_restored(cluster, "db-0", files);

    cluster.kubectl(|kubectl| {
        kubectl.ok(&["delete", "namespace", "shop"]);
        kubectl.ok(&["create", "service", "nodeport", "other", "--tcp=80", "--node-port=30077"]);
    });
    let report = ok(restore(&["--namespace=shop"]));
    assert!(report.contains("Service shop/db got another address or port"), "{report}");
    assert!(report.contains("volume shop/data-cache-0 is missing from backup"), "{report}");
    assert_eq!(get(cluster, "service/ssh", ".metadata.annotations"), r#"{"rk.io/allowed-ports":""}"#);
    assert_eq!(get(cluster, "service/db", ".spec.clusterIP"), "10.43.0.77");
    assert_eq!(get(cluster, "secret/login", ".data.password"), "YWJj");
    assert_restored(cluster, "db-0", files);
    assert_restored(cluster, "cache-0", files);
    // The original field manager can still change its fields, as `helm upgrade` does.
    let changed = stateful_set("db", "edge");
    cluster.kubectl(|kubectl| kubectl.ok_with(&[&APPLY[..], &["--dry-run=server"]].concat(), &changed));
}

fn restore_over_a_fresh_install(cluster: &mut Cluster, files: &str) {
    let token_file = cluster.server.data_dir().join("server/token");
    let token = fs::read_to_string(&token_file).expect("read the token");
    let drop_in = cluster.server.folder.join("etc/config.yaml.d/site.yaml");
    cluster.agents[0].wipe();
    cluster.server.wipe();
    fs::remove_file(&drop_in).expect("delete the drop-in");
    cluster.server.lay_down_busybox();
    cluster.server.set_flag("--node-name=fresh");
    let password = cluster.server.folder.join("password");
    fs::write(&password, "unused").expect("write the password");
    cluster.server.set_flag("--backup-schedule=24h");
    cluster.server.set_flag(&format!("--backup-repository={}", cluster.server.folder.join("scheduled").display()));
    cluster.server.set_flag(&format!("--backup-password-file={}", password.display()));
    cluster.server.start();
    cluster.node_ready("fresh");

    let restore = |flags: &[&str]| backup(&cluster.server, &[&["restore", "latest"], flags].concat());
    let repository = cluster.server.folder.join("repository");
    toggle_damage(&repository);
    fails(restore(&[]));
    toggle_damage(&repository);
    let warning = declined(restore(&[]));
    assert!(warning.contains("this machine becomes node server"), "{warning}");
    assert!(!cluster.server.data_dir().join("restore").exists());
    assert_eq!(get(cluster, "nodes", ".items[*].metadata.name"), "fresh");

    let report = ok(restore(&["--disable-schedules"]));
    assert!(report.contains("latest --volumes-of edge"), "{report}");
    assert_eq!(fs::read_to_string(&token_file).expect("read the token"), token);
    assert_eq!(fs::read_to_string(&drop_in).expect("read the drop-in"), "# node-ip: 192.0.2.1\nmax-pods: 50\n");
    assert_eq!(get(cluster, "secret/login", ".data.password"), "YWJj");
    assert_restored(cluster, "db-0", files);

    cluster.kubectl(|kubectl| kubectl.ok(&["delete", "node", "edge"]));
    let error = fails(restore(&["--volumes-of=edge"]));
    assert!(error.contains("node edge is missing") && error.contains("--node"), "{error}");
    ok(restore(&["--volumes-of=edge", "--node=server"]));
    assert_restored(cluster, "cache-0", files);
    exec(cluster, "cache-0", "echo newer >/data/newer");
    let report = ok(restore(&["--volumes-of=edge", "--node=server"]));
    assert!(report.contains("skipping volume shop/data-cache-0: it is now on node server"), "{report}");
    assert_eq!(exec(cluster, "cache-0", "cat /data/newer"), "newer\n");
    // A server with a schedule publishes it at startup.
    let schedule = ["get", "-n=kube-system", "configmap", "-o=jsonpath={.items[*].data.schedule}"];
    assert_eq!(cluster.kubectl(|kubectl| kubectl.ok(&schedule)), "");
}

#[test]
fn applications_come_back_with_their_data() {
    if !need::met("applications_come_back_with_their_data", need::CLUSTER) {
        return;
    }
    let (mut cluster, files) = backed_up_cluster();
    latest_is_per_volume(&cluster);
    restore_a_volume_and_a_deleted_namespace(&cluster, &files);
    restore_into_a_static_volume(&cluster, &files);
    restore_over_a_fresh_install(&mut cluster, &files);
    if !rk_tests::is_long_form() {
        return;
    }
    // A rollback of the running cluster keeps the data that it replaces.
    exec(&cluster, "db-0", "echo changed >/data/hard");
    let report = ok(backup(&cluster.server, &["restore", "latest"]));
    assert_restored(&cluster, "db-0", &files);
    let previous = report.split("is kept in ").nth(1).and_then(|rest| rest.split(':').next()).expect("a directory");
    let volume = get(&cluster, "pvc/data-db-0", ".spec.volumeName");
    assert_eq!(fs::read_to_string(Path::new(previous).join(volume).join("hard")).expect("read"), "changed\n");

    assert!(!cluster.server.data_dir().join("server/schedules-disabled").exists());

    // Before the install, nothing runs.
    cluster.server.wipe();
    ok(backup(&cluster.server, &["restore", "latest"]));
    cluster.server.lay_down_busybox();
    cluster.server.start();
    assert_restored(&cluster, "db-0", &files);
}

/// The warning probes the servers in `cluster.json`. The third server joins through the first, and leaves again.
fn a_server_records_one_that_joins_elsewhere(cluster: &mut Cluster) {
    let third = format!("{}:6443", cluster.join_server("third", &["--disable-agent"]).host.address);
    let file = cluster.named("second").data_dir().join("server/cluster.json");
    let wait = |is_listed: bool| {
        rk_tests::until("the second server saves the members", TIMEOUT, || {
            let text = fs::read_to_string(&file).expect("read cluster.json");
            if text.contains(&third) == is_listed { Ok(()) } else { Err(text) }
        });
    };
    wait(true);
    rk_tests::members::all_well(&cluster.server, 3);
    ok(cluster.server.member(&["remove", "third"]));
    wait(false);
}

#[test]
fn destructive_commands_ask_on_a_terminal_and_name_running_servers() {
    if !need::met("destructive_commands_ask_on_a_terminal_and_name_running_servers", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::start(&["--disable-agent"]);
    let other = cluster.join_server("second", &["--disable-agent"]).host.address.clone();
    rk_tests::members::all_well(&cluster.server, 2);
    let saved = ok(cluster.server.snapshot(&["save"]));
    let path = Path::new(saved.split(':').next().expect("a path"));
    let name = path.file_name().and_then(|name| name.to_str()).expect("a name");
    let server = &cluster.server;
    let admin = |arguments: &[&str]| {
        let mut command = server.rk(arguments);
        command.env("KUBECONFIG", server.kubeconfig()).env("RK_DATA_DIR", server.data_dir());
        command
    };
    let commands = [
        (server.snapshot(&["delete", name]), name),
        (server.snapshot(&["prune", "--keep=0"]), name),
        (server.member(&["remove", "second"]), "server second"),
        (admin(&["node", "exclude", "edge"]), "node edge"),
        (admin(&["volume", "rm", "edge", "/missing/volume"]), "/missing/volume"),
        (admin(&["token", "rotate"]), "existing snapshot"),
        (admin(&["certificate", "rotate-ca", "--finish"]), "old CA"),
        (server.kill_all(), "all containers"),
    ];
    for (command, loss) in commands {
        let warning = declined(command);
        assert!(warning.contains(loss), "{warning}");
    }
    rk_tests::members::all_well(server, 2);
    a_server_records_one_that_joins_elsewhere(&mut cluster);

    cluster.server.stop(Signal::SIGTERM);
    let running = format!("OTHER SERVERS ARE RUNNING: {other}:6443");
    let mut recover = cluster.server.rk(&["member", "recover", "--data-dir"]);
    recover.arg(cluster.server.data_dir());
    for command in [recover, cluster.server.snapshot(&["restore", name])] {
        let warning = declined(command);
        assert!(warning.contains(&running), "{warning}");
    }
    let previous = cluster.server.data_dir().join("server/db/before-restore-1");
    assert!(!previous.exists());

    cluster.named("second").stop(Signal::SIGKILL);
    let script = output(&mut cluster.server.snapshot(&["restore", name]), None).expect("run the command");
    let warning = String::from_utf8_lossy(&script.stderr);
    assert!(script.status.success() && warning.contains("do not respond") && previous.exists(), "{warning}");
    assert!(on_terminal(cluster.server.snapshot(&["restore", name]), "y").0);
    assert!(on_terminal(cluster.server.snapshot(&["delete", name, "--yes"]), "n").0 && !path.exists());
}
