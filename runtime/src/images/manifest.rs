//! The JSON documents of images: indexes, manifests and configs, of OCI and of docker.

use super::digest::Digest;
use super::platform::{self, architecture};
use super::{ImageConfig, ImageError};
use crate::overlay::MAX_LAYERS;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::error::Category;
use std::collections::BTreeMap;

pub(super) const MEDIA_TYPES: [&str; 4] = [
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
    "application/vnd.docker.distribution.manifest.v2+json",
];

/// The size limit of a JSON document. Real ones list only a few dozen entries.
pub(super) const MAX_DOCUMENT: usize = 8 << 20;
/// The limit on the members and items of a document. A parsed one takes up to 100 times the memory of its text.
const MAX_VALUES: usize = 100_000;
/// The limit on the settings that every container of the image copies: environment, command, user and so on.
const MAX_RUN_SETTINGS_BYTES: usize = 256 << 10;
/// How many platforms an error lists when none matches.
const MAX_LISTED_PLATFORMS: usize = 10;

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Descriptor {
    /// Parsed only when it is used, because an index may list other algorithms for other platforms.
    digest: String,
    #[serde(deserialize_with = "null_is_empty")]
    pub media_type: String,
    pub size: u64,
    pub platform: Option<Platform>,
    pub annotations: BTreeMap<String, String>,
}

/// What an image is pulled for.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ImageUse {
    Container,
    /// An image volume can also be an OCI artifact, or an image of another platform.
    Volume,
}

impl Descriptor {
    /// Whether a manifest with this configuration is an artifact. Old versions of Docker wrote a generic media type.
    pub(super) fn is_artifact_config(&self) -> bool {
        const IMAGES: [&str; 4] = [
            "application/vnd.oci.image.config.v1+json",
            "application/vnd.docker.container.image.v1+json",
            "application/octet-stream",
            "",
        ];

        !IMAGES.contains(&self.media_type.as_str())
    }

