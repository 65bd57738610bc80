//! The uninstall script that `install.sh` writes removes all of rk's files and nothing else.

use super::{InstallEnv, NEEDS, assert_contains, script_at};
use rk_tests::need::{self, Need};
use rk_tests::process::{Background, check, output};
use rk_tests::{Host, Network, until};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// Hides the kernel's AppArmor interface behind an empty directory.
const FAKE_APPARMOR: &str = "mount -t tmpfs tmpfs /sys/kernel; mkdir -p /sys/kernel/security/apparmor";
/// What rk and a CSI driver leave in the kubelet directory.
const OWN_FILES: &str = r#"k=/var/lib/kubelet v=/var/lib/kubelet/pods/own/volumes/kubernetes.io~csi/pv
    mkdir -p $k/device-plugins $k/pod-resources $k/plugins_registry $k/plugins/driver $v/mount
    touch $k/device-plugins/kubelet.sock $k/pod-resources/kubelet.sock $k/plugins/driver/csi.sock
    echo '{"driverName":"d","rk.io/done":"1"}' >$v/vol_data.json"#;

/// Installs with the default data directories, which are empty and private, and uninstalls between two commands.
fn uninstall_between(before: &str, after: &str) -> String {
    let code = format!(
        "mount -t tmpfs tmpfs /var/lib; mount -t tmpfs tmpfs /var/log; {FAKE_APPARMOR}
        install_rk
        {OWN_FILES}
        {before}
        bin/rk-uninstall.sh
        {after}"
    );
    InstallEnv::fake().run(&[], &code)
}

#[test]
fn uninstall_removes_the_kubelet_directory_profile_and_previous_executable() {
    if !need::met("uninstall_removes_the_kubelet_directory_profile_and_previous_executable", NEEDS) {
        return;
    }
    let said = uninstall_between(
        "mkdir -p bin/.rk-upgrade-0/0 /var/lib/rk/upgrade /var/lib/rk/witness
        touch bin/rk.previous; echo 'rk-default (enforce)' >/sys/kernel/security/apparmor/profiles",
        r#"echo "left: [$(find /var/lib bin -mindepth 1)]"; echo "removed: $(cat /sys/kernel/security/apparmor/.remove)""#,
    );
    assert_contains(&said, &["left: []", "net.ipv4.ip_forward", "nf_conntrack_max", "at the next boot"]);
    // The containers of other tests may use the real profile.
    assert!(said.contains("removed: rk-default") || said.contains("processes still use it"), "{said}");
}

#[test]
fn uninstall_keeps_the_data_of_another_kubelet() {
    if !need::met("uninstall_keeps_the_data_of_another_kubelet", NEEDS) {
        return;
    }
    for file in [
        "cpu_manager_state",
        "device-plugins/kubelet_internal_checkpoint",
        "pods/other/etc-hosts",
        "pods/other/volumes/kubernetes.io~empty-dir/v/file",
        "pods/other/volumes/kubernetes.io~csi/pv/vol_data.json",
    ] {
        let said = uninstall_between(
            &format!("f=$k/{file}; mkdir -p ${{f%/*}}; echo precious >$f"),
            "cat $f; test -e $k/plugins/driver/csi.sock; test ! -e $k/pods/own",
        );
        assert_contains(&said, &["kept /var/lib/kubelet, because another kubelet", "precious"]);
    }
}

#[test]
fn uninstall_does_not_delete_through_a_mount_in_the_kubelet_directory() {
    if !need::met("uninstall_does_not_delete_through_a_mount_in_the_kubelet_directory", NEEDS) {
        return;
    }
    // A bind mount from the same file system does not stop `find -xdev`.
    let said = uninstall_between(
        "mkdir /var/lib/disk; echo precious >/var/lib/disk/file; mount --bind /var/lib/disk $v/mount",
        "cat /var/lib/disk/file; test ! -e $k/device-plugins",
    );
    assert_contains(&said, &["kept /var/lib/kubelet/pods, because it contains mounts", "precious"]);
}

