//! Builds images from dynamically linked programs of this host.

use rk_tests::cluster::Machine;
use rk_tests::image::digest;
use rk_tests::process::check;
use serde_json::json;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use tempfile::TempDir;

pub(super) struct ProgramImage {
    root: TempDir,
}

impl ProgramImage {
    pub(super) fn new() -> Self {
        Self { root: tempfile::tempdir().unwrap() }
    }

    /// The host path of a file in the image. Its directory exists.
    pub(super) fn path(&self, in_image: &str) -> PathBuf {
        let path = self.root.path().join(in_image.trim_start_matches('/'));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        path
    }

    /// Copies a file of the host to the same path in the image.
    pub(super) fn add_host_file(&self, path: &str) {
        fs::copy(path, self.path(path)).unwrap();
    }

    /// Adds the dynamic loader and the libraries that the program needs.
    pub(super) fn add_libraries_of(&self, program: &Path) {
        let listed = check(Command::new("ldd").arg(program), None).unwrap();
        listed.split_whitespace().filter(|word| word.starts_with('/')).for_each(|path| self.add_host_file(path));
    }

    /// Imports the image into the running rk.
    pub(super) fn import(&self, machine: &Machine, name: &str, env: &[&str]) {
        let mut layer = tar::Builder::new(Vec::new());
        layer.follow_symlinks(false);
        layer.append_dir_all("", self.root.path()).unwrap();
        let layer = layer.into_inner().unwrap();
        let architecture = match std::env::consts::ARCH {
            "x86_64" => "amd64",
            "aarch64" => "arm64",
            _ => "ppc64le",
        };
        let rootfs = json!({"type": "layers", "diff_ids": [format!("sha256:{}", digest(&layer))]});
        let config = json!({"architecture": architecture, "os": "linux", "config": {"Env": env}, "rootfs": rootfs});
        let manifest = json!([{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]);
        let (config, manifest) = (config.to_string().into_bytes(), manifest.to_string().into_bytes());
        let path = machine.folder.join("image.tar");
        let mut archive = tar::Builder::new(fs::File::create(&path).unwrap());
        for (file, content) in [("config.json", config), ("layer.tar", layer), ("manifest.json", manifest)] {
            let mut header = tar::Header::new_gnu();
            header.set_size(content.len() as u64);
            header.set_mode(0o644);
            archive.append_data(&mut header, file, content.as_slice()).unwrap();
        }
        archive.finish().unwrap();
        check(super::rk(machine, &["images", "import"]).arg(path), None).unwrap();
    }
}
