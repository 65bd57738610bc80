//! The mounts and links of a container. The expected values are those in the CDI specifications that NVIDIA's container
//! toolkit generates for such layouts, unless a comment says otherwise.

use crate::support::{Machine, VERSION};
use gpu::{Gpus, Injection};
use nix::sys::stat::makedev;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, lchown, symlink};
use std::path::Path;
use std::process::Command;

/// Also has every library under each of its names.
const COMMON_DIR: &str = "/usr/local/nvidia/lib64";

/// `@` stands for the driver version in all paths.
fn versioned(text: &str) -> String {
    text.replace('@', VERSION)
}

fn files(machine: &Machine, paths: &[&str]) {
    paths.iter().for_each(|path| machine.write(&versioned(path), ""));
}

fn link(machine: &Machine, path: &str, target: &str) {
    let path = machine.path(&versioned(path));
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    symlink(versioned(target), path).unwrap();
}

fn library(machine: &Machine, path: &str, soname: &str) {
    files(machine, &[path]);
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-nostdlib", "-xc", "/dev/null", &format!("-Wl,-soname,{}", versioned(soname)), "-o"]);
    assert!(compiler.arg(machine.path(&versioned(path))).status().unwrap().success());
}

/// Moves the fake driver to another directory.
fn move_driver(machine: &Machine, dir: &str) {
    fs::create_dir_all(machine.path(dir).parent().unwrap()).unwrap();
    fs::rename(machine.path("usr/lib64"), machine.path(dir)).unwrap();
}

async fn inject(machine: &Machine, capabilities: &str) -> Injection {
    Gpus::look(machine.settings()).await.injection(&["GPU-0".to_owned()], Some(capabilities)).unwrap()
}

fn text(path: &Path) -> String {
    path.to_str().unwrap().replace(VERSION, "@")
}

fn mounts(injection: &Injection) -> Vec<String> {
    injection.edits.mounts.iter().map(|mount| text(&mount.container)).collect()
}

/// The host file, relative to the fake host's root, that is mounted at `path`.
fn source(machine: &Machine, injection: &Injection, path: &str) -> Option<String> {
    let mount = injection.edits.mounts.iter().find(|mount| text(&mount.container) == path)?;
    Some(text(mount.host.strip_prefix(machine.path("")).unwrap()))
}

/// The links below `dir`, as `name -> target`.
fn links(injection: &Injection, dir: &str) -> Vec<String> {
    let show =
        |link: &gpu::Link| Some(format!("{} -> {}", text(link.path.strip_prefix(dir).ok()?), text(&link.target)));
    injection.links.iter().filter_map(show).collect()
}

#[tokio::test]
async fn creates_the_links_of_the_toolkit() {
    let machine = Machine::new("gpus 1\n");
    for (name, soname) in [
        ("libGLX_nvidia.so.@", "libGLX_nvidia.so.0"),
        ("libnvcuvid.so.@", "libnvcuvid.so.1"),
        ("libnvidia-allocator.so.@", "libnvidia-allocator.so.1"),
        ("libnvidia-egl-gbm.so.1.1.0", "libnvidia-egl-gbm.so.1"),
        ("libnvidia-opticalflow.so.@", "libnvidia-opticalflow.so.1"),
        ("libnvidia-vulkan-producer.so.@", "libnvidia-vulkan-producer.so.@"),
        ("vdpau/libvdpau_nvidia.so.@", "libvdpau_nvidia.so.1"),
    ] {
        library(&machine, &format!("usr/lib64/{name}"), soname);
    }
    for name in ["libnvcuvid", "libnvidia-encode", "libnvidia-ml"] {
        link(&machine, &format!("usr/lib64/{name}.so"), &format!("{name}.so.@"));
    }
    let injection = inject(&machine, "all").await;
    let expected = [
        "gbm/nvidia-drm_gbm.so -> ../libnvidia-allocator.so.1",
        "libGLX_indirect.so.0 -> libGLX_nvidia.so.@",
        "libGLX_nvidia.so.0 -> libGLX_nvidia.so.@",
        "libcuda.so -> libcuda.so.1",
        "libcuda.so.1 -> libcuda.so.@",
        "libnvcuvid.so -> libnvcuvid.so.1",
        "libnvcuvid.so.1 -> libnvcuvid.so.@",
        "libnvidia-allocator.so.1 -> libnvidia-allocator.so.@",
        "libnvidia-egl-gbm.so.1 -> libnvidia-egl-gbm.so.1.1.0",
        "libnvidia-encode.so -> libnvidia-encode.so.1",
        "libnvidia-encode.so.1 -> libnvidia-encode.so.@",
        "libnvidia-ml.so -> libnvidia-ml.so.1",
        "libnvidia-ml.so.1 -> libnvidia-ml.so.@",
        "libnvidia-opticalflow.so -> libnvidia-opticalflow.so.1",
        "libnvidia-opticalflow.so.1 -> libnvidia-opticalflow.so.@",
        "libnvidia-vulkan-producer.so -> libnvidia-vulkan-producer.so.@",
        "vdpau/libvdpau_nvidia.so.1 -> libvdpau_nvidia.so.@",
    ];
    assert_eq!(links(&injection, "/usr/lib64"), expected);
    assert_eq!(injection.edits.library_folders, ["/usr/lib64", "/usr/lib64/vdpau", COMMON_DIR].map(Path::new));
    let common = links(&injection, COMMON_DIR);
    for link in [
        "libcuda.so -> /usr/lib64/libcuda.so.@",
        "libnvidia-glcore.so.@ -> /usr/lib64/libnvidia-glcore.so.@",
        "libvdpau_nvidia.so.1 -> /usr/lib64/vdpau/libvdpau_nvidia.so.@",
    ] {
        assert!(common.iter().any(|known| known == link), "{link} is not in {common:?}");
    }
    let count = injection.edits.mounts.len() + injection.links.len();
    assert_eq!(injection.into_mounts().mounts.len(), count, "every link leads to a mount");
}

