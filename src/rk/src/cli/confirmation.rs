//! The flag `--yes` of destructive commands, and the warnings that say what each command destroys. Commands that must
//! read something to know that, such as a restore, build their own warning.

use admin::token::TokenRole;
use clap::Args;
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct Confirmation {
    /// Do not ask for confirmation. rk asks only if standard input is a terminal
    #[arg(short, long)]
    pub(crate) yes: bool,
}

impl Confirmation {
    /// Prints the warning. On a terminal, fails unless the user agrees.
    pub(super) fn confirm(&self, warning: &str) -> anyhow::Result<()> {
        host::terminal::confirm(warning, self.yes)
    }
}

pub(super) const KILL_ALL: &str = "all containers of rk on this host will be killed without a graceful shutdown, and the host \
     stops serving Ingresses, Services and DNS. Volumes, images and the cluster state are kept.";

pub(super) fn member_removal(member: &str) -> String {
    format!(
        "server {member} will be removed from the cluster, which may then tolerate fewer failures. The server stops, \
         and can only come back by joining again with an empty datastore."
    )
}

pub(super) fn recovery(other_servers: &str) -> String {
    format!(
        "this server will become a single-server cluster, and all other servers lose their membership. Changes that \
         this server has not received from them are lost.\n{other_servers}"
    )
}

pub(super) fn node_exclusion(node: &str) -> String {
    format!(
        "the certificates of node {node} will be permanently revoked. The cluster loses access to the pods and the \
         local volumes on that node."
    )
}

pub(super) fn volume_removal(node: &str, directories: &[PathBuf]) -> String {
    let list: Vec<String> = directories.iter().map(|directory| directory.display().to_string()).collect();
    format!(
        "these directories on node {node} will be permanently deleted, with all their data:\n  {}",
        list.join("\n  ")
    )
}

pub(super) fn token_rotation(which: Option<TokenRole>) -> &'static str {
    if matches!(which, Some(TokenRole::Agent)) {
        return "the current agent token will stop working. Agents that have already joined are not affected.";
    }
    "the current token will stop working. To restore an existing snapshot on a new machine, you need the current \
     server token: save the output of `rk token server` first."
}

pub(super) fn ca_removal(force: bool) -> &'static str {
    if force {
        return "the old CA will be removed. Kubeconfigs that it signed stop working. Nodes that still use it lose \
             access to the cluster and must join again.";
    }
    "the old CA will be removed. Kubeconfigs and other certificates that it signed stop working."
}
