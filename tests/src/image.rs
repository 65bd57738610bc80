//! Test images built from Debian's static busybox: docker-archive and OCI tars, and registry responses.

use crate::http_server::Pages;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};
use std::collections::BTreeSet;
use std::path::Path;

fn file(builder: &mut tar::Builder<Vec<u8>>, path: &str, mode: u32, content: &[u8]) {
    let mut header = tar::Header::new_gnu();
    header.set_size(content.len() as u64);
    header.set_mode(mode);
    builder.append_data(&mut header, path, content).expect("append to a tar in memory");
}

/// The SHA-256 of `bytes`, in hex.
pub fn digest(bytes: &[u8]) -> String {
    Sha256::digest(bytes).iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The name of the busybox test image.
pub const NAME: &str = "rk.local/busybox:test";

/// Writes an archive of an image called `name`: busybox with its applets as links in /bin, a /tmp and a passwd file.
pub fn busybox(archive: &Path, name: &str) {
    std::fs::write(archive, Image::busybox().docker_archive(name)).expect("write the archive");
}

/// An archive of several named images, as `docker save` writes it.
pub fn docker_archive<'a>(images: impl IntoIterator<Item = (String, &'a Image)>) -> Vec<u8> {
    let (mut archive, mut manifest, mut written) = (tar::Builder::new(Vec::new()), Vec::new(), BTreeSet::new());
    for (name, image) in images {
        let mut add = |content: &[u8], extension: &str| {
            let path = format!("{}.{extension}", digest(content));
            if written.insert(path.clone()) {
                file(&mut archive, &path, 0o644, content);
            }
            path
        };
        let config = add(image.config().as_bytes(), "json");
        let layers: Vec<_> = image.layers.iter().map(|layer| add(layer, "tar")).collect();
        manifest.push(json!({"Config": config, "RepoTags": [name], "Layers": layers}));
    }
    file(&mut archive, "manifest.json", 0o644, Value::from(manifest).to_string().as_bytes());
    archive.into_inner().expect("finish a tar in memory")
}

#[derive(Debug, Clone)]
pub struct Image {
    /// Uncompressed, the lowest first.
    layers: Vec<Vec<u8>>,
    /// The member `config` of the image's configuration.
    run_config: Value,
}

const OCI_MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

impl Image {
    pub fn busybox() -> Self {
        Self::busybox_with(&[])
    }

    /// The busybox image with more files and directories of this machine, at the same paths.
    pub fn busybox_with(paths: &[&Path]) -> Self {
        Self { layers: vec![busybox_layer(paths)], run_config: json!({"Env": ["PATH=/bin"], "Cmd": ["sh"]}) }
    }

    #[must_use]
    pub fn with_layer(mut self, tar: Vec<u8>) -> Self {
        self.layers.push(tar);
        self
    }

    /// Replaces the settings for containers, such as `Cmd` and `Env`.
    #[must_use]
    pub fn with_config(self, run_config: Value) -> Self {
        Self { run_config, ..self }
    }

    /// The digest of the configuration.
    pub fn id(&self) -> String {
        format!("sha256:{}", digest(self.config().as_bytes()))
    }

    fn config(&self) -> String {
        let diff_ids: Vec<_> = self.layers.iter().map(|layer| format!("sha256:{}", digest(layer))).collect();
        let config = json!({
            "architecture": match std::env::consts::ARCH {
                "x86_64" => "amd64",
                "aarch64" => "arm64",
                "powerpc64" => "ppc64le",
                other => other,
            },
            "os": "linux",
            "config": self.run_config,
            "rootfs": {"type": "layers", "diff_ids": diff_ids},
        });
        config.to_string()
    }

    /// As `docker save` writes it.
    pub fn docker_archive(&self, name: &str) -> Vec<u8> {
        docker_archive([(name.to_owned(), self)])
    }

    /// The configuration and the layers.
    fn blobs(&self) -> Vec<Vec<u8>> {
        [vec![self.config().into_bytes()], self.layers.clone()].concat()
    }

