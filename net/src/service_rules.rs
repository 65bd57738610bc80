//! Keeps one IP family's nftables table in sync with Services, host ports and the DNS redirect.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use tracing::{debug, warn};

use crate::config::{HostPort, PortConflict, Protocol};
use crate::conntrack::{self, Flows, Stale};
use crate::error::NetError;
use crate::family::Address;
use crate::listening_ports::SocketTables;
use crate::netlink::Conntrack;
use crate::nft::apply::Firewall;
use crate::nft::incremental::{PartialUpdate, SharedKeys};
use crate::nft::port_conflicts::PortArbiter;
use crate::nft::render::{Inputs, StableIds, render};
use crate::service::{ServiceTable, ServiceUpdates};

/// Listing the host's sockets takes milliseconds. A change that cannot conflict with them accepts a list of this age.
const MAX_LISTENERS_AGE: Duration = Duration::from_secs(1);

pub(crate) struct ServiceRules<A: Address = Ipv4Addr> {
    firewall: Firewall,
    conntrack: Conntrack,
    sockets: SocketTables,
    listeners_read_at: Instant,
    inputs: Inputs<A>,
    numbers: StableIds<A>,
    flows: Flows<A>,
    /// `Some` only while the kernel's table matches `inputs`. Otherwise the next update renders the whole ruleset.
    shared: Option<SharedKeys<A>>,
    /// Unreachable node ports that have already been logged.
    unreachable: BTreeSet<(String, u16)>,
    /// False until the first Service update. Until then, a previous process's table is kept, rather than replaced by
    /// one without Services.
    services_synced: bool,
    /// Whether the table only exists while the node has a pod CIDR in this family. Otherwise Services need it even with
    /// a third-party CNI.
    is_optional: bool,
    /// Whether another program may have deleted a part of the table.
    is_damaged: bool,
}

impl<A: Address> ServiceRules<A> {
    pub(crate) fn new(
        firewall: Firewall,
        conntrack: Conntrack,
        sockets: SocketTables,
        inputs: Inputs<A>,
        is_optional: bool,
    ) -> Self {
        let flows = Flows::from_inputs(&inputs);
        let (numbers, unreachable) = (StableIds::default(), BTreeSet::new());
        Self {
            firewall,
            conntrack,
            sockets,
            listeners_read_at: Instant::now(),
            inputs,
            numbers,
            flows,
            shared: None,
            unreachable,
            services_synced: false,
            is_optional,
            is_damaged: false,
        }
    }

    /// Whether the family is unused on this node.
    fn is_off(&self) -> bool {
        self.is_optional && self.inputs.pod_cidr.is_none()
    }

    /// Changes the inputs other than the Services, and updates the table. The change is kept even if the kernel rejects
    /// it, so the next update retries it.
    pub(crate) async fn update(&mut self, change: impl FnOnce(&mut Inputs<A>)) -> Result<(), NetError> {
        // Most calls, such as those for a pod without host ports, change nothing.
        let services = std::mem::take(&mut self.inputs.services);
        let before = self.inputs.clone();
        change(&mut self.inputs);
        if self.inputs != before {
            self.shared = None;
        }
        self.inputs.services = services;
        if !self.is_off() {
            self.refresh_old_listeners();
        }
        self.sync().await
    }

    /// Renders and applies the whole ruleset, unless the table is up to date.
    async fn sync(&mut self) -> Result<(), NetError> {
        if self.shared.is_some() || self.is_off() {
            return Ok(());
        }
        if !self.services_synced && !self.firewall.wrote() && self.firewall.exists().await.unwrap_or(false) {
            return Ok(());
        }
        self.report_unreachable();
        let wanted = render(&self.inputs, &mut self.numbers);
        self.firewall.apply(wanted).await?;
        let flows = Flows::from_inputs(&self.inputs);
        let stale = conntrack::stale(&self.flows, &flows);
        (self.flows, self.shared) = (flows, Some(SharedKeys::new(&self.inputs)));
        self.delete_flows(stale).await;
        Ok(())
    }

    async fn delete_flows(&self, stale: Stale<A>) {
        if stale.is_empty() {
            return;
        }
        match conntrack::delete_stale(&self.conntrack, &stale).await {
            Ok(0) => {}
            Ok(deleted) => debug!(deleted, "deleted conntrack entries of removed endpoints"),
            // New flows are correct; the old ones will time out.
            Err(error) => warn!(%error, "cannot delete conntrack entries of removed endpoints; they will time out"),
        }
    }

    /// Reloads the host's listening sockets. A process that starts later gets its port at the next update.
    fn refresh_listeners(&mut self) {
        self.listeners_read_at = Instant::now();
        match self.sockets.read() {
            Ok(listeners) => {
                let old = std::mem::replace(&mut self.inputs.listeners, listeners);
                self.shared.take_if(|shared| shared.is_affected_by_listeners(&self.inputs, &old));
            }
            Err(error) => warn!(%error, "cannot list the host's listening sockets; using the previous list"),
        }
    }

    /// Reloads the listening sockets if their list is old, or if the whole ruleset must be rendered anyway.
    fn refresh_old_listeners(&mut self) {
        if self.shared.is_none() || self.listeners_read_at.elapsed() >= MAX_LISTENERS_AGE {
            self.refresh_listeners();
        }
    }

