//! `apply --applyset` (KEP-3659). A parent object records the kinds and namespaces of the applied objects. Any later
//! apply can then find the objects to prune by their label.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::prune::{is_applied, remove};
use crate::cli::dry_run::DryRun;
use crate::commands::cluster::VERSION;
use crate::error::{Result, local_error};
use crate::resource::manifests::{self, Manifest};
use crate::resource::resources::Resource;
use crate::resource::session::{Session, Target};
use crate::transport::api::{APPLY, ApiRequest, JSON, with_query};

/// The labels of the parent and of its members.
const PARENT: &str = "applyset.kubernetes.io/id";
const MEMBER: &str = "applyset.kubernetes.io/part-of";
/// The label of CRDs whose objects may be parents.
const PARENTS: &str = "applyset.kubernetes.io/is-parent-type";
const TOOLING: &str = "applyset.kubernetes.io/tooling";
const KINDS: &str = "applyset.kubernetes.io/contains-group-kinds";
/// The deprecated annotation that older tools write instead.
const DEPRECATED_KINDS: &str = "applyset.kubernetes.io/contains-group-resources";
const NAMESPACES: &str = "applyset.kubernetes.io/additional-namespaces";
const TOOL: &str = "kubectl";
const MANAGER: &str = "kubectl-applyset";

/// The kinds and namespaces of the members.
#[derive(Clone, Debug, Default)]
struct MemberScope {
    kinds: BTreeMap<String, Resource>,
    namespaces: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct ApplySet {
    parent: Target,
    id: String,
    previous: MemberScope,
    current: MemberScope,
}

impl ApplySet {
    /// Records the old and new scope before applying, so that the next run finds the objects of a partly failed apply.
    pub(super) async fn begin(session: &Session, manifests: &mut [Manifest]) -> Result<Option<Self>> {
        let Some(named) = session.args.non_empty("applyset") else { return Ok(None) };
        let parent = parent(session, named).await?;
        let id = id(&parent);
        let previous = previous_scope(session, &parent, &id).await?;
        let mut current = MemberScope::default();
        for manifest in manifests {
            join(&mut manifest.object, &id)?;
            // An unresolvable manifest fails when it is applied, and then nothing is pruned.
            if let Ok(target) = manifest.target(session).await {
                current.namespaces.extend(Some(target.namespace).filter(|namespace| !namespace.is_empty()));
                current.kinds.insert(group_kind(&target.resource), target.resource);
            }
        }
        let set = Self { parent, id, previous, current };
        set.save(session, true).await?;
        Ok(Some(set))
    }

    /// Deletes members that are not in `applied`, and drops the previous scope from the parent.
    pub(super) async fn prune(&self, session: &Session, applied: &[(Target, Value)]) -> Result<()> {
        let selector = format!("{MEMBER}={}", self.id);
        let mut left = Vec::new();
        for resource in self.previous.kinds.values() {
            let everywhere = BTreeSet::from([String::new()]);
            for namespace in if resource.namespaced { &self.previous.namespaces } else { &everywhere } {
                let path = with_query(&resource.path(Some(namespace)), &[("labelSelector", &selector)]);
                for object in session.list(&path, JSON).await? {
                    let name = object["metadata"]["name"].as_str().unwrap_or_default().to_owned();
                    let target = Target { resource: resource.clone(), namespace: namespace.clone(), name };
                    if !is_applied(&target, &object, applied) {
                        left.push(target);
                    }
                }
            }
        }
        remove(session, &left).await?;
        self.save(session, false).await
    }

    /// With `whole`, the previous scope is included.
    async fn save(&self, session: &Session, whole: bool) -> Result<()> {
        if DryRun::from_args(&session.args)? == DryRun::Client {
            return Ok(());
        }
        let object = self.object(whole);
        let sent = match self.send(session, &object, "false").await {
            // No other field manager should own these fields.
            Err(error) if error.has_code(409) => self.send(session, &object, "true").await,
            sent => sent,
        };
        sent.map(drop).map_err(|error| error.context("failed to update ApplySet"))
    }

    async fn send(&self, session: &Session, object: &Value, force: &str) -> Result<Value> {
        let query = [
            ("fieldManager", MANAGER),
            ("force", force),
            ("fieldValidation", manifests::validation(&session.args)),
            ("dryRun", DryRun::from_args(&session.args)?.query()),
        ];
        session.api.json(ApiRequest::patch(with_query(&self.parent.path(), &query), APPLY, object)).await
    }

