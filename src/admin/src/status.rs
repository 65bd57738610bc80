//! `rk status`: whether all is well, on one screen, and what to do where it is not. Fails when something needs somebody.
//!
//! All questions go to the API server at once, over one connection; [`judge`] makes findings of the answers. What cannot be
//! asked (by a kubeconfig with few rights, say) is left out, but for nodes and pods.

mod events;
mod judge;
mod manifests;
mod memory;
mod pods;
mod volumes;
mod webhooks;
mod workloads;

use crate::ListForm;
use anyhow::Context;
use client::Api;
use futures::future::{join, join3};
use host::Next;
use http::Request;
use jiff::Timestamp;
use judge::Facts;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::Client;
use kube::api::ListParams;
use membership::kubeconfig;
use membership::members::certificates::Certificates;
use membership::members::gate::MemberList;
use membership::members::{CERTIFICATES_PATH, MEMBERS_PATH};
use serde::de::DeserializeOwned;
use std::path::PathBuf;
use std::time::Duration;

/// For what other machines are asked about: one that is lost must not hold up the rest.
const PATIENCE: Duration = Duration::from_millis(1500);
/// For everything.
const LIMIT: Duration = Duration::from_secs(10);

/// The options of `rk status`. Each field holds the flag with the same name.
#[derive(Debug)]
pub struct StatusOptions {
    pub kubeconfig: PathBuf,
    pub state_dir: PathBuf,
    pub within: String,
    pub output: ListForm,
}

pub async fn run(args: StatusOptions) -> anyhow::Result<Next> {
    let within = objects::duration::parse(&args.within)
        .with_context(|| format!("--within {:?} must look like 720h", args.within))?;
    let config = kubeconfig::read(&args.kubeconfig)
        .context("no server runs here, or you may not ask it: run this as root on a server, or name its kubeconfig")?;
    let server = config.server.clone();
    let client = client::https(config.into_https())?;
    let asked = tokio::time::timeout(LIMIT, ask(&client)).await.map_err(anyhow::Error::from).and_then(|facts| facts);
    let mut facts = asked.map_err(|error| {
        let way_out = unanswered(&format!("{error:#}"));
        error.context(format!("{server} does not answer: {way_out}"))
    })?;
    facts.own_memory = memory::of_running(&args.state_dir).await;
    let report = judge::report(&facts, within, Timestamp::now());
    match args.output {
        ListForm::Table => print!("{}", report.text(kubectl::terminal_width().map_or(usize::MAX, usize::from))),
        ListForm::Json => println!("{}", serde_json::to_string_pretty(&report)?),
    }
    Ok(if report.well { Next::End } else { Next::Unwell })
}

/// What to look at, by the reason why nothing can be asked.
fn unanswered(why: &str) -> &'static str {
    let says = |words: &[&str]| words.iter().any(|word| why.contains(word));
    if says(&["xpired", "NotValidYet", "not valid yet"]) {
        "the clocks of the two machines differ (`date` on both), or this kubeconfig is a copy that has run out: copy /etc/rk/rk.yaml of \
         a server again"
    } else if says(&["UnknownIssuer", "BadSignature", "Unauthorized"]) {
        "it is of another cluster than this kubeconfig: `rk check` on that machine names who has the port, such as k3s; or copy \
         /etc/rk/rk.yaml of a server again"
    } else {
        "`systemctl status rk` says whether rk runs there, `journalctl -u rk` why not"
    }
}

async fn ask(client: &Client) -> anyhow::Result<Facts> {
    let all = ListParams::default();
    let pods = Api::<Pod>::all(client.clone());
    let nodes = async {
        let nodes = Api::<Node>::all(client.clone()).list(&all).await.context("list the nodes")?;
        let memory = memory::of_nodes(client, &nodes).await;
        anyhow::Ok((nodes, memory))
    };
    let objects = join(nodes, pods.list(&all));
    let cluster = join3(
        document::<MemberList>(client, MEMBERS_PATH),
        document::<Certificates>(client, CERTIFICATES_PATH),
        text(client, "/metrics"),
    );
    let held =
        join3(webhooks::silent(client), Box::pin(workloads::refused(client)), Box::pin(manifests::waiting(client)));
    let ((nodes, pods), (members, certificates, metrics), (webhooks, refused, manifests)) =
        join3(objects, cluster, held).await;
    let ((nodes, memory), pods) = (nodes?, pods.context("list the pods")?);
    let store = metrics.as_deref().and_then(judge::store_size);
    Ok(Facts {
        nodes,
        pods,
        members,
        certificates,
        store,
        webhooks,
        refused: [manifests, refused].concat(),
        memory,
        own_memory: None,
    })
}

/// `None`: there is no answer in time, or none for this user.
async fn text(client: &Client, path: &str) -> Option<String> {
    let request = Request::get(path).body(Vec::new()).ok()?;
    tokio::time::timeout(PATIENCE, client.request_text(request)).await.ok()?.ok()
}

async fn document<T: DeserializeOwned>(client: &Client, path: &str) -> Option<T> {
    serde_json::from_str(&text(client, path).await?).ok()
}

#[cfg(test)]
mod tests {
    use super::unanswered;

    #[test]
    fn the_reason_decides_where_to_look() {
        assert!(unanswered("invalid peer certificate: certificate expired: verification time 1").contains("`date`"));
        assert!(unanswered("invalid peer certificate: UnknownIssuer").contains("k3s"));
        assert!(unanswered("Connection refused (os error 111)").contains("journalctl"));
    }
}
