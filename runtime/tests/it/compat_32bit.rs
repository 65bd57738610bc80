//! Tests of 32-bit images on a 64-bit host.

use crate::support::{Host, busybox_layer, can_run, config_json, sha256, shell, tar_entry};
use runtime::ContainerSpec;
use runtime::spec::SeccompProfile;
use std::os::unix::fs::PermissionsExt;

/// An executable for i386 that calls `exit(42)` and does nothing else.
const PROGRAM: [u8; 96] = [
    127, 69, 76, 70, 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 3, 0, 1, 0, 0, 0, 84, 128, 4, 8, 52, 0, 0, 0, 0, 0, 0,
    0, 0, 0, 0, 0, 52, 0, 32, 0, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 0, 128, 4, 8, 0, 128, 4, 8, 96, 0, 0,
    0, 96, 0, 0, 0, 5, 0, 0, 0, 0, 16, 0, 0, 184, 1, 0, 0, 0, 187, 42, 0, 0, 0, 205, 128,
];

#[tokio::test(flavor = "multi_thread")]
async fn runs_32_bit_programs_only_in_32_bit_images() {
    if !can_run() || !cfg!(target_arch = "x86_64") {
        return;
    }
    let host = Host::new().await;
    let program = host.dir.path().join("program");
    std::fs::write(&program, PROGRAM).unwrap();
    std::fs::set_permissions(&program, PermissionsExt::from_mode(0o755)).unwrap();
    if std::process::Command::new(&program).status().is_ok_and(|status| status.code() == Some(42)) {
        let pod = host.pod("small").await;
        for (architecture, expected) in [("386", 42), ("amd64", 128 + libc::SIGSYS)] {
            let name = format!("rk.test/{architecture}:1");
            let archive = archive(&name, architecture);
            let images = host.runtime.images().clone();
            tokio::task::spawn_blocking(move || images.import(&archive[..])).await.unwrap().unwrap();
            let spec = ContainerSpec {
                image: name,
                args: vec!["/program".into()],
                cwd: "/".into(),
                seccomp: SeccompProfile::RuntimeDefault,
                ..shell(architecture, "")
            };
            assert_eq!(host.run(&pod, spec).await.0.exit.unwrap().code, expected, "{architecture}");
        }
    } else {
        skip::because!("this kernel runs no programs of 32 bits");
    }
    host.close().await;
}

fn archive(name: &str, architecture: &str) -> Vec<u8> {
    let mut layer = tar::Builder::new(Vec::new());
    tar_entry(&mut layer, "program", 0o755, &PROGRAM);
    let layers = [busybox_layer(), layer.into_inner().unwrap()];
    let mut config: serde_json::Value =
        serde_json::from_slice(&config_json(&[sha256(&layers[0]), sha256(&layers[1])])).unwrap();
    config["architecture"] = architecture.into();
    let manifest = serde_json::json!([{"Config": "config", "RepoTags": [name], "Layers": ["0", "1"]}]);
    let mut tar = tar::Builder::new(Vec::new());
    tar_entry(&mut tar, "0", 0o644, &layers[0]);
    tar_entry(&mut tar, "1", 0o644, &layers[1]);
    tar_entry(&mut tar, "config", 0o644, &serde_json::to_vec(&config).unwrap());
    tar_entry(&mut tar, "manifest.json", 0o644, &serde_json::to_vec(&manifest).unwrap());
    tar.into_inner().unwrap()
}
