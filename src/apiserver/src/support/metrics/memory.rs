//! Gauges that show which parts of the store and the watch cache hold memory. They are set on each scrape.

use prometheus_client::{metrics::gauge::Gauge, registry::Registry};

#[derive(Default)]
pub(crate) struct MemoryGauges {
    pub(crate) store_history: Gauge,
    pub(crate) events: Gauge,
    pub(crate) cache_entries: Gauge,
    pub(crate) cache_history: Gauge,
    pub(crate) cache_encodings: Gauge,
}

impl MemoryGauges {
    pub(super) fn register(registry: &mut Registry) -> MemoryGauges {
        let gauges = MemoryGauges::default();
        for (name, help, gauge) in [
            ("rk_storage_history_bytes", "Memory of old revisions in the datastore", &gauges.store_history),
            ("rk_storage_event_bytes", "Total size of all stored Events", &gauges.events),
            ("rk_watch_cache_entry_bytes", "Memory of the watch cache's entries, without JSON", &gauges.cache_entries),
            ("rk_watch_cache_history_bytes", "Memory of replaced objects in the watch history", &gauges.cache_history),
            ("rk_watch_cache_encoding_bytes", "Memory of objects encoded for clients", &gauges.cache_encodings),
        ] {
            registry.register(name, help, gauge.clone());
        }
        gauges
    }
}
