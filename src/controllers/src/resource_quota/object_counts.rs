//! Counts objects of arbitrary resources for quotas. A metadata-only informer starts when the first quota names the
//! resource.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::informer::Observed;
use client::{Change, Informer, ObjectKey};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ResourceQuota;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use kube::core::DynamicObject;
use kube::core::metadata::PartialObjectMeta;
use objects::crd_summary::Definition;
use objects::pods::CachedPod;
use objects::quota::{self, Source};
use objects::resources::{Amounts, add};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::feed;
use crate::context::Context;
use crate::discovery::{self, Discovered};
use crate::error::ReconcileError;
use crate::queue::Queue;

type Meta = PartialObjectMeta<DynamicObject>;

struct Watched {
    informer: Informer<Meta>,
    stop: CancellationToken,
}

/// How long discovery results are cached. CRD changes invalidate them at once, but aggregated APIs send no
/// notification.
const DISCOVERY_TTL: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Kinds {
    watched: BTreeMap<Source, Watched>,
    /// Cached discovery and its expiry, because a quota may name any number of unknown resources.
    served: Option<(Instant, Arc<Discovered>)>,
    /// The number of CRD changes seen so far.
    changes: u64,
}

type Shared = Arc<Mutex<Kinds>>;

/// Counts objects of any kind.
pub(super) struct ObjectCounter {
    context: Context,
    quotas: Informer<ResourceQuota>,
    queue: Queue,
    kinds: Shared,
    devices: OnceLock<(Informer<ResourceClaim>, Informer<DeviceClass>)>,
}

impl ObjectCounter {
    pub(super) fn new(context: &Context, quotas: &Informer<ResourceQuota>, queue: &Queue) -> Self {
        let definitions = context.informers.of::<Definition>();
        let kinds = Shared::default();
        let (all, later, watched) = (quotas.clone(), queue.clone(), kinds.clone());
        context.feed(&definitions, queue, move |change| {
            invalidate_discovery(&watched);
            let is_other = change.old().is_some_and(|old| old.spec != change.object().spec);
            // The watched version may no longer be served.
            if is_other || matches!(change, Change::Deleted(_)) {
                forget(&watched, change.object());
            }
            // Discovery lags slightly behind a CRD change.
            if is_other || change.old().is_none_or(|old| old.status != change.object().status) {
                let counting = all.list().into_iter().filter(|quota| counts_kind_of(quota, change));
                counting.for_each(|quota| later.add_after(ObjectKey::of(&*quota), Duration::from_secs(1)));
            }
            Vec::new()
        });
        Self { context: context.clone(), quotas: quotas.clone(), queue: queue.clone(), kinds, devices: OnceLock::new() }
    }

    /// The usage of `source` in a namespace. Does not wait for the informer to sync: a resource may never be listable,
    /// for example if its conversion webhook is down, and would block all quotas.
    pub(super) async fn used(&self, namespace: &str, source: &Source) -> Result<Amounts, ReconcileError> {
        let Source::Objects { group, plural } = source else { return self.devices(namespace) };
        let informer = match self.watched(source) {
            Some(informer) => Some(informer),
            None => self.watch(source, group, plural).await?,
        };
        let Some(informer) = informer else { return Ok(Amounts::new()) };
        check_listed(&informer, plural)?;
        let mut used = Amounts::new();
        let one = quota::of_object(group, plural);
        informer.in_namespace(namespace).iter().for_each(|_| add(&mut used, &one));
        Ok(used)
    }

