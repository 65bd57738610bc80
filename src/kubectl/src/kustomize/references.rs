//! Updates references to renamed objects. The referent of an old name is found by kind, namespace, and the name
//! prefixes and suffixes of both objects, so that two copies of a base each refer to their own objects.

use serde_json::Value;

use super::field_spec::scalar_text;
use super::resource::{Resource, ResourceId, text};
use super::transformer_config::NameReference;
use crate::error::{Result, local_error};

/// A snapshot of an object's identity, which stays fixed while references are updated.
struct Candidate {
    id: ResourceId,
    former: Vec<ResourceId>,
    /// The namespace as written in the object.
    namespace: String,
    prefixes: Vec<String>,
    suffixes: Vec<String>,
}

impl Candidate {
    fn from_resource(resource: &Resource) -> Self {
        Self {
            id: resource.id(),
            former: resource.former_ids(),
            namespace: resource.namespace().to_owned(),
            prefixes: resource.prefixes.clone(),
            suffixes: resource.suffixes.clone(),
        }
    }

    fn first(&self) -> &ResourceId {
        self.former.first().unwrap_or(&self.id)
    }
}

/// A lookup: the referring object and the kind that it refers to.
struct ReferenceSearch<'s> {
    all: &'s [Candidate],
    from: &'s Candidate,
    /// The namespaces of the ServiceAccounts in a binding's subjects.
    accounts: &'s [String],
    /// The group and kind of a binding's `roleRef`.
    role: Option<(String, String)>,
    named: &'s NameReference,
}

pub(super) fn update(resources: &mut [Resource], names: &[NameReference]) -> Result<()> {
    let all: Vec<Candidate> = resources.iter().map(Candidate::from_resource).collect();
    for (resource, from) in resources.iter_mut().zip(&all) {
        let accounts = accounts(&resource.object);
        for named in names {
            for place in named.field_specs.iter().filter(|place| place.matches(from.first())) {
                let is_role = place.path.ends_with("roleRef/name");
                let role = if is_role { role(&resource.object) } else { None };
                let search = ReferenceSearch { all: &all, from, accounts: &accounts, role, named };
                let mut set = |value: &mut Value| search.update(value);
                place
                    .change(&mut resource.object, None, &mut set)
                    .map_err(|error| error.context(&format!("updating name reference of {}", from.id)))?;
            }
        }
    }
    Ok(())
}

fn accounts(object: &Value) -> Vec<String> {
    if text(object, "/kind") != "RoleBinding" {
        return Vec::new();
    }
    let subjects = object["subjects"].as_array().map(Vec::as_slice).unwrap_or_default();
    let accounts = subjects.iter().filter(|subject| subject["kind"] == "ServiceAccount");
    accounts.filter_map(|subject| subject["namespace"].as_str().map(str::to_owned)).collect()
}

fn role(object: &Value) -> Option<(String, String)> {
    let of = |field: &str| object["roleRef"][field].as_str().map(str::to_owned);
    Some((of("apiGroup")?, of("kind")?))
}

