//! Detects an external snapshot-controller. Drivers' charts deploy it under many names, but its image name is constant.
//! Anyone can use that image name, so a pod counts only if its ServiceAccount may create VolumeSnapshotContents, which
//! needs cluster-wide RBAC.
//!
//! The queue key is the ServiceAccount.

use std::collections::BTreeSet;
use std::time::Duration;

use client::{Change, Index, Informer, ObjectKey};
use k8s_openapi::api::authorization::v1::{ResourceAttributes, SubjectAccessReview, SubjectAccessReviewSpec};
use kube::api::PostParams;
use objects::pods::CachedPod;
use objects::snapshots::GROUP;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::pods;
use crate::runner::{Next, Reconcile};

/// True while an external snapshot-controller is running.
pub(crate) type ExternalControllerActive = watch::Receiver<bool>;

/// RBAC changes are not watched, so access is rechecked periodically. Until then both controllers, or neither, may be
/// active.
const RECHECK_INTERVAL: Duration = Duration::from_secs(300);

/// Ready pods with a snapshot-controller image, by ServiceAccount.
const BY_ACCOUNT: Index<CachedPod> = Index {
    name: "snapshot-controllers",
    values: |pod| account(pod).map(|account| account.to_string()).into_iter().collect(),
};

/// The ServiceAccount of a pod that appears to be an external snapshot-controller.
fn account(pod: &CachedPod) -> Option<ObjectKey> {
    let spec = pod.spec.as_ref()?;
    let mut images = spec.containers.iter().filter_map(|container| container.image.as_deref());
    if !pods::is_active(pod) || !pods::is_ready(pod) || !images.any(is_snapshot_controller_image) {
        return None;
    }
    // A pod without a ServiceAccount is a mirror pod, and has no API access.
    let name = spec.service_account_name.as_deref().filter(|name| !name.is_empty())?;
    Some(ObjectKey::new(pod.metadata.namespace.clone().unwrap_or_default(), name))
}

fn is_snapshot_controller_image(image: &str) -> bool {
    let image = image.split('@').next().unwrap_or_default();
    let image = image.rsplit('/').next().unwrap_or_default();
    image.split(':').next().is_some_and(|name| name.ends_with("snapshot-controller"))
}

/// The ServiceAccounts whose snapshot-controller pod appeared or disappeared.
fn concerned(change: &Change<CachedPod>) -> Vec<ObjectKey> {
    let (before, now) = (change.old().and_then(|old| account(old)), account(change.object()));
    if change.old().is_some() && before == now { Vec::new() } else { before.into_iter().chain(now).collect() }
}

struct ExternalDetector {
    context: Context,
    pods: Informer<CachedPod>,
    /// The ServiceAccounts of running external snapshot-controllers.
    active_accounts: Mutex<BTreeSet<ObjectKey>>,
    active: watch::Sender<bool>,
}

pub(crate) fn start(context: &Context) -> ExternalControllerActive {
    let (others, relief) = ExternalDetector::new(context);
    let queue = context.queue("snapshot-controllers");
    context.feed(&others.pods, &queue, concerned);
    let ready = vec![synced(&others.pods)];
    context.run(queue, others, ready);
    relief
}

impl ExternalDetector {
    fn new(context: &Context) -> (Self, ExternalControllerActive) {
        let (active, receiver) = watch::channel(false);
        let (context, pods) = (context.clone(), context.informers.of());
        (Self { context, pods, active_accounts: Mutex::default(), active }, receiver)
    }

