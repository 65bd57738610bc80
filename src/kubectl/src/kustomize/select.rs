//! Matches objects for `target` and `select`, with regular expressions for the ID and selectors for labels and
//! annotations.

use objects::selector::Selector as Notes;
use regex_lite::Regex;

use super::kustomization::Selector;
use super::resource::{Resource, ResourceId};
use crate::error::{Result, local_error};

pub(super) struct Pattern {
    group: Option<Regex>,
    version: Option<Regex>,
    kind: Option<Regex>,
    name: Option<Regex>,
    namespace: Option<Regex>,
    labels: Notes,
    annotations: Notes,
}

/// Compiles an anchored regular expression. `None` matches everything.
fn anchored(pattern: &str) -> Result<Option<Regex>> {
    if pattern.is_empty() {
        return Ok(None);
    }
    Regex::new(&format!("^(?:{pattern})$")).map(Some).map_err(|error| local_error(format!("\"{pattern}\": {error}")))
}

fn fits(pattern: Option<&Regex>, text: &str) -> bool {
    pattern.is_none_or(|pattern| pattern.is_match(text))
}

impl Pattern {
    pub(super) fn new(selector: &Selector) -> Result<Self> {
        let notes = |text: &str| Notes::parse(text).map_err(|error| local_error(error.to_string()));
        Ok(Self {
            group: anchored(&selector.group)?,
            version: anchored(&selector.version)?,
            kind: anchored(&selector.kind)?,
            name: anchored(&selector.name)?,
            namespace: anchored(&selector.namespace)?,
            labels: notes(&selector.label_selector)?,
            annotations: notes(&selector.annotation_selector)?,
        })
    }

    fn is_kind(&self, id: &ResourceId) -> bool {
        fits(self.group.as_ref(), &id.group)
            && fits(self.version.as_ref(), &id.version)
            && fits(self.kind.as_ref(), &id.kind)
    }

    fn is_named(&self, id: &ResourceId) -> bool {
        fits(self.name.as_ref(), &id.name)
    }

    fn is_in(&self, id: &ResourceId) -> bool {
        fits(self.namespace.as_ref(), &id.namespace)
    }

    pub(super) fn matches_id(&self, id: &ResourceId) -> bool {
        self.is_kind(id) && self.is_named(id) && self.is_in(id)
    }

    /// Whether no part of the ID is constrained.
    pub(super) fn matches_any_id(&self) -> bool {
        [&self.group, &self.version, &self.kind, &self.name, &self.namespace].into_iter().all(Option::is_none)
    }

    pub(super) fn has_selectors(&self) -> bool {
        !(self.labels.is_everything() && self.annotations.is_everything())
    }

    /// Whether the label and annotation selectors match.
    pub(super) fn matches_selectors(&self, resource: &Resource) -> bool {
        let notes = |selector: &Notes, field: &str| {
            let notes = &resource.object["metadata"][field];
            selector.matches_by(|name| notes[name].as_str())
        };
        notes(&self.labels, "labels") && notes(&self.annotations, "annotations")
    }

    /// Matches as `patches` does: by the original or the current name and namespace.
    pub(super) fn matches_resource(&self, resource: &Resource) -> bool {
        let (first, now) = (resource.first_id(), resource.id());
        self.is_kind(&now)
            && (self.is_named(&first) || self.is_named(&now))
            && (self.is_in(&first) || self.is_in(&now))
            && self.matches_selectors(resource)
    }
}
