//! This version must open all data of the released version. `released/format-3.tar.gz` holds the data directory and
//! container records of commit 7da05f0 after `kill -9`. `released/objects.yaml` was applied, two of its pods ran, one
//! object was created that is nested too deeply to decode, and a snapshot was saved.

use rk_tests::process::check;
use rk_tests::{Cluster, need};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);
/// The original directory and the node's cgroup.
const WAS_AT: (&str, &str) = ("/tmp/rk-released/server", "/rk-test-released-server");

fn released(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/released").join(name)
}

/// Every JSON file below `folder`.
fn records(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).expect("read a folder of records").flatten().map(|entry| entry.path());
    let (folders, files): (Vec<_>, Vec<_>) = entries.filter(|path| !path.is_symlink()).partition(|path| path.is_dir());
    let below = folders.iter().flat_map(|folder| records(folder));
    files.into_iter().filter(|path| path.extension().is_some_and(|end| end == "json")).chain(below).collect()
}

/// A stopped server with the released version's directories.
fn left_behind() -> Cluster {
    let cluster = Cluster::prepare(&[]);
    let folder = &cluster.server.folder;
    check(Command::new("tar").arg("-xzf").arg(released("format-3.tar.gz")).arg("-C").arg(folder), None)
        .expect("unpack the folders");
    let name =
        |path: Option<&Path>| path.and_then(Path::file_name).expect("it has a name").to_string_lossy().into_owned();
    let cgroup = format!("/rk-test-{}-{}", name(folder.parent()), name(Some(folder)));
    for record in records(&folder.join("run")) {
        let text = fs::read_to_string(&record).expect("read a record");
        let text = text.replace(WAS_AT.0, &folder.display().to_string()).replace(WAS_AT.1, &cgroup);
        fs::write(&record, text).expect("write a record");
    }
    cluster
}

#[test]
fn opens_all_data_of_the_released_version() {
    if !need::met("opens_all_data_of_the_released_version", need::CLUSTER) {
        return;
    }
    let mut cluster = left_behind();
    let token = fs::read_to_string(cluster.server.data_dir().join("server/node-token")).expect("read the token");
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    let uids = ["ca2c35bb-96f4-4681-9763-de09d1a8129d", "d22e002f-5388-4892-a0e9-904db121e427"];
    cluster.kubectl(|kubectl| {
        let objects = released("objects.yaml").display().to_string();
        let there = kubectl.ok(&["get", "-o", "name", "-f", &objects]);
        assert_eq!(there.lines().count(), 36, "{there}");
        let unchanged = kubectl.ok(&["diff", "-f", &objects]);
        assert_eq!(unchanged, "");
        let get = |arguments: &[&str]| kubectl.ok(&[&["get", "-n", "shop"], arguments].concat());
        assert_eq!(get(&["secret", "login", "-o", "jsonpath={.data.password}"]), "Y29ycmVjdCBob3JzZQ==");
        // The Secret was stored in plaintext and is now encrypted.
        rk_tests::until("all secrets are encrypted", SOON, || {
            let mut status = cluster.server.rk(&["secrets-encrypt", "status"]);
            let status = check(status.env("KUBECONFIG", cluster.server.kubeconfig()), None);
            let status = status.map_err(|error| format!("{error:#}"))?;
            let done = status.contains("Enabled") && status.contains("reencrypt_finished");
            if done { Ok(()) } else { Err(status) }
        });
        assert_eq!(get(&["secret", "login", "-o", "jsonpath={.data.password}"]), "Y29ycmVjdCBob3JzZQ==");
        assert_eq!(get(&["cake", "birthday", "-o", "jsonpath={.spec.layers}"]), "3");
        // The pods are the same ones, and run again.
        for (uid, pod) in uids.iter().zip(["db-0", "-l=app=web"]) {
            kubectl.ok(&["wait", "-n", "shop", "pod", pod, "--for=condition=Ready", "--timeout=60s"]);
            assert!(get(&["pod", pod, "-o", "yaml"]).contains(uid), "{pod} is another one");
        }
        // The controllers also have the RBAC roles that this version needs.
        kubectl.ok(&["scale", "-n", "shop", "deployment", "web", "--replicas=2"]);
        kubectl.ok(&["rollout", "status", "-n", "shop", "deployment", "web", "--timeout=60s"]);
        // The service account's token is signed by the same key.
        let secret = get(&["secret", "clerk-token", "-o", "go-template={{.data.token | base64decode}}"]);
        let authority = cluster.server.data_dir().join("server/tls/ca.crt");
        let mut whoami = cluster.server.host.command("kubectl");
        whoami.args(["--kubeconfig=/dev/null", "--token", &secret, "--server", &cluster.server.url()]);
        whoami.arg("--certificate-authority").arg(authority).args(["auth", "whoami"]);
        let name = check(&mut whoami, None).expect("use the token");
        assert!(name.contains("system:serviceaccount:shop:clerk"), "{name}");
        // The undecodable object blocks nothing and can be deleted.
        kubectl.until(SOON, &["get", "configmaps", "-A", "-o", "name"], |names| names.contains("configmap/settings"));
        kubectl.ok(&["delete", "configmap", "deep", "-n", "shop"]);
    });
    let now = fs::read_to_string(cluster.server.data_dir().join("server/node-token")).expect("read the token");
    assert_eq!(now, token);
    let snapshots = check(&mut cluster.server.snapshot(&["ls"]), None).expect("list snapshots");
    assert!(snapshots.contains("snapshot-server-1797788251"), "{snapshots}");
}
