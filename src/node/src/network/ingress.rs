//! Ingresses, served by every node: the proxy listens on the ports 80 and 443 while there is one that is rk's to serve, and
//! on those that Gateways ask for.
//!
//! ```text
//! on servers:  Ingresses, Services, Secrets ─► compile ─► pieces ─┐ (/rk/v1/ingress)
//! on nodes:                                      proxy::Proxy ◄┘
//! ```
//!
//! What Ingresses mean is worked out by the servers, so that nodes see the certificates that they need and no other Secret.

mod ports;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use client::{Informer, chain};
use futures::StreamExt as _;
use ingress::pieces::{self, Addresses, Datagrams, Doors, Line, PATH, Pieces};
use k8s_openapi::api::core::v1::Service;
use net::Net;
use proxy::Proxy;
use tokio::sync::watch;

use crate::context::{Context, deref_to_base};
use crate::network::endless::{self, BrokenOff};
use crate::network::services::moved;

/// The handles that the Ingress proxy needs.
pub(crate) struct IngressContext {
    pub(crate) base: Arc<Context>,
    pub(crate) net: Net,
    pub(crate) services: Informer<Service>,
    pub(crate) ingresses: Arc<Ingresses>,
}

deref_to_base!(IngressContext);

/// The node's proxy, and what the network leads to it.
#[derive(Default)]
pub(crate) struct Ingresses {
    /// Once it has had something to do.
    proxy: OnceLock<Arc<Proxy>>,
    led: watch::Sender<Led>,
}

/// What comes to addresses of Gateways, and is the proxy's.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Led {
    /// The ports that are open for connections.
    pub(crate) addresses: Addresses,
    /// Ports for datagrams, each with that of the node where they are taken.
    pub(crate) datagrams: BTreeMap<SocketAddr, u16>,
}

impl Ingresses {
    /// In the Prometheus text format.
    pub(crate) fn metrics(&self) -> String {
        self.proxy.get().map(|proxy| proxy.metrics()).unwrap_or_default()
    }

    pub(crate) fn led(&self) -> watch::Receiver<Led> {
        self.led.subscribe()
    }

    fn lead(&self, change: impl FnOnce(&mut Led)) {
        self.led.send_if_modified(|known| {
            let before = known.clone();
            change(known);
            *known != before
        });
    }
}

/// What the proxy is to be reached by.
#[derive(Clone, Default, PartialEq, Eq)]
struct Wanted {
    doors: Doors,
    datagrams: Datagrams,
    addresses: Addresses,
}

/// Serves until the node stops.
pub(crate) fn start(context: &Arc<IngressContext>) {
    let (tasks, stop, context) = (&context.tasks, context.stop.clone(), Arc::clone(context));
    tasks.spawn(async move { stop.run_until_cancelled(run(&context)).await });
}

async fn run(context: &IngressContext) {
    let wanted = watch::Sender::new(Wanted::default());
    context.node.synced().await;
    let (doors, datagrams) = (wanted.subscribe(), wanted.subscribe());
    tokio::join!(follow(context, &wanted), ports::keep(context, doors), ports::keep_datagrams(context, datagrams));
}

/// The proxy, made when it is first needed.
fn proxy(context: &IngressContext) -> Option<&Arc<Proxy>> {
    let slot = &context.ingresses.proxy;
    if slot.get().is_none() {
        let tls = egress::tls::Verifier::no_checks().into_config().map_err(|error| chain(&error));
        match tls.and_then(|tls| Proxy::new(&tls).map_err(|error| chain(&error))) {
            Ok(proxy) => drop(slot.set(Arc::new(proxy.believing(egress::authorities)))),
            Err(error) => tracing::error!(%error, "Ingresses are not served"),
        }
    }
    slot.get()
}

async fn follow(context: &IngressContext, wanted: &watch::Sender<Wanted>) {
    let mut backoff = endless::backoff();
    loop {
        let mut told = false;
        let Err(error) = read(context, wanted, &mut told).await;
        if told {
            backoff.reset();
        }
        // What was told last goes on being served.
        tracing::debug!(error = %chain(&error), "what servers tell of Ingresses begins anew");
        tokio::time::sleep(backoff.next_delay()).await;
    }
}

async fn read(
    context: &IngressContext,
    wanted: &watch::Sender<Wanted>,
    told: &mut bool,
) -> Result<std::convert::Infallible, BrokenOff> {
    let mut lines = endless::lines(&context.client, PATH).await?;
    let (mut pieces, mut is_whole) = (Pieces::new(), false);
    let (mut nodes, mut here) = (context.node.subscribe(), places(context));
    loop {
        let line = tokio::select! {
            line = lines.next() => line.ok_or(BrokenOff::Ended)??,
            // A cloud's controller may tell of an address long after the node has come.
            is_alive = moved(&mut nodes, || places(context) != here) => {
                if !is_alive {
                    return Err(BrokenOff::Ended);
                }
                here = places(context);
                if is_whole {
                    set(context, &pieces, wanted);
                }
                continue;
            }
        };
        is_whole = match serde_json::from_str(&line)? {
            Line::Set(key, piece) => {
                pieces.insert(key, piece);
                false
            }
            Line::Gone(key) => {
                pieces.remove(&key);
                false
            }
            Line::Complete => true,
            Line::Off => {
                pieces.clear();
                true
            }
        };
        if is_whole {
            set(context, &pieces, wanted);
        }
        *told = true;
    }
}

fn set(context: &IngressContext, pieces: &Pieces, wanted: &watch::Sender<Wanted>) {
    let mut table = pieces::table(pieces);
    let (outside, inside) = places(context);
    pieces::lead_in(&mut table, &outside, &inside);
    let (doors, datagrams) = (pieces::doors(pieces), pieces::datagrams(pieces));
    // None is made to serve nothing.
    let is_needed = !doors.is_empty() || !datagrams.is_empty() || context.ingresses.proxy.get().is_some();
    if is_needed && let Some(proxy) = proxy(context) {
        tracing::debug!(routes = table.routes.len(), "routes of Ingresses set");
        proxy.set(table);
    }
    let now = Wanted { doors, datagrams, addresses: pieces::addresses(pieces) };
    wanted.send_if_modified(|before| {
        let differs = *before != now;
        *before = now;
        differs
    });
}

/// The addresses by which the world outside knows this node, and those at which packets arrive here.
fn places(context: &IngressContext) -> (Vec<IpAddr>, Vec<IpAddr>) {
    let node = context.own_node();
    let addresses = node.iter().filter_map(|node| node.status.as_ref()).flat_map(|one| one.addresses.iter().flatten());
    let outside = addresses.filter(|one| one.type_ == "ExternalIP").filter_map(|one| one.address.parse().ok());
    (outside.collect(), context.ips())
}
