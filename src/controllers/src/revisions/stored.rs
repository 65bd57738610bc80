//! Writes ControllerRevisions for DaemonSets and StatefulSets. A name collision increments `status.collisionCount`,
//! which changes the next name.

use client::Api;
use client::retry::is_already_exists;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, StatefulSet};
use kube::Resource;
use kube::api::{Patch, PatchParams, PostParams};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{Change, History, is_same, name};
use crate::context::Context;
use crate::error::ReconcileError;

/// A workload with `status.collisionCount`.
pub(crate) trait HasCollisionCount:
    Resource<DynamicType = (), Scope = NamespaceResourceScope> + Clone + Serialize + DeserializeOwned
{
    fn collisions(&mut self) -> &mut Option<i32>;
}

impl HasCollisionCount for DaemonSet {
    fn collisions(&mut self) -> &mut Option<i32> {
        &mut self.status.get_or_insert_default().collision_count
    }
}

impl HasCollisionCount for StatefulSet {
    fn collisions(&mut self) -> &mut Option<i32> {
        &mut self.status.get_or_insert_default().collision_count
    }
}

/// Creates or renumbers the revision if needed, and returns the written object.
pub(crate) async fn store<S: HasCollisionCount>(
    context: &Context,
    set: &S,
    history: &History,
) -> Result<Option<ControllerRevision>, ReconcileError> {
    let api: Api<ControllerRevision> = context.api(set.meta().namespace.as_deref().unwrap_or_default());
    match history.change {
        Change::None => Ok(None),
        Change::Create => match api.create(&PostParams::default(), &history.current).await {
            Err(error) if is_already_exists(&error) => {
                let stored = api.get(name(&history.current)).await?;
                check_collision(context, set, &stored, &history.current).await?;
                Ok(None)
            }
            created => Ok(Some(created?)),
        },
        Change::Renumber => {
            let patch = Patch::Merge(json!({"revision": history.current.revision}));
            Ok(Some(api.patch(name(&history.current), &PatchParams::default(), &patch).await?))
        }
    }
}

/// The existing object may be the same revision, not yet cached. Otherwise increments the collision count.
async fn check_collision<S: HasCollisionCount>(
    context: &Context,
    set: &S,
    stored: &ControllerRevision,
    wanted: &ControllerRevision,
) -> Result<(), ReconcileError> {
    let meta = set.meta();
    if is_same(stored, wanted, meta.uid.as_deref().unwrap_or_default()) {
        return Ok(());
    }
    let mut counted = set.clone();
    let count = counted.collisions();
    *count = Some(count.unwrap_or(0).saturating_add(1));
    let api: Api<S> = context.api(meta.namespace.as_deref().unwrap_or_default());
    api.replace_status(meta.name.as_deref().unwrap_or_default(), &PostParams::default(), &counted).await?;
    Err(ReconcileError::Blocked(format!("the name {} is taken by another revision", name(wanted))))
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::PodTemplateSpec;
    use serde_json::Value;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;
    use crate::revisions::current;

    async fn takes_the_next_name<S: HasCollisionCount>() {
        let fake = FakeApi::new();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": [{"name": "c"}]}});
        let set: Value = json!({"metadata": {"name": "s", "namespace": "ns"},
            "spec": {"selector": {"matchLabels": {"a": "b"}}, "serviceName": "s", "template": template}});
        fake.put(&serde_json::from_value::<S>(set).unwrap()).unwrap();
        let template: PodTemplateSpec = serde_json::from_value(template).unwrap();
        let stored = || fake.get::<S>("ns", "s").unwrap();
        let history = |set: &mut S| {
            let collisions = *set.collisions();
            current(set, &template, collisions, &[]).unwrap()
        };

        let mut set = stored();
        let first = history(&mut set);
        let mut foreign = first.current.clone();
        foreign.data.0 = json!({"spec": {"template": {}}});
        fake.put(&foreign).unwrap();
        let error = store(&context, &set, &first).await.unwrap_err();
        assert!(matches!(&error, ReconcileError::Blocked(why) if why.contains(name(&foreign))), "{error}");

        let mut set = stored();
        assert_eq!(*set.collisions(), Some(1));
        let second = history(&mut set);
        assert_ne!(name(&second.current), name(&foreign));
        let written = store(&context, &set, &second).await.unwrap().unwrap();
        assert_eq!(name(&written), name(&second.current));
        // As it is for a controller whose informer lags behind.
        assert!(store(&context, &set, &second).await.unwrap().is_none());
        assert_eq!(*stored().collisions(), Some(1));
    }

    #[tokio::test]
    async fn name_collision_increments_collision_count() {
        takes_the_next_name::<DaemonSet>().await;
        takes_the_next_name::<StatefulSet>().await;
    }
}
