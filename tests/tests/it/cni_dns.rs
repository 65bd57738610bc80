//! Cluster DNS with `--network cni`: queries go to a pod that the plugin's policies can select.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use rk_tests::data_plane::{DNS, kill_processes};
use rk_tests::host::in_namespace;
use rk_tests::process::check;
use rk_tests::traffic::{Ask, Traffic, dns_address, dns_query};
use rk_tests::workload::client;
use rk_tests::{Cluster, Server, need, until};
use std::fs::{self, File};
use std::net::{Ipv4Addr, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 43, 0, 10);
const NAME: &str = "kubernetes.default.svc.cluster.local";
const DNS_POD_IP: &str = "10.42.0.53";

/// Routes each pod over its own veth pair. Every sandbox of the DNS pod gets the same address.
const PLUGIN: &str = r#"#!/bin/sh -e
cat >/dev/null
case $CNI_ARGS in *K8S_POD_NAME=rk-dns-*) last=53 ;; *) last=2 ;; esac
[ "$CNI_COMMAND" != DEL ] || ip link delete "pod$last" || true
[ "$CNI_COMMAND" = ADD ] || exit 0
echo 1 >/proc/sys/net/ipv4/ip_forward
ip link add "pod$last" up type veth peer name eth0 netns "$CNI_NETNS"
ip address add 10.42.0.1 peer "10.42.0.$last" dev "pod$last"
printf '%s\n' "link set eth0 up" "address add 10.42.0.$last peer 10.42.0.1 dev eth0" "route add default via 10.42.0.1" |
    nsenter --net="$CNI_NETNS" ip -batch -
echo '{"cniVersion": "0.3.1", "ips": [{"version": "4", "address": "10.42.0.'$last'/32"}]}'
"#;

/// Runs rk with the plugin's directories, which the machine that runs the test does not get.
const LAUNCHER: &str = r#"#!/bin/sh
exec unshare --mount --propagation unchanged sh -ec '
    mount --make-slave "$(stat -c %m /opt)"
    mount --make-slave "$(stat -c %m /etc)"
    mount --bind "$0/opt" /opt
    mount -t overlay -o "lowerdir=$0/etc:/etc" overlay /etc
    exec "$0/rk" "$@"' "$(dirname "$0")" "$@"
"#;

/// Returns the launcher.
fn install_plugin(folder: &Path) -> PathBuf {
    let config = r#"{"cniVersion": "0.3.1", "name": "test", "plugins": [{"type": "test"}]}"#;

    for (name, text) in [("opt/cni/bin/test", PLUGIN), ("etc/cni/net.d/test.conflist", config), ("launch", LAUNCHER)] {
        let path = folder.join(name);
        fs::create_dir_all(path.parent().expect("it has a directory")).expect("create the directory");
        // Another process writes the file, so that no child of this one holds it open.
        check(std::process::Command::new("tee").arg(&path), Some(text)).expect("write the file");
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).expect("make the file executable");
    }

    std::os::unix::fs::symlink(rk_tests::rk(), folder.join("rk")).expect("link rk");
    folder.join("launch")
}

/// What a plugin does for the usual DNS rule: the client may reach only the selected pod.
fn allow_only_the_dns_pod(server: &Server) {
    let rules = format!(
        "table ip plugin {{
            chain to-pods {{ type filter hook forward priority 0; iifname pod2 ip daddr != {DNS_POD_IP} drop; }}
            chain to-host {{ type filter hook input priority 0; iifname pod2 drop; }}
        }}"
    );
    check(server.host.command("nft").args(["-f", "-"]), Some(&rules)).expect("add the policy");
}

fn until_dns_works(when: &str, namespace: &File) {
    let look_up = || {
        let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
        socket.connect((CLUSTER_DNS, 53))?;
        socket.set_read_timeout(Some(Duration::from_millis(200)))?;
        socket.send(&dns_query(NAME)?)?;

        let mut response = [0; 512];
        let length = socket.recv(&mut response)?;
        dns_address(&response[..length])
    };

    assert_eq!(until(when, TIMEOUT, || in_namespace(namespace, look_up)), Ipv4Addr::new(10, 43, 0, 1));
}

/// Waits until rk has logged this message so many times.
fn until_logged(server: &Server, message: &str, times: usize) {
    until(message, TIMEOUT, || (server.log().matches(message).count() >= times).then_some(()).ok_or("not logged"));
}

