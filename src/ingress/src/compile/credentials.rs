//! Who may come in: what Ingresses take from Secrets, which are certificates, passwords and the authorities of their clients, and the
//! services that decide on requests.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::api::networking::v1::{
    Ingress, IngressBackend, IngressServiceBackend, IngressSpec, ServiceBackendPort,
};
use proxy::{Certificate, Clients, Named, has_authority, is_known_password};
use serde::Serialize;

use super::{BY_ACME, Compiler, DIRECTORY, ISSUED, Subject, Wanted, endpoints, find, text};
use crate::annotations::{Asked, PREFIX};
use crate::budgets::TOO_LARGE;
use crate::grants::{INGRESSES, Referrer, TRAEFIK, permit};
use crate::pieces::Piece;

/// Annotations with names of Secrets.
const NAMING: [&str; 2] = ["auth-secret", "auth-tls-secret"];

/// The Secrets that Ingresses name, by namespace and name.
pub fn secrets(ingresses: &[Arc<Ingress>]) -> BTreeSet<(String, String)> {
    let mut names = BTreeSet::new();
    for ingress in ingresses {
        let namespace = ingress.metadata.namespace.clone().unwrap_or_default();
        let tls =
            ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten()).filter_map(|tls| tls.secret_name.clone());
        let annotations = ingress.metadata.annotations.as_ref();
        let others = NAMING.iter().filter_map(|name| annotations?.get(&format!("{PREFIX}{name}")));
        let others = others.filter_map(|name| own_object(&namespace, name.trim()).map(str::to_owned));
        names.extend(tls.chain(others).map(|name| (namespace.clone(), name)));
    }
    names
}

/// A Secret or ConfigMap of the Ingress' own namespace, which may be written before its name.
pub(super) fn own_object<'a>(namespace: &str, name: &'a str) -> Option<&'a str> {
    match name.split_once('/') {
        Some((given, name)) => (given == namespace).then_some(name),
        None => Some(name),
    }
}

/// Lines of `htpasswd`: under `auth`, or under whatever the only key is, or one of a name and a password.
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

