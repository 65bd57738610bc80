//! Vendors' device plugins: they register at the kubelet's socket, and serve what rk asks at one of their own.
//!
//! A plugin's connection is its life: when the list of its devices ends, nobody gets them any more; five minutes later they
//! are forgotten. When rk starts, it clears away the sockets of before and makes its own anew, by which plugins know
//! that they have to register again.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use async_trait::async_trait;
use client::chain;
use futures::FutureExt;
use futures::future::BoxFuture;
use prost::Message;
use runtime::spec::{Device, Mount, MountKind, Propagation, StatedNode};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::edits::Edits;
use super::ledger::Unit;
use super::wire::{
    AllocateResponse, Allocated, ByContainer, DeviceList, Nothing, PluginDevice, PluginOptions, PreferContainer,
    PreferRequest, RegisterRequest, Units,
};
use super::{Devices, Source, SourceError};
use crate::devices::DeviceContext;
use crate::plugins::grpc::client::{CallError, Connection};
use crate::plugins::grpc::server::{self, Methods};
use crate::plugins::grpc::{Code, Status};
use crate::plugins::wire::PluginInfo;

const VERSION: &str = "v1beta1";
const SERVICE: &str = "v1beta1.DevicePlugin";
/// A plugin may begin to serve only after its registration was answered.
const TIME_TO_SERVE: Duration = Duration::from_secs(10);
/// For what a plugin answers from memory.
const SHORT: Duration = Duration::from_secs(10);
/// For work on devices, such as loading a program into them.
const LONG: Duration = Duration::from_secs(120);
/// Until the devices of a plugin that is gone are not even counted any more.
const GRACE: Duration = Duration::from_secs(300);
/// Until the socket's place is tried again, which somebody else has.
const OCCUPIED: Duration = Duration::from_secs(60);

/// Serves registrations for ever.
pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    let (devices, folder) = (context.devices.clone(), context.config.kubelet_root.join("device-plugins"));
    run(devices, folder).boxed()
}

pub(super) async fn run(devices: Arc<Devices>, folder: PathBuf) {
    let socket = folder.join("kubelet.sock");
    let mut told = false;
    loop {
        let error = match clear(&folder, &socket).and_then(|()| server::listen(&socket)) {
            Ok(listener) => server::serve(listener, methods(devices.clone(), folder.clone())).await,
            Err(error) => error,
        };
        if !std::mem::replace(&mut told, true) {
            tracing::warn!(socket = %socket.display(), %error, "device plugins cannot register here; trying again");
        }
        sleep(OCCUPIED).await;
    }
}

