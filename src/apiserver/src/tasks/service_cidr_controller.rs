//! The ServiceCIDR controller (see [`crate::state::alloc::service_cidrs`]). It marks a new ServiceCIDR as ready, and
//! keeps a deleted one while any Service needs it. It also keeps the default ServiceCIDR in sync with the
//! configuration. Runs on the leader.

use std::{net::IpAddr, sync::Arc, time::Duration};

use ipnet::IpNet;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use objects::{
    status::Status,
    strategy::{Part, deletion::rfc3339},
};
use serde_json::{Value, json};

use crate::{
    access::authn::{User, user::MASTERS},
    admission::Api,
    state::{
        alloc::{
            ServiceAllocations,
            service_cidrs::{STORAGE_PREFIX, cidrs, has_ready_status, is_terminating, stored},
        },
        request_scope::{RequestScope, WriteOptions},
    },
    support::encoded::{finalizers, metadata_mut},
    tasks::{bootstrap, writer::LoopbackWriter},
    verbs::rest::update::{self, UpdateMode, UpdateParams},
};

/// The ServiceCIDR that mirrors the configured CIDRs.
const DEFAULT_SERVICE_CIDR: &str = "kubernetes";
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const USER: &str = "system:serviceaccount:kube-system:service-cidrs-controller";
const MANAGER: &str = "service-cidr-controller";
/// By then every server has seen the deletion and stopped allocating from the CIDR.
const DELETION_GRACE_PERIOD: SignedDuration = SignedDuration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The next action for a ServiceCIDR.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    /// It is new: add the finalizer and mark it as ready.
    Admit,
    /// It is terminating, but Services still use its addresses.
    Hold,
    Wait(SignedDuration),
    Release,
}

/// `others` are the remaining CIDRs, and `allocated` the addresses of all Services.
fn step(range: &ServiceCIDR, others: &[IpNet], allocated: &[IpAddr], now: Timestamp) -> Step {
    let has_finalizer = range.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER);
    let Some(deleted) = &range.metadata.deletion_timestamp else {
        return if has_finalizer && has_ready_status(range, "True") { Step::Nothing } else { Step::Admit };
    };
    if !has_finalizer {
        return Step::Nothing;
    }
    let needs =
        |ip: &IpAddr| cidrs(range).any(|own| own.contains(ip)) && !others.iter().any(|other| other.contains(ip));
    if range.metadata.name.as_deref() == Some(DEFAULT_SERVICE_CIDR) || allocated.iter().any(needs) {
        return if has_ready_status(range, "False") { Step::Nothing } else { Step::Hold };
    }
    let left = DELETION_GRACE_PERIOD - now.duration_since(deleted.0);
    if left.is_positive() { Step::Wait(left) } else { Step::Release }
}

