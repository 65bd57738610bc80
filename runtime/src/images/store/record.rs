//! The part of an image's record that the store keeps in memory, as validated types. Pure.
//!
//! A tenant chooses how many images, names and grants its pods add. So every list has a limit, and the configuration,
//! which can have megabytes, stays on disk.

use crate::images::access::{ANONYMOUS_MARK, PRELOADED_MARK};
use crate::images::digest::Digest;
use crate::images::{ImageConfig, ImageError, ImageRecord, ImageRef};
use jiff::Timestamp;
use std::collections::BTreeMap;

/// The limit on the tags of an image, and also on its repository digests. Only pods' pulls are limited.
const MAX_NAMES: usize = 128;
/// The limit on the grants of one repository.
const MAX_GRANTS: usize = 100;
/// When an image has this many grants in total, a repository keeps only its newest ones.
const MAX_TOTAL_GRANTS: usize = 500;
/// The limit on the blobs that an image shares with other nodes. It allows two manifests with the most layers.
const MAX_SHARED_BLOBS: usize = 1024;
/// The estimated memory of a string or name, without its text.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// An [`ImageRecord`] without its configuration.
#[derive(Clone, Debug, PartialEq)]
pub(in crate::images) struct StoredImage {
    pub id: Digest,
    /// Each has a tag and no digest.
    pub names: Vec<ImageRef>,
    /// Each has a digest and no tag.
    pub repo_digests: Vec<ImageRef>,
    pub size: u64,
    pub diff_ids: Vec<Digest>,
    pub pinned: bool,
    pub grants: BTreeMap<String, Vec<String>>,
    pub shared: Vec<Digest>,
    pub added_at: Timestamp,
}

/// What a pull, an import or a tag adds to an image's record.
#[derive(Debug, Default)]
pub(in crate::images) struct Addition {
    /// These names are removed from other images.
    pub names: Vec<ImageRef>,
    pub repo_digest: Option<ImageRef>,
    /// The marks of a pod's credentials. Without marks, the names become preloaded.
    pub marks: Vec<String>,
    pub pin: bool,
    /// The blobs that other nodes may fetch. The content of each must have been verified for this requester.
    pub shared: Vec<Digest>,
}

impl StoredImage {
    pub(super) fn new(id: Digest, diff_ids: Vec<Digest>, size: u64, now: Timestamp) -> Self {
        Self {
            id,
            names: Vec::new(),
            repo_digests: Vec::new(),
            size,
            diff_ids,
            pinned: false,
            grants: BTreeMap::new(),
            shared: Vec::new(),
            added_at: now,
        }
    }

    /// Validates a record from the disk.
    pub(super) fn parse(record: ImageRecord) -> Result<Self, ImageError> {
        let parse_names = |names: &[String]| names.iter().map(|name| name.parse()).collect::<Result<Vec<_>, _>>();

        Ok(Self {
            id: record.id.parse()?,
            names: parse_names(&record.names)?,
            repo_digests: parse_names(&record.repo_digests)?,
            size: record.size,
            diff_ids: Digest::parse_all(&record.diff_ids)?,
            pinned: record.pinned,
            grants: record.grants,
            // No blob was ever stored under an invalid digest, so the image works without such an entry.
            shared: record.shared.iter().filter_map(|digest| digest.parse().ok()).collect(),
            added_at: record.added_at,
        })
    }

    pub(in crate::images) fn to_record(&self, config: ImageConfig) -> ImageRecord {
        fn texts(values: &[impl ToString]) -> Vec<String> {
            values.iter().map(ToString::to_string).collect()
        }

        ImageRecord {
            id: self.id.to_string(),
            names: texts(&self.names),
            repo_digests: texts(&self.repo_digests),
            size: self.size,
            config,
            diff_ids: texts(&self.diff_ids),
            pinned: self.pinned,
            grants: self.grants.clone(),
            shared: texts(&self.shared),
            added_at: self.added_at,
        }
    }

    pub(in crate::images) fn without_config(&self) -> ImageRecord {
        self.to_record(ImageConfig::default())
    }

    /// Whether the image has a tag or a digest in the repository of `name`.
    pub(in crate::images) fn is_in_repository_of(&self, name: &ImageRef) -> bool {
        self.names.iter().chain(&self.repo_digests).any(|known| known.has_repository_of(name))
    }

    /// The digests of the image's configuration, and of the manifests that its names resolve to.
    pub(super) fn documents(&self) -> impl Iterator<Item = Digest> {
        let manifests = self.repo_digests.iter().filter_map(|name| name.digest()?.parse().ok());
        manifests.chain([self.id])
    }

    /// The estimated memory of this record in bytes.
    pub(in crate::images) fn memory(&self) -> usize {
        let names = self.names.iter().chain(&self.repo_digests).map(ImageRef::text_length);
        let repositories = self.grants.keys().map(String::len);
        let grants = self.grants.values().flatten().map(String::len);
        let texts: usize = names.chain(repositories).chain(grants).map(|length| length + ENTRY_OVERHEAD_BYTES).sum();
        let digests = (self.diff_ids.len() + self.shared.len()) * size_of::<Digest>();

        size_of::<Self>() + texts + digests
    }

    pub(super) fn add(&mut self, addition: &Addition) {
        self.pinned |= addition.pin;

        // The grants come first, because they depend on the names that the image had before.
        for name in addition.names.iter().chain(&addition.repo_digest) {
            self.grant(name, &addition.marks);
        }

        let is_limited = !addition.marks.is_empty();
        for name in &addition.names {
            add_name(&mut self.names, name, is_limited.then_some(&self.grants));
        }
        if let Some(name) = &addition.repo_digest {
            add_name(&mut self.repo_digests, name, is_limited.then_some(&self.grants));
        }
        self.remove_grants_without_names();

        for digest in &addition.shared {
            if !self.shared.contains(digest) && self.shared.len() < MAX_SHARED_BLOBS {
                self.shared.push(*digest);
            }
        }
    }

