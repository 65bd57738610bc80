//! Creates the objects of a migration or a restore through the API. Rejected objects are retried as long as others
//! succeed, because their CRD, namespace or owner may just have been created.

use crate::json_objects::{self, defined_kind, group_kind, qualified_name, text};
use client::backoff::Backoff;
use kube::api::{DynamicObject, GetParams, Patch, PatchParams, PostParams};
use kube::core::{GroupVersionKind, Request};
use kube::discovery::{ApiResource, Scope, pinned_kind};
use kube::{Client, Error};
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

/// Rounds without progress before giving up.
const MAX_IDLE_ROUNDS: u32 = 3;
const BACKOFF_RANGE: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));
/// The field manager of a restored object, until the object gets its saved `managedFields`.
const RESTORE_MANAGER: &str = "rk-backup-restore";

/// How long a controller may take to observe a new object.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(60);
const OBSERVE_INTERVAL: Duration = Duration::from_millis(100);

/// The result of an import.
#[derive(Default)]
pub(crate) struct ImportResult {
    pub(crate) created: usize,
    /// Objects that already existed and were left unchanged.
    pub(crate) existing: usize,
    pub(crate) refused: Vec<(String, String)>,
    /// Services that got another cluster IP or node port, with the reason.
    pub(crate) reallocated: Vec<(String, String)>,
}

pub(crate) struct Importer {
    client: Client,
    kinds: HashMap<(String, String), (ApiResource, Scope)>,
    /// Maps old UIDs to new ones, for owner references.
    uids: HashMap<String, String>,
    restores_namespaces: bool,
    reallocated: Vec<(String, String)>,
}

/// An object to import, with its old UID.
pub(crate) struct ImportItem {
    pub(crate) uid: String,
    pub(crate) object: Value,
    pub(crate) step: Step,
}

/// What the importer does besides creating an object.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    Plain,
    /// The object restricts others. Until it exists, no later object is created, except its owners.
    Barrier,
    /// Until a route that is not public exists, no later route is created.
    Route {
        is_public: bool,
    },
    /// The object is left out if this other object exists.
    Unless(Value),
    /// The object gets this `spec` after its controller has observed the first one.
    ThenSpec(Value),
}

impl ImportItem {
    pub(crate) fn new(uid: String, object: Value) -> Self {
        Self { uid, object, step: Step::Plain }
    }

    fn name(&self) -> String {
        format!("{} {}", text(&self.object, "/kind"), qualified_name(&self.object))
    }
}

