//! Tests of device support: mounted libraries, edits of the writable layer, OCI hooks and the host's `/dev`.

use crate::support::{Host, busybox_layer, can_run, docker_archive, log_text, shell, tar_entry, tar_link};
use runtime::spec::{Hook, HookStage, Mount, MountKind, Propagation};
use runtime::{ContainerSpec, LayerEdits, PodId, PodSpec};
use std::collections::BTreeSet;
use std::fs;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

fn bind(source: &Path, destination: impl Into<PathBuf>) -> Mount {
    Mount {
        destination: destination.into(),
        kind: MountKind::Bind { source: fs::canonicalize(source).unwrap(), recursive_readonly: false },
        readonly: true,
        propagation: Propagation::Private,
    }
}

/// The image has no C library or loader cache, so the host's are mounted along with a program and its library.
#[tokio::test(flavor = "multi_thread")]
async fn a_mounted_library_is_found_by_its_name() {
    let files = ["/lib64/ld-linux-x86-64.so.2", "/lib/x86_64-linux-gnu/libc.so.6", "/usr/bin/xz"].map(Path::new);
    let library = Path::new("/lib/x86_64-linux-gnu/liblzma.so.5");
    if !can_run() {
        return;
    }
    if let Some(missing) = files.iter().chain([&library]).find(|file| !file.exists()) {
        skip::because!("no {} (Debian package xz-utils)", missing.display());
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("libraries").await;
    let mut mounts: Vec<Mount> = files.iter().map(|file| bind(file, *file)).collect();
    mounts.push(bind(library, "/opt/vendor/liblzma.so.5"));
    let args = vec!["/usr/bin/xz".into(), "--version".into()];
    let spec = ContainerSpec { mounts, args, ..shell("unknown", "") };
    let (_, log) = host.run(&pod, spec.clone()).await;
    assert!(log.contains("liblzma.so.5: cannot open shared object file"), "{log}");
    let known = ContainerSpec { name: "known".into(), library_folders: vec!["/opt/vendor".into()], ..spec };
    let (_, log) = host.run(&pod, known).await;
    assert!(log.contains("liblzma 5"), "{log}");
    host.close().await;
}

const VENDOR_IMAGE: &str = "rk.test/vendor:1";

/// Files, and symbolic links with their targets.
type Layer<'a> = (&'a [&'a str], &'a [(&'a str, &'a str)]);

/// Imports busybox with further layers.
fn import(host: &Host, layers: &[Layer<'_>]) {
    let mut tars = vec![busybox_layer()];
    for (files, links) in layers {
        let mut tar = tar::Builder::new(Vec::new());
        files.iter().for_each(|file| tar_entry(&mut tar, file, 0o644, b"image\n"));
        links.iter().for_each(|(path, target)| tar_link(&mut tar, path, target));
        tars.push(tar.into_inner().unwrap());
    }
    host.runtime.images().import(&docker_archive(VENDOR_IMAGE, &tars)[..]).unwrap();
}

async fn run_with(host: &Host, pod: &PodId, spec: ContainerSpec, edits: &LayerEdits) -> String {
    let log = host.log_path(&format!("{pod}.log"));
    let spec = ContainerSpec { log_path: Some(log.clone()), ..spec };
    let id = host.runtime.create_container_with(pod, spec, edits).await.unwrap();
    host.runtime.start_container(&id).await.unwrap();
    host.wait(&id).await;
    log_text(&log).replace("stdout F ", "")
}

#[tokio::test(flavor = "multi_thread")]
async fn links_and_mounts_replace_entries_of_the_image() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let (driver, outside) = (host.dir.path().join("driver"), host.dir.path().join("outside"));
    fs::write(&driver, "host\n").unwrap();
    fs::create_dir(&outside).unwrap();
    let links = [
        ("lib", "usr/lib"),
        ("usr/lib/liba.so.1.2", "dangling"),
        ("usr/lib/libb.so.1", "other"),
        ("opt", outside.to_str().unwrap()),
    ];
    import(&host, &[(&["usr/lib/liba.so.1", "usr/lib/other"], &links)]);
    let mut edits = LayerEdits::default();
    edits.mount_points = vec!["/lib/liba.so.1.2".into(), "/lib/libb.so.1".into()];
    edits.links =
        vec![("/lib/liba.so.1".into(), "liba.so.1.2".into()), ("/opt/liba.so".into(), "/lib/liba.so.1".into())];
    edits.library_dirs = vec!["/opt".into()];
    let script = "readlink /lib/liba.so.1; cat /opt/liba.so /lib/libb.so.1 /lib/other; \
                  grep -c /opt/liba.so /etc/ld.so.cache; stat -c %u:%a /usr/lib /etc/ld.so.cache /opt/liba.so";
    let mounts = edits.mount_points.iter().map(|path| bind(&driver, path)).collect();
    let spec = ContainerSpec { image: VENDOR_IMAGE.into(), mounts, readonly_rootfs: true, ..shell("main", script) };
    for (id, own_users) in [("plain", false), ("userns", true)] {
        if own_users && let Err(reason) = runtime::check_user_namespaces() {
            skip::because!("{reason}");
            continue;
        }
        let pod = host.pod_with(PodSpec { id: id.into(), hostname: id.into(), own_users, ..PodSpec::default() }).await;
        let log = run_with(&host, &pod, spec.clone(), &edits).await;
        assert_eq!(log, "liba.so.1.2\nhost\nhost\nimage\n1\n0:755\n0:644\n0:777\n", "{id}");
    }
    assert_eq!(fs::read_dir(&outside).unwrap().count(), 0);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn linked_library_is_found_before_and_after_ldconfig() {
    let files = ["/lib64/ld-linux-x86-64.so.2", "/lib/x86_64-linux-gnu/libc.so.6", "/usr/bin/xz", "/sbin/ldconfig"]
        .map(Path::new);
    let library = Path::new("/lib/x86_64-linux-gnu/liblzma.so.5");
    if !can_run() {
        return;
    }
    if let Some(missing) = files.iter().chain([&library]).find(|file| !file.exists()) {
        skip::because!("no {} (Debian package xz-utils)", missing.display());
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("ldconfig").await;
    let mut mounts: Vec<Mount> = files.iter().map(|file| bind(file, *file)).collect();
    mounts.push(bind(library, "/opt/vendor/liblzma.so.5.99"));
    let mut edits = LayerEdits::default();
    edits.links = vec![("/opt/vendor/liblzma.so.5".into(), "liblzma.so.5.99".into())];
    edits.library_dirs = vec!["/opt/vendor".into()];
    let spec = ContainerSpec { mounts, ..shell("main", "/usr/bin/xz -V && /sbin/ldconfig && /usr/bin/xz -V") };
    let log = run_with(&host, &pod, spec, &edits).await;
    assert_eq!(log.matches("liblzma 5").count(), 2, "{log}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn image_is_inspected_as_a_container_sees_it() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let links = [
        ("usr/local/cuda", "/etc/alternatives/cuda"),
        ("etc/alternatives/cuda", "../../../usr/local/cuda-13"),
        ("out", host.dir.path().to_str().unwrap()),
    ];
    let upper = ["usr/local/cuda-13/.wh.old", "usr/local/cuda-13/new"];
    import(&host, &[(&["usr/local/cuda-13/old", "usr/local/cuda-13/kept"], &[]), (&upper, &links)]);
    let images = host.runtime.images();
    let names = images.inspect(&images.get(VENDOR_IMAGE).unwrap(), |open_dir| {
        assert_eq!(open_dir(Path::new("/out")).unwrap_err().kind(), std::io::ErrorKind::NotFound);
        let dir = open_dir(Path::new("/usr/local/cuda")).unwrap();
        let entries = fs::read_dir(format!("/proc/self/fd/{}", dir.as_raw_fd())).unwrap();
        entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect::<BTreeSet<_>>()
    });
    assert_eq!(Vec::from_iter(names.unwrap()), ["kept", "new"]);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hook_gets_container_state_and_its_failure_aborts_creation() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("hooks").await;
    let told = host.dir.path().join("state.json");
    let hook = |script: String| Hook {
        stage: HookStage::CreateContainer,
        path: "/bin/sh".into(),
        args: vec!["sh".into(), "-c".into(), script],
        env: vec!["PATH=/bin:/usr/bin".into()],
        timeout_seconds: Some(20),
    };
    let hooks = vec![hook(format!("cat > {}", told.display()))];
    let (status, log) = host.run(&pod, ContainerSpec { hooks, ..shell("made", "echo runs") }).await;
    assert_eq!(log, "stdout F runs\n");
    let state: serde_json::Value = serde_json::from_slice(&fs::read(&told).unwrap()).unwrap();
    assert_eq!(state["id"], status.id.as_str());
    let bundle = PathBuf::from(state["bundle"].as_str().unwrap());
    assert!(bundle.join("config.json").exists(), "{state}");
    let failing = ContainerSpec { hooks: vec![hook("exit 3".into())], ..shell("refused", "echo runs") };
    let error = host.runtime.create_container(&pod, failing).await.unwrap_err();
    assert!(error.to_string().contains("hook"), "{error}");
    host.close().await;
}

/// CSI drivers mount the host's `/dev`, simulated here by a directory. Its contents must stay, and only mount points
/// may be added.
#[tokio::test(flavor = "multi_thread")]
async fn container_can_mount_host_dev() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("dev").await;
    let dev = host.dir.path().join("dev");
    fs::create_dir(&dev).unwrap();
    for name in ["fd", "ptmx", "disk"] {
        fs::write(dev.join(name), format!("{name}\n")).unwrap();
    }
    let note = host.dir.path().join("note");
    fs::write(&note, "note\n").unwrap();
    let mounts = vec![bind(&note, "/dev/note"), bind(&dev, "/dev")];
    let script = "cat /dev/fd /dev/ptmx /dev/disk /dev/note; ( : > /dev/disk ) || echo kept";
    let (_, log) = host.run(&pod, ContainerSpec { mounts, ..shell("driver", script) }).await;
    for line in ["fd", "ptmx", "disk", "note", "kept"] {
        assert!(log.contains(&format!("stdout F {line}\n")), "{log}");
    }
    let mut left: Vec<_> = fs::read_dir(&dev).unwrap().map(|entry| entry.unwrap().file_name()).collect();
    left.sort();
    assert_eq!(left, ["disk", "fd", "note", "ptmx", "shm"]);
    assert_eq!(fs::read_to_string(dev.join("note")).unwrap(), "");
    host.close().await;
}
