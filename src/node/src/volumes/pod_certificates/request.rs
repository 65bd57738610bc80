//! One PodCertificateRequest, from generating the key to the signer's response.

use std::time::Duration;

use client::informer::Endpoint;
use client::{Api, Change, Informer, Scope};
use jiff::SignedDuration;
use k8s_openapi::ByteString;
use k8s_openapi::api::certificates::v1::{
    PodCertificateRequest, PodCertificateRequestSpec, PodCertificateRequestStatus,
};
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ObjectMeta, PostParams};
use kube::{Resource, ResourceExt};
use pki::pod_key::{KeyType, PodKey};
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::{CertificateError, Credentials, IssuedCertificate, JITTER_SECS};
use crate::volumes::{VolumeContext, trust_bundles};

/// Generating an RSA key takes seconds of CPU, so a node generates one at a time. Other key types do not wait.
static RSA_KEYGEN_SLOT: Semaphore = Semaphore::const_new(1);
/// The cluster deletes the request after this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20 * 60);

pub(super) struct CertificateRequest {
    client: kube::Client,
    tasks: TaskTracker,
    stop: CancellationToken,
    kind: KeyType,
    /// The public key and the ServiceAccount's UID are filled in later.
    request: PodCertificateRequest,
}

fn failed(what: &'static str) -> impl Fn(kube::Error) -> CertificateError {
    move |error| CertificateError::Failed(format!("{what}: {}", client::format_error(&error)))
}

impl CertificateRequest {
    pub(super) fn new(
        context: &VolumeContext,
        pod: &Pod,
        projection: &PodCertificateProjection,
    ) -> Result<Self, CertificateError> {
        let kind = KeyType::named(&projection.key_type);
        let kind =
            kind.ok_or_else(|| CertificateError::Failed(format!("unknown key type {:?}", projection.key_type)))?;
        let node = context.own_node().and_then(|node| node.metadata.uid.clone());
        let node =
            node.ok_or_else(|| CertificateError::Failed("this node's Node object is not known yet".to_owned()))?;
        let (name, uid) = (pod.name_any(), pod.uid().unwrap_or_default());
        let account = pod.spec.as_ref().and_then(|spec| spec.service_account_name.clone());
        let owner = OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Pod".to_owned(),
            name: name.clone(),
            uid: uid.clone(),
            ..OwnerReference::default()
        };
        let metadata = ObjectMeta {
            generate_name: Some("req-".to_owned()),
            namespace: pod.namespace(),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        };
        let spec = PodCertificateRequestSpec {
            signer_name: projection.signer_name.clone(),
            pod_name: name,
            pod_uid: uid,
            service_account_name: account.unwrap_or_default(),
            node_name: context.config.name.clone(),
            node_uid: node,
            max_expiration_seconds: projection.max_expiration_seconds,
            unverified_user_annotations: projection.user_annotations.clone(),
            ..PodCertificateRequestSpec::default()
        };
        let request = PodCertificateRequest { metadata, spec, status: None };
        let (client, tasks, stop) = (context.client.clone(), context.tasks.clone(), context.stop.clone());
        Ok(CertificateRequest { client, tasks, stop, kind, request })
    }

    pub(super) async fn execute(mut self) -> Result<IssuedCertificate, CertificateError> {
        let namespace = self.request.namespace().unwrap_or_default();
        let accounts: Api<ServiceAccount> = Api::namespaced(self.client.clone(), &namespace);
        let account = accounts.get(&self.request.spec.service_account_name).await;
        let account = account.map_err(failed("while fetching service account"))?;
        self.request.spec.service_account_uid = account.uid().unwrap_or_default();
        let PodKey { key_pem, request } = generate_key(self.kind).await?;
        self.request.spec.stub_pkc_s10_request = ByteString(request);
        let requests: Api<PodCertificateRequest> = Api::namespaced(self.client.clone(), &namespace);
        let made = requests.create(&PostParams::default(), &self.request).await;
        let made = made.map_err(failed("while creating PodCertificateRequest"))?;
        let response = tokio::time::timeout(REQUEST_TIMEOUT, self.wait_for_status(&namespace, &made.name_any())).await;
        let status = response.unwrap_or(Err(CertificateError::Pending(made.spec.signer_name)))?;
        issued(key_pem, status)
    }

    /// Waits until the request is issued, denied or failed.
    async fn wait_for_status(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<PodCertificateRequestStatus, CertificateError> {
        let stop = self.stop.child_token();
        let _stop = stop.clone().drop_guard();
        let fields = format!("metadata.name={name},spec.nodeName={}", self.request.spec.node_name);
        let path = PodCertificateRequest::url_path(&(), Some(namespace));
        let endpoint = Endpoint::new(path).scoped(&Scope::fields(fields));
        let requests: Informer<PodCertificateRequest> = Informer::start(&self.client, endpoint, &self.tasks, stop);
        let mut changes = requests.subscribe();
        while let Some(change) = changes.next().await {
            if matches!(change, Change::Deleted(_)) {
                return Err(CertificateError::Failed(format!("PodCertificateRequest {name:?} was deleted")));
            }
            let status = change.object().status.clone().unwrap_or_default();
            if status.conditions.as_ref().is_some_and(|conditions| !conditions.is_empty()) {
                return Ok(status);
            }
        }
        Err(CertificateError::Failed("the node is stopping".to_owned()))
    }
}