impl Importer {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            kinds: HashMap::new(),
            uids: HashMap::new(),
            restores_namespaces: false,
            reallocated: Vec::new(),
        }
    }

    /// An importer for `rk backup restore`. It creates no cluster-scoped objects except Namespaces. If a Service's
    /// cluster IP or node port is unavailable, the Service gets another one.
    pub(crate) fn for_namespaces(client: Client) -> Self {
        Self { restores_namespaces: true, ..Self::new(client) }
    }

    pub(crate) async fn send(mut self, mut parcels: Vec<ImportItem>) -> ImportResult {
        let mut outcome = ImportResult::default();
        let mut backoff = Backoff::new(BACKOFF_RANGE.0, BACKOFF_RANGE.1);
        let (mut idle, mut refused) = (0, Vec::new());
        while !parcels.is_empty() && idle < MAX_IDLE_ROUNDS {
            let before = parcels.len();
            let coming: HashSet<String> = parcels.iter().map(|parcel| parcel.uid.clone()).collect();
            refused.clear();
            let (mut left, mut barriers) = (Vec::new(), Vec::<(String, Vec<String>)>::new());
            let mut missing_route = None::<String>;
            for parcel in parcels {
                // In the last round, stop waiting for owners that failed.
                let waits =
                    |uid: &str| idle + 1 < MAX_IDLE_ROUNDS && coming.contains(uid) && !self.uids.contains_key(uid);
                let route = missing_route.as_deref().filter(|_| matches!(parcel.step, Step::Route { .. }));
                let created = if let Some(barrier) = blocking_barrier(&parcel, &barriers).or(route) {
                    Err(format!("{barrier} must be created first"))
                } else if owners(&parcel.object).any(|uid| uid != parcel.uid && waits(uid)) {
                    Err("its owner was not imported".to_owned())
                } else {
                    self.create(&parcel).await.map_err(|error| error_message(&error))
                };
                match created {
                    Ok(true) => outcome.created += 1,
                    Ok(false) => outcome.existing += 1,
                    Err(why) => {
                        if parcel.step == Step::Barrier {
                            barriers.push((parcel.name(), owners(&parcel.object).map(str::to_owned).collect()));
                        } else if parcel.step == (Step::Route { is_public: false }) {
                            missing_route.get_or_insert_with(|| parcel.name());
                        }
                        refused.push((parcel.name(), why));
                        left.push(parcel);
                    }
                }
            }
            parcels = left;
            idle = if parcels.len() < before { 0 } else { idle + 1 };
            if !parcels.is_empty() && idle > 0 {
                tokio::time::sleep(backoff.next_delay()).await;
            }
        }
        outcome.refused = refused;
        outcome.reallocated = self.reallocated;
        outcome
    }

    /// Validates the objects with server-side dry runs, and removes those that an import would reject. Returns their
    /// names with the reasons. Fails if the cluster is unreachable or denies access.
    pub(crate) async fn remove_rejected(
        mut self,
        objects: &mut Vec<Value>,
        cleaned: fn(Value) -> Value,
    ) -> Result<Vec<(String, String)>, Error> {
        self.client.list_core_api_versions().await?;
        let custom_kinds: HashSet<_> = objects.iter().filter_map(defined_kind).collect();
        let is_denied = |message: &str| message.contains("cannot create resource");
        let (mut rejected, mut accepted) = (Vec::new(), Vec::new());
        for object in objects.iter() {
            let error = match self.dry_run(cleaned(object.clone())).await {
                Ok(()) => None,
                // The CRD has not been imported yet.
                Err(error) if is_not_found(&error) && custom_kinds.contains(&group_kind(object)) => None,
                Err(Error::Api(status)) if status.code == 429 || status.code >= 500 || is_denied(&status.message) => {
                    return Err(Error::Api(status));
                }
                // Admission can depend on objects that have not been imported yet, such as a pod's ServiceAccount.
                Err(Error::Api(status)) if !matches!(status.code, 400 | 401 | 404 | 405 | 413 | 422) => None,
                Err(error @ (Error::Api(_) | Error::Discovery(_))) => Some(error),
                Err(error) => return Err(error),
            };
            accepted.push(error.is_none());
            if let Some(error) = error {
                rejected.push((format!("{} {}", text(object, "/kind"), qualified_name(object)), error_message(&error)));
            }
        }
        let mut accepted = accepted.into_iter();
        objects.retain(|_| accepted.next().unwrap_or(true));
        Ok(rejected)
    }

    async fn dry_run(&mut self, mut object: Value) -> Result<(), Error> {
        if self.get(&object).await.is_ok() {
            return Ok(());
        }
        match self.create_dry_run(&object).await {
            // The namespace has not been imported yet, so validate the object in one that exists.
            Err(Error::Api(status)) if status.code == 404 && !text(&object, "/metadata/namespace").is_empty() => {
                object["metadata"]["namespace"] = "default".into();
                self.create_dry_run(&object).await
            }
            result => result,
        }
    }

    async fn create_dry_run(&mut self, object: &Value) -> Result<(), Error> {
        let path = self.path(object).await?;
        let body = serde_json::to_vec(object).map_err(Error::SerdeError)?;
        let params = PostParams { dry_run: true, ..PostParams::default() };
        let request = Request::new(path).create(&params, body).map_err(Error::BuildRequest)?;
        self.client.request_text(request).await.map(drop)
    }

    /// Returns whether the object was created, or false if it already existed.
    async fn create(&mut self, parcel: &ImportItem) -> Result<bool, Error> {
        if let Step::Unless(other) = &parcel.step {
            match self.get(other).await {
                Err(error) if is_not_found(&error) => {}
                found => return found.map(|_| false),
            }
        }
        let mut object = self.with_new_owners(parcel.object.clone());
        let path = self.path(&object).await?;
        let managers = object["metadata"].as_object_mut().and_then(|metadata| metadata.remove("managedFields"));
        let params = PostParams { field_manager: self.field_manager(), ..PostParams::default() };
        let mut conflicts = Vec::new();
        let response = loop {
            let body = serde_json::to_vec(&object).map_err(Error::SerdeError)?;
            let request = Request::new(path.clone()).create(&params, body);
            match self.client.request_text(request.map_err(Error::BuildRequest)?).await {
                Err(Error::Api(status))
                    if self.restores_namespaces && status.code == 422 && release(&mut object, &status.message) =>
                {
                    conflicts.push((parcel.name(), status.message.clone()));
                }
                response => break response,
            }
        };
        let (made, mut current) = match response {
            Err(Error::Api(status)) if status.reason == "AlreadyExists" => (false, self.get(&object).await?),
            response => (true, serde_json::from_str(&response?).map_err(Error::SerdeError)?),
        };
        if made {
            self.reallocated.append(&mut conflicts);
        } else if let Some(patch) = default_account_patch(&object, &current) {
            current = self.patch(&object, patch).await?;
        }
        if let Step::ThenSpec(spec) = &parcel.step
            && is_restored(&current)
            && current["metadata"]["generation"] == 1
        {
            self.replace_spec(&object, spec).await?;
        }
        self.uids.insert(parcel.uid.clone(), text(&current, "/metadata/uid").to_owned());
        if let Some(patch) = managers.and_then(|managers| field_managers_patch(&current, &managers)) {
            self.patch(&object, patch).await?;
        }
        Ok(made)
    }

    fn field_manager(&self) -> Option<String> {
        self.restores_namespaces.then(|| RESTORE_MANAGER.to_owned())
    }

    async fn get(&mut self, object: &Value) -> Result<Value, Error> {
        let request = Request::new(self.path(object).await?).get(text(object, "/metadata/name"), &GetParams::default());
        self.client.request(request.map_err(Error::BuildRequest)?).await
    }

    async fn patch(&mut self, object: &Value, patch: Value) -> Result<Value, Error> {
        let params = PatchParams { field_manager: self.field_manager(), ..PatchParams::default() };
        let request = Request::new(self.path(object).await?);
        let request = request.patch(text(object, "/metadata/name"), &params, &Patch::Merge(patch));
        self.client.request(request.map_err(Error::BuildRequest)?).await
    }

    /// Waits until the controller has observed the object, and then replaces its `spec`.
    async fn replace_spec(&mut self, object: &Value, spec: &Value) -> Result<(), Error> {
        let deadline = Instant::now() + OBSERVE_TIMEOUT;
        while Instant::now() < deadline {
            let mut current = self.get(object).await?;
            if !current["status"]["observedGeneration"].is_null() {
                current["spec"] = spec.clone();
                let body = serde_json::to_vec(&current).map_err(Error::SerdeError)?;
                let params = PostParams { field_manager: self.field_manager(), ..PostParams::default() };
                let request = Request::new(self.path(object).await?);
                let request = request.replace(text(object, "/metadata/name"), &params, body);
                match self.client.request_text(request.map_err(Error::BuildRequest)?).await {
                    Err(error) if client::retry::is_conflict(&error) => {}
                    replaced => return replaced.map(drop),
                }
            }
            tokio::time::sleep(OBSERVE_INTERVAL).await;
        }
        Err(Error::Service("it has no replicas yet, because its controller did not respond: restore it again".into()))
    }

    /// Rewrites owner references to the new UIDs, and drops those whose owner was not imported.
    fn with_new_owners(&self, mut object: Value) -> Value {
        if let Some(owners) = object.pointer_mut("/metadata/ownerReferences").and_then(Value::as_array_mut) {
            owners.retain_mut(|owner| {
                let new = self.uids.get(text(owner, "/uid")).cloned();
                new.map(|new| owner["uid"] = new.into()).is_some()
            });
        }
        object
    }

    async fn path(&mut self, object: &Value) -> Result<String, Error> {
        let (api_version, kind) = (text(object, "/apiVersion"), text(object, "/kind"));
        let key = (api_version.to_owned(), kind.to_owned());
        let (resource, scope) = match self.kinds.get(&key) {
            Some(known) => known.clone(),
            None => {
                let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
                let (resource, served) =
                    pinned_kind(&self.client, &GroupVersionKind::gvk(group, version, kind)).await?;
                self.kinds.insert(key, (resource.clone(), served.scope.clone()));
                (resource, served.scope)
            }
        };
        let namespace = match scope {
            Scope::Cluster if self.restores_namespaces && (api_version, kind) != ("v1", "Namespace") => {
                return Err(Error::Service(format!("{kind} is not a namespaced kind").into()));
            }
            Scope::Cluster => None,
            Scope::Namespaced => Some(text(object, "/metadata/namespace")),
        };
        Ok(<DynamicObject as kube::Resource>::url_path(&resource, namespace))
    }
}

