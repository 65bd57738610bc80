//! Runs the same pods on rk and on upstream's kubelet with containerd and runc, and compares what a probe in each container
//! reports. The same nodes then run [`probes`] and [`registry`].
//! docs/reference/containers.md lists the known differences.

mod generate;
mod peer;
mod probes;
mod registry;

use generate::Case;
use rk_tests::cluster::START;
use rk_tests::image::{self, Image};
use rk_tests::kubelet::{self, KubeletNode};
use rk_tests::process::check;
use rk_tests::upstream::RawClient;
use rk_tests::{Cluster, need};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::process::Command;

const NODES: [&str; 2] = ["server", kubelet::NAME];

/// The probe's report, by key.
type Report = BTreeMap<String, String>;

/// Whether docs/reference/containers.md lists this difference.
fn is_known(key: &str, rk: Option<&str>, upstream: Option<&str>, case: &Case) -> bool {
    let has = |choice: &str| case.choices.iter().any(|chosen| chosen == choice);
    let equal_without = |option: &str| rk.map(|text| text.replacen(option, "", 1)).as_deref() == upstream;
    match key {
        "mount /dev/shm" | "mount /dev/mqueue" if has("volumes=host-dev") => true,
        _ if key.starts_with("mount /proc/") && has("volumes=host-dev") => rk.is_some() == upstream.is_some(),
        "mount /dev/shm" if has("namespaces=user-namespace") => {
            rk == upstream.map(|text| text.replacen("noexec,", "", 1)).as_deref()
        }
        "mount /dev/shm" => equal_without("nosuid,nodev,"),
        "mount /sys/fs/cgroup" => rk.zip(upstream).is_some_and(|(rk, upstream)| rk == upstream.replacen("rw", "ro", 1)),
        _ if key.starts_with("mount ") && case.choices.iter().any(|choice| choice.starts_with("image=volume")) => {
            rk == upstream.map(|text| text.replacen(",idmapped", "", 1)).as_deref()
        }
        "file /dev/shm" | "file /dev/mqueue" => has("namespaces=user-namespace"),
        _ => false,
    }
}

#[test]
fn containers_are_the_same_as_with_containerd_and_runc() {
    if !need::met("containers_are_the_same_as_with_containerd_and_runc", &[need::CLUSTER, kubelet::NEEDS].concat()) {
        return;
    }
    let (seeds, count) = if rk_tests::is_long_form() { (1..=4, 30) } else { (1..=1, 0) };
    for seed in seeds {
        let differences = compare(seed, count);
        assert!(differences.is_empty(), "seed {seed}:\n{differences}");
    }
}

fn compare(seed: u64, count: usize) -> String {
    let mut cluster = Cluster::prepare(&["--kubelet-arg=allowed-unsafe-sysctls=net.ipv4.conf.*"]);
    let cases = generate::cases(seed, count, unsupported_choices(), &cluster.server.folder.with_file_name("host"));
    let pause = Image::busybox().with_config(json!({"Cmd": ["/bin/tail", "-f", "/dev/null"]}));
    let images = cases.iter().map(|case| (case.image_name(), &case.image));
    let archive = image::docker_archive(images.chain([(kubelet::PAUSE_IMAGE.to_owned(), &pause)]));
    let preloaded = cluster.server.data_dir().join("agent/images");
    fs::create_dir_all(&preloaded)
        .and_then(|()| fs::write(preloaded.join("all.tar"), &archive))
        .expect("write the images");
    cluster.server.start();
    cluster.api_answers();
    let upstream = KubeletNode::join(&mut cluster, &archive);
    cluster.node_ready("server");
    let logs = [cluster.server.folder.join("log/pods"), upstream.pod_logs()];
    let mut differences = String::new();
    // The pods of a batch fit on a small node.
    for (batch, cases) in cases.chunks(20).enumerate() {
        let statuses = run(&cluster, cases, batch == 0);
        for case in cases {
            let statuses = NODES.map(|node| &statuses[&pod_name(case, node)]);
            let found = match &case.error {
                Some(message) => compare_errors(message, statuses),
                None => compare_reports(case, [0, 1].map(|side| report(case, side, &logs[side], statuses[side]))),
            };
            if !found.is_empty() {
                differences += &format!("{} ({}):\n{found}\n", case.name, case.choices.join(" "));
            }
        }
    }

    // These inputs do not depend on the seed.
    if seed == 1 {
        let client = cluster.kubectl(RawClient::start);
        differences += &probes::compare(&cluster.server.host, &client);
        differences += &registry::compare(&cluster.server.host, &client);
    }
    differences
}

/// A pod with a user namespace needs containerd 2, and Linux 6.3 for its token on a tmpfs.
fn unsupported_choices() -> &'static [&'static str] {
    let containerd = check(Command::new("containerd").arg("--version"), None).expect("run containerd");
    let kernel = fs::read_to_string("/proc/sys/kernel/osrelease").expect("read the kernel's version");
    let kernel: Vec<u32> = kernel.split('.').map_while(|number| number.parse().ok()).take(2).collect();
    if containerd.contains("containerd/v2") && kernel >= vec![6, 3] {
        return &[];
    }
    skip::because!("user namespaces are not compared: upstream needs containerd 2 and Linux 6.3");
    &["user-namespace"]
}

