//! Opens the datastore and starts serving the server-to-server endpoints.

use super::{SLOW_START_THRESHOLD, Server};
use crate::addons;
use crate::config::ServerConfig;
use crate::config::{api_vip, auth_config};
use crate::process::threads::SecondaryRuntime;
use crate::supervisor::admin_policy_server::AdminPolicyServer;
use crate::supervisor::api_config::api_config;
use crate::supervisor::api_vip::ApiVip;
use crate::supervisor::data_dir_check::{known_server_urls, validate, with_recovery_advice};
use crate::supervisor::dialer::KubeletDialer;
use crate::supervisor::pod_index_server::PodIndexServer;
use crate::supervisor::routes::{PREFIX, Routes};
use crate::supervisor::serving_certificate::ServingCertificate;
use crate::supervisor::upgrade_routes::{UpgradeRoutes, other_servers};
use crate::web::dashboard::{self, Pages};
use crate::web::static_files::{self, StaticFiles};
use anyhow::Context;
use apiserver::{ApiServer, Encryption, KEYS_RECORD, User};
use backup::snapshot::Snapshotter;
use client::Informers;
use host::startup_requirements;
use ingress::controller::IngressServer;
use ingress::gateways::ReservedPorts;
use jiff::Timestamp;
use membership::join::server::JoinService;
use membership::members::cluster_ca::ClusterCa;
use membership::members::credentials::PeerCredentials;
use membership::members::custom_ca;
use membership::members::encryption::{self, ClusterKeys};
use membership::members::join_api::MembershipApi;
use membership::members::local_state;
use membership::members::sealed_record::SealedRecord;
use membership::members::self_registration::SelfRegistration;
use membership::members::tokens;
use membership::members::tokens::replicated::ClusterTokens;
use membership::raft_transport::Peers;
use pki::Ca;
use std::net::SocketAddr;
use std::sync::Arc;
use storage::{ClusterId, Member, Store, StoreThread};
use upgrade::cluster::ReleaseCache;

/// Awaits `work`, and logs once if it is slow.
async fn await_with_warning<F: Future + Unpin>(what: &str, mut work: F) -> F::Output {
    if let Ok(done) = tokio::time::timeout(SLOW_START_THRESHOLD, &mut work).await {
        return done;
    }
    tracing::warn!("waiting for {what}");
    work.await
}

impl Server {
    /// Opens the datastore and serves the server-to-server endpoints. The Kubernetes API starts later.
    pub(super) async fn open(
        config: &ServerConfig,
        listener: std::net::TcpListener,
        join: Option<ClusterId>,
    ) -> anyhow::Result<Self> {
        let directory = config.data_dir.join("server");
        // It holds the keys and the datastore, with all Secrets.
        startup_requirements::create_private_dir(&directory)?;
        let tls = directory.join("tls");
        let now = Timestamp::now();
        let port = listener.local_addr().context("cannot read the listener's address")?.port();
        let me =
            Member { name: config.name.clone(), addresses: vec![SocketAddr::new(config.advertise, port).to_string()] };
        let peers = Arc::new(Peers::default());
        let thread = StoreThread::start().context("cannot start the datastore's thread")?;
        let opening = Store::open(storage::Config {
            member: me.clone(),
            join,
            transport: Some(peers.clone()),
            ..storage::Config::new(local_state::store_dir(&config.data_dir), 0)
        });
        let place = local_state::store_dir(&config.data_dir);
        let what = format!("the datastore in {} to load; its disk may be busy", place.display());
        let opened = await_with_warning(&what, thread.handle().spawn(opening)).await?;
        let store = opened.map_err(|error| with_recovery_advice(config, error)).context("cannot open the datastore")?;
        validate(config, &store, join.is_some())?;
        api_vip::check_changed_flag(config, &store)?;
        custom_ca::import(&tls)?;
        let ca = Ca::load_or_create(&tls, "ca", &format!("rk-{:016x}", store.cluster_id()), now)?;
        let ca = ca.with_last_known_time(Timestamp::from_second(admin::check::last_write_time(&config.data_dir))?);
        let credentials = PeerCredentials::issue(&ca, &config.name)?;
        peers.start(credentials.clone())?;
        let key_path = tls.join("service-account.key");
        let signing_key = pki::authority::load_or_create_signing_key(&key_path)?;
        peers.set_witness_log_key(&signing_key).with_context(|| format!("cannot read {}", key_path.display()))?;
        // Adopt any CA rotation that happened while this server was down.
        let authority = ClusterCa::new(store.clone(), ca.clone(), tls.clone());
        authority.catch_up();
        let token_flags = tokens::TokenFlags::from_config(&config.join_options(), ca.cert_der())?;
        let tokens = ClusterTokens::new(store.clone(), &ca, authority.clone(), &config.data_dir);
        let keys = cluster_keys(config, &authority, &ca, &store, &credentials);
        let encryption = Encryption::new(Arc::new(keys.clone()), config.encryption.clone());
        let dialer = KubeletDialer::default();
        let serving = ServingCertificate::issue(config, &ca)?;
        let crowd = SecondaryRuntime::start("rk-users").context("cannot start the threads for users' requests")?;
        let mut api = api_config(config, port, &store, &ca, &signing_key, serving.clone(), &dialer)?;
        api.limits.crowd = Some(crowd.handle());
        let api = ApiServer::encrypting(api, encryption).context("cannot start the API server")?;
        configure_api(&api, config)?;
        let observer = User::new("system:rk:informers", &["system:masters".to_owned()]);
        let node_threads = SecondaryRuntime::start("rk-node").context("cannot start the node's threads")?;
        let informers = Informers::on(node_threads.handle(), client::in_process(api.service_for(observer)));
        let settings = config.cluster_settings();
        let schedule = config.snapshots.clone();
        let snapshots = Snapshotter::new(store.clone(), schedule, &config.data_dir, &config.name, settings.clone());
        let registration = SelfRegistration {
            store: store.clone(),
            credentials,
            peers,
            me,
            hints: known_server_urls(config)?,
            data_dir: config.data_dir.clone(),
            settings,
        };
        let server = Self {
            upgrades: upgrade_routes(config, &informers, &registration),
            vip: ApiVip::new(config, port, &store, &api, &serving),
            store,
            thread,
            api,
            ca,
            authority,
            serving,
            dialer,
            registration,
            ingresses: IngressServer::new(
                informers.clone(),
                node_threads.handle(),
                config.ingress,
                ReservedPorts { api: port, node_ports: config.node_ports.clone() },
                config.load_balancers.clone().unwrap_or_default(),
            ),
            policies: AdminPolicyServer::new(
                informers.clone(),
                node_threads.handle(),
                config.network_policies && config.network.pods.is_built_in(),
            ),
            informers,
            snapshots,
            tokens,
            keys,
            token_flags,
            port,
            _user_threads: crowd,
            node_threads,
        };
        server.add_routes(config, &signing_key);
        let listener = tokio::net::TcpListener::from_std(listener).context("cannot register the API listener")?;
        let serving = server.api.clone();
        tokio::spawn(async move { serving.serve(listener).await });
        Ok(server)
    }

