//! Label and field selectors of a request, matched against projections.

use objects::{
    selector::{FieldSelector, Selector},
    status::Status,
    strategy::{SelectableField, fields_of},
};

use crate::{
    plain::query::Query,
    stored::{
        cache::{Entry, Projector, calls::By},
        crd::converter,
        registry::Resource,
    },
};

/// Which objects a list, watch or collection delete is about.
pub(crate) struct Selection {
    labels: Selector,
    fields: FieldSelector,
    projector: Projector,
    /// From a watch on one object.
    name: Option<String>,
    is_late: bool,
}

/// The fields that a resource offers: its own, where it is another view of what is stored.
fn offered(resource: &Resource) -> &[SelectableField] {
    if resource.kind.custom { resource.strategy.selectable_fields() } else { fields_of(&resource.kind) }
}

/// Whether more than the metadata is asked for.
fn needs_content(fields: &FieldSelector) -> bool {
    fields.requirements().iter().any(|wanted| !wanted.field.starts_with("metadata."))
}

impl Selection {
    /// Reads and checks the selectors of a request.
    pub(crate) fn of(query: &Query, resource: &Resource) -> Result<Selection, Status> {
        let labels = Selector::parse(query.get("labelSelector").unwrap_or_default())
            .map_err(|error| Status::bad_request(format!("unable to parse requirement: {error}")))?;
        let fields = FieldSelector::parse(query.get("fieldSelector").unwrap_or_default())
            .map_err(|error| Status::bad_request(error.to_string()))?;
        fields.check(offered(resource)).map_err(|error| Status::bad_request(error.to_string()))?;
        // Conversion leaves names alone.
        let is_late = converter::is_needed(resource) && needs_content(&fields);
        Ok(Selection { labels, fields, projector: resource.projector.clone(), name: None, is_late })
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

    /// What all selected objects of a namespace (of all when empty) have in common, as far as that shows in them as they are stored.
    pub(crate) fn common<'s>(&'s self, namespace: &'s str) -> Option<(By, &'s str)> {
        if let Some(name) = self.name() {
            return Some((By::Name, name));
        }
        if !namespace.is_empty() {
            return Some((By::Namespace, namespace));
        }
        let mut equal = self.fields.requirements().iter().filter(|wanted| !wanted.negated && !self.is_late);
        equal.find_map(|wanted| Some((By::Field(self.projector.position(&wanted.field)?), wanted.value.as_str())))
    }

    /// Whether objects must be converted before it can be told which are selected: as they are stored they may lack the fields.
    pub(crate) fn is_late(&self) -> bool {
        self.is_late
    }

    /// Whether an object is selected, or may be once it is converted.
    pub(crate) fn may_match(&self, entry: &Entry) -> bool {
        if !self.is_late {
            return self.matches(entry);
        }
        self.name().is_none_or(|name| name == entry.name()) && self.labels.matches(&entry.projection.labels)
    }

    /// Whether an object is selected.
    pub(crate) fn matches(&self, entry: &Entry) -> bool {
        if self.name.as_deref().is_some_and(|name| name != entry.name()) {
            return false;
        }
        let fields = self.fields.is_everything()
            || self.fields.matches_by(|label| match label {
                "metadata.name" => Some(entry.name()),
                "metadata.namespace" => Some(entry.namespace()),
                other => {
                    let position = self.projector.position(other)?;
                    entry.projection.fields.get(position).map(AsRef::as_ref)
                }
            });
        fields && self.labels.matches(&entry.projection.labels)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_its_own_pods_in_common_and_a_namespace_what_is_in_it() {
        let selection = |fields: &str| Selection {
            labels: Selector::parse("").unwrap(),
            fields: FieldSelector::parse(fields).unwrap(),
            projector: Projector::of_built_in("pods"),
            name: None,
            is_late: false,
        };
        let position = Projector::of_built_in("pods").position("spec.nodeName").unwrap();
        let common = |fields, namespace| selection(fields).common(namespace).map(|(by, value)| (by, value.to_owned()));
        assert_eq!(common("status.phase!=Failed,spec.nodeName=a", ""), Some((By::Field(position), "a".to_owned())));
        assert_eq!(common("spec.nodeName=a", "n"), Some((By::Namespace, "n".to_owned())));
        assert_eq!(common("metadata.name=x", "n"), Some((By::Name, "x".to_owned())));
        assert_eq!(common("spec.nodeName!=a", ""), None);
    }

    #[test]
    fn names_are_known_before_objects_are_converted() {
        let needs = |text: &str| needs_content(&FieldSelector::parse(text).unwrap());
        assert!(!needs("") && !needs("metadata.name!=a,metadata.namespace=b"));
        assert!(needs("metadata.name!=a,spec.size=3"));
    }
}
