//! The kubelet side of the device plugin API. Plugins register at the kubelet's socket and serve requests on a socket
//! of their own.
//!
//! When a plugin's ListAndWatch stream ends, its devices become unavailable, and five minutes later they are forgotten.
//! At startup, rk deletes the old sockets and recreates its own, which signals the plugins to register again.

use std::collections::BTreeMap;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::fs::FileTypeExt;
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use client::backoff::Backoff;
use client::format_error;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use prost::Message;
use runtime::spec::{Device, DeviceOverrides, Mount, MountKind, Propagation};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::allocations::DeviceUnit;
use super::container_edits::DeviceEdits;
use super::proto::{
    AllocateResponse, ContainerAllocateResponse, ContainerPreferredAllocationRequest, DeviceIds, DeviceIdsByContainer,
    DevicePluginOptions, EmptyMessage, ListAndWatchResponse, PluginDevice, PreferredAllocationRequest, RegisterRequest,
};
use super::{DeviceManager, DeviceProvider, ProviderError};
use crate::devices::DeviceContext;
use crate::grpc::client::{CallError, Connection};
use crate::grpc::server::{self, Methods};
use crate::grpc::{Code, Status};
use crate::plugin_watcher::proto::PluginInfo;

const VERSION: &str = "v1beta1";
const SERVICE: &str = "v1beta1.DevicePlugin";
/// A plugin may start serving only after its registration has been answered.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// For calls that a plugin answers from memory.
const SHORT_CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// For calls that operate on devices, such as loading a program into them.
const LONG_CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long the devices of a disconnected plugin still count towards the capacity.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(300);
/// The delay before binding the socket again when another process is using it.
const BIND_RETRY_DELAY: Duration = Duration::from_secs(60);

/// Serves the registration API. Never returns.
pub(crate) fn task(context: &Arc<DeviceContext>) -> BoxFuture<'static, ()> {
    let (devices, dir) = (context.devices.clone(), context.config.kubelet_root.join("device-plugins"));
    run(devices, dir).boxed()
}

pub(super) async fn run(devices: Arc<DeviceManager>, dir: PathBuf) {
    let socket = dir.join("kubelet.sock");
    let mut logged = false;
    loop {
        let error = match remove_stale_sockets(&dir, &socket).and_then(|()| server::listen(&socket)) {
            Ok(listener) => server::serve(listener, methods(devices.clone(), dir.clone())).await,
            Err(error) => error,
        };
        if !std::mem::replace(&mut logged, true) {
            tracing::warn!(socket = %socket.display(), %error, "cannot serve the device plugin registration socket; retrying");
        }
        sleep(BIND_RETRY_DELAY).await;
    }
}

