//! `rk backup create`, `list`, `verify`, `prune` and `delete` on a directory, checked with the real restic, and
//! scheduled backups.
#![expect(clippy::panic, reason = "a test that cannot go on fails")]

use nix::sys::signal::Signal;
use rk_tests::cluster::Server;
use rk_tests::need::{self, Need};
use rk_tests::process::{Background, check, output};
use rk_tests::{Cluster, until};
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(180);
const NEEDS: &[Need] = &[Need::Program("restic"), Need::Program("unshare")];
const STATUS: [&str; 5] = ["get", "-n", "kube-system", "configmap/rk-backup-status", "-o=jsonpath={.data}"];
const METRICS: [&str; 2] = ["get", "--raw=/metrics/state"];

/// Fills a volume with files of several types. `outside` points to a file of the host.
const FILL: &str = "cd /data; mkdir -p dir/empty; head -c 700000 /dev/urandom > dir/random; : > empty; \
                    echo text > 'a \\ b'; ln dir/random hard; ln -s /etc/hostname outside; mkfifo fifo; \
                    chown 7:8 empty; chmod 4750 empty";
/// Describes all files below the working directory.
const DESCRIBE: &str = "find . -printf '%p %y %m %U:%G %T@ %l\\n' | sort; \
                        find . -type f -printf '%p %n\\n' -exec cksum {} + | sort";

fn ok(command: &mut Command) -> String {
    check(command, None).unwrap_or_else(|error| panic!("{error:#}"))
}

/// Runs a command that must fail with `expected` in its standard error.
fn fails(command: &mut Command, expected: &str) {
    let ended = output(command, None).expect("run the command");
    let error = String::from_utf8_lossy(&ended.stderr);
    assert!(!ended.status.success() && error.contains(expected), "{command:?}: {}: {error}", ended.status);
}

/// A repository, and the server that uses it.
struct Repository<'a> {
    server: &'a Server,
    path: PathBuf,
    password_file: PathBuf,
}

impl<'a> Repository<'a> {
    fn new(server: &'a Server) -> Self {
        let password_file = server.folder.join("password");
        if !password_file.exists() {
            fs::write(&password_file, "\u{feff}correct horse\r\n").expect("write the password");
        }
        Self { server, path: server.folder.join("repository"), password_file }
    }

    fn configure(&self, mut command: Command) -> Command {
        command.env("RK_BACKUP_REPOSITORY", &self.path).env("RK_BACKUP_PASSWORD_FILE", &self.password_file);
        command.env("RK_DATA_DIR", self.server.data_dir()).env("KUBECONFIG", self.server.kubeconfig());
        command
    }

    fn rk(&self, arguments: &[&str]) -> Command {
        self.configure(self.server.rk(&[&["backup"], arguments].concat()))
    }

    fn restic(&self, arguments: &[&str]) -> Command {
        let mut command = self.server.host.command("restic");
        command.arg("--no-cache").args(arguments);
        command.env("RESTIC_REPOSITORY", &self.path).env("RESTIC_PASSWORD_FILE", &self.password_file);
        command
    }

    fn json(mut command: Command) -> Vec<Value> {
        serde_json::from_str(&ok(&mut command)).expect("a JSON array")
    }

    fn wait_for_lock(&self) {
        until("the repository is locked", TIMEOUT, || files(&self.path.join("locks")).pop().ok_or("no lock"));
    }
}

/// The complete files below a directory of a repository.
fn files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).into_iter().flatten().map(|entry| entry.expect("read a directory").path());
    let paths = paths.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] });
    paths.filter(|path| path.file_name().is_some_and(|name| name.len() == 64)).collect()
}

/// Starts a pod with a new volume on a node, and returns the name and directory of the volume.
fn start_pod(cluster: &Cluster, node: &str) -> (String, PathBuf) {
    let manifest = format!(
        "{{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {{name: {node}}},
  spec: {{accessModes: [ReadWriteOnce], resources: {{requests: {{storage: 50Mi}}}}}}}}