/// The barrier that `item` must wait for. `missing` has the name and the owners' UIDs of each barrier that does not exist
/// yet. Owning one barrier, such as a tenant's NetworkPolicy, is no way past a barrier without owners, such as a quota.
fn blocking_barrier<'b>(item: &ImportItem, missing: &'b [(String, Vec<String>)]) -> Option<&'b str> {
    let is_owner = missing.iter().any(|(_, owners)| owners.contains(&item.uid));
    let barrier = missing.iter().find(|(_, owners)| !is_owner || owners.is_empty());
    barrier.filter(|_| item.step != Step::Barrier).map(|(name, _)| name.as_str())
}

/// The merge patch that gives an object its saved `managedFields`, which the API server ignores on creation. Without them,
/// the next server-side apply has conflicts. `None` unless this or an interrupted restore has created the object.
fn field_managers_patch(current: &Value, saved: &Value) -> Option<Value> {
    is_restored(current).then(|| json!({"metadata": {"uid": current["metadata"]["uid"], "managedFields": saved}}))
}

/// Whether this or an interrupted restore has written the object, and has not finished it.
fn is_restored(current: &Value) -> bool {
    current["metadata"]["managedFields"].as_array().into_iter().flatten().any(|one| one["manager"] == RESTORE_MANAGER)
}