#[tokio::test]
async fn follows_debian_alternatives_inside_a_driver_container() {
    let machine = Machine::new("gpus 1\n");
    let (root, system) = ("run/nvidia/driver", "usr/lib/x86_64-linux-gnu");
    move_driver(&machine, &format!("{root}/{system}/nvidia/current"));
    for (path, target) in [
        (format!("{system}/libcuda.so.1"), format!("{system}/nvidia/current/libcuda.so.1")),
        ("usr/bin/nvidia-smi".into(), "usr/lib/nvidia/current/nvidia-smi".into()),
    ] {
        let alternative = format!("etc/alternatives/nvidia--{}", path.rsplit('/').next().unwrap());
        link(&machine, &format!("{root}/{path}"), &format!("/{alternative}"));
        link(&machine, &format!("{root}/{alternative}"), &format!("/{target}"));
    }
    link(&machine, &format!("{root}/var/run"), "/run");
    for path in [
        "usr/lib/nvidia/current/nvidia-smi",
        "usr/lib/x86_64-linux-gnu/libnvidia-tls.so.@",
        "usr/lib/x86_64-linux-gnu/libc.so.6",
        "run/nvidia-persistenced/socket",
        "lib/firmware/nvidia/@/gsp_ga10x.bin",
        "lib/firmware/nvidia/@/notes.txt",
        "lib/firmware/nvidia/535.261.03/gsp_ga10x.bin",
    ] {
        files(&machine, &[&format!("{root}/{path}")]);
    }
    // The toolkit does not look for sockets outside the driver root.
    files(&machine, &["run/nvidia-persistenced/socket", "run/nvidia-fabricmanager/socket"]);
    let injection = inject(&machine, "all").await;
    let expected = [
        "/lib/firmware/nvidia/@/gsp_ga10x.bin",
        "/run/nvidia-fabricmanager/socket",
        "/run/nvidia-persistenced/socket",
        "/usr/bin/nvidia-smi",
        "/usr/lib/x86_64-linux-gnu/libnvidia-tls.so.@",
        "/usr/lib/x86_64-linux-gnu/nvidia/current/libcuda.so.@",
        "/usr/lib/x86_64-linux-gnu/nvidia/current/libnvidia-encode.so.@",
        "/usr/lib/x86_64-linux-gnu/nvidia/current/libnvidia-glcore.so.@",
        "/usr/lib/x86_64-linux-gnu/nvidia/current/libnvidia-ml.so.@",
    ];
    assert_eq!(mounts(&injection), expected);
    let source = |path| source(&machine, &injection, path).unwrap();
    assert_eq!(source("/usr/bin/nvidia-smi"), format!("{root}/usr/lib/nvidia/current/nvidia-smi"));
    assert_eq!(source("/run/nvidia-persistenced/socket"), format!("{root}/run/nvidia-persistenced/socket"));
}

