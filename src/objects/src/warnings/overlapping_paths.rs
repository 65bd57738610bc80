//! Warnings about overlapping file paths in a volume.

use k8s_openapi::api::core::v1::{DownwardAPIVolumeFile, KeyToPath, Volume, VolumeProjection};

use super::WarningList;
use crate::validation::text;

/// Bounds the pairwise comparison.
const MAX_COMPARED_FILES: usize = 128;

/// A file's path, and what it comes from: kind and name, where the volume has several sources.
#[derive(Clone, Copy)]
struct File<'v> {
    path: &'v str,
    kind: &'static str,
    name: &'v str,
}

impl File<'_> {
    fn shown(self) -> String {
        let Self { path, kind, name } = self;
        match (kind, name) {
            ("", _) => format!("{path:?}"),
            (_, "") => format!("{path:?} ({kind})"),
            _ => format!("{path:?} ({kind} {name:?})"),
        }
    }
}

pub(super) fn overlaps(warnings: &mut WarningList, volume: &Volume) {
    let name = volume.name.as_str();
    if let Some(map) = &volume.config_map {
        compare(warnings, name, ("ConfigMap", Some(map.name.as_str())), keys(map.items.as_deref(), "", ""));
    }
    if let Some(secret) = &volume.secret {
        let of = ("Secret", Some(text(secret.secret_name.as_ref())));
        compare(warnings, name, of, keys(secret.items.as_deref(), "", ""));
    }
    if let Some(facts) = &volume.downward_api {
        compare(warnings, name, ("DownwardAPI", None), fields(facts.items.as_deref(), ""));
    }
    if let Some(projected) = &volume.projected {
        let sources = projected.sources.as_deref().unwrap_or_default();
        for _ in sources.iter().filter(|source| **source == VolumeProjection::default()) {
            warnings.push(format!("volume {name:?} (Projected) has no sources provided"));
        }
        compare(warnings, name, ("Projected", None), sources.iter().flat_map(of_source));
    }
}

fn keys<'v>(items: Option<&'v [KeyToPath]>, kind: &'static str, name: &'v str) -> impl Iterator<Item = File<'v>> {
    items.unwrap_or_default().iter().map(move |item| File { path: &item.path, kind, name })
}

fn fields<'v>(items: Option<&'v [DownwardAPIVolumeFile]>, kind: &'static str) -> impl Iterator<Item = File<'v>> {
    items.unwrap_or_default().iter().map(move |item| File { path: &item.path, kind, name: "" })
}

fn of_source(source: &VolumeProjection) -> impl Iterator<Item = File<'_>> {
    let maps = source.config_map.iter().flat_map(|map| keys(map.items.as_deref(), "ConfigMap", &map.name));
    let secrets = source.secret.iter().flat_map(|secret| keys(secret.items.as_deref(), "Secret", &secret.name));
    let facts = source.downward_api.iter().flat_map(|facts| fields(facts.items.as_deref(), "DownwardAPI"));
    let token = source.service_account_token.iter();
    let token = token.map(|token| File { path: &token.path, kind: "ServiceAccountToken", name: "" });
    let trust = source.cluster_trust_bundle.iter().map(|bundle| File {
        path: &bundle.path,
        kind: "ClusterTrustBundle",
        name: text(bundle.name.as_ref().or(bundle.signer_name.as_ref())),
    });
    let certificates = source.pod_certificate.iter().flat_map(|certificate| {
        let parts = [
            ("PodCertificate chain", &certificate.certificate_chain_path),
            ("PodCertificate key", &certificate.key_path),
            ("PodCertificate credential bundle", &certificate.credential_bundle_path),
        ];
        parts.into_iter().map(|(kind, path)| File { path: text(path.as_ref()), kind, name: "" })
    });
    maps.chain(secrets).chain(facts).chain(token).chain(trust).chain(certificates)
}

fn compare<'v>(
    warnings: &mut WarningList,
    volume: &str,
    (kind, name): (&str, Option<&str>),
    files: impl Iterator<Item = File<'v>>,
) {
    let of = name.map(|name| format!(" {name:?}")).unwrap_or_default();
    let mut known: Vec<File<'v>> = Vec::new();
    for file in files.take(MAX_COMPARED_FILES) {
        if warnings.is_full() {
            return;
        }
        let file = File { path: file.path.trim_end_matches('/'), ..file };
        let others = known.iter().filter(|other| paths_overlap(file.path, other.path));
        // Format lazily, up to the warning limit.
        warnings.extend(others.map(|other| {
            let (file, other) = (file.shown(), other.shown());
            format!("volume {volume:?} ({kind}{of}): overlapping paths: {file} with {other}")
        }));
        known.push(file);
    }
}

/// Whether the paths are equal or one is a parent directory of the other.
fn paths_overlap(one: &str, other: &str) -> bool {
    let lies_in = |file: &str, directory: &str| {
        file.strip_prefix(directory).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    !one.is_empty() && !other.is_empty() && (lies_in(one, other) || lies_in(other, one))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn warnings_for(volume: Value) -> Vec<String> {
        let mut warnings = WarningList::default();
        overlaps(&mut warnings, &serde_json::from_value(volume).unwrap());
        warnings.0
    }

    #[test]
    fn warns_when_file_overlaps_directory() {
        let items = |paths: &[&str]| paths.iter().map(|path| json!({"key": "k", "path": path})).collect::<Vec<_>>();
        let map =
            |paths: &[&str]| warnings_for(json!({"name": "v", "configMap": {"name": "m", "items": items(paths)}}));
        assert!(map(&["a", "ab", "b/a", "b/c"]).is_empty());
        assert_eq!(map(&["a/b", "a"]), ["volume \"v\" (ConfigMap \"m\"): overlapping paths: \"a\" with \"a/b\""]);
        let sources = json!([
            {"secret": {"name": "s", "items": items(&["token"])}},
            {"serviceAccountToken": {"path": "token"}},
            {},
        ]);
        assert_eq!(
            warnings_for(json!({"name": "v", "projected": {"sources": sources}})),
            [
                "volume \"v\" (Projected) has no sources provided",
                "volume \"v\" (Projected): overlapping paths: \"token\" (ServiceAccountToken) with \"token\" (Secret \"s\")"
            ]
        );
    }
    #[test]
    fn stops_comparing_at_warning_limit() {
        let (mut warnings, mut compared) = (WarningList::default(), 0);
        let files = (0..MAX_COMPARED_FILES).map(|_| {
            compared += 1;
            File { path: "a", kind: "", name: "" }
        });
        compare(&mut warnings, "v", ("ConfigMap", None), files);
        assert!(warnings.is_full() && compared < 12, "{compared}");
    }
}
