//! Adds exceptions for pod traffic to other firewalls on the host, such as Docker's and ufw's DROP policies or a final
//! reject rule.
//!
//! Each base chain decides independently, so an accept in rk's table cannot override a drop in another. `plan` finds
//! chains that deny by default, and rk keeps one accept rule there for each kind of its traffic (`accept_rules`). These
//! rules are identified by their comment, come first in the chain, and are removed with the network. Other programs'
//! rules and policies are never changed.
//!
//! rk watches for ruleset changes and restores its rules as soon as a firewall is reloaded. If it may not change a
//! chain, a [`FirewallConflict`] says how to fix it. Called by [`crate::Net`] and [`crate::remove`].

mod accept_rules;
pub(crate) mod inbound;
mod iptables_hint;
mod iptables_legacy;
mod plan;
mod ruleset;
mod tables;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::errno::Errno;
use tokio::sync::{Mutex, Notify, watch};
use tokio_util::sync::{CancellationToken, DropGuard};
use tracing::{debug, info, warn};

use self::accept_rules::TrafficSelectors;
use self::iptables_hint::IptablesHint;
pub use self::plan::FirewallConflict;
use self::plan::{Change, plan};
use crate::config::{NetConfig, Peer};
use crate::iptables::tool::Tool;
use crate::netlink::nftables::{ChangeKind, RulesetMonitor};
use crate::netlink::{self, Nftables};
use crate::netns::Netns;
use crate::policies;

/// A firewall is loaded in many steps, so notifications are coalesced.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// `iptables-legacy` sends no notifications.
const LEGACY_POLL_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct HostFirewall {
    config: NetConfig,
    host: Netns,
    state: Mutex<State>,
    conflicts: watch::Sender<Vec<FirewallConflict>>,
    changes: Arc<Notify>,
    /// Whether another program has deleted something from one of rk's tables.
    is_damaged: AtomicBool,
    /// Whether rk's own rules are in legacy iptables.
    uses_iptables: bool,
}

struct State {
    connection: Nftables,
    /// `None` while there is no network; nothing is changed then.
    links: Option<TrafficSelectors>,
    /// `None` while the hint chain is not maintained.
    hint: Option<IptablesHint>,
    /// The conflicts in nftables, without those in legacy iptables.
    conflicts: Vec<FirewallConflict>,
}

impl HostFirewall {
    /// Watches for ruleset changes until the guard is dropped.
    pub(crate) fn start(
        config: &NetConfig,
        host: &Netns,
        uses_iptables: bool,
    ) -> netlink::Result<(Arc<Self>, DropGuard)> {
        let firewall = Arc::new(Self {
            config: config.clone(),
            host: host.clone(),
            state: Mutex::new(State { connection: host.nftables()?, links: None, hint: None, conflicts: Vec::new() }),
            conflicts: watch::channel(Vec::new()).0,
            changes: Arc::default(),
            is_damaged: AtomicBool::new(false),
            uses_iptables,
        });
        let stop = CancellationToken::new();
        let (own, stopped) = (Arc::clone(&firewall), stop.clone());
        tokio::spawn(async move { stopped.run_until_cancelled(own.watch_rulesets()).await });
        Ok((firewall, stop.drop_guard()))
    }

    pub(crate) fn conflicts(&self) -> watch::Receiver<Vec<FirewallConflict>> {
        self.conflicts.subscribe()
    }

    /// Notified when tables change, which may have deleted rk's own.
    pub(crate) fn changes(&self) -> Arc<Notify> {
        Arc::clone(&self.changes)
    }

    /// Whether another program has deleted something from one of rk's tables since the last call.
    pub(crate) fn take_damage(&self) -> bool {
        self.is_damaged.swap(false, Ordering::AcqRel)
    }

    /// Starts maintaining the accept rules.
    pub(crate) async fn open(&self, peers: Option<Vec<Peer>>) {
        self.state.lock().await.links = Some(TrafficSelectors::from_config(&self.config, peers));
        self.reconcile(true).await;
    }

    /// Starts maintaining the hint chain. Add-ons must use legacy iptables if rk or the host does.
    pub(crate) async fn add_iptables_hint(&self) {
        let is_legacy = self.uses_iptables || Tool::is_host_default().await;
        let hint = if is_legacy { IptablesHint::Legacy } else { IptablesHint::Nftables };

        let mut state = self.state.lock().await;
        state.hint = Some(hint);
        if let Err(error) = hint.ensure(&state.connection).await {
            warn!(%error, "cannot create the chain KUBE-IPTABLES-HINT; add-ons may choose the wrong iptables mode");
        }
    }

    /// Stops maintaining the accept rules and the hint chain.
    pub(crate) async fn close(&self) {
        let mut state = self.state.lock().await;
        state.links = None;
        state.hint = None;
    }

