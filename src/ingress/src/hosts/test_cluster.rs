//! A cluster for unit tests, which compiles its objects and records their hosts after each write.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Secret, Service};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use objects::endpoints::SlicesByService;
use proxy::internal::Table;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::records::HostRecords;
use super::{ASSIGNED, Hosts, SHARED};
use crate::compile::{CompileInputs, compile_ingresses};
use crate::gateways::{CONTROLLER, Gateways};
use crate::namespace_budgets::Budgets;
use crate::table_entries::table;
use crate::traefik::Traefik;

/// By default, all hosts are shared. Each write is one day after the previous one. All objects are named `web`.
#[derive(Default)]
pub(crate) struct Cluster {
    /// By kind and namespace.
    objects: BTreeMap<(&'static str, &'static str), Value>,
    /// The TLS Secret of each namespace.
    pub(crate) secrets: BTreeMap<String, Arc<Secret>>,
    records: HostRecords,
    day: u8,
    /// Replaces `*` as the list of shared hosts.
    pub(crate) shared: Option<&'static str>,
    /// The hosts that an administrator has assigned.
    pub(crate) assigned: String,
}

fn object<T: DeserializeOwned>(value: Value) -> Arc<T> {
    Arc::new(serde_json::from_value(value).unwrap())
}

impl Cluster {
    fn list<T: DeserializeOwned>(&self, kind: &str) -> Vec<Arc<T>> {
        self.objects.iter().filter(|(key, _)| key.0 == kind).map(|(_, one)| object(one.clone())).collect()
    }

    pub(crate) fn without_shared_hosts() -> Self {
        Self { shared: Some(""), ..Self::default() }
    }

    fn now(&self) -> String {
        format!("2026-01-{:02}T00:00:00Z", self.day)
    }

    fn edit(&mut self, kind: &'static str, namespace: &'static str) -> &mut Value {
        self.day += 1;
        let metadata = json!({"namespace": namespace, "name": "web", "creationTimestamp": self.now()});
        self.objects.entry((kind, namespace)).or_insert(json!({"metadata": metadata}))
    }

    /// Creates or edits an object, and returns the proxy's table.
    pub(crate) fn write(&mut self, kind: &'static str, namespace: &'static str, spec: Value) -> Table {
        self.edit(kind, namespace)["spec"] = spec;
        self.record_and_compile()
    }

    /// Sets annotations, which take effect with the next write.
    pub(crate) fn annotate(&mut self, kind: &'static str, namespace: &'static str, annotations: Value) {
        self.edit(kind, namespace)["metadata"]["annotations"] = annotations;
    }

    pub(crate) fn delete(&mut self, kind: &'static str, namespace: &'static str) -> Table {
        self.objects.remove(&(kind, namespace));
        self.record_and_compile()
    }

    fn record_and_compile(&mut self) -> Table {
        self.records = self.records.updated(&self.compile().1.uses(), self.now().parse().unwrap());
        self.compile().0
    }

    fn compile(&self) -> (Table, Hosts) {
        let annotations = json!({SHARED: self.shared.unwrap_or("*"), ASSIGNED: self.assigned});
        let class = json!({"metadata": {"annotations": annotations}, "spec": {"controller": "rk.io/ingress"}});
        let classes: [Arc<IngressClass>; 1] = [object(class)];
        let ingresses: Vec<Arc<Ingress>> = self.list("Ingress");
        let services: Vec<Arc<Service>> = self.list("Service");
        let mut traefik = Traefik::default();
        (traefik.routes, traefik.tcp_routes) = (self.list("IngressRoute"), self.list("IngressRouteTCP"));
        let tenant = |name: &str| object(json!({"metadata": {"name": name, "labels": {"tenant": "true"}}}));
        let gateways = Gateways {
            classes: vec![object(json!({"metadata": {"name": "rk"}, "spec": {"controllerName": CONTROLLER}}))],
            gateways: self.list("Gateway"),
            routes: self.list("HTTPRoute"),
            grpc_routes: self.list("GRPCRoute"),
            grants: self.list("ReferenceGrant"),
            namespaces: vec![tenant("a"), tenant("b")],
            ..Gateways::default()
        };
        let hosts = Hosts::from_records(self.records.clone(), &ingresses, &classes, &gateways).with_traefik(&traefik);
        let service = |namespace: &str, name: &str| {
            services.iter().find(|one| one.metadata.namespace.as_deref() == Some(namespace) && name == "web").cloned()
        };
        let inputs = CompileInputs {
            classes: &classes,
            service: &service,
            slices: SlicesByService::new(&[]),
            secret: &|namespace, _| self.secrets.get(namespace).cloned(),
            config_map: &|_, _| None,
            grants: &gateways.grants,
            hosts: &hosts,
            traefik: &traefik,
            budgets: Budgets::default(),
        };
        let mut entries = compile_ingresses(&ingresses, &inputs).entries;
        entries.extend(gateways.compile_routes(&inputs).0);
        drop(inputs);
        (table(&entries), hosts)
    }

    /// A cluster with a Gateway in each namespace.
    pub(crate) fn with_gateways(namespaces: &[&'static str]) -> Self {
        let mut cluster = Self::default();
        let allowed = json!({"namespaces": {"from": "All"}});
        let listener = json!({"name": "http", "port": 80, "protocol": "HTTP", "allowedRoutes": allowed});
        for namespace in namespaces.iter().copied() {
            cluster.write("Gateway", namespace, json!({"gatewayClassName": "rk", "listeners": [listener]}));
        }
        cluster
    }

    /// Writes a route for `hosts`, or for any host if there are none. It uses the Gateway in namespace `gateway`.
    pub(crate) fn route(
        &mut self,
        kind: &'static str,
        namespace: &'static str,
        gateway: &str,
        hosts: &[&str],
    ) -> Table {
        let names = if hosts.is_empty() { &["*"][..] } else { hosts };
        let rules = |matcher: &str| -> Value {
            let rule = names.iter().map(|host| format!("{matcher}(`{host}`)")).collect::<Vec<_>>().join(" || ");
            json!([{"match": rule, "services": [{"name": "web", "port": 80}]}])
        };
        let spec = match kind {
            "Ingress" => {
                let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
                let http = json!({"paths": [{"path": "/", "pathType": "Prefix", "backend": backend}]});
                let rules = names.iter().map(|host| json!({"host": host.trim_matches('*'), "http": http}));
                json!({"rules": rules.collect::<Value>(), "tls": [{"hosts": hosts, "secretName": "tls"}]})
            }
            "IngressRoute" => json!({"routes": rules("Host")}),
            "IngressRouteTCP" => json!({"routes": rules("HostSNI"), "tls": {"passthrough": true}}),
            _ => json!({"parentRefs": [{"name": "web", "namespace": gateway}], "hostnames": hosts, "rules": [{}]}),
        };
        self.write(kind, namespace, spec)
    }
}