---
{{apiVersion: v1, kind: Pod, metadata: {{name: {node}}}, spec: {{nodeSelector: {{kubernetes.io/hostname: {node}}},
  containers: [{{name: main, image: '{}', command: [tail, -f, /dev/null], volumeMounts: [{{name: data, mountPath: /data}}]}}],
  volumes: [{{name: data, persistentVolumeClaim: {{claimName: {node}}}}}]}}}}",
        rk_tests::image::NAME
    );
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-f", "-"], &format!("---\n{manifest}"));
        kubectl.ok(&["wait", "--for=condition=Ready", &format!("pod/{node}"), "--timeout=180s"]);
        kubectl.ok(&["exec", node, "--", "sh", "-ec", FILL]);
        let volume = kubectl.ok(&["get", "pvc", node, "-o=jsonpath={.spec.volumeName}"]);
        let path = kubectl.ok(&["get", "pv", &volume, "-o=jsonpath={.spec.hostPath.path}{.spec.local.path}"]);
        (volume, path.into())
    })
}

fn restic_restores_everything(repository: &Repository<'_>, volume: &str, directory: &Path) {
    let target = repository.server.folder.join("restored");
    for path in [format!("/volumes/{volume}"), "/cluster".to_owned()] {
        ok(repository.restic(&["restore", "latest", "--path", &path, "--target"]).arg(&target));
    }
    let describe = |path: &Path| ok(Command::new("sh").args(["-c", DESCRIBE]).current_dir(path));
    assert_eq!(describe(&target.join("volumes").join(volume)), describe(directory));
    let read = |path: PathBuf| fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path:?}: {error}"));
    assert_eq!(read(target.join("cluster/token")), read(repository.server.data_dir().join("server/token")));
    assert!(read(target.join("cluster/namespaces/default.jsonl")).contains(r#""kind":"PersistentVolumeClaim""#));
    assert!(target.join("cluster/datastore.snapshot").is_file());
}

/// A static `local` volume is saved through a symbolic link and without a pod. Other volumes are named as not saved.
fn static_volumes_are_saved_or_named(cluster: &Cluster) {
    let server = &cluster.server;
    let repository = Repository { path: server.folder.join("second-repository"), ..Repository::new(server) };
    let (disk, link) = (server.folder.join("disk"), server.folder.join("link"));
    fs::create_dir(&disk).expect("create the disk");
    fs::write(disk.join("file"), "static data").expect("write to the disk");
    std::os::unix::fs::symlink(&disk, &link).expect("create a link");
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": ["edge"]}]});
    let volumes = [("saved", "local", &link), ("lost", "local", &disk.join("absent")), ("other", "hostPath", &disk)];
    for (name, source, path) in volumes {
        let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name},
            "spec": {"capacity": {"storage": "1Mi"}, "accessModes": ["ReadWriteOnce"], source: {"path": path},
                "claimRef": {"namespace": "shop", "name": name},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}});
        cluster.kubectl(|kubectl| kubectl.ok_with(&["create", "-f", "-"], &volume.to_string()));
    }
    fails(&mut repository.rk(&["create"]), "1 of 4 volumes are missing. lost on node edge");
    let dump = ["dump", "--path=/volumes/saved", "latest", "/volumes/saved/file"];
    assert_eq!(ok(&mut repository.restic(&dump)), "static data");

    until("rk status names each volume", TIMEOUT, || {
        let status = output(&mut repository.configure(server.rk(&["status", "-o=json"])), None).expect("run rk status");
        let status = String::from_utf8_lossy(&status.stdout).into_owned();
        let expected = [
            "shop/saved (saved): last good backup",
            "volume shop/lost (lost) was not saved (no backup)",
            "shop/other (other): not saved, because it is a hostPath volume",
        ];
        expected.iter().all(|text| status.contains(text)).then_some(()).ok_or(status)
    });
    let metrics = cluster.kubectl(|kubectl| kubectl.ok(&METRICS));
    let value = |metric: &str, name: &str| {
        let labels = format!(r#"{{namespace="shop",persistentvolumeclaim="{name}",persistentvolume="{name}"}} "#);
        let series = format!("rk_backup_volume_{metric}{labels}");
        metrics.lines().find_map(|line| line.strip_prefix(&series)?.parse::<u64>().ok())
    };
    let times = ["saved", "lost", "other"].map(|name| value("last_success_timestamp_seconds", name));
    assert!(matches!(times, [Some(1..), Some(0), None]), "{metrics}");
    assert_eq!([value("failed", "saved"), value("failed", "lost"), value("unsupported", "other")], [0, 1, 1].map(Some));
    cluster.kubectl(|kubectl| kubectl.ok(&["delete", "pv", "saved", "lost", "other"]));
}

