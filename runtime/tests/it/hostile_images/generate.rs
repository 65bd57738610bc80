//! Generates hostile images from a seed.
//!
//! Each is a valid image with a few flaws. Its documents are built from the bottom up, so all other digests are correct,
//! and the runtime gets as far as the flaw. Each seed tries every field and every sensitive path alone, and then combines
//! flaws at random.

use super::decoy;
use super::layers::{self, Kind, Member, SENSITIVE_PATHS};
use crate::support::{busybox_layer, sha256};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};
use std::collections::HashMap;
use std::path::Path;
use tar::EntryType;

const COMBINATIONS: usize = 15;

/// JSON pointers into the documents of an image, which begin with the document's name.
const FIELDS: [&str; 32] = [
    "/config/rootfs/diff_ids/0",
    "/config/rootfs/diff_ids/1",
    "/config/rootfs/diff_ids/2",
    "/config/rootfs/type",
    "/config/architecture",
    "/config/config/User",
    "/config/config/WorkingDir",
    "/config/config/Volumes",
    "/config/config/Env",
    "/config/config/Entrypoint",
    "/config/config/Labels",
    "/config/config/ExposedPorts",
    "/config/config/StopSignal",
    "/manifest/mediaType",
    "/manifest/annotations",
    "/manifest/config/digest",
    "/manifest/config/mediaType",
    "/manifest/config/size",
    "/manifest/layers/0/digest",
    "/manifest/layers/1/digest",
    "/manifest/layers/2/digest",
    "/manifest/layers/2/mediaType",
    "/manifest/layers/2/size",
    "/index/manifests/0/digest",
    "/index/manifests/0/mediaType",
    "/index/manifests/0/size",
    "/index/manifests/0/platform/variant",
    "/index/manifests/0/annotations/io.containerd.image.name",
    "/header/digest",
    "/docker/0/Config",
    "/docker/0/RepoTags/0",
    "/docker/0/Layers/2",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Registry,
    OciArchive,
    DockerArchive,
}

impl Source {
    pub(super) const ALL: [Self; 3] = [Self::Registry, Self::OciArchive, Self::DockerArchive];
}

#[derive(Clone)]
pub(super) enum Flaw {
    /// The text replaces a string, or is added to an array or object. A number becomes huge.
    Field { pointer: &'static str, text: String },
    /// Members of the two layers above busybox.
    Layers { lower: Vec<Member>, upper: Vec<Member> },
    /// Further members of the image archive.
    Archive(Vec<Member>),
}

#[derive(Clone)]
pub(super) struct Recipe {
    pub(super) source: Source,
    pub(super) flaws: Vec<Flaw>,
}

/// An image in the form that its source provides.
#[derive(Default)]
pub(super) struct Image {
    /// The registry's responses, by tag or digest.
    pub(super) blobs: HashMap<String, Vec<u8>>,
    /// The registry's `Docker-Content-Digest` header.
    pub(super) digest_header: String,
    pub(super) archive: Vec<u8>,
}

pub(super) struct Generator {
    random: StdRng,
    decoy: String,
    layer_ids: [String; 3],
}

impl Generator {
    pub(super) fn new(seed: u64, dir: &Path) -> Self {
        Self { random: StdRng::seed_from_u64(seed), decoy: decoy::path(dir), layer_ids: decoy::layer_ids(dir) }
    }

    pub(super) fn recipes(&mut self) -> Vec<Recipe> {
        let mut all = Vec::new();
        for text in self.layer_ids.clone() {
            all.push(vec![Flaw::Field { pointer: FIELDS[0], text }]);
        }
        for pointer in FIELDS {
            all.push(vec![Flaw::Field { pointer, text: self.text() }]);
        }
        for path in SENSITIVE_PATHS {
            let kind = *[Kind::Symlink, Kind::Symlink, Kind::Fifo].choose(&mut self.random).unwrap();
            all.push(vec![self.layer_flaw(path, kind)]);
            // These are the files that the runtime reads or writes.
            if path.starts_with("etc/") {
                all.push(vec![self.layer_flaw(path, Kind::Device)]);
            }
        }
        for _ in 0..COMBINATIONS {
            let count = self.random.random_range(1..=4);
            all.push((0..count).map(|_| self.flaw()).collect());
        }
        all.into_iter().map(|flaws| Recipe { source: self.source_for(&flaws[0]), flaws }).collect()
    }

