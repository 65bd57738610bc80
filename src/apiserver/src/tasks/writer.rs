//! The server's own writes. They use the same create and update code as client requests, as a superuser.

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
    persistence::registry::Resource,
    state::{
        request_scope::{RequestScope, WriteOptions},
        store,
    },
    support::{encoded::meta_str, keys},
    verbs::rest::{
        create::create_object,
        update::{self, UpdateMode, UpdateParams},
    },
};

/// Concurrent writes during startup.
const MAX_CONCURRENT_WRITES: usize = 64;
/// How often an update is attempted when it conflicts with another server's.
const MAX_CONFLICT_ATTEMPTS: usize = 8;

/// Writes objects as the API server's own user.
pub(crate) struct LoopbackWriter<'w> {
    pub(crate) api: &'w Arc<Api>,
    user: User,
    /// The field manager name.
    manager: &'static str,
}

impl<'w> LoopbackWriter<'w> {
    /// A writer with the default field manager.
    pub(crate) fn new(api: &'w Arc<Api>) -> LoopbackWriter<'w> {
        LoopbackWriter { api, user: Self::user(), manager: "rk" }
    }

    pub(crate) fn managing_as(self, manager: &'static str) -> LoopbackWriter<'w> {
        LoopbackWriter { manager, ..self }
    }

    pub(crate) fn user() -> User {
        User::new("system:apiserver", [MASTERS])
    }
}

impl LoopbackWriter<'_> {
    fn options(&self) -> WriteOptions {
        WriteOptions { field_manager: self.manager.into(), ..WriteOptions::default() }
    }

    fn resource(&self, group_version: &str, plural: &str) -> Result<Arc<Resource>, Status> {
        self.api.registry.load().find(group_version, plural).cloned().ok_or_else(Status::unknown_path)
    }

    /// Like [`LoopbackWriter::ensure`], for an object that only the server writes. If it cannot be decrypted, it is
    /// recreated.
    pub(crate) async fn ensure_own(
        &self,
        group_version: &str,
        plural: &str,
        object: Value,
        complete: impl Fn(&mut Value, &Value) -> bool + Send + Sync,
    ) -> Result<(), Status> {
        // Only the leader does this, because it may have a key that the others lack.
        if self.api.config.store.is_leader() {
            let resource = self.resource(group_version, plural)?;
            let key = keys::object(resource.prefix(), meta_str(&object, "namespace"), meta_str(&object, "name"));
            store::remove_unreadable(self.api, &key).await?;
        }
        self.create_or_complete(group_version, plural, object, complete).await
    }

    /// Creates an object, or lets `complete` modify the existing one and return whether it did. An undecryptable object
    /// is skipped, because it may hold other clients' changes.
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
            tracing::error!(%error, "cannot decrypt a bootstrap object; starting without it");
            return Ok(());
        }
        self.create_or_complete(group_version, plural, object, complete).await
    }

    async fn create_or_complete(
        &self,
        group_version: &str,
        plural: &str,
        object: Value,
        complete: impl Fn(&mut Value, &Value) -> bool + Send + Sync,
    ) -> Result<(), Status> {
        let resource = self.resource(group_version, plural)?;
        let (namespace, name) = (meta_str(&object, "namespace").to_owned(), meta_str(&object, "name").to_owned());
        let scope = RequestScope { resource, namespace: &namespace, name: &name, subresource: "" };
        let options = self.options();
        let mut warnings = Vec::new();
        if store::read(self.api, &scope.store_key()).await?.is_none() {
            let created = create_object(self.api, &self.user, &scope, object.clone(), &options, &mut warnings).await;
            match created {
                Ok(_) => return Ok(()),
                Err(status) if status.reason() == Reason::AlreadyExists => {}
                // A server that is starting concurrently may have created it, and hold the requested address.
                Err(status) if store::read(self.api, &scope.store_key()).await?.is_none() => {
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

    /// Updates the existing object with the namespace and name of `object`.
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
        let scope = RequestScope { resource, namespace, name, subresource: "" };
        let options = self.options();
        let change = UpdateParams { api: self.api, user: &self.user, part, options: &options, mode: UpdateMode::Plain };
        // The update is conditional on the stored revision, and another server may be making the same update.
        for _ in 1..MAX_CONFLICT_ATTEMPTS {
            match update::apply(&change, &scope, &mut Vec::new(), |old| Ok(next(old))).await {
                Err(status) if status.is_conflict() => {}
                outcome => return outcome.map(drop),
            }
        }
        update::apply(&change, &scope, &mut Vec::new(), |old| Ok(next(old))).await.map(drop)
    }

    /// Updates a cluster-scoped object by path and name. NotFound and Conflict are ignored, because the caller's next
    /// sync handles them.
    pub(crate) async fn try_update(
        &self,
        target: (&str, &str, &str),
        part: Part,
        mode: UpdateMode,
        next: impl Fn(&Value) -> Value + Send + Sync,
    ) -> Result<(), Status> {
        self.try_update_in("", target, part, mode, next).await
    }

    /// Like [`Self::try_update`], for an object in a namespace.
    pub(crate) async fn try_update_in(
        &self,
        namespace: &str,
        (group_version, plural, name): (&str, &str, &str),
        part: Part,
        mode: UpdateMode,
        next: impl Fn(&Value) -> Value + Send + Sync,
    ) -> Result<(), Status> {
        let Some(resource) = self.api.registry.load().find(group_version, plural).cloned() else { return Ok(()) };
        let subresource = if part == Part::Status { "status" } else { "" };
        let scope = RequestScope { resource, namespace, name, subresource };
        let options = self.options();
        let change = UpdateParams { api: self.api, user: &self.user, part, options: &options, mode };
        match update::apply(&change, &scope, &mut Vec::new(), |old| Ok(next(old))).await {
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
        // Write concurrently, so that the store flushes many writes at once.
        futures::stream::iter(values.collect::<Result<Vec<_>, _>>()?)
            .map(|value| self.ensure(group_version, plural, value, complete))
            .buffer_unordered(MAX_CONCURRENT_WRITES)
            .try_collect::<()>()
            .await
    }
}
