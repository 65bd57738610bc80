//! A shared volume on two agents in guests, whose kernel has NFS. The volume is on node `a`.
//!
//! Everything is in one test, because an emulated machine starts slowly.
#![expect(clippy::unwrap_used, reason = "a failed step of the setup ends the test")]

use std::process::Command;

use rk_tests::guest::{GuestAgent, PATIENCE};
use rk_tests::need::{self, Need};
use rk_tests::process::check;
use rk_tests::{Cluster, until};
use serde_json::{Value, json};

use crate::volume_consistency::{backup, exec, fails_with, rk};

const NEEDS: &[Need] =
    &[Need::Program("qemu-system-x86_64"), Need::Program("mkfs.ext4"), Need::Program("cc"), Need::File("/dev/net/tun")];

const OBJECTS: &str = "
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {storageClassName: shared, accessModes: [ReadWriteMany], resources: {requests: {storage: 4Mi}}}
---
apiVersion: storage.k8s.io/v1
kind: StorageClass
metadata: {name: offer}
provisioner: rk.io/shared-read-only
parameters: {source: default/data}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: view}
spec: {storageClassName: offer, accessModes: [ReadOnlyMany], resources: {requests: {storage: 1Mi}}}
";

#[test]
fn two_nodes_share_a_volume() {
    if !need::met("two_nodes_share_a_volume", &[need::CLUSTER, NEEDS].concat()) {
        return;
    }

    let mut cluster = Cluster::start(&["--disable-agent", "--default-local-storage-path=/var/lib/rk/storage"]);
    let (mut a, b) = match ["a", "b"].map(|name| GuestAgent::start(&mut cluster, name)) {
        [Ok(a), Ok(b)] => (a, b),
        [Err(reason), _] | [_, Err(reason)] => return skip::because!("{reason}"),
    };

    cluster.kubectl(|kubectl| kubectl.ok_with(&["apply", "-f", "-"], OBJECTS));
    wait_for(&cluster, &["get", "serviceaccounts"], "default");
    start_pod(&cluster, "local", "a", "data");

    a_missing_module_is_reported(&cluster, &a);
    two_writers_respect_locks(&cluster);
    let mount_view = a_view_is_read_only(&cluster, &b);
    pods_cannot_reach_the_server(&cluster, &a, &b);
    root_cannot_ignore_the_quota(&cluster);
    a_node_loses_access_cleanly(&a, &b, &mount_view);
    an_open_file_survives_a_restart_and_a_reboot(&cluster, &mut a);
    if rk_tests::is_long_form() {
        the_volume_is_restored_and_moved(&cluster, &b);
    }
    nothing_is_left(&cluster, &[a, b]);
}

fn wait_for(cluster: &Cluster, arguments: &[&str], expected: &str) {
    cluster.kubectl(|kubectl| kubectl.until(PATIENCE, arguments, |text| text.contains(expected)));
}

fn wait_for_output(guest: &GuestAgent, script: &str, expected: &str) {
    until(script, PATIENCE, || {
        let output = guest.run(script);
        if output.trim() == expected { Ok(()) } else { Err(output) }
    });
}

pub(crate) fn pod(name: &str, node: &str, claim: &str) -> Value {
    let container = json!({"name": "main", "image": rk_tests::image::NAME, "command": ["tail", "-f", "/dev/null"],
        "workingDir": "/data", "volumeMounts": [{"name": "data", "mountPath": "/data"}]});
    let spec = json!({"nodeSelector": {"kubernetes.io/hostname": node}, "terminationGracePeriodSeconds": 1,
        "containers": [container], "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]});

    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec})
}

fn apply_pod(cluster: &Cluster, name: &str, node: &str, claim: &str) {
    cluster.kubectl(|kubectl| kubectl.ok_with(&["apply", "-f", "-"], &pod(name, node, claim).to_string()));
}

fn start_pod(cluster: &Cluster, name: &str, node: &str, claim: &str) {
    apply_pod(cluster, name, node, claim);
    wait_for(cluster, &["get", "pod", name, "-o=jsonpath={.status.phase}"], "Running");
}