/// Syncs after each ServiceCIDR change, and after Service changes while one is terminating.
pub(crate) async fn run(api: Arc<Api>) {
    let (mut ranges, mut services) = match (api.watch_cache.kind(STORAGE_PREFIX), api.watch_cache.kind("services")) {
        (Ok(ranges), Ok(services)) => (ranges.changes(), services.changes()),
        (Err(error), _) | (_, Err(error)) => return tracing::error!(%error, "cannot watch ServiceCIDRs"),
    };
    loop {
        let NextSync { terminating, wait } = sync_or_retry(&api).await;
        let changed = tokio::select! {
            () = api.stop.cancelled() => return,
            changed = ranges.changed() => changed,
            changed = services.changed(), if terminating => changed,
            () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// What triggers the next sync.
struct NextSync {
    /// A ServiceCIDR is terminating, so changes to Services matter.
    terminating: bool,
    wait: Option<Duration>,
}

async fn sync_or_retry(api: &Arc<Api>) -> NextSync {
    sync(api, Timestamp::now()).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot update ServiceCIDRs; retrying");
        NextSync { terminating: false, wait: Some(RETRY_DELAY) }
    })
}

async fn sync(api: &Arc<Api>, now: Timestamp) -> Result<NextSync, Status> {
    let ranges = stored(api)?;
    if !ranges.iter().any(|range| matches_configuration(range, &api.config.service_cidrs)) {
        bootstrap::default_service_cidr(&LoopbackWriter::new(api)).await?;
    }
    let mut next_sync = NextSync { terminating: ranges.iter().any(is_terminating), wait: None };
    let staying = ranges.iter().filter(|range| !is_terminating(range)).flat_map(cidrs);
    let others: Vec<IpNet> = api.config.service_cidrs.iter().copied().chain(staying).collect();
    let allocated = if next_sync.terminating { allocated_addresses(api).await? } else { Vec::new() };
    for range in &ranges {
        let name = range.metadata.name.as_deref().unwrap_or_default();
        match step(range, &others, &allocated, now) {
            Step::Nothing => {}
            Step::Admit => {
                change(api, name, Part::Main, admit).await?;
                let ready = condition("True", "", "Kubernetes Service CIDR is ready", now);
                change(api, name, Part::Status, |range| range["status"]["conditions"] = json!([ready])).await?;
            }
            Step::Hold => {
                let why = "There are still IPAddresses referencing the ServiceCIDR, please remove them or create a new \
                           ServiceCIDR";
                let held = condition("False", "Terminating", why, now);
                change(api, name, Part::Status, |range| range["status"]["conditions"] = json!([held])).await?;
            }
            Step::Wait(left) => {
                let left = Duration::try_from(left).unwrap_or(RETRY_DELAY);
                next_sync.wait = Some(next_sync.wait.map_or(left, |wait| wait.min(left)));
            }
            Step::Release => change(api, name, Part::Main, release).await?,
        }
    }
    Ok(next_sync)
}

/// Whether this is the default ServiceCIDR and matches the configured CIDRs.
fn matches_configuration(range: &ServiceCIDR, configured: &[IpNet]) -> bool {
    range.metadata.name.as_deref() == Some(DEFAULT_SERVICE_CIDR) && cidrs(range).eq(configured.iter().map(IpNet::trunc))
}

/// The addresses of all Services, including those that other servers have just allocated.
async fn allocated_addresses(api: &Api) -> Result<Vec<IpAddr>, Status> {
    api.watch_cache.linearize().await?;
    let mut allocated = Vec::new();
    for entry in api.watch_cache.kind("services")?.list("", |_| true).entries {
        allocated.extend(ServiceAllocations::from_service(&entry.decode()?).addresses);
    }
    Ok(allocated)
}

fn condition(status: &str, reason: &str, message: &str, now: Timestamp) -> Value {
    json!({"type": "Ready", "status": status, "reason": reason, "message": message, "lastTransitionTime": rfc3339(now)})
}

fn admit(range: &mut Value) {
    if !finalizers(range).any(|finalizer| finalizer == FINALIZER) {
        let all: Vec<Value> = finalizers(range).chain([FINALIZER]).map(Value::from).collect();
        metadata_mut(range).insert("finalizers".into(), all.into());
    }
}

fn release(range: &mut Value) {
    let rest: Vec<Value> = finalizers(range).filter(|finalizer| *finalizer != FINALIZER).map(Value::from).collect();
    metadata_mut(range).insert("finalizers".into(), rest.into());
}

/// Updates a ServiceCIDR. After a deletion or conflict, the next sync handles it.
async fn change(api: &Arc<Api>, name: &str, part: Part, next: impl Fn(&mut Value) + Send + Sync) -> Result<(), Status> {
    let found = api.registry.load().find("networking.k8s.io/v1", "servicecidrs").cloned();
    let Some(resource) = found else { return Ok(()) };
    let subresource = if part == Part::Status { "status" } else { "" };
    let scope = RequestScope { resource, namespace: "", name, subresource };
    let user = User::new(USER, [MASTERS]);
    let options = WriteOptions { field_manager: MANAGER.into(), ..WriteOptions::default() };
    let change = UpdateParams { api, user: &user, part, options: &options, mode: UpdateMode::Plain };
    let next = |old: &Value| {
        let mut new = old.clone();
        next(&mut new);
        Ok(new)
    };
    match update::apply(&change, &scope, &mut Vec::new(), next).await {
        Err(status) if !status.is_not_found() && !status.is_conflict() => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELETED: &str = "2026-01-01T00:00:00Z";

    fn range(name: &str, deleted: bool, ready: &str) -> ServiceCIDR {
        let mut range = json!({
            "metadata": {"name": name, "finalizers": [FINALIZER]},
            "spec": {"cidrs": ["10.99.0.0/24"]},
            "status": {"conditions": [condition(ready, "", "", DELETED.parse().unwrap())]},
        });
        if deleted {
            range["metadata"]["deletionTimestamp"] = DELETED.into();
        }
        serde_json::from_value(range).unwrap()
    }

    fn after(seconds: i64) -> Timestamp {
        DELETED.parse::<Timestamp>().unwrap() + SignedDuration::from_secs(seconds)
    }

    #[test]
    fn new_service_cidr_gets_finalizer_and_becomes_ready() {
        assert_eq!(step(&range("more", false, "True"), &[], &[], after(0)), Step::Nothing);
        assert_eq!(step(&range("more", false, "Unknown"), &[], &[], after(0)), Step::Admit);
        let mut fresh = range("more", false, "True");
        fresh.metadata.finalizers = None;
        assert_eq!(step(&fresh, &[], &[], after(0)), Step::Admit);
        let mut object = json!({"metadata": {"finalizers": ["example.com/mine"]}});
        admit(&mut object);
        admit(&mut object);
        assert_eq!(object["metadata"]["finalizers"], json!(["example.com/mine", FINALIZER]));
        release(&mut object);
        assert_eq!(object["metadata"]["finalizers"], json!(["example.com/mine"]));
    }

    #[test]
    fn service_cidr_is_released_when_no_service_needs_it() {
        let allocated: [IpAddr; 2] = [[10, 99, 0, 7].into(), [10, 43, 0, 1].into()];
        let terminating = range("more", true, "True");
        assert_eq!(step(&terminating, &[], &allocated, after(60)), Step::Hold);
        assert_eq!(step(&range("more", true, "False"), &[], &allocated, after(60)), Step::Nothing, "said already");
        let wider: [IpNet; 1] = ["10.99.0.0/16".parse().unwrap()];
        assert_eq!(
            step(&terminating, &wider, &allocated, after(60)),
            Step::Release,
            "another range has the address too"
        );
        assert_eq!(step(&terminating, &[], &allocated[1..], after(4)), Step::Wait(SignedDuration::from_secs(6)));
        assert_eq!(step(&terminating, &[], &allocated[1..], after(10)), Step::Release);
    }

    #[test]
    fn default_service_cidr_is_kept() {
        let own: [IpNet; 1] = ["10.99.0.0/24".parse().unwrap()];
        assert_eq!(step(&range(DEFAULT_SERVICE_CIDR, true, "True"), &own, &[], after(60)), Step::Hold);
        assert!(
            matches_configuration(&range(DEFAULT_SERVICE_CIDR, false, "True"), &own)
                && !matches_configuration(&range("more", false, "True"), &own)
        );
        assert!(!matches_configuration(
            &range(DEFAULT_SERVICE_CIDR, false, "True"),
            &[own[0], "fd43::/112".parse().unwrap()]
        ));
    }
}
