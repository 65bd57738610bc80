//! Images and running containers that put devices, FIFOs and links where the runtime opens or creates a file.

use crate::confinement::bind;
use crate::sessions::{command, outcome};
use crate::support::{DEADLINE, Host, busybox_layer, can_run, docker_archive, long_running, shell};
use runtime::spec::{ContainerId, ContainerSpec, Device, ExecSpec, UserSpec};
use std::fs;
use std::os::unix::fs::symlink;
use tar::EntryType;

const IMAGE: &str = "rk.test/special:1";

/// Imports busybox with special files at `paths`. Major number 60 is for experiments and has no driver, so opening such a
/// device fails.
fn import(host: &Host, kind: EntryType, paths: &[&str]) {
    let mut tar = tar::Builder::new(Vec::new());
    for path in paths {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(kind);
        header.set_size(0);
        header.set_mode(0o666);
        header.set_device_major(60).unwrap();
        header.set_device_minor(0).unwrap();
        tar.append_data(&mut header, path, std::io::empty()).unwrap();
    }
    host.runtime.images().import(&docker_archive(IMAGE, &[busybox_layer(), tar.into_inner().unwrap()])[..]).unwrap();
}

/// Runs a script that must succeed, and returns its output.
async fn exec(host: &Host, id: &ContainerId, script: &str, spec: ExecSpec) -> String {
    let spec = ExecSpec { args: command(&["sh", "-c", script]).args, ..spec };
    let session = tokio::time::timeout(DEADLINE, host.runtime.exec(id, spec)).await.expect("exec blocks");
    let (code, out, err) = outcome(session.unwrap()).await;
    assert_eq!(code, 0, "{err}");
    out
}

#[tokio::test(flavor = "multi_thread")]
async fn special_files_of_an_image_are_not_opened() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("special").await;
    let paths =
        ["etc/passwd", "etc/group", "etc/ld.so.cache", "etc/ld.so.conf.d/00-rk-devices.conf", "etc/ld.so.conf", "file"];

    for kind in [EntryType::Char, EntryType::Block, EntryType::Fifo] {
        import(&host, kind, &paths);
        let spec = ContainerSpec {
            image: IMAGE.into(),
            library_folders: vec!["/opt".into()],
            mounts: vec![bind("/file", "/bin/busybox".into(), true)],
            ..long_running("main")
        };
        let id = host.start(&pod, spec).await;

        let user = Some(UserSpec { uid: Some(33), ..UserSpec::default() });
        let script = "test -f /etc/ld.so.cache && grep ^Uid /proc/self/status | busybox cut -f2";
        assert_eq!(exec(&host, &id, script, ExecSpec { user, ..ExecSpec::default() }).await, "33\n", "{kind:?}");
        host.runtime.remove_container(&id).await.unwrap();
    }
    host.close().await;
}

/// NSS would block on these files. With regular ones, it would load the image's libraries.
#[tokio::test(flavor = "multi_thread")]
async fn home_without_a_value_does_not_start_a_lookup_in_the_image() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("home").await;
    import(&host, EntryType::Fifo, &["etc/nsswitch.conf", "etc/passwd"]);

    let spec = ContainerSpec { image: IMAGE.into(), env: vec!["HOME".into()], ..shell("main", "echo $HOME") };
    let (_, log) = tokio::time::timeout(DEADLINE, host.run(&pod, spec)).await.expect("the start blocks");
    assert_eq!(log, "stdout F /\n");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exec_does_not_open_what_a_container_puts_in_dev() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("exec").await;
    let id = host.start(&pod, ContainerSpec { stdin: true, ..shell("main", "cat") }).await;
    let run = async |script: &str| exec(&host, &id, script, ExecSpec::default()).await;
    assert_eq!(run("readlink /proc/self/fd/0").await, "/dev/null\n");

    for replace in ["ln -s /proc/version", "busybox mkfifo"] {
        run(&format!("rm /dev/null; {replace} /dev/null")).await;
        assert_eq!(run("cat").await, "", "{replace}");
    }

    run("rm /dev/ptmx; ln -s zero /dev/ptmx").await;
    let error = host.runtime.exec(&id, ExecSpec { tty: true, ..command(&["true"]) }).await.map(drop).unwrap_err();
    assert!(error.to_string().contains("/dev/ptmx: it is not the character device 5:2"), "{error}");
    host.close().await;
}

/// The path of a program can start with `/proc/self/fd`.
#[tokio::test(flavor = "multi_thread")]
async fn no_directory_is_open_when_the_program_is_executed() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("descriptors").await;
    host.runtime.create_container(&pod, shell("main", "true")).await.unwrap();

    let pid = host.runtime.pod_status(&pod).unwrap().containers[0].pid;
    let open: Vec<_> = fs::read_dir(format!("/proc/{pid}/fd")).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(open.len() > 3 && !open.iter().any(|path| path.is_dir()), "{open:?}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn device_is_not_created_through_a_directory_that_the_pod_can_change() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("devices").await;
    let volume = host.dir.path().join("volume");
    fs::create_dir(&volume).unwrap();
    symlink("/mnt", volume.join("link")).unwrap();
    let with_device = |path: &str, script: &str| {
        let permissions = "r".into();
        let device =
            Device { host_path: "/dev/zero".into(), container_path: path.into(), permissions, ..Device::default() };
        let mounts = vec![bind("/data", volume.clone(), false), bind("/dev/data", volume.clone(), false)];
        ContainerSpec { devices: vec![device], mounts, ..shell("main", script) }
    };

    for path in ["/dev/shm/dir/disk", "/dev/.staged-1/disk"] {
        let error = host.runtime.create_container(&pod, with_device(path, "true")).await.unwrap_err().to_string();
        assert!(error.contains(&format!("cannot create a device at {path}")), "{error}");
    }

    // The container can open device nodes in its root file system.
    let (_, log) = host.run(&pod, with_device("/data/link/disk", "head -c 3 /mnt/disk | wc -c")).await;
    assert_eq!(log, "stdout F 3\n");
    assert_eq!(fs::read_dir(&volume).unwrap().count(), 1);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn link_of_sysfs_does_not_lead_a_mount_into_a_volume() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let pod = host.pod("sysfs").await;
    let volume = host.dir.path().join("volume");
    fs::create_dir(&volume).unwrap();
    symlink("/dev", volume.join("link")).unwrap();

    // `/sys/class/net/lo` is a link to the first path.
    let mounts = ["/sys/devices/virtual/net/lo", "/sys/class/net/lo/link"].map(|at| bind(at, volume.clone(), false));
    let spec = ContainerSpec { mounts: mounts.into(), ..shell("main", "true") };
    let created = host.runtime.create_container(&pod, spec).await;

    assert_eq!(fs::read_dir(&volume).unwrap().count(), 1, "the volume was used as /dev");
    let error = created.unwrap_err().to_string();
    assert!(error.contains("cannot mount /sys/class/net/lo/link"), "{error}");

    let mounts = ["/sys/kernel", "/sys/module"].map(|at| bind(at, volume.clone(), true));
    let spec = ContainerSpec { mounts: mounts.into(), ..shell("two", "echo /sys/kernel/* /sys/module/*") };
    assert_eq!(host.run(&pod, spec).await.1, "stdout F /sys/kernel/link /sys/module/link\n");
    host.close().await;
}