/// Deletes the plugins' old sockets. Some plugins watch only their own socket to detect a restart.
fn remove_stale_sockets(dir: &Path, socket: &Path) -> io::Result<()> {
    if std::os::unix::net::UnixStream::connect(socket).is_ok() {
        return Err(io::ErrorKind::AddrInUse.into());
    }
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type()?.is_socket() {
            std::fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn methods(devices: Arc<DeviceManager>, dir: PathBuf) -> Methods {
    // By resource. A plugin that registers again replaces its previous instance.
    let plugins: Arc<Mutex<BTreeMap<String, AbortOnDropHandle<()>>>> = Arc::default();
    Arc::new(move |method, message| {
        let register = || {
            if method != "v1beta1.Registration/Register" {
                return Err(server::unknown_method(&method));
            }
            let request: RegisterRequest = server::decode_request(message)?;
            let socket = validate_endpoint(&request, &dir)?;
            if devices.is_builtin(&request.resource_name) {
                let text = format!("{} needs no device plugin: rk has built-in support for it", request.resource_name);
                return Err(Status::new(Code::ALREADY_EXISTS, text));
            }
            tracing::info!(resource = %request.resource_name, "registered device plugin");
            let resource = request.resource_name.clone();
            let task = AbortOnDropHandle::new(tokio::spawn(run_plugin(devices.clone(), request, socket)));
            plugins.lock().insert(resource, task);
            server::encode_response(&EmptyMessage {})
        };
        std::future::ready(register()).boxed()
    })
}

/// Accepts a plugin that registered through the plugin watcher ([`crate::plugin_watcher`]). The returned future serves
/// the plugin.
pub(crate) fn register_plugin(
    devices: &Arc<DeviceManager>,
    info: &PluginInfo,
    endpoint: PathBuf,
) -> Result<BoxFuture<'static, ()>, String> {
    let versions = &info.supported_versions;
    let version = versions.iter().find(|version| *version == VERSION).or(versions.first()).cloned().unwrap_or_default();
    let request = RegisterRequest { version, resource_name: info.name.clone(), ..RegisterRequest::default() };
    validate_registration(&request).map_err(|status| status.message)?;
    if devices.is_builtin(&request.resource_name) {
        return Err(format!("{} needs no device plugin: rk has built-in support for it", request.resource_name));
    }
    tracing::info!(resource = %request.resource_name, "registered device plugin");
    Ok(run_plugin(devices.clone(), request, endpoint).boxed())
}

/// Validates the registration and returns the plugin's socket path.
fn validate_endpoint(request: &RegisterRequest, dir: &Path) -> Result<PathBuf, Status> {
    validate_registration(request)?;
    let endpoint = Path::new(&request.endpoint);
    if endpoint.components().count() == 0 || !endpoint.components().all(|part| matches!(part, Component::Normal(_))) {
        let text = format!("the endpoint {:?} is not a socket in the device plugin directory", request.endpoint);
        return Err(Status::new(Code::UNKNOWN, text));
    }
    Ok(dir.join(endpoint))
}

fn validate_registration(request: &RegisterRequest) -> Result<(), Status> {
    let refused = |text| Err(Status::new(Code::UNKNOWN, text));
    if request.version != VERSION {
        return refused(format!(
            "requested API version {:?} is not supported by kubelet. Supported version is {VERSION:?}",
            request.version
        ));
    }
    let name = &request.resource_name;
    if !crate::node_status::extended_resources::is_extended(name) || name.starts_with("requests.") || name.len() > 253 {
        return refused(format!("the ResourceName {name:?} is invalid"));
    }
    Ok(())
}

/// Serves one plugin until it disconnects and its devices are forgotten.
async fn run_plugin(devices: Arc<DeviceManager>, request: RegisterRequest, socket: PathBuf) {
    let resource = request.resource_name;
    let plugin = match connect(&socket, request.options.unwrap_or_default()).await {
        Ok(plugin) => plugin,
        Err(error) => {
            tracing::warn!(%resource, error = %format_error(&error), "cannot connect to device plugin");
            devices.abandon(&resource);
            return forget_after_grace_period(&devices, &resource).await;
        }
    };
    let connection = plugin.connection.clone();
    let source: Arc<dyn DeviceProvider> = Arc::new(plugin);
    devices.connect(&resource, &source);
    let end = match list_and_watch(&devices, &resource, &source, &connection).await {
        Ok(()) => "the plugin closed its stream".to_owned(),
        Err(error) => format_error(&error),
    };
    tracing::warn!(%resource, end, "device plugin disconnected");
    devices.disconnect(&resource, &source);
    forget_after_grace_period(&devices, &resource).await;
}

/// Forgets the resource after the grace period. This is cancelled if its plugin registers again.
async fn forget_after_grace_period(devices: &DeviceManager, resource: &str) {
    sleep(STOP_GRACE_PERIOD).await;
    devices.forget(resource);
}

/// Applies the plugin's device lists until the ListAndWatch stream ends.
async fn list_and_watch(
    devices: &DeviceManager,
    resource: &str,
    source: &Arc<dyn DeviceProvider>,
    connection: &Connection,
) -> Result<(), CallError> {
    let first = async {
        let mut lists =
            connection.stream::<ListAndWatchResponse>(&format!("{SERVICE}/ListAndWatch"), &EmptyMessage {}).await?;
        let list = lists.next().await?;
        Ok::<_, CallError>((lists, list))
    };
    tokio::pin!(first);
    let begun = timeout(SHORT_CALL_TIMEOUT, &mut first).await;
    let (mut lists, mut list) = match begun {
        Ok(begun) => begun?,
        Err(_) => {
            devices.mark_unavailable(resource, source);
            first.await?
        }
    };
    while let Some(ListAndWatchResponse { devices: found }) = list {
        devices.update_units(resource, source, found.into_iter().map(unit).collect());
        list = lists.next().await?;
    }
    Ok(())
}

async fn connect(socket: &Path, registered: DevicePluginOptions) -> Result<DevicePlugin, CallError> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let mut backoff = Backoff::without_jitter(Duration::from_millis(20), Duration::from_secs(1));
    let connection = loop {
        match Connection::open(socket).await {
            Err(_) if Instant::now() < deadline => backoff.sleep().await,
            connected => break connected?,
        }
    };
    let plugin = DevicePlugin { connection, options: registered };
    match plugin.call(SHORT_CALL_TIMEOUT, "GetDevicePluginOptions", &EmptyMessage {}).await {
        Err(error) if error.is_unimplemented() => Ok(plugin),
        options => Ok(DevicePlugin { options: options?, ..plugin }),
    }
}

