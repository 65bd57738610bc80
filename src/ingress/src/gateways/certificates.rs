//! The certificates of listeners, which are in Secrets of theirs, or of others that let them.

use objects::gateway::{Gateway, Listener, Reference};
use proxy::Certificate;

use super::rules::Problem;
use super::{Gateways, age};
use crate::budgets::{self, TOO_LARGE};
use crate::compile::{Around, text};
use crate::pieces::{Piece, Pieces};

/// The certificates that listeners name.
pub(super) fn certificates(gateway: &Gateway) -> impl Iterator<Item = Reference> {
    let tls = gateway.spec.listeners.iter().filter_map(|listener| listener.tls.as_ref());
    tls.flat_map(|tls| &tls.certificate_refs).cloned()
}

impl Gateways {
    pub(super) fn certificates(
        &self,
        (kind, gateway): (&str, &Gateway),
        listener: &Listener,
        around: &Around<'_>,
        pieces: &mut Pieces,
    ) -> Option<Problem> {
        let home = gateway.metadata.namespace.as_deref().unwrap_or_default();
        let tls = listener.tls.clone().unwrap_or_default();
        if tls.certificate_refs.is_empty() || tls.mode.as_deref().is_some_and(|mode| mode != "Terminate") {
            return Some(("InvalidCertificateRef", "this takes the mode Terminate and a certificate".to_owned()));
        }
        let mut problem = None;
        for to in &tls.certificate_refs {
            let certificate = match self.certificate((kind, home), to, "InvalidCertificateRef", around) {
                Ok(certificate) => certificate,
                Err(why) => {
                    problem = Some(why);
                    continue;
                }
            };
            let hosts = listener.hostname.iter().map(|host| host.to_ascii_lowercase()).collect();
            let certificate = Certificate { hosts, ..certificate };
            if around.budgets.take(home, &certificate, 0) {
                let namespace = to.namespace.as_deref().unwrap_or(home);
                let key = format!("certificate/{}/{}/{namespace}/{}", age(&gateway.metadata), listener.name, to.name);
                pieces.insert(key, Piece::Certificate(certificate));
            } else {
                problem = Some((TOO_LARGE, budgets::explain(home)));
            }
        }
        problem
    }

    /// A certificate, for no host in particular, that a Gateway of a namespace names; `strange` is the reason where there is none.
    pub(super) fn certificate(
        &self,
        (kind, home): (&str, &str),
        to: &Reference,
        strange: &'static str,
        around: &Around<'_>,
    ) -> Result<Certificate, Problem> {
        let namespace = to.namespace.as_deref().unwrap_or(home);
        if !self.permits(kind, home, "Secret", to) {
            return Err(("RefNotPermitted", format!("no ReferenceGrant lets Secret {namespace}/{} be used", to.name)));
        }
        let is_secret =
            to.kind.as_deref().is_none_or(|kind| kind == "Secret") && to.group.as_deref().is_none_or(str::is_empty);
        let secret = (around.secret)(namespace, &to.name)
            .filter(|secret| is_secret && around.budgets.of(home).read(&secret.data).is_ok());
        let certificate = secret.map(|secret| Certificate {
            hosts: Vec::new(),
            chain: text(&secret, "tls.crt"),
            key: text(&secret, "tls.key"),
        });
        certificate.filter(|certificate| certificate.strange_hosts().is_ok()).ok_or_else(|| {
            (strange, format!("Secret {namespace}/{} does not exist, or has no usable certificate", to.name))
        })
    }
}