    fn object(&self, whole: bool) -> Value {
        let extents = [&self.current, &self.previous];
        let extents = &extents[..if whole { 2 } else { 1 }];
        let kinds: BTreeSet<&str> = extents.iter().flat_map(|extent| extent.kinds.keys()).map(String::as_str).collect();
        let mut namespaces: BTreeSet<&str> =
            extents.iter().flat_map(|extent| &extent.namespaces).map(String::as_str).collect();
        let Target { resource, namespace, name } = &self.parent;
        namespaces.remove(namespace.as_str());
        let listed = |words: BTreeSet<&str>| words.into_iter().collect::<Vec<_>>().join(",");
        let annotations =
            json!({TOOLING: format!("{TOOL}/{VERSION}"), KINDS: listed(kinds), NAMESPACES: listed(namespaces)});
        let mut meta = json!({"name": name, "labels": {PARENT: self.id}, "annotations": annotations});
        if !namespace.is_empty() {
            meta["namespace"] = namespace.as_str().into();
        }
        json!({"apiVersion": resource.api_version(), "kind": resource.kind, "metadata": meta})
    }
}

/// `ConfigMap`, `Deployment.apps`
fn group_kind(resource: &Resource) -> String {
    let Resource { group, kind, .. } = resource;
    if group.is_empty() { kind.clone() } else { format!("{kind}.{group}") }
}

fn id(parent: &Target) -> String {
    let Target { resource, namespace, name } = parent;
    let named = format!("{name}.{namespace}.{}.{}", resource.kind, resource.group);
    format!("applyset-{}-v1", URL_SAFE_NO_PAD.encode(Sha256::digest(named)))
}

/// Whether the parent is a Secret or ConfigMap, which is created if it is missing.
fn is_builtin_parent(resource: &Resource) -> bool {
    resource.group.is_empty() && ["secrets", "configmaps"].contains(&resource.plural.as_str())
}

/// Resolves `[TYPE/]NAME`. The namespace must be explicit, because the context's namespace may change between runs.
async fn parent(session: &Session, named: &str) -> Result<Target> {
    let (kind, name) = named.split_once('/').unwrap_or(("secrets", named));
    if name.is_empty() {
        return Err(local_error(format!("invalid parent reference \"{named}\": name cannot be blank")));
    }
    let resource = session.resource(kind).await?;
    if resource.namespaced && session.args.non_empty("namespace").is_none() {
        return Err(local_error("namespace is required to use namespace-scoped ApplySet"));
    }
    if !is_builtin_parent(&resource) {
        let definition = session.target(session.built_in_resource("customresourcedefinitions")?, &resource.full_name());
        let definition = session.api.optional(&definition.path()).await?.unwrap_or_default();
        if definition["metadata"]["labels"][PARENTS].is_null() {
            return Err(local_error(format!(
                "resource \"{}\" is not permitted as an ApplySet parent",
                resource.full_name()
            )));
        }
    }
    Ok(session.target(resource, name))
}

/// Reads the scope of the previous apply from the parent.
async fn previous_scope(session: &Session, parent: &Target, id: &str) -> Result<MemberScope> {
    let Some(object) = session.api.optional(&parent.path()).await? else {
        if is_builtin_parent(&parent.resource) {
            return Ok(MemberScope::default());
        }
        return Err(local_error("custom resource ApplySet parents cannot be created automatically"));
    };
    let wrong = |why: String| local_error(format!("ApplySet parent object \"{}\" {why}", parent.display_name()));
    let (kinds, namespaces) = parse_parent(&object, id).map_err(wrong)?;
    let mut extent = MemberScope::default();
    for word in kinds {
        let resource = session.resource(word).await?;
        // Require an exact match, not an abbreviation, because objects of this kind are deleted.
        if word != group_kind(&resource) && word != resource.full_name() {
            return Err(wrong(format!("lists the resource type \"{word}\", which the server doesn't have")));
        }
        extent.kinds.insert(group_kind(&resource), resource);
    }
    extent.namespaces.extend(namespaces.into_iter().chain([parent.namespace.as_str()]).map(str::to_owned));
    extent.namespaces.remove("");
    Ok(extent)
}

/// Validates the parent and returns the kinds and namespaces that it lists.
fn parse_parent<'p>(parent: &'p Value, id: &str) -> Result<(Vec<&'p str>, Vec<&'p str>), String> {
    let (labels, annotations) = (&parent["metadata"]["labels"], &parent["metadata"]["annotations"]);
    let Some(tooling) = annotations[TOOLING].as_str() else {
        return Err(format!("already exists and is missing required annotation \"{TOOLING}\""));
    };
    let tool = tooling.rsplit_once('/').map_or(tooling, |(tool, _)| tool);
    if tool != TOOL {
        return Err(format!("already exists and is managed by tooling \"{tool}\" instead of \"{TOOL}\""));
    }
    match labels[PARENT].as_str() {
        None => return Err(format!("exists and does not have required label {PARENT}")),
        Some(other) if other != id => {
            return Err(format!("exists and has incorrect value for label \"{PARENT}\" (got: {other}, want: {id})"));
        }
        Some(_) => {}
    }
    let kinds = annotations[KINDS].as_str().or_else(|| annotations[DEPRECATED_KINDS].as_str());
    let kinds = kinds.ok_or_else(|| format!("has no annotation \"{KINDS}\", which kubectl requires"))?;
    let listed = |text: &'p str| text.split(',').filter(|word| !word.is_empty()).collect::<Vec<_>>();
    Ok((listed(kinds), listed(annotations[NAMESPACES].as_str().unwrap_or_default())))
}

