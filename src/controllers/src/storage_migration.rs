//! The storage version migrator. For each StorageVersionMigration it rewrites all objects of a resource, so that they
//! are stored in the current version. The API server writes an unchanged object only if its stored form is outdated.

use std::time::Duration;

use client::retry::{is_conflict, is_not_found};
use client::{Informer, ObjectKey};
use futures::stream::{self, StreamExt as _};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use kube::Api;
use kube::api::{DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::discovery::ApiResource;
use serde_json::json;

use crate::conditions;
use crate::context::{Context, synced};
use crate::discovery::{self, ServedResource};
use crate::error::ReconcileError;
use crate::pod_control::message;
use crate::runner::{Next, Reconcile};

const PAGE_SIZE: u32 = 500;
/// Objects written at the same time.
const PARALLEL: usize = 4;
/// How long to wait for a resource to appear in discovery, which lags behind a new CRD.
const DISCOVERY_TIMEOUT: SignedDuration = SignedDuration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(5);

struct Controller {
    context: Context,
    migrations: Informer<StorageVersionMigration>,
}

pub(crate) fn start(context: &Context) {
    let migrations = context.informers.of::<StorageVersionMigration>();
    let queue = context.queue("storage-version-migrator");
    context.feed_own(&migrations, &queue);
    let ready = vec![synced(&migrations)];
    context.run(queue, Controller { context: context.clone(), migrations }, ready);
}

fn has_ended(migration: &StorageVersionMigration) -> bool {
    let all = migration.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    ["Succeeded", "Failed"].iter().any(|end| conditions::is_true(all, end))
}

/// The migration in a new state: `Running`, `Succeeded` or `Failed`.
fn in_state(
    mut migration: StorageVersionMigration,
    state: &str,
    detail: String,
    now: Timestamp,
) -> StorageVersionMigration {
    let condition = |kind: &str, status: &str, reason: &str, message: String| Condition {
        type_: kind.to_owned(),
        status: status.to_owned(),
        reason: reason.to_owned(),
        message,
        last_transition_time: Time(now),
        observed_generation: None,
    };
    let all = migration.status.get_or_insert_default().conditions.get_or_insert_default();
    let reason = if state == "Running" { "InProgress" } else { state };
    let reason = format!("StorageVersionMigration{reason}");
    if state != "Running" {
        conditions::set(all, condition("Running", "False", &reason, String::new()), now);
    }
    conditions::set(all, condition(state, "True", &reason, detail), now);
    migration
}

impl Controller {
    async fn set_state(
        &self,
        migration: StorageVersionMigration,
        state: &str,
        detail: String,
    ) -> Result<StorageVersionMigration, ReconcileError> {
        let migration = in_state(migration, state, detail, Timestamp::now());
        let name = migration.metadata.name.clone().unwrap_or_default();
        let api = self.context.cluster_api::<StorageVersionMigration>();
        Ok(api.replace_status(&name, &PostParams::default(), &migration).await?)
    }

    /// The resource to migrate, if it is served and writable.
    async fn kind(&self, migration: &StorageVersionMigration) -> Result<Option<ServedResource>, ReconcileError> {
        let Some(wanted) = migration.spec.as_ref().map(|spec| &spec.resource) else { return Ok(None) };
        let discovery::Discovered { kinds, failed } = discovery::discover(&self.context.client).await?;
        let mut kinds = kinds.into_iter();
        let found = kinds.find(|kind| kind.resource.group == wanted.group && kind.resource.plural == wanted.resource);
        let silent = failed.iter().find(|version| version.split('/').next() == Some(wanted.group.as_str()));
        match (found, silent) {
            (None, Some(version)) => Err(ReconcileError::Blocked(format!("API discovery failed for {version}"))),
            (found, _) => Ok(found.filter(|kind| kind.supports("list") && kind.supports("patch"))),
        }
    }

    /// All objects there are, and the revision of the list.
    async fn objects(&self, kind: &ServedResource) -> Result<(Vec<ObjectMeta>, Option<String>), ReconcileError> {
        let api: Api<DynamicObject> = Api::all_with(self.context.client.clone(), &kind.resource);
        let (mut objects, mut params) = (Vec::new(), ListParams::default().limit(PAGE_SIZE));
        loop {
            let page = api.list_metadata(&params).await?;
            objects.extend(page.items.into_iter().map(|object| ObjectMeta {
                name: object.metadata.name,
                namespace: object.metadata.namespace,
                uid: object.metadata.uid,
                resource_version: object.metadata.resource_version,
                ..ObjectMeta::default()
            }));
            match page.metadata.continue_.filter(|token| !token.is_empty()) {
                Some(token) => params = params.continue_token(&token),
                None => return Ok((objects, page.metadata.resource_version)),
            }
        }
    }

    /// Rewrites all objects. A permanent error ends the migration and is returned; other errors are retried.
    async fn write_all(
        &self,
        kind: &ServedResource,
        objects: Vec<ObjectMeta>,
    ) -> Result<Option<String>, ReconcileError> {
        let writes =
            objects.into_iter().map(|object| write(self.context.client.clone(), kind.resource.clone(), object));
        let mut written = stream::iter(writes).buffer_unordered(PARALLEL);
        while let Some((name, result)) = written.next().await {
            match result {
                Err(error) if is_final(&error) => return Ok(Some(format!("{name}: {}", message(&error)))),
                other => other?,
            }
        }
        Ok(None)
    }
}

/// Rewrites one object unchanged and returns its name. A concurrent update or deletion counts as success.
async fn write(client: kube::Client, resource: ApiResource, object: ObjectMeta) -> (String, kube::Result<()>) {
    let api: Api<DynamicObject> = match &object.namespace {
        Some(namespace) => Api::namespaced_with(client, namespace, &resource),
        None => Api::all_with(client, &resource),
    };
    let same = json!({"metadata": {"uid": object.uid, "resourceVersion": object.resource_version}});
    let name = object.name.unwrap_or_default();
    let result = match api.patch_metadata(&name, &PatchParams::default(), &Patch::Merge(same)).await {
        Err(error) if discovery::is_unserved(&error) || !is_conflict(&error) && !is_not_found(&error) => Err(error),
        _ => Ok(()),
    };
    (name, result)
}

/// Whether the same request would be refused again.
fn is_final(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if (400..500).contains(&status.code) && status.code != 429)
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        if self.migrations.get_key(&key).is_none_or(|known| has_ended(&known)) {
            return Ok(Next::Done);
        }
        // Re-read it: the cache may not show yet that the migration has finished.
        let api = self.context.cluster_api::<StorageVersionMigration>();
        let Some(migration) = api.get_opt(&key.name).await?.filter(|live| !has_ended(live)) else {
            return Ok(Next::Done);
        };
        let Some(kind) = self.kind(&migration).await? else {
            let made = migration.metadata.creation_timestamp.as_ref().map_or(Timestamp::UNIX_EPOCH, |time| time.0);
            if Timestamp::now().duration_since(made) < DISCOVERY_TIMEOUT {
                return Ok(Next::After(RETRY_DELAY));
            }
            self.set_state(migration, "Failed", "resource not found".to_owned()).await?;
            return Ok(Next::Done);
        };
        let (objects, revision) = self.objects(&kind).await?;
        let mut started = migration;
        started.status.get_or_insert_default().resource_version.get_or_insert(revision.unwrap_or_default());
        let running = self.set_state(started, "Running", String::new()).await?;
        match self.write_all(&kind, objects).await? {
            None => self.set_state(running, "Succeeded", String::new()).await?,
            Some(refusal) => self.set_state(running, "Failed", refusal).await?,
        };
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::core::v1::ConfigMap;
    use objects::status::Status;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    /// Migrates a resource with two objects. Returns the final condition and the number of object writes.
    async fn migrated(resource: &str, failure: Option<(&str, &str, Failure)>) -> (Condition, usize) {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        for name in ["a", "b"] {
            let map = json!({"metadata": {"name": name, "namespace": "ns"}});
            fake.put(&serde_json::from_value::<ConfigMap>(map).unwrap()).unwrap();
        }
        if let Some((method, path, failure)) = failure {
            fake.fail_once(method, path, failure);
        }
        let migration = json!({"metadata": {"name": "m", "creationTimestamp": "2026-01-02T03:04:05Z"},
            "spec": {"resource": {"group": "", "resource": resource}}});
        fake.put(&serde_json::from_value::<StorageVersionMigration>(migration).unwrap()).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        super::start(&context);
        let end = |fake: &FakeApi| {
            let all = fake.get::<StorageVersionMigration>("", "m")?.status?.conditions?;
            all.into_iter().find(|one| one.type_ != "Running" && one.status == "True")
        };
        let end = fake.wait_for(end).await.expect("an end");
        stop.cancel();
        (end, fake.writes().iter().filter(|write| write.contains("/configmaps/")).count())
    }

    #[tokio::test]
    async fn every_object_is_written_once() {
        let (end, writes) = migrated("configmaps", None).await;
        assert_eq!((end.type_.as_str(), end.reason.as_str()), ("Succeeded", "StorageVersionMigrationSucceeded"));
        assert_eq!(writes, 2);
    }

    #[tokio::test]
    async fn only_permanent_errors_fail_a_migration() {
        let invalid = ("PATCH", "/configmaps/", Failure::new(422, "Invalid", "too old"));
        let refused = migrated("configmaps", Some(invalid)).await.0;
        assert!(refused.type_ == "Failed" && refused.message.ends_with(": too old"), "{refused:?}");
        let gone = Failure::new(404, "NotFound", Status::unknown_path().message());
        assert_eq!(migrated("configmaps", Some(("PATCH", "/configmaps/", gone))).await.0.type_, "Failed");
        for (method, path) in [("PATCH", "/configmaps/"), ("GET", "/api/v1")] {
            let busy = (method, path, Failure::new(503, "Busy", "later"));
            assert_eq!(migrated("configmaps", Some(busy)).await.0.type_, "Succeeded", "{path}");
        }
        assert_eq!(migrated("widgets", None).await.0.message, "resource not found");
    }
}
