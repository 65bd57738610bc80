//! Tests of image archives, layers, names and garbage collection, including broken and hostile archives.

use crate::support::{
    Host, IMAGE, busybox_archive, busybox_layer, can_run, config_json, docker_archive, gzip, sha256, shell, tar_entry,
    tar_link,
};
use runtime::images::{FileSource, ImageFile};
use runtime::{ContainerSpec, ImageConfig, ImageError, ImageRecord, Images};
use std::collections::HashSet;

async fn import(images: &Images, archive: Vec<u8>) -> Result<Vec<ImageRecord>, ImageError> {
    let images = images.clone();
    tokio::task::spawn_blocking(move || images.import(&archive[..])).await.unwrap()
}

fn special(tar: &mut tar::Builder<Vec<u8>>, path: &str, kind: tar::EntryType, set: impl FnOnce(&mut tar::Header)) {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(kind);
    header.set_size(0);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(1);
    set(&mut header);
    tar.append_data(&mut header, path, std::io::empty()).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_image_is_found_by_name_id_and_prefix() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let images = host.runtime.images();
    let image = images.get(IMAGE).unwrap();
    assert_eq!(image.names, [IMAGE]);
    assert_eq!(images.get(&image.id).unwrap().id, image.id);
    assert_eq!(images.get(&image.id[7..27]).unwrap().id, image.id);
    assert!(images.get("rk.test/other").is_none());
    let pod = host.pod("img").await;
    let spec = ContainerSpec { args: vec![], ..shell("default", "") };
    assert_eq!(host.run(&pod, spec).await.1, "stdout F default\n");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn compressed_and_oci_archives_make_the_same_image() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let images = host.runtime.images();
    let id = images.get(IMAGE).unwrap().id;
    for archive in [gzip(&busybox_archive()), zstd::encode_all(&busybox_archive()[..], 1).unwrap()] {
        assert_eq!(import(images, archive).await.unwrap()[0].id, id);
    }
    let layer = gzip(&busybox_layer());
    let config = config_json(&[sha256(&busybox_layer())]);
    let manifest = serde_json::to_vec(&serde_json::json!({
        "schemaVersion": 2,
        "config": {"mediaType": "application/vnd.oci.image.config.v1+json", "digest": sha256(&config), "size": config.len()},
        "layers": [{"digest": sha256(&layer), "size": layer.len()}],
    }))
    .unwrap();
    let index = serde_json::json!({"schemaVersion": 2, "manifests": [{
        "digest": sha256(&manifest), "size": manifest.len(),
        "annotations": {"org.opencontainers.image.ref.name": "rk.test/oci:2"}}]});
    let mut tar = tar::Builder::new(Vec::new());
    for blob in [&layer, &config, &manifest] {
        tar_entry(&mut tar, &format!("blobs/sha256/{}", &sha256(blob)[7..]), 0o644, blob);
    }
    tar_entry(&mut tar, "index.json", 0o644, &serde_json::to_vec(&index).unwrap());
    let imported = import(images, tar.into_inner().unwrap()).await.unwrap();
    assert_eq!(
        (imported[0].id.as_str(), imported[0].names.as_slice()),
        (id.as_str(), ["rk.test/oci:2".to_owned()].as_slice())
    );
    assert_eq!(images.get("rk.test/oci:2").unwrap().id, id);
    assert_eq!(images.get(&id).unwrap().names.len(), 2, "the image has its former name, too");
    assert_eq!(images.get(&format!("rk.test/oci@{}", sha256(&manifest))).unwrap().id, id);
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn upper_layers_hide_and_replace_lower_files() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let mut lower = tar::Builder::new(Vec::new());
    for path in ["d/gone", "d/kept", "o/old", "swap"] {
        tar_entry(&mut lower, path, 0o644, b"lower\n");
    }
    let mut upper = tar::Builder::new(Vec::new());
    tar_entry(&mut upper, "d/.wh.gone", 0o644, b"");
    tar_entry(&mut upper, "o/.wh..wh..opq", 0o644, b"");
    tar_entry(&mut upper, "o/new", 0o644, b"upper\n");
    tar_entry(&mut upper, "swap/inner", 0o644, b"inner\n");
    let mut link = tar::Header::new_gnu();
    link.set_entry_type(tar::EntryType::Link);
    link.set_size(0);
    upper.append_link(&mut link, "hard", "o/new").unwrap();
    special(&mut upper, "null", tar::EntryType::Char, |h| {
        h.set_device_major(1).unwrap();
        h.set_device_minor(3).unwrap();
    });
    special(&mut upper, "fifo", tar::EntryType::Fifo, |_| {});
    upper.append_pax_extensions([("SCHILY.xattr.user.mark", &b"yes"[..])]).unwrap();
    tar_entry(&mut upper, "marked", 0o4711, b"m");
    let layers = [busybox_layer(), lower.into_inner().unwrap(), upper.into_inner().unwrap()];
    import(host.runtime.images(), docker_archive("rk.test/layers:1", &layers)).await.unwrap();
    let pod = host.pod("layers").await;
    let script = "ls d; ls o; cat swap/inner hard; stat -c %h hard; test -c null && test -p fifo && stat -c %a marked";
    let spec = ContainerSpec { image: "rk.test/layers:1".into(), cwd: "/".into(), ..shell("c", script) };
    let (_, log) = host.run(&pod, spec).await;
    let words: Vec<&str> = log.lines().map(|l| l.rsplit(' ').next().unwrap()).collect();
    assert_eq!(words, ["kept", "new", "inner", "upper", "2", "4711"], "{log}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn hostile_layer_cannot_escape_its_directory() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let outside = host.dir.path().join("outside");
    std::fs::create_dir(&outside).unwrap();
    let images = host.runtime.images();
    let mut tar = tar::Builder::new(Vec::new());
    tar_link(&mut tar, "escape", outside.to_str().unwrap());
    tar_link(&mut tar, "up", "../../../../../../../../tmp");
    tar_entry(&mut tar, "file", 0o644, b"first");
    tar_link(&mut tar, "link", "/etc/passwd");
    tar_entry(&mut tar, "link", 0o644, b"replaced, not followed");
    import(images, docker_archive("rk.test/tame:1", &[tar.into_inner().unwrap()])).await.unwrap();
    for (case, name) in ["escape/planted", "up/planted"].into_iter().enumerate() {
        let mut tar = tar::Builder::new(Vec::new());
        tar_link(&mut tar, "escape", outside.to_str().unwrap());
        tar_link(&mut tar, "up", "../../../../../../../../tmp");
        tar_entry(&mut tar, name, 0o644, b"evil");
        // Inside the layer the symlink dangles, so the import either fails or creates a directory in the layer.
        drop(import(images, docker_archive(&format!("rk.test/evil:{case}"), &[tar.into_inner().unwrap()])).await);
    }
    assert_eq!(std::fs::read_dir(&outside).unwrap().count(), 0);
    assert!(!std::path::Path::new("/tmp/planted").exists());
    let mut header = tar::Header::new_gnu();
    header.as_old_mut().name[..9].copy_from_slice(b"../planted"[..9].try_into().unwrap());
    header.set_size(0);
    header.set_mode(0o644);
    header.set_cksum();
    let mut tar = tar::Builder::new(Vec::new());
    tar.append(&header, std::io::empty()).unwrap();
    let error = import(images, docker_archive("rk.test/dots:1", &[tar.into_inner().unwrap()])).await.unwrap_err();
    assert!(error.to_string().contains("escapes the layer"), "{error}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_archive_error_names_entry_and_offset() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let images = host.runtime.images();
    let mut cut = busybox_archive();
    cut.truncate(300_000);
    let error = import(images, cut).await.unwrap_err();
    assert!(matches!(&error, ImageError::BrokenArchive { entry, .. } if entry == "0/layer.tar"), "{error}");
    let error = import(images, b"not a tar at all, but long enough to be one".repeat(40)).await.unwrap_err();
    assert!(matches!(error, ImageError::NotAnArchive { .. }), "{error}");
    assert!(error.to_string().contains("text beginning \"not a tar at all"), "{error}");
    let mut cut = gzip(&busybox_archive());
    cut.truncate(cut.len() / 2);
    let error = import(images, cut).await.unwrap_err();
    assert!(matches!(error, ImageError::BrokenArchive { .. }), "{error}");
    let mut other = tar::Builder::new(Vec::new());
    tar_entry(&mut other, "readme", 0o644, b"hello");
    let error = import(images, other.into_inner().unwrap()).await.unwrap_err();
    assert!(matches!(error, ImageError::UnknownArchive(_)), "{error}");
    // A layer that does not match the config's diff ID.
    let mut tar = tar::Builder::new(Vec::new());
    tar_entry(&mut tar, "l", 0o644, &busybox_layer());
    tar_entry(&mut tar, "c", 0o644, &config_json(&[sha256(b"another layer")]));
    tar_entry(&mut tar, "manifest.json", 0o644, br#"[{"Config":"c","RepoTags":null,"Layers":["l"]}]"#);
    let error = import(images, tar.into_inner().unwrap()).await.unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    // A missing layer, a layer that is a symlink out of the archive, and a blob with the wrong digest.
    for (layer, words) in
        [("absent", "absent is listed in its manifest but missing"), ("link", "listed in its manifest")]
    {
        let mut tar = tar::Builder::new(Vec::new());
        tar_link(&mut tar, "link", "/etc/passwd");
        tar_entry(&mut tar, "c", 0o644, &config_json(&[sha256(b"another layer")]));
        let manifest = format!(r#"[{{"Config":"c","RepoTags":null,"Layers":["{layer}"]}}]"#);
        tar_entry(&mut tar, "manifest.json", 0o644, manifest.as_bytes());
        let error = import(images, tar.into_inner().unwrap()).await.unwrap_err();
        assert!(error.to_string().contains(words), "{error}");
    }
    let mut tar = tar::Builder::new(Vec::new());
    tar_entry(&mut tar, &format!("blobs/sha256/{}", &sha256(b"right")[7..]), 0o644, b"wrong");
    let error = import(images, tar.into_inner().unwrap()).await.unwrap_err();
    assert!(matches!(error, ImageError::DigestMismatch { .. }), "{error}");
    let left = std::fs::read_dir(host.dir.path().join("root/ingest")).unwrap().count();
    assert_eq!(left, 0);
    assert_eq!(images.list().len(), 1);
    host.close().await;
}

/// Appends a hard link. Unlike the tar builder's method, this allows a target that does not exist.
fn hard_link(tar: &mut tar::Builder<Vec<u8>>, path: &str, target: &str) {
    let mut header = tar::Header::new_gnu();
    header.set_entry_type(tar::EntryType::Link);
    header.set_size(0);
    tar.append_link(&mut header, path, target).unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn links_and_directories_respect_lower_layers() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let mut lower = tar::Builder::new(Vec::new());
    tar_entry(&mut lower, "d/file", 0o4755, b"lower\n");
    tar_entry(&mut lower, "was/old", 0o644, b"old\n");
    tar_entry(&mut lower, "were/old", 0o644, b"old\n");
    tar_entry(&mut lower, "removed", 0o644, b"old\n");
    let mut middle = tar::Builder::new(Vec::new());
    tar_entry(&mut middle, ".wh.removed", 0o644, b"");
    let mut upper = tar::Builder::new(Vec::new());
    hard_link(&mut upper, "e/hard", "d/file");
    // A directory that replaces a removed one hides its contents, with or without its own tar entry.
    tar_entry(&mut upper, ".wh.was", 0o644, b"");
    special(&mut upper, "was", tar::EntryType::Directory, |_| {});
    tar_entry(&mut upper, "was/new", 0o644, b"new\n");
    tar_entry(&mut upper, ".wh.were", 0o644, b"");
    tar_entry(&mut upper, "were/new", 0o644, b"new\n");
    let layers = [busybox_layer(), lower.into_inner().unwrap(), middle.into_inner().unwrap()];
    let with = |upper: Vec<u8>| docker_archive("rk.test/below:1", &[&layers[..], &[upper]].concat());
    import(host.runtime.images(), with(upper.into_inner().unwrap())).await.unwrap();
    let pod = host.pod("below").await;
    let script = "cat e/hard; stat -c %a e/hard; stat -c %h d/file; ls was were";
    let spec = ContainerSpec { image: "rk.test/below:1".into(), cwd: "/".into(), ..shell("c", script) };
    let (_, log) = host.run(&pod, spec).await;
    let words: Vec<&str> = log.lines().map(|l| l.rsplit(' ').next().unwrap()).collect();
    assert_eq!(words, ["lower", "4755", "2", "was:", "new", "", "were:", "new"], "{log}");
    for target in ["removed", "nowhere", "/etc/shadow"] {
        let mut upper = tar::Builder::new(Vec::new());
        hard_link(&mut upper, "hard", target);
        let error = import(host.runtime.images(), with(upper.into_inner().unwrap())).await.unwrap_err();
        assert!(error.to_string().contains("is in no layer"), "{error}");
    }
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn accepts_early_hard_links_and_global_headers() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let mut upper = tar::Builder::new(Vec::new());
    special(&mut upper, "pax_global_header", tar::EntryType::XGlobalHeader, |_| {});
    hard_link(&mut upper, "earlier", "early");
    hard_link(&mut upper, "early", "late");
    tar_entry(&mut upper, "late", 0o644, b"text\n");
    let archive = docker_archive("rk.test/early:1", &[busybox_layer(), upper.into_inner().unwrap()]);
    import(host.runtime.images(), archive).await.unwrap();
    let pod = host.pod("early").await;
    let script = "cat early earlier; stat -c %h late; test -e pax_global_header || echo none";
    let spec = ContainerSpec { image: "rk.test/early:1".into(), cwd: "/".into(), ..shell("c", script) };
    let (_, log) = host.run(&pod, spec).await;
    let words: Vec<&str> = log.lines().map(|l| l.rsplit(' ').next().unwrap()).collect();
    assert_eq!(words, ["text", "text", "3", "none"], "{log}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn imports_host_platform_from_multi_platform_archive() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let ours = config_json(&[sha256(&busybox_layer())]);
    let mut theirs: serde_json::Value = serde_json::from_slice(&ours).unwrap();
    theirs["architecture"] = "mips".into();
    let archive = |configs: &[&str]| {
        let entry =
            |config: &&str| serde_json::json!({"Config": config, "RepoTags": ["rk.test/many:1"], "Layers": ["layer"]});
        let manifest: Vec<_> = configs.iter().map(entry).collect();
        let mut tar = tar::Builder::new(Vec::new());
        tar_entry(&mut tar, "layer", 0o644, &busybox_layer());
        tar_entry(&mut tar, "ours", 0o644, &ours);
        tar_entry(&mut tar, "theirs", 0o644, &serde_json::to_vec(&theirs).unwrap());
        tar_entry(&mut tar, "manifest.json", 0o644, &serde_json::to_vec(&manifest).unwrap());
        tar.into_inner().unwrap()
    };
    let images = host.runtime.images();
    let taken = import(images, archive(&["theirs", "ours", "theirs"])).await.unwrap();
    assert_eq!(taken.iter().map(|image| image.id.clone()).collect::<Vec<_>>(), [sha256(&ours)]);
    let error = import(images, archive(&["theirs"])).await.unwrap_err().to_string();
    assert!(error.contains("it is for") && error.contains("mips"), "{error}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reports_full_disk() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let small = host.dir.path().join("small");
    std::fs::create_dir(&small).unwrap();
    let tmpfs = Some("tmpfs");
    nix::mount::mount(Some("none"), &small, tmpfs, nix::mount::MsFlags::empty(), Some("size=1m")).unwrap();
    let runtime = Host::open(&small, &format!("{}/small", host.cgroup)).await;
    let error = import(runtime.images(), busybox_archive()).await.unwrap_err();
    assert!(matches!(error, ImageError::NoSpace(_)), "{error}");
    drop(runtime);
    nix::mount::umount2(&small, nix::mount::MntFlags::MNT_DETACH).unwrap();
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn images_built_from_files_are_reproducible_and_run() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let files = [
        ImageFile { path: "/bin".into(), mode: 0o755, source: FileSource::Directory },
        ImageFile { path: "/bin/busybox".into(), mode: 0o755, source: FileSource::Host("/bin/busybox".into()) },
        ImageFile { path: "/bin/sh".into(), mode: 0o777, source: FileSource::Symlink("busybox".into()) },
        ImageFile { path: "/page".into(), mode: 0o644, source: FileSource::Bytes("hello\n".into()) },
    ];
    let config = ImageConfig {
        entrypoint: vec!["/bin/sh".into()],
        cmd: vec!["-c".into(), "busybox cat /page".into()],
        ..ImageConfig::default()
    };
    let name = "rk.local/hello".parse().unwrap();
    let images = host.runtime.images().clone();
    let [first, second] =
        tokio::task::spawn_blocking(move || [0, 1].map(|_| images.add_layer_image(&name, &files, &config).unwrap()))
            .await
            .unwrap();
    assert_eq!(first.id, second.id);
    assert!(first.pinned);
    let pod = host.pod("hello").await;
    let spec = ContainerSpec { image: "rk.local/hello:latest".into(), args: vec![], ..shell("c", "") };
    assert_eq!(host.run(&pod, spec).await.1, "stdout F hello\n");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn rejects_self_referencing_index() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let digest = format!("sha256:{}", "a".repeat(64));
    let index = serde_json::json!({"schemaVersion": 2, "manifests": [{"digest": digest, "size": 1}]}).to_string();
    let mut tar = tar::Builder::new(Vec::new());
    tar_entry(&mut tar, "index.json", 0o644, index.as_bytes());
    tar_link(&mut tar, &format!("blobs/sha256/{}", &digest[7..]), "../../index.json");
    let refused = import(host.runtime.images(), tar.into_inner().unwrap()).await;
    assert!(matches!(refused, Err(ImageError::DigestMismatch { .. })), "{refused:?}");
    host.close().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn layers_in_use_outlive_their_image() {
    if !can_run() {
        return;
    }
    let host = Host::new().await;
    let images = host.runtime.images().clone();
    let pod = host.pod("gc").await;
    let id = host.start(&pod, crate::support::long_running("c")).await;
    let in_use: HashSet<String> = [host.runtime.container_status(&id).unwrap().image_id].into();
    assert_eq!(images.gc(&in_use).unwrap(), 0);
    assert_eq!(images.gc(&HashSet::new()).unwrap(), 0, "what was imported stays");
    assert!(images.get(IMAGE).is_some());
    images.tag(IMAGE, &"rk.test/second:1".parse().unwrap()).unwrap();
    host.runtime.remove_image("rk.test/second:1", false).unwrap();
    let refusal = host.runtime.remove_image(IMAGE, false).unwrap_err().to_string();
    assert!(refusal.contains("is used by") && refusal.contains("(c)"), "{refusal}");
    assert!(images.get(IMAGE).is_some());
    assert_eq!(host.runtime.remove_image(IMAGE, true).unwrap().len(), 1);
    assert!(images.get(IMAGE).is_none());
    assert!(matches!(images.remove(IMAGE), Err(ImageError::NotPresent(_))));
    let session = host.runtime.exec(&id, crate::sessions::command(&["true"])).await.unwrap();
    assert_eq!(crate::sessions::outcome(session).await.0, 0);
    host.runtime.remove_container(&id).await.unwrap();
    assert!(images.gc(&HashSet::new()).unwrap() > 0);
    let layers = std::fs::read_dir(host.dir.path().join("root/snapshots")).unwrap().count();
    assert_eq!(layers, 1, "only the empty layer stays");
    host.close().await;
}
