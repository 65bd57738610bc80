//! Records which namespace first used each host name, and removes the hosts that a namespace no longer uses. Runs only
//! on the leader. Hosts are served before they are recorded.

use super::record_store::{self, RecordStore};
use super::{RoutingState, StateReceiver};
use crate::hosts::records::HostRecords;
use jiff::Timestamp;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for a list of every kind. A cluster with its own CRDs may lack some kinds.
const COMPLETE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(store: RecordStore, mut state: StateReceiver) {
    store.maps.synced().await;
    // The hosts of a kind that is not listed yet would appear to be unused.
    let is_complete = |state: &Option<Arc<RoutingState>>| state.as_ref().is_some_and(|state| state.is_complete);
    drop(tokio::time::timeout(COMPLETE_TIMEOUT, state.wait_for(is_complete)).await);
    let mut backoff = record_store::backoff();
    loop {
        let current = state.borrow_and_update().clone();
        if let Some(current) = current
            && let Err(error) = record(&store, &current).await
        {
            if !record_store::is_outdated(&error) {
                tracing::warn!(error = %client::format_error(&error), "cannot record host name ownership; retrying");
            }
            tokio::time::sleep(backoff.next_delay()).await;
            continue;
        }
        backoff.reset();
        if state.changed().await.is_err() {
            return;
        }
    }
}

async fn record(store: &RecordStore, state: &RoutingState) -> kube::Result<()> {
    let known = store.maps.list();
    let records = HostRecords::read(&known);
    store.write(&known, records.changes(&records.updated(&state.host_uses, Timestamp::now()))).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::records::HostUse;
    use client::Informers;
    use client::testing::FakeApi;
    use k8s_openapi::api::core::v1::ConfigMap;
    use tokio::sync::watch;

    #[tokio::test(start_paused = true)]
    async fn keeps_records_until_all_kinds_are_listed() {
        let fake = FakeApi::new();
        let informers = Informers::new(fake.client());
        let store = RecordStore::new(fake.client(), &informers);
        let host = HostUse { namespace: "shop".to_owned(), name: "shop.example".to_owned(), position: None };
        record(&store, &RoutingState { host_uses: vec![host], ..RoutingState::default() }).await.unwrap();
        let is_recorded = |fake: &FakeApi| fake.get::<ConfigMap>("kube-system", "rk-hosts.shop").is_some();
        let (sender, receiver) = watch::channel(Some(Arc::default()));
        tokio::spawn(run(store, receiver));
        tokio::time::sleep(COMPLETE_TIMEOUT / 2).await;
        assert!(is_recorded(&fake));
        sender.send_replace(Some(Arc::new(RoutingState { is_complete: true, ..RoutingState::default() })));
        assert!(fake.wait_for(|fake| (!is_recorded(fake)).then_some(())).await.is_some());
    }
}
