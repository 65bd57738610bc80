//! Selects the objects and volumes of a backup that `--namespace`, `--volume` and `--volumes-of` name.

use super::saved_objects::{self, is_claim};
use super::source::{Backups, LATEST, Objects, Source, VolumeCopy};
use super::{RestoreOptions, report};
use crate::import::ImportItem;
use crate::json_objects::{is_deleted, text};
use crate::repository::manifest::{Manifest, NAMESPACES, PERSISTENT_VOLUMES, VolumeRecord};
use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::PersistentVolume;
use objects::local_volumes::{SIZE, is_local, non_empty_value};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// How many names an error message lists.
const MAX_CHOICES: usize = 50;

/// A PVC that was bound when the backup was taken.
pub(super) struct SavedClaim {
    pub(super) namespace: String,
    pub(super) name: String,
    /// Its PersistentVolume, ready to be created.
    pub(super) volume: PersistentVolume,
    pub(super) data: Option<VolumeCopy>,
}

impl SavedClaim {
    pub(super) fn volume_name(&self) -> &str {
        self.volume.metadata.name.as_deref().unwrap_or_default()
    }

    /// Whether the volume had data on a node. A provisioned volume has none before its first pod.
    fn has_local_data(&self) -> bool {
        if is_local(&self.volume) {
            return non_empty_value(&self.volume.metadata, SIZE).is_some();
        }
        if let Some(record) = objects::replicated_volumes::record(&self.volume) {
            return record.formatted;
        }
        self.volume.spec.as_ref().is_some_and(|spec| spec.local.is_some())
    }

    fn empty_record(&self) -> VolumeRecord {
        let (namespace, claim) = (Some(self.namespace.clone()), Some(self.name.clone()));
        VolumeRecord { name: self.volume_name().to_owned(), namespace, claim, ..VolumeRecord::default() }
    }
}

impl fmt::Display for SavedClaim {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.namespace, self.name)
    }
}

/// The selected part of one namespace.
pub(super) struct Selection {
    pub(super) namespace: String,
    /// Whether `--namespace` names it.
    pub(super) is_whole: bool,
    /// The PVC of the backup, if the only PVC here is a new one that receives its data.
    pub(super) original: Option<String>,
    /// The short ID of the backup that has all of this, or `latest` if it comes from several.
    pub(super) backup: String,
    /// The objects to create if they are missing, in that order.
    pub(super) objects: Vec<ImportItem>,
    pub(super) claims: Vec<SavedClaim>,
    /// The selected volumes that cannot be restored.
    pub(super) problems: Vec<String>,
}

impl Selection {
    /// The flags that select only this part.
    pub(super) fn flags(&self) -> String {
        if self.is_whole {
            return format!("--namespace {}", self.namespace);
        }
        let flag =
            self.original.as_ref().map_or("--volume".to_owned(), |original| format!("--volume {original} --into"));
        self.claims.iter().map(|claim| format!("{flag} {claim}")).collect::<Vec<_>>().join(" ")
    }

    /// Adds another part of the same namespace. A PVC that both have stays as it is.
    fn add(&mut self, mut other: Self) {
        let key = |item: &ImportItem| ["/kind", "/metadata/name"].map(|path| text(&item.object, path).to_owned());
        let is_common = |item: &&ImportItem| is_claim(&item.object) || item.object["kind"] == "Namespace";
        let known: BTreeSet<_> = self.objects.iter().filter(is_common).map(key).collect();
        other.objects.retain(|item| !known.contains(&key(item)));
        other.claims.retain(|claim| self.claims.iter().all(|own| own.name != claim.name));
        self.objects.append(&mut other.objects);
        self.claims.append(&mut other.claims);
        self.problems.append(&mut other.problems);
        self.is_whole |= other.is_whole;
        if self.backup != other.backup {
            LATEST.clone_into(&mut self.backup);
        }
    }
}

