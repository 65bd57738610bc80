//! Validation of volume sources that pods and PersistentVolumes share, mostly remote storage.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    AWSElasticBlockStoreVolumeSource, AzureDiskVolumeSource, FCVolumeSource, FlockerVolumeSource,
    GCEPersistentDiskVolumeSource, HostPathVolumeSource, ISCSIPersistentVolumeSource, ISCSIVolumeSource,
    NFSVolumeSource, QuobyteVolumeSource,
};

use super::pod::volumes::no_backsteps;
use super::{check, one_of, text};
use crate::field::{BadValue, Errors, Path};
use crate::names;

const BYTE: &str = "must be between 0 and 255, inclusive";

pub(crate) fn required(errors: &mut Errors, path: &Path<'_>, fields: &[(&str, &str)]) {
    for (field, value) in fields {
        if value.is_empty() {
            errors.required(&path.child(field), "");
        }
    }
}

pub(crate) fn host_path(errors: &mut Errors, path: &Path<'_>, source: &HostPathVolumeSource) {
    const TYPES: &[&str] =
        &["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
    if source.path.is_empty() {
        return errors.required(&path.child("path"), "");
    }
    no_backsteps(errors, &path.child("path"), &source.path);
    if let Some(kind) = &source.type_ {
        one_of(errors, &path.child("type"), kind, TYPES);
    }
}

pub(crate) fn nfs(errors: &mut Errors, path: &Path<'_>, source: &NFSVolumeSource) {
    required(errors, path, &[("server", &source.server), ("path", &source.path)]);
    if !source.path.starts_with('/') {
        errors.invalid(&path.child("path"), &source.path, "must be an absolute path");
    }
}

/// Zero is the whole disk.
fn partition(errors: &mut Errors, path: &Path<'_>, number: Option<i32>) {
    if let Some(number) = number.filter(|number| !(0..=255).contains(number)) {
        errors.invalid(&path.child("partition"), number, "must be between 1 and 255, inclusive");
    }
}

pub(crate) fn google_disk(errors: &mut Errors, path: &Path<'_>, source: &GCEPersistentDiskVolumeSource) {
    required(errors, path, &[("pdName", &source.pd_name)]);
    partition(errors, path, source.partition);
}

pub(crate) fn amazon_disk(errors: &mut Errors, path: &Path<'_>, source: &AWSElasticBlockStoreVolumeSource) {
    required(errors, path, &[("volumeID", &source.volume_id)]);
    partition(errors, path, source.partition);
}

pub(crate) fn azure_disk(errors: &mut Errors, path: &Path<'_>, source: &AzureDiskVolumeSource) {
    const MANAGED: &str =
        "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}";
    const BLOB: &str = "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd";
    required(errors, path, &[("diskName", &source.disk_name), ("diskURI", &source.disk_uri)]);
    if let Some(mode) = &source.caching_mode {
        one_of(errors, &path.child("cachingMode"), mode, &["None", "ReadOnly", "ReadWrite"]);
    }
    let Some(kind) = &source.kind else { return };
    one_of(errors, &path.child("kind"), kind, &["Dedicated", "Managed", "Shared"]);
    let (start, form) = if kind == "Managed" { ("/subscriptions/", MANAGED) } else { ("https://", BLOB) };
    if !source.disk_uri.starts_with(start) {
        errors.not_supported(&path.child("diskURI"), &source.disk_uri, &[form]);
    }
}

pub(crate) fn quobyte(errors: &mut Errors, path: &Path<'_>, source: &QuobyteVolumeSource) {
    const PAIRS: &str = "must be a host:port pair or multiple pairs separated by commas";
    let is_pair = |pair: &str| {
        let host = pair.rsplit_once(':').map(|(host, _)| host);
        host.is_some_and(|host| !host.contains([':', '[', ']']) || (host.starts_with('[') && host.ends_with(']')))
    };
    if source.registry.is_empty() {
        errors.required(&path.child("registry"), PAIRS);
    } else if text(source.tenant.as_ref()).len() > 64 {
        errors.required(&path.child("tenant"), "must be a UUID and may not exceed a length of 64 characters");
    } else if !source.registry.split(',').all(is_pair) {
        errors.invalid(&path.child("registry"), &source.registry, PAIRS);
    }
    required(errors, path, &[("volume", &source.volume)]);
}

pub(crate) fn flocker(errors: &mut Errors, path: &Path<'_>, source: &FlockerVolumeSource) {
    let (name, uuid) = (text(source.dataset_name.as_ref()), text(source.dataset_uuid.as_ref()));
    match (name, uuid) {
        ("", "") => errors.required(path, "one of datasetName and datasetUUID is required"),
        ("", _) | (_, "") => {}
        _ => errors.invalid(path, "resource", "datasetName and datasetUUID can not be specified simultaneously"),
    }
    if name.contains('/') {
        errors.invalid(&path.child("datasetName"), name, "must not contain '/'");
    }
}

pub(crate) fn fibre_channel(errors: &mut Errors, path: &Path<'_>, source: &FCVolumeSource) {
    let targets = source.target_wwns.as_deref().unwrap_or_default();
    let has_ids = source.wwids.as_ref().is_some_and(|ids| !ids.is_empty());
    let place = &path.child("targetWWNs");
    if targets.is_empty() {
        if !has_ids {
            errors.required(place, "must specify either targetWWNs or wwids, but not both");
        }
        return;
    }
    if has_ids {
        errors.invalid(place, BadValue::json(&targets), "targetWWNs and wwids can not be specified simultaneously");
    }
    match source.lun {
        None => errors.required(&path.child("lun"), "lun is required if targetWWNs is specified"),
        Some(lun) if !(0..=255).contains(&lun) => errors.invalid(&path.child("lun"), lun, BYTE),
        Some(_) => {}
    }
}

pub(crate) fn flex(errors: &mut Errors, path: &Path<'_>, driver: &str, options: Option<&BTreeMap<String, String>>) {
    required(errors, path, &[("driver", driver)]);
    let path = path.child("options");
    for (key, _) in options.into_iter().flatten() {
        let domain = key.split_once('/').map_or(key.as_str(), |(domain, _)| domain).to_lowercase();
        let is_in = |reserved: &str| domain == reserved || domain.ends_with(&format!(".{reserved}"));
        if is_in("kubernetes.io") || is_in("k8s.io") {
            errors.invalid(&path.key(key), key, "kubernetes.io and k8s.io namespaces are reserved");
        }
    }
}

pub(crate) fn storage_os(errors: &mut Errors, path: &Path<'_>, name: Option<&String>, namespace: Option<&String>) {
    match text(name) {
        "" => errors.required(&path.child("volumeName"), ""),
        name => check(errors, &path.child("volumeName"), name, names::dns1123_label(name)),
    }
    let namespace = text(namespace);
    if !namespace.is_empty() {
        check(errors, &path.child("volumeNamespace"), namespace, names::dns1123_label(namespace));
    }
}

/// An iSCSI target, which has the same fields in pods and as a persistent volume.
pub(crate) struct Target<'a> {
    pub(crate) portal: &'a str,
    iqn: &'a str,
    initiator: Option<&'a str>,
    lun: i32,
    lacks_secret: bool,
    /// The message for a name of unknown format.
    unknown: &'static str,
}