    pub(super) fn digest(&self) -> Result<Digest, ImageError> {
        self.digest.parse()
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Platform {
    pub architecture: String,
    pub os: String,
    pub variant: Option<String>,
}

/// An index or a manifest, distinguished by which fields are set.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Document {
    pub schema_version: u32,
    pub manifests: Vec<Descriptor>,
    pub config: Option<Descriptor>,
    pub layers: Vec<Descriptor>,
}

/// An entry of docker-archive's manifest.json.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct DockerEntry {
    pub config: String,
    #[serde(default, deserialize_with = "null_is_empty")]
    pub repo_tags: Vec<String>,
    #[serde(default, deserialize_with = "null_is_empty")]
    pub layers: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ConfigFile {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<String>,
    pub architecture: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub variant: Option<String>,
    pub os: String,
    pub config: Option<RunConfig>,
    pub rootfs: RootFs,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct RootFs {
    #[serde(rename = "type")]
    pub kind: String,
    pub diff_ids: Vec<String>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct RunConfig {
    pub user: String,
    #[serde(deserialize_with = "null_is_empty")]
    pub env: Vec<String>,
    #[serde(deserialize_with = "null_is_empty")]
    pub entrypoint: Vec<String>,
    #[serde(deserialize_with = "null_is_empty")]
    pub cmd: Vec<String>,
    pub working_dir: String,
    #[serde(deserialize_with = "null_is_empty")]
    pub exposed_ports: BTreeMap<String, serde_json::Value>,
    #[serde(deserialize_with = "null_is_empty")]
    pub volumes: BTreeMap<String, serde_json::Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    #[serde(deserialize_with = "null_is_empty")]
    pub labels: BTreeMap<String, String>,
}

/// An image configuration that has passed all checks.
#[derive(Debug)]
pub(super) struct Config {
    /// The parsed form can be much larger, and a pull holds this value for as long as its registry likes.
    bytes: Vec<u8>,
    pub diff_ids: Vec<Digest>,
}

impl Config {
    /// `what` names the image in errors, and `layers` is the number of layers in its manifest.
    pub(super) fn parse(what: &str, bytes: Vec<u8>, layers: usize) -> Result<Self, ImageError> {
        Self::parse_for(ImageUse::Container, what, bytes, layers)
    }

    pub(super) fn parse_for(usage: ImageUse, what: &str, bytes: Vec<u8>, layers: usize) -> Result<Self, ImageError> {
        let malformed = |reason| ImageError::Malformed { what: what.to_owned(), reason };
        let file: ConfigFile = parse(&format!("the configuration of {what}"), &bytes)?;
        if usage == ImageUse::Container {
            file.check_platform(what)?;
        }

        let listed = file.rootfs.diff_ids.len();
        if listed != layers {
            return Err(malformed(format!("it has {layers} layers, but its config lists {listed}")));
        }
        if layers > MAX_LAYERS {
            return Err(malformed(format!("it has {layers} layers, and the kernel's limit is {MAX_LAYERS}")));
        }

        let settings = file.config.as_ref().map_or(0, RunConfig::settings_bytes);
        if settings > MAX_RUN_SETTINGS_BYTES {
            return Err(malformed(format!(
                "its Env, Entrypoint, Cmd, User, WorkingDir, Volumes and StopSignal have {settings} bytes in total, and \
                 the limit is {MAX_RUN_SETTINGS_BYTES}"
            )));
        }

        let diff_ids = Digest::parse_all(&file.rootfs.diff_ids)
            .map_err(|error| malformed(format!("in rootfs.diff_ids, {error}")))?;
        Ok(Self { bytes, diff_ids })
    }

    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    pub(super) fn run_config(&self) -> Result<ImageConfig, ImageError> {
        Ok(parse::<ConfigFile>("image configuration", &self.bytes)?.run_config())
    }
}

impl RunConfig {
    /// The memory that the settings need, which includes a fixed part for each string.
    fn settings_bytes(&self) -> usize {
        let lists = self.env.iter().chain(&self.entrypoint).chain(&self.cmd).chain(self.volumes.keys());
        let all = lists.chain([&self.user, &self.working_dir]).chain(&self.stop_signal);
        all.map(|text| text.len() + size_of::<String>()).sum()
    }
}

/// The error for a document above [`MAX_DOCUMENT`].
pub(super) fn too_large(what: &str) -> ImageError {
    let reason = format!("it is larger than the limit of {} MiB", MAX_DOCUMENT >> 20);
    ImageError::Malformed { what: what.to_owned(), reason }
}

fn null_is_empty<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

pub(super) fn parse<T: DeserializeOwned>(what: &str, bytes: &[u8]) -> Result<T, ImageError> {
    let malformed = |reason| ImageError::Malformed { what: what.to_owned(), reason };
    if count_values(bytes) > MAX_VALUES {
        return Err(malformed(format!("it has more than {MAX_VALUES} values")));
    }
    serde_json::from_slice(bytes).map_err(|error| malformed(describe_error(&error)))
}

/// The number of members and items, where an empty object or array counts as having one.
fn count_values(json: &[u8]) -> usize {
    let (mut bytes, mut in_string, mut count) = (json.iter(), false, 0);
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Describes a parse error by position only. serde's own message would quote content, which may be long or
/// confidential.
fn describe_error(error: &serde_json::Error) -> String {
    let what = match error.classify() {
        Category::Data => "unexpected value",
        Category::Eof => "unexpected end of input",
        Category::Io | Category::Syntax => "invalid JSON",
    };
    format!("{what} at line {} column {}", error.line(), error.column())
}

impl ConfigFile {
    fn run_config(&self) -> ImageConfig {
        let compat = platform::is_compat(&self.architecture);
        let Some(config) = &self.config else { return ImageConfig { compat, ..ImageConfig::default() } };
        ImageConfig {
            user: config.user.clone(),
            env: config.env.clone(),
            entrypoint: config.entrypoint.clone(),
            cmd: config.cmd.clone(),
            working_dir: config.working_dir.clone(),
            exposed_ports: config.exposed_ports.keys().cloned().collect(),
            volumes: config.volumes.keys().cloned().collect(),
            stop_signal: config.stop_signal.clone(),
            labels: config.labels.clone(),
            compat,
        }
    }

    pub(super) fn platform(&self) -> Platform {
        Platform { architecture: self.architecture.clone(), os: self.os.clone(), variant: self.variant.clone() }
    }

    /// Rejects an image for another platform. An image without a platform is accepted.
    pub(super) fn check_platform(&self, what: &str) -> Result<(), ImageError> {
        let platform = self.platform();
        let linux = platform.os.is_empty() || platform.os == "linux";
        if (linux && platform.architecture.is_empty()) || platform::rank(&platform).is_some() {
            return Ok(());
        }
        Err(platform_error(what, std::iter::once(&platform)))
    }
}

/// Selects the best manifest for this host's platform.
pub(super) fn choose<'a>(what: &str, manifests: &'a [Descriptor]) -> Result<&'a Descriptor, ImageError> {
    let declared = |d: &&Descriptor| d.platform.as_ref().is_some_and(|p| !p.architecture.is_empty());
    let fitting = manifests.iter().filter(declared).filter_map(|d| Some((platform::rank(d.platform.as_ref()?)?, d)));
    let best = fitting.min_by_key(|(rank, _)| *rank).map(|(_, descriptor)| descriptor);
    best.or_else(|| manifests.first().filter(|only| manifests.len() == 1 && !declared(only)))
        .ok_or_else(|| platform_error(what, manifests.iter().filter_map(|d| d.platform.as_ref())))
}

/// Like [`choose`]. If no platform matches, a volume gets the first manifest that is not an attestation.
pub(super) fn choose_for<'a>(
    usage: ImageUse,
    what: &str,
    manifests: &'a [Descriptor],
) -> Result<&'a Descriptor, ImageError> {
    let is_content = |entry: &&Descriptor| !entry.annotations.contains_key("vnd.docker.reference.type");
    let fallback = manifests.iter().find(is_content).filter(|_| usage == ImageUse::Volume);

    choose(what, manifests).or_else(|error| fallback.ok_or(error))
}

