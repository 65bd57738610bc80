//! Finds the backends of a compiled table whose endpoints have changed, so that it need not be compiled again. Pure.
//!
//! Other entries depend on endpoints in two ways. Fallbacks and weights depend on whether a backend has any endpoint.
//! A ServersTransport without `serverName` verifies the address of the only endpoint. Such changes need a compilation.

use super::node_table::SharedEntries;
use crate::compile::{endpoints, parse_backend_key};
use crate::table_entries::{TableEntries, TableEntry};
use k8s_openapi::api::core::v1::Service;
use objects::endpoints::SlicesByService;
use std::sync::Arc;

/// The backends with other endpoints than in `entries`. `None` if the table must be compiled.
pub(super) fn changed(
    entries: &SharedEntries,
    service: impl Fn(&str, &str) -> Option<Arc<Service>>,
    slices: &SlicesByService<'_>,
    has_transports: bool,
) -> Option<TableEntries> {
    let mut changed = TableEntries::new();
    for (key, entry) in entries {
        let TableEntry::Backend(old) = &**entry else { continue };
        let Some((namespace, name, number)) = parse_backend_key(key) else { continue };
        let service = service(namespace, name)?;
        let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten()).filter(|port| port.port == number);
        let mut lists = ports.map(|port| endpoints(slices, &service, port));
        let new = lists.next()?;
        // A TCP port and a UDP port can have the same number, and the key does not say which one the routes use.
        if lists.any(|other| other != new) {
            return None;
        }
        if new == *old {
            continue;
        }
        let fewest = old.len().min(new.len());
        if fewest == 0 || (fewest == 1 && has_transports) {
            return None;
        }
        changed.insert(key.clone(), TableEntry::Backend(new));
    }
    Some(changed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::discovery::v1::EndpointSlice;
    use serde_json::{Value, json};

    const KEY: &str = "backend/shop/web/80";

    fn backend(pods: &[u8]) -> TableEntry {
        TableEntry::Backend(pods.iter().map(|pod| ([10, 42, 0, *pod], 8080).into()).collect())
    }

    fn change(ports: Value, old: &[u8], new: &[u8], has_transports: bool) -> Option<TableEntries> {
        let service = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": {"ports": ports}});
        let service: Arc<Service> = Arc::new(serde_json::from_value(service).unwrap());
        let pods: Vec<Value> = new.iter().map(|pod| json!({"addresses": [format!("10.42.0.{pod}")]})).collect();
        let slice = json!({"metadata": {"namespace": "shop", "labels": {"kubernetes.io/service-name": "web"}},
            "addressType": "IPv4", "endpoints": pods, "ports": [{"name": "a", "port": 8080}, {"name": "b", "port": 9090}]});
        let slices = [Arc::new(serde_json::from_value::<EndpointSlice>(slice).unwrap())];
        let entries = [(KEY, backend(old)), ("backend/none", backend(&[])), ("host/shop.example/shop", backend(&[]))];
        let entries: SharedEntries =
            entries.into_iter().map(|(key, entry)| (key.to_owned(), Arc::new(entry))).collect();
        changed(&entries, |_, _| Some(Arc::clone(&service)), &SlicesByService::new(&slices), has_transports)
    }

    fn one_port() -> Value {
        json!([{"name": "a", "port": 80}])
    }

    #[test]
    fn finds_the_backends_with_other_endpoints() {
        let expected = Some(TableEntries::from([(KEY.to_owned(), backend(&[2, 3]))]));
        assert_eq!(change(one_port(), &[2], &[2, 3], false), expected);
        assert_eq!(change(one_port(), &[2, 4], &[2, 3], true), expected);
        assert_eq!(change(one_port(), &[], &[], true), Some(TableEntries::new()));
    }

    #[test]
    fn changes_that_can_affect_routes_need_a_compilation() {
        assert_eq!(change(one_port(), &[], &[2], false), None);
        assert_eq!(change(one_port(), &[2], &[], false), None);
        assert_eq!(change(one_port(), &[2], &[3], true), None);
        assert_eq!(change(one_port(), &[2, 3], &[3], true), None);
        let both = json!([{"name": "a", "port": 80}, {"name": "b", "port": 80, "protocol": "UDP"}]);
        assert_eq!(change(both, &[2], &[3], false), None);
    }
}