fn a_missing_module_is_reported(cluster: &Cluster, a: &GuestAgent) {
    const IN_MODULES: &str = "cd /lib/modules/*/kernel/fs/nfsd";
    assert_eq!(a.run(&format!("grep nfsd /proc/modules; {IN_MODULES}; mv nfsd.ko hidden")), "");

    apply_pod(cluster, "remote", "b", "data");
    for name in ["remote", "data"] {
        let selector = format!("--field-selector=involvedObject.name={name}");
        wait_for(
            cluster,
            &["get", "events", &selector],
            "node a cannot export the shared volume: its kernel has no NFS server",
        );
    }

    assert_eq!(a.run(&format!("{IN_MODULES}; mv hidden nfsd.ko")), "");
    start_pod(cluster, "remote", "b", "data");
}

fn two_writers_respect_locks(cluster: &Cluster) {
    let program = cluster.server.folder.join("count");
    let source = include_str!("shared_volumes/count.c");
    check(Command::new("cc").args(["-static", "-s", "-x", "c", "-", "-o"]).arg(&program), Some(source)).unwrap();
    cluster.kubectl(|kubectl| kubectl.ok(&["cp", program.to_str().unwrap(), "local:/data/count"]));

    for (holder, other) in [("local", "remote"), ("remote", "local")] {
        let process = exec(cluster, holder, &format!("./count {holder}.lock hold"));
        assert_eq!(exec(cluster, other, &format!("./count {holder}.lock hold || printf locked")), "locked");
        exec(cluster, holder, &format!("kill {process}"));
    }

    let counts = std::thread::scope(|scope| {
        let writers = ["local", "remote"].map(|pod| scope.spawn(move || exec(cluster, pod, "./count number")));
        writers.map(|writer| writer.join().unwrap())
    });
    assert!(counts.contains(&"100".to_owned()), "{counts:?}");

    // The handle of a file names its directory.
    exec(cluster, "remote", "set -e; mkdir x y; exec 3>x/file; mv x/file y; rmdir x; printf moved >&3; chown 7 y/file");
    assert_eq!(exec(cluster, "local", "cat y/file; stat -c %u y/file").trim(), "moved7");
}

/// Returns the command with which node `b` mounts the view by hand.
fn a_view_is_read_only(cluster: &Cluster, b: &GuestAgent) -> String {
    start_pod(cluster, "reader", "b", "view");
    let output = exec(cluster, "reader", "cat y/file; touch new 2>&1 || true");
    assert!(output.starts_with("moved") && output.contains("Read-only"), "{output}");

    // The server enforces that too.
    let source = b.run("awk '/_ro /{print $1; exit}' /proc/mounts");
    let (address, _) = source.split_once(':').unwrap();
    let mount = format!("mkdir -p /mnt; mount -i -t nfs4 -o vers=4.2,port=249,addr={address} {} /mnt", source.trim());
    let output = b.run(&format!("{mount}; touch /mnt/new; umount /mnt"));
    assert!(output.contains("Read-only"), "{output}");

    cluster.kubectl(|kubectl| kubectl.ok(&["delete", "pod", "reader"]));
    mount
}

fn a_node_loses_access_cleanly(a: &GuestAgent, b: &GuestAgent, mount: &str) {
    assert_eq!(a.run("timeout 30 chmod -R a+r /var/lib/rk/storage/pvc-* || echo a delegation is stuck"), "");
    wait_for_output(b, &format!("if {mount} 2>/dev/null; then umount /mnt; else echo denied; fi"), "denied");
}

fn pods_cannot_reach_the_server(cluster: &Cluster, a: &GuestAgent, b: &GuestAgent) {
    let gateway = b.run("awk -F: '/ nfs4 /{print $1; exit}' /proc/mounts");
    let own = a.run("nsenter -n/run/rk/nfs/netns ip -4 -o addr show eth0 | awk -F'[ /]+' '{print $4}'");

    a_service_does_not_lead_to_the_server(cluster, b, gateway.trim());
    for address in [gateway, own] {
        let connect = format!("nc -w 10 {} 249 -e true 2>&1 && printf connected || true", address.trim());
        assert_eq!(b.run(&connect), "connected");
        for pod in ["local", "remote"] {
            let output = exec(cluster, pod, &connect);
            assert!(output.starts_with("nc: "), "{pod} to {address}: {output}");
        }
    }
}

