//! The machines of a cluster: the datastore's members, and the Nodes that are not servers.

use super::resources::Role;
use http::Request;
use k8s_openapi::api::core::v1::Node;
use membership::members::MEMBERS_PATH;
use membership::members::join_api::{MemberList, MemberRow};
use objects::nodes::is_ready;

/// A member is healthy if the leader got a response within this time.
const MAX_SILENCE_SECONDS: f64 = 3.0;
/// A member is healthy if it is at most this many log entries behind.
const MAX_LAG: u64 = 200;
/// How many machines a message names.
const MAX_NAMES: usize = 5;

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Host {
    pub(super) name: String,
    pub(super) role: Role,
    /// A member that votes and has caught up, or an agent whose Node is Ready.
    pub(super) online: bool,
    pub(super) leader: bool,
}

impl Host {
    /// Whether this is a server or a witness.
    pub(super) fn is_member(&self) -> bool {
        self.role != Role::Agent
    }
}

/// The name of a machine's `MachineUpgrade`. A witness may share its host with an agent.
pub fn machine_name(host: &str, role: Role) -> String {
    if role == Role::Witness { format!("witness.{host}") } else { host.to_owned() }
}

/// Lists the members as the leader sees them. `client` must be an administrator's.
pub(super) async fn members(client: &kube::Client) -> anyhow::Result<MemberList> {
    let text = client.request_text(Request::get(MEMBERS_PATH).body(Vec::new())?).await?;
    Ok(serde_json::from_str(&text)?)
}

/// The members, followed by the agents.
pub(super) fn hosts<'a>(members: &MemberList, nodes: impl IntoIterator<Item = &'a Node>) -> Vec<Host> {
    let mut hosts: Vec<_> = members.members.iter().map(member).collect();
    let member_count = hosts.len();
    for node in nodes {
        let name = node.metadata.name.clone().unwrap_or_default();
        if !hosts.iter().take(member_count).any(|member| member.name == name) {
            hosts.push(Host { name, role: Role::Agent, online: is_ready(node), leader: false });
        }
    }
    hosts
}

fn member(row: &MemberRow) -> Host {
    let role = if row.role == "witness" { Role::Witness } else { Role::Server };
    let keeps_up = row.lag.is_some_and(|lag| lag <= MAX_LAG)
        && row.heard_seconds.is_some_and(|seconds| seconds <= MAX_SILENCE_SECONDS);
    let online = row.role != "learner" && (row.leader || keeps_up);
    Host { name: machine_name(&row.name, role), role, online, leader: row.leader }
}

/// The rk version in a Node's status.
pub(super) fn node_version(node: &Node) -> Option<&str> {
    Some(node.status.as_ref()?.node_info.as_ref()?.kubelet_version.split_once("+rk")?.1)
}

/// Whether `version` is newer than `other`. False if either is not a version.
pub(super) fn is_newer(version: &str, other: &str) -> bool {
    let parse = |text: &str| semver::Version::parse(text).ok();
    parse(version).zip(parse(other)).is_some_and(|(version, other)| version > other)
}

/// Whether the two versions differ by more than one minor version.
pub(super) fn is_too_far(version: &str, other: &str) -> bool {
    let parse = |text: &str| semver::Version::parse(text).ok();
    parse(version).zip(parse(other)).is_some_and(|(a, b)| a.major != b.major || a.minor.abs_diff(b.minor) > 1)
}

/// Joins the first names for a message.
pub(super) fn list_names<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    let mut names = names.into_iter();
    let first = names.by_ref().take(MAX_NAMES).collect::<Vec<_>>().join(", ");
    match names.count() {
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn only_members_that_keep_up_and_ready_nodes_are_online() {
        let row = |name: &str, role: &str, lag: Option<u64>, heard: Option<f64>| {
            json!({"name": name, "id": "1", "role": role, "leader": name == "leader", "addresses": [], "lag": lag,
                "heard_seconds": heard})
        };
        let rows = [
            row("leader", "voter", None, None),
            row("behind", "voter", Some(MAX_LAG + 1), Some(0.1)),
            row("silent", "voter", Some(0), Some(30.0)),
            row("joining", "learner", Some(0), Some(0.1)),
            row("edge", "witness", Some(0), Some(0.1)),
        ];
        let members = serde_json::from_value(json!({"cluster": "1/0", "told_by": "leader", "members": rows})).unwrap();
        let node = |name: &str, ready: &str| -> Node {
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            serde_json::from_value(json!({"metadata": {"name": name}, "status": status})).unwrap()
        };
        let hosts = hosts(&members, &[node("leader", "True"), node("edge", "True"), node("off", "Unknown")]);
        let online: Vec<_> = hosts.iter().filter(|host| host.online).map(|host| (&*host.name, host.role)).collect();
        assert_eq!(online, [("leader", Role::Server), ("witness.edge", Role::Witness), ("edge", Role::Agent)]);
        assert_eq!(hosts.len(), 7);
    }

    #[test]
    fn compares_versions_by_number() {
        assert!(is_newer("0.10.0", "0.9.1") && is_newer("1.0.0", "1.0.0-rc.1"));
        assert!(is_too_far("0.2.0", "0.4.0") && !is_too_far("0.3.9", "0.2.0") && !is_too_far("", "0.2.0"));
        assert!(!is_newer("0.2.0", "0.2.0") && !is_newer("", "0.2.0"));
    }

    #[test]
    fn long_lists_are_shortened() {
        assert_eq!(list_names(["a", "b"]), "a, b");
        assert_eq!(list_names("a b c d e f g".split(' ')), "a, b, c, d, e and 2 more");
    }
}