    /// A source that delivers the flaw.
    fn source_for(&mut self, flaw: &Flaw) -> Source {
        let sources: &[Source] = match flaw {
            Flaw::Field { pointer, .. } => match pointer.split('/').nth(1).unwrap() {
                "header" => &[Source::Registry],
                "docker" => &[Source::DockerArchive],
                "manifest" | "index" => &[Source::Registry, Source::OciArchive],
                _ => &Source::ALL,
            },
            Flaw::Layers { .. } => &Source::ALL,
            Flaw::Archive(_) => &[Source::OciArchive, Source::DockerArchive],
        };
        *sources.choose(&mut self.random).unwrap()
    }

    fn flaw(&mut self) -> Flaw {
        let kind = *Kind::ALL.choose(&mut self.random).unwrap();
        match self.random.random_range(0..10) {
            0..3 => Flaw::Field { pointer: FIELDS.choose(&mut self.random).unwrap(), text: self.text() },
            3 => {
                let text = self.text();
                let path = *[&text, "manifest.json", "index.json", "blobs", "2.tar"].choose(&mut self.random).unwrap();
                Flaw::Archive(layers::members(&mut self.random, &self.decoy, path, kind))
            }
            4 => {
                let path = self.text();
                self.layer_flaw(&path, kind)
            }
            _ => {
                let path = SENSITIVE_PATHS.choose(&mut self.random).unwrap();
                self.layer_flaw(path, kind)
            }
        }
    }

    fn layer_flaw(&mut self, path: &str, kind: Kind) -> Flaw {
        let mut lower = layers::members(&mut self.random, &self.decoy, path, kind);
        let upper = lower.split_off(self.random.random_range(0..=lower.len()));
        Flaw::Layers { lower, upper }
    }

    /// A text that does harm as a path, in mount options or in a C string.
    fn text(&mut self) -> String {
        let decoy = &self.decoy;
        let path = layers::path_to_decoy(&mut self.random, decoy);
        let digest = sha256(b"");
        match self.random.random_range(0..14) {
            0 | 1 => path,
            2 => self.layer_ids.choose(&mut self.random).unwrap().clone(),
            3 => format!("sha256:{path}"),
            4 => format!("{digest}/../../../../decoy/marker"),
            // As long as a real digest.
            5 => format!("sha256:{:/<58}marker", "../../../decoy"),
            6 => format!("empty/fs:{decoy}/a"),
            7 => format!("x,lowerdir={decoy}/a/fs,upperdir={decoy}/b/fs,workdir={decoy}/c/fs"),
            8 => format!("{path}\0{digest}"),
            9 => format!("{path}:{path}"),
            10 => format!("{}={path}", ["PATH", "HOME", "LD_PRELOAD", "TMPDIR"].choose(&mut self.random).unwrap()),
            11 => ["", ".", "..", "/", "\0", "\n", "-1", "4294967296"].choose(&mut self.random).unwrap().to_string(),
            12 => format!("{}{path}", "../".repeat(2000)),
            _ => ["a", "a/"].choose(&mut self.random).unwrap().repeat(200_000),
        }
    }
}

impl Recipe {
    /// One line for the test's output.
    pub(super) fn describe(&self) -> String {
        let members = |members: &[Member]| -> Vec<String> {
            let describe = |member: &Member| format!("{:?} {:.80} {:.80}", member.kind, member.path, member.target);
            members.iter().map(describe).collect()
        };
        let describe = |flaw: &Flaw| match flaw {
            Flaw::Field { pointer, text } => format!("{pointer} = {:?}", format!("{text:.120}")),
            Flaw::Layers { lower, upper } => format!("layers {:?} {:?}", members(lower), members(upper)),
            Flaw::Archive(extra) => format!("archive {:?}", members(extra)),
        };
        format!("{:?}: {}", self.source, self.flaws.iter().map(describe).collect::<Vec<_>>().join("; "))
    }

