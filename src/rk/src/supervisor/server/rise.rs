//! From an open store to an API that answers: with the other servers, once most of them are there.

use super::{PATIENCE, Server};
use anyhow::Context;
use client::backoff::Backoff;
use membership::members::{presence, second};
use std::time::Duration;
use storage::StoreError;

impl Server {
    /// Waits for the store, says what it waits for, and starts the API.
    pub(super) async fn come_up(&self, joining: bool) -> anyhow::Result<()> {
        let mut rising = std::pin::pin!(self.rise(joining));
        let mut told = String::new();
        loop {
            if let Ok(risen) = tokio::time::timeout(PATIENCE, &mut rising).await {
                return risen;
            }
            let Some(what) = presence::obstacle(&self.store.status()) else { continue };
            if what != told {
                tracing::warn!("waiting for {what}");
                self.api.waits_for(&what);
                told = what;
            }
        }
    }

    async fn rise(&self, joining: bool) -> anyhow::Result<()> {
        self.presence.check()?;
        if joining {
            self.presence.settle().await?;
        } else {
            tokio::spawn(self.presence.clone().keep_place());
        }
        loop {
            match self.store.read_barrier().await {
                Ok(_) => break,
                Err(StoreError::NoLeader | StoreError::Unknown) => {}
                // Whoever waits for the exclusion ends this.
                Err(StoreError::Excluded(_)) => std::future::pending().await,
                Err(error) => return Err(error).context("read the store"),
            }
        }
        self.authority.catch_up();
        self.tokens.settle(&self.given_tokens).await?;
        self.keys.settle().await?;
        second::settle(&self.store, self.presence.settings.network.second).await?;
        let mut backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
        loop {
            match self.api.bootstrap().await {
                Ok(()) => return Ok(()),
                Err(error) if self.store.members().len() > 1 => {
                    let error = format!("{:#}", anyhow::Error::new(error));
                    tracing::warn!(%error, "the API server has not started yet; trying again");
                }
                Err(error) => return Err(error).context("start the API server"),
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }
}
