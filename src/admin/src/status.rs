//! `rk status`: a one-screen health summary with a next step for each problem.
//!
//! Invariant: every check ends as ok, as a problem, or as not checked with the reason. The command succeeds only if all
//! checks are ok. The requests are sent concurrently and share one deadline.
//!
//! With the admin kubeconfig, it checks the whole cluster. An agent or witness has no such kubeconfig, and checks itself
//! with its own certificate ([`own_role`]).

mod backups;
mod disk;
mod events;
mod jobs;
mod leftover_replicas;
mod load_balancers;
mod manifests;
mod memory;
mod nodes;
mod operations;
mod own_role;
mod pending;
mod pods;
mod replacements;
mod report;
mod servers;
mod snapshots;
mod versions;
mod volume_availability;
mod volumes;
mod webhooks;
mod workloads;

use crate::ListFormat;
use crate::local_machine::{self, LocalMachine, Role};
use crate::requests::{Deadline, Failure, Requests};
use anyhow::{Context, anyhow, ensure};
use client::Api;
use futures::FutureExt;
use futures::future::{join, join_all, join3, join4};
use host::ExitAction;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::List;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod, Service};
use kube::api::ListParams;
use membership::kubeconfig;
use membership::members::CERTIFICATES_PATH;
use membership::members::certificates::CertificateList;
use pending::PendingCauses;
pub(crate) use report::Report;
use report::{Check, Finding};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

const MAX_TIMEOUT: Duration = Duration::from_secs(3600);

/// The options of `rk status`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct StatusOptions {
    pub kubeconfig: PathBuf,
    pub data_dir: Option<PathBuf>,
    pub state_dir: PathBuf,
    pub within: String,
    pub timeout: String,
    pub output: ListFormat,
}

pub async fn run(options: StatusOptions) -> anyhow::Result<ExitAction> {
    let report = Box::pin(collect(&options)).await?;
    match options.output {
        ListFormat::Table => print!("{}", report.text(kubectl::terminal_width().map_or(usize::MAX, usize::from))),
        ListFormat::Json => println!("{}", serde_json::to_string_pretty(&report)?),
    }
    Ok(if report.well { ExitAction::Success } else { ExitAction::Failure })
}

fn parse_timeout(text: &str) -> anyhow::Result<Duration> {
    let timeout = host::duration::parse(text).with_context(|| format!("invalid --timeout {text:?}"))?;
    ensure!(!timeout.is_zero() && timeout <= MAX_TIMEOUT, "--timeout {text:?} must be more than 0 and at most 1h");
    Ok(timeout)
}

pub(crate) async fn collect(options: &StatusOptions) -> anyhow::Result<Report> {
    let within = host::duration::parse_signed(&options.within)
        .with_context(|| format!("invalid --within {:?}", options.within))?;
    let deadline = Deadline::after(parse_timeout(&options.timeout)?);
    let (data_dir, owner) = (options.data_dir.clone(), local_machine::socket_owner(&options.state_dir).await);
    let machine = deadline.blocking(move || LocalMachine::find(data_dir, owner)).await;
    let machine = machine.map_err(|failure| anyhow!("cannot read the data directory: {failure}; check its disk"))?;
    let (scope, remote) = match (kubeconfig::load(&options.kubeconfig), machine.role) {
        (Ok(config), _) => (None, cluster(config, &machine, within, deadline).boxed_local()),
        (Err(_), Some(role @ (Role::Agent | Role::Witness))) if !kubeconfig::is_configured(&options.kubeconfig) => {
            (Some(role.name()), own_role::checks(&machine, &options.state_dir, within, deadline).boxed_local())
        }
        (Err(error), Some(_)) => {
            let reason = format!("{error:#}");
            (None, std::future::ready(vec![Check::of("cluster", Err(Failure::new(reason)))]).boxed_local())
        }
        (Err(error), None) if kubeconfig::is_configured(&options.kubeconfig) => return Err(error),
        (Err(error), None) => {
            return Err(error.context(format!(
                "found neither an admin kubeconfig nor rk's data in {}: run this command as root on a machine of the \
                 cluster, or pass --kubeconfig or --data-dir",
                machine.data_dir.display()
            )));
        }
    };
    let (disk, remote) = join(disk::check(&machine, deadline), remote).await;
    Ok(Report::new(scope, process(&machine).into_iter().chain(disk).chain(remote).collect()))
}

