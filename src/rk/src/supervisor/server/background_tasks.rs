//! Starts a server's long-running tasks: controllers, scheduler, manifests and maintenance.

use super::Server;
use crate::addons::{self, cluster_dns, helm_charts, ingress_class, local_storage};
use crate::config::ServerConfig;
use crate::manifests;
use crate::supervisor::address_change::restart_on_change;
use crate::supervisor::heap_trim;
use crate::supervisor::leader_election::{self, Candidate};
use client::Informers;
use client::restart_on_panic::run_with_restart;
use kube::Client;
use membership::members::data_formats;
use pki::{Ca, Identity};
use std::net::IpAddr;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

impl Server {
    /// The controllers and the scheduler run only on the leader. Each task waits for its own dependencies.
    pub(super) fn start_background_tasks(
        &self,
        config: &ServerConfig,
        stop: &CancellationToken,
    ) -> Vec<JoinHandle<()>> {
        let controllers = self.client(&Identity::new("system:kube-controller-manager", &[]));
        let settings = self.controller_settings(config);
        let has_storage_path = config.has_storage_path;
        self.api.extend_metrics(|registry| settings.metrics.register(registry));
        self.api.extend_metrics(|registry| controllers::Metrics::register_informers(registry, &self.informers));
        let scheduler = self.client(&Identity::new("system:kube-scheduler", &[]));
        let scheduling = scheduler::Config::default();
        let strategy = config.component_files.scoring_strategy.clone();
        self.api.extend_metrics(|registry| scheduling.metrics.register(registry));
        self.api.extend_metrics(|registry| registry.register_collector(Box::new(super::heap_metrics::HeapMetrics)));
        let (informers, watched) = (self.informers.clone(), self.informers.clone());
        let admin = self.manifests_client();
        let directory = config.data_dir.join("server/manifests");
        let has_dns = addons::is_enabled(&config.disable, cluster_dns::PART);
        let enforcer = cluster_dns::policy_enforcer(config.network.pods, config.network_policies);
        let classes = addons::gpu_classes(&config.disable);
        let own = admin.clone();
        let (ingresses, policies, reporter) = (self.ingresses.clone(), self.policies.clone(), admin.clone());
        let (authority, ca, api) = (self.authority.clone(), self.ca.clone(), self.api.clone());
        let trust = move |ca: &Ca| {
            if let Err(error) = api.trust(ca.cert_pem()) {
                tracing::error!(%error, "cannot load the cluster CA into the API server");
            }
        };
        let vip = self.vip.changes();
        let upgrades = self.upgrades.clone();
        let name = config.name.clone();
        let candidate = Candidate::new(&self.store, &config.name, stop);
        let timing = settings.fast_failover.map_or(config.timings.election, |_| controllers::FastFailover::ELECTION);
        vec![
            candidate.run(leader_election::CONTROLLERS, timing, controllers.clone(), move |leading| {
                let (client, informers, settings, ca) =
                    (controllers.clone(), watched.clone(), settings.clone(), ca.clone());
                let reports = ingresses.clone().report(reporter.clone(), leading.clone());
                let findings = policies.clone().report(reporter.clone(), leading.clone());
                let rollouts = Box::pin(upgrades.clone().coordinate(name.clone(), leading.clone()));
                let vip = vip.clone();
                // The controllers get the CA bundle and the virtual IP at startup, so restart them when one changes.
                let controllers = authority.clone().restart_on_ca_change(leading, move |turn| {
                    let settings = controllers::Config { root_ca_pem: ca.cert_pem().to_owned(), ..settings.clone() };
                    run_controllers(client.clone(), informers.clone(), settings, has_storage_path, vip.clone(), turn)
                });
                async move {
                    tokio::join!(controllers, reports, findings, rollouts);
                }
            }),
            candidate.run(leader_election::SCHEDULER, config.timings.election, scheduler.clone(), move |leading| {
                let (scheduler, informers, scheduling) = (scheduler.clone(), informers.borrowed(), scheduling.clone());
                let strategy = strategy.clone();
                run_with_restart("scheduler", move || {
                    scheduler::run_with_strategy(
                        scheduler.clone(),
                        informers.clone(),
                        scheduling.clone(),
                        strategy.clone(),
                        leading.clone(),
                    )
                })
            }),
            // Runs on the node's runtime, because it parses arbitrary user files.
            self.node_threads.handle().spawn(manifests::watch_directory(
                self.informers.clone(),
                admin,
                directory,
                config.name.clone(),
                config.disable.clone(),
                stop.clone(),
            )),
            tokio::spawn(self.snapshots.clone().run_schedule(self.manifests_client(), stop.clone())),
            tokio::spawn(config.backups.clone().run(
                own.clone(),
                config.name.clone(),
                config.data_dir.clone(),
                stop.clone(),
            )),
            tokio::spawn(self.authority.clone().watch(trust, stop.clone())),
            tokio::spawn(self.tokens.clone().watch(self.token_flags.clone(), stop.clone())),
            tokio::spawn(self.keys.clone().watch(stop.clone())),
            tokio::spawn(self.registration.clone().keep_state_saved(stop.clone())),
            tokio::spawn(data_formats::watch_witness(self.store.clone(), config.data_dir.clone(), stop.clone())),
            tokio::spawn(heap_trim::trim_after_startup(stop.clone())),
            tokio::spawn(cluster_dns::ensure(own.clone(), has_dns, config.network.clone(), enforcer, stop.clone())),
            tokio::spawn(local_storage::ensure(own.clone(), config.local_storage.is_some(), stop.clone())),
            tokio::spawn(ingress_class::ensure(own.clone(), config.ingress, self.ingresses.clone(), stop.clone())),
            tokio::spawn(manifests::create_missing_with_retry(
                own.clone(),
                embedded::NETWORK_DEFINITIONS,
                "the NetworkAttachmentDefinition CRD",
                stop.clone(),
            )),
            tokio::spawn(manifests::create_missing_with_retry(
                own.clone(),
                self.policies.definitions(),
                "the admin network policy CRDs",
                stop.clone(),
            )),
            self.start_upgrade_routes(stop),
            tokio::spawn(helm_charts::define(own.clone(), config.helm_image.is_some(), stop.clone())),
            tokio::spawn(manifests::apply_with_retry(own, classes, "the GPU DeviceClasses", stop.clone())),
        ]
    }

