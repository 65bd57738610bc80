//! The spec of a CSI volume that a pod uses: an inline ephemeral volume, or a PersistentVolume bound to a claim. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{CSIVolumeSource, PersistentVolume, PersistentVolumeClaim, Pod, SecretReference};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use objects::volumes::{attachment_name, unique_name};

use super::paths;
use super::vol_data::{EPHEMERAL, PENDING, PERSISTENT, VolumeRecord};
use crate::file_name::{FileName, InvalidFileName};

/// A Secret, by namespace and name.
pub(super) type SecretName = (String, String);

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct CsiVolumeSpec {
    /// The volume's name in the pod spec.
    pub(crate) volume: String,
    /// The PersistentVolume's name, or the same as `volume` for an inline volume.
    pub(super) name: FileName,
    pub(super) driver: FileName,
    /// Any text. Paths contain only its hash.
    pub(super) handle: String,
    /// The claim's namespace and name; inline volumes have none.
    pub(super) claim: Option<(String, String)>,
    pub(crate) block: bool,
    pub(crate) read_only: bool,
    pub(super) fs_type: String,
    pub(super) attributes: BTreeMap<String, String>,
    pub(super) mount_options: Vec<String>,
    pub(super) access_modes: Vec<String>,
    pub(super) stage_secret: Option<SecretName>,
    pub(super) publish_secret: Option<SecretName>,
    pub(super) expand_secret: Option<SecretName>,
    /// The PersistentVolume's capacity at the time of the mount.
    pub(super) capacity: Option<Quantity>,
}

impl CsiVolumeSpec {
    /// An inline volume, which lives as long as its pod.
    pub(crate) fn inline(
        pod: &Pod,
        volume: &FileName,
        source: &CSIVolumeSource,
    ) -> Result<CsiVolumeSpec, InvalidFileName> {
        let namespace = pod.metadata.namespace.clone().unwrap_or_default();
        let secret = source.node_publish_secret_ref.as_ref();
        Ok(CsiVolumeSpec {
            volume: volume.to_string(),
            name: volume.clone(),
            driver: source.driver.parse()?,
            handle: paths::inline_handle(pod.metadata.uid.as_deref().unwrap_or_default(), volume),
            claim: None,
            block: false,
            read_only: source.read_only == Some(true),
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default(),
            mount_options: Vec::new(),
            access_modes: Vec::new(),
            stage_secret: None,
            publish_secret: secret.map(|secret| (namespace, secret.name.clone())),
            expand_secret: None,
            capacity: None,
        })
    }

    /// The spec of a bound PersistentVolume. `None` if it is not a CSI volume.
    pub(crate) fn persistent(
        volume: &str,
        read_only: bool,
        claim: &PersistentVolumeClaim,
        bound: &PersistentVolume,
    ) -> Result<Option<CsiVolumeSpec>, InvalidFileName> {
        let Some(spec) = &bound.spec else { return Ok(None) };
        let Some(source) = &spec.csi else { return Ok(None) };
        let named = |secret: &Option<SecretReference>| {
            let secret = secret.as_ref()?;
            Some((secret.namespace.clone()?, secret.name.clone()?))
        };
        let (namespace, name) = (claim.metadata.namespace.clone(), claim.metadata.name.clone());
        Ok(Some(CsiVolumeSpec {
            volume: volume.to_owned(),
            name: bound.metadata.name.as_deref().unwrap_or_default().parse()?,
            driver: source.driver.parse()?,
            handle: source.volume_handle.clone(),
            claim: Some((namespace.unwrap_or_default(), name.unwrap_or_default())),
            block: spec.volume_mode.as_deref() == Some("Block"),
            read_only,
            fs_type: source.fs_type.clone().unwrap_or_default(),
            attributes: source.volume_attributes.clone().unwrap_or_default(),
            mount_options: spec.mount_options.clone().unwrap_or_default(),
            access_modes: spec.access_modes.clone().unwrap_or_default(),
            stage_secret: named(&source.node_stage_secret_ref),
            publish_secret: named(&source.node_publish_secret_ref),
            expand_secret: named(&source.node_expand_secret_ref),
            capacity: spec.capacity.as_ref().and_then(|capacity| capacity.get("storage")).cloned(),
        }))
    }

    pub(super) fn is_inline(&self) -> bool {
        self.claim.is_none()
    }

    pub(super) fn lifecycle(&self) -> &'static str {
        if self.is_inline() { EPHEMERAL } else { PERSISTENT }
    }

    pub(super) fn unique_name(&self) -> String {
        unique_name(&self.driver, &self.handle)
    }

    pub(super) fn record(&self, node: &str, attached: bool) -> VolumeRecord {
        let attachment = attached.then(|| attachment_name(&self.driver, &self.handle, node));
        VolumeRecord {
            name: self.name.clone(),
            handle: self.handle.clone(),
            driver: self.driver.clone(),
            node: node.to_owned(),
            attachment: attachment.unwrap_or_default(),
            lifecycle: self.lifecycle().to_owned(),
            attached_as: String::new(),
            done: PENDING.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn persistent_volume_spec_has_all_driver_parameters() {
        let claim: PersistentVolumeClaim =
            from_value(json!({"metadata": {"name": "data", "namespace": "ns"}})).unwrap();
        let bound = json!({"metadata": {"name": "pv"}, "spec": {
            "accessModes": ["ReadWriteOnce"], "mountOptions": ["noatime"], "volumeMode": "Block",
            "csi": {"driver": "d", "volumeHandle": "h", "nodeStageSecretRef": {"name": "s", "namespace": "kube-system"}}}});
        let volume_spec = CsiVolumeSpec::persistent("v", true, &claim, &from_value(bound).unwrap()).unwrap().unwrap();
        assert_eq!((volume_spec.volume.as_str(), &*volume_spec.name, volume_spec.block), ("v", "pv", true));
        assert_eq!(volume_spec.stage_secret, Some(("kube-system".into(), "s".into())));
        assert_eq!(volume_spec.claim, Some(("ns".into(), "data".into())));
        assert!(volume_spec.read_only && volume_spec.publish_secret.is_none());
        let other = json!({"metadata": {"name": "pv"}, "spec": {"hostPath": {"path": "/x"}}});
        assert_eq!(CsiVolumeSpec::persistent("v", true, &claim, &from_value(other).unwrap()), Ok(None));
    }

    #[test]
    fn inline_volumes_have_a_handle_for_each_pod() {
        let source = from_value(json!({"driver": "d"})).unwrap();
        let of = |uid: &str| {
            let pod = from_value(json!({"metadata": {"uid": uid, "namespace": "ns"}})).unwrap();
            CsiVolumeSpec::inline(&pod, &"v".parse().unwrap(), &source).unwrap()
        };
        assert_ne!(of("1").handle, of("2").handle);
        assert_eq!(of("1").record("n", false).lifecycle, "Ephemeral");
    }

    #[test]
    fn only_the_handle_may_contain_a_path() {
        let spec = |name: &str, driver: &str| {
            let csi = json!({"driver": driver, "volumeHandle": "nas.example#/exports/../data"});
            let bound = from_value(json!({"metadata": {"name": name}, "spec": {"csi": csi}})).unwrap();
            CsiVolumeSpec::persistent("v", false, &PersistentVolumeClaim::default(), &bound)
        };
        assert!(spec("pv", "NFS.csi.example").unwrap().is_some());
        assert!(spec("../pv", "d").is_err());
        assert!(spec("pv", "/etc").is_err());
    }
}
