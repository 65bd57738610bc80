//! Tracks the live servers and maintains the endpoints of the `kubernetes` Service, through which pods, agents and
//! clients find them.
//!
//! With several servers, each keeps its own key in the store under a 15-second lease. The key is removed when the
//! server stops, leaves the cluster or has a full disk, and expires if the server crashes. The leader updates the
//! endpoints whenever the set changes. A single server needs no key: it writes its own endpoint, and no timer runs.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use objects::status::Status;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use storage::{KeyValue, LeaseId, MemberId, Op, RangeRequest, Store, StoreError, Txn, WatchRequest, prefix_end};

use crate::{
    admission::Api,
    state::{request_scope::RequestScope, store},
    support::{
        encoded::{self, meta_str},
        keys,
    },
    tasks::writer::LoopbackWriter,
    verbs::rest::delete::delete_object,
};

/// The storage prefix of the live servers. It has no API kind.
const PREFIX: &str = "rk.io/servers";
/// How long a crashed server stays in the endpoints.
const LEASE_TTL: Duration = Duration::from_secs(15);
/// The lease renewal interval. Renewals do not write to disk.
const RENEW_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The timeout for revoking the lease.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(2);
const ENDPOINTS: &str = "endpoints";
const SLICES: &str = "discovery.k8s.io/endpointslices";
const SLICES_API: &str = "discovery.k8s.io/v1";
const SERVICE: &str = "kubernetes";
/// The label that marks the additional EndpointSlices as rk's.
const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
const MANAGER: &str = "rk";

/// The record that a server keeps under its lease.
#[derive(Debug, Serialize, Deserialize, PartialEq, Eq)]
struct Server {
    address: SocketAddr,
}

fn key_of(member: MemberId) -> Bytes {
    keys::object(PREFIX, "", &format!("{member:016x}"))
}

/// Whether pods could reach this address. In a pod, a loopback address means the pod itself.
fn is_reachable(address: SocketAddr) -> bool {
    !address.ip().is_loopback() && !address.ip().is_unspecified()
}

/// Keeps this server's lease alive until it stops, except while its disk is full.
pub(crate) async fn maintain_lease(api: Arc<Api>) {
    let mut own = api.advertise.subscribe();
    let address = *own.borrow();
    if !is_reachable(address) {
        tracing::warn!(ip = %address.ip(), "the advertised address is not reachable from pods; the kubernetes Service gets no endpoint for \
             this server");
    }
    let store = &api.config.store;
    let mut members = store.member_changes();
    let mut lease = None;
    loop {
        let address = *own.borrow_and_update();
        // An unreachable address may later be replaced by a reachable one.
        let several = members.current().len() > 1 && is_reachable(address);
        let full = store.is_disk_full();
        if let Some(lease) = lease.take_if(|_| full) {
            // The other servers commit the revocation, so it needs no space on this one.
            revoke_lease(store, lease).await;
        }
        let listed = several && !full;
        let kept = async { if listed { renew_or_register(&api, &mut lease, address).await } else { Duration::MAX } };
        let Some(delay) = api.stop.run_until_cancelled(kept).await else { break };
        tokio::select! {
            () = api.stop.cancelled() => break,
            // A single server only waits for new members.
            () = tokio::time::sleep(delay), if listed => {}
            () = store.wait_for_disk_full(!full) => {}
            changed = members.next() => if changed.is_none() { return },
            // Write the key again, under a new lease.
            Ok(()) = own.changed() => lease = None,
        }
    }
    if let Some(lease) = lease {
        revoke_lease(store, lease).await;
    }
}

/// Skipped without a leader: the revocation could not commit, and it would delay the store's shutdown.
async fn revoke_lease(store: &Store, lease: LeaseId) {
    if store.reachable_leader().is_none()
        || !matches!(tokio::time::timeout(REVOKE_TIMEOUT, store.lease_revoke(lease)).await, Ok(Ok(())))
    {
        tracing::debug!("cannot revoke the server lease; the endpoint is removed when the lease expires");
    }
}

/// Renews the lease, or writes the key under a new one. Returns the delay until the next renewal.
async fn renew_or_register(api: &Api, lease: &mut Option<LeaseId>, address: SocketAddr) -> Duration {
    let outcome = match *lease {
        Some(id) => api.config.store.lease_renew(id).await.map(drop),
        None => Err(StoreError::LeaseNotFound(0)),
    };
    let outcome = match outcome {
        Err(StoreError::LeaseNotFound(_)) => register(api, address).await.map(|id| *lease = Some(id)),
        outcome => outcome,
    };
    match outcome {
        Ok(()) => RENEW_INTERVAL,
        Err(error) => {
            tracing::debug!(%error, "cannot renew the server lease; retrying");
            RETRY_DELAY
        }
    }
}

