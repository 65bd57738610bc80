//! A request as admission policies and webhooks see it: its metadata, and its objects in the API version that their
//! rules match.

use std::{borrow::Cow, sync::Arc, time::Duration};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use objects::{
    protobuf::JsonShape,
    selector::Selector,
    status::{Qualified, Status, quote},
    strategy::deletion::{DeleteOptions, Propagation},
};
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    AdmissionContext, AdmissionOperation, OperationOptions,
    rules::{MatchCriteria, Rule, RuleAttributes},
};
use crate::{
    access::{
        audit::request_context::AuditTrail,
        authn::{User, user::MASTERS},
    },
    admission::Api,
    persistence::registry::Resource,
    state::{conversion, request_scope::RequestScope, store},
    support::{
        encoded::{meta_str, metadata_mut},
        keys,
    },
};

pub(super) const CREATE: &str = "CREATE";
const UPDATE: &str = "UPDATE";
const DELETE: &str = "DELETE";
pub(super) const CONNECT: &str = "CONNECT";

/// What kind of object the request carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ObjectForm {
    /// The resource itself, even if a subresource is written.
    Whole,
    /// A Scale, which has already been applied to the object.
    Scale,
    /// A separate body, such as an Eviction.
    Own,
}

/// A request under admission.
pub(super) struct AdmissionRequest<'r> {
    pub(super) api: &'r Api,
    pub(super) user: &'r User,
    pub(super) scope: &'r RequestScope<'r>,
    pub(super) operation: &'static str,
    pub(super) form: ObjectForm,
    pub(super) dry_run: bool,
    pub(super) options: Value,
    /// The stored object, for updates and deletes.
    pub(super) old: Option<&'r Value>,
    pub(super) trail: Option<&'r AuditTrail>,
}

/// A request, converted to the API version that a policy or webhook matched.
pub(super) struct VersionedRequest {
    pub(super) row: Arc<Resource>,
    pub(super) head: RequestMetadata,
    pub(super) object: Option<Value>,
    pub(super) old: Option<Value>,
}

/// Group, version and kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct GroupVersionKind {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) kind: String,
}

/// Group, version and plural.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct GroupVersionResource {
    pub(super) group: String,
    pub(super) version: String,
    pub(super) resource: String,
}

/// The request's metadata, without its objects.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RequestMetadata {
    pub(super) kind: GroupVersionKind,
    pub(super) resource: GroupVersionResource,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(super) sub_resource: String,
    pub(super) request_kind: GroupVersionKind,
    pub(super) request_resource: GroupVersionResource,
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

/// The `userInfo` of an AdmissionReview.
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

