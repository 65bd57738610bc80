//! Client certificate validation on HTTPS listeners.

use objects::gateway::{Gateway, Listener};
use proxy::{ClientAuthConfig, ClientAuthMode};

use super::ca_certificates::MISSING;
use super::gateway_spec::{self, Refusal};
use super::rules::Problem;
use super::{Gateways, TOO_LARGE, age};
use crate::compile::CompileInputs;
use crate::table_entries::{TableEntries, TableEntry};

/// The maximum number of intermediate certificates in a client's chain.
const VERIFY_DEPTH: usize = 8;

const NO_VALID_CA: Refusal = ("NoValidCACertificate", "no valid CA certificate is available; all requests are denied");
const UNREADABLE: Refusal =
    ("UnsupportedValue", "the client certificate validation settings are invalid; all requests are denied");
const LARGE: Refusal = (TOO_LARGE, "the namespace exceeds its limit of proxy configuration; all requests are denied");

#[derive(Default)]
pub(super) struct ClientValidation {
    /// The key of the settings in the proxy's table.
    pub(super) name: Option<String>,
    pub(super) refused: Option<Refusal>,
    pub(super) unresolved: Option<Problem>,
    /// Whether clients without a valid certificate are accepted.
    pub(super) is_open: bool,
}

impl ClientValidation {
    fn refused(why: Refusal, unresolved: Option<Problem>) -> Self {
        Self { refused: Some(why), unresolved, ..Self::default() }
    }
}

impl Gateways {
    /// Resolves a listener's client validation. `whose` is the Gateway or ListenerSet that defines the listener.
    pub(super) fn client_validation(
        &self,
        (gateway, whose): (&Gateway, &Gateway),
        listener: &Listener,
        inputs: &CompileInputs<'_>,
        pieces: &mut TableEntries,
    ) -> ClientValidation {
        let wanted = match gateway_spec::frontend(gateway, listener) {
            None => return ClientValidation::default(),
            Some(Err(_)) => return ClientValidation::refused(UNREADABLE, None),
            Some(Ok(wanted)) => wanted,
        };
        let demand = match wanted.mode.as_deref() {
            None | Some("AllowValidOnly") => ClientAuthMode::Connection,
            Some("AllowInsecureFallback") => ClientAuthMode::Nothing,
            Some(_) => return ClientValidation::refused(UNREADABLE, None),
        };
        let home = gateway.metadata.namespace.as_deref().unwrap_or_default();
        // A ListenerSet is charged to its own namespace.
        let payer = whose.metadata.namespace.as_deref().unwrap_or_default();
        let references = &wanted.ca_certificate_refs;
        let bundle = self.bundle(("Gateway", home), references, "InvalidCACertificateKind", (inputs, payer));
        if bundle.pem.is_empty() {
            let nothing = || (MISSING, "caCertificateRefs is empty".to_owned());
            return ClientValidation::refused(NO_VALID_CA, Some(bundle.problem.unwrap_or_else(nothing)));
        }
        // If all clients are accepted, pass the certificate to the backend for validation.
        let passed = demand == ClientAuthMode::Nothing;
        let clients = ClientAuthConfig {
            authorities: bundle.pem,
            revoked: None,
            depth: VERIFY_DEPTH,
            demand,
            passed,
            named: None,
            security: None,
        };
        if !inputs.budgets.try_reserve(payer, &clients, 0) {
            return ClientValidation::refused(LARGE, bundle.problem);
        }
        let name = format!("clients/{}/{}", age(&whose.metadata), listener.name);
        pieces.insert(name.clone(), TableEntry::Clients(clients));
        ClientValidation { name: Some(name), refused: None, unresolved: bundle.problem, is_open: passed }
    }
}
