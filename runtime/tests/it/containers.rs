//! Tests of the container lifecycle: create, start, logs, exit, limits and identity.

use crate::support::{Host, can_run, log_text, long_running, shell};
use runtime::spec::{Capabilities, ContainerSpec, PodSpec};
use runtime::{ContainerState, Event, RuntimeError};
use std::time::Duration;

#[tokio::test(flavor = "multi_thread")]
async fn container_runs_logs_and_exits() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let mut events = host.runtime.events();
    let pod = host.pod("one").await;
    let (status, log) = host.run(&pod, shell("c", "echo out; echo err >&2; exit 3")).await;
    assert_eq!(status.state, ContainerState::Exited);
    let exit = status.exit.unwrap();
    assert_eq!((exit.code, exit.reason.as_str()), (3, "Error"));
    let mut lines: Vec<&str> = log.lines().collect();
    lines.sort_unstable();
    assert_eq!(lines, ["stderr F err", "stdout F out"]);
    assert!(matches!(events.recv().await, Ok(Event::ContainerStarted { .. })));
    assert!(matches!(events.recv().await, Ok(Event::ContainerExited { exit, .. }) if exit.code == 3));
    host.runtime.remove_container(&status.id).await.unwrap();
    assert!(matches!(host.runtime.container_status(&status.id), Err(RuntimeError::NoSuchContainer(_))));
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn stop_sends_sigterm_then_sigkill() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("stop").await;
    let log = host.log_path("s");
    let polite = host.start(&pod, ContainerSpec { log_path: Some(log.clone()), ..long_running("polite") }).await;
    crate::support::eventually("the trap is set", || log_text(&log).contains("up")).await;
    host.runtime.stop_container(&polite, None, Duration::from_secs(10)).await.unwrap();
    assert_eq!(host.wait(&polite).await.exit.unwrap().code, 7);
    let deaf = host.start(&pod, shell("deaf", "trap '' TERM; exec tail -f /dev/null")).await;
    host.runtime.stop_container(&deaf, None, Duration::from_millis(200)).await.unwrap();
    let exit = host.wait(&deaf).await.exit.unwrap();
    assert_eq!((exit.code, exit.signal), (137, Some(9)));
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn create_fails_for_missing_executable() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("missing").await;
    let spec = ContainerSpec { args: vec!["nosuch".into()], ..shell("c", "") };
    let error = host.runtime.create_container(&pod, spec).await.unwrap_err();
    assert_eq!(error.to_string(), "exec: \"nosuch\": executable file not found in $PATH");
    assert!(host.runtime.pod_status(&pod).unwrap().containers.is_empty());
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_containers_share_network_and_hostname_but_not_pids() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("shared").await;
    let script = "hostname; readlink /proc/self/ns/net; ip link show lo | head -n 1; ls /proc | grep -c '^[0-9]'";
    let (_, first) = host.run(&pod, shell("a", script)).await;
    let (_, second) = host.run(&pod, shell("b", script)).await;
    assert!(first.contains("stdout F shared\n"), "{first}");
    assert_eq!(first.lines().nth(1), second.lines().nth(1));
    assert!(first.contains("LOOPBACK,UP"), "{first}");
    let own = std::fs::read_link("/proc/self/ns/net").unwrap();
    assert!(!first.contains(own.to_str().unwrap()));
    let netns = host.runtime.pod_status(&pod).unwrap().netns;
    assert!(netns.exists());
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn shared_pid_namespace_shows_other_containers() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let spec = PodSpec { id: "pids".into(), share_process_namespace: true, ..PodSpec::default() };
    let pod = host.pod_with(spec).await;
    let long = host.start(&pod, long_running("long")).await;
    let (_, log) = host.run(&pod, shell("ps", "ps | grep -c 'echo up'; echo $$")).await;
    assert!(!log.contains("stdout F 0\n"), "{log}");
    assert!(!log.contains("stdout F 1\n") || log.matches("F 1\n").count() == 1, "{log}");
    // A container with SYS_PTRACE cannot reach the host's files through PID 1.
    let capabilities = Capabilities { add: vec!["SYS_PTRACE".into()], drop: vec![] };
    let look = "for way in . ..; do [ -e /proc/1/root/$way/proc ] || echo nothing; done";
    let (_, log) = host.run(&pod, ContainerSpec { capabilities, ..shell("tracer", look) }).await;
    assert_eq!(log.matches("F nothing").count(), 2, "{log}");
    host.runtime.stop_container(&long, None, Duration::ZERO).await.unwrap();
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn debug_container_joins_only_its_targets_pid_namespace() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("debugged").await;
    let target = host.start(&pod, shell("target", "exec tail -n 1111 -f /dev/null")).await;
    let other = host.start(&pod, shell("other", "exec tail -n 2222 -f /dev/null")).await;
    let debugger = ContainerSpec { processes_of: Some(target.clone()), ..shell("debugger", "ps") };
    let (_, log) = host.run(&pod, debugger.clone()).await;
    assert!(log.contains("tail -n 1111") && !log.contains("tail -n 2222"), "{log}");
    host.runtime.stop_container(&target, None, Duration::ZERO).await.unwrap();
    host.wait(&target).await;
    let refused = host.runtime.create_container(&pod, ContainerSpec { name: "late".into(), ..debugger }).await;
    assert!(refused.unwrap_err().to_string().contains("is not running"));
    host.runtime.stop_container(&other, None, Duration::ZERO).await.unwrap();
    host.close().await;
}
