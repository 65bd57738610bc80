//! The server's side of `rk certificate`: lists certificates and performs rotation steps ([`super::cluster_ca`]).

use super::cluster_ca::RotationStep;
use super::join_api::{MembershipApi, MembershipError};
use super::{CERTIFICATES_PATH, peer_requests};
use crate::join::certificates::{CertificateInfo, short_ca_hash};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};

#[derive(Debug, Serialize, Deserialize)]
pub struct RotationRequest {
    pub step: RotationStep,
    /// Proceed even if some certificates are still from the old CA.
    #[serde(default)]
    pub force: bool,
}

/// The data that `rk certificate check` shows.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct CertificateList {
    /// The trusted CAs. The signing CA is last.
    pub authorities: Vec<CertificateInfo>,
    pub leaves: Vec<CertificateInfo>,
}

impl MembershipApi {
    /// Lists this server's certificates if `here`, otherwise the whole cluster's.
    pub async fn certificates(&self, here: bool) -> Result<CertificateList, MembershipError> {
        let mut leaves = (self.own_leaves)();
        if !here {
            leaves.extend(self.peer_certificates().await.into_iter().flat_map(|(name, response)| match response {
                Ok(leaves) => leaves,
                Err(error) => {
                    tracing::debug!(server = %name, error = format!("{error:#}"), "cannot get the certificates of a server");
                    // Show the failure as a row.
                    vec![CertificateInfo { holder: format!("server {name}: not responding"), end: None, authority: None }]
                }
            }));
            leaves.extend(self.joins.node_certificates().await.map_err(MembershipError::Joins)?);
        }
        let trusted = self.ca.trusted();
        let authorities =
            trusted.iter().map(|der| CertificateInfo::from_pem("authority".to_owned(), &pki::leaf::pem(der), &self.ca));
        Ok(CertificateList { authorities: authorities.collect(), leaves })
    }

    /// The certificates of the other servers, by server name.
    async fn peer_certificates(&self) -> Vec<(String, anyhow::Result<Vec<CertificateInfo>>)> {
        let path = format!("{CERTIFICATES_PATH}?here");
        let response =
            peer_requests::get_from_all::<CertificateList>(&self.store, &self.credentials, &path).await.into_iter();
        response.map(|(name, response)| (name, response.map(|response| response.leaves))).collect()
    }

    /// Performs a rotation step. The old CA is not removed while certificates depend on it.
    pub async fn advance(&self, body: &[u8]) -> Result<(), MembershipError> {
        let RotationRequest { step, force } =
            serde_json::from_slice(body).map_err(|_| MembershipError::Malformed("the request is malformed"))?;
        if step == RotationStep::Successor {
            // A server whose version supports only one CA could no longer authenticate anyone.
            let path = format!("{CERTIFICATES_PATH}?here");
            let response = peer_requests::get_from_servers::<CertificateList>(&self.store, &self.credentials, &path)
                .await
                .into_iter();
            let is_older =
                |response: &anyhow::Result<_>| response.as_ref().err().is_some_and(peer_requests::is_unsupported);
            let older: Vec<_> = response.filter(|(_, response)| is_older(response)).map(|(name, _)| name).collect();
            if !older.is_empty() {
                return Err(MembershipError::OutdatedServers(older.join(", ")));
            }
        }
        if step == RotationStep::Alone && !force {
            let newest = Some(short_ca_hash(self.ca.signer()));
            let leaves = self.certificates(false).await?.leaves.into_iter();
            let behind: Vec<_> = leaves.filter(|held| held.authority != newest).map(|held| held.holder).collect();
            if !behind.is_empty() {
                self.request_witness_renewal().await;
                // Request renewal again, in case the server that started the rotation was interrupted.
                self.joins
                    .request_renewal(Timestamp::now(), newest.as_deref())
                    .await
                    .map_err(MembershipError::Joins)?;
                return Err(MembershipError::OldCaInUse(behind.join(", ")));
            }
        }
        let now = Timestamp::now();
        self.authority.advance(step, &self.tokens, &self.keys, now).await?;
        tracing::info!(?step, "performed a certificate rotation step");
        self.request_witness_renewal().await;
        if step != RotationStep::Alone {
            self.joins.request_renewal(now, None).await.map_err(MembershipError::Joins)?;
        }
        Ok(())
    }
}
