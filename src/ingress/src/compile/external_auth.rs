//! Resolves the URL of an external authentication service to a Service, or to a host that rk serves. No object of a
//! third namespace can change what the URL means, and a service that is gone denies all requests.

use super::{Compiler, SourceObject};
use crate::annotations::{ExternalAuthService, short_service_name};
use crate::reference_grants::{INGRESSES, Referrer, TRAEFIK, permit};

/// The namespace on whose behalf global authentication is resolved.
const ADMIN_NAMESPACE: &str = "kube-system";
/// The recorded provider of a name that stands for a Service. No namespace can have this name.
const SERVICE: &str = "(Service)";
/// The recorded provider of a name that stood for both a Service and another tenant's host at its first use.
const AMBIGUOUS: &str = "(ambiguous)";
const USE_SERVICE_URL: &str = "use a Service URL, such as http://NAME.NAMESPACE.svc.cluster.local:PORT/PATH";

/// The namespace and name of a Service.
type ServiceName = (String, String);

impl Compiler<'_> {
    /// Denies all requests if the service is not found.
    pub(super) fn read_external_auth(&mut self, subject: &mut SourceObject<'_>) {
        let Some(mut auth) = subject.parsed.external_auth.take() else { return };
        let from = match &auth.referrer_namespace {
            _ if auth.is_global => (INGRESSES, "Ingress", ADMIN_NAMESPACE),
            Some(namespace) => (TRAEFIK, "Middleware", namespace.as_str()),
            None => (INGRESSES, "Ingress", subject.namespace),
        };
        let backend = match self.auth_service(&auth, from) {
            Ok(None) => Ok(None),
            Ok(Some(service)) => {
                // An administrator needs no ReferenceGrant.
                let home = if auth.is_global { service.0.clone() } else { from.2.to_owned() };
                self.referenced_backend((from.0, from.1, &home), service, auth.port).map(Some)
            }
            Err(message) => Err(("ServiceNotFound", message)),
        };
        match backend {
            Ok(backend) => {
                auth.external_auth.backend = backend;
                subject.parsed.options.external_auth = Some(auth.external_auth);
            }
            Err((reason, message)) => {
                let message = format!(
                    "cannot resolve the external authentication service, so all requests are denied: {message}"
                );
                self.report(subject, reason, message);
                subject.parsed.deny_all();
            }
        }
    }

    /// The Service of the URL, or `None` if the request goes through the proxy's routes.
    fn auth_service(&self, auth: &ExternalAuthService, from: Referrer<'_>) -> Result<Option<ServiceName>, String> {
        let (hosts, home, host) = (self.inputs.hosts, from.2, auth.external_auth.split_host().0.to_ascii_lowercase());
        // The proxy checks a host with variables for each request.
        if auth.service.is_some() || host.contains('$') {
            return Ok(auth.service.clone());
        }
        let (recorded, serving) = (hosts.recorded_auth_provider(home, &host), hosts.serving_namespace(&host));
        let is_trusted = serving.is_some_and(|serving| {
            serving == home || serving == ADMIN_NAMESPACE || hosts.assigned_namespace(&host) == Some(serving)
        });
        if let Some((namespace, name)) = short_service_name(&host, home) {
            let exists = (self.inputs.service)(&namespace, &name).is_some();
            let is_permitted =
                (auth.is_global && exists) || permit(self.inputs.grants, from, ("", "Service", &namespace, &name));
            let is_service = match recorded {
                _ if exists && namespace == home => true,
                _ if is_trusted => false,
                // The proxy's routes are only used on ports 80 and 443.
                _ if !matches!(auth.port, 80 | 443) => return Ok(Some((namespace, name))),
                Some(provider) => provider == SERVICE,
                None => namespace == home || (serving.is_none() && (exists || is_permitted)),
            };
            if is_service {
                if exists || recorded.is_some() {
                    hosts.record_auth_provider(home, &host, SERVICE);
                }
                return Ok(Some((namespace, name)));
            }
            // A Service may be created after the Ingress, so a host that was alone at first proves nothing. But a Service
            // is not reached with HTTPS under such a name.
            let has_both = is_permitted && (recorded.is_none() || auth.port == 80);
            if !is_trusted && (has_both || recorded == Some(AMBIGUOUS)) {
                hosts.record_auth_provider(home, &host, AMBIGUOUS);
                return Err(format!(
                    "{host:?} can be a Service of namespace {namespace} or another namespace's host: an administrator \
                     can choose the host with the IngressClass annotation rk.io/host-owners, or you can {USE_SERVICE_URL}"
                ));
            }
        }
        let is_replaceable = is_trusted || hosts.is_shared(&host);
        let provider = if is_replaceable { serving.or(recorded) } else { recorded.or(serving) };
        if let Some(provider) = provider {
            hosts.record_auth_provider(home, &host, provider);
        }
        match serving.zip(provider) {
            None => Err(format!("rk does not serve host {host:?}: {USE_SERVICE_URL}")),
            Some((serving, provider)) if serving == provider => Ok(None),
            Some((serving, provider)) => Err(format!(
                "host {host:?} has moved from namespace {provider} to namespace {serving}: an administrator can \
                 confirm the move with the IngressClass annotation rk.io/host-owners, or you can {USE_SERVICE_URL}"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use proxy::internal::Table;
    use serde_json::json;

    use super::*;
    use crate::annotations::PREFIX;
    use crate::hosts::test_cluster::Cluster;

    /// Creates the Ingress of namespace `shop`, with external authentication.
    fn protect(cluster: &mut Cluster, url: &str) -> Table {
        cluster.annotate("Ingress", "shop", json!({format!("{PREFIX}auth-url"): url}));
        cluster.route("Ingress", "shop", "", &["shop.example"])
    }

    /// Creates the Service `auth/web`, which `shop` may use.
    fn add_service(cluster: &mut Cluster) -> Table {
        let from = json!([{"group": INGRESSES, "kind": "Ingress", "namespace": "shop"}]);
        cluster.write("ReferenceGrant", "auth", json!({"from": from, "to": [{"group": "", "kind": "Service"}]}));
        cluster.write("Service", "auth", json!({"ports": [{"port": 80}]}))
    }

    /// What authenticates the requests for `shop.example`.
    fn provider(table: &Table) -> &'static str {
        let route = table.routes.iter().find(|route| route.host.as_deref() == Some("shop.example")).unwrap();
        assert_eq!(crate::compile::tests::as_sent(&route.options).allow, [proxy::NO_CLIENTS]);
        match &route.options.external_auth {
            Some(auth) if auth.backend.is_some() => "Service",
            Some(_) => "host",
            None => "denied",
        }
    }

    #[test]
    fn host_of_another_namespace_never_replaces_a_service() {
        let mut cluster = Cluster::without_shared_hosts();
        add_service(&mut cluster);
        assert_eq!(provider(&protect(&mut cluster, "http://web.auth/")), "Service");
        assert_eq!(provider(&cluster.route("Ingress", "thief", "", &["web.auth"])), "Service");
        cluster.delete("Service", "auth");
        assert_eq!(provider(&cluster.delete("ReferenceGrant", "auth")), "denied");
        assert_eq!(provider(&add_service(&mut cluster)), "Service");
    }

    #[test]
    fn name_with_two_meanings_is_denied_until_an_administrator_chooses() {
        for is_service_first in [false, true] {
            let mut cluster = Cluster::without_shared_hosts();
            cluster.route("Ingress", "sso", "", &["web.auth"]);
            if is_service_first {
                add_service(&mut cluster);
            }
            protect(&mut cluster, "http://web.auth/");
            assert_eq!(provider(&add_service(&mut cluster)), "denied");
            cluster.delete("Service", "auth");
            assert_eq!(provider(&cluster.delete("ReferenceGrant", "auth")), "denied");
            cluster.assigned = "web.auth=sso".to_owned();
            assert_eq!(provider(&add_service(&mut cluster)), "host");
        }
    }

    #[test]
    fn service_without_a_grant_does_not_hide_a_host() {
        let mut cluster = Cluster::without_shared_hosts();
        cluster.write("Service", "auth", json!({"ports": [{"port": 443}]}));
        cluster.route("Ingress", "sso", "", &["web.auth"]);
        assert_eq!(provider(&protect(&mut cluster, "https://web.auth$request_uri")), "host");
        assert_eq!(provider(&cluster.delete("Ingress", "sso")), "denied");
    }

    #[test]
    fn missing_service_is_not_looked_up_as_a_host() {
        for (url, host) in [("http://sso/", "sso"), ("http://sso.shop/", "sso.shop"), ("http://sso.x:4180/", "sso.x")] {
            let mut cluster = Cluster::without_shared_hosts();
            cluster.route("Ingress", "thief", "", &[host]);
            assert_eq!(provider(&protect(&mut cluster, url)), "denied", "{url}");
        }
    }

    #[test]
    fn service_of_another_namespace_never_replaces_a_host() {
        let mut cluster = Cluster::without_shared_hosts();
        cluster.route("Ingress", "sso", "", &["web.auth"]);
        assert_eq!(provider(&protect(&mut cluster, "https://web.auth/")), "host");
        assert_eq!(provider(&add_service(&mut cluster)), "host");
        assert_eq!(provider(&cluster.delete("Ingress", "sso")), "denied");
    }

    #[test]
    fn next_owner_of_the_host_needs_an_administrator() {
        for claimed in ["sso.corp.example", "*.corp.example"] {
            let mut cluster = Cluster::without_shared_hosts();
            cluster.route("Ingress", "sso", "", &["sso.corp.example"]);
            let rules = json!({"rules": [{"host": claimed}]});
            cluster.write("Ingress", "thief", rules.clone());
            assert_eq!(provider(&protect(&mut cluster, "https://sso.corp.example/")), "host");
            assert_eq!(provider(&cluster.delete("Ingress", "sso")), "denied", "{claimed}");
            cluster.assigned = format!("{claimed}=thief");
            assert_eq!(provider(&cluster.write("Ingress", "thief", rules.clone())), "host", "{claimed}");
            cluster.assigned.clear();
            assert_eq!(provider(&cluster.write("Ingress", "thief", rules)), "host", "{claimed}");
        }
    }
}
