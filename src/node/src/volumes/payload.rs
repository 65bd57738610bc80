//! The files of configMap, secret, downwardAPI and projected volumes. Pure: tokens and objects are inputs.

use std::collections::BTreeMap;

use k8s_openapi::api::certificates::v1::ClusterTrustBundle;
use k8s_openapi::api::core::v1::{
    ConfigMap, DownwardAPIVolumeFile, KeyToPath, Pod, PodCertificateProjection, Secret, Volume, VolumeProjection,
};

use super::pod_certificates::Credentials;
use super::trust_bundles;
use crate::pod_memory::PodMemoryError;
use crate::spec::downward_api::{self, Allocatable, FieldError, PodAddresses};

/// The maximum total size of one volume's files. A key can be projected to any number of paths.
const MAX_PAYLOAD_BYTES: usize = 32 << 20;
/// What a file costs in a [`Payload`], in addition to its path and content.
const ENTRY_BYTES: usize = 256;
/// The kernel's memory for a directory in a tmpfs.
const DIRECTORY_BYTES: usize = 1 << 10;
/// The file mode if the volume sets no `defaultMode`.
const DEFAULT_MODE: i32 = 0o644;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PayloadError {
    #[error("configmap \"{0}\" not found")]
    NoConfigMap(String),
    #[error("secret \"{0}\" not found")]
    NoSecret(String),
    #[error("configmap references non-existent config key: {0}")]
    NoConfigKey(String),
    #[error("references non-existent secret key: {0}")]
    NoSecretKey(String),
    #[error("{0}")]
    NoTrustBundle(String),
    #[error(transparent)]
    Field(#[from] FieldError),
    #[error("invalid path {0:?}: must be relative and not contain '..'")]
    BadPath(String),
    #[error("token for path {0:?} is not available")]
    NoToken(String),
    #[error("credential bundle is not issued yet")]
    NoCertificate,
    #[error("the files of this volume exceed the limit of 32 MiB in total")]
    TooLarge,
    #[error(
        "the files of this pod's memory-backed secret, downwardAPI and projected volumes exceed the limit of \
         32 MiB in total"
    )]
    TooMuchMemory,
    #[error(transparent)]
    NodeMemory(#[from] PodMemoryError),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PayloadFile {
    pub(crate) content: Vec<u8>,
    pub(crate) mode: u32,
    /// The owner, if it is not root.
    pub(crate) owner: Option<u32>,
}

/// Relative path → file.
pub(crate) type Payload = BTreeMap<String, PayloadFile>;

/// The memory that a pod's tmpfs-backed projected files use. The node writes them, so no limit of the pod accounts for
/// them.
#[derive(Debug, Default)]
pub(crate) struct TmpfsUsage {
    volumes: BTreeMap<String, usize>,
    total: usize,
}

impl TmpfsUsage {
    /// Accounts for the files that a volume has had since before rk started. Returns the size of all volumes.
    pub(crate) fn adopt(&mut self, volume: &str, bytes: usize) -> usize {
        if !self.volumes.contains_key(volume) {
            self.volumes.insert(volume.to_owned(), bytes);
            self.total += bytes;
        }
        self.total
    }

    /// Accounts for a volume's new files in place of its previous ones.
    /// `charge` gets the new size of all volumes, and can refuse it.
    pub(crate) fn reserve(
        &mut self,
        volume: &str,
        files: &Payload,
        charge: impl FnOnce(usize) -> Result<(), PodMemoryError>,
    ) -> Result<(), PayloadError> {
        // Beyond its content, a file uses the rest of its last page, and kernel metadata.
        let overhead = |path: &str| runtime::arch::page_size() + path.matches('/').count() * DIRECTORY_BYTES;
        let wanted: usize = files.iter().map(|(path, file)| file.content.len() + overhead(path)).sum();
        // An empty volume is a file system too.
        let wanted = wanted.max(runtime::arch::page_size());
        let all = self.total - self.volumes.get(volume).copied().unwrap_or(0) + wanted;
        if all > MAX_PAYLOAD_BYTES {
            return Err(PayloadError::TooMuchMemory);
        }
        charge(all)?;
        self.total = all;
        self.volumes.insert(volume.to_owned(), wanted);
        Ok(())
    }
}

/// The memory that the payload takes in this process.
pub(crate) fn size(files: &Payload) -> usize {
    files.iter().map(|(path, file)| ENTRY_BYTES + path.len() + file.content.len()).sum()
}

