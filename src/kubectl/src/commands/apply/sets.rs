//! `apply --applyset`: an object that notes what was applied with it, as KEP 3659 has it. What is in no file any more is found by a label,
//! whatever kind it is of, and whoever applies the next time.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::prune::{is_applied, remove};
use crate::cli::dry::Dry;
use crate::commands::cluster::VERSION;
use crate::error::{Result, told};
use crate::resource::manifests::{self, Manifest};
use crate::resource::resources::Resource;
use crate::resource::session::{Session, Target};
use crate::transport::api::{APPLY, Call, JSON, with_query};

/// The label of the object that notes, the parent, and that of its members.
const PARENT: &str = "applyset.kubernetes.io/id";
const MEMBER: &str = "applyset.kubernetes.io/part-of";
/// The label of definitions whose objects may be parents.
const PARENTS: &str = "applyset.kubernetes.io/is-parent-type";
const TOOLING: &str = "applyset.kubernetes.io/tooling";
const KINDS: &str = "applyset.kubernetes.io/contains-group-kinds";
/// The same as older programs write it.
const FORMER_KINDS: &str = "applyset.kubernetes.io/contains-group-resources";
const NAMESPACES: &str = "applyset.kubernetes.io/additional-namespaces";
const TOOL: &str = "kubectl";
const MANAGER: &str = "kubectl-applyset";

/// Of which kinds members are, and in which namespaces.
#[derive(Clone, Debug, Default)]
struct Extent {
    kinds: BTreeMap<String, Resource>,
    namespaces: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Set {
    parent: Target,
    id: String,
    former: Extent,
    current: Extent,
}

impl Set {
    /// Notes where members are and will be before anything is applied: what fails halfway is found the next time.
    pub(super) async fn begin(session: &Session, manifests: &mut [Manifest]) -> Result<Option<Self>> {
        let Some(named) = session.args.filled("applyset") else { return Ok(None) };
        let parent = parent(session, named).await?;
        let id = id(&parent);
        let former = former(session, &parent, &id).await?;
        let mut current = Extent::default();
        for manifest in manifests {
            join(&mut manifest.object, &id)?;
            // What has no place fails when it is applied, and then nothing goes.
            if let Ok(target) = manifest.target(session).await {
                current.namespaces.extend(Some(target.namespace).filter(|namespace| !namespace.is_empty()));
                current.kinds.insert(group_kind(&target.resource), target.resource);
            }
        }
        let set = Self { parent, id, former, current };
        set.save(session, true).await?;
        Ok(Some(set))
    }

