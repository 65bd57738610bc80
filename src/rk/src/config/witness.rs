//! Resolves the flags that `rk server --witness` uses.

use super::node::resolve_node;
use super::server_url;
use crate::address::AddressSource;
use crate::cli::server::ServerArgs;
use anyhow::ensure;
use membership::members::local_state;
use membership::options::ServerOptions;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

pub(crate) struct WitnessConfig {
    pub(crate) options: ServerOptions,
    pub(crate) listen: SocketAddr,
    pub(crate) release_key: PathBuf,
    /// The address at which the servers reach this witness.
    pub(crate) advertise: IpAddr,
    /// How `advertise` is selected. `None` with `--advertise-address`.
    pub(crate) address_source: Option<AddressSource>,
}

impl WitnessConfig {
    pub(crate) fn resolve(args: ServerArgs) -> anyhow::Result<Self> {
        ensure!(!args.demo, "--demo needs a node on this host: remove --witness");
        ensure!(args.etcd_listen.is_none(), "a witness has no data to serve: remove --etcd-listen");
        let (node, token) = resolve_node(args.node)?;
        ensure!(
            !local_state::has_store(&node.data_dir),
            "{0} contains the datastore of a server: remove --witness. To turn this server into a witness, first run \
             `rk member remove {1}` on another server and move {0} away",
            node.data_dir.join("server").display(),
            node.name
        );
        let advertise = args.advertise_address.unwrap_or(node.ip);
        let any_ipv6 = advertise.is_ipv6() && args.bind_address == Ipv4Addr::UNSPECIFIED;
        let bind = if any_ipv6 { Ipv6Addr::UNSPECIFIED.into() } else { args.bind_address };
        let servers = args.server.iter().map(|url| server_url(url)).collect::<anyhow::Result<_>>()?;
        Ok(Self {
            options: ServerOptions { name: node.name, data_dir: node.data_dir, servers, token, agent_token: None },
            listen: SocketAddr::new(bind, args.https_listen_port),
            release_key: node.release_key,
            advertise,
            address_source: args.advertise_address.is_none().then_some(node.address_source),
        })
    }
}