/// The files collected so far, and their total size.
#[derive(Default)]
struct PayloadBuilder {
    files: Payload,
    bytes: usize,
}

/// The inputs of a volume's files.
pub(crate) struct PayloadInput<'a> {
    pub(crate) pod: &'a Pod,
    pub(crate) config_map: &'a dyn Fn(&str) -> Option<std::sync::Arc<ConfigMap>>,
    pub(crate) secret: &'a dyn Fn(&str) -> Option<std::sync::Arc<Secret>>,
    /// All ClusterTrustBundles, if the pod uses any.
    pub(crate) trust_bundles: &'a dyn Fn() -> Vec<std::sync::Arc<ClusterTrustBundle>>,
    /// The token for this path of the volume.
    pub(crate) token: &'a dyn Fn(&str) -> Option<String>,
    pub(crate) certificate: &'a dyn Fn(&PodCertificateProjection) -> Option<Credentials>,
    pub(crate) addresses: &'a PodAddresses,
    pub(crate) allocatable: &'a Allocatable,
}

/// Whether this module computes the volume's files.
pub(crate) fn is_data(volume: &Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.downward_api.is_some()
        || volume.projected.is_some()
}

/// Computes the files of `volume`.
pub(crate) fn payload(input: &PayloadInput<'_>, volume: &Volume) -> Result<Payload, PayloadError> {
    let mut out = PayloadBuilder::default();
    if let Some(source) = &volume.config_map {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        let optional = source.optional == Some(true);
        config_map(&mut out, input, &source.name, source.items.as_deref(), mode, optional)?;
    }
    if let Some(source) = &volume.secret {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        let name = source.secret_name.as_deref().unwrap_or_default();
        secret(&mut out, input, name, source.items.as_deref(), mode, source.optional == Some(true))?;
    }
    if let Some(source) = &volume.downward_api {
        downward(&mut out, input, source.items.as_deref(), source.default_mode.unwrap_or(DEFAULT_MODE))?;
    }
    if let Some(source) = &volume.projected {
        let mode = source.default_mode.unwrap_or(DEFAULT_MODE);
        for projection in source.sources.iter().flatten() {
            projected(&mut out, input, projection, mode)?;
        }
    }
    Ok(out.files)
}

fn projected(
    out: &mut PayloadBuilder,
    input: &PayloadInput<'_>,
    source: &VolumeProjection,
    mode: i32,
) -> Result<(), PayloadError> {
    if let Some(map) = &source.config_map {
        config_map(out, input, &map.name, map.items.as_deref(), mode, map.optional == Some(true))?;
    }
    if let Some(from) = &source.secret {
        secret(out, input, &from.name, from.items.as_deref(), mode, from.optional == Some(true))?;
    }
    if let Some(from) = &source.downward_api {
        downward(out, input, from.items.as_deref(), mode)?;
    }
    if let Some(token) = &source.service_account_token {
        let text = (input.token)(&token.path).ok_or_else(|| PayloadError::NoToken(token.path.clone()))?;
        let (mode, owner) = credential_permissions(input.pod, mode);
        add(out, &token.path, text.into_bytes(), mode, owner)?;
    }
    if let Some(wanted) = &source.cluster_trust_bundle {
        let file = trust_bundles::anchors(wanted, &(input.trust_bundles)())?;
        add(out, &wanted.path, file.into_bytes(), mode, None)?;
    }
    if let Some(wanted) = &source.pod_certificate {
        let credentials = (input.certificate)(wanted).ok_or(PayloadError::NoCertificate)?;
        let (mode, owner) = credential_permissions(input.pod, mode);
        for (path, text) in credentials.files(wanted) {
            add(out, path, text.into_bytes(), mode, owner)?;
        }
    }
    Ok(())
}

/// The mode and owner of credential files. They must be readable by the pod's non-root user, and by as few others as
/// possible.
fn credential_permissions(pod: &Pod, mode: i32) -> (i32, Option<u32>) {
    let owner = common_user(pod);
    let mode = if owner.is_some() || fs_group(pod).is_some() { 0o600 } else { mode };
    (mode, owner)
}

/// The pod's fsGroup.
pub(crate) fn fs_group(pod: &Pod) -> Option<u32> {
    let context = pod.spec.as_ref()?.security_context.as_ref()?;
    u32::try_from(context.fs_group?).ok()
}

