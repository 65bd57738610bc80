//! The namespace controller. It deletes every namespaced resource in a terminating namespace, reports what remains in
//! the conditions, and removes the `kubernetes` finalizer when the namespace is empty.

mod content;
mod plan;

use std::time::Duration;

use client::{Change, Index, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Namespace, NamespaceStatus};
use kube::api::PostParams;
use objects::pods::CachedPod;

use self::content::RemainingContent;
use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};

const FINALIZER: &str = "kubernetes";

pub(crate) fn is_active(namespace: &Namespace) -> bool {
    namespace.metadata.deletion_timestamp.is_none()
        && namespace.status.as_ref().and_then(|s| s.phase.as_deref()) != Some("Terminating")
}

pub(crate) fn is_terminating(namespaces: &Informer<Namespace>, name: &str) -> bool {
    namespaces.get("", name).is_some_and(|namespace| namespace.metadata.deletion_timestamp.is_some())
}

/// Terminating pods by namespace.
const TERMINATING_PODS: Index<CachedPod> = Index {
    name: "terminating pods by namespace",
    values: |pod| pod.metadata.namespace.iter().filter(|_| crate::pods::is_terminating(pod)).cloned().collect(),
};

struct Controller {
    context: Context,
    namespaces: Informer<Namespace>,
}

pub(crate) fn start(context: &Context) {
    let namespaces = context.informers.of::<Namespace>();
    let queue = context.queue("namespace");
    // A status write must not trigger the next pass: each pass reads all remaining objects and changes the status.
    context.feed(&namespaces, &queue, |change| {
        let new = change.object();
        let is_same = change.old().is_some_and(|old| {
            old.spec == new.spec && old.metadata.deletion_timestamp == new.metadata.deletion_timestamp
        });
        if is_same { Vec::new() } else { vec![ObjectKey::of(&**new)] }
    });
    let (known, pods) = (namespaces.clone(), context.informers.of::<CachedPod>());
    context.feed_pods(&queue, move |change| {
        let name = change.object().metadata.namespace.as_deref().unwrap_or_default();
        let was_last = matches!(change, Change::Deleted(_))
            && is_terminating(&known, name)
            && pods.count_by_index(&TERMINATING_PODS, name) == 0;
        if was_last { vec![ObjectKey::cluster(name)] } else { Vec::new() }
    });
    let ready = vec![synced(&namespaces)];
    context.run(queue, Controller { context: context.clone(), namespaces }, ready);
}

fn has_finalizer(namespace: &Namespace) -> bool {
    namespace.spec.iter().flat_map(|s| s.finalizers.iter().flatten()).any(|f| f == FINALIZER)
}

impl Controller {
    async fn write_status(
        &self,
        namespace: &Namespace,
        content: &RemainingContent,
    ) -> Result<Namespace, ReconcileError> {
        let old = namespace.status.clone().unwrap_or_default();
        let mut conditions = old.conditions.clone().unwrap_or_default();
        plan::set_conditions(&mut conditions, content, Timestamp::now());
        let status = NamespaceStatus { phase: Some("Terminating".to_owned()), conditions: Some(conditions) };
        if status == old {
            return Ok(namespace.clone());
        }
        let object = Namespace { status: Some(status), ..namespace.clone() };
        let api = self.context.cluster_api::<Namespace>();
        let name = namespace.metadata.name.as_deref().unwrap_or_default();
        Ok(api.replace_status(name, &PostParams::default(), &object).await?)
    }

    async fn finalize(&self, mut namespace: Namespace) -> Result<(), ReconcileError> {
        if let Some(finalizers) = namespace.spec.as_mut().and_then(|spec| spec.finalizers.as_mut()) {
            finalizers.retain(|finalizer| finalizer != FINALIZER);
        }
        let name = namespace.metadata.name.clone().unwrap_or_default();
        let api = self.context.cluster_api::<Namespace>();
        let finalized = api.replace_subresource("finalize", &name, &PostParams::default(), &namespace).await;
        client::retry::optional(finalized)?;
        Ok(())
    }
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(cached) = self.namespaces.get_key(&key) else { return Ok(Next::Done) };
        if cached.metadata.deletion_timestamp.is_none() || !has_finalizer(&cached) {
            return Ok(Next::Done);
        }
        // Re-read the namespace, so that a new one with the same name is not emptied.
        let api = self.context.cluster_api::<Namespace>();
        let Some(namespace) = client::retry::optional(api.get(&key.name).await)? else { return Ok(Next::Done) };
        if namespace.metadata.uid != cached.metadata.uid || !has_finalizer(&namespace) {
            return Ok(Next::Done);
        }
        let content = content::delete_all(&self.context.client, &key.name).await;
        let namespace = self.write_status(&namespace, &content).await?;
        if content.is_empty() {
            self.finalize(namespace).await?;
            return Ok(Next::Done);
        }
        Ok(Next::After(Duration::from_millis(content.wait_millis())))
    }
}