/// The node itself connects for a pod's `nfs` volume. The DNS port shows that the node has the Service's rules.
fn a_service_does_not_lead_to_the_server(cluster: &Cluster, b: &GuestAgent, gateway: &str) {
    let ports = |nfs| json!([{"name": "nfs", "port": nfs}, {"name": "dns", "port": 253}]);
    let metadata = json!({"name": "detour", "labels": {"kubernetes.io/service-name": "detour"}});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
        "spec": {"clusterIP": "10.43.0.49", "ports": ports(2049)}});
    let slice = json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata,
        "addressType": "IPv4", "endpoints": [{"addresses": [gateway]}], "ports": ports(249)});
    cluster.kubectl(|kubectl| kubectl.ok_with(&["create", "-f", "-"], &format!("{service}\n{slice}")));

    wait_for_output(b, "nc -w 10 10.43.0.49 253 -e true && echo connected", "connected");
    assert!(b.run("nc -w 10 10.43.0.49 2049 -e true").starts_with("nc: "));
}

fn root_cannot_ignore_the_quota(cluster: &Cluster) {
    let write = |name: &str, size: &str| {
        let script = format!("dd if=/dev/zero of={name} bs={size} count=1 conv=fsync");
        cluster.kubectl(|kubectl| kubectl.run(&["exec", "remote", "--", "sh", "-c", &script]))
    };

    // The first write can exceed the size, or fail near its end.
    drop(write("large", "5M"));
    wait_for(cluster, &["get", "events"], "VolumeFull");
    until("writes fail", PATIENCE, || write("more", "4k").err().ok_or("the write succeeded"));

    exec(cluster, "local", "rm -f large more");
    until("root can write again", PATIENCE, || write("y/again", "4k"));
}

fn an_open_file_survives_a_restart_and_a_reboot(cluster: &Cluster, a: &mut GuestAgent) {
    exec(cluster, "remote", "mkfifo /lines; setsid cat <>/lines >y/log 2>/dev/null &");
    let append = |line: &str| {
        exec(cluster, "remote", &format!("echo {line} >/lines"));
        until(line, PATIENCE, || {
            cluster.kubectl(|kubectl| kubectl.run(&["exec", "remote", "--", "grep", line, "y/log"]))
        });
        exec(cluster, "remote", "sync y/log");
    };

    a.run("kill -STOP $(cat /run/rk.pid)");
    append("stopped");

    a.run("kill -KILL $(cat /run/rk.pid)");
    start_pod(cluster, "reader", "b", "view");
    append("restarted");

    a.cut_power();
    a.power_on();
    until("the guest has rebooted", PATIENCE, || {
        cluster.kubectl(|kubectl| kubectl.run(&["exec", "local", "--", "true"]))
    });
    append("rebooted");

    assert_eq!(exec(cluster, "local", "cat y/log").trim(), "stopped\nrestarted\nrebooted");
    assert_eq!(exec(cluster, "reader", "cat y/file"), "moved");
}

fn the_volume_is_restored_and_moved(cluster: &Cluster, b: &GuestAgent) {
    check(&mut backup(cluster, &["create"]), None).unwrap();
    exec(cluster, "remote", "rm y/file");
    let restore = || backup(cluster, &["restore", "latest", "--volume=default/data", "--yes"]);

    // The pods of a node that is not Ready can still be writing.
    b.run("kill -STOP $(cat /run/rk.pid)");
    wait_for(cluster, &["get", "node", "b"], "NotReady");
    fails_with(restore(), "node b can still write");
    b.run("kill -CONT $(cat /run/rk.pid)");
    wait_for(cluster, &["get", "node", "b"], " Ready");

    until("the volume is restored", PATIENCE, || check(&mut restore(), None));
    cluster.kubectl(|kubectl| kubectl.until(PATIENCE, &["get", "pods", "-o=name"], str::is_empty));

    start_pod(cluster, "reader", "b", "view");
    assert_eq!(exec(cluster, "reader", "cat y/file"), "moved");

    check(&mut rk(cluster, &["volume", "move", "default/data", "--to=b", "--yes"]), None).unwrap();
    start_pod(cluster, "moved-reader", "a", "view");
    assert_eq!(exec(cluster, "moved-reader", "cat y/file; stat -f -c %T .").trim(), "movednfs");
}

fn nothing_is_left(cluster: &Cluster, guests: &[GuestAgent]) {
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["delete", "pods,pvc", "--all", "--wait=false"]);
        kubectl.until(PATIENCE, &["get", "pv", "-o=name"], str::is_empty);
    });

    for guest in guests {
        wait_for_output(guest, "grep nfs /proc/mounts; pidof nfsd; ls -d /var/lib/rk/storage/pvc-* 2>/dev/null", "");
    }
}
