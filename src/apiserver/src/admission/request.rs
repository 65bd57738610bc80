//! A request as policies and webhooks see it: its head, and its objects in the version that somebody's rules name.

use std::{borrow::Cow, sync::Arc, time::Duration};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use objects::{
    selector::Selector,
    status::{Qualified, Status, quote},
    strategy::deletion::{DeleteOptions, Propagation},
};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    Operation, Options, Review,
    rules::{Aim, Interest, Rule},
};
use crate::{
    access::{
        audit::trail::Trail,
        authn::{User, user::MASTERS},
    },
    admission::Api,
    plain::{
        encoded::{meta_str, metadata_mut},
        keys,
    },
    state::{conversion, place::Place, store},
    stored::registry::Resource,
};

pub(super) const CREATE: &str = "CREATE";
const UPDATE: &str = "UPDATE";
const DELETE: &str = "DELETE";
pub(super) const CONNECT: &str = "CONNECT";

/// What the objects of a request are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Form {
    /// The resource itself, also where a part of it is written.
    Whole,
    /// Its number of replicas, of which the request has made an object already.
    Scale,
    /// A body of its own, such as an Eviction.
    Own,
}

/// A request under review.
pub(super) struct Request<'r> {
    pub(super) api: &'r Api,
    pub(super) user: &'r User,
    pub(super) place: &'r Place<'r>,
    pub(super) operation: &'static str,
    pub(super) form: Form,
    pub(super) dry_run: bool,
    pub(super) options: Value,
    /// The stored object, for updates and deletes.
    pub(super) old: Option<&'r Value>,
    pub(super) trail: Option<&'r Trail>,
}

/// A request as somebody sees it who is interested in one version of its resource.
pub(super) struct Shown {
    pub(super) row: Arc<Resource>,
    pub(super) head: Head,
    pub(super) object: Option<Value>,
    pub(super) old: Option<Value>,
}

/// Group, version and kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Kind {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) kind: String,
}

/// Group, version and plural.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct ResourceName {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) resource: String,
}

/// What a request is, but for its objects.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Head {
    pub(super) kind: Kind,
    pub(super) resource: ResourceName,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) sub_resource: String,
    pub(super) request_kind: Kind,
    pub(super) request_resource: ResourceName,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) request_sub_resource: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) name: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) namespace: String,
    pub(super) operation: &'static str,
    pub(super) user_info: Value,
    pub(super) dry_run: bool,
    pub(super) options: Value,
}

/// The user as reviews name him.
fn user_info(user: &User) -> Value {
    let mut info = json!({"username": user.name, "groups": user.groups});
    if !user.uid.is_empty() {
        info["uid"] = user.uid.as_str().into();
    }
    if !user.extra.is_empty() {
        info["extra"] = json!(user.extra);
    }
    info
}

