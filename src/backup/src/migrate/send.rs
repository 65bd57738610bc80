//! Gives a cluster the objects of another one, each by one request. What is refused is tried again as long as others are taken:
//! its kind, namespace or owner may just have come.

use super::choose::{has_pull_secrets, place, text};
use client::backoff::Backoff;
use kube::api::{DynamicObject, GetParams, Patch, PatchParams, PostParams};
use kube::core::{GroupVersionKind, Request};
use kube::discovery::{ApiResource, Scope, pinned_kind};
use kube::{Client, Error};
use serde_json::{Value, json};
use std::collections::{HashMap, HashSet};
use std::time::Duration;

/// Rounds without any success before one gives up.
const PATIENCE: u32 = 3;
const PAUSES: (Duration, Duration) = (Duration::from_millis(500), Duration::from_secs(5));

/// What became of the objects.
#[derive(Default)]
pub(super) struct Outcome {
    pub(super) made: usize,
    /// There was one of that name already, which stays as it is.
    pub(super) there: usize,
    pub(super) refused: Vec<(String, String)>,
}

pub(super) struct Sender {
    client: Client,
    kinds: HashMap<(String, String), (ApiResource, Scope)>,
    /// The new uids of owners, by those that they had.
    uids: HashMap<String, String>,
}

/// An object on its way, with the uid that it had.
pub(super) struct Parcel {
    pub(super) uid: String,
    pub(super) object: Value,
}

impl Parcel {
    fn name(&self) -> String {
        format!("{} {}", text(&self.object, "/kind"), place(&self.object))
    }
}

impl Sender {
    pub(super) fn new(client: Client) -> Self {
        Self { client, kinds: HashMap::new(), uids: HashMap::new() }
    }

    pub(super) async fn send(mut self, mut parcels: Vec<Parcel>) -> Outcome {
        let mut outcome = Outcome::default();
        let mut backoff = Backoff::new(PAUSES.0, PAUSES.1);
        let (mut idle, mut refused) = (0, Vec::new());
        while !parcels.is_empty() && idle < PATIENCE {
            let before = parcels.len();
            let coming: HashSet<String> = parcels.iter().map(|parcel| parcel.uid.clone()).collect();
            refused.clear();
            let mut left = Vec::new();
            for parcel in parcels {
                // In the last round owners that did not come are no longer waited for.
                let waits = |uid: &str| idle + 1 < PATIENCE && coming.contains(uid) && !self.uids.contains_key(uid);
                if owners(&parcel.object).any(|uid| uid != parcel.uid && waits(uid)) {
                    refused.push((parcel.name(), "its owner was not taken".to_owned()));
                    left.push(parcel);
                    continue;
                }
                match self.one(&parcel).await {
                    Ok(true) => outcome.made += 1,
                    Ok(false) => outcome.there += 1,
                    Err(error) => {
                        refused.push((parcel.name(), told(&error)));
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
        outcome
    }

    /// Whether the object was made; else there was one.
    async fn one(&mut self, parcel: &Parcel) -> Result<bool, Error> {
        let object = self.owned(parcel.object.clone());
        let path = self.path(&object).await?;
        let body = serde_json::to_vec(&object).map_err(Error::SerdeError)?;
        let request = Request::new(path.clone()).create(&PostParams::default(), body).map_err(Error::BuildRequest)?;
        let (made, answer) = match self.client.request_text(request).await {
            Err(Error::Api(status)) if status.reason == "AlreadyExists" => {
                let request = Request::new(path.clone()).get(text(&object, "/metadata/name"), &GetParams::default());
                (false, self.client.request_text(request.map_err(Error::BuildRequest)?).await?)
            }
            answer => (true, answer?),
        };
        let answer: Value = serde_json::from_str(&answer).map_err(Error::SerdeError)?;
        if !made {
            self.equip(path, &object, &answer).await?;
        }
        self.uids.insert(parcel.uid.clone(), text(&answer, "/metadata/uid").to_owned());
        Ok(made)
    }

    /// Every namespace has its account `default` from the beginning: without the secrets for images that it had.
    async fn equip(&self, path: String, object: &Value, there: &Value) -> Result<(), Error> {
        let is_default = text(object, "/kind") == "ServiceAccount" && text(object, "/metadata/name") == "default";
        if !is_default || !has_pull_secrets(object) || has_pull_secrets(there) {
            return Ok(());
        }
        let patch = Patch::Merge(json!({"imagePullSecrets": object["imagePullSecrets"]}));
        let request = Request::new(path).patch("default", &PatchParams::default(), &patch);
        self.client.request_text(request.map_err(Error::BuildRequest)?).await.map(drop)
    }

    /// The object with its owners' new uids, and without those that did not come.
    fn owned(&self, mut object: Value) -> Value {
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
            Scope::Cluster => None,
            Scope::Namespaced => Some(text(object, "/metadata/namespace")),
        };
        Ok(<DynamicObject as kube::Resource>::url_path(&resource, namespace))
    }
}

fn owners(object: &Value) -> impl Iterator<Item = &str> {
    let owners = object.pointer("/metadata/ownerReferences").and_then(Value::as_array);
    owners.into_iter().flatten().map(|owner| text(owner, "/uid"))
}

fn told(error: &Error) -> String {
    match error {
        Error::Api(status) if status.code == 404 && status.message.contains("could not find") => {
            "the cluster has no such kind".to_owned()
        }
        Error::Api(status) => status.message.clone(),
        Error::Discovery(_) => "the cluster has no such kind".to_owned(),
        other => other.to_string(),
    }
}
