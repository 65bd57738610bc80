//! Tests of device support: mounted libraries, OCI hooks and the host's `/dev`.

use crate::support::{Host, can_run, shell};
use runtime::ContainerSpec;
use runtime::spec::{Hook, HookStage, Mount, MountKind, Propagation};
use std::fs;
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
    assert_eq!(left, ["disk", "fd", "note", "ptmx"]);
    assert_eq!(fs::read_to_string(dev.join("note")).unwrap(), "");
    host.close().await;
}