impl ReferenceSearch<'_> {
    fn update(&self, value: &mut Value) -> Result<()> {
        match value {
            Value::Null => Ok(()),
            Value::Object(_) => self.with_namespace(value),
            Value::Array(items) => items.iter_mut().try_for_each(|item| match item {
                Value::Object(_) => self.with_namespace(item),
                Value::Array(_) => Err(local_error("is expected to be either a string or a map of string")),
                _ => self.name(item),
            }),
            _ => self.name(value),
        }
    }

    fn name(&self, value: &mut Value) -> Result<()> {
        let old = scalar_text(value).unwrap_or_default();
        let found = self.find(&old, self.all.iter().collect(), |one, other| one.id.name == other.id.name)?;
        if let Some(found) = found.filter(|found| found.id.name != old) {
            *value = found.id.name.as_str().into();
        }
        Ok(())
    }

    /// Updates a reference with a name and an optional namespace, setting both to the referent's current values.
    fn with_namespace(&self, value: &mut Value) -> Result<()> {
        let old = value
            .get("name")
            .and_then(scalar_text)
            .ok_or_else(|| local_error("path config error; no 'name' field in node"))?;
        let within: Vec<&Candidate> = match value.get("namespace").and_then(scalar_text) {
            None => self.all.iter().collect(),
            Some(namespace) => {
                let first: Vec<_> =
                    self.all.iter().filter(|candidate| candidate.first().namespace == namespace).collect();
                let now = || self.all.iter().filter(|candidate| candidate.id.namespace == namespace).collect();
                if first.iter().any(|candidate| self.can_refer_to(candidate)) { first } else { now() }
            }
        };
        let is_same =
            |one: &Candidate, other: &Candidate| one.id.name == other.id.name && one.namespace == other.namespace;
        let Some(found) = self.find(&old, within, is_same)? else { return Ok(()) };
        value["name"] = found.id.name.as_str().into();
        if !found.namespace.is_empty() {
            value["namespace"] = found.namespace.as_str().into();
        }
        Ok(())
    }

    /// Whether the referring object can refer to the candidate's namespace.
    fn can_refer_to(&self, candidate: &Candidate) -> bool {
        self.from.id.is_cluster_wide()
            || candidate.id.is_cluster_wide()
            || candidate.id.namespace == self.from.id.namespace
            || self.accounts.contains(&candidate.namespace)
    }

    fn is_referent(&self, candidate: &Candidate, old: &str) -> bool {
        let NameReference { group, version, kind, .. } = self.named;
        let is_role = |(group, kind): &(String, String)| candidate.former.iter().any(|id| id.has_gvk(group, "", kind));
        let is_near = self.from.id.is_cluster_wide()
            || candidate.id.is_cluster_wide()
            || candidate.id.kind == "ServiceAccount"
            || candidate.id.namespace == self.from.id.namespace;
        is_near
            && self.can_refer_to(candidate)
            && candidate.former.iter().any(|id| id.name == old)
            && candidate.former.iter().any(|id| id.has_gvk(group, version, kind))
            && self.role.as_ref().is_none_or(is_role)
    }

    /// Finds the renamed object that an old name refers to. Candidates that `is_same` considers equal count as one.
    fn find<'a>(
        &self,
        old: &str,
        mut found: Vec<&'a Candidate>,
        is_same: impl Fn(&Candidate, &Candidate) -> bool,
    ) -> Result<Option<&'a Candidate>> {
        found.retain(|candidate| self.is_referent(candidate, old));
        if found.len() > 1 {
            let like =
                |one: &[String], other: &[String]| one.is_empty() || other.is_empty() || have_same_suffix(one, other);
            found.retain(|candidate| {
                like(&candidate.prefixes, &self.from.prefixes) && like(&candidate.suffixes, &self.from.suffixes)
            });
        }
        if found.len() > 1 {
            found.retain(|candidate| {
                have_same_suffix(&candidate.prefixes, &self.from.prefixes)
                    && have_same_suffix(&candidate.suffixes, &self.from.suffixes)
            });
        }
        match found.as_slice() {
            [] => Ok(None),
            [first, others @ ..] if others.iter().all(|other| is_same(first, other)) => Ok(Some(*first)),
            several => {
                let ids: Vec<String> = several.iter().map(|candidate| candidate.id.to_string()).collect();
                Err(local_error(format!("found multiple possible referrals: {}", ids.join(", "))))
            }
        }
    }
}

/// Whether the shorter list is a suffix of the longer one.
fn have_same_suffix(one: &[String], other: &[String]) -> bool {
    let (short, long) = if one.len() < other.len() { (one, other) } else { (other, one) };
    if short.is_empty() { long.is_empty() } else { long.ends_with(short) }
}
