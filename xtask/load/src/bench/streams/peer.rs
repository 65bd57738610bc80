//! Upstream's API server, kubelet and containerd on one host, with the pod of the streams benchmark.

use std::path::{Path, PathBuf};

use anyhow::Context as _;
use rk_tests::image::{self, Image};
use rk_tests::kubelet::{self, KubeletNode};
use rk_tests::need::met;
use rk_tests::{Host, Network};
use serde_json::json;

use crate::bench::api::Connection;
use crate::bench::processes;
use crate::bench::server::{Server, UPSTREAM};
use crate::bench::subject::{self, IMAGE};
use crate::bench::upstream::{self, Upstream};

/// Fields are dropped in order: the node, the API server, then the network.
pub(super) struct Peer {
    node: KubeletNode,
    _apiserver: Upstream,
    apiserver_processes: Server,
    pub(super) kubeconfig: PathBuf,
    pub(super) host: Host,
    _network: Network,
}

impl Peer {
    /// Returns `None`, and prints what is missing, if a program is not installed.
    pub(super) fn start(parent: &Path, program: Option<&Path>, bytes: u64) -> anyhow::Result<Option<Self>> {
        let Some(program) = upstream::find(program)? else { return Ok(None) };
        if !met("bench of upstream's kubelet", kubelet::NEEDS) {
            return Ok(None);
        }

        let mut network = Network::new();
        let host = network.host();
        let mut apiserver = Upstream::start_for_kubelet(&host, parent, &program)?;
        let (target, apiserver_processes) = subject::on(&host, apiserver.ready())?;

        let directory = parent.join("upstream-node");
        let kubeconfig = directory.join("kubeconfig");
        let ca_flag = format!("--client-ca-file={}", apiserver.ca_file().display());
        let node = KubeletNode::start(&host, directory, &apiserver.kubeconfig(), &images(), &[&ca_flag]);

        subject::on(&host, async {
            // There is no controller manager that would create it.
            let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
            let mut connection = Connection::open(&target).await?;
            connection.create("/api/v1/namespaces/default/serviceaccounts", &account).await?;

            super::start_pod(&target, kubelet::NAME, bytes).await
        })?;

        Ok(Some(Self { node, _apiserver: apiserver, apiserver_processes, kubeconfig, host, _network: network }))
    }

    /// The API server with etcd, and the kubelet with containerd and its shim.
    pub(super) fn servers(&self) -> anyhow::Result<Vec<Server>> {
        let init = *processes::family(self.node.pid()).get(1).context("upstream's node has exited")?;

        Ok(vec![self.apiserver_processes.clone(), Server::new(UPSTREAM, processes::family(init))])
    }
}

fn images() -> Vec<u8> {
    let busybox = Image::busybox();
    let pause = Image::busybox().with_config(json!({"Cmd": ["/bin/tail", "-f", "/dev/null"]}));

    image::docker_archive([(IMAGE.to_owned(), &busybox), (kubelet::PAUSE_IMAGE.to_owned(), &pause)])
}
