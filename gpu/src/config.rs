//! The NVIDIA device plugin's configuration file (`version: v1`): GPU sharing and MIG resource names.
//!
//! Settings for the plugin's own process are ignored. Unknown keys in the sharing section are errors, because a typo
//! would silently disable sharing.

mod unknown_keys;

use serde::Deserialize;
use serde_json::Value;
use std::path::{Path, PathBuf};

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Config {
    version: Option<String>,
    #[serde(default, deserialize_with = "blank_is_default")]
    flags: Flags,
    #[serde(default, deserialize_with = "blank_is_default")]
    sharing: Sharing,
    /// Resource names per GPU model. The plugin parses this section but ignores it.
    resources: Option<Value>,
    imex: Option<Imex>,
    /// One message for each unknown key.
    #[serde(skip)]
    pub(crate) warnings: Vec<String>,
}

/// IMEX: memory sharing between machines over NVLink.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
struct Imex {
    /// Empty or `[0]`.
    #[serde(rename = "channelIDs")]
    channels: Option<Vec<u32>>,
    /// If true, no GPU is allocatable without the channel.
    required: Option<bool>,
}

impl Imex {
    fn is_known(&self) -> bool {
        matches!(self.channels.as_deref(), None | Some([] | [0]))
    }
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Flags {
    #[serde(default)]
    mig_strategy: MigStrategy,
    /// Where the driver's files are, if not in the usual places.
    nvidia_driver_root: Option<PathBuf>,
    gdrcopy_enabled: Option<bool>,
    gds_enabled: Option<bool>,
    mofed_enabled: Option<bool>,
    plugin: Option<Plugin>,
    gfd: Option<Discovery>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Plugin {
    shared_devices_allocation_policy: Option<Policy>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Policy {
    Distributed,
    Packed,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Discovery {
    no_timestamp: Option<bool>,
}

/// Devices of other drivers that GPU containers also get.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct CompanionDevices {
    /// GPUDirect Storage.
    pub(crate) storage: bool,
    /// InfiniBand.
    pub(crate) network: bool,
    /// GDRCopy.
    pub(crate) copy: bool,
    /// The IMEX channel.
    pub(crate) channel: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum MigStrategy {
    /// Whole GPUs only.
    #[default]
    #[serde(alias = "None")]
    None,
    /// All MIG instances have the same profile and are advertised as `nvidia.com/gpu`.
    #[serde(alias = "Single")]
    Single,
    /// `nvidia.com/mig-1g.5gb` and so on.
    #[serde(alias = "Mixed")]
    Mixed,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Sharing {
    #[serde(default, deserialize_with = "blank_is_default")]
    time_slicing: TimeSlicing,
    mps: Option<Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct TimeSlicing {
    #[serde(default)]
    rename_by_default: bool,
    #[serde(default)]
    pub(crate) fail_requests_greater_than_one: bool,
    #[serde(default, deserialize_with = "blank_is_default")]
    resources: Vec<ReplicatedResource>,
}

/// A resource whose devices are time-sliced between pods.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct ReplicatedResource {
    name: Name,
    rename: Option<Name>,
    #[serde(default)]
    devices: Devices,
    #[serde(deserialize_with = "deserialize_replicas")]
    pub(crate) replicas: u32,
}

/// A resource name in the `nvidia.com` domain. The file may omit the domain.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(try_from = "String")]
struct Name(String);

impl TryFrom<String> for Name {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let name = text.strip_prefix("nvidia.com/").unwrap_or(&text);
        let letter = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let fits = |part: &str| {
            part.bytes().all(|byte| letter(byte) || byte == b'-')
                && part.bytes().next().is_some_and(letter)
                && part.bytes().next_back().is_some_and(letter)
        };
        // The API server would reject the whole Node status for an invalid resource name.
        if name.len() > 52 || !name.split('.').all(fits) {
            return Err(format!("{text:?} is not a valid resource name"));
        }
        Ok(Self(format!("nvidia.com/{name}")))
    }
}

/// `all`, a count, or a list of UUIDs, indexes and `GPU:INSTANCE` pairs.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(untagged, expecting = "devices are `all`, a number, or a list of indexes and UUIDs")]
enum Devices {
    All(All),
    Count(u32),
    These(Vec<DeviceRef>),
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
enum All {
    #[serde(rename = "all", alias = "All", alias = "ALL")]
    All,
}

#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(untagged)]
enum DeviceRef {
    Index(u32),
    Name(String),
}

impl Default for Devices {
    fn default() -> Self {
        Self::All(All::All)
    }
}

fn deserialize_replicas<'de, D: serde::Deserializer<'de>>(value: D) -> Result<u32, D::Error> {
    let replicas = u32::deserialize(value)?;
    // A larger value is probably a typo.
    match replicas {
        2..=1000 => Ok(replicas),
        _ => Err(serde::de::Error::custom(format!("replicas is {replicas}: it must be from 2 to 1000"))),
    }
}

/// A section is blank if its lines are commented out.
fn blank_is_default<'de, D: serde::Deserializer<'de>, T: Deserialize<'de> + Default>(from: D) -> Result<T, D::Error> {
    Option::deserialize(from).map(Option::unwrap_or_default)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConfigError {
    #[error("cannot read the GPU configuration {file}")]
    Read { file: String, source: std::io::Error },
    #[error("{file}: {what}")]
    Syntax { file: String, what: String },
    #[error("{file}: {what} at line {line}")]
    Meaning { file: String, what: &'static str, line: usize },
}

impl Config {
    /// A missing file is an empty one.
    pub(crate) fn load(path: &Path) -> Result<Self, ConfigError> {
        match std::fs::read_to_string(path) {
            Ok(text) => Self::parse(&text, path),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(Self::default()),
            Err(source) => Err(ConfigError::Read { file: path.display().to_string(), source }),
        }
    }

    pub(crate) fn parse(text: &str, path: &Path) -> Result<Self, ConfigError> {
        let file = path.display().to_string();
        // Windows editors may write a byte order mark.
        let text = text.trim_start_matches('\u{feff}');
        let read: Result<Option<Self>, _> = serde_saphyr::from_str(text);
        let config = match read {
            Ok(config) => config.unwrap_or_default(),
            // The parser omits the line for some errors at the start of the text.
            Err(error) => {
                let mut what = error.without_snippet().to_string().replace(", column ", " column ");
                if !what.contains(" at line ") {
                    what.push_str(" at line 1 column 1");
                }
                return Err(ConfigError::Syntax { file, what });
            }
        };
        let (what, word) = if config.version.as_deref().is_some_and(|version| !version.eq_ignore_ascii_case("v1")) {
            ("version must be v1", "version")
        } else if config.sharing.mps.is_some() {
            ("sharing.mps is not supported: use sharing.timeSlicing", "mps")
        } else if config.imex.as_ref().is_some_and(|imex| !imex.is_known()) {
            ("imex.channelIDs must be [] or [0]", "channelIDs")
        } else {
            return Ok(Self { warnings: unknown_keys::warnings(text, &file), ..config });
        };
        let keys = [format!("{word}:"), format!("{word}\":")];
        let has_key = |line: &str| {
            let content = line.split('#').next().unwrap_or_default();
            keys.iter().any(|key| content.contains(key.as_str()))
        };
        let line = text.lines().position(has_key).unwrap_or_default() + 1;
        Err(ConfigError::Meaning { file, what, line })
    }

    pub(crate) fn mig_strategy(&self) -> MigStrategy {
        self.flags.mig_strategy
    }

    pub(crate) fn driver_root(&self) -> Option<&Path> {
        self.flags.nvidia_driver_root.as_deref().filter(|root| *root != Path::new("/"))
    }

    pub(crate) fn companions(&self) -> CompanionDevices {
        let Flags { gds_enabled, mofed_enabled, gdrcopy_enabled, .. } = self.flags;
        let is_on = |flag: Option<bool>| flag.unwrap_or_default();
        let channels = self.imex.as_ref().and_then(|imex| imex.channels.as_ref());
        CompanionDevices {
            storage: is_on(gds_enabled),
            network: is_on(mofed_enabled),
            copy: is_on(gdrcopy_enabled),
            channel: channels.is_some_and(|channels| channels.contains(&0)),
        }
    }

    /// Whether the IMEX channel is required.
    pub(crate) fn needs_channel(&self) -> bool {
        self.companions().channel && self.imex.as_ref().and_then(|imex| imex.required) == Some(true)
    }

    /// Whether to fill one shared device before using the next.
    pub(crate) fn is_packed(&self) -> bool {
        let plugin = self.flags.plugin.as_ref();
        plugin.and_then(|plugin| plugin.shared_devices_allocation_policy) == Some(Policy::Packed)
    }

    pub(crate) fn is_timestamped(&self) -> bool {
        self.flags.gfd.as_ref().and_then(|gfd| gfd.no_timestamp) != Some(true)
    }

    /// A warning about settings that have no effect. The plugin's own defaults, which it logs, cause no warning.
    pub(crate) fn ignored_setting_warning(&self) -> Option<&'static str> {
        let lists = ["gpus", "mig"].map(|list| self.resources.as_ref().and_then(|all| all.get(list)?.as_array()));
        let mut names = lists.into_iter().flatten().flatten().filter_map(|resource| resource.get("name")?.as_str());
        let is_usual = |name: &str| {
            let name = name.trim_start_matches("nvidia.com/");
            name == "gpu" || name.starts_with("mig-")
        };
        let text =
            "the resources section is ignored, as in NVIDIA's plugin: use sharing.timeSlicing.resources[].rename";
        names.any(|name| !is_usual(name)).then_some(text)
    }

    pub(crate) fn time_slicing(&self) -> &TimeSlicing {
        &self.sharing.time_slicing
    }
}

impl TimeSlicing {
    pub(crate) fn replicated_resource(&self, resource: &str) -> Option<&ReplicatedResource> {
        self.resources.iter().find(|shared| shared.name.0 == resource)
    }

    /// The resource name of the shared devices.
    pub(crate) fn name(&self, shared: &ReplicatedResource) -> String {
        match &shared.rename {
            Some(name) => name.0.clone(),
            None if self.rename_by_default => format!("{}.shared", shared.name.0),
            None => shared.name.0.clone(),
        }
    }
}

impl ReplicatedResource {
    /// Whether a device is shared. `position` is its position within the resource, and `index` is `0`, or `0:1` for MIG.
    pub(crate) fn has(&self, position: usize, index: &str, uuid: &str) -> bool {
        match &self.devices {
            Devices::All(All::All) => true,
            Devices::Count(count) => position < *count as usize,
            Devices::These(list) => list.iter().any(|which| match which {
                DeviceRef::Index(number) => number.to_string() == index,
                DeviceRef::Name(name) => name == index || name.eq_ignore_ascii_case(uuid),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> Result<Config, String> {
        Config::parse(text, Path::new("/etc/rk/gpu.yaml")).map_err(|error| error.to_string())
    }

    const SHARED: &str = "version: v1\nflags:\n  migStrategy: mixed\n  failOnInitError: false\nsharing:\n  timeSlicing:\n    \
                          resources:\n    - name: nvidia.com/gpu\n      replicas: 4\n";

    #[test]
    fn parses_plugin_config_in_editor_encodings() {
        let config = parse(SHARED).unwrap();
        assert_eq!(config.mig_strategy(), MigStrategy::Mixed);
        assert_eq!(config.time_slicing().replicated_resource("nvidia.com/gpu").unwrap().replicas, 4);
        assert_eq!(parse(&format!("\u{feff}{}", SHARED.replace('\n', "\r\n"))).unwrap(), config);
        assert_eq!(parse(&SHARED.replace("nvidia.com/gpu", "gpu")).unwrap(), config);
        for blank in [
            "",
            "# none\n",
            "flags:\nsharing:\n",
            "sharing:\n  timeSlicing:\n",
            "sharing:\n  timeSlicing:\n    resources:\n",
        ] {
            assert_eq!(parse(blank).unwrap(), Config::default(), "{blank}");
        }
    }

    #[test]
    fn an_error_names_file_and_line() {
        for (wrong, what) in [
            (SHARED.replace("replicas: 4", "replicas: 1"), "from 2 to 1000"),
            (SHARED.replace("replicas: 4", "replicas: 1001"), "from 2 to 1000"),
            (SHARED.replace("replicas: 4", "replicas: many"), "line 9"),
            (SHARED.replace("timeSlicing", "timeslicing"), "timeslicing"),
            ("apiVersion: v1\nkind: ConfigMap\n".to_owned(), "line 1 "),
            (SHARED.replace("nvidia.com/gpu", "example.com/gpu"), "is not a valid resource name"),
            (SHARED.replace("replicas: 4", "replicas: 4\n      devices: some"), "devices are `all`"),
        ] {
            let error = parse(&wrong).unwrap_err();
            assert!(
                error.starts_with("/etc/rk/gpu.yaml: ") && error.contains("line ") && error.contains(what),
                "{error}"
            );
        }
        for (wrong, what) in [
            (SHARED.replace("version: v1", "version: v2"), "version must be v1 at line 1"),
            (SHARED.replace("timeSlicing", "mps"), "use sharing.timeSlicing at line 6"),
            ("version: v1\nimex:\n  channelIDs: [0, 1]\n".to_owned(), "must be [] or [0] at line 3"),
            ("imex: {channelIDs: [1]}".to_owned(), "must be [] or [0] at line 1"),
        ] {
            let error = parse(&wrong).unwrap_err();
            assert!(error.starts_with("/etc/rk/gpu.yaml: ") && error.ends_with(what), "{error}");
        }
    }

    /// A configuration with every key of the plugin, and its default resource names.
    const WHOLE: &str = r#"{"version": "v1", "flags": {"migStrategy": "none", "failOnInitError": true, "mpsRoot": "/run/nvidia/mps",
        "nvidiaDriverRoot": "/srv/driver", "nvidiaDevRoot": "/", "gdrcopyEnabled": true, "gdsEnabled": false, "mofedEnabled": true,
        "useNodeFeatureAPI": null, "deviceDiscoveryStrategy": "auto",
        "plugin": {"passDeviceSpecs": false, "deviceListStrategy": ["envvar"], "deviceIDStrategy": "uuid",
            "cdiAnnotationPrefix": "cdi.k8s.io/", "nvidiaCTKPath": "/usr/bin/nvidia-ctk", "containerDriverRoot": "/driver-root",
            "sharedDevicesAllocationPolicy": "packed"},
        "gfd": {"oneshot": false, "noTimestamp": true, "sleepInterval": "1m0s", "outputFile": "/x", "machineTypeFile": "/y"}},
        "resources": {"gpus": [{"pattern": "*", "name": "nvidia.com/gpu"}], "mig": [{"pattern": "1g.5gb", "name": "mig-1g.5gb"}]},
        "sharing": {"timeSlicing": {}}, "imex": {"channelIDs": [0], "required": false}}"#;

    #[test]
    fn accepts_every_plugin_key() {
        let config = parse(WHOLE).unwrap();
        assert_eq!(config.driver_root(), Some(Path::new("/srv/driver")));
        assert_eq!(config.companions(), CompanionDevices { storage: false, network: true, copy: true, channel: true });
        assert!(config.is_packed() && !config.is_timestamped() && !config.needs_channel());
        assert!(parse(&WHOLE.replace("\"required\": false", "\"required\": true")).unwrap().needs_channel());
        assert!(!parse("imex: {channelIDs: [], required: true}").unwrap().needs_channel());
        assert_eq!(config.ignored_setting_warning(), None);
        let usual = parse("flags: {nvidiaDriverRoot: /, plugin: , gfd: }").unwrap();
        assert_eq!((usual.driver_root(), usual.companions()), (None, CompanionDevices::default()));
        assert!(!usual.is_packed() && usual.is_timestamped());
        let renamed = parse(&WHOLE.replace("nvidia.com/gpu", "a100")).unwrap();
        assert!(renamed.ignored_setting_warning().unwrap().contains("rename"));
    }

    #[test]
    fn selects_devices_by_all_count_or_list() {
        let which = |devices: &str| -> Vec<bool> {
            let config =
                parse(&SHARED.replace("replicas: 4", &format!("replicas: 4\n      devices: {devices}"))).unwrap();
            let shared = config.time_slicing().replicated_resource("nvidia.com/gpu").unwrap().clone();
            [(0, "0", "GPU-a"), (1, "1", "GPU-b"), (2, "2:0", "MIG-c")].map(|(n, i, u)| shared.has(n, i, u)).to_vec()
        };
        assert_eq!(which("all"), [true, true, true]);
        assert_eq!(which("2"), [true, true, false]);
        assert_eq!(which("[1, MIG-c]"), [false, true, true]);
        assert_eq!(which("['2:0']"), [false, false, true]);
    }

    #[test]
    fn warns_about_misspelled_keys() {
        assert!(parse(WHOLE).unwrap().warnings.is_empty());

        for key in ["migStrategy", "sharedDevicesAllocationPolicy", "noTimestamp", "gpus", "channelIDs"] {
            let warnings = parse(&WHOLE.replace(key, "typo")).unwrap().warnings;
            assert_eq!(warnings.len(), 1, "{key}");
            assert!(warnings[0].starts_with("/etc/rk/gpu.yaml: unknown key \"typo\" in "), "{warnings:?}");
        }
    }
}