    /// An OCI image layout in a tar.
    pub fn oci_archive(&self, name: &str) -> Vec<u8> {
        let manifest = self.manifest();
        let index = json!({
            "schemaVersion": 2,
            "manifests": [{
                "mediaType": OCI_MANIFEST,
                "digest": format!("sha256:{}", digest(manifest.as_bytes())),
                "size": manifest.len(),
                "annotations": {"io.containerd.image.name": name},
            }],
        });
        let mut image = tar::Builder::new(Vec::new());
        file(&mut image, "oci-layout", 0o644, br#"{"imageLayoutVersion":"1.0.0"}"#);
        file(&mut image, "index.json", 0o644, index.to_string().as_bytes());
        for blob in &[vec![manifest.into_bytes()], self.blobs()].concat() {
            file(&mut image, &format!("blobs/sha256/{}", digest(blob)), 0o644, blob);
        }
        image.into_inner().expect("finish a tar in memory")
    }

    /// What a registry serves for `repository:tag`.
    pub fn pages(&self, repository: &str, tag: &str) -> Pages {
        let mut pages = Pages::default();
        let manifest = self.manifest();
        pages.add("/v2/", "application/json", "{}");
        pages.add(format!("/v2/{repository}/manifests/{tag}"), OCI_MANIFEST, manifest.clone());
        let by_digest = format!("/v2/{repository}/manifests/sha256:{}", digest(manifest.as_bytes()));
        pages.add(by_digest, OCI_MANIFEST, manifest);
        for blob in self.blobs() {
            pages.add(format!("/v2/{repository}/blobs/sha256:{}", digest(&blob)), "application/octet-stream", blob);
        }
        pages
    }

    fn manifest(&self) -> String {
        let descriptor = |kind: &str, blob: &[u8]| {
            let media_type = format!("application/vnd.oci.image.{kind}");
            json!({"mediaType": media_type, "digest": format!("sha256:{}", digest(blob)), "size": blob.len()})
        };
        json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "config": descriptor("config.v1+json", self.config().as_bytes()),
            "layers": self.layers.iter().map(|layer| descriptor("layer.v1.tar", layer)).collect::<Vec<_>>(),
        })
        .to_string()
    }
}

fn busybox_layer(paths: &[&Path]) -> Vec<u8> {
    let mut layer = tar::Builder::new(Vec::new());
    let busybox = std::fs::read("/bin/busybox").expect("read /bin/busybox");
    file(&mut layer, "bin/busybox", 0o755, &busybox);
    for applet in APPLETS {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Symlink);
        header.set_size(0);
        header.set_mode(0o777);
        layer.append_link(&mut header, format!("bin/{applet}"), "/bin/busybox").expect("append to a tar in memory");
    }
    file(&mut layer, "etc/passwd", 0o644, b"root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/sh\n");
    file(&mut layer, "etc/group", 0o644, b"root:x:0:\nnobody:x:65534:\n");
    for (folder, mode) in [("tmp", 0o1777), ("root", 0o700), ("proc", 0o755), ("sys", 0o755), ("dev", 0o755)] {
        let mut header = tar::Header::new_gnu();
        header.set_entry_type(tar::EntryType::Directory);
        header.set_size(0);
        header.set_mode(mode);
        layer.append_data(&mut header, folder, std::io::empty()).expect("append to a tar in memory");
    }
    for path in paths {
        let name = path.strip_prefix("/").expect("the path is absolute");
        let added =
            if path.is_dir() { layer.append_dir_all(name, path) } else { layer.append_path_with_name(path, name) };
        added.unwrap_or_else(|error| panic!("add {} to the image: {error}", path.display()));
    }
    layer.into_inner().expect("finish a tar in memory")
}

/// A shell command for busybox that prints a page's body: its wget crashes in a static build, its nc does not.
pub fn fetch(address: &str, port: &str) -> String {
    fetch_path(address, port, "")
}

/// The same for a path without its first slash.
pub fn fetch_path(address: &str, port: &str, path: &str) -> String {
    // Read only the headers line by line, because the body may be binary.
    let body = "(while read -r line && [ \"$line\" != \"$(printf '\\r')\" ]; do :; done; busybox cat)";
    format!("printf 'GET /{path} HTTP/1.0\\r\\n\\r\\n' | busybox nc -w 5 {address} {port} | {body}")
}

const APPLETS: &[&str] = &[
    "sh", "ls", "cat", "echo", "sleep", "env", "id", "hostname", "nslookup", "wget", "nc", "httpd", "true", "false",
    "ps", "kill", "mount", "stat", "touch", "mkdir", "rm", "grep", "head", "tail", "seq", "date", "tar", "ip", "wc",
    "tee", "test", "printf", "awk", "sed", "dd", "df", "trap", "mv", "cp", "ln", "chmod", "sync", "stty", "ping",
    "mkfifo", "rmdir", "chown", "setsid",
];