async fn register(api: &Api, address: SocketAddr) -> Result<LeaseId, StoreError> {
    let store = &api.config.store;
    // A server that has not caught up cannot serve requests.
    store.read_barrier().await?;
    let lease = store.lease_grant(0, LEASE_TTL).await?.id;
    let value = serde_json::to_vec(&Server { address }).unwrap_or_default().into();
    let put = Op::Put { key: key_of(store.node_id()), value, lease, prev_kv: false };
    store.txn(Txn { success: vec![put], ..Txn::default() }).await?;
    Ok(lease)
}

/// Updates the endpoints whenever the set of servers changes or another client modifies them. Runs on the leader.
pub(crate) async fn publish(api: Arc<Api>) {
    let store = &api.config.store;
    let mut members = store.member_changes();
    let watch = |key: Bytes, end: Option<Bytes>| store.watch(WatchRequest { key, end, from: 0, prev_kv: false });
    let own = |prefix: &str| watch(keys::object(prefix, "default", SERVICE), None);
    let mut address = api.advertise.subscribe();
    loop {
        let servers = keys::collection(PREFIX, "");
        let end = prefix_end(servers.as_bytes());
        // Start the watches before reading. A watch that ends triggers a sync, like a change.
        let watches = (watch(servers.into(), Some(end)), own(ENDPOINTS), own(SLICES));
        let (Ok(mut servers), Ok(mut endpoints), Ok(mut slice)) = watches else { return };
        address.mark_unchanged();
        let outcome = write_endpoints(&api).await;
        if let Err(error) = &outcome {
            tracing::warn!(%error, "cannot write the endpoints of the kubernetes service");
        }
        tokio::select! {
            () = api.stop.cancelled() => return,
            _ = servers.next() => {}
            _ = endpoints.next() => {}
            _ = slice.next() => {}
            Ok(()) = address.changed() => {}
            changed = members.next() => if changed.is_none() { return },
            () = tokio::time::sleep(RETRY_DELAY), if outcome.is_err() => {}
        }
    }
}

fn all(api: &Api, prefix: &str) -> Result<Vec<KeyValue>, Status> {
    store::range_local(api, &RangeRequest::prefix(prefix.to_owned()))
}

/// Returns the last segment of the key.
fn name_of(kv: &KeyValue) -> Option<&str> {
    std::str::from_utf8(&kv.key).ok()?.rsplit('/').next()
}

/// The addresses of the live servers, including this one. Keys of removed members are ignored.
fn live_servers(api: &Api) -> Result<BTreeSet<SocketAddr>, Status> {
    let store = &api.config.store;
    let me = store.node_id();
    let members = store.member_changes().current();
    let mut live: BTreeSet<_> = [*api.advertise.borrow()].into_iter().filter(|own| is_reachable(*own)).collect();
    for kv in all(api, &keys::collection(PREFIX, ""))? {
        let member = name_of(&kv).and_then(|name| MemberId::from_str_radix(name, 16).ok());
        if member.is_some_and(|member| member != me && members.contains(&member)) {
            live.insert(serde_json::from_slice::<Server>(&kv.value).map_err(Status::internal)?.address);
        }
    }
    Ok(live)
}

/// Servers grouped by IP family and port, because one EndpointSlice has one of each.
type Groups = BTreeMap<(bool, u16), Vec<String>>;

fn groups(servers: &BTreeSet<SocketAddr>) -> Groups {
    let mut groups = Groups::new();
    for server in servers {
        groups.entry((server.is_ipv6(), server.port())).or_default().push(server.ip().to_string());
    }
    groups
}

/// Brings the endpoints of the `kubernetes` Service up to date.
pub(crate) async fn write_endpoints(api: &Arc<Api>) -> Result<(), Status> {
    if api.config.service_cidrs.is_empty() {
        return Ok(());
    }
    let groups = groups(&live_servers(api)?);
    // Stale endpoints are better than none.
    if groups.is_empty() {
        return Ok(());
    }
    let writer = LoopbackWriter::new(api);
    writer.ensure_own("v1", "endpoints", endpoints_object(&groups), copy_fields(&["subsets"])).await?;
    let slices = slice_objects(&groups);
    for slice in &slices {
        let complete = copy_fields(&["endpoints", "ports"]);
        writer.ensure_own(SLICES_API, "endpointslices", slice.clone(), complete).await?;
    }
    remove_slices(api, &slices).await
}