/// Adds the membership label to an object.
fn join(object: &mut Value, id: &str) -> Result<()> {
    let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return Ok(()) };
    let labels = meta.entry("labels").or_insert(Value::Null);
    if labels.is_null() {
        *labels = json!({});
    }
    match labels.as_object_mut().and_then(|labels| labels.insert(MEMBER.to_owned(), id.into())) {
        Some(_) => Err(local_error(format!("ApplySet label \"{MEMBER}\" already set in input data"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::resources::{built_in, find};

    fn set() -> ApplySet {
        let resource = |name: &str| find(&built_in(), name).unwrap().clone();
        let extent = |kind: &str, namespace: &str| {
            let resource = resource(kind);
            let kinds = BTreeMap::from([(group_kind(&resource), resource)]);
            MemberScope { kinds, namespaces: BTreeSet::from([namespace.to_owned(), "test".to_owned()]) }
        };
        let parent = Target { resource: resource("secrets"), namespace: "test".into(), name: "my-set".into() };
        ApplySet { id: id(&parent), parent, previous: extent("deploy", "old"), current: extent("cm", "new") }
    }

    #[test]
    fn applyset_id_matches_upstream() {
        assert_eq!(set().id, "applyset-0eFHV8ySqp7XoShsGvyWFQD3s96yqwHmzc4e0HR1dsY-v1");
    }

    #[test]
    fn parent_lists_previous_scope_until_pruned() {
        let (set, annotations) = (set(), |object: &Value, name: &str| object["metadata"]["annotations"][name].clone());
        let (whole, last) = (set.object(true), set.object(false));
        assert_eq!(
            (annotations(&whole, KINDS), annotations(&whole, NAMESPACES)),
            (json!("ConfigMap,Deployment.apps"), json!("new,old"))
        );
        assert_eq!((annotations(&last, KINDS), annotations(&last, NAMESPACES)), (json!("ConfigMap"), json!("new")));
        assert_eq!(parse_parent(&whole, &set.id).unwrap(), (vec!["ConfigMap", "Deployment.apps"], vec!["new", "old"]));
    }

    #[test]
    fn rejects_parent_managed_by_other_tooling() {
        let set = set();
        let changed = |part: &str, name: &str, value: Value| {
            let mut object = set.object(true);
            object["metadata"][part][name] = value;
            parse_parent(&object, &set.id).map(drop)
        };
        assert!(changed("annotations", TOOLING, "kubectl/v1".into()).is_ok());
        assert!(changed("annotations", TOOLING, "helm/v3".into()).unwrap_err().contains("managed by tooling \"helm\""));
        assert!(changed("annotations", TOOLING, Value::Null).is_err());
        assert!(changed("labels", PARENT, "other".into()).is_err() && changed("labels", PARENT, Value::Null).is_err());
        assert!(changed("annotations", KINDS, Value::Null).is_err());
    }

    #[test]
    fn object_belongs_to_one_applyset() {
        let mut object = json!({"metadata": {"name": "a", "labels": null}});
        join(&mut object, "x").unwrap();
        assert_eq!(object["metadata"]["labels"], json!({MEMBER: "x"}));
        assert!(join(&mut object, "y").is_err());
    }
}