impl<'r> AdmissionRequest<'r> {
    /// Builds the request from an admission context.
    pub(super) fn from_context(review: &AdmissionContext<'r>) -> AdmissionRequest<'r> {
        let operation = match review.operation {
            AdmissionOperation::Create => CREATE,
            AdmissionOperation::Update => UPDATE,
            AdmissionOperation::Delete => DELETE,
        };
        AdmissionRequest {
            api: review.api,
            user: review.user,
            scope: review.scope,
            operation,
            form: if review.scope.subresource == "scale" { ObjectForm::Scale } else { ObjectForm::Whole },
            dry_run: review.options.is_dry_run(),
            options: options(review.options, operation),
            old: review.old,
            trail: review.trail,
        }
    }

    /// Whether this is the server's own write. Policies and webhooks skip these, or they could prevent the server from
    /// starting and from reporting the cause.
    pub(super) fn is_loopback(&self) -> bool {
        self.user.name == "system:apiserver" && self.user.in_group(MASTERS)
    }

    /// The time until the request's deadline, if known.
    pub(super) fn time_left(&self) -> Option<Duration> {
        self.trail.and_then(AuditTrail::time_left)
    }

    /// Adds an audit annotation.
    pub(super) fn annotate(&self, key: String, text: impl FnOnce() -> String) {
        if let Some(trail) = self.trail {
            trail.annotate(Cow::Owned(key), text);
        }
    }

    fn is_for_namespaces(&self) -> bool {
        self.scope.resource.is("", "namespaces")
    }

    pub(super) fn name<'n>(&'n self, object: Option<&'n Value>) -> &'n str {
        match self.scope.name {
            "" => object.map_or("", |object| meta_str(object, "name")),
            name => name,
        }
    }

    /// The object's namespace; for a Namespace, its own name.
    pub(super) fn namespace<'n>(&'n self, object: Option<&'n Value>) -> &'n str {
        if self.is_for_namespaces() { self.name(object) } else { self.scope.namespace }
    }

    /// The version of the resource that the rules match, if any.
    fn matching_version(&self, rules: &[Rule], equivalent: bool, object: Option<&Value>) -> Option<Arc<Resource>> {
        let own = &self.scope.resource;
        let (name, namespace) = (self.name(object), self.namespace(object));
        let matches = |row: &Resource, rules: &[Rule]| {
            let kind = &row.kind;
            let attributes = RuleAttributes {
                operation: self.operation,
                group: &kind.group,
                version: &kind.version,
                resource: &kind.plural,
                subresource: self.scope.subresource,
                namespace,
                name,
            };
            rules.iter().any(|rule| rule.matches(&attributes))
        };
        if matches(own, rules) {
            return Some(own.clone());
        }
        // Resources that are not stored have no other versions.
        if !equivalent || rules.is_empty() || !own.kind.is_stored() {
            return None;
        }
        let table = self.api.registry.load();
        let others = table.versions(own.prefix());
        let fits = |row: &Resource, rule: &[Rule]| row.api_version != own.api_version && matches(row, rule);
        // Rule order takes precedence over version order.
        let mut rules = rules.iter().map(std::slice::from_ref);
        rules.find_map(|rule| others.iter().find(|row| fits(row, rule))).cloned()
    }

    async fn selects_namespace(&self, selector: &Selector, object: Option<&Value>) -> Result<bool, Status> {
        if selector.is_everything() {
            return Ok(true);
        }
        // A new Namespace may have no name yet.
        if let Some(object) = object.filter(|_| self.is_for_namespaces() && self.scope.subresource.is_empty()) {
            return Ok(selects(selector, object));
        }
        let namespace = self.namespace(object);
        if namespace.is_empty() {
            return Ok(true);
        }
        if let Some(entry) = self.api.watch_cache.kind("namespaces")?.get(namespace) {
            // The labels of an undecryptable Namespace are unknown, so assume that it matches.
            return Ok(entry.undecryptable || entry.has_labels(selector));
        }
        Ok(selects(selector, &self.read_namespace(namespace).await?))
    }

    /// Reads from the store a Namespace that is too new for the cache.
    pub(super) async fn read_namespace(&self, name: &str) -> Result<Value, Status> {
        let stored = store::read(self.api, &keys::object("namespaces", "", name)).await?;
        let stored = stored.ok_or_else(|| Status::not_found(Qualified::new("", "namespaces"), name))?;
        serde_json::from_slice(&stored.value).map_err(Status::internal)
    }

    fn selects_object(&self, selector: &Selector, object: Option<&Value>) -> bool {
        let selected = |object: &Value| match self.form {
            // A Scale has no labels, even if its object does.
            ObjectForm::Scale => selector.matches_by(|_| None),
            // Connect options have no metadata to select on.
            ObjectForm::Own if self.operation == CONNECT => false,
            _ => object.is_object() && selects(selector, object),
        };
        selector.is_everything() || [object, self.old].into_iter().flatten().any(selected)
    }

    /// The request in the version that the criteria match; `None` if they do not match.
    pub(super) async fn versioned_for(
        &self,
        criteria: &MatchCriteria,
        object: Option<&Value>,
    ) -> Result<Option<VersionedRequest>, Status> {
        let Some(row) = self.matched(criteria, object).await? else { return Ok(None) };
        let head = self.head(&row, object);
        Ok(Some(VersionedRequest {
            head,
            object: self.convert_to(&row, object).await?,
            old: self.convert_to(&row, self.old).await?,
            row,
        }))
    }

    /// The version of the resource that the criteria match, if any.
    pub(super) async fn matched(
        &self,
        criteria: &MatchCriteria,
        object: Option<&Value>,
    ) -> Result<Option<Arc<Resource>>, Status> {
        let Some(row) = self.matching_version(&criteria.rules, criteria.equivalent, object) else { return Ok(None) };
        if self.matching_version(&criteria.excluded, criteria.equivalent, object).is_some() {
            return Ok(None);
        }
        let is_selected = self.selects_object(&criteria.objects, object)
            && self.selects_namespace(&criteria.namespaces, object).await?;
        Ok(Some(row).filter(|_| is_selected))
    }

    fn head(&self, row: &Resource, object: Option<&Value>) -> RequestMetadata {
        let part = self.scope.subresource.to_owned();
        let own = &self.scope.resource;
        RequestMetadata {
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
    pub(super) fn kind_of(&self, row: &Resource) -> GroupVersionKind {
        let kind = &row.kind;
        match kind.subresource(self.scope.subresource).filter(|_| self.form != ObjectForm::Whole) {
            Some(part) => GroupVersionKind {
                group: part.group.to_string(),
                version: part.version.to_string(),
                kind: part.kind.to_string(),
            },
            None => GroupVersionKind {
                group: kind.group.to_string(),
                version: kind.version.to_string(),
                kind: kind.kind.to_string(),
            },
        }
    }

    /// Converts an object of the request to another version of its resource, and to upstream's JSON shape.
    async fn convert_to(&self, row: &Resource, object: Option<&Value>) -> Result<Option<Value>, Status> {
        let Some(object) = object else { return Ok(None) };
        let own = &self.scope.resource;
        Ok(match self.form {
            ObjectForm::Own => Some(object.clone()),
            ObjectForm::Scale => own.strategy.scale(object).map(|scale| scale.to_object(object)),
            ObjectForm::Whole => {
                let mut shown = conversion::to_other_version(self.api, own, row, object.clone()).await?;
                if let Some(shape) = row.json_shape {
                    shape.apply(&mut shown);
                }
                Some(shown)
            }
        })
    }

    /// Converts a mutated object back and applies it to the request's object.
    pub(super) async fn apply_mutated(
        &self,
        matched: &Resource,
        shown: Value,
        object: &mut Value,
    ) -> Result<(), Status> {
        let own = &self.scope.resource;
        match self.form {
            ObjectForm::Own => *object = shown,
            ObjectForm::Scale => {
                let replicas = shown.pointer("/spec/replicas").and_then(Value::as_i64).unwrap_or(0);
                let replicas = i32::try_from(replicas).ok().filter(|replicas| *replicas >= 0);
                let replicas =
                    replicas.ok_or_else(|| Status::internal("admission set an invalid number of replicas"))?;
                own.strategy.set_scale(object, replicas);
            }
            ObjectForm::Whole => {
                let mut mutated = conversion::from_other_version(self.api, matched, own, shown).await?;
                if let Some(shape) = JsonShape::of_object(object) {
                    shape.keep_zero_values(&mut mutated, object);
                }
                *object = own.strategy.decode(mutated)?;
            }
        }
        Ok(())
    }

    /// Checks that a mutation left the kind, name and namespace unchanged.
    ///
    /// # Errors
    /// The field that changed.
    pub(super) fn check_identity(&self, shown: &Value, patched: &Value) -> Result<(), &'static str> {
        let differs = |name: &str| meta_str(shown, name) != meta_str(patched, name);
        if !patched.is_object() || shown["kind"] != patched["kind"] || shown["apiVersion"] != patched["apiVersion"] {
            return Err("the kind of the object");
        }
        // A new object may be renamed, unless the request was authorized by name.
        if !self.scope.name.is_empty() && differs("name") {
            return Err("metadata.name");
        }
        let namespace = meta_str(patched, "namespace");
        if !namespace.is_empty() && namespace != self.scope.namespace {
            return Err("metadata.namespace");
        }
        Ok(())
    }
}

fn resource_of(row: &Resource) -> GroupVersionResource {
    let kind = &row.kind;
    GroupVersionResource {
        group: kind.group.to_string(),
        version: kind.version.to_string(),
        resource: kind.plural.to_string(),
    }
}

fn selects(selector: &Selector, object: &Value) -> bool {
    let labels = object.pointer("/metadata/labels");
    selector.matches_by(|label| labels?.get(label)?.as_str())
}

/// Restores `managedFields` if a mutation made them invalid.
pub(super) fn restore_managed_fields(shown: &Value, patched: &mut Value, warnings: &mut Vec<String>) {
    let (before, after) = (shown.pointer("/metadata/managedFields"), patched.pointer("/metadata/managedFields"));
    if before == after || after.is_none() {
        return;
    }
    if let Some(error) = after.and_then(managed_fields_error) {
        warnings.push(format!(
            ".metadata.managedFields was in an invalid state after admission; this could be caused by an outdated \
             mutating admission controller; please fix your requests: {error}"
        ));
        let before = before.cloned().unwrap_or_else(|| json!([]));
        metadata_mut(patched).insert("managedFields".into(), before);
    }
}

/// Upstream's error message if `managedFields` are invalid.
fn managed_fields_error(managers: &Value) -> Option<String> {
    let entries = match objects::decode::decode_ref::<Vec<ManagedFieldsEntry>>(managers) {
        Ok(entries) => entries,
        Err(error) => return Some(error.to_string()),
    };
    entries.iter().enumerate().find_map(|(index, entry)| {
        if !matches!(entry.operation.as_deref(), Some("Apply" | "Update")) {
            return Some("operation must be `Apply` or `Update`".to_owned());
        }
        if entry.api_version.as_deref().unwrap_or_default().is_empty() {
            return Some("apiVersion must not be empty".to_owned());
        }
        match entry.fields_type.as_deref().unwrap_or_default() {
            "FieldsV1" => None,
            "" => Some(format!("missing fieldsType in managed fields entry {index}")),
            other => Some(format!("invalid fieldsType {} in managed fields entry {index}", quote(other))),
        }
    })
}

/// The request's options as a JSON object.
fn options(options: OperationOptions<'_>, operation: &str) -> Value {
    let mut shown = match options {
        OperationOptions::Write(write) => {
            let kind = if operation == CREATE { "CreateOptions" } else { "UpdateOptions" };
            let mut shown = json!({"kind": kind, "apiVersion": "meta.k8s.io/v1"});
            for (name, value) in &write.given {
                shown[*name] = value.as_str().into();
            }
            shown
        }
        OperationOptions::Delete(delete, _) => delete_options(delete),
    };
    if options.is_dry_run() {
        shown["dryRun"] = json!(["All"]);
    }
    shown
}

fn delete_options(delete: &DeleteOptions) -> Value {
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
    use crate::state::request_scope::WriteOptions;

    #[test]
    fn options_match_the_client_request() {
        let shown = |given: Vec<(&'static str, String)>| {
            let write = WriteOptions { field_manager: "curl".to_owned(), given, ..WriteOptions::default() };
            options(OperationOptions::Write(&write), CREATE)
        };
        assert_eq!(shown(Vec::new()), json!({"kind": "CreateOptions", "apiVersion": "meta.k8s.io/v1"}));
        assert_eq!(shown(vec![("fieldValidation", "Strict".to_owned())])["fieldValidation"], "Strict");
    }

    #[test]
    fn restores_managed_fields_broken_by_a_webhook() {
        let entry = json!({"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:data": {}}});
        let shown = json!({"metadata": {"name": "a", "managedFields": [entry]}});
        for (field, value) in
            [("apiVersion", json!("")), ("fieldsType", json!(null)), ("operation", json!("Own")), ("manager", json!(7))]
        {
            let (mut patched, mut warnings) = (shown.clone(), Vec::new());
            patched["metadata"]["managedFields"][0][field] = value;
            restore_managed_fields(&shown, &mut patched, &mut warnings);
            assert_eq!((&patched, warnings.len()), (&shown, 1), "{field}");
        }
        let (mut patched, mut warnings) = (shown.clone(), Vec::new());
        patched["metadata"]["managedFields"][0]["manager"] = "other".into();
        restore_managed_fields(&shown, &mut patched, &mut warnings);
        assert_eq!((&patched["metadata"]["managedFields"][0]["manager"], warnings.len()), (&json!("other"), 0));
    }
}
