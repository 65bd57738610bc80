//! Upstream's API server with its own etcd. It runs on the host of the server under test, so that the same client loads
//! both.

use std::fs;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use client::Kubeconfig;
use http::Method;
use jiff::Timestamp;
use pki::{Ca, Identity, Leaf};
use rk_tests::need::{Need, met};
use rk_tests::process::Background;

use super::api::{Connection, Target};
use super::load::Load;
use super::polling::Poller;
use super::server::Server;
use super::subject::Subject;

const APISERVER: &str = "kube-apiserver";
const ETCD: &str = "etcd";
/// Ports that rk does not use.
const PORT: u16 = 16443;
const STORE: &str = "http://127.0.0.1:12379";
const STORE_PEERS: &str = "http://127.0.0.1:12380";
const START: Duration = Duration::from_secs(120);

/// Both processes stop on drop, the API server first.
pub(super) struct Upstream {
    server: Background,
    store: Background,
    kubeconfig: Kubeconfig,
}

/// Finds upstream's API server. Prints what is missing if it cannot run.
pub(super) fn find(given: Option<&Path>) -> anyhow::Result<Option<PathBuf>> {
    let test = "bench of upstream's API server";
    let Some(given) = given else {
        let is_there = met(test, &[Need::Program(APISERVER), Need::Program(ETCD)]);
        return Ok(is_there.then(|| APISERVER.into()));
    };
    let program = given.canonicalize().with_context(|| format!("find {}", given.display()))?;
    Ok(met(test, &[Need::Program(ETCD)]).then_some(program))
}

impl Upstream {
    pub(super) fn start(subject: &Subject, program: &Path) -> anyhow::Result<Self> {
        let folder = subject.folder().join("upstream");
        fs::create_dir(&folder).with_context(|| format!("make {}", folder.display()))?;
        let now = Timestamp::now();
        let ca = Ca::from_pem(&Ca::generate("upstream", now)?)?;
        let names = vec!["kubernetes.default.svc".to_owned()];
        let addresses = vec![Ipv4Addr::LOCALHOST.into()];
        let own = Leaf::Server { common_name: APISERVER.to_owned(), dns_names: names, addresses };
        let own = ca.issue(&own, now)?;
        let user = ca.issue(&Leaf::Client(Identity::new("bench", &["system:masters"])), now)?;
        let files = [("ca.crt", ca.cert_pem()), ("own.crt", own.cert_pem.as_str()), ("own.key", own.key_pem.as_str())];
        for (name, text) in files {
            fs::write(folder.join(name), text).with_context(|| format!("write {name}"))?;
        }
        let mut store = subject.host().command(ETCD);
        store.arg("--data-dir").arg(folder.join("db")).arg("--name=bench");
        store.arg(format!("--listen-client-urls={STORE}")).arg(format!("--advertise-client-urls={STORE}"));
        store.arg(format!("--listen-peer-urls={STORE_PEERS}"));
        store.arg(format!("--initial-advertise-peer-urls={STORE_PEERS}"));
        store.arg(format!("--initial-cluster=bench={STORE_PEERS}"));
        let store = Background::start(store, &folder.join("etcd.log"));
        let mut server = subject.host().command(program);
        server.arg(format!("--etcd-servers={STORE}")).arg(format!("--secure-port={PORT}"));
        server.arg("--bind-address=127.0.0.1").arg(format!("--advertise-address={}", subject.host().address));
        server.args(["--authorization-mode=RBAC", "--service-cluster-ip-range=10.43.0.0/16"]);
        server.arg("--service-account-issuer=https://kubernetes.default.svc");
        let flags = [
            ("client-ca-file", "ca.crt"),
            ("tls-cert-file", "own.crt"),
            ("tls-private-key-file", "own.key"),
            // kube-apiserver cannot derive the public key from this kind of private key.
            ("service-account-key-file", "own.crt"),
            ("service-account-signing-key-file", "own.key"),
        ];
        for (flag, file) in flags {
            server.arg(format!("--{flag}={}", folder.join(file).display()));
        }
        let server = Background::start(server, &folder.join("apiserver.log"));
        let kubeconfig = Kubeconfig {
            server: format!("https://127.0.0.1:{PORT}"),
            ca_pem: ca.cert_pem().into(),
            cert_pem: user.cert_pem.into(),
            key_pem: user.key_pem.into(),
        };
        Ok(Self { server, store, kubeconfig })
    }

    /// Waits until the server is ready, and returns its load generator.
    pub(super) async fn load(&mut self) -> anyhow::Result<Load> {
        let target = Target::new(self.kubeconfig.clone())?;
        let patience = Poller::new("the start of upstream's API server", START);
        while !is_ready(&target).await {
            for process in [&mut self.store, &mut self.server] {
                if let Some(status) = process.ended() {
                    bail!("a process of upstream's ended with {status}; log:\n{}", process.log());
                }
            }
            patience.pause().await.with_context(|| self.server.log())?;
        }
        let server = Server::new("upstream", vec![self.server.pid(), self.store.pid()]);
        Ok(Load::new(target, server))
    }
}

async fn is_ready(target: &Target) -> bool {
    let Ok(mut connection) = Connection::open(target).await else { return false };
    connection.send(Method::GET, "/readyz", None).await.is_ok_and(|(status, _)| status.is_success())
}