/// rk and restic respect each other's locks, and the lock of a killed backup does not block the next one.
fn locks_exclude_pruning(cluster: &Cluster, repository: &Repository<'_>) {
    let mut restic = repository.restic(&["backup", "--quiet", "--stdin"]);
    let mut restic = restic.stdin(Stdio::piped()).spawn().expect("start restic");
    repository.wait_for_lock();
    fails(&mut repository.rk(&["prune", "--retry-lock=0s"]), "is locked by process");
    let input = restic.stdin.as_mut().expect("a pipe");
    std::io::Write::write_all(input, b"data of another program").expect("write to restic");
    assert!(restic.wait().expect("wait for restic").success());

    // The backup cannot end while the agent is stopped.
    let agent = cluster.agents[0].process.as_ref().expect("the agent runs");
    agent.signal(Signal::SIGSTOP);
    let mut backup = Background::start(repository.rk(&["create"]), &cluster.server.folder.join("backup.log"));
    repository.wait_for_lock();
    backup.signal(Signal::SIGSTOP);
    agent.signal(Signal::SIGCONT);
    fails(&mut repository.restic(&["prune"]), "already locked");
    fails(&mut repository.rk(&["create"]), "another backup is running");
    backup.end(Signal::SIGKILL);
}

#[test]
fn backups_are_readable_by_restic_and_survive_failures() {
    if !need::met("backups_are_readable_by_restic_and_survive_failures", &[need::CLUSTER, NEEDS].concat()) {
        return;
    }
    let mut cluster = Cluster::ready();
    cluster.agent_with("edge", &[], Server::lay_down_busybox);
    let (volume, directory) = start_pod(&cluster, "server");
    start_pod(&cluster, "edge");
    let repository = Repository::new(&cluster.server);
    fails(&mut repository.rk(&["list"]), "there is no repository");
    let first = ok(&mut repository.rk(&["create"]));
    assert!(first.contains("is complete. Volumes: 2."), "{first}");
    restic_restores_everything(&repository, &volume, &directory);
    let mut wrong = repository.rk(&["create"]);
    fails(wrong.env_remove("RK_BACKUP_PASSWORD_FILE").env("RK_BACKUP_PASSWORD", "horse"), "wrong password");
    locks_exclude_pruning(&cluster, &repository);
    static_volumes_are_saved_or_named(&cluster);

    let second = ok(&mut repository.rk(&["create"]));
    assert_eq!(second.matches(", 0 B added").count(), 2, "{second}");
    let status = cluster.kubectl(|kubectl| kubectl.ok(&STATUS));
    assert!(status.contains("lastSuccessID") && !status.contains("lastFailure"), "{status}");

    cluster.agents[0].stop(Signal::SIGKILL);
    let repository = Repository::new(&cluster.server);
    fails(&mut repository.rk(&["create"]), "is partial: 1 of 2 volumes are missing");
    assert!(cluster.kubectl(|kubectl| kubectl.ok(&STATUS)).contains("is partial"));
    assert!(ok(&mut repository.rk(&["prune", "--keep=1"])).contains("Backups deleted: 1."));
    let backups = Repository::json(repository.rk(&["list", "-o=json"]));
    assert_eq!(backups.iter().map(|backup| &backup["partial"]).collect::<Vec<_>>(), [true, false]);
    ok(&mut repository.rk(&["delete", backups[0]["id"].as_str().expect("an ID")]));
    // The complete backup with its two volumes, and the snapshot of the other program.
    assert_eq!(Repository::json(repository.restic(&["snapshots", "--json"])).len(), 4);
    ok(&mut repository.restic(&["check", "--read-data"]));
    assert!(ok(&mut repository.rk(&["verify"])).contains("No errors found"));

    let packs = files(&repository.path.join("data"));
    let largest = packs.iter().max_by_key(|path| path.metadata().expect("a file").len()).expect("a data file");
    let mut content = fs::read(largest).expect("read a data file");
    content[100] ^= 1;
    fs::write(largest, content).expect("damage the file");
    fails(&mut repository.rk(&["verify", "latest"]), "is damaged");
}

