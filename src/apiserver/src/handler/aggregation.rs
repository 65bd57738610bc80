//! The aggregation layer, which proxies to extension API servers such as `metrics.k8s.io`. An APIService with a
//! `service` names the backend of a group version. [`remote`] finds the backend, [`proxy`] forwards the request with
//! the user's identity, [`documents`] merges discovery and OpenAPI, and [`crate::tasks::api_service_availability`]
//! reports availability in the APIService status.
//!
//! Backends trust the identity headers because this server presents a [`FRONT_PROXY`] client certificate from the
//! cluster CA, as published in the ConfigMap `extension-apiserver-authentication`. Group versions that this server
//! serves itself are never proxied.

pub(crate) mod documents;
mod identity_headers;
pub(crate) mod proxy;
pub(crate) mod remote;
mod version_discovery;

use std::{collections::HashMap, sync::Arc};

use arc_swap::ArcSwapOption;
use parking_lot::Mutex;
use serde_json::{Value, json};

use self::remote::ApiServiceBackend;
use crate::{persistence::cache::CacheEntry, support::outbound::tls::ClientIdentity};

/// The common name of the front-proxy client certificate. Like all names with this prefix, it cannot be requested
/// through a CSR.
pub const FRONT_PROXY: &str = "system:rk:front-proxy";

/// The backend of each APIService, by name; `None` for local APIServices.
type BackendCache = HashMap<Box<str>, (Arc<CacheEntry>, Option<Arc<ApiServiceBackend>>)>;

/// The front-proxy identity and the cached backends.
#[derive(Default)]
pub(crate) struct Aggregator {
    identity: ArcSwapOption<ClientIdentity>,
    backends: Mutex<BackendCache>,
}

impl Aggregator {
    /// Sets the front-proxy client certificate.
    pub(crate) fn set_client_certificate(&self, certificate: String, key: String) {
        self.identity.store(Some(Arc::new(ClientIdentity { certificate, key })));
        self.backends.lock().clear();
    }
}

/// The data of the `extension-apiserver-authentication` ConfigMap. `ca_bundle` is PEM.
pub(crate) fn authentication(ca_bundle: &str) -> Value {
    let list = |one: &str| json!([one]).to_string();
    json!({
        "client-ca-file": ca_bundle,
        "requestheader-allowed-names": list(FRONT_PROXY),
        "requestheader-client-ca-file": ca_bundle,
        "requestheader-extra-headers-prefix": list("X-Remote-Extra-"),
        "requestheader-group-headers": list("X-Remote-Group"),
        "requestheader-uid-headers": list("X-Remote-Uid"),
        "requestheader-username-headers": list("X-Remote-User"),
    })
}
