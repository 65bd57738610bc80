//! The server's side: admits a witness, issues its certificates, and asks it to renew them.

use super::{PATH, TLS_NAME, WitnessRequest, WitnessResponse, identity, token_secret};
use crate::join::server::{basic, is_reserved_name};
use crate::members::join_api::{MembershipApi, MembershipError, check_version};
use crate::members::{CERTIFICATES_PATH, peer_requests};
use http::Method;
use jiff::Timestamp;
use objects::names::dns1123_subdomain;
use pki::{JoinToken, Leaf};
use storage::{Member, MemberError};

impl MembershipApi {
    /// Adds a witness that has a token, or renews the certificates of the witness that is a member. `certified` is the
    /// member name in the caller's certificate.
    pub async fn admit_witness(
        &self,
        authorization: Option<&str>,
        certified: Option<&str>,
        body: &[u8],
    ) -> Result<WitnessResponse, MembershipError> {
        // This read is linearizable, so the membership and the CA below are current too.
        let server_token = self.tokens.current().await?.server;
        let has_token = authorization.and_then(basic).is_some_and(|(_, secret)| self.admits(&server_token, &secret));
        if !has_token && certified.is_none() {
            return Err(MembershipError::WitnessToken);
        }
        let request: WitnessRequest =
            serde_json::from_slice(body).map_err(|_| MembershipError::Malformed("the request is malformed"))?;
        let (name, addresses) = (request.name.as_str(), request.address.iter().map(ToString::to_string).collect());
        let member = Member { name: Member::witness_name(name, request.id), addresses };
        // A removed witness still has its certificate, so only the token can add a member.
        if !has_token && (request.address.is_some() || certified != Some(&member.name)) {
            return Err(MembershipError::WitnessToken);
        }
        if !dns1123_subdomain(name).is_empty() || is_reserved_name(name) {
            return Err(MembershipError::Malformed("invalid witness name: choose another with --node-name"));
        }
        self.authority.catch_up();
        let response = self.certify_witness(&member.name, &request.request)?;
        if request.address.is_some() {
            check_version(&host::version(), &request.version)?;
            self.add_witness(request.id, member).await?;
        } else if !self.store.members().iter().any(|known| known.id == request.id && known.member.name == member.name) {
            return Err(MembershipError::NoSuchMember(name.to_owned()));
        }
        Ok(response)
    }

    /// Whether this is the secret of the witness token or of the server token.
    fn admits(&self, server_token: &JoinToken, secret: &str) -> bool {
        let is_secret = |expected: String| JoinToken::new(&[], "", &expected).has_secret(secret);
        server_token.has_secret(secret) || token_secret(server_token, &self.service_account_key).is_ok_and(is_secret)
    }

    fn certify_witness(&self, name: &str, request: &str) -> Result<WitnessResponse, MembershipError> {
        let sign = |leaf| {
            let signed = self.ca.sign_request(request, &leaf, Timestamp::now(), self.joins.certificate_life);
            signed.map_err(|_| MembershipError::Malformed("the certificate signing request is invalid"))
        };
        let serving =
            Leaf::Peer { identity: identity(name), dns_names: vec![TLS_NAME.to_owned()], addresses: Vec::new() };
        let cluster = self.store.cluster();
        Ok(WitnessResponse {
            cluster: cluster.id,
            generation: cluster.generation,
            ca_cert: self.ca.cert_pem().to_owned(),
            client_cert: sign(Leaf::Client(identity(name)))?,
            serving_cert: sign(serving)?,
        })
    }

    async fn add_witness(&self, id: u64, member: Member) -> Result<(), MembershipError> {
        let name = member.host_name().to_owned();
        if let Some(server) = self.store.members().into_iter().find(|known| known.member.name == name) {
            return Err(MembershipError::NameTaken { name, address: server.member.addresses.join(", ") });
        }
        let responses = peer_requests::get_from_servers::<()>(&self.store, &self.credentials, PATH).await.into_iter();
        let outdated = responses.filter(|(_, response)| response.as_ref().is_err_and(peer_requests::is_unsupported));
        let outdated: Vec<_> = outdated.map(|(name, _)| name).collect();
        if !outdated.is_empty() {
            return Err(MembershipError::NoWitnessSupport(outdated.join(", ")));
        }
        match self.store.add_member(id, member).await {
            Err(MemberError::NameInUse { name, .. }) => {
                return Err(MembershipError::SecondWitness(
                    Member { name, ..Member::default() }.host_name().to_owned(),
                ));
            }
            outcome => outcome?,
        }
        tracing::info!(witness = %name, id = format!("{id:016x}"), "registered a witness as a cluster member");
        Ok(())
    }

    /// Makes the witness, if there is one, renew its certificates. It also checks the CA at every start.
    pub(crate) async fn request_witness_renewal(&self) {
        for witness in self.store.members().iter().filter(|known| known.member.is_witness()) {
            if let Err(error) = peer_requests::send(&self.credentials, witness, Method::POST, CERTIFICATES_PATH).await {
                let (witness, error) = (witness.member.host_name(), format!("{error:#}"));
                tracing::warn!(%witness, %error, "cannot ask the witness to renew its certificates");
            }
        }
    }
}
