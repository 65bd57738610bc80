//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

#[deprecated(note = "use `client::ObjectCacheBackend`")]
pub use crate::ObjectCacheBackend as Keeper;
#[deprecated(note = "use `client::OfflineCache`")]
pub use crate::OfflineCache as Kept;
#[deprecated(note = "use `client::error_chain`")]
pub use crate::error_chain as told;
#[deprecated(note = "use `client::format_error`")]
pub use crate::format_error as chain;
#[deprecated(note = "use `client::histogram`")]
pub use crate::histogram as times;
#[deprecated(note = "use `client::request_metrics`")]
pub use crate::request_metrics as requests;
#[deprecated(note = "use `client::restart_on_panic`")]
pub use crate::restart_on_panic as persist;

/// Former items of [`crate::error_chain`].
pub(crate) mod in_error_chain {
    #[deprecated(note = "use `client::error_chain::format_error`")]
    pub use crate::error_chain::format_error as chain;
}

/// Former items of [`crate::histogram`].
pub(crate) mod in_histogram {
    #[deprecated(note = "use `client::histogram::HistogramFamily`")]
    pub use crate::histogram::HistogramFamily as Tally;
    #[deprecated(note = "use `client::histogram::LatencyHistogram`")]
    pub use crate::histogram::LatencyHistogram as Times;
}

/// Former items of [`crate::informer`].
pub(crate) mod in_informer {
    #[deprecated(note = "use `client::informer::ObjectCacheBackend`")]
    pub use crate::informer::ObjectCacheBackend as Keeper;
    #[deprecated(note = "use `client::informer::OfflineCache`")]
    pub use crate::informer::OfflineCache as Kept;
}

/// Former items of [`crate::restart_on_panic`].
pub(crate) mod in_restart_on_panic {
    #[deprecated(note = "use `client::restart_on_panic::run_with_restart`")]
    pub use crate::restart_on_panic::run_with_restart as persist;
}

/// Former names of methods and associated constants.
mod methods {
    use crate::Informer;
    use crate::Informers;
    use crate::Kubeconfig;
    use crate::Observed;
    use crate::OfflineCache;
    use crate::ServerList;
    use crate::informer::Endpoint;
    use tokio::sync::watch;
    use tokio_util::sync::CancellationToken;
    use tokio_util::task::TaskTracker;

    impl<K: Observed> Informer<K> {
        #[deprecated(note = "use `is_synced_from_server`")]
        pub fn is_told(&self) -> bool {
            self.is_synced_from_server()
        }

        #[deprecated(note = "use `start_with_cache`")]
        pub fn start_kept(
            client: &kube::Client,
            endpoint: Endpoint,
            tasks: &TaskTracker,
            stop: CancellationToken,
            kept: Option<OfflineCache>,
        ) -> Self {
            Self::start_with_cache(client, endpoint, tasks, stop, kept)
        }

        #[deprecated(note = "use `synced_from_server`")]
        pub async fn told(&self) {
            self.synced_from_server().await
        }
    }

    impl Informers {
        #[deprecated(note = "use `with_offline_cache`")]
        pub fn keeping(client: kube::Client, kept: Option<OfflineCache>) -> Self {
            Self::with_offline_cache(client, kept)
        }

        #[deprecated(note = "use `offline_cache`")]
        pub fn kept(&self) -> Option<&OfflineCache> {
            self.offline_cache()
        }
    }

    impl Kubeconfig {
        #[deprecated(note = "use `has_multiple_users`")]
        pub fn is_of_several(text: &str) -> bool {
            Self::has_multiple_users(text)
        }
    }

    impl ServerList {
        #[deprecated(note = "use `mark_failed`")]
        pub fn failed(&self, server: &str) {
            self.mark_failed(server)
        }

        #[deprecated(note = "use `rebalance`")]
        pub fn settle(&self) -> bool {
            self.rebalance()
        }

        #[deprecated(note = "use `watch_active`")]
        pub fn standing(&self) -> watch::Receiver<Vec<String>> {
            self.watch_active()
        }

        #[deprecated(note = "use `mark_healthy`")]
        pub fn works(&self, server: &str) {
            self.mark_healthy(server)
        }
    }
}