    fn report_unreachable(&mut self) {
        let now = PortArbiter::new(&self.inputs).unreachable();
        for (service, port) in now.difference(&self.unreachable) {
            warn!(%service, port, "the Service's node port is unreachable on this node: a host process is listening on it");
        }
        self.unreachable = now;
    }

    /// Fails if a host process listens on one of these host ports.
    pub(crate) fn check_host_ports(&mut self, ports: &[HostPort]) -> Result<(), NetError> {
        if self.is_off() {
            return Ok(());
        }
        self.refresh_listeners();
        let guard = PortArbiter::new(&self.inputs);
        match ports.iter().find(|port| guard.is_host_port_taken(port)) {
            None => Ok(()),
            Some(taken) => Err(NetError::HostPortTaken { port: taken.host_port, protocol: taken.protocol }),
        }
    }

    /// The ports that a Service could not use on the node IP.
    pub(crate) fn taken_ports(&mut self, ports: &[(String, Protocol, u16)]) -> BTreeSet<(Protocol, u16)> {
        self.refresh_listeners();
        let (guard, ip) = (PortArbiter::new(&self.inputs), self.inputs.node_ip);
        let taken = ports.iter().filter(|(name, protocol, port)| guard.is_taken(name, *protocol, *port, ip));
        taken.map(|(_, protocol, port)| (*protocol, *port)).collect()
    }

    /// Sets the Services, and from then on allows replacing a previous process's table.
    pub(crate) async fn set_services(&mut self, services: ServiceTable<A>) -> Result<(), NetError> {
        self.services_synced = true;
        (self.inputs.services, self.shared) = (services.into(), None);
        self.refresh_listeners();
        self.sync().await
    }

    /// Like [`Self::set_services`], for some Services. Without updates, it retries a failed sync.
    pub(crate) async fn update_services(&mut self, updates: ServiceUpdates<A>) -> Result<(), NetError> {
        self.services_synced = true;
        // The host's sockets cannot conflict with a cluster IP.
        let mut ports = updates.values().flatten();
        if ports.any(|port| port.frontends().any(|(ip, _)| ip.is_none() || ip != port.cluster_ip)) {
            self.refresh_listeners();
        }
        let change = self.inputs.services.update(updates);
        let is_changed = !change.old.is_empty() || !change.new.is_empty();
        if is_changed {
            let update = self.shared.take().and_then(|shared| shared.update(&self.inputs, &mut self.numbers, &change));
            self.apply_partial(update).await;
        }
        if is_changed || self.shared.is_none() {
            self.refresh_old_listeners();
        }
        self.sync().await
    }

    /// Sets the other nodes' pod gateway addresses and their own addresses.
    pub(crate) async fn set_peers(&mut self, (neighbours, nodes): (Vec<A>, Vec<A>)) -> Result<(), NetError> {
        let neighbours = std::mem::replace(&mut self.inputs.neighbours, neighbours);
        let nodes = std::mem::replace(&mut self.inputs.nodes, nodes);
        if !self.is_off() {
            self.refresh_listeners();
        }
        let shared = self.shared.take();
        let update =
            shared.and_then(|shared| shared.update_peers(&self.inputs, &mut self.numbers, &neighbours, &nodes));
        self.apply_partial(update).await;
        self.sync().await
    }

    /// If there is no update or it fails, the next [`Self::sync`] renders the whole ruleset.
    async fn apply_partial(&mut self, update: Option<(SharedKeys<A>, PartialUpdate<A>)>) {
        if let Some((shared, PartialUpdate { rules: [old, new], flows: [old_flows, new_flows] })) = update
            && self.firewall.apply_part(&old, new).await
        {
            let stale = conntrack::stale(&old_flows, &new_flows);
            self.flows.replace_part(&old_flows, new_flows);
            self.shared = Some(shared);
            self.delete_flows(stale).await;
        }
    }

    /// Rewrites the table if another program removed it, and returns whether it did.
    pub(crate) async fn repair(&mut self) -> Result<bool, NetError> {
        let is_due = self.inputs.pod_cidr.is_some() || (self.services_synced && !self.is_optional);
        if !is_due || (!self.is_damaged && self.firewall.exists().await.unwrap_or(false)) {
            return Ok(false);
        }

        self.firewall.invalidate();
        self.shared = None;
        // Flows created in the meantime have no NAT.
        self.flows = Flows::default();
        self.update(|_| ()).await?;
        self.is_damaged = false;
        Ok(true)
    }

    /// Makes the next repair rewrite the table.
    pub(crate) fn mark_damaged(&mut self) {
        self.is_damaged = true;
    }

    /// Makes the next update rewrite the table. Call after teardown.
    pub(crate) fn invalidate(&mut self) {
        self.inputs.pod_cidr = None;
        self.services_synced = false;
        self.shared = None;
        self.firewall.invalidate();
    }

    /// The conflicts of host ports that were accepted.
    pub(crate) fn conflicts(&self, ports: &[HostPort]) -> Vec<PortConflict> {
        if self.is_off() {
            return Vec::new();
        }
        let guard = PortArbiter::new(&self.inputs);
        ports.iter().flat_map(|port| guard.conflicts(port)).collect()
    }
}
