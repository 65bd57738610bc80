//! The checks before a rollout. Each machine makes its own; the command collects the results and shows the order.

use super::{Cluster, explain_old_server};
use crate::cluster::connection::{MAX_SURVEY_BYTES, TIMEOUT, has_status, json_line, read_json, send_with_client};
use crate::cluster::inventory::{self, Host, is_newer, is_too_far};
use crate::cluster::plan::NO_RESPONSE;
use crate::cluster::protocol::{Facts, SURVEY, Survey};
use crate::cluster::worker::{missing_previous, too_far};
use anyhow::{Context, ensure};
use client::Api;
use host::terminal::{format_table, sanitize_lines};
use http::{Method, StatusCode};
use k8s_openapi::api::core::v1::Node;
use kube::api::ListParams;
use std::collections::BTreeMap;
use std::time::Duration;

/// A machine that has just started may not be connected yet, so the survey is repeated if one is missing.
const SURVEY_ATTEMPTS: u32 = 6;
const SURVEY_RETRY_DELAY: Duration = Duration::from_secs(2);

/// A machine and its response.
pub(super) struct Checked {
    pub(super) host: Host,
    /// Empty if it is not known.
    pub(super) architecture: String,
    /// The version in its Node's status.
    node_version: String,
    facts: Option<Facts>,
}

pub(super) struct Target<'a> {
    pub(super) version: &'a str,
    pub(super) rollback: bool,
    pub(super) batch_size: u16,
}

#[derive(Debug, PartialEq)]
enum Verdict {
    Restart,
    Current,
    Offline,
    Skipped(String),
    /// The rollout must not start.
    Blocked(String),
}

impl Checked {
    pub(super) fn version(&self) -> &str {
        self.facts.as_ref().map_or(&self.node_version, |facts| &facts.version)
    }

    /// The version of `rk.previous`.
    fn previous(&self) -> Option<&str> {
        self.facts.as_ref()?.previous.as_deref()
    }

    fn verdict(&self, target: &Target<'_>) -> Verdict {
        let unsupported =
            |reason| if self.host.is_member() { Verdict::Blocked(reason) } else { Verdict::Skipped(reason) };
        let facts = match &self.facts {
            _ if self.host.is_member() && !self.host.online => {
                let advice = "start it, or run `rk member remove` if it is permanently gone";
                return Verdict::Blocked(format!("it is offline or has not caught up: {advice}"));
            }
            _ if is_too_far(self.version(), target.version) && !self.host.is_member() => {
                return Verdict::Skipped(too_far(self.version(), target.version));
            }
            _ if !self.host.online => return Verdict::Offline,
            None => return unsupported(NO_RESPONSE.to_owned()),
            Some(facts) => facts,
        };
        let is_current = facts.version == target.version;
        match (&facts.unsupported, &facts.problem) {
            (Some(_), _) if is_current => Verdict::Current,
            _ if is_current && target.rollback => Verdict::Current,
            (Some(reason), _) => unsupported(reason.clone()),
            _ if target.rollback && facts.previous.as_deref() != Some(target.version) => {
                unsupported(missing_previous(target.version))
            }
            (_, Some(problem)) => Verdict::Blocked(problem.clone()),
            _ if is_current => Verdict::Current,
            // With --to, the machine has not seen the release yet, so it reports no problem.
            _ if is_too_far(&facts.version, target.version) => Verdict::Blocked(format!(
                "it runs {}, which is more than one minor version from {}: install the versions in between first",
                facts.version, target.version
            )),
            _ => Verdict::Restart,
        }
    }
}

/// The version to roll back to. Only the members with the newest version count: after an unfinished upgrade, the
/// `rk.previous` of the others is from an earlier upgrade. The plan's version counts unless they have changed since.
pub(super) fn rollback_version<'a>(machines: &'a [Checked], planned: Option<&'a str>) -> Option<&'a str> {
    let members = || machines.iter().filter(|machine| machine.host.is_member());
    let newest = || members().filter(move |member| !members().any(|other| is_newer(other.version(), member.version())));
    let is_available =
        |version: &str| newest().any(|member| member.version() == version || member.previous() == Some(version));
    let older = newest().filter_map(|member| member.previous().filter(|previous| is_newer(member.version(), previous)));
    let older = older.max_by_key(|version| semver::Version::parse(version).ok());
    planned.filter(|version| is_available(version)).or(older).or(planned)
}

