//! The TLS certificates of listeners, from Secrets in their namespace or permitted by a ReferenceGrant.

use objects::gateway::{Gateway, Listener, Reference};
use proxy::Certificate;

use super::rules::Problem;
use super::{Gateways, age};
use crate::compile::{CompileInputs, text};
use crate::namespace_budgets::{self, TOO_LARGE};
use crate::table_entries::{TableEntries, TableEntry};

/// Returns the certificate references of the Gateway's listeners.
pub(super) fn certificates(gateway: &Gateway) -> impl Iterator<Item = Reference> {
    let tls = gateway.spec.listeners.iter().filter_map(|listener| listener.tls.as_ref());
    tls.flat_map(|tls| &tls.certificate_refs).cloned()
}

impl Gateways {
    pub(super) fn certificates(
        &self,
        (kind, gateway): (&str, &Gateway),
        listener: &Listener,
        inputs: &CompileInputs<'_>,
        pieces: &mut TableEntries,
    ) -> Option<Problem> {
        let home = gateway.metadata.namespace.as_deref().unwrap_or_default();
        let tls = listener.tls.clone().unwrap_or_default();
        if tls.certificate_refs.is_empty() || tls.mode.as_deref().is_some_and(|mode| mode != "Terminate") {
            return Some((
                "InvalidCertificateRef",
                "the listener requires tls.mode Terminate and a certificate in tls.certificateRefs".to_owned(),
            ));
        }
        let mut problem = None;
        for to in &tls.certificate_refs {
            let certificate = match self.certificate((kind, home), to, "InvalidCertificateRef", inputs) {
                Ok(certificate) => certificate,
                Err(why) => {
                    problem = Some(why);
                    continue;
                }
            };
            let hosts = listener.hostname.iter().map(|host| host.to_ascii_lowercase()).collect();
            let certificate = Certificate { hosts, ..certificate };
            if inputs.budgets.try_reserve(home, &certificate, 0) {
                let namespace = to.namespace.as_deref().unwrap_or(home);
                let key = format!("certificate/{}/{}/{namespace}/{}", age(&gateway.metadata), listener.name, to.name);
                pieces.insert(key, TableEntry::Certificate(certificate));
            } else {
                problem = Some((TOO_LARGE, namespace_budgets::explain(home)));
            }
        }
        problem
    }

    /// Loads a certificate that a Gateway refers to, without assigning hosts. `invalid_reason` is reported if there is
    /// none.
    pub(super) fn certificate(
        &self,
        (kind, home): (&str, &str),
        to: &Reference,
        invalid_reason: &'static str,
        inputs: &CompileInputs<'_>,
    ) -> Result<Certificate, Problem> {
        let namespace = to.namespace.as_deref().unwrap_or(home);
        if !self.permits(kind, home, "Secret", to) {
            return Err((
                "RefNotPermitted",
                format!("no ReferenceGrant permits the reference to Secret {namespace}/{}", to.name),
            ));
        }
        let is_secret =
            to.kind.as_deref().is_none_or(|kind| kind == "Secret") && to.group.as_deref().is_none_or(str::is_empty);
        let secret = (inputs.secret)(namespace, &to.name)
            .filter(|secret| is_secret && inputs.budgets.for_namespace(home).read(&secret.data).is_ok());
        let certificate = secret.map(|secret| Certificate {
            hosts: Vec::new(),
            chain: text(&secret, "tls.crt"),
            key: text(&secret, "tls.key"),
        });
        certificate.filter(|certificate| certificate.uncovered_hosts().is_ok()).ok_or_else(|| {
            (invalid_reason, format!("Secret {namespace}/{} does not exist, or has no usable certificate", to.name))
        })
    }
}