#[tokio::test]
async fn never_mounts_other_host_libraries() {
    let machine = Machine::new("gpus 1\n");
    let others = [
        "libc.so.6",
        "libssl.so.1.1",
        "libcudart.so.12",
        "libnvidia-container.so.1.17.8",
        "libcuda.so.535.261.03",
        "libnvidia-fbc.so",
    ];
    others.iter().for_each(|name| files(&machine, &[&format!("usr/lib64/{name}")]));
    link(&machine, "usr/lib64/libnvidia-tls.so.@", "libc.so.6");
    let libraries = async || {
        let mounts = mounts(&inject(&machine, "all").await);
        mounts.iter().filter_map(|path| path.strip_prefix("/usr/lib64/").map(str::to_owned)).collect::<Vec<_>>()
    };
    let expected = |nvml| ["libcuda.so.@", "libnvidia-encode.so.@", "libnvidia-glcore.so.@", nvml];
    assert_eq!(libraries().await, expected("libnvidia-ml.so.@"));
    // Without a version in NVML's file name, the kernel module's version applies.
    let nvml = machine.path("usr/lib64/libnvidia-ml.so.1");
    fs::rename(fs::canonicalize(&nvml).unwrap(), &nvml).unwrap();
    assert_eq!(libraries().await, expected("libnvidia-ml.so.1"));
    let cuda = machine.path("usr/lib64/libcuda.so.1");
    fs::rename(fs::canonicalize(&cuda).unwrap(), &cuda).unwrap();
    let injection = inject(&machine, "compute").await;
    assert_eq!(mounts(&injection), ["/usr/lib64/libcuda.so.1"]);
    assert_eq!(links(&injection, "/usr/lib64"), ["libcuda.so -> libcuda.so.1"]);
}

#[tokio::test]
async fn graphics_gets_configuration_and_x_server_modules() {
    let machine = Machine::new("gpus 1\n");
    let paths = [
        "usr/lib64/xorg/modules/drivers/nvidia_drv.so",
        "usr/lib64/xorg/modules/extensions/libglxserver_nvidia.so.@",
        "usr/local/bin/nvidia-xconfig",
        "usr/local/share/glvnd/egl_vendor.d/10_nvidia.json",
        "usr/share/X11/xorg.conf.d/10-nvidia.conf",
        "usr/share/vulkan/icd.d/nvidia_icd.json",
    ];
    files(&machine, &paths);
    let injection = inject(&machine, "graphics").await;
    let expected = [
        "/etc/vulkan/icd.d/nvidia_icd.json",
        // Not in the toolkit.
        "/usr/bin/nvidia-xconfig",
        "/usr/lib64/libnvidia-glcore.so.@",
        "/usr/lib64/xorg/modules/drivers/nvidia_drv.so",
        "/usr/lib64/xorg/modules/extensions/libglxserver_nvidia.so.@",
        "/usr/local/bin/nvidia-xconfig",
        "/usr/share/X11/xorg.conf.d/10-nvidia.conf",
        "/usr/share/glvnd/egl_vendor.d/10_nvidia.json",
        // Not in the toolkit.
        "/usr/share/vulkan/icd.d/nvidia_icd.json",
    ];
    assert_eq!(mounts(&injection), expected);
    let glx = "xorg/modules/extensions/libglxserver_nvidia.so -> libglxserver_nvidia.so.@";
    assert_eq!(links(&injection, "/usr/lib64"), [glx]);
    assert_eq!(injection.edits.library_folders, ["/usr/lib64", COMMON_DIR].map(Path::new));
}

#[tokio::test]
async fn restricts_the_driver_to_the_allocated_gpus() {
    let machine = Machine::new("gpus 4\n");
    machine.write("proc/driver/nvidia/params", "Mobile: 0\nModifyDeviceFiles: 1\nDeviceFileMode: 438\n");
    let generated = async |capabilities| -> Vec<(String, String)> {
        let units = ["GPU-1", "GPU-3"].map(String::from);
        let files = Gpus::look(machine.settings()).await.injection(&units, capabilities).unwrap().files;
        files.into_iter().map(|file| (text(&file.path), file.contents)).collect()
    };
    let params = "Mobile: 0\nModifyDeviceFiles: 0\nDeviceFileMode: 438\n";
    assert_eq!(generated(None).await, [("/proc/driver/nvidia/params".to_owned(), params.to_owned())]);
    machine.write("proc/driver/nvidia/params", params);
    let profile = concat!(
        r#"{"profiles":[{"name":"_container_","settings":["EGLVisibleDGPUDevices",0xa]}],"#,
        r#""rules":[{"pattern":[],"profile":"_container_"}]}"#
    );
    let path = "/etc/nvidia/nvidia-application-profiles-rc.d/10-container.conf";
    assert_eq!(generated(Some("graphics")).await, [(path.to_owned(), profile.to_owned())]);
}

#[tokio::test]
async fn mps_directory_is_writable_and_never_a_link() {
    let machine = Machine::new("gpus 1\n");
    files(&machine, &["tmp/nvidia-mps/control"]);
    let injection = inject(&machine, "compute").await;
    assert_eq!(source(&machine, &injection, "/tmp/nvidia-mps").as_deref(), Some("tmp/nvidia-mps"));
    assert_eq!(injection.writable, [Path::new("/tmp/nvidia-mps")]);
    fs::remove_dir_all(machine.path("tmp/nvidia-mps")).unwrap();
    link(&machine, "tmp/nvidia-mps", "../etc");
    files(&machine, &["etc/shadow"]);
    let injection = inject(&machine, "compute").await;
    assert_eq!(source(&machine, &injection, "/tmp/nvidia-mps"), None);
    assert!(injection.warnings[0].contains("nvidia-mps is not mounted"), "{:?}", injection.warnings);
}