/// Namespace deletion against the fake API server.
#[cfg(test)]
mod tests {
    use client::Api;
    use client::Informers;
    use client::testing::{Failure, FakeApi};
    use k8s_openapi::api::core::v1::{ConfigMap, Namespace, Secret, ServiceAccount};
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
    use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
    use objects::pods::CachedPod;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use crate::Config;
    use crate::context::Context;

    fn meta(name: &str) -> ObjectMeta {
        ObjectMeta { name: Some(name.into()), ..ObjectMeta::default() }
    }

    #[tokio::test]
    async fn namespace_is_emptied_and_deleted_after_last_finalizer() {
        let fake = FakeApi::new();
        let config = Config::new("PEM".into(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        crate::root_ca::start(&context);
        crate::service_account::start(&context);
        let namespaces: Api<Namespace> = Api::all(fake.client());
        let namespace = Namespace { metadata: meta("team"), ..Namespace::default() };
        namespaces.create(&PostParams::default(), &namespace).await.unwrap();
        fake.wait_for(|f| f.get::<ServiceAccount>("team", "default")).await.expect("service account");
        let map = fake.wait_for(|f| f.get::<ConfigMap>("team", "kube-root-ca.crt")).await.expect("root CA");
        assert_eq!(map.data.unwrap()["ca.crt"], "PEM");

        let secrets: Api<Secret> = Api::namespaced(fake.client(), "team");
        let mut held = Secret { metadata: meta("held"), ..Secret::default() };
        held.metadata.finalizers = Some(vec!["example.com/hold".into()]);
        secrets.create(&PostParams::default(), &held).await.unwrap();
        namespaces.delete("team", &DeleteParams::default()).await.unwrap();
        let condition = |f: &FakeApi, type_: &str| {
            f.get::<Namespace>("", "team")?.status?.conditions?.into_iter().find(|c| c.type_ == type_)
        };
        let left = fake
            .wait_for(|f| condition(f, "NamespaceFinalizersRemaining").filter(|c| c.status == "True"))
            .await
            .expect("condition");
        assert_eq!(
            left.message.as_deref(),
            Some("Some content in the namespace has finalizers remaining: example.com/hold in 1 resource instances")
        );
        assert!(fake.get::<ConfigMap>("team", "kube-root-ca.crt").is_none());
        let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
        secrets.patch("held", &PatchParams::default(), &patch).await.unwrap();
        fake.wait_for(|f| f.get::<Namespace>("", "team").is_none().then_some(())).await.expect("gone");
    }

    #[tokio::test]
    async fn nothing_else_is_deleted_while_there_are_pods() {
        let fake = FakeApi::new();
        let config = Config::new("PEM".into(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        let namespaces: Api<Namespace> = Api::all(fake.client());
        let namespace = Namespace { metadata: meta("team"), ..Namespace::default() };
        namespaces.create(&PostParams::default(), &namespace).await.unwrap();
        let pods: Api<CachedPod> = Api::namespaced(fake.client(), "team");
        let mut held = CachedPod { metadata: meta("held"), ..CachedPod::default() };
        held.metadata.finalizers = Some(vec!["example.com/hold".into()]);
        pods.create(&PostParams::default(), &held).await.unwrap();
        let maps: Api<ConfigMap> = Api::namespaced(fake.client(), "team");
        maps.create(&PostParams::default(), &ConfigMap { metadata: meta("map"), ..ConfigMap::default() })
            .await
            .unwrap();
        namespaces.delete("team", &DeleteParams::default()).await.unwrap();
        let told = |f: &FakeApi| {
            let conditions = f.get::<Namespace>("", "team")?.status?.conditions?;
            conditions.into_iter().find(|c| c.type_ == "NamespaceContentRemaining" && c.status == "True")
        };
        let left = fake.wait_for(told).await.expect("condition");
        assert_eq!(left.message.as_deref(), Some("Some resources are remaining: pods. has 1 resource instances"));
        assert!(fake.get::<CachedPod>("team", "held").unwrap().metadata.deletion_timestamp.is_some());
        assert!(fake.get::<ConfigMap>("team", "map").is_some(), "deleted before the pod was gone");
        let patch = Patch::Merge(json!({"metadata": {"finalizers": null}}));
        pods.patch("held", &PatchParams::default(), &patch).await.unwrap();
        fake.wait_for(|f| f.get::<Namespace>("", "team").is_none().then_some(())).await.expect("gone");
    }

    #[tokio::test]
    async fn unavailable_api_group_blocks_namespace_but_not_content() {
        let fake = FakeApi::new();
        let config = Config::new("PEM".into(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        super::start(&context);
        let namespaces: Api<Namespace> = Api::all(fake.client());
        let namespace = Namespace { metadata: meta("team"), ..Namespace::default() };
        namespaces.create(&PostParams::default(), &namespace).await.unwrap();
        let maps: Api<ConfigMap> = Api::namespaced(fake.client(), "team");
        maps.create(&PostParams::default(), &ConfigMap { metadata: meta("map"), ..ConfigMap::default() })
            .await
            .unwrap();
        fake.fail_once("GET", "/apis/discovery.k8s.io/v1", Failure::new(503, "ServiceUnavailable", "nobody answers"));
        namespaces.delete("team", &DeleteParams::default()).await.unwrap();
        let told = |f: &FakeApi| {
            let conditions = f.get::<Namespace>("", "team")?.status?.conditions?;
            conditions.into_iter().find(|c| c.type_ == "NamespaceDeletionDiscoveryFailure" && c.status == "True")
        };
        let failure = fake.wait_for(told).await.expect("condition");
        assert!(failure.message.is_some_and(|message| message.ends_with("discovery.k8s.io/v1")));
        assert!(fake.get::<ConfigMap>("team", "map").is_none());
    }

    #[tokio::test]
    async fn delete_collection_timeout_is_not_a_failure() {
        let fake = FakeApi::new();
        let mut map = ConfigMap { metadata: meta("map"), ..ConfigMap::default() };
        map.metadata.namespace = Some("team".into());
        fake.put(&map).unwrap();
        let late = Failure::new(504, "Timeout", "request did not complete within the allotted timeout");
        fake.fail_once("DELETE", "/namespaces/team/configmaps", late);
        let content = super::content::delete_all(&fake.client(), "team").await;
        assert_eq!((content.failures.len(), content.remaining.values().sum::<usize>()), (0, 1), "{content:?}");
        assert!(super::content::delete_all(&fake.client(), "team").await.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn passes_do_not_grow_with_the_pods() {
        for size in [3, 30] {
            let fake = FakeApi::new();
            let namespaces: Api<Namespace> = Api::all(fake.client());
            let namespace = Namespace { metadata: meta("team"), ..Namespace::default() };
            namespaces.create(&PostParams::default(), &namespace).await.unwrap();
            let pods: Api<CachedPod> = Api::namespaced(fake.client(), "team");
            for number in 0..size {
                let mut held = CachedPod { metadata: meta(&format!("p{number}")), ..CachedPod::default() };
                held.metadata.finalizers = Some(vec!["example.com/hold".into()]);
                pods.create(&PostParams::default(), &held).await.unwrap();
            }
            let config = Config::new("PEM".into(), "10.42.0.0/16".parse().unwrap());
            namespaces.delete("team", &DeleteParams::default()).await.unwrap();
            super::start(&Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new()));
            fake.wait_for(|f| f.get::<Namespace>("", "team")?.status?.conditions).await.expect("the first pass");
            let mut ticks = tokio::time::interval(std::time::Duration::from_millis(2));
            let (started, patch) = (tokio::time::Instant::now(), json!({"metadata": {"finalizers": null}}));
            for number in 0..size {
                ticks.tick().await;
                pods.patch(&format!("p{number}"), &PatchParams::default(), &Patch::Merge(&patch)).await.unwrap();
            }
            fake.wait_for(|f| f.get::<Namespace>("", "team").is_none().then_some(())).await.expect("deleted");
            assert!(started.elapsed().as_millis() < 250, "the last pod triggers the second pass");
            let writes = fake.writes();
            let passes = writes.iter().filter(|write| write.starts_with("DELETE ") && write.ends_with("/team/pods"));
            assert_eq!(passes.count(), 1, "{writes:?}");
        }
    }
}