/// A controller creates the `default` ServiceAccount together with its namespace. Returns the merge patch that adds
/// the saved settings that the current object lacks.
fn default_account_patch(saved: &Value, current: &Value) -> Option<Value> {
    let is_default =
        saved["apiVersion"] == "v1" && saved["kind"] == "ServiceAccount" && saved["metadata"]["name"] == "default";
    if is_default { missing_fields(saved, current) } else { None }
}

fn missing_fields(saved: &Value, current: &Value) -> Option<Value> {
    if current.is_null() {
        return Some(saved.clone());
    }
    let missing = |(name, value): (&String, &Value)| Some((name.clone(), missing_fields(value, &current[name])?));
    let fields: serde_json::Map<_, _> = saved.as_object()?.iter().filter_map(missing).collect();
    (!fields.is_empty()).then_some(Value::Object(fields))
}

/// Removes the cluster IPs and node ports that a validation error names from a Service, so that the API server
/// allocates others. Returns whether anything was removed.
fn release(object: &mut Value, message: &str) -> bool {
    if object["apiVersion"] != "v1" || object["kind"] != "Service" {
        return false;
    }
    let Some(spec) = object["spec"].as_object_mut() else { return false };
    let mut released = false;
    if message.contains("failed to allocate IP") {
        released |= spec.remove("clusterIP").is_some() | spec.remove("clusterIPs").is_some();
    }
    if message.contains("spec.healthCheckNodePort") {
        released |= spec.remove("healthCheckNodePort").is_some();
    }
    let ports = spec.get_mut("ports").and_then(Value::as_array_mut).into_iter().flatten();
    for (index, port) in ports.enumerate() {
        if message.contains(&format!("spec.ports[{index}].nodePort")) {
            released |= port.as_object_mut().and_then(|port| port.remove("nodePort")).is_some();
        }
    }
    released
}

