//! Tests of recovery after rk or a shim dies.

use crate::support::{Host, can_run, eventually, log_text, shell};
use runtime::spec::ContainerSpec;
use runtime::{ContainerState, Event, PodPhase};

#[tokio::test(flavor = "multi_thread")]
async fn new_runtime_adopts_running_containers() {
    if !can_run() {
        return;
    }
    let mut host = Host::new().await;
    let pod = host.pod("adopt").await;
    let log = host.log_path("a");
    let script = "busybox mkfifo /tmp/words; echo ready; \
                  until [ \"$word\" = stop ]; do read word < /tmp/words; echo $word; done; exit 9";
    let id = host.start(&pod, ContainerSpec { log_path: Some(log.clone()), ..shell("c", script) }).await;
    eventually("it reads", || log_text(&log).contains("ready")).await;
    let before = host.runtime.container_status(&id).unwrap();
    let ended = host.runtime.create_container(&pod, shell("gone", "exit 2")).await.unwrap();
    host.runtime.start_container(&ended).await.unwrap();
    host.wait(&ended).await;

    host.runtime = host.reopen().await;
    let after = host.runtime.container_status(&id).unwrap();
    assert_eq!((after.state, after.pid), (ContainerState::Running, before.pid));
    assert_eq!(after.started_at, before.started_at);
    assert_eq!(host.runtime.container_status(&ended).unwrap().exit.unwrap().code, 2);
    for word in ["more", "stop"] {
        let spec = crate::sessions::command(&["sh", "-c", &format!("echo {word} > /tmp/words")]);
        crate::sessions::outcome(host.runtime.exec(&id, spec).await.unwrap()).await;
        eventually("the log grows", || log_text(&log).contains(word)).await;
    }
    assert_eq!(host.wait(&id).await.exit.unwrap().code, 9);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn half_removed_unstarted_container_does_not_count_as_failed() {
    if !can_run() {
        return;
    }
    let mut host = Host::new().await;
    let pod = host.pod("half").await;
    let unstarted = host.runtime.create_container(&pod, shell("unstarted", "exit 0")).await.unwrap();
    let started = host.start(&pod, crate::support::long_running("started")).await;
    for id in [&unstarted, &started] {
        // The first half of a removal.
        host.runtime.stop_container(id, None, std::time::Duration::ZERO).await.unwrap();
        assert_eq!(host.runtime.container_status(id).unwrap().exit.unwrap().code, 137);
    }
    host.runtime = host.reopen().await;
    let left: Vec<_> = host.runtime.pod_status(&pod).unwrap().containers.into_iter().map(|one| one.id).collect();
    assert_eq!(left, [started]);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn container_with_a_path_as_its_layer_is_removed_at_start() {
    if !can_run() {
        return;
    }
    let mut host = Host::new().await;
    let pod = host.pod("layers").await;
    let valid = host.start(&pod, crate::support::long_running("valid")).await;
    let invalid = host.start(&pod, crate::support::long_running("invalid")).await;
    let pid = host.runtime.container_status(&invalid).unwrap().pid;

    // Earlier releases wrote such a record for an image with a path in `rootfs.diff_ids`.
    let path = host.dir.path().join(format!("run/pods/{pod}/c/{invalid}/container.json"));
    let mut record: serde_json::Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
    record["layers"][0] = host.dir.path().join("outside").display().to_string().into();
    std::fs::write(&path, record.to_string()).unwrap();

    host.runtime = host.reopen().await;
    let left: Vec<_> = host.runtime.pod_status(&pod).unwrap().containers.into_iter().map(|one| one.id).collect();
    assert_eq!(left, [valid]);
    assert!(!std::path::Path::new(&format!("/proc/{pid}")).exists());
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_is_cleaned_up_when_its_shim_dies() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let mut events = host.runtime.events();
    let pod = host.pod("dies").await;
    let id = host.start(&pod, crate::support::long_running("c")).await;
    let status = host.runtime.container_status(&id).unwrap();
    let shim = host.runtime.pod_status(&pod).unwrap().shim_pid;
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(shim), nix::sys::signal::Signal::SIGKILL).unwrap();
    loop {
        let event = tokio::time::timeout(crate::support::DEADLINE, events.recv()).await.unwrap().unwrap();
        if matches!(event, Event::PodGone { .. }) {
            break;
        }
    }
    assert!(matches!(host.runtime.pod_status(&pod).unwrap().phase, PodPhase::Gone { .. }));
    let exit = host.runtime.container_status(&id).unwrap().exit.unwrap();
    assert_eq!((exit.code, exit.reason.as_str()), (137, "ContainerStatusUnknown"));
    // An unreaped zombie also has no executable.
    assert!(std::fs::read_link(format!("/proc/{}/exe", status.pid)).is_err());
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn containers_survive_runtime_process_kill() {
    if !can_run() {
        return;
    }
    use tokio::io::AsyncBufReadExt;
    let mut host = Host::new().await;
    let mut holder = tokio::process::Command::new(env!("CARGO_BIN_EXE_rk-shim-test"))
        .arg("hold")
        .args([host.dir.path().to_str().unwrap(), &host.cgroup, crate::support::IMAGE])
        .stdout(std::process::Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = tokio::io::BufReader::new(holder.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(crate::support::DEADLINE, lines.next_line()).await.unwrap().unwrap();
    let id = runtime::ContainerId::new(line.unwrap());
    holder.kill().await.unwrap();

    host.runtime = host.reopen().await;
    let pod = host.runtime.list_pods().pop().unwrap();
    assert_eq!(pod.phase, PodPhase::Ready);
    assert_eq!(host.runtime.container_status(&id).unwrap().state, ContainerState::Running);
    let shim = nix::unistd::Pid::from_raw(pod.shim_pid);
    assert_eq!(nix::unistd::getsid(Some(shim)).unwrap(), shim, "a session of its own");
    let groups = std::fs::read_to_string(format!("/proc/{shim}/cgroup")).unwrap();
    assert!(groups.contains(&format!(":pids:{}/shims\n", host.cgroup)) || groups.contains("0::/rkrt"), "{groups}");
    let spec = crate::sessions::command(&["sh", "-c", "echo now > /tmp/stop"]);
    crate::sessions::outcome(host.runtime.exec(&id, spec).await.unwrap()).await;
    assert_eq!(host.wait(&id).await.exit.unwrap().code, 6);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn removes_container_during_creation() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("half-made").await;
    let remove = async {
        loop {
            let containers = host.runtime.pod_status(&pod).unwrap().containers;
            if let Some(container) = containers.first() {
                return host.runtime.remove_container(&container.id).await;
            }
            tokio::task::yield_now().await;
        }
    };
    let (made, removed) = tokio::join!(host.runtime.create_container(&pod, crate::support::long_running("c")), remove);
    removed.unwrap();
    // Whether or not creation finished in time, nothing may be left.
    drop(made);
    assert!(host.runtime.pod_status(&pod).unwrap().containers.is_empty());
    host.close().await;
}
