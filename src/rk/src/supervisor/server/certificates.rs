//! The certificates that a server issues for itself and for local clients.

use super::Server;
use crate::config::ServerConfig;
use crate::supervisor::certificate_files::ManagedCertificate;
use crate::supervisor::etcd;
use apiserver::FRONT_PROXY;
use jiff::Timestamp;
use membership::join::certificates::CertificateInfo;
use membership::kubeconfig;
use pki::{Identity, KeyCert, Leaf};
use std::sync::Arc;

impl Server {
    /// Lists the serving and admin kubeconfig certificates, for `rk certificate check`.
    pub(super) fn own_certificates(
        &self,
        config: &ServerConfig,
    ) -> Arc<dyn Fn() -> Vec<CertificateInfo> + Send + Sync> {
        let (ca, serving, name, path) =
            (self.ca.clone(), self.serving.clone(), config.name.clone(), config.kubeconfig.clone());
        let data_dir = config.data_dir.clone();
        Arc::new(move || {
            let administrator = kubeconfig::certificate_of_server(&path, &data_dir);
            let held = [("API", Some(serving.pem())), ("kubeconfig", administrator)].into_iter();
            held.filter_map(|(what, pem)| Some(CertificateInfo::from_pem(format!("server {name}: {what}"), &pem?, &ca)))
                .collect()
        })
    }

    /// Issues the certificates that are renewed in the background.
    pub(super) fn issue_files(&self, config: &ServerConfig) -> anyhow::Result<Vec<ManagedCertificate>> {
        let etcd = config.etcd_listen.map(|_| etcd::credentials(config, &self.ca));
        [self.write_kubeconfig(), self.issue_proxy()].into_iter().chain(etcd).collect()
    }

    /// The front-proxy client certificate, for aggregated API servers.
    fn issue_proxy(&self) -> anyhow::Result<ManagedCertificate> {
        let (ca, api, leaf) = (self.ca.clone(), self.api.clone(), Leaf::Client(Identity::new(FRONT_PROXY, &[])));
        ManagedCertificate::new("front proxy", &self.ca, Timestamp::now(), move |now| {
            let KeyCert { key_pem, cert_pem } = ca.issue(&leaf, now)?;
            api.set_front_proxy_certificate(cert_pem.clone(), key_pem);
            Ok(cert_pem)
        })
    }

    fn write_kubeconfig(&self) -> anyhow::Result<ManagedCertificate> {
        let admin = Leaf::Client(Identity::new("system:admin", &["system:masters"]));
        let (ca, kubeconfig) = (self.ca.clone(), self.vip.kubeconfig.clone());
        ManagedCertificate::new("kubeconfig", &self.ca, Timestamp::now(), move |now| {
            let KeyCert { key_pem, cert_pem } = ca.issue(&admin, now)?;
            kubeconfig.set_credentials(ca.cert_pem().into(), cert_pem.clone().into(), key_pem.into())?;
            Ok(cert_pem)
        })
    }
}