fn unit(device: PluginDevice) -> DeviceUnit {
    let numa = device.topology.into_iter().flat_map(|topology| topology.nodes).map(|node| node.id).collect();
    DeviceUnit { id: device.id, healthy: device.health == "Healthy", numa }
}

struct DevicePlugin {
    connection: Connection,
    options: DevicePluginOptions,
}

impl DevicePlugin {
    async fn call<A: Message + Default>(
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
impl DeviceProvider for DevicePlugin {
    async fn preferred_allocation(&self, free: &[String], must: &[String], count: usize) -> Vec<String> {
        if !self.options.preferred_allocation {
            return Vec::new();
        }
        let size = i32::try_from(count).unwrap_or(i32::MAX);
        let container =
            ContainerPreferredAllocationRequest { available: free.to_vec(), must_include: must.to_vec(), size };
        let request = PreferredAllocationRequest { containers: vec![container] };
        match self.call::<DeviceIdsByContainer>(SHORT_CALL_TIMEOUT, "GetPreferredAllocation", &request).await {
            Ok(response) => response.containers.into_iter().next().map(|units| units.ids).unwrap_or_default(),
            Err(error) => {
                tracing::warn!(error = %format_error(&error), "GetPreferredAllocation failed; allocating devices without the plugin's preference");
                Vec::new()
            }
        }
    }

    async fn allocate(&self, units: &[String]) -> Result<DeviceEdits, ProviderError> {
        let request = DeviceIdsByContainer { containers: vec![DeviceIds { ids: units.to_vec() }] };
        let response: AllocateResponse = self.call(LONG_CALL_TIMEOUT, "Allocate", &request).await?;
        let container = response.containers.into_iter().next();
        Ok(edits(container.ok_or("the device plugin's Allocate response contains no container")?))
    }

    async fn prepare(&self, units: &[String]) -> Result<DeviceEdits, ProviderError> {
        if self.options.pre_start_required {
            let request = DeviceIds { ids: units.to_vec() };
            self.call::<EmptyMessage>(LONG_CALL_TIMEOUT, "PreStartContainer", &request).await?;
        }
        Ok(DeviceEdits::default())
    }
}

/// As containerd does, creates a directory for each host path that a plugin mounts but that does not exist. If that fails,
/// the container's start reports the missing path.
pub(super) fn create_missing_sources(mounts: &[Mount]) {
    for mount in mounts {
        if let MountKind::Bind { source, .. } = &mount.kind
            && source.is_absolute()
            && !source.exists()
        {
            drop(std::fs::DirBuilder::new().recursive(true).mode(0o755).create(source));
        }
    }
}

fn edits(allocated: ContainerAllocateResponse) -> DeviceEdits {
    let devices = allocated.devices.into_iter().map(|node| Device {
        host_path: node.host_path.into(),
        container_path: node.container_path.into(),
        permissions: if node.permissions.is_empty() { "rwm".to_owned() } else { node.permissions },
        stated: DeviceOverrides::default(),
    });
    let mounts = allocated.mounts.into_iter().map(|mount| Mount {
        destination: mount.container_path.into(),
        kind: MountKind::Bind { source: mount.host_path.into(), recursive_readonly: false },
        readonly: mount.read_only,
        propagation: Propagation::Private,
    });
    DeviceEdits {
        defaults: allocated.envs.into_iter().collect(),
        devices: devices.collect(),
        mounts: mounts.collect(),
        annotations: allocated.annotations.into_iter().collect(),
        cdi: allocated.cdi_devices.into_iter().map(|device| device.name).collect(),
        ..DeviceEdits::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_registration_and_resolves_endpoint() {
        let request = |version: &str, endpoint: &str, resource: &str| RegisterRequest {
            version: version.into(),
            endpoint: endpoint.into(),
            resource_name: resource.into(),
            options: None,
        };
        let checked = |request| validate_endpoint(&request, Path::new("/plugins")).map_err(|status| status.message);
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

    #[test]
    fn missing_mount_source_becomes_a_directory() {
        let dir = tempfile::tempdir().unwrap();
        let (file, missing) = (dir.path().join("file"), dir.path().join("a/b"));
        std::fs::write(&file, "").unwrap();
        create_missing_sources(&[&file, &missing].map(|source| crate::spec::container::bind(source, "/x", false)));
        assert!(file.is_file() && missing.is_dir());
    }
}
