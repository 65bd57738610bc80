//! `rk node`: shuts nodes out of the cluster, and lets them in again, by the local server's API.

use crate::member::ask;
use host::screen::aligned;
use http::Method;
use membership::join::NODES_PATH;
use membership::join::exclusion::Excluded;
use std::path::Path;

/// Revokes the certificate of a node and prevents it from joining again.
pub async fn exclude(kubeconfig: &Path, node: &str) -> anyhow::Result<()> {
    let out: Excluded = ask(kubeconfig, Method::DELETE, &format!("{NODES_PATH}/{node}")).await?;
    println!("{}", farewell(&out.name));
    Ok(())
}

/// Allows an excluded node name to join again.
pub async fn admit(kubeconfig: &Path, node: &str) -> anyhow::Result<()> {
    ask::<()>(kubeconfig, Method::POST, &format!("{NODES_PATH}/{node}")).await?;
    println!("a machine may join as {node} again, with the join token; certificates from before stay refused");
    Ok(())
}

/// Lists the excluded nodes.
pub async fn list_excluded(kubeconfig: &Path) -> anyhow::Result<()> {
    let out: Vec<Excluded> = ask(kubeconfig, Method::GET, NODES_PATH).await?;
    let mut rows = vec![["NAME", "SINCE"].map(str::to_owned)];
    rows.extend(out.into_iter().map(|row| [row.name, format!("{:.0}", row.since)]));
    print!("{}", aligned(&rows));
    Ok(())
}

fn farewell(node: &str) -> String {
    format!(
        "node {node} is shut out: no server takes its certificate any more, and its machine does not get in again.\n\
         Whoever has the join token can still bring in other machines: `rk token rotate agent` replaces it.\n\
         Containers go on running on that box until `rk kill-all`. `rk node admit {node}` takes this back."
    )
}
