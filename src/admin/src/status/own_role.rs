//! The checks of an agent or witness. They use only what that machine may read anyway: an agent its own Node and pods,
//! and a witness the list of members.

use super::nodes::{self, NodeReport, SUMMARY_PATH};
use super::pending::PendingCauses;
use super::report::{Check, Finding};
use super::servers::{self, READYZ};
use crate::admin_socket::AdminClient;
use crate::local_machine::{LocalMachine, Role};
use crate::requests::{Deadline, Failure, Fetched, Requests};
use anyhow::Context;
use futures::future::{join, join_all, join4, select_ok};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::List;
use k8s_openapi::api::core::v1::{Node, Pod};
use membership::join::certificates::CertificateInfo;
use membership::local_credentials::LocalCredentials;
use membership::members::MEMBERS_PATH;
use membership::members::certificates::CertificateList;
use node::http::diagnostics;
use serde::de::DeserializeOwned;
use std::path::Path;

const NO_SERVERS: &str = "this machine has not saved the addresses of the servers yet";

pub(super) async fn checks(
    machine: &LocalMachine,
    state_dir: &Path,
    within: SignedDuration,
    deadline: Deadline,
) -> Vec<Check> {
    let role = machine.role.unwrap_or(Role::Agent);
    let credentials = match machine.credentials() {
        Ok(Some(credentials)) => credentials,
        Ok(None) => {
            let next = format!("journalctl -u {} shows why; check --server and the token", role.service());
            let finding = Finding::new(format!("this {} has not joined a cluster", role.name()), next);
            return vec![Check::of("membership", Ok(vec![finding]))];
        }
        Err(error) => return vec![Check::of("membership", Err(Failure::of(error)))],
    };
    let clients: Vec<_> =
        credentials.servers.iter().map(|server| Requests::new(credentials.https(server), deadline)).collect();
    let of_role = async {
        match role {
            Role::Witness => vec![servers::members(from_any(&clients, MEMBERS_PATH).await)],
            _ => Box::pin(node(machine, state_dir, &clients, deadline)).await,
        }
    };
    let (connection, of_role) = join(connection(&credentials, &clients), of_role).await;
    let end = pki::leaf::validity(&credentials.client.cert_pem).map(|(_, end)| end);
    let own = CertificateInfo { holder: format!("this {}", role.name()), end, authority: None };
    let list = CertificateList { authorities: Vec::new(), leaves: vec![own] };
    let certificate = servers::certificates(Ok(list), within, Timestamp::now());
    std::iter::once(connection).chain(of_role).chain([certificate]).collect()
}

/// Whether each server is reachable from here, and ready.
async fn connection(credentials: &LocalCredentials, clients: &[Fetched<Requests>]) -> Check {
    let mut check = Check::new("connection");
    if clients.is_empty() {
        check.gaps.push(NO_SERVERS.to_owned());
        return check;
    }
    let responses = join_all(clients.iter().map(|api| async move { api.clone()?.text(READYZ).await })).await;
    for (server, response) in credentials.servers.iter().zip(responses) {
        match servers::readiness(&format!("the server at {server}"), &response) {
            Ok(finding) => check.findings.extend(finding),
            Err(failure) => check.findings.push(Finding::new(
                format!("cannot reach the server at {server}: {failure}"),
                "run rk status on that server; check the network, the firewall and the clocks of both machines".into(),
            )),
        }
    }
    check.summary = Some(format!("{} of {} servers ready", clients.len() - check.findings.len(), clients.len()));
    check
}

/// The first successful response of any server.
async fn from_any<T: DeserializeOwned>(clients: &[Fetched<Requests>], path: &str) -> Fetched<T> {
    if clients.is_empty() {
        return Err(Failure::new(NO_SERVERS));
    }
    let requests = clients.iter().map(|api| Box::pin(async move { api.clone()?.get::<T>(path).await }));
    select_ok(requests).await.map(|(found, _)| found)
}

async fn node(
    machine: &LocalMachine,
    state_dir: &Path,
    clients: &[Fetched<Requests>],
    deadline: Deadline,
) -> Vec<Check> {
    let name = host::machine_name::for_command(&machine.data_dir, None).unwrap_or_default();
    let (own, pods, summary, diagnostics) = join4(
        from_any::<Node>(clients, &format!("/api/v1/nodes/{name}")),
        from_any::<List<Pod>>(clients, &format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{name}")),
        deadline.limit(from_local_node(state_dir, SUMMARY_PATH)),
        deadline.limit(from_local_node(state_dir, diagnostics::PATH)),
    )
    .await;
    let reports = [NodeReport { name, summary, diagnostics }];
    let mut checks = vec![nodes::conditions(own.as_ref().map(std::slice::from_ref))];
    let pods = pods.as_ref().map(|list| list.items.as_slice());
    checks.extend(nodes::checks(Ok(&reports), pods, &PendingCauses::none(), machine.memory()));
    checks
}

/// Reads the kubelet API through the admin socket, which works without a server.
async fn from_local_node<T: DeserializeOwned>(state_dir: &Path, path: &str) -> anyhow::Result<T> {
    let absent = || format!("rk has no admin socket in {} (--state-dir)", state_dir.display());
    let mut body = Vec::<u8>::new();
    Box::pin(AdminClient::connect(state_dir).await?.with_context(absent)?.print_from_node(path, &mut body)).await?;
    Ok(serde_json::from_slice(&body)?)
}
