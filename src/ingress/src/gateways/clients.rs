//! What listeners for HTTPS want to see of their clients.

use objects::gateway::{Gateway, Listener};
use proxy::{Clients, Demand};

use super::authorities::MISSING;
use super::demands::{self, Refusal};
use super::rules::Problem;
use super::{Gateways, TOO_LARGE, age};
use crate::compile::Around;
use crate::pieces::{Piece, Pieces};

/// Certificates between a client's and the authority's.
const DEPTH: usize = 8;

const NOBODY: Refusal = ("NoValidCACertificate", "no certificate of an authority is to be had: nobody is let in");
const UNREADABLE: Refusal = ("UnsupportedValue", "the validation of clients cannot be read: nobody is let in");
const LARGE: Refusal = (TOO_LARGE, "nodes hold no more for this namespace: nobody is let in");

#[derive(Default)]
pub(super) struct Asked {
    /// In the proxy's table.
    pub(super) name: Option<String>,
    pub(super) refused: Option<Refusal>,
    pub(super) unresolved: Option<Problem>,
    /// Whoever comes is let in.
    pub(super) is_open: bool,
}

impl Asked {
    fn refused(why: Refusal, unresolved: Option<Problem>) -> Self {
        Self { refused: Some(why), unresolved, ..Self::default() }
    }
}

impl Gateways {
    /// `whose`: what has the listener, and stands for the Gateway.
    pub(super) fn ask(
        &self,
        (gateway, whose): (&Gateway, &Gateway),
        listener: &Listener,
        around: &Around<'_>,
        pieces: &mut Pieces,
    ) -> Asked {
        let wanted = match demands::frontend(gateway, listener) {
            None => return Asked::default(),
            Some(Err(_)) => return Asked::refused(UNREADABLE, None),
            Some(Ok(wanted)) => wanted,
        };
        let demand = match wanted.mode.as_deref() {
            None | Some("AllowValidOnly") => Demand::Connection,
            Some("AllowInsecureFallback") => Demand::Nothing,
            Some(_) => return Asked::refused(UNREADABLE, None),
        };
        let home = gateway.metadata.namespace.as_deref().unwrap_or_default();
        // Who adds listeners to another's Gateway does so on his own account.
        let payer = whose.metadata.namespace.as_deref().unwrap_or_default();
        let references = &wanted.ca_certificate_refs;
        let bundle = self.bundle(("Gateway", home), references, "InvalidCACertificateKind", (around, payer));
        if bundle.pem.is_empty() {
            let nothing = || (MISSING, "no certificate of an authority is named".to_owned());
            return Asked::refused(NOBODY, Some(bundle.problem.unwrap_or_else(nothing)));
        }
        // Who lets everybody in leaves it to the backend to look at the certificate.
        let passed = demand == Demand::Nothing;
        let clients = Clients {
            authorities: bundle.pem,
            revoked: None,
            depth: DEPTH,
            demand,
            passed,
            named: None,
            security: None,
        };
        if !around.budgets.take(payer, &clients, 0) {
            return Asked::refused(LARGE, bundle.problem);
        }
        let name = format!("clients/{}/{}", age(&whose.metadata), listener.name);
        pieces.insert(name.clone(), Piece::Clients(clients));
        Asked { name: Some(name), refused: None, unresolved: bundle.problem, is_open: passed }
    }
}
