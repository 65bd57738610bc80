//! Images and pods that the differential test cannot compare, because containerd fails with them or behaves differently.

use crate::support::{Host, busybox_layer, can_run, config_json, sha256, shell, tar_entry, tar_link};
use runtime::spec::{ContainerSpec, Mount, MountKind, PodSpec, Propagation};
use serde_json::{Value, json};
use std::fs;

const NAME: &str = "rk.test/form:1";

fn layer(build: impl FnOnce(&mut tar::Builder<Vec<u8>>)) -> Vec<u8> {
    let mut tar = tar::Builder::new(Vec::new());
    build(&mut tar);
    tar.into_inner().unwrap()
}

fn files(paths: &[&str]) -> Vec<u8> {
    layer(|tar| paths.iter().for_each(|path| tar_entry(tar, path, 0o644, b"")))
}

/// Imports busybox with more layers, and returns the spec of a container that runs `script` in it.
async fn container(host: &Host, layers: Vec<Vec<u8>>, volumes: Value, script: &str) -> ContainerSpec {
    let layers = [vec![busybox_layer()], layers].concat();
    let diff_ids: Vec<_> = layers.iter().map(|layer| sha256(layer)).collect();
    let mut config: Value = serde_json::from_slice(&config_json(&diff_ids)).unwrap();
    config["config"]["Volumes"] = volumes;
    let names: Vec<_> = (0..layers.len()).map(|index| format!("{index}.tar")).collect();
    let archive = layer(|tar| {
        names.iter().zip(&layers).for_each(|(name, layer)| tar_entry(tar, name, 0o644, layer));
        tar_entry(tar, "config.json", 0o644, config.to_string().as_bytes());
        let manifest = json!([{"Config": "config.json", "RepoTags": [NAME], "Layers": names}]);
        tar_entry(tar, "manifest.json", 0o644, manifest.to_string().as_bytes());
    });
    let images = host.runtime.images().clone();
    tokio::task::spawn_blocking(move || images.import(&archive[..])).await.unwrap().unwrap();
    ContainerSpec { image: NAME.into(), ..shell("main", script) }
}

#[tokio::test(flavor = "multi_thread")]
async fn image_with_more_layers_than_fit_in_the_mount_options_runs() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let layers = (0..160).map(|index| files(&[&format!("files/{index}")])).collect();
    let spec = container(&host, layers, json!({}), "ls /files | wc -l").await;
    assert_eq!(host.run(&host.pod("layers").await, spec).await.1, "stdout F 160\n");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn whiteout_hides_only_lower_layers() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let renamed = layer(|tar| {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Link);
        header.set_size(0);
        tar.append_link(&mut header, "w/after", "w/before").unwrap();
        tar_entry(tar, "w/.wh.before", 0o644, b"");
    });
    let layers =
        vec![files(&["w/d/old", "w/f", "w/before"]), files(&["w/d/new", "w/.wh.d", "w/f", "w/.wh.f"]), renamed];
    let spec = container(&host, layers, json!({}), "cd /w; echo * d/*").await;
    assert_eq!(host.run(&host.pod("whiteout").await, spec).await.1, "stdout F after d f d/new\n");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn image_volume_hides_neither_a_pods_volume_nor_the_kernels_files() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let source = host.dir.path().join("pvc");
    fs::create_dir_all(source.join("data")).unwrap();
    fs::write(source.join("data/rows"), "saved\n").unwrap();
    let volumes =
        json!({"/db/data": {}, "/proc/sys": {}, "/sys/fs/cgroup": {}, "/": {}, "/etc/passwd": {}, "/scratch": {}});
    let script =
        "cat /db/data/rows; test -d /proc/sys/kernel && dd if=/dev/zero of=/scratch/big bs=1M count=2 2>/dev/null";
    let kind = MountKind::Bind { source, recursive_readonly: false };
    let mounts = vec![Mount { destination: "/db".into(), kind, readonly: false, propagation: Propagation::Private }];
    let spec = ContainerSpec { mounts, readonly_rootfs: true, ..container(&host, Vec::new(), volumes, script).await };
    let (status, log) = host.run(&host.pod("volumes").await, spec).await;
    assert_eq!((status.exit.unwrap().code, log.as_str()), (0, "stdout F saved\n"));
    let used = host.runtime.stats(&status.id).await.unwrap().filesystem.used_bytes;
    assert!(used >= 2 << 20, "the volume counts as ephemeral storage: {used}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn links_in_an_image_do_not_lead_to_the_host() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let outside = host.dir.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("ptmx"), "").unwrap();
    let (pod, target) = (host.pod("links").await, outside.to_str().unwrap());
    let link = |name: &str| vec![layer(|tar| tar_link(tar, name, target))];

    let spec = container(&host, link("dev"), json!({}), "true").await;
    let error = host.runtime.create_container(&pod, spec).await.unwrap_err().to_string();
    assert!(error.contains("/dev must be a directory"), "{error}");

    let spec = container(&host, link("data"), json!({"/data": {}}), "ls /data").await;
    assert_eq!(host.run(&pod, ContainerSpec { cwd: "/data/new".into(), ..spec }).await.1, "stdout F new\n");
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 1);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn links_that_a_pod_creates_do_not_lead_to_the_host() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let [outside, volume] = ["outside", "volume"].map(|name| host.dir.path().join(name));
    [&outside, &volume].iter().for_each(|dir| fs::create_dir(dir).unwrap());
    fs::write(outside.join("ptmx"), "").unwrap();
    std::os::unix::fs::symlink(&outside, volume.join("dev")).unwrap();
    std::os::unix::fs::symlink("/proc/1/attr", volume.join("shm")).unwrap();
    let pod = host.pod("links").await;
    host.run(&pod, shell("init", "ln -s / /dev/shm/root; ln -s /proc/1 /dev/shm/process")).await;
    for destination in ["/dev/shm/root", "/dev/shm/process/attr", "/dev"] {
        let kind = MountKind::Bind { source: volume.clone(), recursive_readonly: false };
        let mount = Mount { destination: destination.into(), kind, readonly: false, propagation: Propagation::Private };
        let spec = ContainerSpec { mounts: vec![mount], ..shell("main", "true") };
        let error = host.runtime.create_container(&pod, spec).await.unwrap_err().to_string();
        assert!(error.contains("cannot mount /dev/shm"), "{error}");
    }
    assert!(!outside.join("ptmx").is_symlink() && fs::read_dir(&outside).unwrap().count() == 1);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn terminal_can_be_closed_and_opened_again_as_by_systemd() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    // The other commands take long enough for the shim to notice a closed terminal.
    let script = "exec <&- >&- 2>&-; for i in $(seq 50); do /bin/true; done; echo late >/dev/console";
    let (_, log) = host.run(&host.pod("terminal").await, ContainerSpec { tty: true, ..shell("main", script) }).await;
    assert!(log.contains("late"), "{log}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_by_a_real_time_signal_is_reported() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod_with(PodSpec { id: "signal".into(), share_process_namespace: true, ..PodSpec::default() }).await;
    assert_eq!(host.run(&pod, shell("main", "kill -37 $$")).await.0.exit.unwrap().code, 128 + 37);
    host.close().await;
}