    fn controller_settings(&self, config: &ServerConfig) -> controllers::Config {
        let mut settings = controllers::Config::new(self.ca.cert_pem().to_owned(), config.network.cluster_cidr);
        settings.second_cidr = config.network.second.map(|second| second.cluster_cidr);
        settings.node_grace = config.waits.node_monitor_grace_period;
        settings.fast_failover = config.waits.fast_failover();
        settings.signer = Some(self.ca.clone());
        settings.api_addresses = self.serving.names().iter().filter_map(|name| name.parse().ok()).collect();
        settings.local_storage.clone_from(&config.local_storage);
        settings.load_balancers.clone_from(&config.load_balancers);
        settings.helm_charts = config.helm_image.clone().map(|image| controllers::HelmCharts {
            client: self.client(&Identity::new("system:rk:helm", &[])),
            image,
            environment: helm_charts::proxies(helm_charts::environment(), &config.network),
            without_services: config.network.no_kube_proxy.then(|| helm_charts::local_api_address(config.listen)),
        });
        settings
    }
}

/// Runs the controllers with the current virtual IP, so that they approve no node's certificate for that address.
async fn run_controllers(
    client: Client,
    informers: Informers,
    settings: controllers::Config,
    has_storage_path: bool,
    vip: watch::Receiver<Option<IpAddr>>,
    stop: CancellationToken,
) {
    restart_on_change(vip.clone(), stop, move |turn| {
        let mut settings = settings.clone();
        settings.api_addresses.extend(*vip.borrow());
        let storage = settings.local_storage.clone().filter(|_| has_storage_path);
        Box::pin(controllers::run_with_replica_storage(client.clone(), informers.borrowed(), settings, storage, turn))
    })
    .await;
}