/// Sends the survey to all machines.
pub(super) async fn survey(cluster: &Cluster, survey: &Survey) -> anyhow::Result<Vec<Checked>> {
    for _ in 1..SURVEY_ATTEMPTS {
        let is_complete = |machine: &Checked| match machine.host.online {
            true => machine.facts.is_some(),
            false => !machine.host.is_member(),
        };
        match Box::pin(survey_once(cluster, survey)).await {
            Ok(machines) if machines.iter().all(is_complete) => return Ok(machines),
            Err(error) if !has_status(&error, StatusCode::SERVICE_UNAVAILABLE) => {
                return Err(error);
            }
            _ => tokio::time::sleep(SURVEY_RETRY_DELAY).await,
        }
    }
    Box::pin(survey_once(cluster, survey)).await
}

async fn survey_once(cluster: &Cluster, survey: &Survey) -> anyhow::Result<Vec<Checked>> {
    let sent = send_with_client(&cluster.client, Method::POST, SURVEY, json_line(survey), TIMEOUT).await;
    let mut response = sent.map_err(|error| explain_old_server(error, cluster))?;
    let mut facts: BTreeMap<String, Facts> = read_json(&mut response, MAX_SURVEY_BYTES).await?;
    let members = inventory::members(&cluster.client).await.context("cannot list the servers")?;
    let (api, all) = (Api::<Node>::all(cluster.client.clone()), ListParams::default());
    let nodes = api.list(&all).await.context("cannot list the nodes")?;
    let by_name: BTreeMap<_, _> = nodes.iter().map(|node| (node.metadata.name.as_deref(), node)).collect();
    let check = |host: Host| {
        let (facts, node) = (facts.remove(&host.name), by_name.get(&Some(host.name.as_str())).copied());
        let of_node = || Some(node?.status.as_ref()?.node_info.as_ref()?.architecture.clone());
        let architecture = facts.as_ref().map(|facts| facts.architecture.clone()).or_else(of_node).unwrap_or_default();
        let node_version = node.and_then(inventory::node_version).unwrap_or_default().to_owned();
        Checked { host, architecture, node_version, facts }
    };
    Ok(inventory::hosts(&members, &nodes).into_iter().map(check).collect())
}

/// Prints what the rollout will do, in order. Fails if it must not start.
pub(super) fn report(machines: &[Checked], target: &Target<'_>) -> anyhow::Result<()> {
    let (text, blocked) = describe(machines, target);
    print!("{}", sanitize_lines(&text));
    ensure!(blocked.is_empty(), "the rollout of rk {} cannot start; nothing was changed:\n{blocked}", target.version);
    Ok(())
}