impl<'r> Request<'r> {
    /// The request of a review.
    pub(super) fn of_review(review: &Review<'r>) -> Request<'r> {
        let operation = match review.operation {
            Operation::Create => CREATE,
            Operation::Update => UPDATE,
            Operation::Delete => DELETE,
        };
        Request {
            api: review.api,
            user: review.user,
            place: review.place,
            operation,
            form: if review.place.subresource == "scale" { Form::Scale } else { Form::Whole },
            dry_run: review.options.is_dry_run(),
            options: options(review.options, operation),
            old: review.old,
            trail: review.trail,
        }
    }

    /// Whether this server writes by itself: if others had a say in that it could not start, nor show who is to blame.
    pub(super) fn is_own(&self) -> bool {
        self.user.name == "system:apiserver" && self.user.in_group(MASTERS)
    }

    /// How long its client still waits, if it is known.
    pub(super) fn time_left(&self) -> Option<Duration> {
        self.trail.and_then(Trail::time_left)
    }

    /// Adds a fact to the audit log.
    pub(super) fn note(&self, key: String, text: impl FnOnce() -> String) {
        if let Some(trail) = self.trail {
            trail.annotate(Cow::Owned(key), text);
        }
    }

    fn is_of_namespaces(&self) -> bool {
        self.place.resource.is("", "namespaces")
    }

    pub(super) fn name<'n>(&'n self, object: Option<&'n Value>) -> &'n str {
        match self.place.name {
            "" => object.map_or("", |object| meta_str(object, "name")),
            name => name,
        }
    }

    /// A namespace itself is in its own.
    pub(super) fn namespace<'n>(&'n self, object: Option<&'n Value>) -> &'n str {
        if self.is_of_namespaces() { self.name(object) } else { self.place.namespace }
    }

    /// The version of the resource that the rules are about, if they are about this request.
    fn row(&self, rules: &[Rule], equivalent: bool, object: Option<&Value>) -> Option<Arc<Resource>> {
        let own = &self.place.resource;
        let (name, namespace) = (self.name(object), self.namespace(object));
        let matches = |row: &Resource, rules: &[Rule]| {
            let kind = &row.kind;
            let aim = Aim {
                operation: self.operation,
                group: &kind.group,
                version: &kind.version,
                resource: &kind.plural,
                subresource: self.place.subresource,
                namespace,
                name,
            };
            rules.iter().any(|rule| rule.matches(&aim))
        };
        if matches(own, rules) {
            return Some(own.clone());
        }
        // What is not stored has no other versions.
        if !equivalent || rules.is_empty() || !own.kind.is_stored() {
            return None;
        }
        let table = self.api.registry.load();
        let others = table.versions(own.prefix());
        let fits = |row: &Resource, rule: &[Rule]| row.api_version != own.api_version && matches(row, rule);
        // The earlier rule counts more than the order of versions.
        let mut rules = rules.iter().map(std::slice::from_ref);
        rules.find_map(|rule| others.iter().find(|row| fits(row, rule))).cloned()
    }

    async fn selects_namespace(&self, selector: &Selector, object: Option<&Value>) -> Result<bool, Status> {
        if selector.is_everything() {
            return Ok(true);
        }
        // A new one may have no name yet.
        if let Some(object) = object.filter(|_| self.is_of_namespaces() && self.place.subresource.is_empty()) {
            return Ok(selects(selector, object));
        }
        let namespace = self.namespace(object);
        if namespace.is_empty() {
            return Ok(true);
        }
        if let Some(entry) = self.api.hub.kind("namespaces")?.get(namespace) {
            // Of one that cannot be decrypted nobody knows the labels: better asked once too often.
            return Ok(entry.lost || selector.matches(&entry.projection.labels));
        }
        Ok(selects(selector, &self.new_namespace(namespace).await?))
    }

    /// A namespace that the cache does not have, as one made a moment ago: the store knows.
    pub(super) async fn new_namespace(&self, name: &str) -> Result<Value, Status> {
        let stored = store::read(self.api, &keys::object("namespaces", "", name)).await?;
        let stored = stored.ok_or_else(|| Status::not_found(Qualified::new("", "namespaces"), name))?;
        serde_json::from_slice(&stored.value).map_err(Status::internal)
    }

    fn selects_object(&self, selector: &Selector, object: Option<&Value>) -> bool {
        let selected = |object: &Value| match self.form {
            // A Scale has no labels, whatever its object has.
            Form::Scale => selector.matches_by(|_| None),
            // Nor is there metadata to select by in what a connection is to be.
            Form::Own if self.operation == CONNECT => false,
            _ => object.is_object() && selects(selector, object),
        };
        selector.is_everything() || [object, self.old].into_iter().flatten().any(selected)
    }

    /// What somebody with this interest sees of the request; none if it is not for him.
    pub(super) async fn shown_to(&self, interest: &Interest, object: Option<&Value>) -> Result<Option<Shown>, Status> {
        let Some(row) = self.matched(interest, object).await? else { return Ok(None) };
        let head = self.head(&row, object);
        Ok(Some(Shown { head, object: self.show(&row, object).await?, old: self.show(&row, self.old).await?, row }))
    }

    /// The version of the resource in which the request is for somebody with this interest, if it is.
    pub(super) async fn matched(
        &self,
        interest: &Interest,
        object: Option<&Value>,
    ) -> Result<Option<Arc<Resource>>, Status> {
        let Some(row) = self.row(&interest.rules, interest.equivalent, object) else { return Ok(None) };
        if self.row(&interest.excluded, interest.equivalent, object).is_some() {
            return Ok(None);
        }
        let is_selected = self.selects_object(&interest.objects, object)
            && self.selects_namespace(&interest.namespaces, object).await?;
        Ok(Some(row).filter(|_| is_selected))
    }

    fn head(&self, row: &Resource, object: Option<&Value>) -> Head {
        let part = self.place.subresource.to_owned();
        let own = &self.place.resource;
        Head {
            kind: self.kind_of(row),
            resource: resource_of(row),
            sub_resource: part.clone(),
            request_kind: self.kind_of(own),
            request_resource: resource_of(own),
            request_sub_resource: part,
            name: self.name(object).to_owned(),
            namespace: self.namespace(object).to_owned(),
            operation: self.operation,
            user_info: user_info(self.user),
            dry_run: self.dry_run,
            options: self.options.clone(),
        }
    }

    /// The kind of the request's object.
    pub(super) fn kind_of(&self, row: &Resource) -> Kind {
        let kind = &row.kind;
        match kind.subresource(self.place.subresource).filter(|_| self.form != Form::Whole) {
            Some(part) => {
                Kind { group: part.group.to_string(), version: part.version.to_string(), kind: part.kind.to_string() }
            }
            None => {
                Kind { group: kind.group.to_string(), version: kind.version.to_string(), kind: kind.kind.to_string() }
            }
        }
    }

    /// An object of the request in another version of its resource.
    async fn show(&self, row: &Resource, object: Option<&Value>) -> Result<Option<Value>, Status> {
        let Some(object) = object else { return Ok(None) };
        let own = &self.place.resource;
        Ok(match self.form {
            Form::Own => Some(object.clone()),
            Form::Scale => own.strategy.scale(object).map(|scale| scale.to_object(object)),
            Form::Whole => Some(conversion::between(self.api, own, row, object.clone()).await?),
        })
    }

    /// What somebody has made of the object that he was shown becomes the request's.
    pub(super) async fn take_back(&self, asked: &Resource, shown: Value, object: &mut Value) -> Result<(), Status> {
        let own = &self.place.resource;
        match self.form {
            Form::Own => *object = shown,
            Form::Scale => {
                let replicas = shown.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(0);
                let replicas = i32::try_from(replicas).ok().filter(|replicas| *replicas >= 0);
                let replicas = replicas.ok_or_else(|| Status::internal("admission asks for no number of replicas"))?;
                own.strategy.set_scale(object, replicas);
            }
            Form::Whole => *object = own.strategy.decode(conversion::back(self.api, asked, own, shown).await?)?,
        }
        Ok(())
    }

    /// What nobody may change.
    ///
    /// # Errors
    /// What it has changed.
    pub(super) fn check_identity(&self, shown: &Value, patched: &Value) -> Result<(), &'static str> {
        let differs = |name: &str| meta_str(shown, name) != meta_str(patched, name);
        if !patched.is_object() || shown["kind"] != patched["kind"] || shown["apiVersion"] != patched["apiVersion"] {
            return Err("the kind of the object");
        }
        // A new object may get another name, but not one that was authorized by its name.
        if !self.place.name.is_empty() && differs("name") {
            return Err("metadata.name");
        }
        let namespace = meta_str(patched, "namespace");
        if !namespace.is_empty() && namespace != self.place.namespace {
            return Err("metadata.namespace");
        }
        Ok(())
    }
}