/// Removes what plugins of before listened at: some look at that alone.
fn clear(folder: &Path, socket: &Path) -> io::Result<()> {
    if std::os::unix::net::UnixStream::connect(socket).is_ok() {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    for entry in std::fs::read_dir(folder).into_iter().flatten().flatten() {
        if entry.file_type()?.is_socket() {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn methods(devices: Arc<Devices>, folder: PathBuf) -> Methods {
    // By resource: a plugin that comes again takes the place of its former self.
    let plugins: Arc<Mutex<BTreeMap<String, AbortOnDropHandle<()>>>> = Arc::default();
    Arc::new(move |method, message| {
        let register = || {
            if method != "v1beta1.Registration/Register" {
                return Err(server::unknown(&method));
            }
            let request: RegisterRequest = server::request(message)?;
            let socket = check(&request, &folder)?;
            if devices.is_own(&request.resource_name) {
                let text = format!("{} needs no device plugin: rk offers it by itself", request.resource_name);
                return Err(Status::new(Code::ALREADY_EXISTS, text));
            }
            tracing::info!(resource = %request.resource_name, "device plugin registers");
            let resource = request.resource_name.clone();
            let task = AbortOnDropHandle::new(tokio::spawn(follow(devices.clone(), request, socket)));
            plugins.lock().unwrap_or_else(PoisonError::into_inner).insert(resource, task);
            server::answer(&Nothing {})
        };
        std::future::ready(register()).boxed()
    })
}

/// Takes up a plugin that registered by a socket of its own ([`crate::plugins`]). What is returned stays with it.
pub(crate) fn welcome(
    devices: &Arc<Devices>,
    info: &PluginInfo,
    endpoint: PathBuf,
) -> Result<BoxFuture<'static, ()>, String> {
    let versions = &info.supported_versions;
    let version = versions.iter().find(|version| *version == VERSION).or(versions.first()).cloned().unwrap_or_default();
    let request = RegisterRequest { version, resource_name: info.name.clone(), ..RegisterRequest::default() };
    admissible(&request).map_err(|status| status.message)?;
    if devices.is_own(&request.resource_name) {
        return Err(format!("{} needs no device plugin: rk offers it by itself", request.resource_name));
    }
    tracing::info!(resource = %request.resource_name, "device plugin registers");
    Ok(follow(devices.clone(), request, endpoint).boxed())
}

/// Where the plugin listens, if it may register.
fn check(request: &RegisterRequest, folder: &Path) -> Result<PathBuf, Status> {
    admissible(request)?;
    let endpoint = Path::new(&request.endpoint);
    if endpoint.components().count() == 0 || !endpoint.components().all(|part| matches!(part, Component::Normal(_))) {
        let text = format!("the endpoint {:?} is no socket in the kubelet's folder", request.endpoint);
        return Err(Status::new(Code::UNKNOWN, text));
    }
    Ok(folder.join(endpoint))
}

fn admissible(request: &RegisterRequest) -> Result<(), Status> {
    let refused = |text| Err(Status::new(Code::UNKNOWN, text));
    if request.version != VERSION {
        return refused(format!(
            "requested API version {:?} is not supported by kubelet. Supported version is {VERSION:?}",
            request.version
        ));
    }
    let name = &request.resource_name;
    if !crate::node_status::extended::is_extended(name) || name.starts_with("requests.") || name.len() > 253 {
        return refused(format!("the ResourceName {name:?} is invalid"));
    }
    Ok(())
}

/// Stays with one plugin until it is gone, and its devices are forgotten.
async fn follow(devices: Arc<Devices>, request: RegisterRequest, socket: PathBuf) {
    let resource = request.resource_name;
    let plugin = match connect(&socket, request.options.unwrap_or_default()).await {
        Ok(plugin) => plugin,
        Err(error) => {
            tracing::warn!(%resource, error = %chain(&error), "device plugin does not answer");
            devices.abandon(&resource);
            return retire(&devices, &resource).await;
        }
    };
    let connection = plugin.connection.clone();
    let source: Arc<dyn Source> = Arc::new(plugin);
    devices.connect(&resource, &source);
    let end = match listen(&devices, &resource, &source, &connection).await {
        Ok(()) => "it has ended".to_owned(),
        Err(error) => chain(&error),
    };
    tracing::warn!(%resource, end, "device plugin is gone");
    devices.disconnect(&resource, &source);
    retire(&devices, &resource).await;
}

/// Forgets the resource after a while. When its plugin registers again, this is given up.
async fn retire(devices: &Devices, resource: &str) {
    sleep(GRACE).await;
    devices.forget(resource);
}

/// Passes on the plugin's lists of its units, for as long as there are any.
async fn listen(
    devices: &Devices,
    resource: &str,
    source: &Arc<dyn Source>,
    connection: &Connection,
) -> Result<(), CallError> {
    let first = async {
        let mut lists = connection.stream::<DeviceList>(&format!("{SERVICE}/ListAndWatch"), &Nothing {}).await?;
        let list = lists.next().await?;
        Ok::<_, CallError>((lists, list))
    };
    tokio::pin!(first);
    let begun = timeout(SHORT, &mut first).await;
    let (mut lists, mut list) = match begun {
        Ok(begun) => begun?,
        Err(_) => {
            devices.doubt(resource, source);
            first.await?
        }
    };
    while let Some(DeviceList { devices: found }) = list {
        devices.announce(resource, source, found.into_iter().map(unit).collect());
        list = lists.next().await?;
    }
    Ok(())
}

async fn connect(socket: &Path, registered: PluginOptions) -> Result<Plugin, CallError> {
    let (deadline, mut pause) = (Instant::now() + TIME_TO_SERVE, Duration::from_millis(20));
    let connection = loop {
        match Connection::open(socket).await {
            Err(_) if Instant::now() < deadline => sleep(pause).await,
            connected => break connected?,
        }
        pause = (pause * 2).min(Duration::from_secs(1));
    };
    let plugin = Plugin { connection, options: registered };
    match plugin.ask(SHORT, "GetDevicePluginOptions", &Nothing {}).await {
        Err(error) if error.is_unimplemented() => Ok(plugin),
        options => Ok(Plugin { options: options?, ..plugin }),
    }
}

fn unit(device: PluginDevice) -> Unit {
    let numa = device.topology.into_iter().flat_map(|topology| topology.nodes).map(|node| node.id).collect();
    Unit { id: device.id, healthy: device.health == "Healthy", numa }
}

struct Plugin {
    connection: Connection,
    options: PluginOptions,
}

impl Plugin {
    async fn ask<A: Message + Default>(
        &self,
        time: Duration,
        name: &str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let late = |_| Status::new(Code::DEADLINE_EXCEEDED, "context deadline exceeded");
        timeout(time, self.connection.call(&format!("{SERVICE}/{name}"), request)).await.map_err(late)?
    }
}

#[async_trait]
impl Source for Plugin {
    async fn prefer(&self, free: &[String], must: &[String], count: usize) -> Vec<String> {
        if !self.options.preferred_allocation {
            return Vec::new();
        }
        let size = i32::try_from(count).unwrap_or(i32::MAX);
        let container = PreferContainer { available: free.to_vec(), must_include: must.to_vec(), size };
        let request = PreferRequest { containers: vec![container] };
        match self.ask::<ByContainer>(SHORT, "GetPreferredAllocation", &request).await {
            Ok(answer) => answer.containers.into_iter().next().map(|units| units.ids).unwrap_or_default(),
            Err(error) => {
                tracing::warn!(error = %chain(&error), "a device plugin has no preference");
                Vec::new()
            }
        }
    }

    async fn allocate(&self, units: &[String]) -> Result<Edits, SourceError> {
        let request = ByContainer { containers: vec![Units { ids: units.to_vec() }] };
        let answer: AllocateResponse = self.ask(LONG, "Allocate", &request).await?;
        let container = answer.containers.into_iter().next();
        Ok(edits(container.ok_or("the device plugin's answer is about no container")?))
    }

    async fn prepare(&self, units: &[String], _env: &[String]) -> Result<Edits, SourceError> {
        if self.options.pre_start_required {
            let request = Units { ids: units.to_vec() };
            self.ask::<Nothing>(LONG, "PreStartContainer", &request).await?;
        }
        Ok(Edits::default())
    }
}

fn edits(said: Allocated) -> Edits {
    let devices = said.devices.into_iter().map(|node| Device {
        host_path: node.host_path.into(),
        container_path: node.container_path.into(),
        permissions: if node.permissions.is_empty() { "rwm".to_owned() } else { node.permissions },
        stated: StatedNode::default(),
    });
    let mounts = said.mounts.into_iter().map(|mount| Mount {
        destination: mount.container_path.into(),
        kind: MountKind::Bind { source: mount.host_path.into(), recursive_readonly: false },
        readonly: mount.read_only,
        propagation: Propagation::Private,
    });
    Edits {
        defaults: said.envs.into_iter().collect(),
        devices: devices.collect(),
        mounts: mounts.collect(),
        annotations: said.annotations.into_iter().collect(),
        cdi: said.cdi_devices.into_iter().map(|device| device.name).collect(),
        ..Edits::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_may_register_is_told_where_it_is_reached() {
        let request = |version: &str, endpoint: &str, resource: &str| RegisterRequest {
            version: version.into(),
            endpoint: endpoint.into(),
            resource_name: resource.into(),
            options: None,
        };
        let checked = |request| check(&request, Path::new("/plugins")).map_err(|status| status.message);
        assert_eq!(checked(request(VERSION, "x.sock", "example.com/x")).unwrap(), Path::new("/plugins/x.sock"));
        let other = checked(request("v1alpha", "x.sock", "example.com/x")).unwrap_err();
        assert_eq!(
            other,
            r#"requested API version "v1alpha" is not supported by kubelet. Supported version is "v1beta1""#
        );
        for resource in ["cpu", "kubernetes.io/x", "requests.example.com/x"] {
            assert!(checked(request(VERSION, "x.sock", resource)).unwrap_err().contains("is invalid"), "{resource}");
        }
        for endpoint in ["", "../x.sock", "/run/x.sock"] {
            assert!(checked(request(VERSION, endpoint, "example.com/x")).is_err(), "{endpoint}");
        }
    }
}