/// `None` if rk is not installed on this machine.
fn process(machine: &LocalMachine) -> Option<Check> {
    if let Some(error) = machine.unreadable.as_ref().filter(|_| machine.role.is_none()) {
        return Some(Check::of("process", Err(Failure::new(error.as_str()))));
    }
    let (role, service) = machine.role.map(|role| (role.name(), role.service()))?;
    let stopped = machine.process.is_none().then(|| {
        let next = format!("systemctl status {service}; journalctl -u {service} shows why it stopped");
        Finding::new(format!("the {role} on this machine is not running"), next)
    });
    Some(Check::of("process", Ok(Vec::from_iter(stopped))))
}

async fn cluster(
    config: kubeconfig::Connection,
    machine: &LocalMachine,
    within: SignedDuration,
    deadline: Deadline,
) -> Vec<Check> {
    let api = &match Requests::new(config.clone().into_https(), deadline) {
        Ok(api) => api,
        Err(failure) => return vec![Check::of("cluster", Err(failure))],
    };
    let certificates = async {
        let list = api.get::<CertificateList>(CERTIFICATES_PATH).await;
        vec![servers::certificates(list, within, Timestamp::now())]
    };
    let independent = async {
        let (webhooks, manifests, workloads) =
            join3(webhooks::unavailable(api), manifests::failures(api), workloads::failing(api)).await;
        vec![Check::of("webhooks", webhooks), Check::of("manifests", manifests), workloads]
    };
    let groups = [
        servers::checks(api, &config, machine.role == Some(Role::Server)).boxed_local(),
        nodes_and_pods(api, machine).boxed_local(),
        independent.boxed_local(),
        certificates.boxed_local(),
        snapshots::check(api).map(|check| vec![check]).boxed_local(),
        operations::checks(api).boxed_local(),
    ];
    join_all(groups).await.into_iter().flatten().collect()
}

/// The checks that need the lists of nodes, pods or Services.
async fn nodes_and_pods(api: &Requests, machine: &LocalMachine) -> Vec<Check> {
    let all = ListParams::default();
    let list_nodes = async {
        let list = api.deadline.limit(Api::<Node>::all(api.client.clone()).list(&all)).await?;
        let reports = nodes::collect(list.iter().map(|node| nodes::query(api, node)));
        let leftovers = Box::pin(leftover_replicas::check(api, &list));
        let (reports, versions, leftovers) = join3(reports, versions::check(api, &list), leftovers).await;
        Ok::<_, Failure>((list, reports, [leftovers, versions]))
    };
    let list_pods = async {
        let pod_api = Api::<Pod>::all(api.client.clone());
        let (pods, services) =
            join(api.deadline.limit(pod_api.list(&all)), api.get::<List<Service>>("/api/v1/services")).await;
        let services = services.map(|list| list.items.into_iter().map(Arc::new).collect::<Vec<_>>());
        let replaced = async {
            replacements::findings(
                api,
                pods.as_ref().map_err(Failure::clone)?,
                services.as_ref().map_err(Failure::clone)?,
            )
            .await
        };

        let listed_pods = pods.as_deref().unwrap_or_default();
        let causes = Box::pin(PendingCauses::fetch(api, listed_pods));
        let jobs = Box::pin(jobs::check(api, listed_pods));
        let balancers = load_balancers::check(api, services.as_deref());
        let (replaced, balancers, causes, jobs) = join4(replaced, balancers, causes, jobs).await;

        (pods, causes, [jobs, balancers, Check::of("replaced components", replaced)])
    };
    let volume_api = Api::<PersistentVolume>::all(api.client.clone());
    let list_volumes = api.deadline.limit(volume_api.list(&all));
    let (listed, (pods, causes, others), volumes) =
        join3(Box::pin(list_nodes), Box::pin(list_pods), Box::pin(list_volumes)).await;
    let reports = listed.as_ref().map(|(_, reports, _)| reports.as_slice());
    let mut checks = vec![nodes::conditions(listed.as_ref().map(|(list, ..)| list.as_slice()))];
    checks.extend(nodes::checks(reports, pods.as_deref(), &causes, machine.memory()));
    let lists = || Ok((volumes.as_deref()?, listed.as_ref()?.0.as_slice(), pods.as_deref()?));
    checks.push(volume_availability::check(lists()));
    checks.extend(others);
    checks.extend(listed.into_iter().flat_map(|(.., optional)| optional).flatten());
    checks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_is_at_most_an_hour() {
        assert_eq!(parse_timeout("0d1h").unwrap(), MAX_TIMEOUT);
        assert!(parse_timeout("1d").unwrap_err().to_string().contains("at most 1h"));
    }
}