/// What to read from a namespace.
#[derive(Clone, Copy)]
enum Part<'a> {
    Whole,
    Claim(&'a str),
    VolumesOf(&'a str),
}

/// Splits `NAMESPACE/PVC`.
pub(super) fn split_claim(volume: &str) -> anyhow::Result<(&str, &str)> {
    volume.split_once('/').with_context(|| format!("--volume {volume} must look like NAMESPACE/PVC"))
}

/// Also prints which backups are used, and which objects are skipped. Blocking.
pub(super) fn select(backups: &Backups, newest: &Source, options: &RestoreOptions) -> anyhow::Result<Vec<Selection>> {
    let (mut objects, mut parts) = (Objects::default(), Vec::new());
    report(&newest.describe());
    for volume in &options.volumes {
        parts.push(find_volume(backups, newest, volume, &mut objects)?);
    }
    for namespace in options.namespaces.iter().collect::<BTreeSet<_>>() {
        let source = find_namespace(backups, newest, namespace)?;
        if source.id != newest.id {
            report(&format!("namespace {namespace} was deleted; {}", source.describe()));
        }
        if !source.manifest.unlisted.is_empty() {
            report(&format!("the backup could not list these resources: {}", source.manifest.unlisted.join(", ")));
        }
        parts.push(read_part(backups, &source, namespace, Part::Whole, &mut objects)?);
    }
    if let Some(node) = &options.volumes_of {
        for namespace in namespaces_of_node(newest, node)? {
            parts.push(read_part(backups, newest, namespace, Part::VolumesOf(node), &mut objects)?);
        }
    }
    let mut selections = BTreeMap::<String, Selection>::new();
    for part in parts {
        match selections.get_mut(&part.namespace) {
            Some(selection) => selection.add(part),
            None => drop(selections.insert(part.namespace.clone(), part)),
        }
    }
    let selections: Vec<_> = selections.into_values().collect();
    for claim in selections.iter().flat_map(|selection| &selection.claims) {
        claim.data.iter().filter_map(|copy| copy.age_note(claim, newest)).for_each(|note| report(&note));
    }
    Ok(selections)
}

/// The PVC `volume` from the newest backup that has its data.
pub(super) fn find_volume(
    backups: &Backups,
    newest: &Source,
    volume: &str,
    objects: &mut Objects,
) -> anyhow::Result<Selection> {
    let (namespace, name) = split_claim(volume)?;
    let is_wanted = |record: &VolumeRecord| claim_of(record).as_deref() == Some(volume);
    let has_record = |manifest: &Manifest| {
        manifest.namespaces.iter().any(|saved| saved == namespace) && manifest.volumes.iter().any(is_wanted)
    };
    for source in backups.matching(&has_record)? {
        // A released volume still names its former PVC, so only the objects show which volume the PVC had.
        let part = read_part(backups, &source?, namespace, Part::Claim(name), objects)?;
        if part.claims.iter().any(|claim| claim.data.is_some()) {
            return Ok(part);
        }
    }
    let saved = newest.manifest.volumes.iter().filter(|record| newest.copy(&record.name).is_some());
    let saved = choices(saved.filter_map(claim_of).collect());
    bail!("backup {} has no data for a local volume {volume}. Its volumes: {saved}", newest.short_id)
}

pub(super) fn claim_of(record: &VolumeRecord) -> Option<String> {
    Some(format!("{}/{}", record.namespace.as_ref()?, record.claim.as_ref()?))
}

/// The newest backup that has the namespace. A namespace that is being deleted has lost most of its objects, so such
/// a backup is the last choice.
pub(super) fn find_namespace(backups: &Backups, newest: &Source, namespace: &str) -> anyhow::Result<Source> {
    let has_namespace = |manifest: &Manifest| manifest.namespaces.iter().any(|saved| saved == namespace);
    let mut terminating = None;
    for source in backups.matching(&has_namespace)? {
        let (source, mut found) = (source?, Objects::default());
        let is_namespace = |object: &Value| object["apiVersion"] == "v1" && object["kind"] == "Namespace";
        source.read_objects(&namespace_file(namespace), &mut found, &is_namespace)?;
        if !found.list.iter().any(is_deleted) {
            return Ok(source);
        }
        terminating.get_or_insert(source);
    }
    terminating.with_context(|| {
        let saved = choices(newest.manifest.namespaces.iter().cloned().collect());
        format!("backup {} has no namespace {namespace}. Its namespaces: {saved}", newest.short_id)
    })
}

pub(super) fn namespace_file(namespace: &str) -> String {
    format!("{NAMESPACES}/{namespace}.jsonl")
}

fn namespaces_of_node<'s>(source: &'s Source, node: &str) -> anyhow::Result<BTreeSet<&'s String>> {
    let Manifest { volumes, namespaces: saved, .. } = &source.manifest;
    ensure!(
        volumes.iter().any(|record| record.node == node),
        "backup {} has no volumes of node {node}. Nodes with volumes: {}",
        source.short_id,
        choices(volumes.iter().map(|record| record.node.clone()).collect())
    );
    let mut namespaces = BTreeSet::new();
    for record in volumes.iter().filter(|record| record.node == node) {
        match record.namespace.as_ref().filter(|namespace| saved.contains(namespace)) {
            Some(namespace) => drop(namespaces.insert(namespace)),
            None => report(&format!("skipping volume {}: it has no PVC", record.name)),
        }
    }
    Ok(namespaces)
}