#[tokio::test]
async fn graphics_gets_dri_links_and_device_groups() {
    if !nix::unistd::geteuid().is_root() {
        return skip::because!("only root makes device nodes");
    }
    let machine = Machine::new("gpus 1\n");
    for (name, minor, group, mode) in [("card1", 1, 44, 0o660), ("renderD128", 128, 109, 0o666)] {
        machine.write(&format!("sys/bus/pci/devices/0000:07:00.0/drm/{name}/dev"), &format!("226:{minor}\n"));
        let path = format!("dev/dri/{name}");
        files(&machine, &[&path]);
        chown(machine.path(&path), None, Some(group)).unwrap();
        fs::set_permissions(machine.path(&path), Permissions::from_mode(mode)).unwrap();
    }
    link(&machine, "dev/dri/by-path/pci-0000:00:02.0-card", "../card0");
    link(&machine, "dev/dri/by-path/pci-0000:07:00.0-card", "../card1");
    link(&machine, "dev/dri/by-path/pci-0000:07:00.0-render", "../renderD128");
    files(&machine, &["tmp/nvidia-mps/control"]);
    lchown(machine.path("tmp/nvidia-mps"), Some(1000), None).unwrap();
    let injection = inject(&machine, "all").await;
    let expected = ["pci-0000:07:00.0-card -> ../card1", "pci-0000:07:00.0-render -> ../renderD128"];
    assert_eq!(links(&injection, "/dev/dri/by-path"), expected);
    assert_eq!(injection.groups, [44]);
    assert_eq!(source(&machine, &injection, "/tmp/nvidia-mps"), None, "its owner could replace it with a link");
}

#[tokio::test]
async fn creates_uvm_modeset_and_mig_nodes_on_the_host() {
    if !nix::unistd::geteuid().is_root() {
        return skip::because!("only root makes device nodes");
    }
    let machine = Machine::new("gpus 1\n");
    files(&machine, &["sys/module/nvidia_modeset/version"]);
    machine.write("proc/driver/nvidia/params", "DeviceFileGID: 44\nDeviceFileMode: 432\n");
    for (file, minor) in [("gpu0/mig/gi3/access", 30), ("gpu0/mig/gi3/ci0/access", 31), ("mig/config", 1)] {
        let text = format!("DeviceFileMinor: {minor}\nDeviceFileMode: 292\n");
        machine.write(&format!("proc/driver/nvidia/capabilities/{file}"), &text);
    }
    Gpus::look(machine.settings()).await;
    let node = |name: &str| {
        let node = fs::metadata(machine.path("dev").join(name)).ok()?;
        Some((node.rdev(), node.mode() & 0o777, node.gid()))
    };
    assert_eq!(node("nvidia-uvm"), Some((makedev(511, 0), 0o660, 44)));
    assert_eq!(node("nvidia-uvm-tools"), Some((makedev(511, 1), 0o660, 44)));
    assert_eq!(node("nvidia-modeset"), Some((makedev(195, 254), 0o660, 44)));
    assert_eq!(node("nvidia-caps/nvidia-cap30"), Some((makedev(235, 30), 0o444, 0)));
    assert_eq!(node("nvidia-caps/nvidia-cap31"), Some((makedev(235, 31), 0o444, 0)));
    assert_eq!(node("nvidia-caps/nvidia-cap1"), None);
}

#[tokio::test]
async fn cdi_specification_needs_no_hook() {
    let machine = Machine::new("gpus 1\n");
    files(&machine, &["tmp/nvidia-mps/control"]);
    let text = Gpus::look(machine.settings()).await.cdi(None).unwrap();
    let edits = &serde_json::from_str::<serde_json::Value>(&text).unwrap()["containerEdits"];
    assert!(!text.contains("hooks"), "{text}");
    assert_eq!(edits["env"][1], format!("LD_LIBRARY_PATH={COMMON_DIR}"));
    let mounts = edits["mounts"].as_array().unwrap();
    let mount = |path: &str| mounts.iter().find(|mount| mount["containerPath"] == path).unwrap();
    let cuda = machine.path(&versioned("usr/lib64/libcuda.so.@"));
    for path in ["/usr/lib64/libcuda.so.1", "/usr/local/nvidia/lib64/libcuda.so"] {
        assert_eq!(mount(path)["hostPath"], cuda.to_str().unwrap());
        assert_eq!(mount(path)["options"][0], "ro");
    }
    assert_eq!(mount("/tmp/nvidia-mps")["options"][0], "rw");
}