    fn add_routes(&self, config: &ServerConfig, service_account_key: &str) {
        let client = self.join_client();
        let joins = JoinService {
            ca: self.ca.clone(),
            authority: self.authority.clone(),
            tokens: self.tokens.clone(),
            network: config.network.clone(),
            store: self.store.clone(),
            certificate_life: config.agent_certificate_life,
            client: client.clone(),
            exclusions: self.api.exclusions().clone(),
            names: self.serving.names().into(),
        };
        let gate = MembershipApi {
            store: self.store.clone(),
            ca: self.ca.clone(),
            authority: self.authority.clone(),
            own_leaves: self.own_certificates(config),
            service_account_key: service_account_key.into(),
            tokens: self.tokens.clone(),
            keys: self.keys.clone(),
            settings: self.registration.settings.clone(),
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            credentials: self.registration.credentials.clone(),
            peers: self.registration.peers.clone(),
            client,
            api: self.api.clone(),
            joins: joins.clone(),
        };
        let (dialer, snapshots) = (self.dialer.clone(), self.snapshots.clone());
        let directory = PodIndexServer::new(self.informers.clone(), config.network_policies);
        // The first matching prefix wins.
        let upgrades = UpgradeRoutes { routes: self.upgrades.clone(), store: self.store.clone() };
        self.api.add_route(upgrade::cluster::PREFIX, Arc::new(upgrades));
        self.api.add_route(
            PREFIX,
            Arc::new(Routes::new(
                joins,
                dialer,
                gate,
                snapshots,
                directory,
                self.ingresses.clone(),
                self.policies.clone(),
            )),
        );
        let files = StaticFiles(config.data_dir.join("server/static"));
        self.api.add_route(static_files::PREFIX, Arc::new(files));
        if config.dashboard {
            self.api.add_route(dashboard::PREFIX, Arc::new(Pages::new()));
            self.api.front_page(dashboard::PREFIX);
        }
    }
}

fn upgrade_routes(
    config: &ServerConfig,
    informers: &Informers,
    own: &SelfRegistration,
) -> Arc<upgrade::cluster::Routes> {
    let peers = other_servers(&own.store, &own.credentials, &own.peers, &own.me);
    upgrade::cluster::Routes::new(informers.clone(), ReleaseCache::new(&config.data_dir, &config.release_key), peers)
}

/// The keys for encrypting Secrets at rest.
fn cluster_keys(
    config: &ServerConfig,
    authority: &ClusterCa,
    ca: &Ca,
    store: &Store,
    credentials: &Arc<PeerCredentials>,
) -> ClusterKeys {
    let (store, ca, authority) = (store.clone(), ca.clone(), authority.clone());
    let record = SealedRecord { store, ca, authority, key: KEYS_RECORD, purpose: encryption::PURPOSE };
    ClusterKeys::new(record, credentials.clone(), config.data_dir.clone(), config.encryption.clone())
}

fn configure_api(api: &ApiServer, config: &ServerConfig) -> anyhow::Result<()> {
    api.set_annotation_warnings(ingress::warnings::annotation_warnings);
    api.configure_pod_security(config.component_files.pod_security.clone());
    auth_config::start(&config.sign_in, api)?;
    if !addons::is_enabled(&config.disable, addons::METRICS_SERVER) {
        api.omit_metrics_api_services();
    }

    Ok(())
}