fn pod_name(case: &Case, node: &str) -> String {
    format!("{}-{node}", case.name)
}

/// Runs each pod on both nodes. Returns the containers' statuses by pod name, when they have ended or cannot be created.
fn run(cluster: &Cluster, cases: &[Case], is_first: bool) -> BTreeMap<String, Value> {
    let pod = |case: &Case, node: &str| {
        let mut spec = case.spec.clone();
        spec["nodeName"] = node.into();
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": pod_name(case, node)}, "spec": spec})
    };
    let mut items = Vec::new();
    if is_first {
        let settings = |kind, field: &str| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "settings"}, field: {"key": "value\n", ".dot": "", "-a..b": "1"}});
        items.extend([settings("ConfigMap", "data"), settings("Secret", "stringData")]);
    }
    items.extend(cases.iter().flat_map(|case| NODES.map(|node| pod(case, node))));
    let statuses = |text: &str| -> BTreeMap<String, Value> {
        let list: Value = serde_json::from_str(text).expect("kubectl prints JSON");
        let status = |pod: &Value| {
            (
                pod["metadata"]["name"].as_str().expect("a name").to_owned(),
                pod["status"]["containerStatuses"][0].clone(),
            )
        };
        list["items"].as_array().expect("a list").iter().map(status).collect()
    };
    let has_ended = |status: &Value| {
        let state = &status["state"];
        state["terminated"].is_object()
            || state["waiting"]["reason"].as_str().is_some_and(|reason| reason.starts_with("CreateContainer"))
    };
    cluster.kubectl(|kubectl| {
        kubectl.until(START, &["get", "serviceaccount", "default", "-o=name"], |_| true);
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        kubectl.ok_with(&["create", "--validate=false", "-f", "-"], &list.to_string());
        statuses(&kubectl.until(START * 10, &["get", "pods", "-o=json"], |text| statuses(text).values().all(has_ended)))
    })
}

fn compare_errors(expected: &str, [rk, upstream]: [&Value; 2]) -> String {
    let has_started = upstream["state"]["terminated"]["reason"].as_str().is_some_and(|reason| reason != "StartError");
    let message = rk["state"]["terminated"]["message"].as_str().unwrap_or_default();
    if has_started || !message.contains(expected) {
        return format!("  expected {expected:?}\n    rk: {}\n    upstream: {}\n", rk["state"], upstream["state"]);
    }
    String::new()
}

/// Reads the probe's output from the container's log, without what must differ between the nodes.
fn report(case: &Case, side: usize, logs: &Path, status: &Value) -> Report {
    let name = pod_name(case, NODES[side]);
    let directories = fs::read_dir(logs).expect("list the logs").flatten();
    let mut own =
        directories.filter(|entry| entry.file_name().to_string_lossy().starts_with(&format!("default_{name}_")));
    let log = own.next().and_then(|entry| fs::read_to_string(entry.path().join("main/0.log")).ok()).unwrap_or_default();
    let mut report = Report::new();
    for line in log.lines().filter_map(|line| line.splitn(4, ' ').nth(3)) {
        let line = line.replace(&name, "POD");
        let (key, value) = line.split_once(':').unwrap_or((&line, ""));
        let words = |text: &str| {
            let words = text.split_whitespace().map(|word| if word.starts_with("10.42.") { "POD-IP" } else { word });
            words.collect::<Vec<_>>().join(" ")
        };
        report.insert(words(key), words(value));
    }
    // The test runner may start the kubelet's node with glibc's two internal signals ignored, which no shell can undo.
    for (_, mask) in report.iter_mut().filter(|(key, _)| side == 1 && key.ends_with("SigIgn")) {
        *mask = format!("{:016x}", u64::from_str_radix(mask, 16).expect("a signal mask") & !(0b11 << 31));
    }
    // Only rk has this fallback name server.
    report
        .entry("/etc/resolv.conf".to_owned())
        .and_modify(|text| *text = text.replace(" nameserver 169.254.20.11", ""));
    let state = &status["state"];
    let ended = &state["terminated"];
    report.insert(
        "end".to_owned(),
        format!("{} {} {} {}", ended["reason"], ended["exitCode"], ended["message"], state["waiting"]),
    );
    report
}

fn compare_reports(case: &Case, [rk, upstream]: [Report; 2]) -> String {
    // Equal failures would hide everything else.
    if [&rk, &upstream].iter().any(|report| !report.contains_key("stop signal") || !report.contains_key("exec Uid")) {
        return format!("  the probe did not finish\n    rk: {rk:?}\n    upstream: {upstream:?}\n");
    }
    let mut text = String::new();
    for key in rk.keys().chain(upstream.keys()).collect::<BTreeSet<_>>() {
        let (rk, upstream) = (rk.get(key).map(String::as_str), upstream.get(key).map(String::as_str));
        if rk != upstream && !is_known(key, rk, upstream, case) {
            text += &format!("  {key}: rk has {rk:?}, upstream has {upstream:?}\n");
        }
    }
    text
}
