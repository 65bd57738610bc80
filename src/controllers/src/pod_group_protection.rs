//! Protects a PodGroup from deletion while it has non-terminal pods, because more pods may join and they use its
//! ResourceClaims. The finalizer is added with the first pod.

use client::retry::optional;
use client::{Index, Informer, ObjectKey};
use k8s_openapi::api::scheduling::v1beta1::PodGroup;
use kube::api::{Patch, PatchParams};
use objects::devices::pod_claims::group_name;
use objects::pods::CachedPod;
use serde_json::json;

use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::pods;
use crate::pvc_protection::plan;
use crate::runner::{Next, Reconcile};

const FINALIZER: &str = "scheduling.k8s.io/podgroup-protection";

/// Pods that have not ended by their group, as `namespace/group`.
const BY_GROUP: Index<CachedPod> = Index {
    name: "groups",
    values: |pod| {
        group_of(pod).filter(|_| !pods::is_terminal(pod)).map(|group| group.to_string()).into_iter().collect()
    },
};

fn group_of(pod: &CachedPod) -> Option<ObjectKey> {
    group_name(pod).map(|name| ObjectKey::new(pod.metadata.namespace.clone().unwrap_or_default(), name))
}

struct Controller {
    context: Context,
    groups: Informer<PodGroup>,
    pods: Informer<CachedPod>,
}

pub(crate) fn start(context: &Context) {
    let (groups, pods) = (context.informers.of::<PodGroup>(), context.informers.of::<CachedPod>());
    let queue = context.queue("podgroup-protection");
    context.feed_own(&groups, &queue);
    context.feed_pods(&queue, |change| group_of(change.object()).into_iter().collect());
    let ready = vec![synced(&groups), synced(&pods)];
    context.run(queue, Controller { context: context.clone(), groups, pods }, ready);
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(group) = self.groups.get_key(&key) else { return Ok(Next::Done) };
        let in_use = !self.pods.by_index(&BY_GROUP, &key.to_string()).is_empty();
        let meta = &group.metadata;
        if !in_use && meta.deletion_timestamp.is_none() {
            return Ok(Next::Done);
        }
        if let Some(finalizers) = plan(meta, FINALIZER, in_use) {
            let patch = json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version,
                                            "finalizers": finalizers}});
            let api = self.context.api::<PodGroup>(&key.namespace);
            optional(api.patch(&key.name, &PatchParams::default(), &Patch::Merge(&patch)).await)?;
        }
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    #[tokio::test]
    async fn group_is_deleted_after_last_pod() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        let spec = json!({"schedulingPolicy": {"basic": {}}});
        let group = json!({"metadata": {"name": "g", "namespace": "ns"}, "spec": spec});
        fake.put(&serde_json::from_value::<PodGroup>(group).unwrap()).unwrap();
        let spec = json!({"containers": [], "schedulingGroup": {"podGroupName": "g"}});
        let pod = json!({"metadata": {"name": "p", "namespace": "ns"}, "spec": spec});
        fake.put(&serde_json::from_value::<CachedPod>(pod).unwrap()).unwrap();
        start(&context);
        let held = |fake: &FakeApi| fake.get::<PodGroup>("ns", "g")?.metadata.finalizers.filter(|all| !all.is_empty());
        assert_eq!(fake.wait_for(held).await.expect("a finalizer"), [FINALIZER]);
        fake.delete::<PodGroup>("ns", "g").unwrap();
        assert!(fake.get::<PodGroup>("ns", "g").is_some());
        fake.delete::<CachedPod>("ns", "p").unwrap();
        let gone = |fake: &FakeApi| fake.get::<PodGroup>("ns", "g").is_none().then_some(());
        fake.wait_for(gone).await.expect("the group goes with its pod");
        stop.cancel();
        context.drained().await;
    }
}
