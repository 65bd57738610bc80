//! Compiles Traefik's TLSOptions and TLSStores into the proxy's table.

use objects::traefik::{IngressRouteSpec, Named, TLSOption};
use proxy::{Certificate, ClientAuthConfig, ClientAuthMode, TlsProtocolConfig, has_ca_certificate};

use super::{Compiler, SourceObject, text};
use crate::reference_grants::{INGRESSES, TRAEFIK, permit};
use crate::table_entries::TableEntry;
use crate::traefik::handshake;

/// The maximum number of intermediate certificates in a client's chain.
const VERIFY_DEPTH: usize = 8;

impl Compiler<'_> {
    /// Resolves a route's TLS and client certificate settings, and returns their table key.
    pub(super) fn route_tls_options(
        &mut self,
        subject: &SourceObject<'_>,
        spec: &IngressRouteSpec,
    ) -> Result<Option<String>, String> {
        let Some(tls) = &spec.tls else { return Ok(None) };
        let option = if tls.options.is_null() {
            self.inputs.traefik.default_tls_option(subject.namespace)
        } else {
            let named: Named = serde_json::from_value(tls.options.clone()).map_err(|error| error.to_string())?;
            let home = named.namespace.as_deref().unwrap_or(subject.namespace);
            let from = (TRAEFIK, subject.kind, subject.namespace);
            if !permit(self.inputs.grants, from, (TRAEFIK, "TLSOption", home, &named.name)) {
                return Err(format!("no ReferenceGrant permits the reference to TLSOption {home}/{}", named.name));
            }
            let found = self.inputs.traefik.tls_option(home, &named.name);
            Some(found.ok_or_else(|| format!("TLSOption {home}/{} does not exist", named.name))?)
        };
        option.map(|option| self.clients(subject, option)).transpose()
    }

    /// Resolves the TLS options of an Ingress, which may name them as `shop-strict@kubernetescrd`. Denies all requests
    /// if they cannot be applied.
    pub(super) fn ingress_tls_options(
        &mut self,
        subject: &mut SourceObject<'_>,
        named: Option<&String>,
        has_tls: bool,
    ) -> Option<String> {
        let (traefik, grants, home) = (self.inputs.traefik, self.inputs.grants, subject.namespace);
        let permits =
            |to: &str, name: &str| permit(grants, (INGRESSES, "Ingress", home), (TRAEFIK, "TLSOption", to, name));
        let option =
            match named {
                Some(name) => Some(traefik.listed_tls_option(name, permits).ok_or_else(|| {
                    format!("TLSOption {name} does not exist, or no ReferenceGrant permits the reference")
                })),
                None => traefik.default_tls_option(home).filter(|_| has_tls).map(Ok),
            };
        let found = option?.and_then(|option| self.clients(subject, option));
        if let Err(message) = &found {
            self.report(subject, "AnnotationInvalid", format!("{message}; all requests are denied"));
            subject.parsed.deny_all();
        }
        found.ok()
    }

    /// Sets a host's client certificate settings, unless an older Ingress has set them. Settings that request no
    /// certificate do not block later ones that do.
    pub(super) fn set_client_auth(
        &mut self,
        subject: &SourceObject<'_>,
        host: Option<&String>,
        clients: Option<&String>,
    ) {
        let Some(clients) = clients else { return };
        let place = (subject.namespace.to_owned(), host.cloned());
        let before = self.client_auth.get(&place);
        if before
            .is_none_or(|before| self.requests_client_certificate(clients) && !self.requests_client_certificate(before))
        {
            self.client_auth.insert(place, clients.clone());
        }
    }

    pub(super) fn requests_client_certificate(&self, clients: &str) -> bool {
        matches!(self.output.entries.get(clients), Some(TableEntry::Clients(clients)) if clients.demand != ClientAuthMode::Nothing)
    }

    /// The default TLS versions and ciphers, for an Ingress that has its own client CAs.
    pub(super) fn default_tls_security(&self, namespace: &str) -> Option<TlsProtocolConfig> {
        let option = self.inputs.traefik.default_tls_option(namespace)?;
        handshake(option).ok().map(|wanted| wanted.security)
    }

    fn clients(&mut self, subject: &SourceObject<'_>, option: &TLSOption) -> Result<String, String> {
        let meta = &option.metadata;
        let (home, name) = (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default());
        let wanted = handshake(option).map_err(|flaw| format!("cannot apply TLSOption {home}/{name}: {flaw}"))?;
        if !wanted.ignored.is_empty() {
            let message =
                format!("ignoring unsupported settings: {} of TLSOption {home}/{name}", wanted.ignored.join(", "));
            self.report(subject, "AnnotationUnknown", message);
        }
        let key = format!("clients/tls-option/{home}/{name}");
        if self.output.entries.contains_key(&key) {
            return Ok(key);
        }
        let mut authorities = String::new();
        for secret in wanted.secrets.iter().filter_map(|secret| (self.inputs.secret)(home, secret)) {
            self.inputs.budgets.for_namespace(subject.namespace).read(&secret.data)?;
            authorities += &(text(&secret, "tls.ca") + &text(&secret, "ca.crt") + "\n");
        }
        if wanted.demand != ClientAuthMode::Nothing && !has_ca_certificate(&authorities) {
            return Err(format!("the Secrets of TLSOption {home}/{name} contain no CA certificate"));
        }
        let (demand, security) = (wanted.demand, Some(wanted.security));
        let clients = ClientAuthConfig {
            authorities,
            revoked: None,
            depth: VERIFY_DEPTH,
            demand,
            passed: false,
            named: None,
            security,
        };
        if !self.reserve(subject, &clients, 0) {
            return Err("the namespace exceeds its limit of proxy configuration".to_owned());
        }
        self.output.entries.insert(key.clone(), TableEntry::Clients(clients));
        Ok(key)
    }

    /// Adds the default certificate for hosts that have none. Only an administrator can set it.
    pub(super) fn read_stores(&mut self) {
        let found = self.inputs.traefik.default_certificates().find_map(|(home, name)| {
            let secret = (self.inputs.secret)(home, name)?;
            let (chain, key) = (text(&secret, "tls.crt"), text(&secret, "tls.key"));
            let certificate = Certificate { hosts: Vec::new(), chain, key };
            certificate.own_hosts().is_ok().then_some(certificate)
        });
        if let Some(certificate) = found {
            let certificate = Certificate { hosts: vec!["*".to_owned()], ..certificate };
            self.output.entries.insert("certificate//default".to_owned(), TableEntry::Certificate(certificate));
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::compile::tests::*;

    #[test]
    fn tls_option_applies_to_all_hosts_of_a_route() {
        let traefik = |option: Value, named: Value| {
            let spec = json!({"routes": [{"match": "Host(`a`)", "services": [{"name": "web", "port": 80}]}], "tls": {"options": named}});
            let route = json!({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec});
            let option = json!({"metadata": {"namespace": "shop", "name": "strict"}, "spec": option});
            let routes = vec![Arc::new(serde_json::from_value(route).unwrap())];
            Traefik::new(routes, &[], &[]).with_tls(vec![Arc::new(serde_json::from_value(option).unwrap())], Vec::new())
        };
        let auth = |secret: &str| json!({"minVersion": "VersionTLS13", "clientAuth": {"secretNames": [secret]}});
        let named = json!({"name": "strict"});
        let made = compiled_beside(&[], &[], &traefik(auth("ca"), named.clone()));
        let Some(TableEntry::Routes(routes)) = made.entries.get("route//shop/web/IngressRoute") else {
            panic!("{made:?}")
        };
        let guard = routes[0].conditions.clients.as_ref().unwrap();
        let Some(TableEntry::Clients(clients)) = made.entries.get(guard) else { panic!("{made:?}") };
        assert_eq!(
            (clients.demand, clients.security.as_ref().map(|one| one.is_latest)),
            (ClientAuthMode::Connection, Some(true))
        );
        for (option, named) in [(auth("gone"), named), (auth("ca"), json!({"name": "strict", "namespace": "other"}))] {
            let made = compiled_beside(&[], &[], &traefik(option, named));
            assert_eq!(reasons(&made), [("web", "NotServed")], "nobody comes in otherwise");
        }
        let by = |option: &str| {
            let annotations = json!({"traefik.ingress.kubernetes.io/router.tls.options": option});
            let spec = json!({"rules": [rule("b", "/", "web", json!({"number": 80}))]});
            let made = compiled_beside(&[ingress("web", 1, annotations, spec)], &[], &traefik(auth("ca"), Value::Null));
            let Some(TableEntry::Routes(routes)) = made.entries.get("route/2026-01-01T00:00:00Z/shop/web") else {
                panic!("{made:?}")
            };
            (routes[0].conditions.clients.is_some(), routes[0].options.allow.len())
        };
        assert_eq!([by("shop-strict@kubernetescrd"), by("shop-gone@kubernetescrd")], [(true, 0), (false, 1)]);
    }

    #[test]
    fn default_tls_option_applies_to_tls_ingresses() {
        let is_guarded = |home: &str, tls: Value| {
            let meta = json!({"namespace": home, "name": "default"});
            let option = json!({"metadata": meta, "spec": {"minVersion": "VersionTLS13"}});
            let traefik =
                Traefik::default().with_tls(vec![Arc::new(serde_json::from_value(option).unwrap())], Vec::new());
            let spec = json!({"rules": [rule("a", "/", "web", json!({"number": 80}))], "tls": tls});
            let made = compiled_beside(&[ingress("web", 1, json!({}), spec)], &[], &traefik);
            made.entries.keys().any(|key| key.starts_with("clients/"))
        };
        let tls = json!([{"hosts": ["a"]}]);
        assert!(is_guarded("shop", tls.clone()) && is_guarded("kube-system", tls.clone()));
        assert!(!is_guarded("shop", json!([])) && !is_guarded("default", tls), "that one is a namespace among others");
    }
}
