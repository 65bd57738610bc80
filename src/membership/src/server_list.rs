//! Discovers the cluster's servers from the endpoints of the `kubernetes` Service and saves them, so that an agent
//! still finds the cluster after the server it joined through is gone.

use anyhow::Context;
use client::backoff::{scatter, until};
use client::{Informers, KnownServers, ServerList};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use pki::files;
use runtime::block_in_place;
use std::borrow::Borrow;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;

/// The Service whose endpoints are the servers.
pub(crate) const NAMESPACE: &str = "default";
pub(crate) const SERVICE: &str = "kubernetes";
pub(crate) const SERVICE_LABEL: &str = "kubernetes.io/service-name";

/// Clients rebalance after the list has been stable for this long, plus jitter of up to the same duration. A server
/// that just started is busy.
const REBALANCE_DELAY: Duration = Duration::from_secs(30);

pub fn path(data_dir: &Path) -> PathBuf {
    data_dir.join("agent/servers.json")
}

/// Loads the saved list. An unreadable file gives an empty list.
pub fn load(path: &Path) -> KnownServers {
    let kept = files::read_if_present(path).map_err(anyhow::Error::from);
    let parsed = kept.and_then(|text| match text {
        Some(text) => serde_json::from_str(&text).with_context(|| format!("cannot parse {}", path.display())),
        None => Ok(KnownServers::default()),
    });
    let mut known = parsed.unwrap_or_else(|error| {
        tracing::warn!(error = format!("{error:#}"), "cannot read the saved server list; using --server");
        KnownServers::default()
    });
    known.servers.retain(|server| is_url(server));
    known.former.retain(|server| is_url(server));
    known
}

fn is_url(server: &str) -> bool {
    server.strip_prefix("https://").is_some_and(|authority| authority.parse::<SocketAddr>().is_ok())
}

pub fn url(ip: IpAddr, port: u16) -> String {
    format!("https://{}", SocketAddr::new(ip, port))
}

/// The server URLs in the EndpointSlices of the `kubernetes` Service.
pub(crate) fn from_endpoint_slices<S: Borrow<EndpointSlice>>(slices: impl IntoIterator<Item = S>) -> Vec<String> {
    let mut servers: Vec<String> = Vec::new();
    for slice in slices {
        let slice: &EndpointSlice = slice.borrow();
        if !is_kubernetes_slice(slice) {
            continue;
        }
        let Some(port) = slice.ports.iter().flatten().find_map(|port| u16::try_from(port.port?).ok()) else { continue };
        let ready =
            slice.endpoints.iter().flatten().filter(|endpoint| {
                endpoint.conditions.as_ref().and_then(|conditions| conditions.ready).unwrap_or(true)
            });
        let addresses = ready.flat_map(|endpoint| &endpoint.addresses).filter_map(|address| address.parse().ok());
        servers.extend(addresses.map(|ip| url(ip, port)));
    }
    servers.sort();
    servers.dedup();
    servers
}

fn is_kubernetes_slice(slice: &EndpointSlice) -> bool {
    let label = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_LABEL));
    slice.metadata.namespace.as_deref() == Some(NAMESPACE) && label.is_some_and(|service| service == SERVICE)
}

/// Updates `list` and the file at `path` until the informers stop. It shares the node's EndpointSlice informer.
pub async fn watch(list: ServerList, informers: Informers, path: Option<PathBuf>) {
    let slices = informers.of::<EndpointSlice>();
    let mut changes = slices.subscribe();
    save(&list, path.as_deref());
    slices.synced().await;
    let mut settle_at = None;
    loop {
        let change = tokio::select! {
            change = changes.next() => change,
            () = until(settle_at) => {
                settle_at = None;
                list.rebalance();
                continue;
            }
        };
        let Some(change) = change else { return };
        if !is_kubernetes_slice(change.object()) {
            continue;
        }
        if list.learn(from_endpoint_slices(slices.in_namespace(NAMESPACE).iter().map(AsRef::as_ref))) {
            tracing::info!(servers = %list.known().servers.join(" "), "updated the list of servers");
            save(&list, path.as_deref());
            settle_at = Some(Instant::now() + REBALANCE_DELAY + scatter(REBALANCE_DELAY));
        }
    }
}

/// Writes the list if it changed.
fn save(list: &ServerList, path: Option<&Path>) {
    let known = list.known();
    let Some(path) = path.filter(|path| !known.servers.is_empty() && load(path) != known) else { return };
    let written = serde_json::to_vec(&known)
        .map_err(anyhow::Error::from)
        .and_then(|content| Ok(block_in_place::run(|| files::write_private(path, &content))?));
    if let Err(error) = written {
        tracing::warn!(error = format!("{error:#}"), "cannot save the server list");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort};
    use kube::api::ObjectMeta;
    use std::os::unix::fs::PermissionsExt;

    fn slice(service: &str, endpoints: &[(&str, bool)]) -> EndpointSlice {
        let endpoint = |(address, ready): &(&str, bool)| Endpoint {
            addresses: vec![(*address).to_owned()],
            conditions: Some(EndpointConditions { ready: Some(*ready), ..EndpointConditions::default() }),
            ..Endpoint::default()
        };
        EndpointSlice {
            metadata: ObjectMeta {
                namespace: Some(NAMESPACE.into()),
                labels: Some([(SERVICE_LABEL.to_owned(), service.to_owned())].into()),
                ..ObjectMeta::default()
            },
            endpoints: Some(endpoints.iter().map(endpoint).collect()),
            ports: Some(vec![EndpointPort { port: Some(6443), ..EndpointPort::default() }]),
            ..EndpointSlice::default()
        }
    }

    #[test]
    fn servers_are_ready_endpoints_of_kubernetes_service() {
        let slices = [
            slice(SERVICE, &[("10.0.0.2", true), ("10.0.0.1", true), ("10.0.0.3", false)]),
            slice("web", &[("10.42.0.9", true)]),
            slice(SERVICE, &[("fd00::1", true), ("not an address", true), ("10.0.0.1", true)]),
        ];
        assert_eq!(
            from_endpoint_slices(&slices),
            ["https://10.0.0.1:6443", "https://10.0.0.2:6443", "https://[fd00::1]:6443"]
        );
    }

    #[test]
    fn list_is_saved_and_a_damaged_file_is_ignored() {
        let folder = std::env::temp_dir().join(format!("rk-servers-{}", std::process::id()));
        let path = path(&folder);
        assert_eq!(load(&path), KnownServers::default());
        let list = ServerList::new(vec!["https://first:6443".into()]);
        save(&list, Some(&path));
        assert!(!path.exists(), "nothing is known yet");
        list.learn(vec!["https://10.0.0.1:6443".into(), "https://10.0.0.2:6443".into()]);
        list.learn(vec!["https://10.0.0.2:6443".into(), "https://10.0.0.3:6443".into()]);
        save(&list, Some(&path));
        assert_eq!(load(&path), list.known());
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        let again = ServerList::spread(vec!["https://first:6443".into()], "edge", load(&path));
        assert_eq!(again.candidates().len(), 4);
        assert_eq!(again.candidates()[2..], ["https://first:6443", "https://10.0.0.1:6443"]);
        std::fs::write(&path, "{\"servers\":[\"https://10.0.").unwrap();
        assert_eq!(load(&path), KnownServers::default());
        std::fs::write(&path, "{\"servers\":[\"rubbish\",\"https://10.0.0.1:6443\"]}").unwrap();
        assert_eq!(load(&path).servers, ["https://10.0.0.1:6443"]);
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
