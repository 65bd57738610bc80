//! Resolves TLS and authentication settings: certificates, passwords and client CAs from Secrets, and referenced
//! Services.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{
    Ingress, IngressBackend, IngressServiceBackend, IngressSpec, ServiceBackendPort,
};
use proxy::{Certificate, ClientAuthConfig, SubjectFilter, has_ca_certificate, is_supported_password_hash};
use serde::Serialize;

use super::{ACME_DIRECTORY, AcmeCertificate, Compiler, ISSUED, SourceObject, TLS_ACME, endpoints, find, text};
use crate::annotations::PREFIX;
use crate::hosts::precedence::by_precedence;
use crate::namespace_budgets::TOO_LARGE;
use crate::reference_grants::{Referrer, permit};
use crate::table_entries::TableEntry;

/// The annotations that name Secrets.
const SECRET_ANNOTATIONS: [&str; 2] = ["auth-secret", "auth-tls-secret"];

/// Returns the namespace and name of each Secret that the Ingresses reference.
pub fn secrets(ingresses: &[Arc<Ingress>]) -> BTreeSet<(String, String)> {
    let mut names = BTreeSet::new();
    for ingress in ingresses {
        let namespace = ingress.metadata.namespace.clone().unwrap_or_default();
        let tls =
            ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten()).filter_map(|tls| tls.secret_name.clone());
        let annotations = ingress.metadata.annotations.as_ref();
        let others = SECRET_ANNOTATIONS.iter().filter_map(|name| annotations?.get(&format!("{PREFIX}{name}")));
        let others = others.filter_map(|name| own_object(&namespace, name.trim()).map(str::to_owned));
        names.extend(tls.chain(others).map(|name| (namespace.clone(), name)));
    }
    names
}

/// The name of a Secret or ConfigMap in the Ingress's namespace. The name may be prefixed with that namespace.
pub(super) fn own_object<'a>(namespace: &str, name: &'a str) -> Option<&'a str> {
    match name.split_once('/') {
        Some((given, name)) => (given == namespace).then_some(name),
        None => Some(name),
    }
}

/// The `htpasswd` lines of a Secret: from the key `auth`, from its only key, or from `username` and `password`.
fn passwords(secret: &Secret) -> String {
    let (lines, name, password) = (text(secret, "auth"), text(secret, "username"), text(secret, "password"));
    let only = secret.data.iter().flatten().next().filter(|_| secret.data.iter().flatten().count() == 1);
    match only {
        _ if !lines.is_empty() => lines,
        Some((key, _)) => text(secret, key),
        None if !name.is_empty() && !password.is_empty() => format!("{name}:{{PLAIN}}{password}"),
        None => lines,
    }
}

/// The user names and password hashes of a Secret.
fn users(secret: &Secret, is_auth_map: bool) -> Vec<(String, String)> {
    let user = |name: &str, hash: &str| {
        // A comment may follow the hash.
        let end = hash.find(':').filter(|_| !hash.starts_with("{PLAIN}")).unwrap_or(hash.len());
        (name.to_owned(), hash[..end].to_owned())
    };
    if is_auth_map {
        return secret.data.iter().flatten().map(|(name, _)| user(name, text(secret, name).trim())).collect();
    }
    let file = passwords(secret);
    let lines = file.lines().map(str::trim).filter(|line| !line.starts_with('#'));
    lines.filter_map(|line| line.split_once(':')).map(|(name, hash)| user(name, hash)).collect()
}