    /// A repository that still has a name must keep its grants, because it would otherwise count as preloaded. An image
    /// without any name keeps all its grants for the same reason.
    fn remove_grants_without_names(&mut self) {
        let repositories: Vec<String> = self.names.iter().chain(&self.repo_digests).map(ImageRef::repository).collect();
        if !repositories.is_empty() {
            self.grants.retain(|repository, _| repositories.contains(repository));
        }
    }

    fn grant(&mut self, name: &ImageRef, marks: &[String]) {
        let repository = name.repository();
        let preloaded = PRELOADED_MARK.to_owned();

        if marks.is_empty() {
            if let Some(grants) = self.grants.get_mut(&repository)
                && !grants.contains(&preloaded)
            {
                grants.push(preloaded);
            }
            return;
        }

        // A pod's pull must not take a preloaded image away from other pods.
        let was_preloaded = self.is_in_repository_of(name) && !self.grants.contains_key(&repository);
        let total: usize = self.grants.values().map(Vec::len).sum();
        let grants = self.grants.entry(repository).or_default();
        let limit = MAX_TOTAL_GRANTS.saturating_sub(total - grants.len()).min(MAX_GRANTS);
        if was_preloaded {
            grants.push(preloaded);
        }

        grants.retain(|grant| !marks.contains(grant));
        grants.extend_from_slice(marks);

        // The oldest grants are removed first, but never those on which all pods depend.
        let mut excess = grants.len().saturating_sub(limit);
        grants.retain(|grant| {
            let is_permanent = grant == ANONYMOUS_MARK || grant == PRELOADED_MARK || marks.contains(grant);
            let is_removed = excess > 0 && !is_permanent;
            excess -= usize::from(is_removed);
            !is_removed
        });
    }
}

/// With `grants`, the list is limited. A new name then replaces the newest name that a pod added, so that a flood of
/// names cannot remove the names that other pods already use.
fn add_name(names: &mut Vec<ImageRef>, name: &ImageRef, grants: Option<&BTreeMap<String, Vec<String>>>) {
    if names.contains(name) {
        return;
    }

    if let Some(grants) = grants
        && names.len() >= MAX_NAMES
        && let Some(newest) = names.iter().rposition(|known| grants.contains_key(&known.repository()))
    {
        names.remove(newest);
    }
    names.push(name.clone());
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image() -> StoredImage {
        StoredImage::new(Digest::of(b"config"), vec![Digest::of(b"layer")], 1, Timestamp::UNIX_EPOCH)
    }

    fn pull(image: &mut StoredImage, name: &str, marks: &[&str]) {
        let name: ImageRef = name.parse().unwrap();
        image.add(&Addition {
            repo_digest: Some(name.with_digest(Digest::of(name.to_string().as_bytes()))),
            names: vec![name],
            marks: marks.iter().map(|mark| (*mark).to_owned()).collect(),
            ..Addition::default()
        });
    }

    #[test]
    fn a_record_survives_a_round_trip() {
        let mut image = image();
        pull(&mut image, "[::1]:5000/app:1", &["a"]);
        pull(&mut image, "busybox", &[]);

        assert_eq!(StoredImage::parse(image.without_config()).unwrap(), image);
    }

    #[test]
    fn a_repository_is_preloaded_whether_a_pod_pulls_before_or_after_the_administrator() {
        let orders: [[&[&str]; 2]; 2] = [[&[], &["a"]], [&["a"], &[]]];
        for order in orders {
            let mut image = image();
            for marks in order {
                pull(&mut image, "reg.lab/app:1", marks);
            }
            pull(&mut image, "reg.lab/private:1", &["a"]);

            let record = image.without_config();
            assert!(record.is_preloaded_in("reg.lab/app"), "{order:?}");
            assert!(!record.is_preloaded_in("reg.lab/private") && !record.is_preloaded_in("reg.lab/ap"));
        }
    }

    #[test]
    fn a_flood_of_credentials_does_not_remove_the_grants_of_all_pods() {
        let mut image = image();
        pull(&mut image, "reg.lab/app:1", &[]);
        pull(&mut image, "reg.lab/app:1", &[ANONYMOUS_MARK]);
        for number in 0..1000 {
            pull(&mut image, "reg.lab/app:1", &[&format!("secret {number}")]);
        }

        let grants = &image.grants["reg.lab/app"];
        assert_eq!(grants.len(), MAX_GRANTS);
        assert_eq!(grants[..2], [PRELOADED_MARK, ANONYMOUS_MARK]);
        assert_eq!(grants.last().unwrap(), "secret 999");
    }

    #[test]
    fn a_flood_of_names_is_bounded_and_keeps_the_earlier_names() {
        let mut image = image();
        pull(&mut image, "reg.lab/incumbent:1", &["incumbent"]);
        for repository in 0..200 {
            for secret in 0..8 {
                pull(&mut image, &format!("flood.lab/{repository}:1"), &[&format!("secret {secret}")]);
            }
        }

        let record = image.without_config();
        assert_eq!(record.names[0], "reg.lab/incumbent:1");
        assert_eq!(record.names.last().unwrap(), "flood.lab/199:1");
        assert_eq!(record.grants["reg.lab/incumbent"], ["incumbent"]);
        assert!(image.memory() < 200_000, "{}", image.memory());
        for name in record.repository_names() {
            assert!(!record.is_preloaded_in(&name.repository()), "{name} has lost its grants");
        }
    }
}