/// Like [`choose`], for an archive that may contain only some of the platforms that its index lists.
pub(super) fn choose_present(
    what: &str,
    manifests: &[Descriptor],
    is_present: impl Fn(&Descriptor) -> bool,
) -> Result<Descriptor, ImageError> {
    let present: Vec<Descriptor> = manifests.iter().filter(|entry| is_present(entry)).cloned().collect();
    // An archive with no platform at all is damaged. The caller reports the missing file.
    choose(what, if present.is_empty() { manifests } else { &present }).cloned()
}

/// The error for a platform mismatch. Attestations, which have the platform `unknown`, are not listed.
fn platform_error<'p>(what: &str, others: impl Iterator<Item = &'p Platform>) -> ImageError {
    let mut others: Vec<String> = others.filter(|p| p.architecture != "unknown").map(platform::name).collect();
    others.dedup();
    others.truncate(MAX_LISTED_PLATFORMS);
    let ours = format!("linux/{}", architecture());
    let platforms = if others.is_empty() { ours } else { format!("{ours}; it is for {}", others.join(", ")) };
    ImageError::Platform(what.to_owned(), platforms)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn descriptor(architecture: &str, digest: &str) -> Descriptor {
        Descriptor {
            digest: digest.into(),
            platform: Some(Platform { architecture: architecture.into(), os: "linux".into(), variant: None }),
            ..Descriptor::default()
        }
    }

    #[test]
    fn limits_the_settings_that_containers_copy_but_not_labels_and_ports() {
        let parse =
            |config: serde_json::Value| Config::parse("x", serde_json::json!({"config": config}).to_string().into(), 0);
        let large = "x".repeat(MAX_RUN_SETTINGS_BYTES);
        let ports: BTreeMap<String, ()> = (10_000..40_000).map(|port| (format!("{port}/udp"), ())).collect();

        parse(serde_json::json!({"Labels": {"a": large}, "ExposedPorts": ports, "Env": [large[..100_000]]})).unwrap();
        for config in [
            serde_json::json!({"Env": [large]}),
            serde_json::json!({"User": large}),
            serde_json::json!({"Cmd": vec![""; 50_000]}),
        ] {
            let error = parse(config).unwrap_err().to_string();
            assert!(error.contains("the limit is 262144"), "{error}");
        }
    }

    #[test]
    fn limits_the_values_of_a_document_but_not_its_text() {
        let layers = |count: usize| format!(r#"{{"layers":[{}{{}}]}}"#, "{},".repeat(count - 1));
        assert_eq!(parse::<Document>("x", layers(500).as_bytes()).unwrap().layers.len(), 500);
        let error = parse::<Document>("x", layers(MAX_VALUES).as_bytes()).unwrap_err();
        assert!(error.to_string().contains("more than 100000 values"), "{error}");
        let label = format!(r#"{{"config":{{"Labels":{{"a":"{}"}}}}}}"#, r#"\"[{,"#.repeat(MAX_VALUES));
        assert!(parse::<ConfigFile>("x", label.as_bytes()).is_ok());
    }

    #[test]
    fn chooses_host_platform() {
        let all = [descriptor("mips", "a"), descriptor(architecture(), "b"), descriptor("unknown", "c")];
        assert_eq!(choose("x", &all).unwrap().digest, "b");
        let error = choose("x", &all[..1]).unwrap_err().to_string();
        assert!(
            error.starts_with("x has no image for this machine's platform") && error.contains("linux/mips"),
            "{error}"
        );
    }

    #[test]
    fn archive_without_this_platform_is_a_platform_error() {
        let all = [descriptor("mips", "a"), descriptor(architecture(), "b")];
        assert_eq!(choose_present("x", &all, |_| true).unwrap().digest, "b");
        assert!(matches!(choose_present("x", &all, |entry| entry.digest == "a"), Err(ImageError::Platform(..))));
    }

    #[test]
    fn accepts_single_manifest_without_platform() {
        assert_eq!(choose("x", &[Descriptor { digest: "d".into(), ..Descriptor::default() }]).unwrap().digest, "d");
    }

    #[test]
    fn nulls_in_configs_are_empty() {
        let text = br#"{"config":{"Env":null,"Cmd":["a"],"Volumes":null},"rootfs":{"diff_ids":[]}}"#;
        let config: ConfigFile = parse("config", text).unwrap();
        assert_eq!(config.run_config().cmd, ["a"]);
        config.check_platform("x").unwrap();
    }

    #[test]
    fn parse_error_does_not_quote_document() {
        let error = parse::<Document>("manifest", br#"{"manifests": "hush"}"#).unwrap_err().to_string();
        assert_eq!(error, "manifest is malformed: unexpected value at line 1 column 20");
        assert!(parse::<Document>("manifest", b"<html>").unwrap_err().to_string().contains("invalid JSON at line 1"));
    }

    #[test]
    fn rejects_images_for_other_platforms() {
        let config = ConfigFile { architecture: "mips".into(), ..ConfigFile::default() };
        assert!(config.check_platform("x").is_err());
    }
}