/// Fills a small repository, and then verifies and deletes its backup.
const FILL_REPOSITORY: &str = r#"
    mkdir "$RK_BACKUP_REPOSITORY"; mount -t tmpfs -o size=40m tmpfs "$RK_BACKUP_REPOSITORY"
    "$0" backup create
    head -c 9000000 /dev/zero > "$RK_BACKUP_REPOSITORY/filler"
    if "$0" backup create 2>&1; then exit 1; fi
    "$0" backup verify
    "$0" backup delete "$("$0" backup list | sed -n '2s/ .*//p')""#;

#[test]
fn scheduled_backups_apply_retention_and_report_failures() {
    if !need::met("scheduled_backups_apply_retention_and_report_failures", &[need::CLUSTER, NEEDS].concat()) {
        return;
    }
    let mut cluster = Cluster::prepare(&["--disable-agent", "--backup-schedule=2s", "--backup-retention=1"]);
    assert!(cluster.server.refused().contains("--backup-schedule needs --backup-repository"));
    let Repository { path, password_file, .. } = Repository::new(&cluster.server);
    cluster.server.set_flag(&format!("--backup-repository={}", path.display()));
    cluster.server.set_flag(&format!("--backup-password-file={}", password_file.display()));
    cluster.server.start();
    cluster.api_answers();
    until("two backups are complete", TIMEOUT, || {
        let log = cluster.server.log();
        (log.matches("scheduled backup complete").count() >= 2).then_some(()).ok_or(log)
    });
    // A third backup may have been added, but not pruned yet.
    assert!((1..=2).contains(&files(&path.join("snapshots")).len()));
    let status = cluster.kubectl(|kubectl| kubectl.ok(&STATUS));
    assert!(["lastSuccessID", "nextDueTime", r#""schedule":"2s""#].iter().all(|key| status.contains(key)), "{status}");
    let metrics = cluster.kubectl(|kubectl| kubectl.ok(&METRICS));
    assert!(metrics.contains("\nrk_backup_verification_last_success_timestamp_seconds{"), "{metrics}");

    // A repository that disappears, like an unmounted disk, is not created again.
    cluster.server.stop(Signal::SIGTERM);
    fs::rename(&path, path.with_extension("unmounted")).expect("move the repository");
    cluster.server.start();
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &STATUS, |status| status.contains("there is no repository")));
    // A backup to another repository changes neither that nor the reported failure.
    let other = Repository { path: path.with_extension("usb"), ..Repository::new(&cluster.server) };
    until("a manual backup runs between the scheduled ones", TIMEOUT, || check(&mut other.rk(&["create"]), None));
    let failures = || cluster.server.log().matches("there is no repository").count();
    let before = failures();
    until("the schedule tries again", TIMEOUT, || (failures() >= before + 2).then_some(()).ok_or("no new failure"));
    assert!(!path.exists() && cluster.kubectl(|kubectl| kubectl.ok(&STATUS)).contains("lastFailureMessage"));
    cluster.server.stop(Signal::SIGTERM);
    cluster.server.drop_flags("--backup-schedule");
    cluster.server.start();
    cluster.kubectl(|kubectl| kubectl.until(TIMEOUT, &STATUS, |status| !status.contains("nextDueTime")));

    let mut script = Repository::new(&cluster.server).configure(cluster.server.host.command("unshare"));
    let printed = ok(script.args(["--mount", "sh", "-ec", FILL_REPOSITORY]).arg(rk_tests::rk()));
    for expected in ["is full", "No errors found. Backups checked: 1.", "Backups deleted: 1."] {
        assert!(printed.contains(expected), "{printed}");
    }
}
