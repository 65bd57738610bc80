//! Tests that decompression bombs are rejected in time and leave nothing behind.

use crate::support::{Host, can_run, docker_archive, gzip, tar_entry};
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use runtime::images::RegistriesConfig;
use runtime::{ImageError, Images, Runtime, RuntimeConfig};
use std::path::PathBuf;

async fn refused(images: &Images, layer: Vec<u8>) -> ImageError {
    let (images, archive) = (images.clone(), gzip(&docker_archive("rk.test/bomb:1", &[layer])));
    tokio::task::spawn_blocking(move || images.import(&archive[..])).await.unwrap().unwrap_err()
}

#[tokio::test(flavor = "multi_thread")]
async fn unpacking_stops_before_disk_is_full() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let disk = host.dir.path().join("disk");
    std::fs::create_dir(&disk).unwrap();
    // Enough space for the extracted layer or for its unpacked contents, but not both.
    mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), Some("size=193m")).unwrap();
    let small = Runtime::open(RuntimeConfig {
        root: disk.join("root"),
        state: host.dir.path().join("run3"),
        exe: PathBuf::from("/nonexistent"),
        cgroup_parent: format!("{}/small", host.cgroup),
        registries: RegistriesConfig::default(),
    })
    .await
    .unwrap();
    let mut tar = tar::Builder::new(Vec::new());
    tar_entry(&mut tar, "zeroes", 0o644, &vec![0; 128 << 20]);
    let error = refused(small.images(), tar.into_inner().unwrap()).await;
    assert!(matches!(error, ImageError::NoRoom(_)), "{error}");
    let (_, free, size) = small.images().fs_usage().unwrap();
    assert!(free > size * 9 / 10, "{free} of {size}");
    drop(small);
    umount2(&disk, MntFlags::MNT_DETACH).unwrap();
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_image_cannot_use_the_reserved_disk_space() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let disk = host.dir.path().join("disk");
    std::fs::create_dir(&disk).unwrap();
    mount(Some("tmpfs"), &disk, Some("tmpfs"), MsFlags::empty(), Some("size=20m")).unwrap();
    let small = Runtime::open(RuntimeConfig {
        root: disk.join("root"),
        state: host.dir.path().join("run3"),
        exe: PathBuf::from("/nonexistent"),
        cgroup_parent: format!("{}/small", host.cgroup),
        registries: RegistriesConfig::default(),
    })
    .await
    .unwrap();

    // The image fits into the remaining 128 KiB, but 1% of the disk is reserved.
    std::fs::write(disk.join("other"), vec![0; (20 << 20) - (128 << 10)]).unwrap();
    let mut tar = tar::Builder::new(Vec::new());
    tar_entry(&mut tar, "file", 0o644, b"data");
    let error = refused(small.images(), tar.into_inner().unwrap()).await;
    assert!(matches!(error, ImageError::NoRoom(_)), "{error}");

    drop(small);
    umount2(&disk, MntFlags::MNT_DETACH).unwrap();
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_names_longer_than_path_max() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    for (length, words) in [(5_000, "longer than 4096 bytes"), (5 << 20, "a header is longer")] {
        let mut tar = tar::Builder::new(Vec::new());
        tar_entry(&mut tar, &"n/".repeat(length / 2), 0o644, b"");
        let error = refused(host.runtime.images(), tar.into_inner().unwrap()).await.to_string();
        assert!(error.contains(words), "{error}");
    }
    host.close().await;
}
