//! A multi-platform OCI archive of Debian's static busybox.

use std::collections::BTreeMap;
use std::{fs, io};

use serde_json::{Value, json};

use super::apt::{self, Apt};
use super::host;
use crate::arch::Arch;

const APPLETS: &str = "cat grep httpd mv nc nslookup sh sync tail touch uname unshare";
const INDEX: &str = "application/vnd.oci.image.index.v1+json";
const MANIFEST: &str = "application/vnd.oci.image.manifest.v1+json";

/// The busybox executable of an architecture.
pub(super) fn executable(arch: Arch) -> anyhow::Result<Vec<u8>> {
    let directory = host::cached(&format!("busybox-{arch}"), |directory| {
        let work = tempfile::tempdir_in(directory)?;
        let packages = Apt::update(apt::SUITE, arch)?.download(&["busybox-static"], work.path())?;
        packages.iter().try_for_each(|package| apt::extract(package, directory))
    })?;
    Ok(fs::read(directory.join("bin/busybox"))?)
}

/// The image `name`. Its file /image-name contains the name, so two images share no layer.
pub(crate) fn archive(name: &str, executables: &[(Arch, Vec<u8>)]) -> io::Result<Vec<u8>> {
    let mut blobs = Blobs::default();
    let mut manifests = Vec::new();
    for (arch, executable) in executables {
        let layer = blobs.add("application/vnd.oci.image.layer.v1.tar", layer(name, executable)?);
        let config = json!({
            "architecture": arch.name(),
            "os": "linux",
            "config": {"Env": ["PATH=/bin"], "Cmd": ["sh"]},
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
        });
        let config = blobs.add("application/vnd.oci.image.config.v1+json", config.to_string());
        let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "config": config, "layers": [layer]});
        let mut manifest = blobs.add(MANIFEST, manifest.to_string());
        manifest["platform"] = json!({"architecture": arch.name(), "os": "linux"});
        manifests.push(manifest);
    }
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
    let mut index = blobs.add(INDEX, index.to_string());
    index["annotations"] = json!({"io.containerd.image.name": name});

    let mut archive = tar::Builder::new(Vec::new());
    append(&mut archive, "oci-layout", br#"{"imageLayoutVersion":"1.0.0"}"#)?;
    append(&mut archive, "index.json", json!({"schemaVersion": 2, "manifests": [index]}).to_string().as_bytes())?;
    for (digest, blob) in &blobs.0 {
        append(&mut archive, &format!("blobs/sha256/{digest}"), blob)?;
    }
    archive.into_inner()
}

#[derive(Default)]
struct Blobs(BTreeMap<String, Vec<u8>>);

impl Blobs {
    /// Stores a blob and returns its descriptor.
    fn add(&mut self, media_type: &str, content: impl Into<Vec<u8>>) -> Value {
        let content = content.into();
        let digest = host::sha256(&content);
        let descriptor = json!({"mediaType": media_type, "digest": format!("sha256:{digest}"), "size": content.len()});
        self.0.insert(digest, content);
        descriptor
    }
}

fn layer(name: &str, executable: &[u8]) -> io::Result<Vec<u8>> {
    let mut layer = tar::Builder::new(Vec::new());
    append(&mut layer, "bin/busybox", executable)?;
    append(&mut layer, "image-name", name.as_bytes())?;
    for applet in APPLETS.split_whitespace() {
        let mut header = header(0);
        header.set_entry_type(tar::EntryType::Symlink);
        layer.append_link(&mut header, format!("bin/{applet}"), "busybox")?;
    }
    layer.into_inner()
}

fn append(archive: &mut tar::Builder<Vec<u8>>, path: &str, content: &[u8]) -> io::Result<()> {
    archive.append_data(&mut header(content.len()), path, content)
}

fn header(size: usize) -> tar::Header {
    let mut header = tar::Header::new_gnu();
    header.set_size(size as u64);
    header.set_mode(0o755);
    header.set_uid(0);
    header.set_gid(0);
    header
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    #[test]
    fn each_platform_leads_to_its_own_executable() {
        let executables = Arch::ALL.map(|arch| (arch, format!("code for {arch}").into_bytes()));
        let bytes = archive("example.test/a:1", &executables).unwrap();
        let mut files = BTreeMap::new();
        for entry in tar::Archive::new(&bytes[..]).entries().unwrap() {
            let (mut entry, mut content) = (entry.unwrap(), Vec::new());
            entry.read_to_end(&mut content).unwrap();
            files.insert(entry.path().unwrap().display().to_string(), content);
        }
        let blob = |of: &Value| &files[&format!("blobs/{}", of["digest"].as_str().unwrap().replace(':', "/"))];
        let parse = |bytes: &[u8]| serde_json::from_slice::<Value>(bytes).unwrap();
        let index = parse(blob(&parse(&files["index.json"])["manifests"][0]));
        for (position, arch) in Arch::ALL.into_iter().enumerate() {
            let manifest = &index["manifests"][position];
            assert_eq!(manifest["platform"]["architecture"], arch.name());
            let layer = blob(&parse(blob(manifest))["layers"][0]);
            assert!(String::from_utf8_lossy(layer).contains(&format!("code for {arch}")));
        }
    }
}
