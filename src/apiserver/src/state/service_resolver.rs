//! Connects to an in-cluster Service: picks a ready endpoint and dials it through its node. The host cannot resolve
//! names like `web.default.svc`, and may have no route to the pod network.

use std::{io, net::SocketAddr, sync::Arc};

use futures::{FutureExt, future::BoxFuture};
use k8s_openapi::{
    api::{
        core::v1::{Service, ServicePort},
        discovery::v1::EndpointSlice,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use objects::status::Status;

use crate::{
    persistence::cache::WatchCache,
    state::ServerState,
    support::{
        dial::{NodeStream, SharedDialer, is_proxyable},
        outbound::connect::{self, Opener},
        webhook_client::{ClientConfig, ServiceUnresolved, WebhookClient, host_of},
    },
};

/// Opens connections to one port of a Service.
#[derive(Clone)]
pub(crate) struct ServiceResolver {
    watch_cache: Arc<WatchCache>,
    dialer: SharedDialer,
    namespace: String,
    name: String,
    port: u16,
}

impl ServiceResolver {
    pub(crate) fn new(
        watch_cache: &Arc<WatchCache>,
        dialer: &SharedDialer,
        (namespace, name): (&str, &str),
        port: u16,
    ) -> ServiceResolver {
        ServiceResolver {
            watch_cache: watch_cache.clone(),
            dialer: dialer.clone(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            port,
        }
    }

    /// The name that the server certificate must be valid for.
    pub(crate) fn host(&self) -> String {
        host_of(&self.namespace, &self.name)
    }

    /// An opener that connects to a currently ready endpoint on each call.
    pub(crate) fn opener(self) -> Opener {
        let resolver = Arc::new(self);
        Arc::new(move || resolver.clone().open())
    }

    /// Connects to one of the ready endpoints.
    pub(crate) fn open(self: Arc<Self>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        async move {
            let (service, port) = self.find()?;
            let spec = service.spec.unwrap_or_default();
            if let (Some("ExternalName"), Some(host)) = (spec.type_.as_deref(), &spec.external_name) {
                return connect::connect_external_name(host, self.port).await;
            }
            let service_name = (self.namespace.as_str(), self.name.as_str());
            let found = endpoint(&self.watch_cache, service_name, &port).map_err(unreadable)?;
            let (node, address) =
                found.ok_or_else(|| io::Error::other(ServiceUnresolved::Endpoints(self.name.clone())))?;
            if !is_proxyable(address.ip()) {
                return Err(io::Error::other(format!("address not allowed: {address}")));
            }
            self.dialer.dial_tcp(node, address).await
        }
        .boxed()
    }

    fn find(&self) -> io::Result<(Service, ServicePort)> {
        let entry = self.watch_cache.kind("services").map_err(unreadable)?.get_in(&self.namespace, &self.name);
        let entry = entry.ok_or_else(|| io::Error::other(ServiceUnresolved::Service(self.name.clone())))?;
        let service: Service = entry.typed().map_err(unreadable)?;
        let spec = service.spec.as_ref();
        let mut ports = spec.into_iter().flat_map(|spec| spec.ports.iter().flatten());
        let port = ports.find(|port| port.port == i32::from(self.port)).cloned();
        match port {
            Some(port) => Ok((service, port)),
            // An ExternalName Service uses the ports of its target.
            None if spec.is_some_and(|spec| spec.type_.as_deref() == Some("ExternalName")) => {
                Ok((service, ServicePort::default()))
            }
            None => Err(io::Error::other(ServiceUnresolved::Port { name: self.name.clone(), port: self.port })),
        }
    }
}

fn unreadable(status: Status) -> io::Error {
    io::Error::other(status)
}

/// A random ready endpoint of a Service port, and its node.
pub(crate) fn endpoint(
    watch_cache: &WatchCache,
    (namespace, name): (&str, &str),
    port: &ServicePort,
) -> Result<Option<(Option<String>, SocketAddr)>, Status> {
    let slices = watch_cache.kind("discovery.k8s.io/endpointslices")?.list(namespace, |entry| {
        entry.projection.labels.get("kubernetes.io/service-name").is_some_and(|owner| owner == name)
    });
    let mut found = Vec::new();
    for slice in slices.entries.iter().filter_map(|entry| entry.typed::<EndpointSlice>().ok()) {
        let slice_ports = slice.ports.unwrap_or_default();
        let unnamed = port.name.as_deref().unwrap_or_default();
        let number = slice_ports.iter().find(|p| p.name.as_deref().unwrap_or_default() == unnamed).and_then(|p| p.port);
        let number = number.or(match &port.target_port {
            Some(IntOrString::Int(number)) => Some(*number),
            _ => None,
        });
        let Some(number) = number.and_then(|n| u16::try_from(n).ok()) else { continue };
        for endpoint in slice
            .endpoints
            .into_iter()
            .flatten()
            .filter(|e| e.conditions.as_ref().is_none_or(|c| c.ready != Some(false)))
        {
            let addresses = endpoint.addresses.iter().filter_map(|ip| ip.parse().ok());
            found.extend(addresses.map(|ip| (endpoint.node_name.clone(), SocketAddr::new(ip, number))));
        }
    }
    if found.is_empty() {
        return Ok(None);
    }
    Ok(Some(found.swap_remove(rand::random_range(0..found.len()))))
}

/// Creates the client for a `clientConfig`. Does not connect.
///
/// # Errors
/// If the URL or CA bundle is invalid.
pub(crate) fn new_webhook_client(state: &ServerState, config: &ClientConfig) -> Result<WebhookClient, String> {
    let _home = state.runtime.enter();
    WebhookClient::new(config, |service, port| {
        ServiceResolver::new(&state.watch_cache, &state.dialer, service, port).opener()
    })
}