const MALFORMED: &str = "must be valid format";

macro_rules! target {
    ($source:expr, $unknown:expr) => {
        Target {
            portal: &$source.target_portal,
            iqn: &$source.iqn,
            initiator: $source.initiator_name.as_deref(),
            lun: $source.lun,
            lacks_secret: $source.secret_ref.is_none()
                && ($source.chap_auth_discovery == Some(true) || $source.chap_auth_session == Some(true)),
            unknown: $unknown,
        }
    };
}

impl<'a> From<&'a ISCSIVolumeSource> for Target<'a> {
    fn from(source: &'a ISCSIVolumeSource) -> Self {
        target!(source, "must be valid format starting with iqn, eui, or naa")
    }
}

impl<'a> From<&'a ISCSIPersistentVolumeSource> for Target<'a> {
    fn from(source: &'a ISCSIPersistentVolumeSource) -> Self {
        target!(source, MALFORMED)
    }
}

impl Target<'_> {
    pub(crate) const LONG: &'static str = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";

    /// Whether the volume name would make the iSCSI interface name too long.
    pub(crate) fn is_long_for(&self, volume: &str) -> bool {
        self.initiator.is_some() && volume.len() + 1 + self.portal.len() > 64
    }

    pub(crate) fn validate(&self, errors: &mut Errors, path: &Path<'_>) {
        required(errors, path, &[("targetPortal", self.portal), ("iqn", self.iqn)]);
        if !self.iqn.is_empty() {
            self.name(errors, &path.child("iqn"), self.iqn);
        }
        if !(0..=255).contains(&self.lun) {
            errors.invalid(&path.child("lun"), self.lun, BYTE);
        }
        if self.lacks_secret {
            errors.with_new_rule(|errors| errors.required(&path.child("secretRef"), ""));
        }
        if let Some(initiator) = self.initiator {
            errors.with_new_rule(|errors| self.name(errors, &path.child("initiatorname"), initiator));
        }
    }

    fn name(&self, errors: &mut Errors, path: &Path<'_>, name: &str) {
        let fits = match name.split_at_checked(3) {
            Some(("iqn", rest)) => is_qualified(rest),
            Some(("eui", rest)) => is_number(rest, 16),
            Some(("naa", rest)) => is_number(rest, 32),
            _ => return errors.invalid(path, name, self.unknown),
        };
        if !fits {
            errors.with_new_rule(|errors| errors.invalid(path, name, MALFORMED));
        }
    }
}

