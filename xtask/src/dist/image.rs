//! Builds the container image: an OCI image layout in a tar archive, with the `manifest.json` that Docker 20.10 needs.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::ensure;
use serde_json::{Value, json};

use super::components::DebianPackage;
use super::file_tree::{self, FileTree};
use super::package::Package;
use super::{SUMMARY, VERSION};

pub(super) const MOZILLA_CERTIFICATES: &str = "/usr/share/ca-certificates/mozilla";
/// These directories hold data, or mounts and overlayfs layers that the container's own overlayfs cannot hold.
const VOLUMES: [&str; 3] = ["/var/lib/kubelet", "/var/lib/rk", "/var/log"];

/// Mozilla's root certificates, because rk has none built in. The host's own bundle may also contain private CAs.
pub(super) struct CaBundle {
    pem: String,
    package: DebianPackage,
}

impl CaBundle {
    pub(super) fn read() -> anyhow::Result<Self> {
        let directory = Path::new(MOZILLA_CERTIFICATES);
        let mut pem = String::new();
        for path in file_tree::list(directory)? {
            pem.extend([file_tree::read_text(&path)?.trim_end(), "\n"]);
        }
        ensure!(!pem.is_empty(), "{MOZILLA_CERTIFICATES} is empty; reinstall ca-certificates");
        Ok(Self { pem, package: DebianPackage::owning(directory)? })
    }
}

fn root_file_system<'a>(package: &Package<'a>, ca_bundle: &'a CaBundle) -> FileTree<'a> {
    let mut tree = FileTree::default();
    tree.executable("usr/bin/rk", package.executable);
    tree.symlink("usr/bin/kubectl", "rk");
    tree.symlink("usr/bin/crictl", "rk");
    tree.file("usr/share/doc/rk/copyright", package.notices.as_bytes());
    tree.file("usr/share/doc/ca-certificates/copyright", ca_bundle.package.copyright.as_bytes());
    tree.file("etc/ssl/certs/ca-certificates.crt", ca_bundle.pem.as_bytes());
    tree.file("etc/passwd", b"root:x:0:0:root:/root:/sbin/nologin\n");
    tree.file("etc/group", b"root:x:0:\n");
    tree.file("etc/os-release", format!("ID=rk\nNAME=rk\nPRETTY_NAME=\"rk {VERSION} image\"\n").into_bytes());
    for directory in ["/dev", "/etc/rk", "/proc", "/run", "/sys"].iter().chain(&VOLUMES) {
        tree.directory(&directory[1..], 0o755);
    }
    tree.directory("root", 0o700);
    tree.directory("tmp", 0o1777);
    tree.symlink("var/run", "../run");
    tree
}

/// Adds a blob to the layout. Returns its descriptor and its path.
fn add_blob(layout: &mut FileTree, kind: &str, content: Vec<u8>) -> (Value, String) {
    let digest = file_tree::sha256(&content);
    let descriptor =
        json!({"mediaType": media_type(kind), "digest": format!("sha256:{digest}"), "size": content.len()});
    let path = format!("blobs/sha256/{digest}");
    layout.file(&path, content);
    (descriptor, path)
}

fn media_type(kind: &str) -> String {
    format!("application/vnd.oci.image.{kind}")
}

pub(super) fn build(package: &Package, ca_bundle: &CaBundle) -> anyhow::Result<Vec<u8>> {
    let (commit, architecture) = (package.commit, package.arch.name());
    let encode = |value: Value| value.to_string().into_bytes();
    let files = root_file_system(package, ca_bundle).to_tar(commit.time)?;
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": commit.rfc3339,
        "config": {
            "Entrypoint": ["/usr/bin/rk"],
            "Cmd": ["server"],
            "Env": ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root"],
            "ExposedPorts": {"6443/tcp": {}},
            "Volumes": BTreeMap::from(VOLUMES.map(|path| (path, json!({})))),
            "Labels": {
                "org.opencontainers.image.title": "rk",
                "org.opencontainers.image.description": SUMMARY,
                "org.opencontainers.image.version": VERSION,
                "org.opencontainers.image.revision": commit.id,
                "rk.ca-certificates.version": ca_bundle.package.version,
            },
        },
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{}", file_tree::sha256(&files))]},
        "history": [{"created": commit.rfc3339, "created_by": "cargo xtask dist"}],
    });
    let mut layout = FileTree::default();
    let (layer, layer_path) = add_blob(&mut layout, "layer.v1.tar+gzip", file_tree::gzip(&files)?);
    let (config, config_path) = add_blob(&mut layout, "config.v1+json", encode(config));
    let manifest =
        json!({"schemaVersion": 2, "mediaType": media_type("manifest.v1+json"), "config": config, "layers": [layer]});
    let (mut manifest, _) = add_blob(&mut layout, "manifest.v1+json", encode(manifest));
    let name = format!("docker.io/library/rk:{VERSION}");
    manifest["platform"] = json!({"architecture": architecture, "os": "linux"});
    manifest["annotations"] = json!({"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name});
    let index = json!({"schemaVersion": 2, "mediaType": media_type("index.v1+json"), "manifests": [manifest]});
    let docker = json!([{"Config": config_path, "RepoTags": [format!("rk:{VERSION}")], "Layers": [layer_path]}]);
    layout.file("index.json", encode(index));
    layout.file("manifest.json", encode(docker));
    layout.file("oci-layout", encode(json!({"imageLayoutVersion": "1.0.0"})));
    layout.to_tar(commit.time)
}
