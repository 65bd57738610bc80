//! Opens the DNS server's sockets in the node's DNS pod, and redirects the queries of other pods to them.
//!
//! Without the redirect, queries reach the server on the host. The pod's address comes from the CNI plugin's result, and
//! never from the API. This task does not wait for the DNS process, so the redirect ends as soon as the pod does.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use client::backoff::Backoff;
use client::{ObjectKey, Subscription, format_error};
use dataplane::{Socket, SocketId};
use k8s_openapi::api::core::v1::Pod;
use runtime::{Event, PodPhase};
use tokio::sync::broadcast;

use super::{DnsContext, INITIAL_RETRY_DELAY, MAX_RETRY_DELAY, PORT};
use crate::network::sleep;
use crate::pods::static_pods::mirrored;

/// The sockets in one sandbox of the DNS pod.
pub(crate) struct PodListener {
    sandbox: Sandbox,
    pub(super) sockets: [Socket; 2],
}

#[derive(Clone, PartialEq)]
struct Sandbox {
    ip: Ipv4Addr,
    /// The network namespace of the pod's shim. It also distinguishes sandboxes that have the same address.
    netns: PathBuf,
}

/// Takes over the sockets and the redirect of the previous rk process.
pub(super) async fn resume(context: &DnsContext) {
    let Some(sandbox) = context.pod.as_deref().and_then(|pod| sandbox_of(context, pod)) else { return };

    match listen(context, Some(&sandbox)).await {
        Ok(()) => redirect(context, Some(sandbox.ip)).await,
        Err(error) => tracing::debug!(%error, "cannot listen in the DNS pod during startup"),
    }
}

/// Follows the DNS pod until the node stops.
pub(super) async fn run(context: &DnsContext) {
    let Some(defined) = context.pod.as_deref() else { return };
    let key = ObjectKey::of(defined);
    let uid = defined.metadata.uid.as_deref().unwrap_or_default();

    context.pods.synced().await;
    let mut changes = context.pods.subscribe();
    let mut mirror_changes = context.pod_sources.subscribe_to_api();
    let mut events = context.runtime.events();
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, MAX_RETRY_DELAY);

    loop {
        let pod = context.pods.get_key(&key).filter(|pod| pod.metadata.uid == defined.metadata.uid);
        let retry = match sync(context, pod.as_deref()).await {
            Ok(()) => {
                backoff.reset();
                None
            }
            Err(error) => {
                tracing::warn!(pod = %key, %error, "cannot listen in the DNS pod, so NetworkPolicies may block DNS; retrying");
                Some(backoff.next_delay())
            }
        };

        let is_alive = tokio::select! {
            changed = pod_changed(&mut changes, &key) => changed.is_some(),
            changed = pod_changed(&mut mirror_changes, &key) => changed.is_some(),
            is_alive = sandbox_changed(&mut events, uid) => is_alive,
            () = sleep(retry) => true,
        };
        if !is_alive {
            return;
        }
    }
}

async fn sync(context: &DnsContext, pod: Option<&Pod>) -> io::Result<()> {
    let sandbox = pod.and_then(|pod| sandbox_of(context, pod));
    listen(context, sandbox.as_ref()).await?;

    // Some plugins drop all traffic to a pod that is not in the API.
    let ip = sandbox.map(|sandbox| sandbox.ip).filter(|ip| pod.is_some_and(|pod| is_published(context, pod, *ip)));
    redirect(context, ip).await;
    Ok(())
}

/// The pod's sandbox, once it has its network. DNS does not depend on the state of the container.
fn sandbox_of(context: &DnsContext, pod: &Pod) -> Option<Sandbox> {
    let uid = pod.metadata.uid.as_deref()?;
    let status = context.runtime.pod_status(&uid.into()).ok()?;
    if status.phase != PodPhase::Ready {
        return None;
    }

    let ip = context.cni_networks.ips(uid).iter().find_map(|ip| ip.parse().ok())?;
    Some(Sandbox { ip, netns: format!("/proc/{}/ns/net", status.shim_pid).into() })
}

/// Whether the mirror pod has this address.
fn is_published(context: &DnsContext, pod: &Pod, ip: Ipv4Addr) -> bool {
    let mirror = context.pod_sources.api_pod(context, &ObjectKey::of(pod));
    let Some(mirror) = mirror.filter(|mirror| mirrored(mirror) == pod.metadata.uid.as_ref()) else { return false };

    let mut published = mirror.status.iter().flat_map(|status| status.pod_ips.iter().flatten());
    published.any(|published| published.ip.parse() == Ok(ip))
}

/// Moves the sockets to this sandbox. Queries wait in the kernel until the DNS process has them.
async fn listen(context: &DnsContext, sandbox: Option<&Sandbox>) -> io::Result<()> {
    if context.pod_listener.borrow().as_ref().map(|listener| &listener.sandbox) == sandbox {
        return Ok(());
    }

    redirect(context, None).await;
    context.pod_listener.send_if_modified(|listener| listener.take().is_some());
    let Some(sandbox) = sandbox else { return Ok(()) };

    let address = SocketAddr::from((sandbox.ip, PORT));
    let destination = context.config.cluster_dns.first().map(|vip| SocketAddr::new(*vip, PORT));
    let open = |id| context.data_plane.dns.open_in(&sandbox.netns, id);
    let sockets = [open(SocketId::Udp { address, destination })?, open(SocketId::Tcp(address))?];

    context.pod_listener.send_replace(Some(PodListener { sandbox: sandbox.clone(), sockets }));
    tracing::info!(%address, "cluster DNS listens in the DNS pod");
    Ok(())
}

async fn redirect(context: &DnsContext, ip: Option<Ipv4Addr>) {
    // The next update of the rules tries again.
    if let Err(error) = context.net.set_dns_pod(ip).await {
        tracing::warn!(error = %format_error(&error), "cannot update the rule for the DNS pod");
    }
}

/// `None` if the informer has stopped.
async fn pod_changed(changes: &mut Subscription<Pod>, key: &ObjectKey) -> Option<()> {
    while ObjectKey::of(&**changes.next().await?.object()) != *key {}
    Some(())
}

/// Waits for a runtime event of this pod, which arrives without a server too. False if the runtime has stopped.
async fn sandbox_changed(events: &mut broadcast::Receiver<Event>, uid: &str) -> bool {
    loop {
        match events.recv().await {
            Ok(
                Event::ContainerStarted { pod, .. } | Event::ContainerExited { pod, .. } | Event::PodGone { pod, .. },
            ) if pod.as_str() != uid => {}
            Err(broadcast::error::RecvError::Closed) => return false,
            _ => return true,
        }
    }
}
