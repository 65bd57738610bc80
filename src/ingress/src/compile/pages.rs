//! Services and ConfigMaps that have a say in what clients get, beside an Ingress' own backends.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::networking::v1::{Ingress, IngressBackend, IngressServiceBackend, ServiceBackendPort};
use proxy::{Pages, Protocol};

use super::credentials::own_object;
use super::{Compiler, Subject};
use crate::annotations::{ErrorPages, PREFIX, is_token};
use crate::grants::TRAEFIK;
use crate::pieces::Piece;

/// The ConfigMaps that Ingresses name, by namespace and name.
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
    /// Finds the Service that answers where others do not, and the headers that a ConfigMap has.
    pub(super) fn read_pages(&mut self, subject: &mut Subject<'_>) {
        let pages = std::mem::take(&mut subject.wishes.pages);
        if let Some(name) = &pages.headers {
            self.read_headers(subject, name);
        }
        if let Some(errors) = pages.errors {
            self.read_errors(subject, errors);
        }
        let Some(name) = pages.fallback else {
            if !pages.codes.is_empty() {
                let message = "custom-http-errors takes default-backend, which has the pages".to_owned();
                self.tell(subject, "AnnotationInvalid", message);
            }
            return;
        };
        let service = (self.around.service)(subject.namespace, &name);
        // The first port, as by nginx.
        let number = service.and_then(|service| Some(service.spec.as_ref()?.ports.as_ref()?.first()?.port));
        let port = Some(ServiceBackendPort { number, name: None });
        let service = Some(IngressServiceBackend { name, port });
        let (backend, protocol) = self.backend(subject, &IngressBackend { service, resource: None });
        if !pages.codes.is_empty() {
            let told = [("X-Namespace", subject.namespace), ("X-Ingress-Name", subject.name)];
            let told = told.map(|(name, text)| (name.to_owned(), text.to_owned())).to_vec();
            subject.wishes.options.pages =
                Some(Pages { codes: pages.codes, backend: backend.clone(), target: None, told });
        }
        subject.wishes.fallback = Some((backend, protocol));
    }

    fn read_errors(&mut self, subject: &mut Subject<'_>, errors: ErrorPages) {
        let ErrorPages { codes, target, service, port, home } = errors;
        match self.decider((TRAEFIK, "Middleware", &home), service, port) {
            Ok(backend) => {
                let pages = Pages { codes, backend, target: Some(target), told: Vec::new() };
                subject.wishes.options.pages = Some(pages);
            }
            Err((reason, message)) => self.tell(subject, reason, message),
        }
    }

    fn read_headers(&mut self, subject: &mut Subject<'_>, name: &str) {
        let map =
            own_object(subject.namespace, name).and_then(|name| (self.around.config_map)(subject.namespace, name));
        let Some(map) = map else {
            let message = format!("ConfigMap {name:?} with the headers does not exist in this namespace");
            return self.tell(subject, "ConfigMapNotFound", message);
        };
        if !self.may_read(subject, &map.data) {
            return;
        }
        let (good, bad): (Vec<_>, Vec<_>) = map.data.iter().flatten().partition(|(name, _)| is_token(name));
        let good = good.into_iter().map(|(name, text)| (name.clone(), text.clone()));
        subject.wishes.options.response_headers.set.extend(good);
        if !bad.is_empty() {
            let message = format!("ConfigMap {name:?} has keys that are no names of headers");
            self.tell(subject, "AnnotationInvalid", message);
        }
    }

    /// The backend of a path, or what stands in for it while it has no pods.
    pub(super) fn or_fallback(&self, subject: &Subject<'_>, own: (String, Protocol)) -> (String, Protocol) {
        let is_idle = matches!(self.made.pieces.get(&own.0), Some(Piece::Backend(places)) if places.is_empty());
        subject.wishes.fallback.clone().filter(|_| is_idle).unwrap_or(own)
    }
}