    async fn watch_rulesets(&self) {
        let mut logged = false;
        loop {
            match self.host.ruleset_changes() {
                Ok(events) => self.listen(events).await,
                Err(error) if !std::mem::replace(&mut logged, true) => {
                    warn!(%error, "cannot watch nftables for changes by other firewalls; retrying");
                }
                Err(_) => {}
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Runs until the socket fails.
    async fn listen(&self, mut events: RulesetMonitor) {
        // Something may have changed before the subscription.
        self.changes.notify_one();
        self.reconcile(true).await;
        loop {
            match tokio::time::timeout(LEGACY_POLL_INTERVAL, self.changed(&mut events)).await {
                Ok(true) => {
                    self.changes.notify_one();
                    let more = async { while self.next_changes(&mut events).await.is_ok() {} };
                    tokio::time::timeout(DEBOUNCE_DELAY, more).await.ok();
                    self.changes.notify_one();
                    self.reconcile(true).await;
                }
                Ok(false) => return,
                Err(_) => {
                    if self.uses_iptables {
                        self.changes.notify_one();
                    }
                    self.reconcile(false).await;
                }
            }
        }
    }

    /// Waits for a change that needs a check of the rules. Returns false if the socket has failed.
    async fn changed(&self, events: &mut RulesetMonitor) -> bool {
        loop {
            match self.next_changes(events).await {
                Ok(true) => return true,
                Ok(false) => {}
                // Notifications were lost in an overflow.
                Err(error) if error.raw_os_error() == Some(Errno::ENOBUFS as i32) => return true,
                Err(_) => return false,
            }
        }
    }

    /// Reads the next notifications, and records damage to rk's tables. Returns whether the rules need a check.
    async fn next_changes(&self, events: &mut RulesetMonitor) -> io::Result<bool> {
        let mut needs_check = false;

        for change in events.next().await? {
            if !policies::is_own(&change.table, &self.config.table) {
                needs_check |= change.kind != ChangeKind::SetElementDeleted;
            } else if change.is_made_by_rk {
                needs_check |= change.kind == ChangeKind::TableDeleted;
            } else if change.kind != ChangeKind::Added {
                self.is_damaged.store(true, Ordering::Release);
                needs_check = true;
            }
        }
        Ok(needs_check)
    }

    /// Reconciles the accept rules in the legacy tables and, if `nftables` is set or earlier changes failed, in
    /// nftables too.
    async fn reconcile(&self, nftables: bool) {
        let mut state = self.state.lock().await;
        if let Some(hint) = state.hint
            && (nftables || hint == IptablesHint::Legacy)
            && let Err(error) = hint.ensure(&state.connection).await
        {
            debug!(%error, "cannot restore the chain KUBE-IPTABLES-HINT");
        }

        let State { connection, links: Some(links), conflicts, .. } = &mut *state else { return };
        let links = &*links;
        if nftables || !conflicts.is_empty() {
            match reconcile_nftables(connection, &self.config.table, Some(links)).await {
                Ok(found) => *conflicts = found,
                Err(error) => warn!(%error, "cannot read other firewalls' nftables rules; they may block pod traffic"),
            }
        }
        let mut all = conflicts.clone();
        all.extend(iptables_legacy::reconcile(&self.config.table, Some(links)).await);
        self.publish_conflicts(all);
    }

    fn publish_conflicts(&self, now: Vec<FirewallConflict>) {
        self.conflicts.send_if_modified(|known| {
            for conflict in now.iter().filter(|one| !known.contains(one)) {
                warn!("{conflict}");
            }
            let differs = *known != now;
            *known = now;
            differs
        });
    }
}

async fn reconcile_nftables(
    connection: &Nftables,
    own: &str,
    links: Option<&TrafficSelectors>,
) -> netlink::Result<Vec<FirewallConflict>> {
    let planned = plan(&tables::read(connection, own).await?, links);
    let mut conflicts = planned.conflicts;
    for change in &planned.changes {
        let (table, chain, rules) = (&change.table, &change.chain, change.insert.len());
        match tables::apply(connection, change).await {
            Ok(()) => info!(%table, %chain, rules, "updated the rules that allow pod traffic in a host firewall chain"),
            Err(error) if error.is_not_found() => {
                let is_still_needed = plan(&tables::read(connection, own).await?, links).changes.contains(change);
                if !is_still_needed {
                    // The firewall is being reloaded; another notification will follow.
                    debug!(%table, %chain, "the firewall chain or rule no longer exists");
                    continue;
                }

                // The kernel returns the same error for a match that it lacks.
                let reason = format!("the kernel may lack nft_compat, xt_conntrack or xt_mark: {error}");
                conflicts.push(change.to_conflict(reason));
                add_pod_rules(connection, change).await;
            }
            Err(error) => conflicts.push(change.to_conflict(error.to_string())),
        }
    }
    Ok(conflicts)
}

/// Applies the part of a failed change that needs no optional kernel module.
async fn add_pod_rules(connection: &Nftables, failed: &Change) {
    if let Some(change) = failed.without_service_rules()
        && let Err(error) = tables::apply(connection, &change).await
    {
        debug!(table = %change.table, chain = %change.chain, %error, "cannot add the rules for pods");
    }
}

/// Removes rk's rules from all other firewalls, and the hint chain.
pub(crate) async fn remove(connection: &Nftables, own: &str) -> netlink::Result<Vec<FirewallConflict>> {
    for hint in [IptablesHint::Nftables, IptablesHint::Legacy] {
        if let Err(error) = hint.remove(connection).await {
            warn!(%error, "cannot remove the chain KUBE-IPTABLES-HINT");
        }
    }

    let mut left = reconcile_nftables(connection, own, None).await?;
    left.extend(iptables_legacy::reconcile(own, None).await);
    Ok(left)
}
