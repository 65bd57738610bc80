//! Applies Traefik's settings for backends, and resolves the Services that Middlewares name.

use k8s_openapi::api::core::v1::ServicePort;
use proxy::internal::Options;
use proxy::{AltName, BackendTlsConfig, Certificate, NO_CLIENTS, Protocol, has_ca_certificate};

use super::{Compiler, SourceObject, app_protocol, text};
use crate::reference_grants::{INGRESSES, TRAEFIK, permit};
use crate::table_entries::TableEntry;
use crate::traefik::{ServiceRef, Transport, has_ip_strategy, millis, sticky_cookie};

/// The protocol that a `scheme` selects.
pub(super) fn scheme_protocol(scheme: Option<&str>) -> Option<Protocol> {
    match scheme? {
        "https" => Some(Protocol::Https),
        "h2c" => Some(Protocol::H2c),
        "http" => Some(Protocol::Http),
        _ => None,
    }
}

/// The protocol of a port for which no scheme is set.
pub(super) fn port_protocol(port: &ServicePort) -> Protocol {
    let is_https = port.port == 443 || port.name.as_ref().is_some_and(|name| name.starts_with("https"));
    match app_protocol(port.app_protocol.as_deref()) {
        Protocol::Http if is_https => Protocol::Https,
        protocol => protocol,
    }
}

/// Applies the defaults in which Traefik differs from rk.
pub(super) fn apply_defaults(options: &mut Options) {
    if options.read_timeout == Options::default().read_timeout {
        options.read_timeout = u32::MAX;
    }
    options.traefik.forwarded_headers = true;
}