impl Compiler<'_> {
    pub(super) fn read_certificates(&mut self, subject: &Subject<'_>, spec: &IngressSpec) {
        for tls in spec.tls.iter().flatten() {
            let Some(name) = tls.secret_name.as_deref().filter(|name| !name.is_empty()) else { continue };
            let mut hosts: Vec<String> = tls.hosts.iter().flatten().map(|host| host.to_ascii_lowercase()).collect();
            let is_for_any = hosts.is_empty();
            hosts.retain(|host| self.may_have(subject, host));
            if hosts.is_empty() && !is_for_any {
                continue;
            }
            let secret = (self.around.secret)(subject.namespace, name);
            if secret.as_ref().is_some_and(|secret| !self.may_read(subject, &secret.data)) {
                return;
            }
            if subject.by_acme {
                self.want(subject, name, &hosts, secret.as_deref());
            }
            let Some(secret) = secret else {
                if !subject.by_acme {
                    let message = format!("Secret {name:?} with the certificate does not exist");
                    self.tell(subject, "SecretNotFound", message);
                }
                continue;
            };
            let mut certificate = Certificate { hosts, chain: text(&secret, "tls.crt"), key: text(&secret, "tls.key") };
            match certificate.strange_hosts() {
                Ok(strange) if strange.is_empty() => {}
                Ok(strange) => {
                    let message = format!("the certificate of Secret {name:?} is not for {}", strange.join(", "));
                    self.tell(subject, "CertificateNotForHost", message);
                }
                Err(error) => {
                    self.tell(
                        subject,
                        "CertificateInvalid",
                        format!("Secret {name:?} has no usable certificate: {error}"),
                    );
                    continue;
                }
            }
            // Each host of each rule is held against it.
            let mut rules = spec.rules.iter().flatten().filter(|_| is_for_any);
            if !rules.all(|_| self.may_read(subject, &certificate.chain)) {
                return;
            }
            if is_for_any && !self.around.hosts.narrow(subject.namespace, spec, &mut certificate) {
                let message = format!("the certificate of Secret {name:?} is for no host of this Ingress");
                self.tell(subject, "CertificateNotForHost", message);
                continue;
            }
            if self.has_room(subject, &certificate, 0) {
                let key = format!("certificate/{}/{name}", subject.age);
                self.made.pieces.insert(key, Piece::Certificate(certificate));
            }
        }
    }

    /// Whether one more Secret or the like is looked into for the subject's namespace, which may name the same one thousands of times; the
    /// owner is told if not.
    pub(super) fn may_read(&mut self, subject: &Subject<'_>, data: &impl Serialize) -> bool {
        let found = self.around.budgets.of(subject.namespace).read(data);
        let fits = found.is_ok();
        if let Err(message) = found {
            self.tell(subject, TOO_LARGE, message);
        }
        fits
    }

    /// Notes a certificate that an authority is to issue. One that somebody else has made is let be.
    fn want(&mut self, subject: &Subject<'_>, name: &str, hosts: &[String], secret: Option<&Secret>) {
        let is_issued =
            |secret: &Secret| secret.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(ISSUED));
        if secret.is_some_and(|secret| !is_issued(secret)) {
            return;
        }
        if self.made.authority.is_none() {
            let message = format!("{BY_ACME} takes an authority: annotate the IngressClass rk with {DIRECTORY}");
            self.tell(subject, "AcmeNotConfigured", message);
            return;
        }
        let chain = secret.map(|secret| {
            let certificate =
                Certificate { hosts: hosts.to_vec(), chain: text(secret, "tls.crt"), key: text(secret, "tls.key") };
            let fits = certificate.strange_hosts().is_ok_and(|strange| strange.is_empty());
            if fits { certificate.chain } else { String::new() }
        });
        self.made.wanted.push(Wanted {
            namespace: subject.namespace.to_owned(),
            ingress: subject.name.to_owned(),
            secret: name.to_owned(),
            hosts: hosts.to_vec(),
            chain,
        });
    }

    /// What clients have to show, by its name in the proxy's table. Where nobody can say what is valid, nobody is let in.
    pub(super) fn read_clients(&mut self, subject: &mut Subject<'_>) -> Option<String> {
        let wanted = subject.wishes.clients.take()?;
        let secret = own_object(subject.namespace, &wanted.secret);
        let secret = secret.and_then(|name| (self.around.secret)(subject.namespace, name));
        let is_read = secret.as_ref().is_none_or(|secret| self.may_read(subject, &secret.data));
        let secret = secret.filter(|_| is_read);
        let of = |key| secret.as_ref().map(|secret| text(secret, key)).filter(|pem| !pem.is_empty());
        if let Some(authorities) = of("ca.crt").filter(|pem| has_authority(pem)) {
            let (revoked, demand) = (of("ca.crl"), wanted.demand);
            let (authorities, named) = match wanted.subject {
                Some(subject) => (String::new(), Some(Named { authorities, subject })),
                None => (authorities, None),
            };
            let (depth, passed) = (wanted.depth, wanted.passed);
            let security = self.usual_security(subject.namespace);
            let clients = Clients { authorities, revoked, depth, demand, passed, named, security };
            if self.has_room(subject, &clients, 0) {
                let name = format!("clients/{}", subject.age);
                self.made.pieces.insert(name.clone(), Piece::Clients(clients));
                return Some(name);
            }
        } else if is_read {
            let message = format!(
                "Secret {:?} does not exist in this namespace, or has no certificate of an authority under ca.crt: nobody is let in",
                wanted.secret
            );
            self.tell(subject, "SecretNotFound", message);
        }
        subject.wishes.shut();
        None
    }

    /// Finds the service that decides on requests: one that its owner may refer to, or what rk serves for a host. Without it nobody is
    /// let in.
    pub(super) fn read_inquiry(&mut self, subject: &mut Subject<'_>) {
        let Some(Asked { mut inquiry, service, port, home }) = subject.wishes.asked.take() else { return };
        let from = match &home {
            Some(home) => (TRAEFIK, "Middleware", home.as_str()),
            None => (INGRESSES, "Ingress", subject.namespace),
        };
        let found = match service {
            Some(service) => self.decider(from, service, port).map(|key| inquiry.backend = Some(key)),
            None if inquiry.host.contains('$') || self.around.hosts.has(&inquiry.host.to_ascii_lowercase()) => Ok(()),
            None => {
                let message = format!(
                    "rk serves no host {:?}: name a Service, such as http://NAME.NAMESPACE.svc.cluster.local:PORT/PATH",
                    inquiry.host
                );
                Err(("ServiceNotFound", message))
            }
        };
        match found {
            Ok(()) => subject.wishes.options.inquiry = Some(inquiry),
            Err((reason, message)) => {
                self.tell(
                    subject,
                    reason,
                    format!("nobody is let in, as who decides on requests is not found: {message}"),
                );
                subject.wishes.shut();
            }
        }
    }

    /// The name of a Service's backend in the proxy's table.
    pub(super) fn decider(
        &mut self,
        from: Referrer<'_>,
        (namespace, name): (String, String),
        port: u16,
    ) -> Result<String, (&'static str, String)> {
        if !permit(self.around.grants, from, ("", "Service", &namespace, &name)) {
            let message = format!("no ReferenceGrant lets Service {namespace}/{name} be used");
            return Err(("RefNotPermitted", message));
        }
        let port = Some(ServiceBackendPort { number: Some(i32::from(port)), name: None });
        let service = Some(IngressServiceBackend { name, port });
        let (key, port, service) = find(self.around, &namespace, &IngressBackend { service, resource: None })?;
        if !self.made.pieces.contains_key(&key) {
            let places = endpoints(&self.around.slices, &service, &port);
            self.made.pieces.insert(key.clone(), Piece::Backend(places));
        }
        Ok(key)
    }

    pub(super) fn read_passwords(&mut self, subject: &mut Subject<'_>) {
        let Some(mut sign_in) = subject.wishes.options.sign_in.take() else { return };
        let name = subject.wishes.passwords.clone().unwrap_or_default();
        let secret = match &subject.wishes.home {
            Some(home) => (self.around.secret)(home, &name),
            None => own_object(subject.namespace, &name).and_then(|name| (self.around.secret)(subject.namespace, name)),
        };
        let is_read = secret.as_ref().is_none_or(|secret| self.may_read(subject, &secret.data));
        let secret = secret.filter(|_| is_read);
        match &secret {
            Some(secret) => {
                let lines = passwords(secret);
                let users = lines.lines().filter_map(|line| line.trim().split_once(':'));
                sign_in.users = users.map(|(user, hash)| (user.to_owned(), hash.to_owned())).collect();
            }
            None if !is_read => {}
            None => {
                let message =
                    format!("Secret {name:?} with the passwords does not exist in this namespace: nobody is let in");
                self.tell(subject, "SecretNotFound", message);
            }
        }
        let strange = sign_in.users.iter().filter(|(_, hash)| !is_known_password(hash)).count();
        if strange > 0 || (secret.is_some() && sign_in.users.is_empty()) {
            let message = format!(
                "Secret {name:?}, key auth, must have lines of `htpasswd`: {strange} are of another kind, or take too long to compare"
            );
            self.tell(subject, "PasswordsInvalid", message);
        }
        subject.wishes.options.sign_in = Some(sign_in);
    }
}
