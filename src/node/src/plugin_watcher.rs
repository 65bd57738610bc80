//! The plugin watcher. CSI drivers, DRA drivers and some device plugins (see also [`crate::devices::device_plugins`])
//! register by creating a socket in the kubelet's `plugins_registry` directory.
//!
//! A registration lasts as long as its socket: a recreated socket registers again, and a deleted one unregisters the
//! plugin. At startup, all existing sockets are registered. Changes are detected with inotify. A plugin that does not
//! respond is retried with back-off and does not delay the others.

pub(crate) mod proto;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::backoff::Backoff;
use client::format_error;
use futures::FutureExt;
use futures::future::{BoxFuture, select_all};
use prost::Message;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use self::proto::{InfoRequest, PluginInfo, RegistrationStatus, RegistrationStatusResponse};
use crate::context::{Context, deref_to_base};
use crate::devices::dra::DraManager;
use crate::devices::{self, DeviceManager};
use crate::grpc::client::{CallError, Connection};
use crate::grpc::{Code, Status};
use crate::http::logs::watch::{self, DirWatch};
use crate::volumes::csi::CsiManager;

const SERVICE: &str = "pluginregistration.Registration";
/// For calls that a plugin answers from memory.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(120);
/// The delay before retrying a directory that cannot be watched.
const WATCH_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The maximum number of subdirectories that are scanned.
const MAX_DIRS: usize = 64;

/// Identifies one incarnation of a socket. A recreated socket has a different value.
type SocketIdentity = (u64, i64, i64);
type Sockets = BTreeMap<PathBuf, SocketIdentity>;

/// The handles that plugin registration needs.
pub(crate) struct PluginContext {
    pub(crate) base: Arc<Context>,
    pub(crate) csi: Arc<CsiManager>,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) claims: Arc<DraManager>,
}

deref_to_base!(PluginContext);

/// Handles registrations. Never returns.
pub(crate) fn task(context: &Arc<PluginContext>) -> BoxFuture<'static, ()> {
    let handlers =
        PluginHandlers { csi: context.csi.clone(), devices: context.devices.clone(), claims: context.claims.clone() };
    run(handlers, context.config.kubelet_root.join("plugins_registry")).boxed()
}

#[derive(Clone)]
pub(crate) struct PluginHandlers {
    pub(crate) csi: Arc<CsiManager>,
    pub(crate) devices: Arc<DeviceManager>,
    pub(crate) claims: Arc<DraManager>,
}

pub(crate) async fn run(handlers: PluginHandlers, registry: PathBuf) {
    let mut known: BTreeMap<PathBuf, (SocketIdentity, AbortOnDropHandle<()>)> = BTreeMap::new();
    let mut logged = false;
    let _announcing = AbortOnDropHandle::new(tokio::spawn(handlers.csi.clone().ensure_csi_node()));
    loop {
        // Drivers' pods mount the `device_plugins` directory and expect it to exist.
        let made = create_dir(&registry).and_then(|()| create_dir(&registry.with_file_name("plugins")));
        let watched = made.and_then(|()| scan(&registry));
        let (found, changes) = match watched {
            Ok(seen) => seen,
            Err(error) => {
                if !std::mem::replace(&mut logged, true) {
                    tracing::warn!(directory = %registry.display(), %error, "cannot watch the plugin registration directory; retrying");
                }
                sleep(WATCH_RETRY_DELAY).await;
                continue;
            }
        };
        let former: Sockets = known.iter().map(|(path, (made, _))| (path.clone(), *made)).collect();
        for gone in removed_sockets(&former, &found) {
            known.remove(&gone);
            handlers.csi.unregister_driver(&gone);
            handlers.claims.unregister_driver(&gone);
        }
        for (path, made) in found {
            known.entry(path.clone()).or_insert_with(|| {
                (made, AbortOnDropHandle::new(tokio::spawn(register_with_retry(handlers.clone(), path))))
            });
        }
        changed(changes).await;
    }
}

fn create_dir(dir: &Path) -> std::io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o750).create(dir)
}

