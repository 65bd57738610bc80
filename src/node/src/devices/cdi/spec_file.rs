//! Parses a CDI spec file and converts its container edits. Unknown fields of later versions are ignored. Unsupported
//! fields that a device cannot work without are rejected.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use objects::yaml;
use runtime::spec::{Device, DeviceOverrides, Hook, HookStage, Mount, MountKind, Propagation};
use serde::Deserialize;

use crate::devices::container_edits::DeviceEdits;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ParseError {
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Yaml(#[from] yaml::Error),
    #[error("unsupported CDI version {0:?}")]
    Version(String),
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CdiSpec {
    cdi_version: String,
    kind: String,
    devices: Vec<CdiDevice>,
    #[serde(default)]
    pub(super) container_edits: ContainerEdits,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct CdiDevice {
    name: String,
    #[serde(default)]
    container_edits: ContainerEdits,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct ContainerEdits {
    env: Vec<String>,
    device_nodes: Vec<DeviceNode>,
    mounts: Vec<CdiMount>,
    hooks: Vec<CdiHook>,
    additional_gids: Vec<u32>,
    intel_rdt: Option<serde::de::IgnoredAny>,
    net_devices: Vec<serde::de::IgnoredAny>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DeviceNode {
    path: PathBuf,
    host_path: Option<PathBuf>,
    r#type: String,
    major: u32,
    minor: u32,
    file_mode: Option<u32>,
    permissions: String,
    uid: Option<u32>,
    gid: Option<u32>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CdiMount {
    host_path: PathBuf,
    container_path: PathBuf,
    options: Vec<String>,
    r#type: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct CdiHook {
    hook_name: String,
    path: PathBuf,
    args: Vec<String>,
    env: Vec<String>,
    timeout: Option<i64>,
}

fn is_json(path: &Path) -> bool {
    path.extension().is_some_and(|end| end == "json")
}

/// Whether the path has the extension of a CDI spec file.
pub(super) fn is_spec_file(path: &Path) -> bool {
    is_json(path) || path.extension().is_some_and(|end| end == "yaml")
}

impl CdiSpec {
    pub(super) fn parse(path: &Path, text: &[u8]) -> Result<CdiSpec, ParseError> {
        let file: CdiSpec =
            if is_json(path) { serde_json::from_slice(text)? } else { yaml::configuration(&yaml::text(text)?)? };
        // Newer versions only add fields, and the last versions before 1.0 changed none.
        let major = file.cdi_version.trim_start_matches('v').split('.').next();
        if matches!(major, Some("0" | "1")) { Ok(file) } else { Err(ParseError::Version(file.cdi_version)) }
    }

    /// The edits of the device with this qualified name.
    pub(super) fn device(&self, name: &str) -> Option<&ContainerEdits> {
        let (kind, name) = name.split_once('=')?;
        let mut devices = self.devices.iter().filter(|_| kind == self.kind);
        devices.find(|device| device.name == name).map(|device| &device.container_edits)
    }
}

impl ContainerEdits {
    /// The error names the unsupported feature.
    pub(super) fn edits(&self) -> Result<DeviceEdits, String> {
        if self.intel_rdt.is_some() {
            return Err("Intel RDT classes".to_owned());
        }
        if !self.net_devices.is_empty() {
            return Err("network devices".to_owned());
        }
        let env = self.env.iter().map(|variable| variable.split_once('=').unwrap_or((variable, "")));
        Ok(DeviceEdits {
            env: env.map(|(name, value)| (name.to_owned(), value.to_owned())).collect::<BTreeMap<_, _>>(),
            devices: self.device_nodes.iter().map(DeviceNode::device).collect(),
            mounts: self.mounts.iter().map(CdiMount::mount).collect::<Result<_, _>>()?,
            hooks: self.hooks.iter().map(CdiHook::hook).collect::<Result<_, _>>()?,
            groups: self.additional_gids.iter().copied().filter(|gid| *gid != 0).collect(),
            ..DeviceEdits::default()
        })
    }
}

impl DeviceNode {
    fn device(&self) -> Device {
        let kind = self.r#type.chars().next().filter(|_| self.major != 0);
        // An unbuffered device is the same as a character device.
        let kind = kind.map(|kind| if kind == 'b' { 'b' } else { 'c' });
        let permissions = if self.permissions.is_empty() { "rwm" } else { &self.permissions };
        Device {
            host_path: self.host_path.clone().unwrap_or_else(|| self.path.clone()),
            container_path: self.path.clone(),
            permissions: permissions.to_owned(),
            stated: DeviceOverrides {
                numbers: kind.map(|kind| (kind, self.major, self.minor)),
                mode: self.file_mode.map(|mode| mode & 0o7777),
                uid: self.uid,
                gid: self.gid,
            },
        }
    }
}

impl CdiMount {
    fn mount(&self) -> Result<Mount, String> {
        let has = |names: &[&str]| self.options.iter().any(|option| names.contains(&option.as_str()));
        let kind = match self.r#type.as_str() {
            "" | "bind" | "none" => {
                MountKind::Bind { source: self.host_path.clone(), recursive_readonly: has(&["rro"]) }
            }
            "tmpfs" => MountKind::Tmpfs { size: None, mode: None },
            other => return Err(format!("mounts of type {other}")),
        };
        let propagation = match () {
            () if has(&["shared", "rshared"]) => Propagation::Bidirectional,
            () if has(&["slave", "rslave"]) => Propagation::HostToContainer,
            () => Propagation::Private,
        };
        Ok(Mount { destination: self.container_path.clone(), kind, readonly: has(&["ro", "rro"]), propagation })
    }
}

impl CdiHook {
    fn hook(&self) -> Result<Hook, String> {
        let stage = match self.hook_name.as_str() {
            "prestart" | "createRuntime" => HookStage::CreateRuntime,
            "createContainer" => HookStage::CreateContainer,
            other => return Err(format!("{other} hooks")),
        };
        let (path, args, env) = (self.path.clone(), self.args.clone(), self.env.clone());
        Ok(Hook { stage, path, args, env, timeout_seconds: self.timeout })
    }
}