/// The user that all containers run as, if the spec sets the same one for each.
fn common_user(pod: &Pod) -> Option<u32> {
    let spec = pod.spec.as_ref()?;
    let whole = spec.security_context.as_ref().and_then(|c| c.run_as_user);
    let mut users = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten())
        .map(|c| c.security_context.as_ref().and_then(|s| s.run_as_user).or(whole));
    let first = users.next()??;
    users.all(|u| u == Some(first)).then(|| u32::try_from(first).ok()).flatten()
}

fn config_map(
    out: &mut PayloadBuilder,
    input: &PayloadInput<'_>,
    name: &str,
    items: Option<&[KeyToPath]>,
    mode: i32,
    optional: bool,
) -> Result<(), PayloadError> {
    let Some(map) = (input.config_map)(name) else {
        return if optional { Ok(()) } else { Err(PayloadError::NoConfigMap(name.to_owned())) };
    };
    let text = map.data.iter().flatten().map(|(k, v)| (k.as_str(), v.as_bytes()));
    let binary = map.binary_data.iter().flatten().map(|(k, v)| (k.as_str(), v.0.as_slice()));
    let entries: BTreeMap<&str, &[u8]> = text.chain(binary).collect();
    pick(out, &entries, items, mode, optional, PayloadError::NoConfigKey)
}

fn secret(
    out: &mut PayloadBuilder,
    input: &PayloadInput<'_>,
    name: &str,
    items: Option<&[KeyToPath]>,
    mode: i32,
    optional: bool,
) -> Result<(), PayloadError> {
    let Some(secret) = (input.secret)(name) else {
        return if optional { Ok(()) } else { Err(PayloadError::NoSecret(name.to_owned())) };
    };
    let entries = secret.data.iter().flatten().map(|(k, v)| (k.as_str(), v.0.as_slice())).collect();
    pick(out, &entries, items, mode, optional, PayloadError::NoSecretKey)
}

/// Adds all entries, or only the selected items under their paths.
fn pick(
    out: &mut PayloadBuilder,
    entries: &BTreeMap<&str, &[u8]>,
    items: Option<&[KeyToPath]>,
    mode: i32,
    optional: bool,
    missing: impl Fn(String) -> PayloadError,
) -> Result<(), PayloadError> {
    let Some(items) = items.filter(|i| !i.is_empty()) else {
        return entries.iter().try_for_each(|(key, content)| add(out, key, content.to_vec(), mode, None));
    };
    for item in items {
        match entries.get(item.key.as_str()) {
            Some(content) => add(out, &item.path, content.to_vec(), item.mode.unwrap_or(mode), None)?,
            None if optional => {}
            None => return Err(missing(item.key.clone())),
        }
    }
    Ok(())
}

fn downward(
    out: &mut PayloadBuilder,
    input: &PayloadInput<'_>,
    items: Option<&[DownwardAPIVolumeFile]>,
    mode: i32,
) -> Result<(), PayloadError> {
    for item in items.unwrap_or_default() {
        let text = match (&item.field_ref, &item.resource_field_ref) {
            (Some(field), _) => downward_api::field(input.pod, input.addresses, &field.field_path)?,
            (None, Some(resource)) => downward_api::resource(input.pod, None, resource, input.allocatable)?,
            (None, None) => continue,
        };
        add(out, &item.path, text.into_bytes(), item.mode.unwrap_or(mode), None)?;
    }
    Ok(())
}

fn add(
    out: &mut PayloadBuilder,
    path: &str,
    content: Vec<u8>,
    mode: i32,
    owner: Option<u32>,
) -> Result<(), PayloadError> {
    let path = clean_path(path).ok_or_else(|| PayloadError::BadPath(path.to_owned()))?;

    out.bytes += ENTRY_BYTES + path.len() + content.len();
    if out.bytes > MAX_PAYLOAD_BYTES {
        return Err(PayloadError::TooLarge);
    }
    let mode = u32::try_from(mode).unwrap_or(0o644) & 0o777;
    out.files.insert(path, PayloadFile { content, mode, owner });
    Ok(())
}