/// `.2015-02.example.com:disk`
fn is_qualified(rest: &str) -> bool {
    let Some((date, rest)) = rest.strip_prefix('.').and_then(|rest| rest.split_at_checked(8)) else { return false };
    let Some((authority, name)) = rest.split_once(':') else { return false };
    let is_date = date.bytes().enumerate().all(|(n, letter)| match n {
        4 => letter == b'-',
        7 => letter == b'.',
        _ => letter.is_ascii_digit(),
    });
    let is_domain = |letter: u8| letter.is_ascii_alphanumeric() || matches!(letter, b'-' | b'.');
    let is_strange = |letter: char| letter.is_whitespace() || ",;*&$|".contains(letter);
    is_date
        && !authority.is_empty()
        && authority.bytes().all(is_domain)
        && !name.is_empty()
        && !name.contains(is_strange)
}

/// Whether `rest` is one character (usually a dot) followed by a number of `length` digits.
fn is_number(rest: &str, length: usize) -> bool {
    let mut letters = rest.chars();
    let (first, number) = (letters.next(), letters.as_str());
    first.is_some() && number.len() == length && number.bytes().all(|letter| letter.is_ascii_alphanumeric())
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{Value, json};

    use super::*;

    fn faults<T: DeserializeOwned>(rule: impl Fn(&mut Errors, &Path<'_>, &T), source: Value) -> Vec<String> {
        let mut errors = Errors::default();
        rule(&mut errors, &Path::root("s"), &serde_json::from_value(source).unwrap());
        errors.as_slice().iter().map(|error| error.field.clone()).collect()
    }

    #[test]
    fn validates_iscsi_name_and_secret() {
        let rule = |errors: &mut Errors, path: &Path<'_>, source: &ISCSIVolumeSource| {
            Target::from(source).validate(errors, path)
        };
        let with = |change: Value| {
            let mut source = json!({"targetPortal": "127.0.0.1", "iqn": "iqn.2015-02.example.com:test", "lun": 1});
            crate::patch::merge_patch(&mut source, change);
            faults(rule, source)
        };
        for fine in ["iqn.2015-02.example.com:a:b", "eui.0123456789ABCDEF", "naa.62004567BA64678D0123456789ABCDEF"] {
            assert_eq!(with(json!({"iqn": fine, "initiatorName": fine})), Vec::<String>::new(), "{fine}");
        }
        for wrong in
            ["", "2015-02.example.com:test", "iqn.2015-02.example.com", "iqn.2015-02.example.com:a,b", "eui.0123"]
        {
            assert_eq!(with(json!({ "iqn": wrong })), ["s.iqn"], "{wrong}");
        }
        assert_eq!(with(json!({"lun": 256, "chapAuthSession": true})), ["s.lun", "s.secretRef"]);
        let long: ISCSIVolumeSource =
            serde_json::from_value(json!({"targetPortal": "p".repeat(60), "iqn": "", "lun": 0, "initiatorName": ""}))
                .unwrap();
        assert!(Target::from(&long).is_long_for("disk") && !Target::from(&long).is_long_for("d"));
    }

    #[test]
    fn validates_required_fields_of_each_source() {
        assert_eq!(faults(fibre_channel, json!({"targetWWNs": ["a"], "lun": 1})), Vec::<String>::new());
        assert_eq!(faults(fibre_channel, json!({"targetWWNs": ["a"], "wwids": ["b"]})), ["s.targetWWNs", "s.lun"]);
        assert_eq!(faults(fibre_channel, json!({})), ["s.targetWWNs"]);
        assert_eq!(faults(flocker, json!({})), ["s"]);
        assert_eq!(faults(flocker, json!({"datasetName": "a/b", "datasetUUID": "c"})), ["s", "s.datasetName"]);
        assert_eq!(faults(quobyte, json!({"registry": "r:1,[::1]:2", "volume": "v"})), Vec::<String>::new());
        assert_eq!(faults(quobyte, json!({"registry": "r", "volume": ""})), ["s.registry", "s.volume"]);
        let disk = json!({"diskName": "d", "diskURI": "https://e.com/d.vhd", "kind": "Managed", "cachingMode": "Much"});
        assert_eq!(faults(azure_disk, disk), ["s.cachingMode", "s.diskURI"]);
        assert_eq!(faults(google_disk, json!({"pdName": "d", "partition": 256})), ["s.partition"]);
        let mut errors = Errors::default();
        let options = ["a.k8s.io/b", "kubernetes.io/b", "mykubernetes.io/b"].map(|key| (key.to_owned(), String::new()));
        flex(&mut errors, &Path::root("s"), "e.com/d", Some(&BTreeMap::from(options)));
        assert_eq!(errors.len(), 2);
    }
}