impl Compiler<'_> {
    pub(super) fn report_ignored(&mut self, subject: &SourceObject<'_>, settings: &[String]) {
        if !settings.is_empty() {
            self.report(
                subject,
                "AnnotationUnknown",
                format!("ignoring unsupported settings: {}", settings.join(", ")),
            );
        }
    }

    /// Applies a Service's settings to a route's options, and returns the table key of the backend to use.
    pub(super) fn apply_service(
        &mut self,
        subject: &SourceObject<'_>,
        service: &ServiceRef,
        (backend, protocol): (String, Protocol),
        options: &mut Options,
    ) -> String {
        if let Some((affinity, attributes)) = sticky_cookie(&service.target.sticky, &backend) {
            options.affinity = Some(affinity);
            options.traefik.cookie_attributes = Some(attributes);
        }
        if service.target.pass_host_header == Some(false) {
            options.traefik.endpoint_as_host = true;
        }
        if !service.health_check.is_null() {
            self.report_ignored(subject, &["healthCheck".to_owned()]);
        }
        if !service.middlewares.is_empty() {
            let message = "middlewares on a Service are not supported: move them to the route; all requests are denied";
            self.report(subject, "AnnotationInvalid", message.to_owned());
            options.allow = vec![NO_CLIENTS];
        }
        let Some(name) = service.servers_transport.as_deref().filter(|name| !name.is_empty()) else { return backend };
        self.apply_transport(subject, name, (backend, protocol), options).unwrap_or_else(|error| {
            let message = format!("cannot apply ServersTransport {name:.99}, so the backend gets no requests: {error}");
            self.report(subject, "BackendUnsupported", message);
            String::new()
        })
    }

    fn apply_transport(
        &mut self,
        subject: &SourceObject<'_>,
        name: &str,
        (backend, protocol): (String, Protocol),
        options: &mut Options,
    ) -> Result<String, String> {
        let (inputs, own) = (self.inputs, subject.namespace);
        let from = (if subject.kind == "Ingress" { INGRESSES } else { TRAEFIK }, subject.kind, own);
        let permits = |home: &str, name: &str| permit(inputs.grants, from, (TRAEFIK, "ServersTransport", home, name));
        let Some(object) = inputs.traefik.transport(own, name, permits) else {
            return match inputs.traefik.transport(own, name, |_, _| true) {
                // Earlier releases had no ServersTransports, and served such routes.
                None => {
                    self.report_ignored(subject, &[format!("ServersTransport {name:.99}, which does not exist")]);
                    Ok(backend)
                }
                // This is the default, so nothing of the other namespace is used.
                Some(other) if other.spec == serde_json::json!({"insecureSkipVerify": true}) => Ok(backend),
                Some(_) => Err("no ReferenceGrant in its namespace permits the reference".to_owned()),
            };
        };
        inputs.budgets.for_namespace(own).read(&object.spec)?;
        let transport = Transport::read(&object.spec)?;
        let seconds = |field: &str| {
            let limit = millis(&transport.forwarding_timeouts[field])?;
            Some(if limit == 0 { u32::MAX } else { limit.div_ceil(1000) })
        };
        options.connect_timeout = seconds("dialTimeout").unwrap_or(options.connect_timeout);
        options.read_timeout = seconds("responseHeaderTimeout").unwrap_or(options.read_timeout);
        let ignored: Vec<_> =
            transport.ignored.iter().map(|field| format!("{field} of ServersTransport {name}")).collect();
        self.report_ignored(subject, &ignored);
        if !matches!(protocol, Protocol::Https | Protocol::H2) {
            return Ok(backend);
        }
        self.secure_backend(subject, backend, object.metadata.namespace.as_deref().unwrap_or_default(), &transport)
    }

    /// Adds a backend with verified TLS, if the transport in namespace `home` requires it. Returns the key to use.
    fn secure_backend(
        &mut self,
        subject: &SourceObject<'_>,
        backend: String,
        home: &str,
        transport: &Transport,
    ) -> Result<String, String> {
        if !transport.verifies() {
            if !transport.server_name.is_empty() || !transport.certificates_secrets.is_empty() {
                self.report_ignored(
                    subject,
                    &["serverName and client certificates with insecureSkipVerify".to_owned()],
                );
            }
            return Ok(backend);
        }
        let inputs = self.inputs;
        let budget = inputs.budgets.for_namespace(subject.namespace);
        let secret = |name: &String| {
            let secret = (inputs.secret)(home, name).ok_or_else(|| format!("Secret {name:.99} does not exist"))?;
            budget.read(&secret.data).map(|()| secret)
        };
        let mut bundles = Vec::new();
        for name in transport.ca_secrets() {
            let secret = secret(name)?;
            bundles.push((name, format!("{}\n{}", text(&secret, "tls.ca"), text(&secret, "ca.crt"))));
        }
        for name in transport.ca_config_maps() {
            let data = (inputs.config_map)(home, name).and_then(|map| map.data.clone()).unwrap_or_default();
            budget.read(&data)?;
            bundles.push((name, ["tls.ca", "ca.crt"].map(|key| data.get(key).map_or("", String::as_str)).join("\n")));
        }
        if let Some((name, _)) = bundles.iter().find(|(_, pem)| !has_ca_certificate(pem)) {
            return Err(format!("{name:.99} has no CA certificate in ca.crt or tls.ca"));
        }
        let bundles: Vec<String> = bundles.into_iter().map(|(_, pem)| pem).collect();
        let own = transport.certificates_secrets.first().map(secret).transpose()?.map(|secret| Certificate {
            hosts: Vec::new(),
            chain: text(&secret, "tls.crt"),
            key: text(&secret, "tls.key"),
        });
        let host = match self.output.entries.get(&backend) {
            _ if !transport.server_name.is_empty() => transport.server_name.clone(),
            // Traefik verifies the endpoint's IP address.
            Some(TableEntry::Backend(endpoints)) if endpoints.len() == 1 => endpoints[0].ip().to_string(),
            _ => return Err("set serverName, because the Service does not have exactly one endpoint".to_owned()),
        };
        let uri = Some(transport.peer_cert_uri.clone()).filter(|uri| !uri.is_empty());
        let (names, authorities) =
            (uri.map(AltName::Uri).into_iter().collect(), (!bundles.is_empty()).then(|| bundles.join("\n")));
        // Equal settings share an entry.
        let digest = ring::digest::digest(&ring::digest::SHA256, format!("{home} {transport:?}").as_bytes());
        let key = format!("{backend}/{digest:?}");
        let config = BackendTlsConfig { backend, host, names, authorities, own };
        if !self.output.entries.contains_key(&key) && self.reserve(subject, &config, 0) {
            self.output.entries.insert(key.clone(), TableEntry::Secured(config));
        }
        Ok(key)
    }

    /// Resolves what Middlewares can name only in Traefik's own ways. Call this before the other references.
    pub(super) fn resolve_middleware_references(&mut self, subject: &mut SourceObject<'_>) {
        let pending = std::mem::take(&mut subject.parsed.traefik);
        if let Some((errors, name)) = subject.parsed.pages.errors.as_mut().zip(pending.error_port_name) {
            let service = (self.inputs.service)(&errors.service.0, &errors.service.1);
            let mut ports = service.iter().flat_map(|service| &service.spec).flat_map(|spec| &spec.ports).flatten();
            let port = ports.find(|port| port.name.as_ref() == Some(&name));
            errors.port = port.and_then(|port| u16::try_from(port.port).ok()).unwrap_or_default();
        }
        if let Some(transport) = pending.auth_transport {
            self.resolve_forward_auth(subject, transport);
        }
        let lists = &subject.parsed.options.traefik.ip_allow_lists;
        if self.settings.proxies.trusted.is_empty() && lists.iter().any(has_ip_strategy) {
            let message = "ipStrategy reads X-Forwarded-For only from trusted proxies, so all requests are denied: list \
                 the proxies in the IngressClass annotation rk.io/trusted-proxies";
            self.report(subject, "AnnotationInvalid", message.to_owned());
        }
    }

    fn resolve_forward_auth(&mut self, subject: &mut SourceObject<'_>, mut transport: Transport) {
        let Some(auth) = &subject.parsed.external_auth else { return };
        let home = auth.referrer_namespace.clone().unwrap_or_default();
        let host = auth.external_auth.host.to_ascii_lowercase();
        self.read_external_auth(subject);
        let config = subject.parsed.options.external_auth.as_ref().filter(|config| config.protocol == Protocol::Https);
        let Some(backend) = config.and_then(|config| config.backend.clone()) else { return };
        if transport.verifies() {
            transport.server_name = host;
        }
        match self.secure_backend(subject, backend, &home, &transport) {
            Ok(key) => {
                if let Some(config) = &mut subject.parsed.options.external_auth {
                    config.backend = Some(key);
                }
            }
            Err(error) => {
                let message = format!("cannot apply tls of a forwardAuth Middleware: {error}; all requests are denied");
                self.report(subject, "AnnotationInvalid", message);
                subject.parsed.deny_all();
            }
        }
    }
}