/// Removes the `.` components and the extra slashes that the API allows. `None` if the path is not that of a visible
/// file in the volume.
fn clean_path(path: &str) -> Option<String> {
    let components: Vec<&str> = path.split('/').filter(|component| !matches!(*component, "" | ".")).collect();

    // The atomic writer reserves the names that start with two dots.
    let is_reserved = components.first()?.starts_with("..");
    let leaves_volume = path.starts_with('/') || components.contains(&"..");
    (!is_reserved && !leaves_volume).then(|| components.join("/"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;
    use std::sync::Arc;

    fn files(volume: serde_json::Value) -> Result<Payload, PayloadError> {
        files_of(json!({"containers": [{"name": "c"}]}), volume)
    }

    fn files_of(spec: serde_json::Value, volume: serde_json::Value) -> Result<Payload, PayloadError> {
        let pod: Pod = serde_json::from_value(
            json!({"metadata": {"name": "p", "namespace": "n", "labels": {"a": "b"}}, "spec": spec}),
        )
        .unwrap();
        let map: ConfigMap =
            serde_json::from_value(json!({"data": {"k": "v", "k2": "w"}, "binaryData": {"b": "AAE="}})).unwrap();
        let secret: Secret = serde_json::from_value(json!({"data": {"pw": "aGk="}})).unwrap();
        let (map, secret) = (Arc::new(map), Arc::new(secret));
        let mut volume = volume;
        volume["name"] = json!("v");
        payload(
            &PayloadInput {
                pod: &pod,
                config_map: &|n| (n == "cm").then(|| map.clone()),
                secret: &|n| (n == "sec").then(|| secret.clone()),
                trust_bundles: &Vec::new,
                token: &|path| (path == "token").then(|| "jwt".to_owned()),
                certificate: &|_| Some(Credentials::default()),
                addresses: &PodAddresses::default(),
                allocatable: &Allocatable::default(),
            },
            &serde_json::from_value(volume).unwrap(),
        )
    }

    #[test]
    fn config_map_keys_become_files() {
        let got = files(json!({"configMap": {"name": "cm", "defaultMode": 0o600}})).unwrap();
        assert_eq!(got.keys().collect::<Vec<_>>(), ["b", "k", "k2"]);
        assert_eq!((got["b"].content.as_slice(), got["k"].mode), ([0, 1].as_slice(), 0o600));
        let items = json!([{"key": "k", "path": "dir/x", "mode": 0o400}]);
        let got = files(json!({"configMap": {"name": "cm", "items": items}})).unwrap();
        assert_eq!((got.len(), got["dir/x"].mode), (1, 0o400));
    }

    #[test]
    fn missing_source_is_an_error_unless_optional() {
        let message = |v: serde_json::Value| files(v).unwrap_err().to_string();
        assert_eq!(message(json!({"configMap": {"name": "x"}})), "configmap \"x\" not found");
        assert_eq!(message(json!({"secret": {"secretName": "x"}})), "secret \"x\" not found");
        assert_eq!(
            message(json!({"secret": {"secretName": "sec", "items": [{"key": "q", "path": "q"}]}})),
            "references non-existent secret key: q"
        );
        assert!(files(json!({"configMap": {"name": "x", "optional": true}})).unwrap().is_empty());
        let both = json!({"configMap": {"name": "cm", "optional": true, "items": [{"key": "q", "path": "q"}]}});
        assert!(files(both).unwrap().is_empty());
    }

    #[test]
    fn projected_sources_are_combined() {
        let volume = json!({"projected": {"sources": [
            {"serviceAccountToken": {"path": "token"}}, {"configMap": {"name": "cm", "items": [{"key": "k", "path": "ca.crt"}]}},
            {"secret": {"name": "sec"}},
            {"downwardAPI": {"items": [{"path": "labels", "fieldRef": {"fieldPath": "metadata.labels"}}]}}]}});
        let got = files(volume.clone()).unwrap();
        assert_eq!(got.keys().collect::<Vec<_>>(), ["ca.crt", "labels", "pw", "token"]);
        assert_eq!((got["token"].mode, got["token"].owner), (0o644, None));
        assert_eq!(got["labels"].content, b"a=\"b\"");
        let user = json!({"securityContext": {"runAsUser": 7}, "containers": [{"name": "c"}]});
        let got = files_of(user, volume).unwrap();
        assert_eq!((got["token"].mode, got["token"].owner), (0o600, Some(7)));
    }

    #[test]
    fn private_key_is_readable_only_by_the_pod_user() {
        let wanted =
            json!({"signerName": "e.com/ca", "keyType": "ED25519", "keyPath": "key", "certificateChainPath": "chain"});
        let volume = json!({"projected": {"sources": [{"podCertificate": wanted}]}});
        let user = json!({"securityContext": {"runAsUser": 7}, "containers": [{"name": "c"}]});
        let got = files_of(user, volume).unwrap();
        assert_eq!(got.keys().collect::<Vec<_>>(), ["chain", "key"]);
        assert_eq!((got["key"].mode, got["key"].owner), (0o600, Some(7)));
    }

    #[test]
    fn key_projected_to_many_paths_is_limited() {
        let labels = json!({"a": "x".repeat(1 << 20)});
        let pod = json!({"metadata": {"labels": labels}});
        let items: Vec<_> =
            (0..40).map(|n| json!({"path": format!("f{n}"), "fieldRef": {"fieldPath": "metadata.labels"}})).collect();
        let volume = json!({"name": "v", "downwardAPI": {"items": items}});
        let input = PayloadInput {
            pod: &serde_json::from_value(pod).unwrap(),
            config_map: &|_| None,
            secret: &|_| None,
            trust_bundles: &Vec::new,
            token: &|_| None,
            certificate: &|_| None,
            addresses: &PodAddresses::default(),
            allocatable: &Allocatable::default(),
        };
        let made = payload(&input, &serde_json::from_value(volume).unwrap());
        assert!(matches!(made, Err(PayloadError::TooLarge)));
    }

    #[test]
    fn adopted_volume_cannot_grow_without_a_charge() {
        let memory = crate::pod_memory::PodMemory::new(0);
        let mut reservation = memory.reservation("n");
        let file =
            |bytes| Payload::from([("a".to_owned(), PayloadFile { content: vec![0; bytes], mode: 0, owner: None })]);

        let mut usage = TmpfsUsage::default();
        reservation.adopt(usage.adopt("a", 4 << 20));
        let refused = usage.reserve("a", &file(5 << 20), |bytes| reservation.resize(bytes));
        assert!(matches!(refused, Err(PayloadError::NodeMemory(_))));

        assert_eq!(usage.adopt("a", 1), 4 << 20);
        usage.reserve("a", &file(3 << 20), |bytes| reservation.resize(bytes)).unwrap();
    }

    #[test]
    fn pod_volumes_share_one_memory_limit() {
        let files = |number: usize, bytes: usize| -> Payload {
            let file = PayloadFile { content: vec![0; bytes], mode: 0o644, owner: None };
            (0..number).map(|n| (n.to_string(), file.clone())).collect()
        };
        let mut memory = TmpfsUsage::default();
        memory.reserve("a", &files(1, 20 << 20), |_| Ok(())).unwrap();
        assert!(matches!(memory.reserve("b", &files(1, 20 << 20), |_| Ok(())), Err(PayloadError::TooMuchMemory)));
        memory.reserve("a", &files(1, 10 << 20), |_| Ok(())).unwrap();
        memory.reserve("b", &files(1, 20 << 20), |_| Ok(())).unwrap();
        assert!(
            matches!(memory.reserve("c", &files(1_000, 1), |_| Ok(())), Err(PayloadError::TooMuchMemory)),
            "small ones count too"
        );
        let deep = Payload::from([("d/".repeat(2_100) + "f", files(1, 0).remove("0").unwrap())]);
        assert!(memory.reserve("c", &deep, |_| Ok(())).is_err(), "directories count too");
    }

    #[test]
    fn paths_cannot_leave_the_volume() {
        for path in ["../x", "/x", "a/../b", "..data", "./..data", ".", ""] {
            let volume = json!({"configMap": {"name": "cm", "items": [{"key": "k", "path": path}]}});
            assert!(matches!(files(volume), Err(PayloadError::BadPath(_))), "{path}");
        }
    }

    #[test]
    fn paths_may_have_dots_and_extra_slashes() {
        for (path, expected) in [("./a", "a"), ("a//b", "a/b"), ("a/./b/", "a/b"), ("a/..b", "a/..b"), (".a", ".a")] {
            let volume = json!({"configMap": {"name": "cm", "items": [{"key": "k", "path": path}]}});
            assert_eq!(files(volume).unwrap().keys().collect::<Vec<_>>(), [expected], "{path}");
        }
    }
}