/// The sockets in the directory tree, and watches that were set up before the scan.
fn scan(registry: &Path) -> std::io::Result<(Sockets, Vec<DirWatch>)> {
    let (mut sockets, mut changes) = (Sockets::new(), Vec::new());
    let mut open = vec![registry.to_owned()];
    while let Some(dir) = open.pop() {
        match watch::watch(Some(dir.as_path())) {
            Ok(watch) => changes.push(watch),
            // A subdirectory may have been deleted in the meantime. The registry itself must exist.
            Err(_) if dir != registry => continue,
            Err(error) => return Err(error),
        }
        for entry in std::fs::read_dir(&dir).into_iter().flatten().flatten() {
            let Ok(meta) = std::fs::symlink_metadata(entry.path()) else { continue };
            let hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            if meta.is_dir() && !hidden && changes.len() + open.len() < MAX_DIRS {
                open.push(entry.path());
            } else if meta.file_type().is_socket() && !hidden {
                sockets.insert(entry.path(), (meta.ino(), meta.mtime(), meta.mtime_nsec()));
            }
        }
    }
    Ok((sockets, changes))
}

/// The sockets that were deleted or replaced.
fn removed_sockets(known: &Sockets, found: &Sockets) -> BTreeSet<PathBuf> {
    known.iter().filter(|(path, made)| found.get(*path) != Some(*made)).map(|(path, _)| path.clone()).collect()
}

async fn changed(mut changes: Vec<DirWatch>) {
    select_all(changes.iter_mut().map(|dir| dir.changed().boxed())).await;
}

/// Registers a plugin, retrying until it succeeds.
async fn register_with_retry(handlers: PluginHandlers, socket: PathBuf) {
    let mut backoff = Backoff::without_jitter(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);
    loop {
        match register(&handlers, &socket).await {
            Ok(Some(plugin_task)) => return plugin_task.await,
            Ok(None) => return,
            Err(error) if backoff.peek() == INITIAL_RETRY_DELAY => {
                tracing::warn!(socket = %socket.display(), error = %format_error(&error), "cannot register a kubelet \
                    plugin; retrying");
            }
            Err(error) => {
                tracing::debug!(socket = %socket.display(), error = %format_error(&error), "cannot register plugin")
            }
        }
        backoff.sleep().await;
    }
}

/// Returns the future to run while the plugin is registered, if any.
async fn register(handlers: &PluginHandlers, socket: &Path) -> Result<Option<BoxFuture<'static, ()>>, CallError> {
    let info: PluginInfo = call_plugin(socket, "GetInfo", &InfoRequest {}).await?;
    let endpoint = if info.endpoint.is_empty() { socket.to_owned() } else { PathBuf::from(&info.endpoint) };
    let accepted = match info.kind.as_str() {
        proto::CSI => {
            let plugin_task = || handlers.csi.clone().sync_attach_limit(info.name.clone()).boxed();
            handlers.csi.register_driver(&info, endpoint, socket).await.map(|()| Some(plugin_task()))
        }
        proto::DRA => handlers.claims.register_driver(&info, endpoint, socket).map(|()| None),
        proto::DEVICES => devices::device_plugins::register_plugin(&handlers.devices, &info, endpoint).map(Some),
        other => Err(format!("no handler registered for plugin type: {other} at socket {}", socket.display())),
    };
    let error = accepted.as_ref().err().cloned().unwrap_or_default();
    let status = RegistrationStatus { plugin_registered: accepted.is_ok(), error };
    // A plugin exits when it is notified of its rejection, and may register again later.
    call_plugin::<RegistrationStatusResponse>(socket, "NotifyRegistrationStatus", &status).await?;
    accepted.map_err(|text| Status::new(Code::UNKNOWN, text).into())
}

async fn call_plugin<A: Message + Default>(
    socket: &Path,
    method: &str,
    request: &impl Message,
) -> Result<A, CallError> {
    let late = |_| Status::new(Code::DEADLINE_EXCEEDED, "context deadline exceeded");
    let method = format!("{SERVICE}/{method}");
    let call = async { Connection::open(socket).await?.call(&method, request).await };
    timeout(CALL_TIMEOUT, call).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recreated_socket_registers_again() {
        let sockets = |all: &[(&str, u64)]| -> Sockets {
            all.iter().map(|(path, inode)| (PathBuf::from(path), (*inode, 0, 0))).collect()
        };
        let known = sockets(&[("/a", 1), ("/b", 2), ("/c", 3)]);
        let found = sockets(&[("/a", 1), ("/b", 9), ("/d", 4)]);
        assert_eq!(removed_sockets(&known, &found), BTreeSet::from([PathBuf::from("/b"), PathBuf::from("/c")]));
    }
}
