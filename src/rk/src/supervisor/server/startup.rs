//! Waits for quorum and then starts the API server.

use super::{SLOW_START_THRESHOLD, Server};
use anyhow::Context;
use client::backoff::Backoff;
use membership::members::{dual_stack, self_registration};
use std::time::Duration;
use storage::{Status, StoreError};

impl Server {
    /// Waits for the datastore, logs what it is waiting for, and starts the API server.
    pub(super) async fn start_api(&self, joining: bool) -> anyhow::Result<()> {
        let mut rising = std::pin::pin!(self.wait_for_quorum_and_start(joining));
        let mut last_reason = String::new();
        loop {
            if let Ok(risen) = tokio::time::timeout(SLOW_START_THRESHOLD, &mut rising).await {
                return risen;
            }
            // A leader that has restarted still counts as the leader, even without quorum.
            let status = Status { leader: self.store.reachable_leader(), ..self.store.status() };
            let space = self.store.is_disk_full().then(|| "free space: the datastore's disk is full".to_owned());
            let Some(what) = space.or_else(|| self_registration::waiting_for(&status)) else { continue };
            if what != last_reason {
                tracing::warn!("waiting for {what}");
                self.api.waits_for(&what);
                last_reason = what;
            }
        }
    }

    async fn wait_for_quorum_and_start(&self, joining: bool) -> anyhow::Result<()> {
        self.registration.check()?;
        if joining {
            self.registration.register().await?;
        } else {
            tokio::spawn(self.registration.clone().refresh_registration());
        }
        loop {
            match self.store.read_barrier().await {
                Ok(_) => break,
                Err(StoreError::NoLeader | StoreError::Unknown | StoreError::DiskFull { .. }) => {}
                // The task that handles this server's removal cancels this one.
                Err(StoreError::Excluded(_)) => std::future::pending().await,
                Err(error) => return Err(error).context("cannot read the datastore"),
            }
        }
        self.authority.catch_up();
        self.tokens.reconcile(&self.token_flags).await?;
        self.keys.init_if_single_server().await?;
        dual_stack::publish(&self.store, self.registration.settings.network.second).await?;
        self.vip.publish(joining).await?;
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        loop {
            match self.api.bootstrap().await {
                Ok(()) => return Ok(()),
                Err(error) if self.store.members().len() > 1 => {
                    let error = format!("{:#}", anyhow::Error::new(error));
                    tracing::warn!(%error, "cannot start the API server yet; will retry");
                }
                Err(error) => return Err(error).context("cannot start the API server"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}