fn resource_of(row: &Resource) -> ResourceName {
    let kind = &row.kind;
    ResourceName { group: kind.group.to_string(), version: kind.version.to_string(), resource: kind.plural.to_string() }
}

fn selects(selector: &Selector, object: &Value) -> bool {
    let labels = object.pointer("/metadata/labels");
    selector.matches_by(|label| labels?.get(label)?.as_str())
}

/// Who manages which field is no matter of webhooks: what one of them has broken is as it was.
pub(super) fn keep_managers(shown: &Value, patched: &mut Value, warnings: &mut Vec<String>) {
    let (before, after) = (shown.pointer("/metadata/managedFields"), patched.pointer("/metadata/managedFields"));
    if before == after || after.is_none() {
        return;
    }
    if let Some(error) = after.and_then(unreadable) {
        warnings.push(format!(
            ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated \
             mutating admission controller; please fix your requests: {error}"
        ));
        let before = before.cloned().unwrap_or_else(|| json!([]));
        metadata_mut(patched).insert("managedFields".into(), before);
    }
}

/// Why nobody could tell from a list of managers who manages what, in upstream's words.
fn unreadable(managers: &Value) -> Option<String> {
    let entries = match objects::decode::decode_ref::<Vec<ManagedFieldsEntry>>(managers) {
        Ok(entries) => entries,
        Err(error) => return Some(error.to_string()),
    };
    entries.iter().enumerate().find_map(|(place, entry)| {
        if !matches!(entry.operation.as_deref(), Some("Apply" | "Update")) {
            return Some("operation must be `Apply` or `Update`".to_owned());
        }
        if entry.api_version.as_deref().unwrap_or_default().is_empty() {
            return Some("apiVersion must not be empty".to_owned());
        }
        match entry.fields_type.as_deref().unwrap_or_default() {
            "FieldsV1" => None,
            "" => Some(format!("missing fieldsType in managed fields entry {place}")),
            other => Some(format!("invalid fieldsType {} in managed fields entry {place}", quote(other))),
        }
    })
}