    fn devices(&self, namespace: &str) -> Result<Amounts, ReconcileError> {
        let (claims, classes) = self.devices.get_or_init(|| {
            let claims = self.context.informers.of::<ResourceClaim>();
            feed(&self.context, &claims, &self.quotas, &self.queue, |old, new| {
                old.spec != new.spec || old.metadata.owner_references != new.metadata.owner_references
            });
            let (classes, quotas) = (self.context.informers.of::<DeviceClass>(), self.quotas.clone());
            self.context.feed(&classes, &self.queue, move |_| {
                quotas.list().iter().map(|quota| ObjectKey::of(&**quota)).collect()
            });
            (claims, classes)
        });
        check_listed(claims, "resourceclaims")?;
        check_listed(classes, "deviceclasses")?;
        let (claims, classes) = (claims.in_namespace(namespace), classes.list());
        let classes: Vec<&DeviceClass> = classes.iter().map(AsRef::as_ref).collect();
        let (pods, now) = (self.context.informers.of::<CachedPod>(), Timestamp::now());
        let pod_usage =
            |name: &str| pods.get(namespace, name).map(|pod| quota::of_pod(&pod.to_pod(), now)).unwrap_or_default();
        let mut used = quota::extended::of_claims(claims.iter().map(AsRef::as_ref), &classes, pod_usage);
        claims.iter().for_each(|claim| add(&mut used, &quota::of_device_claim(claim)));
        Ok(used)
    }

    fn watched(&self, source: &Source) -> Option<Informer<Meta>> {
        self.kinds.lock().watched.get(source).map(|watched| watched.informer.clone())
    }

    /// The resources that the API server serves, from discovery.
    async fn served(&self) -> Result<Arc<Discovered>, ReconcileError> {
        let changes = {
            let kinds = self.kinds.lock();
            if let Some((until, served)) = &kinds.served
                && Instant::now() < *until
            {
                return Ok(served.clone());
            }
            kinds.changes
        };
        let found = Arc::new(discovery::discover(&self.context.client).await?);
        let mut kinds = self.kinds.lock();
        if kinds.changes == changes {
            kinds.served = Some((Instant::now() + DISCOVERY_TTL, found.clone()));
        }
        Ok(found)
    }

    /// Starts watching a kind, if it exists.
    async fn watch(
        &self,
        source: &Source,
        group: &str,
        plural: &str,
    ) -> Result<Option<Informer<Meta>>, ReconcileError> {
        let found = self.served().await?;
        let kind = found.kinds.iter().find(|kind| kind.resource.group == group && kind.resource.plural == plural);
        let of_group = format!("{group}/");
        if kind.is_none() && found.failed.iter().any(|version| version.starts_with(&of_group)) {
            return Err(ReconcileError::Blocked(format!("cannot count {plural} of {group:?}: API discovery failed")));
        }
        let Some(kind) = kind.filter(|kind| kind.namespaced && kind.supports("list") && kind.supports("watch")) else {
            return Ok(None);
        };
        let mut kinds = self.kinds.lock();
        if let Some(watched) = kinds.watched.get(source) {
            return Ok(Some(watched.informer.clone()));
        }
        let stop = self.context.stop.child_token();
        let informer = self.context.informers.metadata(&kind.resource, stop.clone());
        feed(&self.context, &informer, &self.quotas, &self.queue, |_, _| false);
        kinds.watched.insert(source.clone(), Watched { informer: informer.clone(), stop });
        Ok(Some(informer))
    }
}

fn check_listed<K: Observed>(informer: &Informer<K>, plural: &str) -> Result<(), ReconcileError> {
    let refused = || ReconcileError::Blocked(format!("cannot count {plural}: the informer has not synced yet"));
    informer.is_synced().then_some(()).ok_or_else(refused)
}

fn source_of(definition: &Definition) -> Source {
    Source::of_resource(&definition.spec.group, &definition.spec.names.plural)
}

/// Invalidates the discovery cache.
fn invalidate_discovery(kinds: &Shared) {
    let mut kinds = kinds.lock();
    kinds.changes += 1;
    kinds.served = None;
}

fn forget(kinds: &Shared, definition: &Definition) {
    let removed = kinds.lock().watched.remove(&source_of(definition));
    if let Some(watched) = removed {
        watched.stop.cancel();
    }
}

/// Whether a quota counts the objects of a CRD.
fn counts_kind_of(quota: &ResourceQuota, change: &Change<Definition>) -> bool {
    let source = source_of(change.object());
    let hard = quota.spec.iter().flat_map(|spec| spec.hard.iter().flatten());
    hard.into_iter().any(|(name, _)| Source::of(name).as_ref() == Some(&source))
}