async fn generate_key(kind: KeyType) -> Result<PodKey, CertificateError> {
    let is_slow = matches!(kind, KeyType::Rsa3072 | KeyType::Rsa4096);
    let _permit = if is_slow { RSA_KEYGEN_SLOT.acquire().await.ok() } else { None };
    let made = tokio::task::spawn_blocking(move || kind.generate()).await;
    let made = made.map_err(|error| CertificateError::Failed(format!("while generating a key: {error}")))?;
    made.map_err(|error| CertificateError::Failed(format!("while generating a key: {error}")))
}

fn issued(key: String, status: PodCertificateRequestStatus) -> Result<IssuedCertificate, CertificateError> {
    let Some(end) = status.conditions.into_iter().flatten().next() else {
        return Err(CertificateError::Failed("the signer's response has no condition".to_owned()));
    };
    match (status.certificate_chain, status.begin_refresh_at) {
        (Some(chain), Some(due)) if end.type_ == "Issued" => {
            let later = SignedDuration::from_secs(rand::random_range(0..JITTER_SECS));
            let credentials = Credentials { key, chain: trust_bundles::certificates(&chain).collect() };
            Ok(IssuedCertificate { credentials, refresh_at: due.0.checked_add(later).unwrap_or(due.0) })
        }
        _ => {
            let (end, reason, message) = (end.type_.to_lowercase(), end.reason, end.message);
            Err(CertificateError::Refused { end, reason, message })
        }
    }
}

#[cfg(test)]
mod tests {
    use client::testing::FakeApi;
    use serde_json::json;

    use super::*;

    fn order(fake: &FakeApi) -> CertificateRequest {
        let spec = json!({"signerName": "e.com/ca", "podName": "p", "podUID": "p", "serviceAccountName": "web",
            "serviceAccountUID": "", "nodeName": "n", "nodeUID": "n", "stubPKCS10Request": ""});
        let request = json!({"metadata": {"generateName": "req-", "namespace": "ns"}, "spec": spec});
        CertificateRequest {
            client: fake.client(),
            tasks: TaskTracker::new(),
            stop: CancellationToken::new(),
            kind: KeyType::Ed25519,
            request: serde_json::from_value(request).unwrap(),
        }
    }

    /// The result of a request that gets this status.
    async fn outcome(status: serde_json::Value) -> Result<IssuedCertificate, CertificateError> {
        let fake = FakeApi::new();
        let account = json!({"metadata": {"name": "web", "namespace": "ns", "uid": "w"}});
        fake.put::<ServiceAccount>(&serde_json::from_value(account).unwrap()).unwrap();
        let waiting = tokio::spawn(order(&fake).execute());
        let mut asked = fake.wait_for(|f| f.list::<PodCertificateRequest>().pop()).await.expect("a request");
        assert_eq!(asked.spec.service_account_uid, "w");
        assert!(pki::pod_key::requested(&asked.spec.stub_pkc_s10_request.0).is_ok());
        asked.status = Some(serde_json::from_value(status).unwrap());
        fake.put(&asked).unwrap();
        waiting.await.unwrap()
    }

    #[tokio::test]
    async fn fast_key_types_do_not_wait_for_rsa() {
        let _slow = RSA_KEYGEN_SLOT.acquire().await;
        let quick = tokio::time::timeout(Duration::from_secs(30), generate_key(KeyType::Ed25519)).await;
        assert!(quick.is_ok_and(|made| made.is_ok()));
    }

    #[tokio::test]
    async fn issued_certificate_is_returned_with_its_key() {
        let condition = |kind: &str| {
            json!([{"type": kind, "status": "True", "reason": "R", "message": "M",
                    "lastTransitionTime": "2026-01-01T00:00:00Z"}])
        };
        let chain = "a note\n-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        let status = json!({"conditions": condition("Issued"), "certificateChain": chain,
                            "beginRefreshAt": "2026-01-01T00:00:00Z"});
        let issued = outcome(status).await.unwrap();
        assert!(issued.credentials.key.starts_with("-----BEGIN PRIVATE KEY-----"));
        assert_eq!(issued.credentials.chain, chain.strip_prefix("a note\n").unwrap());
        let refused = outcome(json!({"conditions": condition("Denied")})).await.err().expect("a refusal");
        assert_eq!(refused.to_string(), "PodCertificateRequest was permanently denied: reason=\"R\" message=\"M\"");
    }
}
