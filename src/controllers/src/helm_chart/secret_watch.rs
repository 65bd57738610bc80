//! Watches the Secrets that HelmCharts take values from.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::{Informer, ObjectKey, Scope};
use k8s_openapi::api::core::v1::Secret;
use objects::helm::{HelmChart, HelmChartConfig};
use parking_lot::{Mutex, MutexGuard};

use super::{HelmChartController, SecretWatch, SecretsByChart};
use crate::error::ReconcileError;

impl HelmChartController {
    /// Secrets that the chart takes values from, watched from now on: their changes upgrade the release.
    pub(super) fn secrets(
        &self,
        key: &ObjectKey,
        chart: &HelmChart,
        config: Option<&HelmChartConfig>,
    ) -> Result<Vec<Arc<Secret>>, ReconcileError> {
        let more = config.into_iter().flat_map(|config| &config.spec.values_secrets);
        let named = chart.spec.values_secrets.iter().chain(more).filter(|secret| !secret.ignore_updates);
        let names = named.map(|secret| secret.name.clone()).filter(|name| !name.is_empty());
        // Uninstalling needs no values.
        let is_staying = chart.metadata.deletion_timestamp.is_none();
        let names: BTreeSet<String> = names.filter(|_| is_staying).collect();
        let Some(secrets) = self.watch_secrets(key, names.clone()) else { return Ok(Vec::new()) };
        if !secrets.is_synced() {
            // Treating them as missing would trigger an upgrade.
            return Err(ReconcileError::Blocked("the Secrets with the chart's values are not listed yet".to_owned()));
        }
        Ok(names.iter().filter_map(|name| secrets.get(&key.namespace, name)).collect())
    }

    /// Sets the Secrets that the chart depends on. All charts in a namespace share one watch.
    pub(super) fn watch_secrets(&self, key: &ObjectKey, names: BTreeSet<String>) -> Option<Informer<Secret>> {
        let mut watched = self.watched.lock();
        if names.is_empty() {
            let own = watched.get(&key.namespace)?;
            if own.forget(&key.name) {
                watched.remove(&key.namespace);
            }
            return None;
        }
        let own = watched.entry(key.namespace.clone()).or_insert_with(|| {
            let informers = self.context.informers.borrowed();
            let secrets: Informer<Secret> = informers.scoped(Scope::secrets(&key.namespace));
            let (named, home) = (Arc::new(Mutex::new(SecretsByChart::new())), key.namespace.clone());
            let charts = Arc::clone(&named);
            self.context.feed(&secrets, &self.wake, move |change| {
                let secret = change.object().metadata.name.as_deref().unwrap_or_default();
                let charts = charts.lock();
                let taking = charts.iter().filter(|(_, names)| names.contains(secret));
                taking.map(|(chart, _)| ObjectKey::new(home.clone(), chart.clone())).collect()
            });
            SecretWatch { secrets, named, _informers: informers }
        });
        own.named().insert(key.name.clone(), names);
        Some(own.secrets.clone())
    }
}

impl SecretWatch {
    fn named(&self) -> MutexGuard<'_, SecretsByChart> {
        self.named.lock()
    }

    /// Whether no other chart is left.
    fn forget(&self, chart: &str) -> bool {
        let mut named = self.named();
        named.remove(chart);
        named.is_empty()
    }
}
