//! Writes of the server itself, through the same create and update code as any request, as a user that may do all.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use objects::{
    status::{Reason, Status},
    strategy::Part,
};
use serde::Serialize;
use serde_json::Value;

use crate::{
    access::authn::{User, user::MASTERS},
    admission::Api,
    plain::{encoded::meta_str, keys},
    state::{
        place::{Place, WriteOptions},
        store,
    },
    stored::registry::Resource,
    verbs::rest::{
        create::create_object,
        update::{self, Change, Mode},
    },
};

/// Writes in flight during start.
const SIDE_BY_SIDE: usize = 64;
/// How often a change is made anew because another server was quicker.
const CONFLICTS: usize = 8;

/// Writes objects as this server itself.
pub(crate) struct Writer<'w> {
    pub(crate) api: &'w Arc<Api>,
    user: User,
    /// Under which name fields are set.
    manager: &'static str,
}

impl<'w> Writer<'w> {
    /// On this server's behalf.
    pub(crate) fn new(api: &'w Arc<Api>) -> Writer<'w> {
        Writer { api, user: Self::user(), manager: "rk" }
    }

    pub(crate) fn managing_as(self, manager: &'static str) -> Writer<'w> {
        Writer { manager, ..self }
    }

    pub(crate) fn user() -> User {
        User::new("system:apiserver", [MASTERS])
    }
}

impl Writer<'_> {
    fn options(&self) -> WriteOptions {
        WriteOptions { field_manager: self.manager.into(), ..WriteOptions::default() }
    }

    fn resource(&self, group_version: &str, plural: &str) -> Result<Arc<Resource>, Status> {
        self.api.registry.load().find(group_version, plural).cloned().ok_or_else(Status::unknown_path)
    }

    /// As [`Writer::ensure`], for an object that nobody else writes anything into: where its key is lost, it is made anew.
    pub(crate) async fn ensure_own(
        &self,
        group_version: &str,
        plural: &str,
        object: Value,
        complete: impl Fn(&mut Value, &Value) -> bool + Send + Sync,
    ) -> Result<(), Status> {
        // The others wait for the leader, who may have the key.
        if self.api.config.store.is_leader() {
            let resource = self.resource(group_version, plural)?;
            let key = keys::object(resource.prefix(), meta_str(&object, "namespace"), meta_str(&object, "name"));
            store::remove_unreadable(self.api, &key).await?;
        }
        self.make(group_version, plural, object, complete).await
    }

    /// Creates an object, or lets `complete` change the one that is there; it says whether it did. One that cannot be decrypted
    /// stays as it is, for others have written into it, and the server does without.
    pub(crate) async fn ensure(
        &self,
        group_version: &str,
        plural: &str,
        object: Value,
        complete: impl Fn(&mut Value, &Value) -> bool + Send + Sync,
    ) -> Result<(), Status> {
        let resource = self.resource(group_version, plural)?;
        let key = keys::object(resource.prefix(), meta_str(&object, "namespace"), meta_str(&object, "name"));
        if let Some(error) = store::unreadable(self.api, &key).await? {
            tracing::error!(%error, "the server starts without an object that every cluster has");
            return Ok(());
        }
        self.make(group_version, plural, object, complete).await
    }

    async fn make(
        &self,
        group_version: &str,
        plural: &str,
        object: Value,
        complete: impl Fn(&mut Value, &Value) -> bool + Send + Sync,
    ) -> Result<(), Status> {
        let resource = self.resource(group_version, plural)?;
        let (namespace, name) = (meta_str(&object, "namespace").to_owned(), meta_str(&object, "name").to_owned());
        let place = Place { resource, namespace: &namespace, name: &name, subresource: "" };
        let options = self.options();
        let mut warnings = Vec::new();
        if store::read(self.api, &place.store_key()).await?.is_none() {
            let created = create_object(self.api, &self.user, &place, object.clone(), &options, &mut warnings).await;
            match created {
                Ok(_) => return Ok(()),
                Err(status) if status.reason() == Reason::AlreadyExists => {}
                // A server that starts at the same time may have made it, and hold the address that was asked for.
                Err(status) if store::read(self.api, &place.store_key()).await?.is_none() => {
                    return Err(status);
                }
                Err(_) => {}
            }
        }
        let next = |old: &Value| {
            let mut new = old.clone();
            complete(&mut new, &object);
            new
        };
        self.update(group_version, plural, Part::Main, &object, next).await
    }

    /// Changes the object of that namespace and name, which is there.
    pub(crate) async fn update(
        &self,
        group_version: &str,
        plural: &str,
        part: Part,
        object: &Value,
        next: impl Fn(&Value) -> Value + Send + Sync,
    ) -> Result<(), Status> {
        let resource = self.resource(group_version, plural)?;
        let (namespace, name) = (meta_str(object, "namespace"), meta_str(object, "name"));
        let place = Place { resource, namespace, name, subresource: "" };
        let options = self.options();
        let change = Change { api: self.api, user: &self.user, part, options: &options, mode: Mode::Plain };
        // What is made from the stored object insists on its revision, and another server may do the same right now.
        for _ in 1..CONFLICTS {
            match update::apply(&change, &place, &mut Vec::new(), |old| Ok(next(old))).await {
                Err(status) if status.is_conflict() => {}
                outcome => return outcome.map(drop),
            }
        }
        update::apply(&change, &place, &mut Vec::new(), |old| Ok(next(old))).await.map(drop)
    }

    /// Brings an object up to date that belongs to the cluster, by its path and name. Where it is gone, or somebody else has changed
    /// it, nothing happens: whoever keeps it looks at it again.
    pub(crate) async fn keep(
        &self,
        (group_version, plural, name): (&str, &str, &str),
        part: Part,
        mode: Mode,
        next: impl Fn(&Value) -> Value + Send + Sync,
    ) -> Result<(), Status> {
        let Some(resource) = self.api.registry.load().find(group_version, plural).cloned() else { return Ok(()) };
        let subresource = if part == Part::Status { "status" } else { "" };
        let place = Place { resource, namespace: "", name, subresource };
        let options = self.options();
        let change = Change { api: self.api, user: &self.user, part, options: &options, mode };
        match update::apply(&change, &place, &mut Vec::new(), |old| Ok(next(old))).await {
            Err(status) if !status.is_not_found() && !status.is_conflict() => Err(status),
            _ => Ok(()),
        }
    }

    pub(crate) async fn ensure_all<T: Serialize>(
        &self,
        group_version: &str,
        plural: &str,
        objects: Vec<T>,
        complete: impl Fn(&mut Value, &Value) -> bool + Send + Sync + Copy,
    ) -> Result<(), Status> {
        let values = objects.into_iter().map(|object| serde_json::to_value(object).map_err(Status::internal));
        // Side by side, so that the store writes many of them to disk at once.
        futures::stream::iter(values.collect::<Result<Vec<_>, _>>()?)
            .map(|value| self.ensure(group_version, plural, value, complete))
            .buffer_unordered(SIDE_BY_SIDE)
            .try_collect::<()>()
            .await
    }
}
