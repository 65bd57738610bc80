//! Plugins that register by a socket in the kubelet's folder `plugins_registry`: storage drivers (CSI), drivers of devices (DRA),
//! and device plugins that prefer this way to [`crate::devices::plugins`].
//!
//! A socket's life is the registration's: one that is made anew registers again, one that is removed takes the plugin away.
//! When rk starts, all that are there register. inotify tells of changes; a plugin that does not answer is asked again, the later the
//! more often, and holds up no other.

pub(crate) mod grpc;
pub(crate) mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use client::chain;
use futures::FutureExt;
use futures::future::{BoxFuture, select_all};
use prost::Message;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use self::grpc::client::{CallError, Connection};
use self::grpc::{Code, Status};
use self::wire::{InfoRequest, PluginInfo, RegistrationStatus, StatusSeen};
use crate::context::{Context, deref_to_base};
use crate::devices::claims::Claims;
use crate::devices::{self, Devices};
use crate::http::logs::watch::{self, Changes};
use crate::volumes::csi::Csi;

const SERVICE: &str = "pluginregistration.Registration";
/// For what a plugin answers from memory.
const SHORT: Duration = Duration::from_secs(10);
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(120);
/// Until a folder that cannot be watched is tried again.
const UNWATCHED: Duration = Duration::from_secs(30);
/// Folders below the registry that are looked into.
const MAX_FOLDERS: usize = 64;

/// A socket as it was made: one that took its place differs.
type Made = (u64, i64, i64);
type Sockets = BTreeMap<PathBuf, Made>;

/// The handles that plugin registration needs.
pub(crate) struct PluginContext {
    pub(crate) base: Arc<Context>,
    pub(crate) csi: Arc<Csi>,
    pub(crate) devices: Arc<Devices>,
    pub(crate) claims: Arc<Claims>,
}

deref_to_base!(PluginContext);

/// Looks after registrations for ever.
pub(crate) fn task(context: &Arc<PluginContext>) -> BoxFuture<'static, ()> {
    let handlers =
        Handlers { csi: context.csi.clone(), devices: context.devices.clone(), claims: context.claims.clone() };
    run(handlers, context.config.kubelet_root.join("plugins_registry")).boxed()
}

#[derive(Clone)]
pub(crate) struct Handlers {
    pub(crate) csi: Arc<Csi>,
    pub(crate) devices: Arc<Devices>,
    pub(crate) claims: Arc<Claims>,
}

pub(crate) async fn run(handlers: Handlers, registry: PathBuf) {
    let mut known: BTreeMap<PathBuf, (Made, AbortOnDropHandle<()>)> = BTreeMap::new();
    let mut told = false;
    let _announcing = AbortOnDropHandle::new(tokio::spawn(handlers.csi.clone().announce_node()));
    loop {
        // Drivers' pods mount the other one, and expect it.
        let made = make(&registry).and_then(|()| make(&registry.with_file_name("plugins")));
        let watched = made.and_then(|()| look(&registry));
        let (found, changes) = match watched {
            Ok(seen) => seen,
            Err(error) => {
                if !std::mem::replace(&mut told, true) {
                    tracing::warn!(folder = %registry.display(), %error, "plugins cannot register here; trying again");
                }
                sleep(UNWATCHED).await;
                continue;
            }
        };
        let former: Sockets = known.iter().map(|(path, (made, _))| (path.clone(), *made)).collect();
        for gone in lost(&former, &found) {
            known.remove(&gone);
            handlers.csi.withdraw(&gone);
            handlers.claims.withdraw(&gone);
        }
        for (path, made) in found {
            known
                .entry(path.clone())
                .or_insert_with(|| (made, AbortOnDropHandle::new(tokio::spawn(introduce(handlers.clone(), path)))));
        }
        changed(changes).await;
    }
}

fn make(folder: &Path) -> std::io::Result<()> {
    std::fs::DirBuilder::new().recursive(true).mode(0o750).create(folder)
}

