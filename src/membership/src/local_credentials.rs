//! The saved credentials and server list of the agent or witness on this machine, for commands that query the cluster
//! with that machine's own permissions. Nothing here changes a file.

use crate::{server_list, witness};
use client::{Credentials, HttpsConfig, ServerList};
use pki::{KeyCert, files};
use std::path::Path;

/// Not `Debug`, because of the key.
pub struct LocalCredentials {
    pub ca_pem: String,
    pub client: KeyCert,
    /// The URLs of the last known servers.
    pub servers: Vec<String>,
}

impl LocalCredentials {
    /// `None` if the agent has not joined.
    pub fn of_agent(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        let path = |name: &str| data_dir.join("agent/pki").join(name);
        let Some(cert_pem) = files::read_if_present(&path("client.crt"))? else { return Ok(None) };
        Ok(Some(Self {
            ca_pem: files::read(&path("ca.crt"))?,
            client: KeyCert { key_pem: files::read(&path("client.key"))?, cert_pem },
            servers: server_list::load(&server_list::path(data_dir)).servers,
        }))
    }

    /// `None` if the witness has not joined.
    pub fn of_witness(data_dir: &Path) -> anyhow::Result<Option<Self>> {
        witness::enrollment::local_credentials(data_dir)
    }

    /// The settings for a client of one server.
    pub fn https(&self, server: &str) -> HttpsConfig {
        let KeyCert { key_pem, cert_pem } = self.client.clone();
        HttpsConfig {
            servers: ServerList::new(vec![server.to_owned()]),
            ca_pem: self.ca_pem.clone().into_bytes(),
            credentials: Credentials::Certificate { cert_pem: cert_pem.into_bytes(), key_pem: key_pem.into_bytes() },
            by_name: true,
        }
    }
}
