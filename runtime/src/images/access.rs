//! Records who may use a stored image. Pure.
//!
//! For each repository, an image has *grants*: the marks of the credentials that the registry accepted. A repository
//! without grants was added by an administrator, who imported, built or pulled the image. Upstream calls that preloaded.

use super::{ImageRecord, ImageRef, ImageUse};
use std::collections::BTreeSet;

/// The mark of a pull without pod credentials, which any pod on the node could repeat.
#[doc(hidden)]
pub const ANONYMOUS_MARK: &str = "*";
/// Keeps a repository preloaded when it also has the grants of pods.
#[doc(hidden)]
pub const PRELOADED_MARK: &str = "preloaded";

/// The party for which an image is pulled.
#[doc(hidden)]
#[derive(Clone, Copy)]
pub struct Requester<'a> {
    /// Identify the credentials, and become grants of the image. An administrator has none.
    pub marks: &'a [String],
    /// Whether the requester may use a stored image, and therefore its layers. The record has no configuration.
    pub may_use: &'a (dyn Fn(&ImageRecord) -> bool + Sync),
    pub usage: ImageUse,
}

impl ImageRecord {
    /// One name for each repository from which the image was pulled, or under which it was imported.
    #[doc(hidden)]
    pub fn repository_names(&self) -> Vec<ImageRef> {
        let mut seen = BTreeSet::new();
        let names = self.names.iter().chain(&self.repo_digests).filter_map(|name| name.parse::<ImageRef>().ok());
        names.filter(|name| seen.insert(name.repository())).collect()
    }

    /// Whether an administrator added the image under this repository.
    #[doc(hidden)]
    pub fn is_preloaded_in(&self, repository: &str) -> bool {
        if let Some(grants) = self.grants.get(repository) {
            return grants.iter().any(|grant| grant == PRELOADED_MARK);
        }

        let mut names = self.names.iter().chain(&self.repo_digests);
        names.any(|name| name.strip_prefix(repository).is_some_and(|rest| rest.starts_with([':', '@'])))
    }

    /// Whether the image is preloaded, or was pulled anonymously or with one of these marks.
    pub(super) fn is_public_or_granted_to(&self, marks: &[String]) -> bool {
        let is_granted = self.grants.values().flatten().any(|grant| grant == ANONYMOUS_MARK || marks.contains(grant));
        let is_preloaded = |name: &ImageRef| self.is_preloaded_in(&name.repository());

        is_granted || self.grants.is_empty() || self.repository_names().iter().any(is_preloaded)
    }
}