    /// `name` ends with the tag `1`.
    pub(super) fn build(&self, name: &str) -> Image {
        let layers = self.layers(name);
        let digests = layers.each_ref().map(|layer| sha256(layer));
        let descriptor = |kind: &str, digest: &str, blob: &[u8]| json!({"mediaType": format!("application/vnd.oci.image.{kind}"), "digest": digest, "size": blob.len()});

        let config = json!({
            "architecture": runtime::arch::ARCHITECTURE, "os": "linux",
            "config": {
                "User": "0", "WorkingDir": "/work", "Volumes": {"/declared": {}}, "Env": ["PATH=/bin"],
                "Entrypoint": [], "Labels": {}, "ExposedPorts": {}, "StopSignal": "SIGTERM",
            },
            "rootfs": {"type": "layers", "diff_ids": digests},
        });
        let config = self.with_flaws("config", config).to_string().into_bytes();

        let manifest = json!({
            "schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json", "annotations": {},
            "config": descriptor("config.v1+json", &sha256(&config), &config),
            "layers": ([0, 1, 2].map(|index| descriptor("layer.v1.tar", &digests[index], &layers[index]))),
        });
        let manifest = self.with_flaws("manifest", manifest);
        let manifest_bytes = manifest.to_string().into_bytes();

        let mut entry = descriptor("manifest.v1+json", &sha256(&manifest_bytes), &manifest_bytes);
        entry["platform"] = json!({"os": "linux", "architecture": runtime::arch::ARCHITECTURE, "variant": ""});
        entry["annotations"] = json!({"io.containerd.image.name": name});
        let index = self.with_flaws("index", json!({"schemaVersion": 2, "manifests": [entry]}));
        let index_bytes = index.to_string().into_bytes();

        // Each blob is available under the digest that refers to it, even if that is a path.
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let mut blobs = vec![
            (text(&index["manifests"][0]["digest"]), manifest_bytes),
            (text(&manifest["config"]["digest"]), config.clone()),
        ];
        blobs.extend((0..3).map(|index| (text(&manifest["layers"][index]["digest"]), layers[index].clone())));

        let mut members = Vec::new();
        match self.source {
            Source::Registry => {
                let header = self.with_flaws("header", json!({"digest": sha256(&index_bytes)}));
                blobs.push(("1".to_owned(), index_bytes));
                let digest_header = text(&header["digest"]);
                return Image { blobs: blobs.into_iter().collect(), digest_header, ..Image::default() };
            }
            Source::OciArchive => {
                for (digest, blob) in &blobs {
                    members.push(Member::file(&format!("blobs/{}", digest.replacen(':', "/", 1)), blob));
                }
                members.push(Member::file("index.json", &index_bytes));
            }
            Source::DockerArchive => {
                let list = json!([{"Config": "c.json", "RepoTags": [name], "Layers": ["0.tar", "1.tar", "2.tar"]}]);
                let list = self.with_flaws("docker", list);
                members.push(Member::file(&text(&list[0]["Config"]), &config));
                members.extend((0..3).map(|index| Member::file(&text(&list[0]["Layers"][index]), &layers[index])));
                members.push(Member::file("manifest.json", list.to_string().as_bytes()));
            }
        }
        for flaw in &self.flaws {
            if let Flaw::Archive(extra) = flaw {
                members.retain(|member| extra.iter().all(|other| other.path != member.path));
                members.extend_from_slice(extra);
            }
        }
        Image { archive: layers::tar(&members), ..Image::default() }
    }

    fn layers(&self, name: &str) -> [Vec<u8>; 3] {
        // With the name, no earlier image has the same layers.
        let mut all_lower = vec![
            Member::file("declared/name", format!("{name}\n").as_bytes()),
            Member::link("lib", EntryType::Symlink, "usr/lib"),
        ];
        let mut all_upper = Vec::new();
        let mut replaces_lowest_layer = false;
        for flaw in &self.flaws {
            match flaw {
                Flaw::Layers { lower, upper } => {
                    all_lower.extend_from_slice(lower);
                    all_upper.extend_from_slice(upper);
                }
                Flaw::Field { pointer, .. } => replaces_lowest_layer |= *pointer == FIELDS[0],
                Flaw::Archive(_) => {}
            }
        }

        let mut layers = [busybox_layer(), layers::tar(&all_lower), layers::tar(&all_upper)];
        if replaces_lowest_layer {
            // The container must still have a shell, to show what it got instead.
            layers.swap(0, 1);
        }
        layers
    }

    fn with_flaws(&self, name: &str, document: Value) -> Value {
        let mut all = json!({name: document});
        for flaw in &self.flaws {
            let Flaw::Field { pointer, text } = flaw else { continue };
            match all.pointer_mut(pointer) {
                Some(Value::Array(items)) => items.push(json!(text)),
                Some(Value::Object(members)) => {
                    members.insert(text.clone(), json!(text));
                }
                Some(number @ Value::Number(_)) => *number = json!(u64::MAX >> (text.len() % 4)),
                Some(string) => *string = json!(text),
                None => assert!(!pointer.starts_with(&format!("/{name}/")), "{pointer} does not exist"),
            }
        }
        all[name].take()
    }
}
