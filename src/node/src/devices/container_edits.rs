//! The changes that devices make to a container's spec, independent of their provider.

use std::collections::{BTreeMap, BTreeSet};

use runtime::ContainerSpec;
use runtime::spec::{Device, Hook, Mount};
use serde::{Deserialize, Serialize};

/// The prefix of annotations whose values name CDI devices.
const CDI_PREFIX: &str = "cdi.k8s.io/";

/// Changes to a container's specification.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DeviceEdits {
    /// The provider supplies more edits at each start, and the container cannot start without them.
    pub(crate) incomplete: bool,
    /// Environment variables that the pod's own override.
    pub(crate) defaults: BTreeMap<String, String>,
    /// Environment variables that override the pod's.
    pub(crate) env: BTreeMap<String, String>,
    pub(crate) devices: Vec<Device>,
    pub(crate) mounts: Vec<Mount>,
    pub(crate) groups: Vec<u32>,
    pub(crate) hooks: Vec<Hook>,
    /// Units of the built-in GPU support, whose edits depend on the image ([`super::gpu_injection`]).
    #[serde(skip)]
    pub(crate) gpus: Vec<String>,
    pub(crate) annotations: BTreeMap<String, String>,
    /// Qualified names of devices whose edits are in CDI spec files.
    pub(crate) cdi: Vec<String>,
}

impl DeviceEdits {
    pub(crate) fn extend(&mut self, other: DeviceEdits) {
        self.incomplete |= other.incomplete;
        self.defaults.extend(other.defaults);
        self.env.extend(other.env);
        self.devices.extend(other.devices);
        self.mounts.extend(other.mounts);
        self.groups.extend(other.groups);
        self.hooks.extend(other.hooks);
        self.gpus.extend(other.gpus);
        self.annotations.extend(other.annotations);
        self.cdi.extend(other.cdi);
    }

    /// All CDI devices without duplicates, including those named in annotations.
    pub(super) fn cdi_devices(&self) -> Vec<String> {
        let annotated = self.annotations.iter().filter(|(name, _)| name.starts_with(CDI_PREFIX));
        let annotated = annotated.flat_map(|(_, value)| value.split(',')).map(str::to_owned);
        let mut seen = BTreeSet::new();
        let names = self.cdi.iter().cloned().chain(annotated).filter(|name| !name.is_empty());
        names.filter(|name| seen.insert(name.clone())).collect()
    }

    pub(super) fn apply(self, container: &mut ContainerSpec) {
        let name = |variable: &str| variable.split_once('=').map_or(variable, |(name, _)| name).to_owned();
        let own: BTreeSet<String> = container.env.iter().map(|variable| name(variable)).collect();
        container.env.retain(|variable| !self.env.contains_key(&name(variable)));
        let defaults =
            self.defaults.into_iter().filter(|(name, _)| !own.contains(name) && !self.env.contains_key(name));
        let new: Vec<_> = defaults.chain(self.env.clone()).map(|(name, value)| format!("{name}={value}")).collect();
        container.env.extend(new);
        for device in self.devices {
            // Several units may need the same device node; create it once.
            if !container.devices.iter().any(|known| known.container_path == device.container_path) {
                container.devices.push(device);
            }
        }
        for mount in self.mounts {
            if !container.mounts.iter().any(|known| known.destination == mount.destination) {
                container.mounts.push(mount);
            }
        }
        container.user.supplementary.extend(self.groups);
        container.hooks.extend(self.hooks);
        container.annotations.extend(self.annotations);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn pod_variables_override_only_defaults() {
        let edits =
            DeviceEdits { defaults: map(&[("A", "d"), ("B", "d")]), env: map(&[("C", "e")]), ..DeviceEdits::default() };
        let mut container = ContainerSpec { env: vec!["A=pod".into(), "C=pod".into()], ..ContainerSpec::default() };
        edits.apply(&mut container);
        assert_eq!(container.env, ["A=pod", "B=d", "C=e"]);
    }

    #[test]
    fn shared_device_node_is_created_once() {
        let node = Device { container_path: "/dev/control".into(), ..Device::default() };
        let mut edits = DeviceEdits { devices: vec![node.clone()], ..DeviceEdits::default() };
        edits.extend(DeviceEdits { devices: vec![node.clone()], ..DeviceEdits::default() });
        let mut container = ContainerSpec::default();
        edits.apply(&mut container);
        assert_eq!(container.devices, [node]);
    }

    #[test]
    fn annotations_name_cdi_devices() {
        let annotations = map(&[("cdi.k8s.io/x", "v.com/a=1,v.com/a=2"), ("other", "v.com/a=3")]);
        let edits = DeviceEdits { cdi: vec!["v.com/a=2".into()], annotations, ..DeviceEdits::default() };
        assert_eq!(edits.cdi_devices(), ["v.com/a=2", "v.com/a=1"]);
    }
}