fn read_part(
    backups: &Backups,
    source: &Source,
    namespace: &str,
    part: Part<'_>,
    objects: &mut Objects,
) -> anyhow::Result<Selection> {
    let is_whole = matches!(part, Part::Whole);
    let is_selected = |record: &&VolumeRecord| match part {
        _ if record.namespace.as_deref() != Some(namespace) => false,
        Part::Whole => true,
        Part::Claim(name) => record.claim.as_deref() == Some(name),
        Part::VolumesOf(node) => record.node == node,
    };
    let records: Vec<&VolumeRecord> = source.manifest.volumes.iter().filter(is_selected).collect();
    // A released volume can name a PVC that now has another volume.
    let has_record = |claim: &Value| records.iter().any(|record| record.name == text(claim, "/spec/volumeName"));
    let is_wanted = |object: &Value| match text(object, "/metadata/namespace") {
        "" => object["kind"] == "Namespace" && text(object, "/metadata/name") == namespace,
        own => own == namespace && (is_whole || (is_claim(object) && has_record(object))),
    };
    source.read_objects(&namespace_file(namespace), objects, &is_wanted)?;
    let (mut items, notes) = saved_objects::restorable(std::mem::take(&mut objects.list));
    notes.iter().for_each(|note| report(note));
    let mut volumes = Objects::default();
    let is_candidate = |volume: &Value| text(volume, "/spec/claimRef/namespace") == namespace;
    source.read_objects(PERSISTENT_VOLUMES, &mut volumes, &is_candidate)?;
    let mut claims = saved_claims(&items, &volumes.list, &|volume| source.copy(volume).cloned())?;
    // A volume has no record if it was deleted during the backup, or if backups can no longer read it.
    let unrecorded: Vec<_> = claims
        .iter()
        .filter(|claim| claim.has_local_data() && records.iter().all(|record| record.name != claim.volume_name()))
        .map(SavedClaim::empty_record)
        .collect();
    if !unrecorded.is_empty() {
        let mut copies = backups.older_copies(source, &unrecorded)?;
        for claim in claims.iter_mut().filter(|claim| claim.data.is_none()) {
            claim.data = copies.remove(claim.volume_name());
        }
    }
    if !is_whole {
        let is_bound = |name: &str| claims.iter().any(|claim| claim.name == name);
        items.retain(|item| !is_claim(&item.object) || is_bound(text(&item.object, "/metadata/name")));
    }
    let problem = |record: &VolumeRecord| match claims.iter().find(|claim| claim.volume_name() == record.name) {
        Some(claim) if claim.data.is_some() => None,
        Some(claim) => Some(format!("the backup has no data for volume {claim}: use --volume with another backup")),
        None if matches!(part, Part::Claim(_)) => None,
        None => {
            report(&format!("skipping volume {}: it had no PVC, or belonged to a pod", record.name));
            None
        }
    };
    let problems = records.into_iter().chain(&unrecorded).filter_map(problem).collect();
    let is_mixed = claims.iter().filter_map(|claim| claim.data.as_ref()).any(|copy| copy.backup != source.short_id);
    let backup = if is_mixed { LATEST } else { &source.short_id }.to_owned();
    Ok(Selection {
        namespace: namespace.to_owned(),
        is_whole,
        original: None,
        backup,
        objects: items,
        claims,
        problems,
    })
}