/// Returns the table with its warnings, and the reasons that block the rollout.
fn describe(machines: &[Checked], target: &Target<'_>) -> (String, String) {
    let is_downgrade =
        machines.iter().any(|machine| machine.host.is_member() && is_newer(machine.version(), target.version));
    let mut ordered: Vec<_> = machines.iter().collect();
    ordered.sort_by_key(|machine| (machine.host.is_member() == is_downgrade, machine.host.leader));
    let mut rows = vec![["NAME", "ROLE", "ARCH", "VERSION", "ACTION"].map(str::to_owned)];
    let (mut warnings, mut blocked, mut restarted_agents) = (String::new(), Vec::new(), 0_usize);
    let mut restarts_member = false;
    for machine in ordered {
        let Host { name, role, .. } = &machine.host;
        let verdict = machine.verdict(target);
        if matches!(verdict, Verdict::Offline | Verdict::Skipped(_)) && is_newer(machine.version(), target.version) {
            warnings += &format!("Warning: {name} will be newer than the servers, which is not supported.\n");
        }
        let action = match verdict {
            Verdict::Restart if machine.host.is_member() => {
                restarts_member = true;
                format!("restart with {}", target.version)
            }
            Verdict::Restart => {
                restarted_agents += 1;
                format!(
                    "restart with {} in batch {}",
                    target.version,
                    restarted_agents.div_ceil(target.batch_size.into())
                )
            }
            Verdict::Current if target.rollback => "none".to_owned(),
            Verdict::Current => "none, unless it runs another build".to_owned(),
            Verdict::Offline => "offline; not checked, and upgraded when it returns".to_owned(),
            Verdict::Skipped(reason) => {
                warnings += &format!("Warning: {name} is skipped: {reason}\n");
                "skip".to_owned()
            }
            Verdict::Blocked(reason) => {
                blocked.push(format!("  {name}: {reason}"));
                "blocks the rollout".to_owned()
            }
        };
        rows.push([
            name.clone(),
            format!("{role:?}"),
            machine.architecture.clone(),
            machine.version().to_owned(),
            action,
        ]);
    }
    if restarts_member && machines.iter().filter(|machine| machine.host.is_member()).count() < 3 {
        warnings += "With fewer than three servers, the Kubernetes API is unavailable while a server restarts. Pods keep \
                     running.\n";
    }
    (format_table(&rows) + &warnings, blocked.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Role;

    const UPGRADE: Target<'static> = Target { version: "0.3.0", rollback: false, batch_size: 1 };
    const ROLLBACK: Target<'static> = Target { version: "0.1.0", rollback: true, batch_size: 1 };

    fn machine(name: &str, role: Role, facts: Option<Facts>) -> Checked {
        let host = Host { name: name.to_owned(), role, online: true, leader: name == "leader" };
        Checked { host, architecture: "amd64".to_owned(), node_version: "0.2.0".to_owned(), facts }
    }

    fn facts() -> Facts {
        Facts { version: "0.2.0".to_owned(), previous: Some("0.1.0".to_owned()), ..Facts::default() }
    }

    #[test]
    fn shows_the_leader_last_and_agents_first_in_a_downgrade() {
        let machines = [("leader", Role::Server), ("follower", Role::Server), ("edge", Role::Agent)];
        let machines = machines.map(|(name, role)| machine(name, role, Some(facts())));
        let order = |target: &Target<'_>| -> Vec<String> {
            let (text, _) = describe(&machines, target);
            text.lines().skip(1).take(3).map(|line| line.split(' ').next().unwrap().to_owned()).collect()
        };
        assert_eq!(order(&UPGRADE), ["follower", "leader", "edge"]);
        assert_eq!(order(&ROLLBACK), ["edge", "follower", "leader"]);
    }

    #[test]
    fn an_old_server_blocks_the_rollout_and_an_old_agent_is_skipped() {
        let (text, blocked) = describe(&[machine("a", Role::Server, None), machine("b", Role::Agent, None)], &UPGRADE);
        assert_eq!(blocked, format!("  a: {NO_RESPONSE}"));
        assert!(text.contains(&format!("Warning: b is skipped: {NO_RESPONSE}")), "{text}");
    }

    #[test]
    fn a_problem_of_any_machine_blocks_the_rollout() {
        let full = machine("a", Role::Agent, Some(Facts { problem: Some("no space".to_owned()), ..facts() }));
        assert_eq!(full.verdict(&UPGRADE), Verdict::Blocked("no space".to_owned()));
        let new = machine("a", Role::Server, Some(Facts { previous: None, ..facts() }));
        assert_eq!(new.verdict(&ROLLBACK), Verdict::Blocked(missing_previous("0.1.0")));
    }

    #[test]
    fn a_distant_version_blocks_the_rollout_before_the_download() {
        let server = machine("a", Role::Server, Some(facts()));
        assert_eq!(server.verdict(&UPGRADE), Verdict::Restart);
        assert!(matches!(server.verdict(&Target { version: "0.30.0", ..UPGRADE }), Verdict::Blocked(_)));
    }

    #[test]
    fn warns_about_the_version_skew_of_an_offline_agent() {
        let mut offline = [machine("a", Role::Agent, None)];
        offline[0].host.online = false;
        let text = |version| describe(&offline, &Target { version, ..UPGRADE }).0;
        assert!(!text("0.3.0").contains("Warning"));
        assert!(text("0.4.0").contains(&format!("Warning: a is skipped: {}", too_far("0.2.0", "0.4.0"))));
        assert!(text("0.1.0").contains("Warning: a will be newer than the servers"));
    }

    #[test]
    fn a_rollback_undoes_only_the_last_upgrade() {
        let cases: [(&[(u8, u8)], _, _); 6] = [
            // An upgrade was cancelled after one server.
            (&[(8, 0), (9, 8), (8, 0)], None, Some("0.2.8")),
            // A rollback was cancelled after one server, or has finished.
            (&[(8, 9), (9, 8)], None, Some("0.2.8")),
            (&[(8, 9), (8, 9)], None, None),
            // The first server failed its trial.
            (&[(8, 0), (8, 0)], Some("0.2.8"), Some("0.2.8")),
            // The installer has upgraded the servers since the plan.
            (&[(10, 9), (10, 9)], Some("0.2.8"), Some("0.2.9")),
            (&[(9, 0), (9, 8)], None, Some("0.2.8")),
        ];
        for (versions, planned, expected) in cases {
            let server = |(running, previous): &(u8, u8)| {
                let facts =
                    Facts { version: format!("0.2.{running}"), previous: Some(format!("0.2.{previous}")), ..facts() };
                machine("a", Role::Server, Some(facts))
            };
            let machines: Vec<_> = versions.iter().map(server).collect();
            assert_eq!(rollback_version(&machines, planned), expected, "{versions:?}");
        }
    }
}
