//! `rk status`: a one-screen health summary with a next step for each problem. It exits with an error if there are
//! problems.
//!
//! All requests are sent concurrently over one connection, and [`report`] turns the responses into findings. Nodes and
//! pods are required. Anything else that cannot be read, for example because of RBAC, is omitted.

mod events;
mod manifests;
mod memory;
mod pods;
mod replacements;
mod report;
mod volumes;
mod webhooks;
mod workloads;

use crate::ListFormat;
use anyhow::Context;
use client::Api;
use futures::future::{join, join3};
use host::ExitAction;
use http::Request;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Client;
use kube::api::ListParams;
use membership::kubeconfig;
use membership::members::certificates::CertificateList;
use membership::members::join_api::MemberList;
use membership::members::{CERTIFICATES_PATH, MEMBERS_PATH};
use report::ClusterStatus;
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::time::Duration;

/// The timeout of optional requests, so that an unreachable node does not delay the rest.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The options of `rk status`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct StatusOptions {
    pub kubeconfig: PathBuf,
    pub state_dir: PathBuf,
    pub within: String,
    pub output: ListFormat,
}

pub async fn run(args: StatusOptions) -> anyhow::Result<ExitAction> {
    let within = objects::duration::parse(&args.within)
        .with_context(|| format!("--within {:?} must look like 720h", args.within))?;
    let config = kubeconfig::read(&args.kubeconfig)
        .context("cannot read the admin kubeconfig: run this command as root on a server, or pass --kubeconfig")?;
    let server = config.server.clone();
    let client = client::https(config.into_https())?;
    let asked =
        tokio::time::timeout(TOTAL_TIMEOUT, gather(&client)).await.map_err(anyhow::Error::from).and_then(|facts| facts);
    let mut facts = asked.map_err(|error| {
        let way_out = connection_advice(&format!("{error:#}"));
        error.context(format!("cannot query the API server at {server}: {way_out}"))
    })?;
    facts.own_memory = memory::local_rk_memory(&args.state_dir).await;
    let report = report::build_report(&facts, within, Timestamp::now());
    match args.output {
        ListFormat::Table => print!("{}", report.text(kubectl::terminal_width().map_or(usize::MAX, usize::from))),
        ListFormat::Json => println!("{}", serde_json::to_string_pretty(&report)?),
    }
    Ok(if report.well { ExitAction::Success } else { ExitAction::Failure })
}

/// Advice for a failed connection, based on the error text.
fn connection_advice(why: &str) -> &'static str {
    let says = |words: &[&str]| words.iter().any(|word| why.contains(word));
    if says(&["xpired", "NotValidYet", "not valid yet"]) {
        "a certificate is expired or not yet valid; compare the clocks (`date` on both machines), or copy \
         /etc/rk/rk.yaml from a server again"
    } else if says(&["UnknownIssuer", "BadSignature", "Unauthorized"]) {
        "the server belongs to another cluster than this kubeconfig; run `rk check` on that machine to see \
         what uses the port (for example k3s), or copy /etc/rk/rk.yaml from a server again"
    } else if says(&["no leader", "waiting for a leader"]) {
        "the cluster has lost quorum; `rk member list` shows which members do not respond; start them, or, if they \
         are permanently lost, see `rk member recover --help`"
    } else {
        "on that server, check `systemctl status rk` and `journalctl -u rk`"
    }
}

async fn gather(client: &Client) -> anyhow::Result<ClusterStatus> {
    let all = ListParams::default();
    let pods = Api::<Pod>::all(client.clone());
    let nodes = async {
        let nodes = Api::<Node>::all(client.clone()).list(&all).await.context("list the nodes")?;
        let memory = memory::node_summaries(client, &nodes).await;
        anyhow::Ok((nodes, memory))
    };
    let objects = join(nodes, pods.list(&all));
    let cluster = join3(
        document::<MemberList>(client, MEMBERS_PATH),
        document::<CertificateList>(client, CERTIFICATES_PATH),
        text(client, "/metrics"),
    );
    let held = join3(
        webhooks::unavailable(client),
        Box::pin(workloads::failing(client)),
        Box::pin(manifests::failures(client)),
    );
    let ((nodes, pods), (members, certificates, metrics), (webhooks, refused, manifests)) =
        join3(objects, cluster, held).await;
    let ((nodes, memory), pods) = (nodes?, pods.context("list the pods")?);
    let replacements = Box::pin(replacements::findings(client, &pods)).await;
    let store = metrics.as_deref().and_then(report::store_size);
    Ok(ClusterStatus {
        nodes,
        pods,
        members,
        certificates,
        store,
        webhooks,
        refused: [replacements, manifests, refused].concat(),
        memory,
        own_memory: None,
    })
}

/// Returns `None` on timeout or any error, including 403.
async fn text(client: &Client, path: &str) -> Option<String> {
    let request = Request::get(path).body(Vec::new()).ok()?;
    tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await.ok()?.ok()
}

async fn document<T: DeserializeOwned>(client: &Client, path: &str) -> Option<T> {
    serde_json::from_str(&text(client, path).await?).ok()
}

#[cfg(test)]
mod tests {
    use super::connection_advice;

    #[test]
    fn advice_depends_on_the_error() {
        assert!(
            connection_advice("invalid peer certificate: certificate expired: verification time 1").contains("`date`")
        );
        assert!(connection_advice("invalid peer certificate: UnknownIssuer").contains("k3s"));
        assert!(connection_advice("Connection refused (os error 111)").contains("journalctl"));
    }
}