fn owners(object: &Value) -> impl Iterator<Item = &str> {
    json_objects::owners(object).map(|owner| text(owner, "/uid"))
}

fn is_not_found(error: &Error) -> bool {
    matches!(error, Error::Discovery(_)) || matches!(error, Error::Api(status) if status.code == 404)
}

fn error_message(error: &Error) -> String {
    match error {
        Error::Api(status) if status.code == 404 && status.message.contains("could not find") => {
            "the cluster has no such kind".to_owned()
        }
        Error::Api(status) => status.message.clone(),
        Error::Discovery(_) => "the cluster has no such kind".to_owned(),
        other => other.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_restored_objects_get_the_saved_field_managers() {
        let object = |manager: &str| json!({"metadata": {"uid": "1", "managedFields": [{"manager": manager}]}});
        let saved = json!([{"manager": "helm"}]);
        assert_eq!(field_managers_patch(&object(RESTORE_MANAGER), &saved), Some(object("helm")));
        assert_eq!(field_managers_patch(&object("kubectl"), &saved), None);
    }

    #[test]
    fn the_owner_of_a_network_policy_still_waits_for_the_quota() {
        let missing = [("policy".to_owned(), vec!["owner".to_owned()]), ("quota".to_owned(), Vec::new())];
        let item = |uid: &str| ImportItem::new(uid.to_owned(), Value::Null);
        assert_eq!(blocking_barrier(&item("other"), &missing[..1]), Some("policy"));
        assert_eq!(blocking_barrier(&item("owner"), &missing[..1]), None);
        assert_eq!(blocking_barrier(&item("owner"), &missing), Some("quota"));
        assert_eq!(blocking_barrier(&ImportItem { step: Step::Barrier, ..item("limits") }, &missing), None);
    }

    #[test]
    fn the_default_account_gets_only_the_settings_that_it_lacks() {
        let account = |labels: Value| json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default", "labels": labels}});
        let mut saved = account(json!({"a": "saved", "b": "saved"}));
        saved["automountServiceAccountToken"] = false.into();
        let expected = json!({"metadata": {"labels": {"b": "saved"}}, "automountServiceAccountToken": false});
        assert_eq!(default_account_patch(&saved, &account(json!({"a": "current"}))), Some(expected));
        assert_eq!(default_account_patch(&saved, &saved), None);
        saved["metadata"]["name"] = "other".into();
        assert_eq!(default_account_patch(&saved, &json!({})), None);
    }

    #[test]
    fn releases_only_the_allocations_that_the_error_names() {
        let ports = json!([{"port": 80, "nodePort": 30080}, {"port": 81, "nodePort": 30081}]);
        let spec = json!({"clusterIP": "10.43.0.9", "clusterIPs": ["10.43.0.9"], "ports": ports});
        let mut service = json!({"apiVersion": "v1", "kind": "Service", "spec": spec});
        let port = "spec.ports[1].nodePort: Invalid value: 30081: provided port is already allocated";
        assert!(!release(&mut service, "spec.type: Unsupported value"));
        assert!(release(&mut service, port) && !release(&mut service, port));
        assert_eq!(service["spec"]["clusterIP"], "10.43.0.9");
        assert!(release(&mut service, "failed to allocate IP 10.43.0.9: provided IP is already allocated"));
        assert_eq!(service["spec"], json!({"ports": [{"port": 80, "nodePort": 30080}, {"port": 81}]}));
    }
}