fn copy_fields(fields: &'static [&'static str]) -> impl Fn(&mut Value, &Value) -> bool + Send + Sync {
    move |object, desired| {
        for field in fields {
            object[*field] = desired[*field].clone();
        }
        true
    }
}

fn port_of(port: u16) -> Value {
    json!({"name": "https", "port": port, "protocol": "TCP"})
}

fn endpoints_object(groups: &Groups) -> Value {
    let mut by_port: BTreeMap<u16, Vec<Value>> = BTreeMap::new();
    for ((_, port), addresses) in groups {
        by_port.entry(*port).or_default().extend(addresses.iter().map(|ip| json!({ "ip": ip })));
    }
    let subsets = by_port.into_iter().map(|(port, ips)| json!({"addresses": ips, "ports": [port_of(port)]}));
    json!({
        "metadata": {
            "name": SERVICE,
            "namespace": "default",
            "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"},
        },
        "subsets": subsets.collect::<Vec<_>>(),
    })
}

/// One EndpointSlice per group. As upstream, the first has the Service's name.
fn slice_objects(groups: &Groups) -> Vec<Value> {
    let slice = |(index, ((ipv6, port), addresses)): (usize, (&(bool, u16), &Vec<String>))| {
        let family = if *ipv6 { "IPv6" } else { "IPv4" };
        let mut labels = json!({"kubernetes.io/service-name": SERVICE});
        let mut name = SERVICE.to_owned();
        if index > 0 {
            labels[MANAGED_BY_LABEL] = MANAGER.into();
            name = format!("{SERVICE}-{}-{port}", family.to_lowercase());
        }
        let ready = |ip: &String| json!({"addresses": [ip], "conditions": {"ready": true}});
        json!({
            "metadata": {"name": name, "namespace": "default", "labels": labels},
            "addressType": family,
            "endpoints": addresses.iter().map(ready).collect::<Vec<_>>(),
            "ports": [port_of(*port)],
        })
    };
    groups.iter().enumerate().map(slice).collect()
}

/// Deletes the EndpointSlices of groups that no longer exist.
async fn remove_slices(api: &Arc<Api>, desired: &[Value]) -> Result<(), Status> {
    let is_ours = |slice: &Value| {
        let labels = slice.pointer("/metadata/labels");
        labels.is_some_and(|labels| {
            labels[MANAGED_BY_LABEL] == MANAGER && labels["kubernetes.io/service-name"] == SERVICE
        })
    };
    for kv in all(api, &(keys::collection(SLICES, "default") + SERVICE + "-"))? {
        let Some(name) = name_of(&kv).filter(|name| desired.iter().all(|slice| meta_str(slice, "name") != *name))
        else {
            continue;
        };
        let table = api.registry.table();
        let Some(resource) = table.find(SLICES_API, "endpointslices") else { continue };
        if !is_ours(&encoded::decode(&kv.value, kv.mod_revision)?) {
            continue;
        }
        let scope = RequestScope { resource: resource.clone(), namespace: "default", name, subresource: "" };
        let user = LoopbackWriter::user();
        match delete_object(api, &user, &scope, &Default::default(), false, &mut Vec::new(), None).await {
            Err(status) if !status.is_not_found() => return Err(status),
            _ => {}
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(list: &[&str]) -> BTreeSet<SocketAddr> {
        list.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn servers_on_one_port_share_a_slice() {
        let groups = groups(&servers(&["10.0.0.2:6443", "10.0.0.1:6443"]));
        let slices = slice_objects(&groups);
        assert_eq!(slices.len(), 1);
        assert_eq!(slices[0]["metadata"]["name"], "kubernetes");
        assert_eq!(slices[0]["endpoints"][1]["addresses"], json!(["10.0.0.2"]));
        assert_eq!(
            endpoints_object(&groups)["subsets"][0]["addresses"],
            json!([{"ip": "10.0.0.1"}, {"ip": "10.0.0.2"}])
        );
    }

    #[test]
    fn other_ports_and_families_get_separate_slices() {
        let groups = groups(&servers(&["10.0.0.1:6443", "10.0.0.2:7443", "[fd00::1]:6443"]));
        let slices = slice_objects(&groups);
        let names: Vec<_> = slices.iter().map(|slice| meta_str(slice, "name")).collect();
        assert_eq!(names, ["kubernetes", "kubernetes-ipv4-7443", "kubernetes-ipv6-6443"]);
        assert_eq!(
            endpoints_object(&groups)["subsets"][0]["addresses"],
            json!([{"ip": "10.0.0.1"}, {"ip": "fd00::1"}])
        );
        assert_eq!(slices[2]["addressType"], "IPv6");
    }
}
