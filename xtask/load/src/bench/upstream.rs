//! Upstream's API server with its own etcd, and optionally its scheduler and controller manager.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, bail};
use client::Kubeconfig;
use http::Method;
use jiff::Timestamp;
use pki::{Ca, Identity, Leaf};
use rk_tests::Host;
use rk_tests::need::{Need, met};
use rk_tests::process::Background;
use serde_json::json;

use super::api::{Connection, Target};
use super::polling::Poller;
use super::server::{Server, UPSTREAM};

const APISERVER: &str = "kube-apiserver";
const SCHEDULER: &str = "kube-scheduler";
const CONTROLLER_MANAGER: &str = "kube-controller-manager";
const ETCD: &str = "etcd";
/// Ports that rk does not use.
const PORT: u16 = 16443;
const STORE: &str = "http://127.0.0.1:12379";
const STORE_PEERS: &str = "http://127.0.0.1:12380";
const START: Duration = Duration::from_secs(120);
/// The client-side rate limit of the scheduler and the controllers. It is too high to have an effect, as rk has none.
const QPS: u32 = 5000;
const CONTROL_PLANE_FLAGS: [&str; 3] = [
    "--authorization-mode=Node,RBAC",
    "--enable-admission-plugins=NodeRestriction",
    // These features need a newer etcd than Debian's.
    "--feature-gates=WatchList=false,SizeBasedListCostEstimate=false",
];

/// The processes are killed on drop.
pub(super) struct Upstream {
    processes: Vec<(&'static str, Background)>,
    /// The commands to start when the API server is ready.
    pending: Vec<(&'static str, Command)>,
    directory: PathBuf,
    kubeconfig: Kubeconfig,
}

/// The programs of a whole control plane, other than etcd.
pub(super) struct Programs {
    apiserver: PathBuf,
    scheduler: PathBuf,
    controller_manager: PathBuf,
}

/// Finds upstream's API server. Prints what is missing if it cannot run.
pub(super) fn find(given: Option<&Path>) -> anyhow::Result<Option<PathBuf>> {
    let mut needs = vec![Need::Program(ETCD)];
    let apiserver = locate_apiserver(given, &mut needs)?;
    Ok(met("bench of upstream's API server", &needs).then_some(apiserver))
}

/// Finds upstream's control plane. Prints what is missing if it cannot run. Programs in the API server's directory take
/// precedence over the PATH, because they have the same version.
pub(super) fn find_control_plane(given: Option<&Path>) -> anyhow::Result<Option<Programs>> {
    let mut needs = vec![Need::Program(ETCD)];
    let apiserver = locate_apiserver(given, &mut needs)?;
    let [scheduler, controller_manager] = [SCHEDULER, CONTROLLER_MANAGER].map(|name| {
        let sibling = apiserver.with_file_name(name);
        if sibling.is_absolute() && sibling.exists() {
            return sibling;
        }
        needs.push(Need::Program(name));
        name.into()
    });
    let programs = Programs { apiserver, scheduler, controller_manager };
    Ok(met("bench of upstream's control plane", &needs).then_some(programs))
}

/// Returns the API server's path without symbolic links, or adds the program to `needs`.
fn locate_apiserver(given: Option<&Path>, needs: &mut Vec<Need>) -> anyhow::Result<PathBuf> {
    if let Some(given) = given {
        return given.canonicalize().with_context(|| format!("cannot find {}", given.display()));
    }
    needs.push(Need::Program(APISERVER));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).find_map(|directory| directory.join(APISERVER).canonicalize().ok());
    Ok(found.unwrap_or_else(|| APISERVER.into()))
}

impl Upstream {
    /// Starts etcd and the API server, with their files in a new directory in `parent`.
    pub(super) fn start_apiserver(host: &Host, parent: &Path, program: &Path) -> anyhow::Result<Self> {
        Self::start(host, parent, program, &["--authorization-mode=RBAC"])
    }

    /// Like [`Upstream::start_apiserver`], for a kubelet on the same host that trusts [`Upstream::ca_file`].
    pub(super) fn start_for_kubelet(host: &Host, parent: &Path, program: &Path) -> anyhow::Result<Self> {
        let flags = [
            "--authorization-mode=RBAC",
            "--kubelet-client-certificate=user.crt",
            "--kubelet-client-key=user.key",
            "--kubelet-preferred-address-types=InternalIP",
        ];
        Self::start(host, parent, program, &flags)
    }

    pub(super) fn ca_file(&self) -> PathBuf {
        self.directory.join("ca.crt")
    }

    /// The administrator's kubeconfig.
    pub(super) fn kubeconfig(&self) -> String {
        self.kubeconfig.render()
    }

