//! Writes the admin kubeconfig when its credentials or the cluster's virtual IP change.

use crate::config::ServerConfig;
use client::Kubeconfig;
use host::startup_requirements;
use membership::{kubeconfig, server_list};
use parking_lot::Mutex;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

pub(super) struct AdminKubeconfig {
    path: PathBuf,
    mode: u32,
    group: Option<u32>,
    /// The API address for clients on this host.
    local: SocketAddr,
    content: Mutex<Content>,
}

#[derive(Default)]
struct Content {
    /// The kubeconfig for the local address. `None` until the first certificate is issued.
    local: Option<Kubeconfig>,
    vip: Option<IpAddr>,
}

impl AdminKubeconfig {
    pub(super) fn new(config: &ServerConfig, port: u16) -> Self {
        Self {
            path: config.kubeconfig.clone(),
            mode: config.kubeconfig_mode,
            group: config.kubeconfig_group,
            local: SocketAddr::new(startup_requirements::local_address(config.listen).ip(), port),
            content: Mutex::default(),
        }
    }

    /// All arguments are PEM.
    pub(super) fn set_credentials(&self, ca_pem: Vec<u8>, cert_pem: Vec<u8>, key_pem: Vec<u8>) -> anyhow::Result<()> {
        let server = format!("https://{}", self.local);
        self.update(|content| content.local = Some(Kubeconfig { server, ca_pem, cert_pem, key_pem }))
    }

    pub(super) fn set_vip(&self, vip: Option<IpAddr>) -> anyhow::Result<()> {
        self.update(|content| content.vip = vip)
    }

    fn update(&self, change: impl FnOnce(&mut Content)) -> anyhow::Result<()> {
        let mut content = self.content.lock();
        change(&mut content);
        let Some(local) = &content.local else { return Ok(()) };
        let server = content.vip.map_or_else(|| local.server.clone(), |ip| server_list::url(ip, self.local.port()));
        kubeconfig::write_local_server(&self.path, &server, &local.server)?;
        kubeconfig::write(&self.path, &Kubeconfig { server, ..local.clone() }, self.mode, self.group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubectl_uses_the_virtual_ip_and_local_commands_use_the_local_server() {
        let directory = tempfile::tempdir().unwrap();
        let (path, copy) = (directory.path().join("rk.yaml"), directory.path().join("copy.yaml"));
        let local = SocketAddr::from(([127, 0, 0, 1], 6443));
        let file = AdminKubeconfig { path: path.clone(), mode: 0o600, group: None, local, content: Mutex::default() };
        let servers = || {
            std::fs::copy(&path, &copy).unwrap();
            [&path, &copy].map(|path| kubeconfig::read(path).unwrap().server)
        };
        file.set_vip(Some(IpAddr::from([192, 0, 2, 100]))).unwrap();
        file.set_credentials(b"ca".to_vec(), b"cert".to_vec(), b"key".to_vec()).unwrap();
        assert_eq!(servers(), ["https://127.0.0.1:6443", "https://192.0.2.100:6443"]);
        file.set_vip(None).unwrap();
        assert_eq!(servers(), ["https://127.0.0.1:6443"; 2]);
        assert_eq!(std::fs::read_dir(directory.path()).unwrap().count(), 2, "only the kubeconfig and its copy remain");
    }
}
