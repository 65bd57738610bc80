//! The way to a Service of the cluster: a ready endpoint of it, by the node that the endpoint is on. Names like
//! `web.default.svc` mean nothing to this machine, and the pod network may not be reached from it.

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
    plain::{
        callout::{Absent, Callout, ClientConfig, host_of},
        dial::{NodeStream, SharedDialer, is_proxyable},
        outbound::connect::{self, Opener},
    },
    state::State,
    stored::cache::Hub,
};

/// See the module.
#[derive(Clone)]
pub(crate) struct Way {
    hub: Arc<Hub>,
    dialer: SharedDialer,
    namespace: String,
    name: String,
    port: u16,
}

impl Way {
    pub(crate) fn new(hub: &Arc<Hub>, dialer: &SharedDialer, (namespace, name): (&str, &str), port: u16) -> Way {
        Way { hub: hub.clone(), dialer: dialer.clone(), namespace: namespace.to_owned(), name: name.to_owned(), port }
    }

    /// Whom the certificate must be for.
    pub(crate) fn host(&self) -> String {
        host_of(&self.namespace, &self.name)
    }

    /// A new line each time, to whichever endpoint is ready then.
    pub(crate) fn opener(self) -> Opener {
        let way = Arc::new(self);
        Arc::new(move || way.clone().open())
    }

    /// A line to one of the endpoints.
    pub(crate) fn open(self: Arc<Self>) -> BoxFuture<'static, io::Result<Box<dyn NodeStream>>> {
        async move {
            let (service, port) = self.find()?;
            let spec = service.spec.unwrap_or_default();
            if let (Some("ExternalName"), Some(host)) = (spec.type_.as_deref(), &spec.external_name) {
                return connect::line(host, self.port).await;
            }
            let place = (self.namespace.as_str(), self.name.as_str());
            let found = endpoint(&self.hub, place, &port).map_err(unreadable)?;
            let (node, address) = found.ok_or_else(|| io::Error::other(Absent::Endpoints(self.name.clone())))?;
            if !is_proxyable(address.ip()) {
                return Err(io::Error::other(format!("address not allowed: {address}")));
            }
            self.dialer.dial_tcp(node, address).await
        }
        .boxed()
    }

    fn find(&self) -> io::Result<(Service, ServicePort)> {
        let entry = self.hub.kind("services").map_err(unreadable)?.get_in(&self.namespace, &self.name);
        let entry = entry.ok_or_else(|| io::Error::other(Absent::Service(self.name.clone())))?;
        let service: Service = entry.typed().map_err(unreadable)?;
        let spec = service.spec.as_ref();
        let mut ports = spec.into_iter().flat_map(|spec| spec.ports.iter().flatten());
        let port = ports.find(|port| port.port == i32::from(self.port)).cloned();
        match port {
            Some(port) => Ok((service, port)),
            // Its ports are those of whoever it names.
            None if spec.is_some_and(|spec| spec.type_.as_deref() == Some("ExternalName")) => {
                Ok((service, ServicePort::default()))
            }
            None => Err(io::Error::other(Absent::Port { name: self.name.clone(), port: self.port })),
        }
    }
}

fn unreadable(status: Status) -> io::Error {
    io::Error::other(status)
}

/// One of a Service's ready endpoints behind a port, and the node it is on.
pub(crate) fn endpoint(
    hub: &Hub,
    (namespace, name): (&str, &str),
    port: &ServicePort,
) -> Result<Option<(Option<String>, SocketAddr)>, Status> {
    let slices = hub.kind("discovery.k8s.io/endpointslices")?.list(namespace, |entry| {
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

/// Somebody whom an object names by its `clientConfig`. Nothing is called yet.
///
/// # Errors
/// When the address or the authorities are of no use.
pub(crate) fn callout(state: &State, config: &ClientConfig) -> Result<Callout, String> {
    let _home = state.home.enter();
    Callout::new(config, |service, port| Way::new(&state.hub, &state.dialer, service, port).opener())
}
