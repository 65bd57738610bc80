//! Creates a pod: writes its records, creates its cgroup, starts the shim and connects to it.

use super::{Inner, Result, cleanup, io_error};
use crate::block_in_place;
use crate::error::RuntimeError;
use crate::netns;
use crate::open_files;
use crate::pod::Pod;
use crate::private_files;
use crate::protocol::{Reply, StateRecord};
use crate::records::{self, PodDir, PodLabel, PodRecord};
use crate::selinux::{self, Options};
use crate::shim::READY;
use crate::shim_client::{self, Inbox, ShimClient};
use crate::spec::{ContainerId, PodId, PodSpec};
use crate::status::PodPhase;
use crate::userns_ids::{IdRange, check_user_namespaces};
use jiff::Timestamp;
use std::fs;
use std::process::{Command, Stdio};
use std::sync::{Arc, Weak};
use std::time::Duration;

pub(super) async fn pod(inner: &Arc<Inner>, spec: PodSpec) -> Result<Arc<Pod>> {
    let id = spec.id.clone();
    let dir = PodDir::new(inner.pods_dir().join(id.as_str()));
    let ids = allocate_id_range(inner, &spec)?;
    let record = PodRecord {
        created_at: Timestamp::now(),
        boot_id: records::boot_id(),
        cgroup_path: if spec.cgroup_path.is_empty() {
            format!("{}/pod{id}", inner.config.cgroup_parent.trim_end_matches('/'))
        } else {
            spec.cgroup_path.clone()
        },
        shim_cgroup: inner.shim_cgroup(),
        netns: (!spec.host_network).then(netns::new_path),
        first_id: ids.as_ref().map(|ids| ids.first),
        selinux: selinux::policy().map(|policy| {
            let level = inner.levels.allocate(&id);
            PodLabel { keyring: policy.process_label(Options { level: &level, ..Options::default() }), level }
        }),
        stopped: false,
        spec,
    };
    match start(inner, &dir, &record).await {
        Ok((link, inbox, pid)) => {
            let pod = Arc::new(Pod::new(dir, record, ids, PodPhase::Ready, pid, Some(link)));
            inner.pods.lock().insert(id, Arc::clone(&pod));
            watch(inner, &pod, inbox);
            Ok(pod)
        }
        Err(error) => {
            let failed = Pod::new(dir, record, ids, PodPhase::Stopped, 0, None);
            if let Err(error) = cleanup::remove(inner, &Arc::new(failed)).await {
                tracing::warn!(pod = %id, %error, "cannot clean up after a pod that failed to start");
            }
            Err(error)
        }
    }
}

/// Allocates an ID range if the pod uses a user namespace.
fn allocate_id_range(inner: &Inner, spec: &PodSpec) -> Result<Option<IdRange>> {
    if !spec.own_users {
        return Ok(None);
    }
    let refused = |why: &str| RuntimeError::Refused(format!("cannot create a user namespace for the pod: {why}"));
    if spec.host_network || spec.host_pid || spec.host_ipc {
        return Err(refused("it uses the host's network, PID or IPC namespace"));
    }
    check_user_namespaces().map_err(|why| refused(&why.to_string()))?;
    inner.ids.allocate().map(Some).ok_or_else(|| refused("all ID ranges are in use by other pods"))
}

/// Creates the directories, record and cgroup that the shim needs.
fn prepare(inner: &Inner, dir: &PodDir, record: &PodRecord) -> Result<()> {
    for directory in [dir.path().to_path_buf(), dir.containers(), dir.oci_root()] {
        private_files::create_dir(&directory).map_err(io_error(&directory))?;
    }
    records::write(&dir.record(), record).map_err(io_error(&dir.record()))?;
    if let Some(path) = &record.netns {
        netns::register(&inner.netns_link(&record.spec.id), path).map_err(io_error(path))?;
    }
    inner
        .cgroups
        .create(&record.cgroup_path)
        .map_err(|source| RuntimeError::Cgroup { path: record.cgroup_path.clone(), source })
}

async fn start(inner: &Arc<Inner>, dir: &PodDir, record: &PodRecord) -> Result<(ShimClient, Inbox, i32)> {
    block_in_place::run(|| prepare(inner, dir, record))?;
    launch(inner, dir).await?;
    let (link, mut inbox) = connect_to_shim(&record.spec.id, dir)
        .map_err(|source| RuntimeError::Channel { pod: record.spec.id.clone(), source })?;
    match hello(&link, &mut inbox).await {
        Ok((pid, _)) => Ok((link, inbox, pid)),
        Err(error) => {
            cleanup::kill_peer(&link);
            Err(error)
        }
    }
}

/// Starts the shim. The command returns once the shim has daemonized and is ready.
async fn launch(inner: &Arc<Inner>, dir: &PodDir) -> Result<()> {
    let log = private_files::create_file(&dir.log()).map_err(io_error(&dir.log()))?;
    let mut command = Command::new(&inner.config.exe);
    command.arg("shim").arg(dir.path()).env_clear().envs(open_files::for_shim());
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
    let output = tokio::task::spawn_blocking(move || command.output())
        .await
        .map_err(|error| RuntimeError::ShimStart(error.to_string()))?
        .map_err(io_error(&inner.config.exe))?;
    let response = String::from_utf8_lossy(&output.stdout);
    let response = response.trim();
    if response == READY {
        return Ok(());
    }
    let log = fs::read_to_string(dir.log()).unwrap_or_default();
    Err(RuntimeError::ShimStart(match (response, log.trim()) {
        ("", "") => format!("it exited with {}", output.status),
        ("", log) => log.to_owned(),
        (response, _) => response.to_owned(),
    }))
}

pub(super) fn connect_to_shim(pod: &PodId, dir: &PodDir) -> std::io::Result<(ShimClient, Inbox)> {
    Ok(ShimClient::new(pod.clone(), shim_client::connect(dir)?))
}

/// Returns the shim's PID and its containers' states.
pub(super) async fn hello(link: &ShimClient, inbox: &mut Inbox) -> Result<(i32, Vec<(ContainerId, StateRecord)>)> {
    let greeting = tokio::time::timeout(Duration::from_secs(10), link.handshake(inbox));
    match greeting.await {
        Ok(Ok(Reply::Hello { pid, containers })) => Ok((pid, containers)),
        Ok(Ok(Reply::Done)) => Err(RuntimeError::Refused("the shim sent an unexpected reply to Hello".into())),
        Ok(Err(error)) => Err(error),
        Err(_) => Err(RuntimeError::Refused("the shim is not responding".into())),
    }
}

/// Processes the shim's notices until it exits.
pub(super) fn watch(inner: &Arc<Inner>, pod: &Arc<Pod>, mut inbox: Inbox) {
    let (inner, pod): (Weak<Inner>, Arc<Pod>) = (Arc::downgrade(inner), Arc::clone(pod));
    tokio::spawn(async move {
        let Some(link) = &pod.link else { return };
        loop {
            let notice = link.next_notice(&mut inbox).await;
            let Some(inner) = inner.upgrade() else { return };
            match notice {
                Some(notice) => {
                    if let Some(event) = pod.apply(notice) {
                        inner.publish(event);
                    }
                }
                None => {
                    cleanup::after_shim(&inner, &pod).await;
                    return;
                }
            }
        }
    });
}