impl Compiler<'_> {
    pub(super) fn read_certificates(&mut self, subject: &SourceObject<'_>, spec: &IngressSpec) {
        for tls in spec.tls.iter().flatten() {
            let Some(name) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else { continue };
            let mut hosts: Vec<String> = tls.hosts.iter().flatten().map(|host| host.to_ascii_lowercase()).collect();
            let is_for_any = hosts.is_empty();
            hosts.retain(|host| self.may_use_host(subject, host));
            if hosts.is_empty() && !is_for_any {
                continue;
            }
            let secret = (self.inputs.secret)(subject.namespace, name);
            if secret.as_ref().is_some_and(|secret| !self.charge_read(subject, &secret.data)) {
                return;
            }
            if subject.by_acme {
                self.request_acme_certificate(subject, name, &hosts, secret.as_deref());
            }
            let Some(secret) = secret else {
                if !subject.by_acme {
                    let message = format!("TLS Secret {name:?} does not exist");
                    self.report(subject, "SecretNotFound", message);
                }
                continue;
            };
            let mut certificate = Certificate { hosts, chain: text(&secret, "tls.crt"), key: text(&secret, "tls.key") };
            match certificate.uncovered_hosts() {
                Ok(strange) if strange.is_empty() => {}
                Ok(strange) => {
                    let message = format!("the certificate in Secret {name:?} is not valid for {}", strange.join(", "));
                    self.report(subject, "CertificateNotForHost", message);
                }
                Err(error) => {
                    self.report(
                        subject,
                        "CertificateInvalid",
                        format!("Secret {name:?} has no usable certificate: {error}"),
                    );
                    continue;
                }
            }
            // Every host of every rule is checked against the certificate.
            let mut rules = spec.rules.iter().flatten().filter(|_| is_for_any);
            if !rules.all(|_| self.charge_read(subject, &certificate.chain)) {
                return;
            }
            if is_for_any && !self.inputs.hosts.narrow(subject.namespace, spec, &mut certificate) {
                let message = format!("the certificate in Secret {name:?} matches no host of this Ingress");
                self.report(subject, "CertificateNotForHost", message);
                continue;
            }
            self.add_certificate(subject, name, certificate);
        }
    }

    /// Adds the certificate once for each precedence that its hosts have.
    fn add_certificate(&mut self, subject: &SourceObject<'_>, name: &str, mut certificate: Certificate) {
        let (hosts, listed) = (self.inputs.hosts, std::mem::take(&mut certificate.hosts));
        let precedence = |host: Option<&str>| hosts.precedence(subject.age, subject.namespace, host);
        let mut groups = by_precedence(listed, |host| precedence(Some(host.as_str())));
        if groups.is_empty() {
            // A certificate without hosts is for any host.
            groups.insert(precedence(None), Vec::new());
        }
        for (precedence, hosts) in groups {
            let certificate = Certificate { hosts, ..certificate.clone() };
            if !self.reserve(subject, &certificate, 0) {
                return;
            }
            self.output
                .entries
                .insert(format!("certificate/{precedence}/{name}"), TableEntry::Certificate(certificate));
        }
    }

    /// Charges the namespace for reading a Secret or similar object, which it may reference thousands of times. Reports
    /// an event if the budget is exhausted.
    pub(super) fn charge_read(&mut self, subject: &SourceObject<'_>, data: &impl Serialize) -> bool {
        let found = self.inputs.budgets.for_namespace(subject.namespace).read(data);
        let fits = found.is_ok();
        if let Err(message) = found {
            self.report(subject, TOO_LARGE, message);
        }
        fits
    }

    /// Requests an ACME certificate, unless the Secret holds one from another source.
    fn request_acme_certificate(
        &mut self,
        subject: &SourceObject<'_>,
        name: &str,
        hosts: &[String],
        secret: Option<&Secret>,
    ) {
        let is_issued =
            |secret: &Secret| secret.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(ISSUED));
        if secret.is_some_and(|secret| !is_issued(secret)) {
            return;
        }
        if self.output.acme_issuer.is_none() {
            if subject.uses_cert_manager {
                return;
            }

            let message =
                format!("{TLS_ACME} requires an ACME server: annotate the IngressClass rk with {ACME_DIRECTORY}");
            self.report(subject, "AcmeNotConfigured", message);
            return;
        }
        let chain = secret.map(|secret| {
            let certificate =
                Certificate { hosts: hosts.to_vec(), chain: text(secret, "tls.crt"), key: text(secret, "tls.key") };
            let fits = certificate.uncovered_hosts().is_ok_and(|strange| strange.is_empty());
            if fits { certificate.chain } else { String::new() }
        });
        self.output.acme_certificates.push(AcmeCertificate {
            namespace: subject.namespace.to_owned(),
            ingress: subject.name.to_owned(),
            secret: name.to_owned(),
            hosts: hosts.to_vec(),
            chain,
        });
    }

    /// Returns the table key of the client certificate settings. Denies all requests if there is no CA to verify
    /// against.
    pub(super) fn read_client_auth(&mut self, subject: &mut SourceObject<'_>) -> Option<String> {
        let wanted = subject.parsed.client_cert_auth.take()?;
        let secret = own_object(subject.namespace, &wanted.secret);
        let secret = secret.and_then(|name| (self.inputs.secret)(subject.namespace, name));
        let is_read = secret.as_ref().is_none_or(|secret| self.charge_read(subject, &secret.data));
        let secret = secret.filter(|_| is_read);
        let of = |key| secret.as_ref().map(|secret| text(secret, key)).filter(|pem| !pem.is_empty());
        if let Some(authorities) = of("ca.crt").filter(|pem| has_ca_certificate(pem)) {
            let (revoked, demand) = (of("ca.crl"), wanted.demand);
            let (authorities, named) = match wanted.subject {
                Some(subject) => (String::new(), Some(SubjectFilter { authorities, subject })),
                None => (authorities, None),
            };
            let (depth, passed) = (wanted.depth, wanted.passed);
            let security = self.default_tls_security(subject.namespace);
            let clients = ClientAuthConfig { authorities, revoked, depth, demand, passed, named, security };
            if self.reserve(subject, &clients, 0) {
                let name = format!("clients/{}", subject.age);
                self.output.entries.insert(name.clone(), TableEntry::Clients(clients));
                return Some(name);
            }
        } else if is_read {
            let message = format!(
                "Secret {:?} does not exist in this namespace or has no CA certificate in ca.crt; all requests \
                 are denied",
                wanted.secret
            );
            self.report(subject, "SecretNotFound", message);
        }
        subject.parsed.deny_all();
        None
    }

    /// Adds a referenced Service as a backend and returns its table key.
    pub(super) fn referenced_backend(
        &mut self,
        from: Referrer<'_>,
        (namespace, name): (String, String),
        port: u16,
    ) -> Result<String, (&'static str, String)> {
        if !permit(self.inputs.grants, from, ("", "Service", &namespace, &name)) {
            let message = format!("no ReferenceGrant permits the reference to Service {namespace}/{name}");
            return Err(("RefNotPermitted", message));
        }
        let port = Some(ServiceBackendPort { number: Some(i32::from(port)), name: None });
        let service = Some(IngressServiceBackend { name, port });
        let (key, port, service) = find(self.inputs, &namespace, &IngressBackend { service, resource: None })?;
        if !self.output.entries.contains_key(&key) {
            let places = endpoints(&self.inputs.slices, &service, &port);
            self.output.entries.insert(key.clone(), TableEntry::Backend(places));
        }
        Ok(key)
    }

    pub(super) fn read_passwords(&mut self, subject: &mut SourceObject<'_>) {
        let Some(mut sign_in) = subject.parsed.options.basic_auth.take() else { return };
        let name = subject.parsed.auth_secret.clone().unwrap_or_default();
        let secret = match &subject.parsed.auth_secret_namespace {
            Some(home) => (self.inputs.secret)(home, &name),
            None => own_object(subject.namespace, &name).and_then(|name| (self.inputs.secret)(subject.namespace, name)),
        };
        let is_read = secret.as_ref().is_none_or(|secret| self.charge_read(subject, &secret.data));
        let secret = secret.filter(|_| is_read);
        match &secret {
            Some(secret) => sign_in.users = users(secret, subject.parsed.is_auth_map),
            None if !is_read => {}
            None => {
                let message = format!(
                    "basic authentication Secret {name:?} does not exist in this namespace; all requests \
                         are denied"
                );
                self.report(subject, "SecretNotFound", message);
            }
        }
        let strange = sign_in.users.iter().filter(|(_, hash)| !is_supported_password_hash(hash)).count();
        if strange > 0 || (secret.is_some() && sign_in.users.is_empty()) {
            let message = format!(
                "Secret {name:?} must contain `htpasswd` passwords: {strange} use an unsupported \
                 format or a hash that is too expensive to verify"
            );
            self.report(subject, "PasswordsInvalid", message);
        }
        subject.parsed.options.basic_auth = Some(sign_in);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::ByteString;

    #[test]
    fn reads_password_files_and_maps() {
        let read = |key: &str, value: &str, is_auth_map: bool| {
            let data = Some([(key.to_owned(), ByteString(value.as_bytes().to_vec()))].into());
            users(&Secret { data, ..Secret::default() }, is_auth_map)
        };
        let wanted = [("kim".to_owned(), "$1$a$b".to_owned())];
        assert_eq!(read("auth", "# users: one\r\nkim:$1$a$b:a comment\r\n", false), wanted);
        assert_eq!(read("kim", "$1$a$b\n", true), wanted);
    }
}
