//! Certificates that a server makes for itself, and for others on its box.

use super::Server;
use crate::config::ServerConfig;
use crate::supervisor::etcd;
use crate::supervisor::files::Issued;
use apiserver::FRONT_PROXY;
use client::Kubeconfig;
use jiff::Timestamp;
use membership::join::certificates::Held;
use membership::kubeconfig;
use pki::{Identity, KeyCert, Leaf};
use std::sync::Arc;

impl Server {
    /// What this server shows, and what others on this box have of it.
    pub(super) fn own_leaves(&self, config: &ServerConfig) -> Arc<dyn Fn() -> Vec<Held> + Send + Sync> {
        let (ca, serving, name, path) =
            (self.ca.clone(), self.serving.clone(), config.name.clone(), config.kubeconfig.clone());
        Arc::new(move || {
            let administrator = kubeconfig::read(&path).ok().and_then(|file| String::from_utf8(file.cert_pem).ok());
            let held = [("API", Some(serving.pem())), ("kubeconfig", administrator)].into_iter();
            held.filter_map(|(what, pem)| Some(Held::of(format!("server {name}: {what}"), &pem?, &ca))).collect()
        })
    }

    /// Certificates for others on this box, in files.
    pub(super) fn issue_files(&self, config: &ServerConfig) -> anyhow::Result<Vec<Issued>> {
        let etcd = config.etcd_listen.map(|_| etcd::credentials(config, &self.ca));
        [self.write_kubeconfig(config), self.issue_proxy()].into_iter().chain(etcd).collect()
    }

    /// What the API server shows to those that it passes requests on to.
    fn issue_proxy(&self) -> anyhow::Result<Issued> {
        let (ca, api, leaf) = (self.ca.clone(), self.api.clone(), Leaf::Client(Identity::new(FRONT_PROXY, &[])));
        Issued::new("front proxy", &self.ca, Timestamp::now(), move |now| {
            let KeyCert { key_pem, cert_pem } = ca.issue(&leaf, now)?;
            api.introduce(cert_pem.clone(), key_pem);
            Ok(cert_pem)
        })
    }

    fn write_kubeconfig(&self, config: &ServerConfig) -> anyhow::Result<Issued> {
        let admin = Leaf::Client(Identity::new("system:admin", &["system:masters"]));
        let local = self.local_address(config);
        let (ca, path, mode) = (self.ca.clone(), config.kubeconfig.clone(), config.kubeconfig_mode);
        let group = config.kubeconfig_group;
        Issued::new("kubeconfig", &self.ca, Timestamp::now(), move |now| {
            let KeyCert { key_pem, cert_pem } = ca.issue(&admin, now)?;
            let kubeconfig = Kubeconfig {
                server: format!("https://{local}"),
                ca_pem: ca.cert_pem().into(),
                cert_pem: cert_pem.clone().into(),
                key_pem: key_pem.into(),
            };
            kubeconfig::write(&path, &kubeconfig, mode, group)?;
            Ok(cert_pem)
        })
    }
}
