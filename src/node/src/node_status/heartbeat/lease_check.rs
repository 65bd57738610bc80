//! Checks that no other machine runs as this node. It only reads, so a cloned disk disturbs nothing.
//!
//! If another machine wrote the Lease last, only time shows whether that machine is alive: a live one renews the Lease.
//! The clocks of different machines are not compared, and the servers need no support for this.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use client::Api;
use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use tokio::time::Instant;

use super::NAMESPACE;
use super::duplicate_node::{ANNOTATION, LeaseHolder};
use super::machine_id::MachineId;
use crate::node_status::machine::MachineInfo;
use crate::node_status::registration::has_addresses;

/// How late a live holder's renewal may be.
const RENEWAL_MARGIN: Duration = Duration::from_secs(5);
/// A node may read its Lease, but may not watch it.
const READ_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub struct LeaseCheck {
    node: String,
    ip: IpAddr,
    machine: MachineId,
    boot_id: String,
    lease_renewal: Duration,
}

/// Whether this machine may run the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseVerdict {
    Free,
    HeldByAnotherMachine,
}

impl LeaseCheck {
    /// `root` and `ip` are those of the node's configuration.
    pub fn new(node: &str, root: &Path, ip: IpAddr, lease_renewal: Duration) -> Self {
        let boot_id = MachineInfo::probe(None).info.boot_id;
        Self { node: node.to_owned(), ip, machine: MachineId::probe(root, ip), boot_id, lease_renewal }
    }

    /// Fails if a read fails. The holder may have been unable to renew then, so the next run starts over.
    pub async fn run(&self, client: &kube::Client) -> Result<LeaseVerdict, kube::Error> {
        let Some(first) = self.foreign_renewal(client).await? else { return Ok(LeaseVerdict::Free) };
        let wait = self.lease_renewal + RENEWAL_MARGIN;
        tracing::info!(node = %self.node, ?wait, "another machine ran this node last; checking that it has stopped");

        let deadline = Instant::now() + wait;
        while Instant::now() < deadline {
            tokio::time::sleep(READ_INTERVAL).await;
            match self.foreign_renewal(client).await? {
                Some(renewed) if renewed != first => return Ok(LeaseVerdict::HeldByAnotherMachine),
                Some(_) => {}
                None => break,
            }
        }
        Ok(LeaseVerdict::Free)
    }

    /// The time of the last renewal, if another machine made it.
    async fn foreign_renewal(&self, client: &kube::Client) -> Result<Option<Timestamp>, kube::Error> {
        let leases: Api<Lease> = Api::namespaced(client.clone(), NAMESPACE);
        let Some(lease) = leases.get_opt(&self.node).await? else { return Ok(None) };
        let annotation = lease.metadata.annotations.as_ref().and_then(|all| all.get(ANNOTATION));
        let holder = annotation.and_then(|text| MachineId::parse(&LeaseHolder::parse(text)?.id));
        if holder.as_ref().is_some_and(|holder| holder.is_same_machine(&self.machine)) {
            return Ok(None);
        }

        // Deleting the Node releases its name.
        let Some(node) = Api::<Node>::all(client.clone()).get_opt(&self.node).await? else { return Ok(None) };
        if holder.is_none() && self.wrote_status(&node) {
            return Ok(None);
        }
        Ok(lease.spec.and_then(|spec| spec.renew_time).map(|time| time.0))
    }

    /// Recognizes this machine if an earlier release wrote the Lease, so that an upgrade does not wait.
    fn wrote_status(&self, node: &Node) -> bool {
        let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
        info.is_some_and(|info| info.boot_id == self.boot_id) && has_addresses(&[self.ip], node.status.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::{NodeAddress, NodeStatus, NodeSystemInfo};
    use serde_json::json;

    use super::*;

    const RENEWAL: Duration = Duration::from_secs(10);
    const OWN_IP: &str = "192.0.2.1";

    fn check() -> LeaseCheck {
        let machine = MachineId::parse("boot.hardware").unwrap();
        let ip = OWN_IP.parse().unwrap();
        LeaseCheck { node: "edge".to_owned(), ip, machine, boot_id: "this boot".to_owned(), lease_renewal: RENEWAL }
    }

    fn renew(fake: &FakeApi, holder: &str, second: u8) {
        let lease = json!({"metadata": {"name": "edge", "namespace": NAMESPACE, "annotations": {ANNOTATION: holder}},
            "spec": {"renewTime": format!("2026-01-01T00:00:{second:02}.000000Z")}});
        fake.put(&serde_json::from_value::<Lease>(lease).unwrap()).unwrap();
    }

    /// A cluster in which `holder` has written the Lease, and the Node has this address and boot ID.
    fn cluster(holder: &str, address: &str, boot_id: &str) -> FakeApi {
        let fake = FakeApi::new();
        let mut node = Node::default();
        node.metadata.name = Some("edge".to_owned());
        node.status = Some(NodeStatus {
            addresses: Some(vec![NodeAddress { type_: "InternalIP".to_owned(), address: address.to_owned() }]),
            node_info: Some(NodeSystemInfo { boot_id: boot_id.to_owned(), ..NodeSystemInfo::default() }),
            ..NodeStatus::default()
        });
        fake.put(&node).unwrap();
        renew(&fake, holder, 0);
        fake
    }

    /// How long the check takes to find the Lease free.
    async fn wait_until_free(fake: &FakeApi) -> Duration {
        let began = Instant::now();
        assert_eq!(check().run(&fake.client()).await.unwrap(), LeaseVerdict::Free);
        began.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn same_machine_does_not_wait() {
        for (what, fake) in [
            ("a first start", FakeApi::new()),
            ("a restart with another network card", cluster("3/boot.other", "192.0.2.9", "this boot")),
            ("a reboot with another address", cluster("3/other.hardware", "192.0.2.9", "last boot")),
            ("an upgrade", cluster("3/0123456789abcdef", OWN_IP, "this boot")),
        ] {
            assert_eq!(wait_until_free(&fake).await, Duration::ZERO, "{what}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn another_machine_takes_over_when_the_holder_is_silent_or_its_node_is_deleted() {
        let fake = cluster("3/other.other", OWN_IP, "last boot");
        assert_eq!(wait_until_free(&fake).await, RENEWAL + RENEWAL_MARGIN);
        fake.delete::<Node>("", "edge").unwrap();
        assert_eq!(wait_until_free(&fake).await, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn clone_of_a_live_node_is_refused() {
        for (holder, address, boot_id) in [
            ("3/other.other", OWN_IP, "this boot"),
            ("3/0123456789abcdef", OWN_IP, "its boot"),
            ("3/0123456789abcdef", "192.0.2.9", "this boot"),
        ] {
            let fake = cluster(holder, address, boot_id);
            let original = async {
                tokio::time::sleep(RENEWAL).await;
                renew(&fake, holder, 10);
            };
            let clone = async { check().run(&fake.client()).await.unwrap() };
            let (verdict, ()) = tokio::join!(clone, original);
            assert_eq!(verdict, LeaseVerdict::HeldByAnotherMachine, "{holder} {address} {boot_id}");
        }
    }
}
