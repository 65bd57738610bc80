//! `rk server --witness`: a Raft voter and nothing else. It restarts itself to use new certificates or a new address.

use super::heap_trim;
use super::upgrade_routes::other_servers;
use crate::address;
use crate::config::witness::WitnessConfig;
use crate::process::notify;
use crate::process::progress::Progress;
use anyhow::{Context, anyhow};
use client::backoff::Backoff;
use host::{ExitAction, machine_name, startup_requirements};
use jiff::Timestamp;
use membership::members::self_registration::Registrar;
use membership::options::ServerOptions;
use membership::raft_transport::Peers;
use membership::witness::enrollment::{self, Enrollment};
use membership::witness::listener::Listener;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use storage::{Exclusion, Member, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use upgrade::cluster::Worker;
use upgrade::machine::Machine;

/// The log that a witness retains for a server that was down.
const RETAINED_LOG_BYTES: u64 = 128 << 20;
const SEGMENT_BYTES: u64 = 4 << 20;
const SLOW_JOIN: Duration = Duration::from_secs(5);
const WRITEBACK_TIME: Duration = Duration::from_secs(45);
const FIRST_RENEWAL_RETRY: Duration = Duration::from_secs(1);
const LAST_RENEWAL_RETRY: Duration = Duration::from_secs(60);
/// The longest wait before the certificate's age is checked again.
const MAX_RENEWAL_WAIT: Duration = Duration::from_secs(3600);

pub(crate) async fn run(config: WitnessConfig) -> anyhow::Result<ExitAction> {
    let (progress, options) = (Progress::new(), &config.options);
    let port = startup_requirements::bind(config.listen)?;
    let address =
        SocketAddr::new(config.advertise, port.local_addr().context("cannot read the listener's address")?.port());
    let enrollment = Enrollment::load_or_join(options, address).await?;
    machine_name::save(&options.data_dir, &options.name)?;
    let me =
        Member { name: Member::witness_name(&enrollment.name, enrollment.id), addresses: vec![address.to_string()] };
    let (peers, credentials) = (Arc::new(Peers::default()), enrollment.credentials()?);
    peers.start(credentials.clone())?;
    let store = open_log(options, &enrollment, &me, &peers).await?;
    let listener = Listener::new(&enrollment, store.clone())?;
    let stop = CancellationToken::new();
    tokio::spawn(
        listener.clone().serve(tokio::net::TcpListener::from_std(port).context("cannot register the listener")?),
    );
    tokio::spawn(heap_trim::trim_periodically(stop.clone()));
    let upgrades = Worker {
        machine: Machine::open(&options.data_dir, &config.release_key).await,
        client: None,
        servers: other_servers(&store, &credentials, &peers, &me),
        cache: None,
        runs_node: false,
        local_problem: Box::new(|| None),
    };
    tokio::spawn(upgrades.run(stop.clone()));
    let own = watch::Sender::new(config.advertise);
    let mut moved = own.subscribe();
    if let Some(source) = config.address_source.clone() {
        tokio::spawn(address::follow(source, Vec::new(), own.clone(), stop.clone()));
    }
    let registrar =
        Registrar { store: &store, credentials: &credentials, peers: &peers, me: &me, hints: &options.servers };
    let registered = async {
        let mut registering = std::pin::pin!(registrar.register());
        match tokio::time::timeout(SLOW_JOIN, &mut registering).await {
            Ok(registered) => registered?,
            Err(_) => {
                tracing::warn!("waiting for the Raft leader; check that the servers can connect to {address}");
                registering.await?;
            }
        }
        wait_for_leader(&store).await;
        if let Err(error) = enrollment::save_servers(&options.data_dir, &registrar.servers()) {
            tracing::warn!(error = format!("{error:#}"), "cannot save the list of servers for `rk status`");
        }
        progress.step(&format!("witness ready at {address}, one of {} members", store.members().len()));
        notify::ready();
        if store.members().len() == 2 {
            tracing::warn!(
                "with one server and a witness, the failure of either stops the cluster: add a second server"
            );
        }
        free_startup_memory().await;
        std::future::pending().await
    };
    let outcome = tokio::select! {
        failed = registered => failed,
        stopped = super::shutdown_signal() => stopped.map(|()| ExitAction::Success),
        renewed = renew_when_needed(options, &enrollment, &registrar, &listener) => renewed.map(|()| ExitAction::Restart),
        Ok(()) = moved.changed() => Ok(ExitAction::Restart),
        exclusion = store.excluded() => Err(exclusion.into()),
        () = store.failed() => Err(anyhow!("the Raft log has failed, most likely because of its disk: see the errors above")),
    };
    stop.cancel();
    let servers = registrar.servers();
    store.shutdown().await;
    outcome.or_else(|error| handle_exclusion(options, &servers, error))
}

/// The kernel maps code in blocks of up to 2 MiB, so the startup leaves half of the executable resident. It cannot evict
/// a newly installed executable until that is written to disk, hence the second round.
async fn free_startup_memory() {
    for delay in [Duration::ZERO, WRITEBACK_TIME] {
        tokio::time::sleep(delay).await;
        heap_trim::trim().await;
        drop(tokio::task::spawn_blocking(runtime::evict_code).await);
    }
}

/// Waits until a leader confirms that this witness is a member and has the whole log.
async fn wait_for_leader(store: &Store) {
    let mut warned = false;
    while let Err(error) = store.read_barrier().await {
        if !std::mem::replace(&mut warned, true) {
            tracing::warn!(
                %error,
                "waiting for a server to lead the cluster; if the cluster was restored on a new machine, delete the \
                 directory `witness` in the data directory and join again"
            );
        }
        tokio::time::sleep(FIRST_RENEWAL_RETRY).await;
    }
}

async fn open_log(
    options: &ServerOptions,
    enrollment: &Enrollment,
    me: &Member,
    peers: &Arc<Peers>,
) -> anyhow::Result<Store> {
    let dir = enrollment::dir(&options.data_dir);
    let config = storage::Config {
        member: me.clone(),
        join: Some(enrollment.cluster()),
        transport: Some(peers.clone()),
        segment_bytes: SEGMENT_BYTES,
        snapshot_after_bytes: RETAINED_LOG_BYTES,
        ..storage::Config::new(dir.join("db"), enrollment.id)
    };
    Store::open(config).await.with_context(|| {
        format!(
            "cannot open the Raft log (if it is damaged, run `rk member remove {}` on a server, delete {} and join again)",
            options.name,
            dir.display()
        )
    })
}

/// Returns once new certificates are saved. The first request only checks whether the CA was rotated while this
/// witness was down.
async fn renew_when_needed(
    options: &ServerOptions,
    current: &Enrollment,
    registrar: &Registrar<'_>,
    listener: &Listener,
) -> anyhow::Result<()> {
    let is_due = || pki::leaf::due_for_renewal(current.cert_pem(), Timestamp::now());
    let mut clock_jumps = client::clock::jumps();
    let mut renewed = request_certificates(options, current, registrar).await;
    // A wrong clock makes every certificate due. Restarting would not help then.
    let helps = |renewed: &Enrollment| !pki::leaf::due_for_renewal(renewed.cert_pem(), Timestamp::now());
    while renewed.ca_pem() == current.ca_pem() && !(is_due() && helps(&renewed)) {
        let lifetime = pki::leaf::validity(current.cert_pem()).map(|(_, end)| Timestamp::now().duration_until(end));
        let wait = lifetime.and_then(|left| Duration::try_from(left / 4).ok()).unwrap_or(MAX_RENEWAL_WAIT);
        let wait = wait.clamp(FIRST_RENEWAL_RETRY, MAX_RENEWAL_WAIT);
        let requested = tokio::select! {
            () = listener.renewal_requested.notified() => true,
            () = tokio::time::sleep(wait) => false,
            Ok(()) = clock_jumps.changed() => false,
        };
        if requested || is_due() {
            renewed = request_certificates(options, current, registrar).await;
        }
        if requested {
            break;
        }
    }
    tracing::info!("renewed the witness's certificates; restarting");
    renewed.save(&options.data_dir)
}

/// Tries the servers until one issues certificates.
async fn request_certificates(options: &ServerOptions, current: &Enrollment, registrar: &Registrar<'_>) -> Enrollment {
    let mut backoff = Backoff::new(FIRST_RENEWAL_RETRY, LAST_RENEWAL_RETRY);
    let mut warned = false;
    loop {
        let mut failure = None;
        for server in registrar.servers() {
            match current.renew(options, &server).await {
                // After a recovery, the Raft transport reports that this witness must join again.
                Ok(renewed) if renewed.cluster() == current.cluster() => return renewed,
                Ok(_) => {}
                Err(error) => failure = Some(format!("{error:#}")),
            }
        }
        if let Some(error) = failure.filter(|_| !std::mem::replace(&mut warned, true)) {
            tracing::warn!(%error, "cannot check this witness's certificates with any server; retrying");
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

/// Joins again after the cluster was recovered or restored. A witness has no data of its own to lose.
fn handle_exclusion(options: &ServerOptions, servers: &[String], error: anyhow::Error) -> anyhow::Result<ExitAction> {
    let dir = enrollment::dir(&options.data_dir);
    match error.downcast_ref() {
        Some(Exclusion::Forked { generation }) => {
            tracing::warn!(generation, "the cluster was recovered or restored without this witness; joining again");
            enrollment::reset(&options.data_dir, servers).with_context(|| format!("cannot reset {}", dir.display()))?;
            Ok(ExitAction::Restart)
        }
        Some(Exclusion::Removed | Exclusion::Twin) => {
            Err(error.context(format!("witness with the data directory {}", dir.display())))
        }
        None => Err(error),
    }
}
