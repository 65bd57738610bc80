//! Secondary pod interfaces, created over netlink. This is a built-in implementation of the CNI plugins `bridge`,
//! `macvlan`, `ipvlan`, `vlan` and `host-device`, with `host-local` and `static` IPAM (`addresses`).
//!
//! A [`Device`] is parsed from the plugin's configuration. An unsupported option is an error that names the option, so
//! that the plugin binary can be used instead if it is installed. On the host, only the bridge or device that the
//! network names is changed. Called by [`crate::cni`].

mod addresses;
mod config;
mod device;
mod routes;

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use ipnet::IpNet;
use serde_json::{Value, json};

pub(crate) use self::config::Device;
pub(crate) use self::device::remove_bridges;
pub(crate) use self::routes::set_default_route;

use self::addresses::Lease;
use crate::error::NetError;

#[derive(Debug, thiserror::Error)]
pub enum ExtraError {
    #[error("rk has no built-in plugin of type {0:?}")]
    Kind(String),
    #[error("rk's built-in {kind} plugin does not support {key:?}: install the plugin binary in /opt/cni/bin")]
    Key { kind: &'static str, key: String },
    #[error(
        "IPAM type {0:?} needs the network's plugin binary in /opt/cni/bin: rk only has host-local and static \
         built in"
    )]
    Ipam(String),
    #[error("invalid network configuration: {0}")]
    Wrong(String),
    #[error("there is no interface {0} on this node")]
    NoDevice(String),
    #[error("this node has no default route: set master in the network configuration")]
    NoMaster,
    #[error("{0} carries the node's default route and cannot be moved into a pod")]
    WayOut(String),
    #[error("no free addresses left in {0}")]
    Exhausted(IpNet),
    #[error("address {0} is already in use or outside the network's ranges")]
    Taken(IpAddr),
    #[error("cannot access {}", path.display())]
    File { path: PathBuf, source: io::Error },
    #[error(transparent)]
    Net(#[from] NetError),
}

/// The pod and interface that own an address or link.
#[derive(Clone, Copy)]
pub(crate) struct Owner<'a> {
    pub(crate) pod: &'a str,
    pub(crate) interface: &'a str,
}

/// The MAC address and IP lease of a new interface.
pub(crate) struct CreatedInterface {
    mac: Option<String>,
    lease: Lease,
}

impl CreatedInterface {
    /// The CNI result, as the plugin would return it.
    pub(crate) fn result(&self, version: &str, interface: &str, netns: &str) -> Value {
        let ips = self.lease.addresses.iter().map(|address| {
            let mut ip = json!({"address": address.net.to_string(), "interface": 0});
            if let Some(gateway) = address.gateway {
                ip["gateway"] = json!(gateway);
            }
            // Required before CNI 1.0.0.
            if version.starts_with("0.") {
                ip["version"] = json!(if address.net.addr().is_ipv4() { "4" } else { "6" });
            }
            ip
        });
        let routes = self.lease.routes.iter().map(|route| match route.gw {
            Some(gateway) => json!({"dst": route.dst.to_string(), "gw": gateway}),
            None => json!({"dst": route.dst.to_string()}),
        });
        json!({
            "cniVersion": version,
            "interfaces": [{"name": interface, "mac": self.mac.clone().unwrap_or_default(), "sandbox": netns}],
            "ips": ips.collect::<Vec<_>>(),
            "routes": routes.collect::<Vec<_>>(),
            "dns": {},
        })
    }
}
