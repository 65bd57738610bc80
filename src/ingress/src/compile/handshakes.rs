//! What Traefik's TLSOptions and TLSStores say of handshakes, in the proxy's table.

use objects::traefik::{IngressRouteSpec, Named, TLSOption};
use proxy::{Certificate, Clients, Demand, Security, has_authority};

use super::{Compiler, Subject, text};
use crate::grants::{INGRESSES, TRAEFIK, permit};
use crate::pieces::Piece;
use crate::traefik::handshake;

/// Certificates between a client's and the authority's.
const DEPTH: usize = 8;

impl Compiler<'_> {
    /// What clients of a route have to show, and by which TLS they come, by its name in the proxy's table; else why that cannot be said.
    pub(super) fn handshake(
        &mut self,
        subject: &Subject<'_>,
        spec: &IngressRouteSpec,
    ) -> Result<Option<String>, String> {
        let Some(tls) = &spec.tls else { return Ok(None) };
        let option = if tls.options.is_null() {
            self.around.traefik.usual_tls_option(subject.namespace)
        } else {
            let named: Named = serde_json::from_value(tls.options.clone()).map_err(|error| error.to_string())?;
            let home = named.namespace.as_deref().unwrap_or(subject.namespace);
            let from = (TRAEFIK, subject.kind, subject.namespace);
            if !permit(self.around.grants, from, (TRAEFIK, "TLSOption", home, &named.name)) {
                return Err(format!("no ReferenceGrant lets TLSOption {home}/{} be used", named.name));
            }
            let found = self.around.traefik.tls_option(home, &named.name);
            Some(found.ok_or_else(|| format!("there is no TLSOption {home}/{}", named.name))?)
        };
        option.map(|option| self.clients(subject, option)).transpose()
    }

    /// The same for an Ingress, which may name an option as `shop-strict@kubernetescrd`. Where it cannot be followed nobody is let in.
    pub(super) fn ingress_handshake(
        &mut self,
        subject: &mut Subject<'_>,
        named: Option<&String>,
        has_tls: bool,
    ) -> Option<String> {
        let (traefik, grants, home) = (self.around.traefik, self.around.grants, subject.namespace);
        let permits =
            |to: &str, name: &str| permit(grants, (INGRESSES, "Ingress", home), (TRAEFIK, "TLSOption", to, name));
        let option = match named {
            Some(name) => Some(
                traefik
                    .listed_tls_option(name, permits)
                    .ok_or_else(|| format!("there is no TLSOption {name}, or no ReferenceGrant lets it be used")),
            ),
            None => traefik.usual_tls_option(home).filter(|_| has_tls).map(Ok),
        };
        let found = option?.and_then(|option| self.clients(subject, option));
        if let Err(message) = &found {
            self.tell(subject, "AnnotationInvalid", format!("{message}: nobody is let in"));
            subject.wishes.shut();
        }
        found.ok()
    }

    /// Clients have to show certificates for a host, unless an older Ingress has said which. One that wants to see none says no more than
    /// by which TLS they come.
    pub(super) fn ask(&mut self, subject: &Subject<'_>, host: Option<&String>, clients: Option<&String>) {
        let Some(clients) = clients else { return };
        let place = (subject.namespace.to_owned(), host.cloned());
        let before = self.guards.get(&place);
        if before.is_none_or(|before| self.is_asking(clients) && !self.is_asking(before)) {
            self.guards.insert(place, clients.clone());
        }
    }

    pub(super) fn is_asking(&self, clients: &str) -> bool {
        matches!(self.made.pieces.get(clients), Some(Piece::Clients(clients)) if clients.demand != Demand::Nothing)
    }

    /// By which TLS clients of an Ingress come that has authorities of its own.
    pub(super) fn usual_security(&self, namespace: &str) -> Option<Security> {
        let option = self.around.traefik.usual_tls_option(namespace)?;
        handshake(option).ok().map(|wanted| wanted.security)
    }

    fn clients(&mut self, subject: &Subject<'_>, option: &TLSOption) -> Result<String, String> {
        let meta = &option.metadata;
        let (home, name) = (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default());
        let wanted = handshake(option).map_err(|flaw| format!("TLSOption {home}/{name} cannot be followed: {flaw}"))?;
        if !wanted.needless.is_empty() {
            let message =
                format!("this means nothing to rk: {} of TLSOption {home}/{name}", wanted.needless.join(", "));
            self.tell(subject, "AnnotationUnknown", message);
        }
        let key = format!("clients/tls-option/{home}/{name}");
        if self.made.pieces.contains_key(&key) {
            return Ok(key);
        }
        let mut authorities = String::new();
        for secret in wanted.secrets.iter().filter_map(|secret| (self.around.secret)(home, secret)) {
            self.around.budgets.of(subject.namespace).read(&secret.data)?;
            authorities += &(text(&secret, "tls.ca") + &text(&secret, "ca.crt") + "\n");
        }
        if wanted.demand != Demand::Nothing && !has_authority(&authorities) {
            return Err(format!("the Secrets of TLSOption {home}/{name} have no certificate of an authority"));
        }
        let (demand, security) = (wanted.demand, Some(wanted.security));
        let clients =
            Clients { authorities, revoked: None, depth: DEPTH, demand, passed: false, named: None, security };
        if !self.has_room(subject, &clients, 0) {
            return Err("nodes hold no more for this namespace".to_owned());
        }
        self.made.pieces.insert(key.clone(), Piece::Clients(clients));
        Ok(key)
    }

    /// The certificate for whoever asks for a host that has none. It is the administrator's to say.
    pub(super) fn read_stores(&mut self) {
        let found = self.around.traefik.default_certificates().find_map(|(home, name)| {
            let secret = (self.around.secret)(home, name)?;
            let (chain, key) = (text(&secret, "tls.crt"), text(&secret, "tls.key"));
            let certificate = Certificate { hosts: Vec::new(), chain, key };
            certificate.own_hosts().is_ok().then_some(certificate)
        });
        if let Some(certificate) = found {
            let certificate = Certificate { hosts: vec!["*".to_owned()], ..certificate };
            self.made.pieces.insert("certificate//default".to_owned(), Piece::Certificate(certificate));
        }
    }
}