/// The options of a request, as an object of their own.
fn options(options: Options<'_>, operation: &str) -> Value {
    let mut shown = match options {
        Options::Write(write) => {
            let kind = if operation == CREATE { "CreateOptions" } else { "UpdateOptions" };
            let mut shown = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
            for (name, value) in &write.given {
                shown[*name] = value.as_str().into();
            }
            shown
        }
        Options::Delete(delete, _) => of_delete(delete),
    };
    if options.is_dry_run() {
        shown["dryRun"] = json!(["All"]);
    }
    shown
}

fn of_delete(delete: &DeleteOptions) -> Value {
    let mut shown = json!({"kind": "DeleteOptions", "apiVersion": "meta.k8s.io/v1"});
    if let Some(seconds) = delete.grace_period_seconds {
        shown["gracePeriodSeconds"] = seconds.into();
    }
    if let Some(uid) = &delete.uid {
        shown["preconditions"]["uid"] = uid.as_str().into();
    }
    if let Some(version) = &delete.resource_version {
        shown["preconditions"]["resourceVersion"] = version.as_str().into();
    }
    let propagation = delete.propagation.map(|propagation| match propagation {
        Propagation::Orphan => "Orphan",
        Propagation::Background | Propagation::Unwatched => "Background",
        Propagation::Foreground => "Foreground",
    });
    if let Some(propagation) = propagation {
        shown["propagationPolicy"] = propagation.into();
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::place::WriteOptions;

    #[test]
    fn options_are_those_that_the_client_gave() {
        let shown = |given: Vec<(&'static str, String)>| {
            let write = WriteOptions { field_manager: "curl".to_owned(), given, ..WriteOptions::default() };
            options(Options::Write(&write), CREATE)
        };
        assert_eq!(shown(Vec::new()), json!({"kind": "CreateOptions", "apiVersion": "meta.k8s.io/v1"}));
        assert_eq!(shown(vec![("fieldValidation", "Strict".to_owned())])["fieldValidation"], "Strict");
    }

    #[test]
    fn who_manages_what_outlasts_a_webhook_that_breaks_it() {
        let entry = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:data": {}}});
        let shown = json!({"metadata": {"name": "a", "managedFields": [entry]}});
        for (field, value) in
            [("apiVersion", json!("")), ("fieldsType", json!(null)), ("operation", json!("Own")), ("manager", json!(7))]
        {
            let (mut patched, mut warnings) = (shown.clone(), Vec::new());
            patched["metadata"]["managedFields"][0][field] = value;
            keep_managers(&shown, &mut patched, &mut warnings);
            assert_eq!((&patched, warnings.len()), (&shown, 1), "{field}");
        }
        let (mut patched, mut warnings) = (shown.clone(), Vec::new());
        patched["metadata"]["managedFields"][0]["manager"] = "other".into();
        keep_managers(&shown, &mut patched, &mut warnings);
        assert_eq!((&patched["metadata"]["managedFields"][0]["manager"], warnings.len()), (&json!("other"), 0));
    }
}
