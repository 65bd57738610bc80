//! Tests of pods with user namespaces.

use crate::confinement::bind;
use crate::sessions::{command, outcome};
use crate::support::{Host, can_run, long_running, shell};
use runtime::spec::{ContainerSpec, Device, PodId, PodSpec, UserSpec};
use std::fs;
use std::os::unix::fs::{MetadataExt, chown};

fn can_run_here() -> bool {
    let reason = runtime::check_user_namespaces().err();
    if let Some(reason) = &reason {
        skip::because!("{reason}");
    }
    reason.is_none() && can_run()
}

async fn pod(host: &Host, spec: PodSpec) -> PodId {
    host.pod_with(PodSpec { hostname: "own".into(), own_users: true, ..spec }).await
}

/// The host UID of a container's init process.
fn uid(host: &Host, pod: &PodId) -> u32 {
    let status = host.runtime.pod_status(pod).unwrap();
    let text = fs::read_to_string(format!("/proc/{}/status", status.containers[0].pid)).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix("Uid:")).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_root_is_unprivileged_on_host_but_owns_its_files() {
    if !can_run_here() {
        return;
    }
    let host = Host::new().await;
    let pod = pod(&host, PodSpec { id: "own".into(), ..PodSpec::default() }).await;
    let source = host.dir.path().join("source");
    fs::create_dir(&source).unwrap();
    fs::write(source.join("file"), "text").unwrap();
    chown(source.join("file"), Some(33), Some(34)).unwrap();
    let (host_path, container_path) = ("/dev/zero".into(), "/dev/nought".into());
    let spec = ContainerSpec {
        mounts: vec![bind("/data", source.clone(), false)],
        devices: vec![Device { host_path, container_path, permissions: "r".into(), ..Device::default() }],
        cwd: "/made/for/it".into(),
        ..shell("", "")
    };
    let script = "read inside outside count < /proc/self/uid_map; echo $inside $count; hostname; \
                  stat -c %u:%g /data/file /bin/busybox /made/for/it /dev/shm; touch /data/new here /dev/shm/x; \
                  chown 5:6 /data/file; head -c 3 /dev/nought | wc -c; echo by name > /dev/stdout";
    let expected = "0 65536\nown\n33:34\n0:0\n0:0\n0:0\n3\nby name\n";
    let first = ContainerSpec { args: shell("", script).args, name: "first".into(), ..spec.clone() };
    let (status, log) = host.run(&pod, first).await;
    assert_eq!(log.replace("stdout F ", ""), expected);
    let owner = |name: &str| fs::metadata(source.join(name)).map(|file| (file.uid(), file.gid())).unwrap();
    assert_eq!((owner("new"), owner("file")), ((0, 0), (5, 6)));
    chown(source.join("file"), Some(33), Some(34)).unwrap();
    host.runtime.remove_container(&status.id).await.unwrap();

    let id = host.start(&pod, ContainerSpec { args: long_running("").args, name: "second".into(), ..spec }).await;
    assert!(uid(&host, &pod) > 1 << 30);
    let (code, out, err) = outcome(host.runtime.exec(&id, command(&["sh", "-c", script])).await.unwrap()).await;
    assert_eq!((code, out.as_str(), err.as_str()), (0, expected, ""));
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_have_different_ids_also_after_a_restart_of_the_runtime() {
    if !can_run_here() {
        return;
    }
    let mut host = Host::new().await;
    let mut seen = Vec::new();
    for id in ["a", "b", "c"] {
        if id == "c" {
            host.runtime = host.reopen().await;
        }
        let pod = pod(&host, PodSpec { id: id.into(), ..PodSpec::default() }).await;
        host.start(&pod, long_running("c")).await;
        seen.push(uid(&host, &pod));
    }
    assert!(seen.is_sorted_by(|one, next| next - one == 1 << 16), "{seen:?}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn user_namespace_pod_can_share_pid_namespace() {
    if !can_run_here() {
        return;
    }
    let host = Host::new().await;
    let pod = pod(&host, PodSpec { id: "pids".into(), share_process_namespace: true, ..PodSpec::default() }).await;
    let (_, log) =
        host.run(&pod, shell("c", "cat /proc/1/comm; stat -c %u /proc/$$; ls /proc/1/root/ || echo shut")).await;
    assert!(log.contains("F rk-pause\n") && log.contains("F 0\n") && log.contains("F shut\n"), "{log}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_unsupported_settings_with_user_namespace() {
    if !can_run_here() {
        return;
    }
    let host = Host::new().await;
    let shares = PodSpec { id: "shares".into(), own_users: true, host_network: true, ..PodSpec::default() };
    let error = host.runtime.run_pod(shares).await.unwrap_err();
    assert!(error.to_string().contains("uses the host's network"), "{error}");
    let pod = pod(&host, PodSpec { id: "own".into(), ..PodSpec::default() }).await;
    let volume = ContainerSpec { mounts: vec![bind("/x", "/proc/sys".into(), true)], ..shell("volume", "true") };
    let user = UserSpec { uid: Some(70_000), ..UserSpec::default() };
    let user = ContainerSpec { user, ..shell("user", "true") };
    for (spec, told) in [(volume, "MOUNT_ATTR_IDMAP on /proc/sys"), (user, "70000")] {
        let error = host.runtime.create_container(&pod, spec).await.unwrap_err();
        assert!(error.to_string().contains(told), "{error}");
    }
    host.close().await;
}