    /// Deletes members that are not among `applied`, and forgets where they were.
    pub(super) async fn prune(&self, session: &Session, applied: &[(Target, Value)]) -> Result<()> {
        let selector = format!("{MEMBER}={}", self.id);
        let mut left = Vec::new();
        for resource in self.former.kinds.values() {
            let everywhere = BTreeSet::from([String::new()]);
            for namespace in if resource.namespaced { &self.former.namespaces } else { &everywhere } {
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

    /// `whole`: with what is there of former files.
    async fn save(&self, session: &Session, whole: bool) -> Result<()> {
        if Dry::of(&session.args)? == Dry::Client {
            return Ok(());
        }
        let object = self.object(whole);
        let sent = match self.send(session, &object, "false").await {
            // These fields are nobody else's.
            Err(error) if error.is(409) => self.send(session, &object, "true").await,
            sent => sent,
        };
        sent.map(drop).map_err(|error| error.during("failed to update ApplySet"))
    }

    async fn send(&self, session: &Session, object: &Value, force: &str) -> Result<Value> {
        let query = [
            ("fieldManager", MANAGER),
            ("force", force),
            ("fieldValidation", manifests::validation(&session.args)),
            ("dryRun", Dry::of(&session.args)?.query()),
        ];
        session.api.json(Call::patch(with_query(&self.parent.path(), &query), APPLY, object)).await
    }

    fn object(&self, whole: bool) -> Value {
        let extents = [&self.current, &self.former];
        let extents = &extents[..if whole { 2 } else { 1 }];
        let kinds: BTreeSet<&str> = extents.iter().flat_map(|extent| extent.kinds.keys()).map(String::as_str).collect();
        let mut namespaces: BTreeSet<&str> =
            extents.iter().flat_map(|extent| &extent.namespaces).map(String::as_str).collect();
        let Target { resource, namespace, name } = &self.parent;
        namespaces.remove(namespace.as_str());
        let listed = |words: BTreeSet<&str>| words.into_iter().collect::<Vec<_>>().join(",");
        let notes = json!({TOOLING: format!("{TOOL}/{VERSION}"), KINDS: listed(kinds), NAMESPACES: listed(namespaces)});
        let mut meta = json!({"name": name, "labels": {PARENT: self.id}, "annotations": notes});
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

/// Kinds of parents that every cluster has, and that are made where they are missing.
fn is_usual(resource: &Resource) -> bool {
    resource.group.is_empty() && ["secrets", "configmaps"].contains(&resource.plural.as_str())
}

/// `[TYPE/]NAME`, in the namespace that the command names: the context's may be another one the next time.
async fn parent(session: &Session, named: &str) -> Result<Target> {
    let (kind, name) = named.split_once('/').unwrap_or(("secrets", named));
    if name.is_empty() {
        return Err(told(format!("invalid parent reference \"{named}\": name cannot be blank")));
    }
    let resource = session.resource(kind).await?;
    if resource.namespaced && session.args.filled("namespace").is_none() {
        return Err(told("namespace is required to use namespace-scoped ApplySet"));
    }
    if !is_usual(&resource) {
        let definition = session.target(session.known("customresourcedefinitions")?, &resource.full_name());
        let definition = session.api.optional(&definition.path()).await?.unwrap_or_default();
        if definition["metadata"]["labels"][PARENTS].is_null() {
            return Err(told(format!("resource \"{}\" is not permitted as an ApplySet parent", resource.full_name())));
        }
    }
    Ok(session.target(resource, name))
}

/// What the parent has noted of the last time.
async fn former(session: &Session, parent: &Target, id: &str) -> Result<Extent> {
    let Some(object) = session.api.optional(&parent.path()).await? else {
        if is_usual(&parent.resource) {
            return Ok(Extent::default());
        }
        return Err(told("custom resource ApplySet parents cannot be created automatically"));
    };
    let wrong = |why: String| told(format!("ApplySet parent object \"{}\" {why}", parent.shown()));
    let (kinds, namespaces) = noted(&object, id).map_err(wrong)?;
    let mut extent = Extent::default();
    for word in kinds {
        let resource = session.resource(word).await?;
        // Names may be begun alone elsewhere; what is deleted here is of this very kind.
        if word != group_kind(&resource) && word != resource.full_name() {
            return Err(wrong(format!("names \"{word}\", which the server doesn't have")));
        }
        extent.kinds.insert(group_kind(&resource), resource);
    }
    extent.namespaces.extend(namespaces.into_iter().chain([parent.namespace.as_str()]).map(str::to_owned));
    extent.namespaces.remove("");
    Ok(extent)
}

/// Kinds and namespaces that a parent names; the error is what is wrong with it.
fn noted<'p>(parent: &'p Value, id: &str) -> Result<(Vec<&'p str>, Vec<&'p str>), String> {
    let (labels, notes) = (&parent["metadata"]["labels"], &parent["metadata"]["annotations"]);
    let Some(tooling) = notes[TOOLING].as_str() else {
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
    let kinds = notes[KINDS].as_str().or_else(|| notes[FORMER_KINDS].as_str());
    let kinds = kinds.ok_or_else(|| format!("has no annotation \"{KINDS}\", which kubectl requires"))?;
    let listed = |text: &'p str| text.split(',').filter(|word| !word.is_empty()).collect::<Vec<_>>();
    Ok((listed(kinds), listed(notes[NAMESPACES].as_str().unwrap_or_default())))
}

/// Makes an object a member.
fn join(object: &mut Value, id: &str) -> Result<()> {
    let Some(meta) = object.get_mut("metadata").and_then(Value::as_object_mut) else { return Ok(()) };
    let labels = meta.entry("labels").or_insert(Value::Null);
    if labels.is_null() {
        *labels = json!({});
    }
    match labels.as_object_mut().and_then(|labels| labels.insert(MEMBER.to_owned(), id.into())) {
        Some(_) => Err(told(format!("ApplySet label \"{MEMBER}\" already set in input data"))),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::resources::{built_in, find};

    fn set() -> Set {
        let resource = |name: &str| find(&built_in(), name).unwrap().clone();
        let extent = |kind: &str, namespace: &str| {
            let resource = resource(kind);
            let kinds = BTreeMap::from([(group_kind(&resource), resource)]);
            Extent { kinds, namespaces: BTreeSet::from([namespace.to_owned(), "test".to_owned()]) }
        };
        let parent = Target { resource: resource("secrets"), namespace: "test".into(), name: "my-set".into() };
        Set { id: id(&parent), parent, former: extent("deploy", "old"), current: extent("cm", "new") }
    }

    #[test]
    fn a_parent_is_known_by_upstreams_name_for_it() {
        assert_eq!(set().id, "applyset-0eFHV8ySqp7XoShsGvyWFQD3s96yqwHmzc4e0HR1dsY-v1");
    }

    #[test]
    fn a_parent_notes_what_is_there_until_it_is_gone() {
        let (set, notes) = (set(), |object: &Value, name: &str| object["metadata"]["annotations"][name].clone());
        let (whole, last) = (set.object(true), set.object(false));
        assert_eq!(
            (notes(&whole, KINDS), notes(&whole, NAMESPACES)),
            (json!("ConfigMap,Deployment.apps"), json!("new,old"))
        );
        assert_eq!((notes(&last, KINDS), notes(&last, NAMESPACES)), (json!("ConfigMap"), json!("new")));
        assert_eq!(noted(&whole, &set.id).unwrap(), (vec!["ConfigMap", "Deployment.apps"], vec!["new", "old"]));
    }

    #[test]
    fn a_parent_of_somebody_else_is_left_alone() {
        let set = set();
        let changed = |part: &str, name: &str, value: Value| {
            let mut object = set.object(true);
            object["metadata"][part][name] = value;
            noted(&object, &set.id).map(drop)
        };
        assert!(changed("annotations", TOOLING, "kubectl/v1".into()).is_ok());
        assert!(changed("annotations", TOOLING, "helm/v3".into()).unwrap_err().contains("managed by tooling \"helm\""));
        assert!(changed("annotations", TOOLING, Value::Null).is_err());
        assert!(changed("labels", PARENT, "other".into()).is_err() && changed("labels", PARENT, Value::Null).is_err());
        assert!(changed("annotations", KINDS, Value::Null).is_err());
    }

    #[test]
    fn an_object_is_a_member_of_one_set() {
        let mut object = json!({"metadata": {"name": "a", "labels": null}});
        join(&mut object, "x").unwrap();
        assert_eq!(object["metadata"]["labels"], json!({MEMBER: "x"}));
        assert!(join(&mut object, "y").is_err());
    }
}