#[test]
fn uninstall_removes_nothing_through_a_mount_or_link() {
    let needs = [NEEDS, &[Need::Program("unshare"), Need::Program("mount")]].concat();
    if !need::met("uninstall_removes_nothing_through_a_mount_or_link", &needs) {
        return;
    }
    let place = InstallEnv::fake();
    let (state, log) = (place.path("run").display().to_string(), place.path("log").display().to_string());
    let data = format!("server --data-dir={}", place.path("data").display());
    let kubelet = place.path("kubelet").display().to_string();
    place.install(&[("RK_STATE_DIR", &state), ("RK_LOG_DIR", &log), ("RK_KUBELET_DIR", &kubelet)], &data);
    let (volume, theirs) = (place.path("data/agent/pods/u/volume-subpaths/v"), place.path("theirs"));
    for folder in [&volume, &theirs] {
        fs::create_dir_all(folder).expect("make a folder");
    }
    fs::write(theirs.join("file"), "precious").expect("write a file");
    // Simulates the hostPath mount of a pod that is still running. The mount disappears with its namespace.
    let uninstall = |kill_all: &str| {
        script_at(&place.path("bin/rk"), kill_all);
        let mut command = Command::new("unshare");
        command.args(["--mount", "--propagation=private", "sh", "-c", "mount --bind \"$0\" \"$1\" && \"$2\""]);
        output(command.arg(&theirs).arg(&volume).arg(place.path("bin/rk-uninstall.sh")), None).expect("run the script")
    };
    for (kill_all, words) in [("exit 1", "rk-killall.sh failed"), ("exit 0", "still mounted: ")] {
        let output = uninstall(kill_all);
        let text = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && text.contains(words) && text.contains("Nothing was removed"), "{text}");
        assert_eq!(place.read("theirs/file"), "precious");
        assert!(place.path("systemd/rk.service").exists());
    }
    fs::write(place.path("data/photo"), "precious").expect("write a file");
    std::os::unix::fs::symlink(&theirs, place.path("data/storage")).expect("make a link");
    let said = place.run(&[], &format!("{FAKE_APPARMOR}; bin/rk-uninstall.sh"));
    assert!(said.contains(&format!("kept {},", theirs.display())), "{said}");
    assert!(["data/agent", "data/storage", "bin/rk"].iter().all(|path| !place.path(path).exists()));
    assert_eq!(place.read("data/photo"), "precious", "a disk may hold more than what is rk's");
    assert_eq!(place.read("theirs/file"), "precious");
}

#[test]
fn directories_are_found_however_they_are_configured() {
    if !need::met("directories_are_found_however_they_are_configured", NEEDS) {
        return;
    }
    let place = InstallEnv::fake();
    fs::create_dir(place.path("config/config.yaml.d")).expect("make a folder");
    for (name, text) in [
        ("config.yaml", "data-dir: /first\nstate-dir: /state # here\n"),
        ("config.yaml.d/20-disk.yml", "data-dir: '/last'\r\n"),
        ("config.yaml.d/10-disk.yaml", "data-dir: /second\n"),
        ("config.yaml.d/notes.txt", "data-dir: /never\n"),
    ] {
        fs::write(place.path("config").join(name), text).expect("write a file");
    }
    place.install(&[], "--kubelet-dir /kubelet");
    script_at(&place.path("bin/rk"), "echo \"$1 $RK_DATA_DIR $RK_STATE_DIR $RK_KUBELET_DIR\"");
    let said = check(&mut Command::new(place.path("bin/rk-killall.sh")), None);
    assert_eq!(said.unwrap_or_else(|error| panic!("{error:#}")).trim(), "kill-all /last /state /kubelet");
}

#[test]
fn uninstall_leaves_nothing() {
    let needs = [NEEDS, need::CLUSTER, &[Need::Program("nft")]].concat();
    if !need::met("uninstall_leaves_nothing", &needs) {
        return;
    }
    let mut network = Network::new();
    let host = network.host();
    let place = InstallEnv::fake();
    let cgroup = place.folder.path().file_name().expect("a folder has a name").to_string_lossy().into_owned();
    let before = traces(&host, place.folder.path(), &cgroup);
    check(Command::new("install").arg(rk_tests::rk()).arg(place.path("bin/rk")), None).expect("copy rk");
    let (data, state, log) = (place.path("data"), place.path("run"), place.path("log"));
    let data_flag = format!("--data-dir={}", data.display());
    let variables = [
        ("INSTALL_RK_SKIP_DOWNLOAD", "true"),
        ("INSTALL_RK_EXEC", &format!("server --node-name=box {data_flag}")),
        ("RK_STATE_DIR", &state.display().to_string()),
        ("RK_LOG_DIR", &log.display().to_string()),
        ("RK_KUBELET_DIR", &place.path("kubelet").display().to_string()),
        ("RK_CGROUP_ROOT", &format!("/{cgroup}")),
    ];
    place.install(&variables, "");
    fs::create_dir_all(data.join("agent/images")).expect("make the images folder");
    rk_tests::image::busybox(&data.join("agent/images/busybox.tar"), "rk.local/busybox:test");

    let _cleaner = Cleaner { host: &host, data: &data, state: &state, cgroup: &cgroup };
    let mut server = Background::start(service(&host, &place), &place.path("rk.log"));
    let kubectl = |arguments: &[&str], input: Option<&str>| {
        let mut command = host.command("kubectl");
        check(command.arg("--kubeconfig").arg(place.path("config/rk.yaml")).args(arguments), input)
            .map_err(|error| format!("{error:#}"))
    };
    until("the API is ready", Duration::from_secs(60), || kubectl(&["get", "--raw", "/readyz"], None));
    let pod = "---\n{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: [{name: c, image: 'rk.local/busybox:test', imagePullPolicy: Never, command: [tail, -f, /dev/null]}]}}";
    until("the pod is made", Duration::from_secs(60), || kubectl(&["apply", "-f", "-"], Some(pod)));
    kubectl(&["wait", "--for=condition=Ready", "pod/p", "--timeout=60s"], None).expect("the pod runs");
    let during = traces(&host, place.folder.path(), &cgroup);
    for kind in ["cgroup ", "file ", "link ", "mount ", "process ", "table "] {
        assert!(during.difference(&before).any(|trace| trace.starts_with(kind)), "a running pod has a {kind}");
    }
    server.end(nix::sys::signal::Signal::SIGTERM);
    fs::remove_file(place.path("rk.log")).expect("remove the test's own log");
    check(&mut host.command(place.path("bin/rk-uninstall.sh")), None).unwrap_or_else(|error| panic!("{error:#}"));
    let mut after = traces(&host, place.folder.path(), &cgroup);
    // The configuration directory always belongs to rk.
    fs::create_dir_all(place.path("config")).expect("make the folder again");
    after.insert(format!("file {}", place.path("config").display()));
    let left: Vec<_> = after.difference(&before).collect();
    assert!(left.is_empty(), "uninstall left {left:#?}");
}

