//! Opens the store, and serves what the other servers need of this one.

use super::{PATIENCE, Server};
use crate::config::ServerConfig;
use crate::config::sign_in;
use crate::process::threads::Beside;
use crate::supervisor::api_config::api_config;
use crate::supervisor::dialer::Dialer;
use crate::supervisor::directory::Directory;
use crate::supervisor::network_policies::NetworkPolicies;
use crate::supervisor::place::{check_place, hints, with_way_out};
use crate::supervisor::routes::{PREFIX, Routes};
use crate::supervisor::serving::Serving;
use crate::web::dashboard::{self, Pages};
use crate::web::static_files::{self, StaticFiles};
use anyhow::Context;
use apiserver::{ApiServer, Encryption, KEYS_RECORD, User};
use backup::snapshot::Snapshots;
use client::Informers;
use host::preflight;
use ingress::controller::Ingresses;
use ingress::gateways::OwnPorts;
use jiff::Timestamp;
use membership::join::server::Joins;
use membership::members::authority::Authority;
use membership::members::credentials::Credentials;
use membership::members::encryption::{self, ClusterKeys};
use membership::members::gate::Gate;
use membership::members::given;
use membership::members::kept;
use membership::members::presence::Presence;
use membership::members::record::Record;
use membership::members::tokens;
use membership::members::tokens::shared::ClusterTokens;
use membership::peers::Peers;
use pki::Ca;
use std::net::SocketAddr;
use std::sync::Arc;
use storage::{ClusterId, Member, Store, StoreThread};

/// Waits for `work`, and says once what for if it takes long.
async fn said<F: Future + Unpin>(what: &str, mut work: F) -> F::Output {
    if let Ok(done) = tokio::time::timeout(PATIENCE, &mut work).await {
        return done;
    }
    tracing::warn!("waiting for {what}");
    work.await
}

impl Server {
    /// Opens the store and serves what the other servers need of this one; the API itself comes later.
    pub(super) async fn open(
        config: &ServerConfig,
        listener: std::net::TcpListener,
        join: Option<ClusterId>,
    ) -> anyhow::Result<Self> {
        let folder = config.data_dir.join("server");
        // Keys, and the store with every secret in it.
        preflight::private_folder(&folder)?;
        let tls = folder.join("tls");
        let now = Timestamp::now();
        let port = listener.local_addr().context("read the listener's address")?.port();
        let me =
            Member { name: config.name.clone(), addresses: vec![SocketAddr::new(config.advertise, port).to_string()] };
        let peers = Arc::new(Peers::default());
        let thread = StoreThread::start().context("start the store's thread")?;
        let opening = Store::open(storage::Config {
            member: me.clone(),
            join,
            transport: Some(peers.clone()),
            ..storage::Config::new(kept::store_folder(&config.data_dir), 0)
        });
        let place = kept::store_folder(&config.data_dir);
        let what = format!("the store in {}: it is read from its disk, which may be busy", place.display());
        let opened = said(&what, thread.handle().spawn(opening)).await?;
        let store = opened.map_err(|error| with_way_out(config, error)).context("open the store")?;
        check_place(config, &store, join.is_some())?;
        given::take(&tls)?;
        let ca = Ca::load_or_create(&tls, "ca", &format!("rk-{:016x}", store.cluster_id()), now)?;
        let credentials = Credentials::issue(&ca, &config.name)?;
        peers.start(credentials.clone())?;
        let key_path = tls.join("service-account.key");
        let signing_key = pki::authority::load_or_create_signing_key(&key_path)?;
        // What was decided while this server was away.
        let authority = Authority::new(store.clone(), ca.clone(), tls.clone());
        authority.catch_up();
        let given_tokens = tokens::Given::of(&config.join_options(), ca.cert_der())?;
        let tokens = ClusterTokens::new(store.clone(), &ca, authority.clone(), &config.data_dir);
        let keys = cluster_keys(config, &authority, &ca, &store, &credentials);
        let encryption = Encryption::new(Arc::new(keys.clone()), config.encryption.clone());
        let dialer = Dialer::default();
        let serving = Serving::issue(config, &ca)?;
        let crowd = Beside::start("rk-users").context("start the threads for users' requests")?;
        let mut api = api_config(config, port, &store, &ca, &signing_key, serving.clone(), &dialer)?;
        api.limits.crowd = Some(crowd.handle());
        let api = ApiServer::encrypting(api, encryption).context("start the API server")?;
        sign_in::start(&config.sign_in, &api)?;
        let observer = User::new("system:rk:informers", &["system:masters".to_owned()]);
        let node_threads = Beside::start("rk-node").context("start the node's threads")?;
        let informers = Informers::on(node_threads.handle(), client::in_process(api.service_for(observer)));
        let settings = config.cluster_settings();
        let schedule = config.snapshots.clone();
        let snapshots = Snapshots::new(store.clone(), schedule, &config.data_dir, &config.name, settings.clone());
        let presence = Presence {
            store: store.clone(),
            credentials,
            peers,
            me,
            hints: hints(config)?,
            data_dir: config.data_dir.clone(),
            settings,
        };
        let server = Self {
            store,
            thread,
            api,
            ca,
            authority,
            serving,
            dialer,
            presence,
            ingresses: Ingresses::new(
                informers.clone(),
                node_threads.handle(),
                config.ingress,
                OwnPorts { api: port, node_ports: config.node_ports.clone() },
                config.load_balancers.clone().unwrap_or_default(),
            ),
            policies: NetworkPolicies::new(
                informers.clone(),
                node_threads.handle(),
                config.network_policies && config.network.pods.is_own(),
            ),
            informers,
            snapshots,
            tokens,
            keys,
            given_tokens,
            port,
            _crowd: crowd,
            node_threads,
        };
        server.add_routes(config, &signing_key);
        let listener = tokio::net::TcpListener::from_std(listener).context("hand over the listener")?;
        let serving = server.api.clone();
        tokio::spawn(async move { serving.serve(listener).await });
        Ok(server)
    }

    fn add_routes(&self, config: &ServerConfig, service_account_key: &str) {
        let client = self.doorkeeper();
        let joins = Joins {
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
        let gate = Gate {
            store: self.store.clone(),
            ca: self.ca.clone(),
            authority: self.authority.clone(),
            own_leaves: self.own_leaves(config),
            service_account_key: service_account_key.into(),
            tokens: self.tokens.clone(),
            keys: self.keys.clone(),
            settings: self.presence.settings.clone(),
            name: config.name.clone(),
            data_dir: config.data_dir.clone(),
            credentials: self.presence.credentials.clone(),
            peers: self.presence.peers.clone(),
            client,
            api: self.api.clone(),
            joins: joins.clone(),
        };
        let (dialer, snapshots) = (self.dialer.clone(), self.snapshots.clone());
        let directory = Directory::new(self.informers.clone(), config.network_policies);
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

/// The keys with which Secrets lie in the store.
fn cluster_keys(
    config: &ServerConfig,
    authority: &Authority,
    ca: &Ca,
    store: &Store,
    credentials: &Arc<Credentials>,
) -> ClusterKeys {
    let (store, ca, authority) = (store.clone(), ca.clone(), authority.clone());
    let record = Record { store, ca, authority, key: KEYS_RECORD, purpose: encryption::PURPOSE };
    ClusterKeys::new(record, credentials.clone(), config.data_dir.clone(), config.encryption.clone())
}
