//! Label and field selectors of a request, matched against projections.

use objects::{
    selector::{FieldSelector, Selector},
    status::Status,
    strategy::{SelectableField, fields_of},
};

use crate::{
    persistence::{
        cache::{
            CacheEntry, KindCache, Projector,
            kind::{Candidates, Listing},
            notify::WatchIndex,
        },
        crd::converter,
        registry::Resource,
    },
    support::query::Query,
};

/// The objects that a list, watch or deletecollection request selects.
pub(crate) struct Selection {
    labels: Selector,
    fields: FieldSelector,
    projector: Projector,
    /// Set for a watch on a single object.
    name: Option<String>,
    needs_conversion: bool,
    is_namespaced: bool,
}

/// The selectable fields of a resource. A view of another stored kind has its own.
fn selectable_fields(resource: &Resource) -> &[SelectableField] {
    if resource.kind.custom { resource.strategy.selectable_fields() } else { fields_of(&resource.kind) }
}

/// Whether the selector uses fields outside the metadata.
fn needs_content(fields: &FieldSelector) -> bool {
    fields.requirements().iter().any(|requirement| !requirement.field.starts_with("metadata."))
}

impl Selection {
    /// Parses and validates the selectors of a request.
    pub(crate) fn from_query(query: &Query, resource: &Resource) -> Result<Selection, Status> {
        let labels = Selector::parse(query.get("labelSelector").unwrap_or_default())
            .map_err(|error| Status::bad_request(format!("unable to parse requirement: {error}")))?;
        let fields = FieldSelector::parse(query.get("fieldSelector").unwrap_or_default())
            .map_err(|error| Status::bad_request(error.to_string()))?;
        fields.check(selectable_fields(resource)).map_err(|error| Status::bad_request(error.to_string()))?;
        // Conversion does not change names.
        let needs_conversion = converter::is_needed(resource) && needs_content(&fields);
        let (projector, is_namespaced) = (resource.projector.clone(), resource.kind.is_namespaced());
        Ok(Selection { labels, fields, projector, name: None, needs_conversion, is_namespaced })
    }

    /// Narrows the selection to one name.
    pub(crate) fn only(&mut self, name: &str) {
        self.name = Some(name.to_owned());
    }

    /// Whether everything is selected.
    pub(crate) fn is_empty(&self) -> bool {
        self.labels.is_everything() && self.fields.is_everything() && self.name.is_none()
    }

    /// The only name that can match, if there is one.
    pub(crate) fn name(&self) -> Option<&str> {
        self.name.as_deref().or_else(|| self.fields.exact("metadata.name"))
    }

    /// The only key that can match in the namespace (all if empty), if there is one.
    fn key(&self, namespace: &str) -> Option<String> {
        let name = self.name()?;
        if namespace.is_empty() {
            (!self.is_namespaced).then(|| name.to_owned())
        } else {
            Some([namespace, "/", name].concat())
        }
    }

    /// The only `spec.nodeName` that stored objects can match, if there is one.
    pub(crate) fn node(&self) -> Option<&str> {
        self.fields.exact("spec.nodeName").filter(|node| !node.is_empty() && !self.needs_conversion)
    }

    /// The cached objects of the namespace (all if empty) that may match.
    pub(crate) fn list(&self, cache: &KindCache, namespace: &str) -> Listing {
        self.page(cache, namespace, "", 0, 0)
    }

    /// A page of the cached objects that may match; see [`KindCache::page`]. A selection by name or by node does not
    /// examine other objects.
    pub(crate) fn page(
        &self,
        cache: &KindCache,
        namespace: &str,
        start: &str,
        limit: usize,
        counted: usize,
    ) -> Listing {
        let key = self.key(namespace);
        let candidates = key.as_deref().map(Candidates::Key).or(self.node().map(Candidates::Node));
        cache.page_of(candidates.unwrap_or(Candidates::All), namespace, start, limit, counted, |entry| {
            self.may_match(entry)
        })
    }

    /// An index value that all selected objects in the namespace (all if empty) share in their stored form, if there is
    /// one.
    pub(crate) fn watch_filter(&self, namespace: &str) -> Option<(WatchIndex, String)> {
        if let Some(key) = self.key(namespace) {
            return Some((WatchIndex::Key, key));
        }
        if let Some(name) = self.name() {
            return Some((WatchIndex::Name, name.to_owned()));
        }
        if !namespace.is_empty() {
            return Some((WatchIndex::Namespace, namespace.to_owned()));
        }
        let mut equal =
            self.fields.requirements().iter().filter(|requirement| !requirement.negated && !self.needs_conversion);
        equal.find_map(|requirement| {
            Some((WatchIndex::Field(self.projector.position(&requirement.field)?), requirement.value.clone()))
        })
    }

    /// Whether objects must be converted before matching, because the stored version may lack the fields.
    pub(crate) fn needs_conversion(&self) -> bool {
        self.needs_conversion
    }

    /// Whether an object matches, or may match after conversion.
    pub(crate) fn may_match(&self, entry: &CacheEntry) -> bool {
        if !self.needs_conversion {
            return self.matches(entry);
        }
        self.name().is_none_or(|name| name == entry.name()) && entry.has_labels(&self.labels)
    }

    /// Whether an object is selected.
    pub(crate) fn matches(&self, entry: &CacheEntry) -> bool {
        if self.name.as_deref().is_some_and(|name| name != entry.name()) {
            return false;
        }
        let fields = self.fields.is_everything()
            || self.fields.matches_by(|label| match label {
                "metadata.name" => Some(entry.name()),
                "metadata.namespace" => Some(entry.namespace()),
                other => {
                    let position = self.projector.position(other)?;
                    entry.projection.fields.get(position)
                }
            });
        fields && entry.has_labels(&self.labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_filter_uses_node_name_or_namespace() {
        let selection = |fields: &str| Selection {
            labels: Selector::parse("").unwrap(),
            fields: FieldSelector::parse(fields).unwrap(),
            projector: Projector::for_built_in("pods"),
            name: None,
            needs_conversion: false,
            is_namespaced: true,
        };
        let position = Projector::for_built_in("pods").position("spec.nodeName").unwrap();
        let common = |fields, namespace| selection(fields).watch_filter(namespace);
        assert_eq!(
            common("status.phase!=Failed,spec.nodeName=a", ""),
            Some((WatchIndex::Field(position), "a".to_owned()))
        );
        assert_eq!(common("spec.nodeName=a", "n"), Some((WatchIndex::Namespace, "n".to_owned())));
        assert_eq!(common("metadata.name=x", "n"), Some((WatchIndex::Key, "n/x".to_owned())));
        assert_eq!(common("metadata.name=x", ""), Some((WatchIndex::Name, "x".to_owned())));
        assert_eq!(common("spec.nodeName!=a", ""), None);
    }

    #[test]
    fn name_selectors_need_no_conversion() {
        let needs = |text: &str| needs_content(&FieldSelector::parse(text).unwrap());
        assert!(!needs("") && !needs("metadata.name!=a,metadata.namespace=b"));
        assert!(needs("metadata.name!=a,spec.size=3"));
    }
}
