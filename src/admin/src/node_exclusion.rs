//! `rk node`: excludes nodes from the cluster and admits them again, through the local server's API.

use crate::member_command::admin_request;
use host::terminal::format_table;
use http::Method;
use membership::join::NODES_PATH;
use membership::join::exclusion::Excluded;
use std::path::Path;

/// Revokes the certificate of a node and prevents it from joining again.
pub async fn exclude(kubeconfig: &Path, node: &str) -> anyhow::Result<()> {
    let out: Excluded = admin_request(kubeconfig, Method::DELETE, &format!("{NODES_PATH}/{node}")).await?;
    println!("{}", exclusion_message(&out.name));
    Ok(())
}

/// Allows an excluded node name to join again.
pub async fn admit(kubeconfig: &Path, node: &str) -> anyhow::Result<()> {
    admin_request::<()>(kubeconfig, Method::POST, &format!("{NODES_PATH}/{node}")).await?;
    println!("a machine may join as {node} again, with the join token; its earlier certificates stay revoked");
    Ok(())
}

/// Lists the excluded nodes.
pub async fn list_excluded(kubeconfig: &Path) -> anyhow::Result<()> {
    let out: Vec<Excluded> = admin_request(kubeconfig, Method::GET, NODES_PATH).await?;
    let mut rows = vec![["NAME", "SINCE"].map(str::to_owned)];
    rows.extend(out.into_iter().map(|row| [row.name, format!("{:.0}", row.since)]));
    print!("{}", format_table(&rows));
    Ok(())
}

fn exclusion_message(node: &str) -> String {
    format!(
        "node {node} is excluded: its certificate is revoked, and its machine cannot rejoin.\nAnyone with the \
         join token can still add other machines: replace it with `rk token rotate agent`.\nContainers on that \
         host keep running until you run `rk kill-all`. To undo this, run `rk node admit {node}`."
    )
}