    /// Like [`Upstream::start_apiserver`], and [`Upstream::ready`] then starts the scheduler and the controllers.
    pub(super) fn start_control_plane(
        host: &Host,
        parent: &Path,
        programs: &Programs,
        cluster_cidr_flag: &str,
    ) -> anyhow::Result<Self> {
        let mut upstream = Self::start(host, parent, &programs.apiserver, &CONTROL_PLANE_FLAGS)?;
        let configuration = json!({
            "apiVersion": "kubescheduler.config.k8s.io/v1", "kind": "KubeSchedulerConfiguration",
            "clientConnection": {"kubeconfig": "kubeconfig", "qps": QPS, "burst": QPS},
            "leaderElection": {"leaderElect": false},
        });
        upstream.write("scheduler.json", &configuration.to_string())?;
        upstream.write("kubeconfig", &upstream.kubeconfig.render())?;
        let mut scheduler = host.command(&programs.scheduler);
        scheduler.args(["--config=scheduler.json", "--secure-port=0"]);
        let mut controllers = host.command(&programs.controller_manager);
        controllers.args(["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"]);
        controllers.arg(format!("--kube-api-qps={QPS}")).arg(format!("--kube-api-burst={QPS}"));
        controllers.args(["--service-account-private-key-file=own.key", "--root-ca-file=ca.crt"]);
        controllers.args(["--allocate-node-cidrs", cluster_cidr_flag]);
        upstream.pending = vec![(SCHEDULER, scheduler), (CONTROLLER_MANAGER, controllers)];
        Ok(upstream)
    }

    fn start(host: &Host, parent: &Path, program: &Path, flags: &[&str]) -> anyhow::Result<Self> {
        let directory = parent.join("upstream");
        fs::create_dir(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
        let now = Timestamp::now();
        let ca = Ca::from_pem(&Ca::generate("upstream", now)?)?;
        let names = vec!["kubernetes.default.svc".to_owned()];
        let addresses = vec![Ipv4Addr::LOCALHOST.into()];
        let own = Leaf::Server { common_name: APISERVER.to_owned(), dns_names: names, addresses };
        let own = ca.issue(&own, now)?;
        let user = ca.issue(&Leaf::Client(Identity::new("bench", &["system:masters"])), now)?;
        let kubeconfig = Kubeconfig {
            server: format!("https://127.0.0.1:{PORT}"),
            ca_pem: ca.cert_pem().into(),
            cert_pem: user.cert_pem.clone().into(),
            key_pem: user.key_pem.clone().into(),
        };
        let mut upstream = Self { processes: Vec::new(), pending: Vec::new(), directory, kubeconfig };
        upstream.write("ca.crt", ca.cert_pem())?;
        upstream.write("own.crt", &own.cert_pem)?;
        upstream.write("own.key", &own.key_pem)?;
        upstream.write("user.crt", &user.cert_pem)?;
        upstream.write("user.key", &user.key_pem)?;

        let mut store = host.command(ETCD);
        store.args(["--data-dir=db", "--name=bench", "--quota-backend-bytes=8589934592"]);
        store.arg(format!("--listen-client-urls={STORE}")).arg(format!("--advertise-client-urls={STORE}"));
        store.arg(format!("--listen-peer-urls={STORE_PEERS}"));
        store.arg(format!("--initial-advertise-peer-urls={STORE_PEERS}"));
        store.arg(format!("--initial-cluster=bench={STORE_PEERS}"));
        upstream.spawn(ETCD, store);

        let mut server = host.command(program);
        server.arg(format!("--etcd-servers={STORE}")).arg(format!("--secure-port={PORT}"));
        server.arg("--bind-address=127.0.0.1").arg(format!("--advertise-address={}", host.address));
        server.args(flags).arg("--service-cluster-ip-range=10.43.0.0/16");
        server.args(["--client-ca-file=ca.crt", "--tls-cert-file=own.crt", "--tls-private-key-file=own.key"]);
        server.arg("--service-account-issuer=https://kubernetes.default.svc");
        // kube-apiserver cannot derive the public key from this kind of private key.
        server.args(["--service-account-key-file=own.crt", "--service-account-signing-key-file=own.key"]);
        upstream.spawn(APISERVER, server);
        Ok(upstream)
    }

    fn write(&self, name: &str, text: &str) -> anyhow::Result<()> {
        Ok(pki::files::write_private(&self.directory.join(name), text.as_bytes())?)
    }

    fn spawn(&mut self, name: &'static str, mut command: Command) {
        command.current_dir(&self.directory);
        self.processes.push((name, Background::start(command, &self.directory.join(format!("{name}.log")))));
    }

    /// Waits until the API server is ready and starts the remaining processes. Returns the API server's address and
    /// all processes.
    pub(super) async fn ready(&mut self) -> anyhow::Result<(Target, Server)> {
        let target = Target::new(self.kubeconfig.clone())?;
        let poller = Poller::relaxed("the start of upstream's API server", START);
        while !is_ready(&target).await {
            self.ensure_running()?;
            let logs = || self.processes.iter().map(|(_, process)| process.log()).collect::<String>();
            poller.pause().await.with_context(logs)?;
        }
        for (name, command) in std::mem::take(&mut self.pending) {
            self.spawn(name, command);
        }
        let pids = self.processes.iter().map(|(_, process)| process.pid()).collect();
        Ok((target, Server::new(UPSTREAM, pids)))
    }

    /// Fails if one of the processes has exited.
    pub(super) fn ensure_running(&mut self) -> anyhow::Result<()> {
        for (name, process) in &mut self.processes {
            if let Some(status) = process.ended() {
                bail!("{name} exited with {status}; log:\n{}", process.log());
            }
        }
        Ok(())
    }
}

async fn is_ready(target: &Target) -> bool {
    let Ok(mut connection) = Connection::open(target).await else { return false };
    connection.send(Method::GET, "/readyz", None).await.is_ok_and(|(status, _)| status.is_success())
}
