//! `rk member`: manages the cluster's servers through the local server's API, and recovers from quorum loss offline.

use crate::ListFormat;
use anyhow::{Context, ensure};
use bytes::Bytes;
use host::startup_requirements;
use host::terminal::format_table;
use http::{Method, Request, header};
use membership::kubeconfig;
use membership::members::MEMBERS_PATH;
use membership::members::join_api::{MemberList, MemberRow};
use membership::members::local_state;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::path::Path;
use storage::OpenError;

/// Lists the servers.
pub async fn list(kubeconfig: &Path, output: ListFormat) -> anyhow::Result<()> {
    let list: MemberList = admin_request(kubeconfig, Method::GET, MEMBERS_PATH).await?;
    match output {
        ListFormat::Table => print!("{}", table(&list)),
        ListFormat::Json => println!("{}", serde_json::to_string_pretty(&list)?),
    }
    Ok(())
}

/// Removes a server from the cluster.
pub async fn remove(kubeconfig: &Path, member: &str) -> anyhow::Result<()> {
    let removed: MemberRow = admin_request(kubeconfig, Method::DELETE, &format!("{MEMBERS_PATH}/{member}")).await?;
    println!("{}", removal_message(&removed));
    Ok(())
}

/// Promotes a learner to a voter.
pub async fn promote(kubeconfig: &Path, member: &str) -> anyhow::Result<()> {
    let promoted: MemberRow =
        admin_request(kubeconfig, Method::POST, &format!("{MEMBERS_PATH}/{member}/promote")).await?;
    println!("server {} ({}) is a voter", promoted.name, promoted.id);
    Ok(())
}

/// Sends a request under `/rk/v1/` to the server in the kubeconfig and decodes the response.
pub(crate) async fn admin_request<T: DeserializeOwned>(
    kubeconfig: &Path,
    method: Method,
    path: &str,
) -> anyhow::Result<T> {
    let config = kubeconfig::load(kubeconfig)?;
    let https = config.https_client()?;
    let request = Request::builder().method(method).uri(path);
    let response = https.send(request.body(Bytes::new()).context("invalid name in the request path")?).await?;
    serde_json::from_slice(&response).context("cannot parse the server's response")
}

/// Posts a JSON body and ignores the response body.
pub(crate) async fn admin_post(kubeconfig: &Path, path: &str, what: &impl Serialize) -> anyhow::Result<()> {
    let config = kubeconfig::load(kubeconfig)?;
    let https = config.https_client()?;
    let request = Request::post(path).header(header::CONTENT_TYPE, "application/json");
    https.send(request.body(Bytes::from(serde_json::to_vec(what)?))?).await.map(drop)
}

fn table(list: &MemberList) -> String {
    let heard = |row: &MemberRow| match row.heard_seconds {
        Some(seconds) => format!("{seconds:.1}s"),
        None if row.name == list.told_by => "-".to_owned(),
        None => "never".to_owned(),
    };
    let mut rows = vec![["NAME", "ID", "ROLE", "LEADER", "ADDRESS", "LAG", "LAST-CONTACT"].map(str::to_owned)];
    rows.extend(list.members.iter().map(|row| {
        [
            row.name.clone(),
            row.id.clone(),
            row.role.clone(),
            if row.leader { "*" } else { "" }.to_owned(),
            row.addresses.join(","),
            row.lag.map_or_else(|| "-".to_owned(), |lag| lag.to_string()),
            heard(row),
        ]
    }));
    format_table(&rows)
}

fn removal_message(removed: &MemberRow) -> String {
    let name = &removed.name;
    if removed.role == "witness" {
        return format!(
            "witness {name} ({}) is no longer a member.\nIt stops as soon as it learns of its removal, and does not \
             restart. To let it join again, delete /var/lib/rk/witness on that host.\nIts token \
             remains valid until you run `rk token rotate server`.",
            removed.id
        );
    }
    format!(
        "server {name} ({}) is no longer a member.\nIt stops as soon as it learns of its removal, and does not \
         restart. On that host:\n  rk kill-all                               stops the containers that are \
         still running\n  mv /var/lib/rk/server /var/lib/rk/removed lets it join again, with --server and \
         --token\nIts Node remains until you run `kubectl delete node {name}`.",
        removed.id
    )
}

/// Recovers a stopped server after the cluster has lost quorum.
pub fn recover(data_dir: &Path) -> anyhow::Result<()> {
    startup_requirements::require_root("rk member recover")?;
    let data_dir = host::paths::real_path(data_dir)?;
    let directory = local_state::store_dir(&data_dir);
    ensure!(
        local_state::has_store(&data_dir),
        "{} contains no server datastore: check --data-dir",
        directory.display()
    );
    ensure!(
        !local_state::removed_path(&data_dir).exists(),
        "this server was removed from its cluster: run the recovery on a server that is still a member"
    );
    let forced = match storage::force_one_voter(&storage::Config::new(&directory, 0)) {
        Err(OpenError::Locked { .. }) => {
            anyhow::bail!("rk server is running on this host: stop it first (systemctl stop rk)")
        }
        forced => forced.with_context(|| format!("cannot recover {}", directory.display()))?,
    };
    println!(
        "This server is now a single-server cluster, generation {}, with all of its data. The previous \
         datastore is saved in\n  {}\nStart it with `systemctl start rk`. Other servers that come back move \
         their data aside and rejoin automatically.\nServers that are permanently lost need no action: they \
         are no longer members.",
        forced.cluster.generation,
        forced.aside.display()
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(name: &str, leader: bool, lag: Option<u64>, heard_seconds: Option<f64>) -> MemberRow {
        MemberRow {
            name: name.into(),
            id: format!("{:016x}", 0xab),
            role: "voter".into(),
            leader,
            addresses: vec!["10.0.0.1:6443".into()],
            lag,
            heard_seconds,
        }
    }

    #[test]
    fn table_is_aligned_and_shows_last_contact() {
        let members = vec![
            row("a", true, Some(0), None),
            row("long-name", false, Some(7), Some(0.25)),
            row("c", false, None, None),
        ];
        let list = MemberList { cluster: "1/0".into(), told_by: "a".into(), members, virtual_ip: None };
        assert_eq!(
            table(&list),
            "NAME        ID                 ROLE    LEADER   ADDRESS         LAG   LAST-CONTACT\n\
             a           00000000000000ab   voter   *        10.0.0.1:6443   0     -\n\
             long-name   00000000000000ab   voter            10.0.0.1:6443   7     0.2s\n\
             c           00000000000000ab   voter            10.0.0.1:6443   -     never\n"
        );
    }
}