/// The sockets in the folder and below, and watches that were there before anybody looked.
fn look(registry: &Path) -> std::io::Result<(Sockets, Vec<Changes>)> {
    let (mut sockets, mut changes) = (Sockets::new(), Vec::new());
    let mut open = vec![registry.to_owned()];
    while let Some(folder) = open.pop() {
        match watch::watch(Some(folder.as_path())) {
            Ok(watch) => changes.push(watch),
            // One that has gone meanwhile; the registry itself must be there.
            Err(_) if folder != registry => continue,
            Err(error) => return Err(error),
        }
        for entry in std::fs::read_dir(&folder).into_iter().flatten().flatten() {
            let Ok(meta) = std::fs::symlink_metadata(entry.path()) else { continue };
            let hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
            if meta.is_dir() && !hidden && changes.len() + open.len() < MAX_FOLDERS {
                open.push(entry.path());
            } else if meta.file_type().is_socket() && !hidden {
                sockets.insert(entry.path(), (meta.ino(), meta.mtime(), meta.mtime_nsec()));
            }
        }
    }
    Ok((sockets, changes))
}

/// Sockets that are gone, or others by now.
fn lost(known: &Sockets, found: &Sockets) -> BTreeSet<PathBuf> {
    known.iter().filter(|(path, made)| found.get(*path) != Some(*made)).map(|(path, _)| path.clone()).collect()
}

async fn changed(mut changes: Vec<Changes>) {
    select_all(changes.iter_mut().map(|folder| folder.changed().boxed())).await;
}

/// Asks a plugin who it is and takes it up; again, until that works.
async fn introduce(handlers: Handlers, socket: PathBuf) {
    let mut pause = FIRST_PAUSE;
    loop {
        match register(&handlers, &socket).await {
            Ok(Some(staying)) => return staying.await,
            Ok(None) => return,
            Err(error) if pause == FIRST_PAUSE => {
                tracing::warn!(socket = %socket.display(), error = %chain(&error), "a plugin does not register; trying again");
            }
            Err(error) => {
                tracing::debug!(socket = %socket.display(), error = %chain(&error), "a plugin does not register")
            }
        }
        sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

/// What is left to do for as long as the plugin is registered, if anything.
async fn register(handlers: &Handlers, socket: &Path) -> Result<Option<BoxFuture<'static, ()>>, CallError> {
    let info: PluginInfo = ask(socket, "GetInfo", &InfoRequest {}).await?;
    let endpoint = if info.endpoint.is_empty() { socket.to_owned() } else { PathBuf::from(&info.endpoint) };
    let taken = match info.kind.as_str() {
        wire::CSI => {
            let staying = || handlers.csi.clone().keep_limit(info.name.clone()).boxed();
            handlers.csi.welcome(&info, endpoint, socket).await.map(|()| Some(staying()))
        }
        wire::CLAIMS => handlers.claims.welcome(&info, endpoint, socket).map(|()| None),
        wire::DEVICES => devices::plugins::welcome(&handlers.devices, &info, endpoint).map(Some),
        other => Err(format!("no handler registered for plugin type: {other} at socket {}", socket.display())),
    };
    let error = taken.as_ref().err().cloned().unwrap_or_default();
    let status = RegistrationStatus { plugin_registered: taken.is_ok(), error };
    // Whoever hears that it was refused ends, and comes again when it likes.
    ask::<StatusSeen>(socket, "NotifyRegistrationStatus", &status).await?;
    taken.map_err(|text| Status::new(Code::UNKNOWN, text).into())
}

async fn ask<A: Message + Default>(socket: &Path, method: &str, request: &impl Message) -> Result<A, CallError> {
    let late = |_| Status::new(Code::DEADLINE_EXCEEDED, "context deadline exceeded");
    let method = format!("{SERVICE}/{method}");
    let call = async { Connection::open(socket).await?.call(&method, request).await };
    timeout(SHORT, call).await.map_err(late)?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_made_anew_registers_again() {
        let sockets = |all: &[(&str, u64)]| -> Sockets {
            all.iter().map(|(path, inode)| (PathBuf::from(path), (*inode, 0, 0))).collect()
        };
        let known = sockets(&[("/a", 1), ("/b", 2), ("/c", 3)]);
        let found = sockets(&[("/a", 1), ("/b", 9), ("/d", 4)]);
        assert_eq!(lost(&known, &found), BTreeSet::from([PathBuf::from("/b"), PathBuf::from("/c")]));
    }
}
