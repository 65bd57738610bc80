//! Resolves the Services and ConfigMaps for error pages, fallback backends and custom headers.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressServiceBackend, ServiceBackendPort};
use proxy::{ErrorPagesConfig, Protocol};

use super::credentials::own_object;
use super::{Compiler, SourceObject};
use crate::annotations::{ErrorPages, PREFIX, is_token};
use crate::reference_grants::TRAEFIK;
use crate::table_entries::TableEntry;

/// Returns the namespace and name of each ConfigMap that the Ingresses reference.
pub fn config_maps(ingresses: &[Arc<Ingress>]) -> BTreeSet<(String, String)> {
    let key = format!("{PREFIX}custom-headers");
    let named = ingresses.iter().filter_map(|ingress| {
        let home = ingress.metadata.namespace.as_deref()?;
        let name = ingress.metadata.annotations.as_ref()?.get(&key)?.trim();
        let name = Some(name).filter(|name| !name.is_empty())?;
        Some((home.to_owned(), own_object(home, name)?.to_owned()))
    });
    named.collect()
}

impl Compiler<'_> {
    /// Resolves the fallback Service, the error pages and the headers from a ConfigMap.
    pub(super) fn read_pages(&mut self, subject: &mut SourceObject<'_>) {
        let pages = std::mem::take(&mut subject.parsed.pages);
        if let Some(name) = &pages.headers {
            self.read_headers(subject, name);
        }
        if let Some(errors) = pages.errors {
            self.read_errors(subject, errors);
        }
        let Some(name) = pages.fallback else {
            if !pages.codes.is_empty() {
                let message = "custom-http-errors requires default-backend, which serves the error pages".to_owned();
                self.report(subject, "AnnotationInvalid", message);
            }
            return;
        };
        let service = (self.inputs.service)(subject.namespace, &name);
        // Use the first port, as nginx does.
        let number = service.and_then(|service| Some(service.spec.as_ref()?.ports.as_ref()?.first()?.port));
        let port = Some(ServiceBackendPort { number, name: None });
        let service = Some(IngressServiceBackend { name, port });
        let (backend, protocol) = self.backend(subject, &IngressBackend { service, resource: None });
        if !pages.codes.is_empty() {
            let told = [("X-Namespace", subject.namespace), ("X-Ingress-Name", subject.name)];
            let told = told.map(|(name, text)| (name.to_owned(), text.to_owned())).to_vec();
            subject.parsed.options.error_pages =
                Some(ErrorPagesConfig { codes: pages.codes, backend: backend.clone(), target: None, told });
        }
        subject.parsed.fallback = Some((backend, protocol));
    }

    fn read_errors(&mut self, subject: &mut SourceObject<'_>, errors: ErrorPages) {
        let ErrorPages { codes, target, service, port, middleware_namespace } = errors;
        match self.referenced_backend((TRAEFIK, "Middleware", &middleware_namespace), service, port) {
            Ok(backend) => {
                let pages = ErrorPagesConfig { codes, backend, target: Some(target), told: Vec::new() };
                subject.parsed.options.error_pages = Some(pages);
            }
            Err((reason, message)) => self.report(subject, reason, message),
        }
    }

    fn read_headers(&mut self, subject: &mut SourceObject<'_>, name: &str) {
        let map =
            own_object(subject.namespace, name).and_then(|name| (self.inputs.config_map)(subject.namespace, name));
        let Some(map) = map else {
            let message = format!("custom headers ConfigMap {name:?} does not exist in this namespace");
            return self.report(subject, "ConfigMapNotFound", message);
        };
        if !self.charge_read(subject, &map.data) {
            return;
        }
        let (good, bad): (Vec<_>, Vec<_>) = map.data.iter().flatten().partition(|(name, _)| is_token(name));
        let good = good.into_iter().map(|(name, text)| (name.clone(), text.clone()));
        subject.parsed.options.response_headers.set.extend(good);
        if !bad.is_empty() {
            let message = format!("ConfigMap {name:?} has keys that are not valid header names");
            self.report(subject, "AnnotationInvalid", message);
        }
    }

    /// The path's backend, or the fallback while the backend has no endpoints.
    pub(super) fn or_fallback(&self, subject: &SourceObject<'_>, own: (String, Protocol)) -> (String, Protocol) {
        let is_idle = matches!(self.output.entries.get(&own.0), Some(TableEntry::Backend(places)) if places.is_empty());
        subject.parsed.fallback.clone().filter(|_| is_idle).unwrap_or(own)
    }
}
