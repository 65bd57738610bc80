//! Runs the Ingress proxy on the sockets that rk passes.

use std::collections::BTreeMap;
use std::io;

use parking_lot::Mutex;
use proxy::{Proxy, ProxyListener, Table};
use rustls::RootCertStore;

use super::service::Sockets;
use crate::config::SystemRoots;
use crate::kind::proxy_budget;
use crate::{ListenerMode, Socket, SocketId};

/// The proxy takes a function without state as its source of CA certificates.
static SYSTEM_ROOTS: Mutex<Option<SystemRoots>> = Mutex::new(None);

fn system_roots() -> RootCertStore {
    SYSTEM_ROOTS.lock().clone().unwrap_or_default().into()
}

#[derive(Default)]
pub(super) struct ProxyService {
    proxy: Option<Proxy>,
    listeners: BTreeMap<SocketId, Listener>,
}

struct Listener {
    socket: Socket,
    mode: ListenerMode,
    handle: ProxyListener,
}

impl ProxyService {
    pub(super) async fn configure(
        &mut self,
        table: Table,
        ports: &BTreeMap<u16, ListenerMode>,
        roots: SystemRoots,
        sockets: &Sockets,
    ) -> io::Result<()> {
        let proxy = match &mut self.proxy {
            Some(proxy) => proxy,
            none => {
                let backends = egress::tls::Verifier::no_checks().into_config().map_err(io::Error::other)?;
                let proxy = Proxy::new(&backends).map_err(io::Error::other)?;
                none.insert(proxy.with_system_roots(system_roots).with_memory_budget(proxy_budget()))
            }
        };
        *SYSTEM_ROOTS.lock() = Some(roots);
        proxy.set(table);
        let mode_of = |id| match id {
            SocketId::Tcp(address) => ports.get(&address.port()).copied().unwrap_or_default(),
            _ => ListenerMode::default(),
        };
        for (id, listener) in std::mem::take(&mut self.listeners) {
            if sockets.get(&id).is_some_and(|socket| socket.is_same(&listener.socket)) && listener.mode == mode_of(id) {
                self.listeners.insert(id, listener);
            } else {
                listener.handle.close().await;
            }
        }
        for (id, socket) in sockets {
            if self.listeners.contains_key(id) {
                continue;
            }
            let (fd, mode) = (socket.fd.try_clone()?, mode_of(*id));
            let handle = match id {
                SocketId::Udp { destination, .. } => proxy.serve_datagrams(fd.into(), *destination)?,
                _ => proxy.serve(fd.into(), mode.tls, mode.dedicated)?,
            };
            self.listeners.insert(*id, Listener { socket: socket.clone(), mode, handle });
        }
        Ok(())
    }

    pub(super) fn metrics(&self) -> String {
        self.proxy.as_ref().map(Proxy::metrics).unwrap_or_default()
    }

    pub(super) async fn drain(self) {
        let listeners = self.listeners.into_values().map(|listener| listener.handle).collect();
        if let Some(proxy) = self.proxy {
            proxy.drain(listeners).await;
        }
    }
}