/// Waits until the pods that the usual rule selects have these addresses.
fn until_dns_pod_is(server: &Server, expected: &str) {
    let status = "-o=jsonpath={.items[*].status.podIP}";
    let arguments = ["get", "pods", "--namespace=kube-system", "--selector=k8s-app=kube-dns", status];
    server.kubectl(|kubectl| kubectl.until(TIMEOUT, &arguments, |text| text == expected));
}

/// Kills the shim of the DNS pod, which is the parent of its container.
fn kill_dns_sandbox(server: &Server) {
    let is_container = |pid: &PathBuf| {
        fs::read(pid.join("cmdline")).is_ok_and(|line| line == b"/rk\0dns-pod\0")
            && fs::read_to_string(pid.join("cgroup")).is_ok_and(|cgroup| cgroup.contains(&server.cgroup_root()))
    };
    let mut processes = fs::read_dir("/proc").expect("list the processes").flatten().map(|entry| entry.path());
    let container = processes.find(is_container).expect("the DNS pod has a container");

    let status = fs::read_to_string(container.join("status")).expect("read the process's status");
    let shim = status.lines().find_map(|line| line.strip_prefix("PPid:")?.trim().parse().ok());
    kill(Pid::from_raw(shim.expect("it has a parent")), Signal::SIGKILL).expect("kill the shim");
}

#[test]
fn a_policy_that_selects_the_dns_pod_allows_dns() {
    if !need::met("a_policy_that_selects_the_dns_pod_allows_dns", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&["--network=cni"]).with_busybox();
    let server = &mut cluster.server;
    let launcher = install_plugin(&server.folder.join("plugin"));
    server.start_executable(&launcher);
    server.api_answers();
    until_dns_pod_is(server, DNS_POD_IP);

    // A cluster of an earlier release has no DNS pods until its administrator enables them.
    for (setting, addresses) in [("rk.io/dns-pod-", ""), ("rk.io/dns-pod=true", DNS_POD_IP)] {
        server.kubectl(|kubectl| kubectl.ok(&["annotate", "--namespace=kube-system", "service/kube-dns", setting]));
        until_dns_pod_is(server, addresses);
    }

    // After a reboot, a new sandbox gets the existing mirror pod.
    server.stop(Signal::SIGKILL);
    check(&mut server.kill_all(), None).expect("stop the pods");
    server.start_executable(&launcher);
    server.api_answers();
    allow_only_the_dns_pod(server);

    let uid = server.kubectl(|kubectl| {
        kubectl.until(TIMEOUT, &["get", "serviceaccounts", "-o=name"], |names| names.contains("default"));
        kubectl.ok_with(&["apply", "-f", "-"], &client("client", "server"));
        kubectl.until(TIMEOUT, &["get", "pod", "client", "-o=jsonpath={.status.phase}"], |phase| phase == "Running");
        kubectl.ok(&["get", "pod", "client", "-o=jsonpath={.metadata.uid}"])
    });
    let pod = server.pod_namespace(&uid);
    until_dns_works("the policy allows DNS", &pod);

    // A crash of the DNS process must not lose the sockets that rk has adopted.
    let starts = server.log().matches("cluster DNS is up").count();
    let traffic = Traffic::start("DNS", &pod, Ask::Name { servers: vec![CLUSTER_DNS], name: NAME.to_owned() });
    server.stop(Signal::SIGKILL);
    traffic.goes_on(2, TIMEOUT);
    server.start_executable(&launcher);
    until_logged(server, "cluster DNS is up", starts + 1);
    traffic.goes_on(2, TIMEOUT);
    traffic.never_failed("while rk restarts");
    drop(traffic);
    kill_processes(&server.host, DNS);
    until_dns_works("after a crash of the DNS process", &pod);

    let sandboxes = server.log().matches("listens in the DNS pod").count();
    kill_dns_sandbox(server);
    until_logged(server, "listens in the DNS pod", sandboxes + 1);
    until_dns_works("in a new sandbox with the same address", &pod);
    assert!(!server.log().contains("cannot repair a socket"));

    // Without the pod, the host's address serves all queries.
    check(server.host.command("nft").args(["delete", "table", "ip", "plugin"]), None).expect("delete the policy");
    server.stop(Signal::SIGKILL);
    server.set_flag("--disable=coredns");
    server.start_executable(&launcher);
    server.api_answers();
    until_dns_pod_is(server, "");
    until("the DNS pod's sandbox is removed", TIMEOUT, || {
        check(server.host.command("ip").args(["link", "show", "pod53"]), None).err().ok_or("it has an interface")
    });
    until_dns_works("with --disable coredns", &pod);
}
