//! Containers without the system calls and flags that are newer than Linux 5.10.

use crate::confinement::{bind, both};
use crate::support::{Host, can_run, shell};
use runtime::ContainerSpec;
use runtime::spec::{Mount, MountKind};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
};
use std::path::Path;

/// Runs `work` on a thread on which, and in whose child processes, the call fails if it matches one of the rules or
/// there are none.
fn without<T: Send>(calls: Vec<(i64, Vec<SeccompRule>, i32)>, work: impl AsyncFnOnce() -> T + Send) -> T {
    let filtered = || {
        for (call, rules, errno) in calls {
            let (action, arch) = (SeccompAction::Errno(errno.cast_unsigned()), std::env::consts::ARCH);
            let filter =
                SeccompFilter::new([(call, rules)].into(), SeccompAction::Allow, action, arch.try_into().unwrap());
            seccompiler::apply_filter(&BpfProgram::try_from(filter.unwrap()).unwrap()).unwrap();
        }
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work())
    };
    std::thread::scope(|scope| scope.spawn(filtered).join().unwrap())
}

fn linux_5_10() -> Vec<(i64, Vec<SeccompRule>, i32)> {
    let flag = SeccompCondition::new(2, SeccompCmpArgLen::Dword, SeccompCmpOp::Eq, libc::CLOSE_RANGE_CLOEXEC.into());
    let with_flag = SeccompRule::new(vec![flag.unwrap()]).unwrap();
    vec![(libc::SYS_mount_setattr, Vec::new(), libc::ENOSYS), (libc::SYS_close_range, vec![with_flag], libc::EINVAL)]
}

#[test]
fn mounts_devices_and_descriptors_are_the_same_as_on_a_new_kernel() {
    if !can_run() {
        return;
    }
    let report = async || {
        let host = Host::new().await;
        let (pod, data) = (host.pod("p").await, host.dir.path().join("data"));
        std::fs::create_dir_all(data.join("inner")).unwrap();
        let tmpfs = MountKind::Tmpfs { size: Some(1 << 20), mode: None };
        let mounts = vec![
            bind("/read-only", data.clone(), true),
            bind("/data", data.clone(), false),
            bind("/data/inner", data, true),
            bind("/dev/passwd", "/etc/passwd".into(), true),
            Mount { kind: tmpfs, ..bind("/memory", "/".into(), false) },
        ];
        let spec = ContainerSpec { mounts, readonly_rootfs: true, ..shell("", "") };
        let script = "busybox cut -d' ' -f5,6 /proc/self/mountinfo | busybox sort; busybox ls /dev /proc/self/fd";
        let report = both(&host, &pod, "report", spec, script).await;
        host.close().await;
        report
    };
    let old = without(linux_5_10(), report);
    assert!(old[1].contains("/read-only ro,") && old[1].contains("/sys ro,nosuid,nodev,noexec"), "{}", old[1]);
    assert_eq!(old, without(Vec::new(), report));
}

#[test]
fn the_shim_is_read_only_and_a_recursive_read_only_mount_is_refused() {
    if !can_run() {
        return;
    }
    without(linux_5_10(), async || {
        let host = Host::new().await;
        let pod = host.pod("p").await;
        let shim = host.runtime.pod_status(&pod).unwrap().shim_pid;
        let flags = nix::sys::statvfs::statvfs(Path::new(&format!("/proc/{shim}/exe"))).unwrap().flags();
        assert!(flags.contains(nix::sys::statvfs::FsFlags::ST_RDONLY));
        let kind = MountKind::Bind { source: host.dir.path().into(), recursive_readonly: true };
        let mounts = vec![Mount { kind, ..bind("/data", "/".into(), true) }];
        let created = host.runtime.create_container(&pod, ContainerSpec { mounts, ..shell("c", "true") }).await;
        let error = created.unwrap_err().to_string();
        assert!(error.ends_with("cannot mount /data: a recursive read-only mount needs Linux 5.12"), "{error}");
        host.close().await;
    });
}

#[test]
fn the_self_test_fails_without_exec_and_leaves_nothing() {
    if !can_run() {
        return;
    }
    let (dir, cgroup) = (tempfile::tempdir().unwrap(), format!("/rk-self-test-parent-{}", std::process::id()));
    let exe = Path::new(env!("CARGO_BIN_EXE_rk-shim-test"));
    let test = |calls| {
        // The self-test has its own executor.
        let run = || runtime::try_container(dir.path(), &cgroup, exe);
        without(calls, async || std::thread::scope(|scope| scope.spawn(run).join().unwrap()))
    };
    test(linux_5_10()).unwrap();
    let error = test(vec![(libc::SYS_pidfd_open, Vec::new(), libc::ENOSYS)]).unwrap_err();
    assert!(error.to_string().contains("Function not implemented"), "{error}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    assert!(["", "/memory"].iter().all(|v1| !Path::new(&format!("/sys/fs/cgroup{v1}{cgroup}")).exists()));
}