/// Cleans up if the test fails before the uninstall.
struct Cleaner<'a> {
    host: &'a Host,
    data: &'a Path,
    state: &'a Path,
    cgroup: &'a str,
}

impl Drop for Cleaner<'_> {
    fn drop(&mut self) {
        if !self.data.exists() {
            return;
        }
        let mut command = self.host.command(rk_tests::rk());
        command.arg("kill-all").arg("--data-dir").arg(self.data).arg("--state-dir").arg(self.state);
        if let Err(error) = check(command.arg(format!("--cgroup-root=/{}", self.cgroup)), None) {
            eprintln!("{error:#}");
        }
    }
}

/// The unit's ExecStart command, with the variables of its EnvironmentFile.
fn service(host: &Host, place: &InstallEnv) -> Command {
    let unit = place.read("systemd/rk.service");
    let start = unit.lines().find_map(|line| line.strip_prefix("ExecStart=")).expect("the unit starts something");
    let mut command = host.command("sh");
    let environment = place.path("config/rk.env");
    command.args(["-c", &format!("set -a; . {}; exec {start}", environment.display())]);
    command
}

/// Everything that rk might leave behind: files under `folder`, mounts, processes and cgroups, and the links, routes
/// and nftables tables of `host`.
fn traces(host: &Host, folder: &Path, cgroup: &str) -> BTreeSet<String> {
    let mut traces = BTreeSet::new();
    walk(folder, &mut |path| traces.extend([format!("file {}", path.display())]));
    let top = folder.display().to_string();
    let mounts = fs::read_to_string("/proc/self/mountinfo").expect("read the mounts");
    traces.extend(mounts.lines().filter(|line| line.contains(&top)).map(|line| format!("mount {line}")));
    // cgroup v2 has one hierarchy, and v1 has one per controller.
    let top_cgroups = fs::read_dir("/sys/fs/cgroup").expect("list the cgroups").flatten().map(|entry| entry.path());
    for tree in
        top_cgroups.chain([PathBuf::from("/sys/fs/cgroup")]).map(|tree| tree.join(cgroup)).filter(|tree| tree.is_dir())
    {
        traces.insert(format!("cgroup {}", tree.display()));
    }
    for entry in fs::read_dir("/proc").expect("list the processes").flatten() {
        let command = fs::read_to_string(entry.path().join("cmdline")).unwrap_or_default();
        if command.contains(&top) {
            traces.insert(format!("process {}", command.replace('\0', " ")));
        }
    }
    for (kind, command) in
        [("link", "ip -o link"), ("route", "ip route"), ("rule", "ip rule"), ("table", "nft list tables")]
    {
        let mut words = command.split(' ');
        let mut command = host.command(words.next().expect("a program"));
        let listed = check(command.args(words), None).unwrap_or_else(|error| panic!("{error:#}"));
        // Compare only a link's name, because its counters and state change.
        let short = |line: &str| {
            if kind == "link" { line.split(": ").nth(1).unwrap_or(line).to_owned() } else { line.to_owned() }
        };
        traces.extend(listed.lines().map(|line| format!("{kind} {}", short(line))));
    }
    traces
}

fn walk(folder: &Path, see: &mut impl FnMut(&Path)) {
    for entry in fs::read_dir(folder).into_iter().flatten().flatten() {
        see(&entry.path());
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            walk(&entry.path(), see);
        }
    }
}