/// Lists names from a backup for an error message.
fn choices(names: BTreeSet<String>) -> String {
    let more = names.len().saturating_sub(MAX_CHOICES);
    let list = host::terminal::sanitize_line(&names.into_iter().take(MAX_CHOICES).collect::<Vec<_>>().join(", "));
    match more {
        0 if list.is_empty() => "none".to_owned(),
        0 => list,
        _ => format!("{list} and {more} more"),
    }
}

/// Pairs PVCs with their volumes. The owner of a PVC can name any volume in it, so the volume must name the PVC too.
fn saved_claims(
    objects: &[ImportItem],
    volumes: &[Value],
    data: &dyn Fn(&str) -> Option<VolumeCopy>,
) -> anyhow::Result<Vec<SavedClaim>> {
    let volumes: BTreeMap<&str, &Value> =
        volumes.iter().map(|volume| (text(volume, "/metadata/name"), volume)).collect();
    let mut saved = Vec::new();
    for ImportItem { uid, object, .. } in objects.iter().filter(|item| is_claim(&item.object)) {
        let [namespace, name, volume_name] =
            ["/metadata/namespace", "/metadata/name", "/spec/volumeName"].map(|path| text(object, path));
        let Some(volume) = volumes.get(volume_name) else { continue };
        let owner = ["namespace", "name", "uid"].map(|field| text(volume, &format!("/spec/claimRef/{field}")));
        if owner != [namespace, name, uid.as_str()] && owner != [namespace, name, ""] {
            continue;
        }
        saved.push(SavedClaim {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            volume: serde_json::from_value(saved_objects::restorable_volume((*volume).clone()))
                .with_context(|| format!("cannot read PersistentVolume {volume_name}"))?,
            data: data(volume_name),
        });
    }
    Ok(saved)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn claim(namespace: &str, uid: &str) -> Value {
        let metadata =
            json!({"namespace": namespace, "name": "data", "uid": uid, "deletionTimestamp": "2026-01-01T00:00:00Z"});
        json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata, "spec": {"volumeName": "pv"}})
    }

    #[test]
    fn a_terminating_pvc_gets_its_volume_and_no_other_pvc_does() {
        let metadata = json!({"name": "pv", "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let volume =
            json!({"metadata": metadata, "spec": {"claimRef": {"namespace": "shop", "name": "data", "uid": "1"}}});
        let (items, _) = saved_objects::restorable(vec![claim("other", "2"), claim("shop", "1"), claim("shop", "3")]);
        assert_eq!(items.len(), 3);
        let claims = saved_claims(&items, &[volume], &|_| None).unwrap();
        assert_eq!(claims.iter().map(ToString::to_string).collect::<Vec<_>>(), ["shop/data"]);
        assert_eq!(claims[0].volume.metadata.deletion_timestamp, None);
    }

    #[test]
    fn lists_a_limited_number_of_choices() {
        let list = |count: usize| choices((0..count).map(|number| format!("{number:02}")).collect());
        assert_eq!([list(0), list(2)], ["none", "00, 01"]);
        assert!(list(MAX_CHOICES + 3).ends_with("48, 49 and 3 more"));
    }
}
