//! What runs as long as the server does: controllers, scheduler, manifests, and its own continuous work.

use super::Server;
use crate::addons::{helm_charts, ingress_class, local_storage};
use crate::config::ServerConfig;
use crate::manifests;
use crate::supervisor::elected::{self, Candidate};
use crate::supervisor::heap;
use client::persist::persist;
use pki::{Ca, Identity};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

impl Server {
    /// Controllers and scheduler, on one server at a time, and manifests: they wait for what they need by themselves.
    pub(super) fn start_loops(&self, config: &ServerConfig, stop: &CancellationToken) -> Vec<JoinHandle<()>> {
        let controllers = self.client(&Identity::new("system:kube-controller-manager", &[]));
        let mut settings = controllers::Config::new(self.ca.cert_pem().to_owned(), config.network.cluster_cidr);
        settings.second_cidr = config.network.second.map(|second| second.cluster_cidr);
        settings.node_grace = config.waits.node_monitor_grace_period;
        settings.signer = Some(self.ca.clone());
        settings.api_addresses = self.serving.names().iter().filter_map(|name| name.parse().ok()).collect();
        settings.local_storage.clone_from(&config.local_storage);
        settings.load_balancers.clone_from(&config.load_balancers);
        settings.helm_charts = config.helm_image.clone().map(|image| controllers::HelmCharts {
            client: self.client(&Identity::new("system:rk:helm", &[])),
            image,
            environment: helm_charts::proxies(helm_charts::environment(), &config.network),
            without_services: config.network.no_kube_proxy.then(|| helm_charts::own_way(config.listen)),
        });
        self.api.extend_metrics(|registry| settings.metrics.register(registry));
        let scheduler = self.client(&Identity::new("system:kube-scheduler", &[]));
        let scheduling = scheduler::Config::default();
        self.api.extend_metrics(|registry| scheduling.metrics.register(registry));
        let (informers, watched) = (self.informers.clone(), self.informers.clone());
        let admin = self.administrator();
        let folder = config.data_dir.join("server/manifests");
        let dns = embedded::KUBE_DNS.replace("${CLUSTER_DNS}", &config.network.dns.to_string());
        let classes = [embedded::RUNTIME_CLASSES, embedded::DEVICE_CLASSES].join("---\n");
        let own = admin.clone();
        let (ingresses, policies, reporter) = (self.ingresses.clone(), self.policies.clone(), admin.clone());
        let (authority, ca, api) = (self.authority.clone(), self.ca.clone(), self.api.clone());
        let trust = move |ca: &Ca| {
            if let Err(error) = api.trust(ca.cert_pem()) {
                tracing::error!(%error, "the API server does not believe the cluster's authority");
            }
        };
        let candidate = Candidate::new(&self.store, &config.name, stop);
        vec![
            candidate.run(elected::CONTROLLERS, controllers.clone(), move |leading| {
                let (client, informers, settings, ca) =
                    (controllers.clone(), watched.clone(), settings.clone(), ca.clone());
                let reports = ingresses.clone().report(reporter.clone(), leading.clone());
                let findings = policies.clone().report(reporter.clone(), leading.clone());
                // What they publish of the authority, they are told at their start.
                let controllers = authority.clone().anew(leading, move |turn| {
                    let settings = controllers::Config { root_ca_pem: ca.cert_pem().to_owned(), ..settings.clone() };
                    controllers::run(client.clone(), informers.borrowed(), settings, turn)
                });
                async move {
                    tokio::join!(controllers, reports, findings);
                }
            }),
            candidate.run(elected::SCHEDULER, scheduler.clone(), move |leading| {
                let (scheduler, informers, scheduling) = (scheduler.clone(), informers.borrowed(), scheduling.clone());
                persist("scheduler", move || {
                    scheduler::run(scheduler.clone(), informers.clone(), scheduling.clone(), leading.clone())
                })
            }),
            // It reads whatever lies in the folder.
            self.node_threads.handle().spawn(manifests::follow(
                self.informers.clone(),
                admin,
                folder,
                config.name.clone(),
                config.disable.clone(),
                stop.clone(),
            )),
            tokio::spawn(self.snapshots.clone().keep_taking(self.administrator(), stop.clone())),
            tokio::spawn(self.authority.clone().follow(trust, stop.clone())),
            tokio::spawn(self.tokens.clone().follow(self.given_tokens.clone(), stop.clone())),
            tokio::spawn(self.keys.clone().follow(stop.clone())),
            tokio::spawn(heap::keep_small(stop.clone())),
            tokio::spawn(manifests::insist(own.clone(), dns, "the DNS service", stop.clone())),
            tokio::spawn(local_storage::settle(own.clone(), config.local_storage.is_some(), stop.clone())),
            tokio::spawn(ingress_class::settle(own.clone(), config.ingress, self.ingresses.clone(), stop.clone())),
            tokio::spawn(manifests::provide(
                own.clone(),
                embedded::NETWORK_DEFINITIONS,
                "further networks",
                stop.clone(),
            )),
            tokio::spawn(manifests::provide(
                own.clone(),
                self.policies.definitions(),
                "the kinds of administrators' network policies",
                stop.clone(),
            )),
            tokio::spawn(helm_charts::define(own.clone(), config.helm_image.is_some(), stop.clone())),
            tokio::spawn(manifests::insist(own, classes, "the classes for GPUs", stop.clone())),
        ]
    }
}
