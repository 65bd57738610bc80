//! What becomes of the ranges that ServiceCIDR objects add ([`crate::state::alloc::ranges`]): a new one is admitted; one that is to go
//! stays for as long as a Service needs it. The one that shows the configured ranges is kept so. Done by the server whose store leads.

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
    plain::encoded::{finalizers, metadata_mut},
    state::{
        alloc::{
            Held,
            ranges::{RANGES, cidrs, is_leaving, says, stored},
        },
        place::{Place, WriteOptions},
    },
    tasks::{bootstrap, writer::Writer},
    verbs::rest::update::{self, Change, Mode},
};

/// The object that shows the configured ranges.
const CONFIGURED: &str = "kubernetes";
const FINALIZER: &str = "networking.k8s.io/service-cidr-finalizer";
const USER: &str = "system:serviceaccount:kube-system:service-cidrs-controller";
const MANAGER: &str = "service-cidr-controller";
/// By then every server knows that a range is going away, and gives out nothing more of it.
const GRACE: SignedDuration = SignedDuration::from_secs(10);
const PAUSE: Duration = Duration::from_secs(5);

/// What is to be done with an object next.
#[derive(Debug, PartialEq, Eq)]
enum Step {
    Nothing,
    /// It is new: keep it from going at once, and let it be used.
    Admit,
    /// It is to go, and Services have addresses of it.
    Hold,
    Wait(SignedDuration),
    Release,
}

/// `others` are the ranges that stay, `taken` the addresses of all Services.
fn step(range: &ServiceCIDR, others: &[IpNet], taken: &[IpAddr], now: Timestamp) -> Step {
    let is_kept = range.metadata.finalizers.iter().flatten().any(|finalizer| finalizer == FINALIZER);
    let Some(deleted) = &range.metadata.deletion_timestamp else {
        return if is_kept && says(range, "True") { Step::Nothing } else { Step::Admit };
    };
    if !is_kept {
        return Step::Nothing;
    }
    let needs =
        |ip: &IpAddr| cidrs(range).any(|own| own.contains(ip)) && !others.iter().any(|other| other.contains(ip));
    if range.metadata.name.as_deref() == Some(CONFIGURED) || taken.iter().any(needs) {
        return if says(range, "False") { Step::Nothing } else { Step::Hold };
    }
    let left = GRACE - now.duration_since(deleted.0);
    if left.is_positive() { Step::Wait(left) } else { Step::Release }
}

/// Looks at all objects after each change of one, and of Services while one is to go.
pub(crate) async fn run(api: Arc<Api>) {
    let (mut ranges, mut services) = match (api.hub.kind(RANGES), api.hub.kind("services")) {
        (Ok(ranges), Ok(services)) => (ranges.changes(), services.changes()),
        (Err(error), _) | (_, Err(error)) => return tracing::error!(%error, "cannot watch the ranges of cluster IPs"),
    };
    loop {
        let Outlook { leaving, wait } = look(&api).await;
        let changed = tokio::select! {
            () = api.stop.cancelled() => return,
            changed = ranges.changed() => changed,
            changed = services.changed(), if leaving => changed,
            () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => Ok(()),
        };
        if changed.is_err() {
            return;
        }
    }
}

/// What to wait for.
struct Outlook {
    /// An object is to go: it matters which addresses Services have.
    leaving: bool,
    wait: Option<Duration>,
}

async fn look(api: &Arc<Api>) -> Outlook {
    once(api, Timestamp::now()).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot write what becomes of a range of cluster IPs");
        Outlook { leaving: false, wait: Some(PAUSE) }
    })
}

async fn once(api: &Arc<Api>, now: Timestamp) -> Result<Outlook, Status> {
    let ranges = stored(api)?;
    if !ranges.iter().any(|range| shows(range, &api.config.service_cidrs)) {
        bootstrap::service_range(&Writer::new(api)).await?;
    }
    let mut outlook = Outlook { leaving: ranges.iter().any(is_leaving), wait: None };
    let staying = ranges.iter().filter(|range| !is_leaving(range)).flat_map(cidrs);
    let others: Vec<IpNet> = api.config.service_cidrs.iter().copied().chain(staying).collect();
    let taken = if outlook.leaving { taken(api).await? } else { Vec::new() };
    for range in &ranges {
        let name = range.metadata.name.as_deref().unwrap_or_default();
        match step(range, &others, &taken, now) {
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
                let left = Duration::try_from(left).unwrap_or(PAUSE);
                outlook.wait = Some(outlook.wait.map_or(left, |wait| wait.min(left)));
            }
            Step::Release => change(api, name, Part::Main, release).await?,
        }
    }
    Ok(outlook)
}

/// Whether this object shows the configured ranges as they are.
fn shows(range: &ServiceCIDR, configured: &[IpNet]) -> bool {
    range.metadata.name.as_deref() == Some(CONFIGURED) && cidrs(range).eq(configured.iter().map(IpNet::trunc))
}

/// The addresses of all Services, those that other servers have just given out among them.
async fn taken(api: &Api) -> Result<Vec<IpAddr>, Status> {
    api.hub.linearize().await?;
    let mut taken = Vec::new();
    for entry in api.hub.kind("services")?.list("", |_| true).entries {
        taken.extend(Held::of(&entry.decode()?).addresses);
    }
    Ok(taken)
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

/// Changes an object; one that is gone, or that somebody else has changed, is looked at again.
async fn change(api: &Arc<Api>, name: &str, part: Part, next: impl Fn(&mut Value) + Send + Sync) -> Result<(), Status> {
    let found = api.registry.load().find("networking.k8s.io/v1", "servicecidrs").cloned();
    let Some(resource) = found else { return Ok(()) };
    let subresource = if part == Part::Status { "status" } else { "" };
    let place = Place { resource, namespace: "", name, subresource };
    let user = User::new(USER, [MASTERS]);
    let options = WriteOptions { field_manager: MANAGER.into(), ..WriteOptions::default() };
    let change = Change { api, user: &user, part, options: &options, mode: Mode::Plain };
    let next = |old: &Value| {
        let mut new = old.clone();
        next(&mut new);
        Ok(new)
    };
    match update::apply(&change, &place, &mut Vec::new(), next).await {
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
    fn a_new_range_is_kept_and_used() {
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
    fn a_range_goes_when_no_service_needs_it() {
        let taken: [IpAddr; 2] = [[10, 99, 0, 7].into(), [10, 43, 0, 1].into()];
        let leaving = range("more", true, "True");
        assert_eq!(step(&leaving, &[], &taken, after(60)), Step::Hold);
        assert_eq!(step(&range("more", true, "False"), &[], &taken, after(60)), Step::Nothing, "said already");
        let wider: [IpNet; 1] = ["10.99.0.0/16".parse().unwrap()];
        assert_eq!(step(&leaving, &wider, &taken, after(60)), Step::Release, "another range has the address too");
        assert_eq!(step(&leaving, &[], &taken[1..], after(4)), Step::Wait(SignedDuration::from_secs(6)));
        assert_eq!(step(&leaving, &[], &taken[1..], after(10)), Step::Release);
    }

    #[test]
    fn the_configured_range_stays() {
        let own: [IpNet; 1] = ["10.99.0.0/24".parse().unwrap()];
        assert_eq!(step(&range(CONFIGURED, true, "True"), &own, &[], after(60)), Step::Hold);
        assert!(shows(&range(CONFIGURED, false, "True"), &own) && !shows(&range("more", false, "True"), &own));
        assert!(!shows(&range(CONFIGURED, false, "True"), &[own[0], "fd43::/112".parse().unwrap()]));
    }
}
