//! Validation of a pod volume, which must have exactly one valid source.

use std::collections::HashSet;

use k8s_openapi::api::core::v1::{
    CSIVolumeSource, ClusterTrustBundleProjection, DownwardAPIVolumeFile, EphemeralVolumeSource, KeyToPath,
    LocalObjectReference, ProjectedVolumeSource, Volume, VolumeProjection,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{local_descending_path, local_path};
use crate::field::{BadValue, Errors, Path};
use crate::names;
use crate::quantity::Quantity;
use crate::strategy::certificates::signer_name;
use crate::validation::pod::env;
use crate::validation::storage::{claim_spec, driver_name};
use crate::validation::volume_sources::{self, Target, required};
use crate::validation::{check, labels, one_of, text};

const FILE_MODE: &str = "must be a number between 0 and 0777 (octal), both inclusive";
const MORE_THAN_ONE: &str = "may not specify more than 1 volume type";

fn mode(errors: &mut Errors, path: &Path<'_>, mode: Option<i32>) {
    if let Some(mode) = mode.filter(|mode| !(0..=0o777).contains(mode)) {
        errors.invalid(path, mode, FILE_MODE);
    }
}

/// `pod_name` is that of a real pod, none for a template.
pub(super) fn volume(errors: &mut Errors, path: &Path<'_>, volume: &Volume, pod_name: Option<&str>) {
    // Names of the sources that are set, in upstream's order.
    let set: Vec<&str> = SOURCES.iter().filter(|(_, is_set)| is_set(volume)).map(|(name, _)| *name).collect();
    for extra in set.iter().skip(1) {
        errors.forbidden(&path.child(extra), MORE_THAN_ONE);
    }
    match set.first() {
        None => errors.required(path, "must specify a volume type"),
        Some(name) => {
            // Upstream uses a different field name in the path.
            let name = if *name == "gcePersistentDisk" { "persistentDisk" } else { *name };
            let path = &path.child(name);
            local(errors, path, name, volume, pod_name.is_some());
            remote(errors, path, name, volume);
        }
    }
    if volume.iscsi.as_ref().is_some_and(|source| Target::from(source).is_long_for(&volume.name)) {
        errors.with_new_rule(|errors| errors.invalid(&path.child("name"), &volume.name, Target::LONG));
    }
    if let Some(ephemeral) = &volume.ephemeral {
        let pod_name = pod_name.unwrap_or_default();
        let claim = format!("{pod_name}-{}", volume.name);
        if !pod_name.is_empty() && !volume.name.is_empty() {
            for message in names::dns1123_subdomain(&claim) {
                errors.invalid(&path.child("name"), &volume.name, &format!("PVC name \"{claim}\": {message}"));
            }
        }
        ephemeral_claim(errors, &path.child("ephemeral"), ephemeral);
    }
}

type IsSet = fn(&Volume) -> bool;

const SOURCES: &[(&str, IsSet)] = &[
    ("emptyDir", |v| v.empty_dir.is_some()),
    ("hostPath", |v| v.host_path.is_some()),
    ("gitRepo", |v| v.git_repo.is_some()),
    ("gcePersistentDisk", |v| v.gce_persistent_disk.is_some()),
    ("awsElasticBlockStore", |v| v.aws_elastic_block_store.is_some()),
    ("secret", |v| v.secret.is_some()),
    ("nfs", |v| v.nfs.is_some()),
    ("iscsi", |v| v.iscsi.is_some()),
    ("glusterfs", |v| v.glusterfs.is_some()),
    ("flocker", |v| v.flocker.is_some()),
    ("persistentVolumeClaim", |v| v.persistent_volume_claim.is_some()),
    ("rbd", |v| v.rbd.is_some()),
    ("cinder", |v| v.cinder.is_some()),
    ("cephfs", |v| v.cephfs.is_some()),
    ("quobyte", |v| v.quobyte.is_some()),
    ("downwardAPI", |v| v.downward_api.is_some()),
    ("fc", |v| v.fc.is_some()),
    ("flexVolume", |v| v.flex_volume.is_some()),
    ("configMap", |v| v.config_map.is_some()),
    ("azureFile", |v| v.azure_file.is_some()),
    ("vsphereVolume", |v| v.vsphere_volume.is_some()),
    ("photonPersistentDisk", |v| v.photon_persistent_disk.is_some()),
    ("portworxVolume", |v| v.portworx_volume.is_some()),
    ("azureDisk", |v| v.azure_disk.is_some()),
    ("storageos", |v| v.storageos.is_some()),
    ("projected", |v| v.projected.is_some()),
    ("scaleIO", |v| v.scale_io.is_some()),
    ("csi", |v| v.csi.is_some()),
    ("ephemeral", |v| v.ephemeral.is_some()),
    ("image", |v| v.image.is_some()),
];

/// Validates the sources that the node provides itself.
fn local(errors: &mut Errors, path: &Path<'_>, name: &str, volume: &Volume, is_pod: bool) {
    if let Some(limit) = volume.empty_dir.as_ref().and_then(|dir| dir.size_limit.as_ref())
        && Quantity::of(limit).is_negative()
    {
        errors.forbidden(&path.child("sizeLimit"), "SizeLimit field must be a valid resource quantity");
    }
    match name {
        "hostPath" => volume.host_path.iter().for_each(|source| volume_sources::host_path(errors, path, source)),
        "secret" => {
            let Some(source) = &volume.secret else { return };
            required(errors, path, &[("secretName", text(source.secret_name.as_ref()))]);
            mode(errors, &path.child("defaultMode"), source.default_mode);
            items(errors, path, source.items.as_deref());
        }
        "configMap" => {
            let Some(source) = &volume.config_map else { return };
            required(errors, path, &[("name", &source.name)]);
            mode(errors, &path.child("defaultMode"), source.default_mode);
            items(errors, path, source.items.as_deref());
        }
        "downwardAPI" => {
            let Some(source) = &volume.downward_api else { return };
            mode(errors, &path.child("defaultMode"), source.default_mode);
            source.items.iter().flatten().for_each(|file| downward_file(errors, path, file));
        }
        "projected" => volume.projected.iter().for_each(|source| projected(errors, path, source)),
        "persistentVolumeClaim" => {
            let Some(source) = &volume.persistent_volume_claim else { return };
            required(errors, path, &[("claimName", &source.claim_name)]);
        }
        "image" => {
            let Some(source) = &volume.image else { return };
            // A template may leave the image to be filled in later.
            if is_pod {
                required(errors, path, &[("reference", text(source.reference.as_ref()))]);
            }
            let policy = text(source.pull_policy.as_ref());
            one_of(errors, &path.child("pullPolicy"), policy, &["Always", "IfNotPresent", "Never"]);
        }
        _ => {}
    }
}

/// Remote storage.
fn remote(errors: &mut Errors, path: &Path<'_>, name: &str, volume: &Volume) {
    match name {
        "csi" => volume.csi.iter().for_each(|source| csi(errors, path, source)),
        "nfs" => volume.nfs.iter().for_each(|source| volume_sources::nfs(errors, path, source)),
        "iscsi" => volume.iscsi.iter().for_each(|source| Target::from(source).validate(errors, path)),
        "gitRepo" => volume.git_repo.iter().for_each(|source| {
            required(errors, path, &[("repository", &source.repository)]);
            local_descending_path(errors, &path.child("directory"), text(source.directory.as_ref()));
        }),
        "persistentDisk" => {
            volume.gce_persistent_disk.iter().for_each(|source| volume_sources::google_disk(errors, path, source));
        }
        "awsElasticBlockStore" => {
            volume.aws_elastic_block_store.iter().for_each(|source| volume_sources::amazon_disk(errors, path, source));
        }
        "azureDisk" => volume.azure_disk.iter().for_each(|source| volume_sources::azure_disk(errors, path, source)),
        "quobyte" => volume.quobyte.iter().for_each(|source| volume_sources::quobyte(errors, path, source)),
        "flocker" => volume.flocker.iter().for_each(|source| volume_sources::flocker(errors, path, source)),
        "fc" => volume.fc.iter().for_each(|source| volume_sources::fibre_channel(errors, path, source)),
        "flexVolume" => volume.flex_volume.iter().for_each(|source| {
            volume_sources::flex(errors, path, &source.driver, source.options.as_ref());
        }),
        _ => named(errors, path, name, volume),
    }
}

/// Sources that mostly need only required names.
fn named(errors: &mut Errors, path: &Path<'_>, name: &str, volume: &Volume) {
    let mut monitors = |all: &[String]| {
        if all.is_empty() {
            errors.required(&path.child("monitors"), "");
        }
    };
    volume.rbd.iter().filter(|_| name == "rbd").for_each(|source| monitors(&source.monitors));
    volume.cephfs.iter().filter(|_| name == "cephfs").for_each(|source| monitors(&source.monitors));
    let secret = |secret: Option<&LocalObjectReference>| secret.is_some_and(|secret| secret.name.is_empty());
    let mut lacks_secret = false;
    match name {
        "glusterfs" => volume.glusterfs.iter().for_each(|s| {
            required(errors, path, &[("endpoints", &s.endpoints), ("path", &s.path)]);
        }),
        "rbd" => volume.rbd.iter().for_each(|s| required(errors, path, &[("image", &s.image)])),
        "cinder" => volume.cinder.iter().for_each(|s| {
            required(errors, path, &[("volumeID", &s.volume_id)]);
            lacks_secret = secret(s.secret_ref.as_ref());
        }),
        "azureFile" => volume.azure_file.iter().for_each(|s| {
            required(errors, path, &[("secretName", &s.secret_name), ("shareName", &s.share_name)]);
        }),
        "vsphereVolume" => {
            volume.vsphere_volume.iter().for_each(|s| required(errors, path, &[("volumePath", &s.volume_path)]));
        }
        "photonPersistentDisk" => {
            volume.photon_persistent_disk.iter().for_each(|s| required(errors, path, &[("pdID", &s.pd_id)]));
        }
        "portworxVolume" => {
            volume.portworx_volume.iter().for_each(|s| required(errors, path, &[("volumeID", &s.volume_id)]));
        }
        "scaleIO" => volume.scale_io.iter().for_each(|s| {
            let name = text(s.volume_name.as_ref());
            required(errors, path, &[("gateway", &s.gateway), ("system", &s.system), ("volumeName", name)]);
        }),
        "storageos" => volume.storageos.iter().for_each(|s| {
            volume_sources::storage_os(errors, path, s.volume_name.as_ref(), s.volume_namespace.as_ref());
            lacks_secret = secret(s.secret_ref.as_ref());
        }),
        _ => {}
    }
    if lacks_secret {
        errors.required(&path.child("secretRef.name"), "");
    }
}

fn csi(errors: &mut Errors, path: &Path<'_>, source: &CSIVolumeSource) {
    driver_name(errors, &path.child("driver"), &source.driver);
    match source.node_publish_secret_ref.as_ref().map(|secret| secret.name.as_str()) {
        None => {}
        Some("") => errors.required(&path.child("nodePublishSecretRef.name"), ""),
        Some(name) => check(errors, &path.child("name"), name, names::dns1123_subdomain(name)),
    }
}

fn items(errors: &mut Errors, path: &Path<'_>, items: Option<&[KeyToPath]>) {
    let path = path.child("items");
    for (n, item) in items.unwrap_or_default().iter().enumerate() {
        let path = &path.index(n);
        required(errors, path, &[("key", &item.key), ("path", &item.path)]);
        local_path(errors, &path.child("path"), &item.path);
        mode(errors, &path.child("mode"), item.mode);
    }
}

fn downward_file(errors: &mut Errors, path: &Path<'_>, file: &DownwardAPIVolumeFile) {
    required(errors, path, &[("path", &file.path)]);
    local_path(errors, &path.child("path"), &file.path);
    match (&file.field_ref, &file.resource_field_ref) {
        (Some(field), resource) => {
            env::field_ref(errors, &path.child("fieldRef"), field, env::VOLUME_FIELDS);
            if resource.is_some() {
                errors.invalid(path, "resource", "fieldRef and resourceFieldRef can not be specified simultaneously");
            }
        }
        (None, Some(resource)) => env::resource_ref(errors, &path.child("resourceFieldRef"), resource, true),
        (None, None) => errors.required(path, "one of fieldRef and resourceFieldRef is required"),
    }
    mode(errors, &path.child("mode"), file.mode);
}

fn projected(errors: &mut Errors, path: &Path<'_>, source: &ProjectedVolumeSource) {
    mode(errors, &path.child("defaultMode"), source.default_mode);
    let sources = path.child("sources");
    let mut paths = HashSet::new();
    for (n, source) in source.sources.iter().flatten().enumerate() {
        let item = sources.index(n);
        projection(errors, path, &item, source);
        for (shown, file) in projected_paths(source) {
            if !paths.insert(file) {
                errors.invalid(path, shown, "conflicting duplicate paths");
            }
        }
    }
}

/// The file paths of a projection, each with the value to report on a conflict.
fn projected_paths(source: &VolumeProjection) -> Vec<(&str, &str)> {
    let secret = source.secret.iter().flat_map(|s| s.items.iter().flatten().map(move |item| (&*s.name, &*item.path)));
    let map = source.config_map.iter().flat_map(|s| s.items.iter().flatten().map(move |item| (&*s.name, &*item.path)));
    let api = source.downward_api.iter().flat_map(|s| s.items.iter().flatten()).map(|item| item.path.as_str());
    let bundle = source.cluster_trust_bundle.iter().map(|bundle| bundle.path.as_str());
    let certificate = source.pod_certificate.iter().flat_map(super::certificate::paths).map(|(_, path)| path);
    let others = api.chain(bundle).chain(certificate).map(|path| (path, path));
    secret.chain(map).chain(others).filter(|(_, path)| !path.is_empty()).collect()
}

/// Upstream reports the path of a token at the volume (`volume`), the rest at the source (`path`).
fn projection(errors: &mut Errors, volume: &Path<'_>, path: &Path<'_>, source: &VolumeProjection) {
    let mut count = 0;
    if let Some(secret) = &source.secret {
        count += 1;
        required(errors, &path.child("secret"), &[("name", &secret.name)]);
        items(errors, &path.child("secret"), secret.items.as_deref());
    }
    if let Some(map) = &source.config_map {
        count += 1;
        required(errors, &path.child("configMap"), &[("name", &map.name)]);
        items(errors, &path.child("configMap"), map.items.as_deref());
    }
    if let Some(api) = &source.downward_api {
        count += 1;
        let path = &path.child("downwardAPI");
        api.items.iter().flatten().for_each(|file| downward_file(errors, path, file));
    }
    if let Some(token) = &source.service_account_token {
        count += 1;
        let path = &path.child("serviceAccountToken.expirationSeconds");
        let seconds = token.expiration_seconds.unwrap_or(0);
        if seconds < 600 {
            errors.invalid(path, seconds, "may not specify a duration less than 10 minutes");
        }
        if seconds > 1 << 32 {
            errors.invalid(path, seconds, "may not specify a duration larger than 2^32 seconds");
        }
        match token.path.as_str() {
            "" => errors.required(&volume.child("path"), ""),
            file => local_path(errors, &volume.child("path"), file),
        }
    }
    if let Some(bundle) = &source.cluster_trust_bundle {
        count += 1;
        trust_bundle(errors, &path.child("clusterTrustBundle"), bundle);
    }
    if let Some(certificate) = &source.pod_certificate {
        count += 1;
        super::certificate::projection(errors, &path.child("podCertificate"), certificate);
    }
    if count > 1 {
        errors.forbidden(path, "may not specify more than 1 volume type per source");
    }
}

fn trust_bundle(errors: &mut Errors, path: &Path<'_>, bundle: &ClusterTrustBundleProjection) {
    match (&bundle.name, &bundle.signer_name) {
        (Some(_), Some(_)) => {
            errors.invalid(path, BadValue::json(bundle), "only one of name and signerName may be used");
        }
        (Some(name), None) => {
            if name.is_empty() {
                errors.required(&path.child("name"), "must be a valid object name");
            }
            // The name may have the signer name as a prefix.
            let own = name.rsplit_once(':').map_or(name.as_str(), |(_, own)| own);
            for message in names::dns1123_subdomain(own) {
                errors.invalid(&path.child("name"), name, &format!("not a valid clustertrustbundlename: {message}"));
            }
            if let Some(selector) = &bundle.label_selector {
                let (path, detail) = (path.child("labelSelector"), "labelSelector must be unset if name is specified");
                errors.with_new_rule(|errors| errors.invalid(&path, BadValue::json(selector), detail));
            }
        }
        (None, Some(signer)) => {
            signer_name(errors, &path.child("signerName"), signer);
            labels::selector(errors, &path.child("labelSelector"), bundle.label_selector.as_ref());
        }
        (None, None) => errors.required(path, "either name or signerName must be specified"),
    }
    required(errors, path, &[("path", &bundle.path)]);
    local_path(errors, &path.child("path"), &bundle.path);
}

fn ephemeral_claim(errors: &mut Errors, path: &Path<'_>, source: &EphemeralVolumeSource) {
    let path = &path.child("volumeClaimTemplate");
    let Some(template) = &source.volume_claim_template else { return errors.required(path, "") };
    if let Some(meta) = &template.metadata {
        errors.with_new_rule(|errors| claim_metadata(errors, &path.child("metadata"), meta));
    }
    claim_spec(errors, &path.child("spec"), &template.spec);
}

/// A claim template may set only labels and annotations.
fn claim_metadata(errors: &mut Errors, path: &Path<'_>, meta: &ObjectMeta) {
    labels::annotations(errors, &path.child("annotations"), meta.annotations.as_ref());
    labels::labels(errors, &path.child("labels"), meta.labels.as_ref());
    let rest = serde_json::to_value(ObjectMeta { annotations: None, labels: None, ..meta.clone() }).ok();
    let fields = rest.iter().filter_map(serde_json::Value::as_object).flatten();
    for (field, _) in fields.filter(|(_, value)| value.as_str() != Some("") && value.as_i64() != Some(0)) {
        errors.forbidden(&path.child(field), "cannot be set");
    }
}