    /// Whether the account may create VolumeSnapshotContents, which a driver's sidecar cannot.
    async fn is_authorized(&self, account: &ObjectKey) -> Result<bool, ReconcileError> {
        let attributes = ResourceAttributes {
            group: Some(GROUP.to_owned()),
            resource: Some("volumesnapshotcontents".to_owned()),
            verb: Some("create".to_owned()),
            version: Some("v1".to_owned()),
            ..ResourceAttributes::default()
        };
        let (namespace, name) = (&account.namespace, &account.name);
        let groups = [
            "system:serviceaccounts".to_owned(),
            format!("system:serviceaccounts:{namespace}"),
            "system:authenticated".to_owned(),
        ];
        let spec = SubjectAccessReviewSpec {
            user: Some(format!("system:serviceaccount:{namespace}:{name}")),
            groups: Some(groups.into()),
            resource_attributes: Some(attributes),
            ..SubjectAccessReviewSpec::default()
        };
        let review = SubjectAccessReview { spec, ..SubjectAccessReview::default() };
        let api = self.context.cluster_api::<SubjectAccessReview>();
        let responded = api.create(&PostParams::default(), &review).await?;
        Ok(responded.status.is_some_and(|status| status.allowed))
    }

    fn set_active(&self, account: ObjectKey, works: bool) {
        let mut at_work = self.active_accounts.lock();
        if works {
            at_work.insert(account);
        } else {
            at_work.remove(&account);
        }
        let is_relieved = !at_work.is_empty();
        self.active.send_if_modified(|known| std::mem::replace(known, is_relieved) != is_relieved);
    }
}

impl Reconcile for ExternalDetector {
    async fn reconcile(&self, account: ObjectKey) -> Result<Next, ReconcileError> {
        let is_there = !self.pods.by_index(&BY_ACCOUNT, &account.to_string()).is_empty();
        let works = is_there && self.is_authorized(&account).await?;
        self.set_active(account, works);
        Ok(if is_there { Next::After(RECHECK_INTERVAL) } else { Next::Done })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::Informers;
    use client::testing::FakeApi;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;
    use crate::pods::fixture::ready;

    fn pod(image: &str) -> CachedPod {
        let mut pod = ready("other", "n", 0);
        let spec = pod.spec.as_mut().unwrap();
        spec.containers = serde_json::from_value(json!([{"name": "c", "image": image}])).unwrap();
        spec.service_account_name = Some("driver".to_owned());
        pod
    }

    #[tokio::test]
    async fn pod_counts_only_if_service_account_is_authorized() {
        let fake = FakeApi::new();
        let mut other = pod("registry.k8s.io:443/sig-storage/snapshot-controller:v8.6.0");
        fake.put(&other).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, CancellationToken::new());
        let (others, relief) = ExternalDetector::new(&context);
        assert!(others.pods.until("ns", "other", |_| true).await);
        let account = ObjectKey::new("ns", "driver");
        assert_eq!(others.reconcile(account.clone()).await.unwrap(), Next::After(RECHECK_INTERVAL));
        assert!(!*relief.borrow(), "a tenant's");
        fake.allow("system:serviceaccount:ns:driver");
        others.reconcile(account.clone()).await.unwrap();
        assert!(*relief.borrow());
        other.status.as_mut().unwrap().phase = Some("Failed".into());
        fake.put(&other).unwrap();
        assert!(others.pods.until("ns", "other", pods::is_terminal).await);
        assert_eq!(others.reconcile(account).await.unwrap(), Next::Done);
        assert!(!*relief.borrow());
    }

    #[test]
    fn enqueues_account_when_pods_change() {
        let other = Arc::new(pod("a/csi-snapshot-controller@sha256:00"));
        let of = |old: &Arc<CachedPod>, new: &Arc<CachedPod>| {
            concerned(&Change::Modified { old: old.clone(), new: new.clone() })
        };
        let driver = [ObjectKey::new("ns", "driver")];
        assert_eq!(concerned(&Change::Added(other.clone())), driver);
        assert!(of(&other, &other).is_empty(), "its status alone has changed");
        let plain = Arc::new(pod("a/snapshot-controller/web:1"));
        assert_eq!((of(&other, &plain), of(&plain, &other)), (driver.to_vec(), driver.to_vec()));
        assert!(of(&plain, &plain).is_empty());
        let mut of_node = (*other).clone();
        of_node.spec.as_mut().unwrap().service_account_name = None;
        assert!(concerned(&Change::Added(Arc::new(of_node))).is_empty(), "a static pod has no account");
        assert_eq!(concerned(&Change::Deleted(other)), driver);
    }
}
