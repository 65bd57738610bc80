//! API servers of others that are served through this one: `metrics.k8s.io` and its like. An APIService with a `service` names
//! who answers for a version of a group; [`remote`] finds it for a request, [`pass`] hands the request on with the user's name,
//! [`documents`] has discovery and OpenAPI tell of all of them, [`crate::tasks::availability`] says in their status who answers.
//!
//! The others believe what this server says of its users, because it shows a certificate of the cluster's authority for
//! [`FRONT_PROXY`], as the ConfigMap `extension-apiserver-authentication` tells them. What this server serves itself is never
//! handed on.

pub(crate) mod documents;
mod names;
pub(crate) mod pass;
pub(crate) mod remote;

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, PoisonError},
};

use arc_swap::ArcSwapOption;
use serde_json::{Value, json};

use self::remote::Remote;
use crate::{plain::outbound::tls::Identity, stored::cache::Entry};

/// Whose certificate a server shows when it passes requests on. Like all names that begin so, a certificate signing request cannot
/// have it.
pub const FRONT_PROXY: &str = "system:rk:front-proxy";

/// What was made of each APIService, by its name; nothing of those that this server answers for.
type Known = HashMap<Box<str>, (Arc<Entry>, Option<Arc<Remote>>)>;

/// The part of a server that knows the others.
#[derive(Default)]
pub(crate) struct Aggregator {
    identity: ArcSwapOption<Identity>,
    known: Mutex<Known>,
}

impl Aggregator {
    /// Shows this certificate from now on.
    pub(crate) fn introduce(&self, certificate: String, key: String) {
        self.identity.store(Some(Arc::new(Identity { certificate, key })));
        self.known.lock().unwrap_or_else(PoisonError::into_inner).clear();
    }
}

/// What extension servers have to know to believe a server's word, as the ConfigMap has it. `authorities` is PEM.
pub(crate) fn authentication(authorities: &str) -> Value {
    let list = |one: &str| json!([one]).to_string();
    json!({
        "client-ca-file": authorities,
        "requestheader-allowed-names": list(FRONT_PROXY),
        "requestheader-client-ca-file": authorities,
        "requestheader-extra-headers-prefix": list("X-Remote-Extra-"),
        "requestheader-group-headers": list("X-Remote-Group"),
        "requestheader-uid-headers": list("X-Remote-Uid"),
        "requestheader-username-headers": list("X-Remote-User"),
    })
}
