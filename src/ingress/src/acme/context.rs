//! The cluster's side of an ACME order: the account's Secrets, the challenge responses and the certificate's Secret.

use super::order::{Account, AccountKey, CHALLENGE_TYPES, ChallengeKind};
use super::renewal_info::certificate_id;
use super::signing::{ExternalAccount, Registration};
use super::{CHALLENGES, NAMESPACE, dialer, is_due};
use crate::classes;
use crate::compile::{AcmeCertificate, AcmeIssuer, ISSUED};
use anyhow::{Context, ensure};
use client::Api;
use futures::future::BoxFuture;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::networking::v1::IngressClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::Client;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

const ACCOUNT: &str = "rk-acme-account";
const KEY: &str = "key";
/// The IngressClass annotation that names the Secret with the external account, which is in [`NAMESPACE`].
const EXTERNAL_ACCOUNT: &str = "rk.io/acme-eab-secret";
const DIRECTORY: &str = "rk.io/acme-directory";
/// Time for challenge responses to reach all nodes.
const PROPAGATION_DELAY: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// For a whole order, with all the delays that the CA requests.
const ORDER_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A certificate from the CA, in PEM.
pub(super) struct IssuedCertificate {
    hosts: Vec<String>,
    chain: String,
    key: String,
}

/// The cluster access that orders share.
pub(super) struct OrderContext {
    client: Client,
    /// Challenge responses, by the namespace of the order.
    responses: Mutex<HashMap<String, BTreeMap<String, String>>>,
    /// Certificates whose Secret could not be written, by the namespace and name of the Secret.
    unsaved: Mutex<HashMap<(String, String), IssuedCertificate>>,
}

impl OrderContext {
    pub(super) fn new(client: Client) -> Self {
        Self { client, responses: Mutex::default(), unsaved: Mutex::default() }
    }

    pub(super) fn unsaved(&self) -> MutexGuard<'_, HashMap<(String, String), IssuedCertificate>> {
        self.unsaved.lock()
    }

    /// Writes a certificate to the Secret. Runs `order` only if no earlier attempt left a certificate for these hosts.
    pub(super) async fn issue(
        &self,
        wanted: &AcmeCertificate,
        order: impl Future<Output = anyhow::Result<(String, String)>>,
    ) -> anyhow::Result<()> {
        let secret = (wanted.namespace.clone(), wanted.secret.clone());
        let unsaved = self.unsaved().remove(&secret).filter(|issued| {
            // A write that timed out may have succeeded.
            let is_saved = wanted.chain.as_ref() == Some(&issued.chain);
            issued.hosts == wanted.hosts && !is_saved && !is_due(&issued.chain, None, Timestamp::now())
        });
        let issued = match unsaved {
            Some(issued) => issued,
            None => {
                let (chain, key) = order.await?;
                IssuedCertificate { hosts: wanted.hosts.clone(), chain, key }
            }
        };
        let stored = self.store(wanted, issued.chain.clone(), issued.key.clone()).await;
        if stored.is_err() {
            self.unsaved().insert(secret, issued);
        }
        stored.with_context(|| format!("cannot write Secret {}", wanted.secret))
    }

    /// Returns a new certificate chain and its key.
    pub(super) async fn order(
        &self,
        wanted: &AcmeCertificate,
        acme_issuer: &AcmeIssuer,
    ) -> anyhow::Result<(String, String)> {
        ensure!(!wanted.hosts.is_empty(), "spec.tls of the Ingress lists no hosts");
        let is_wild = wanted.hosts.iter().any(|host| host.starts_with("*."));
        ensure!(!is_wild, "wildcard hosts need a dns-01 challenge, which is not supported; list each host by name");
        let key = self.account_key().await.context("cannot load the ACME account key")?;
        let external_account = self.external_account(&acme_issuer.directory).await?;
        let (dialer, registration) = (dialer()?, Registration { email: acme_issuer.email.clone(), external_account });
        let mut account = Account::open(dialer, &acme_issuer.directory, key, registration, POLL_INTERVAL).await?;
        let namespace = wanted.namespace.as_str();
        let publish = move |responses: Vec<(String, String)>| -> BoxFuture<'_, anyhow::Result<()>> {
            Box::pin(async move {
                self.responses.lock().insert(namespace.to_owned(), responses.into_iter().collect());
                self.publish().await?;
                tokio::time::sleep(PROPAGATION_DELAY).await;
                Ok(())
            })
        };
        let ways = CHALLENGE_TYPES
            .into_iter()
            .filter(|way| acme_issuer.challenge.as_ref().is_none_or(|only| only == way.name()));
        let ways: Vec<ChallengeKind> = ways.collect();
        ensure!(!ways.is_empty(), "unsupported ACME challenge type; use http-01 or tls-alpn-01");
        let replaces = wanted.chain.as_deref().and_then(certificate_id);
        let obtained =
            tokio::time::timeout(ORDER_TIMEOUT, account.obtain(&wanted.hosts, replaces.as_ref(), &ways, &publish))
                .await;
        let was_present = self.responses.lock().remove(namespace).is_some();
        if was_present && let Err(error) = self.publish().await {
            tracing::warn!(
                error = format!("{error:#}"),
                "cannot remove the ACME challenge responses from the ConfigMap"
            );
        }
        obtained.context("the ACME order did not finish in time")?
    }

    /// The external account of the IngressClass that configures this directory.
    async fn external_account(&self, directory: &str) -> anyhow::Result<Option<ExternalAccount>> {
        let api: Api<IngressClass> = Api::all(self.client.clone());
        let all = api.list(&ListParams::default()).await.context("cannot list the IngressClasses")?;
        let name = all.iter().filter(|class| classes::is_own(class)).find_map(|class| {
            let annotations = class.metadata.annotations.as_ref()?;
            annotations.get(DIRECTORY).filter(|url| *url == directory).and(annotations.get(EXTERNAL_ACCOUNT)).cloned()
        });
        let Some(name) = name else { return Ok(None) };
        let failed = || format!("read the external account binding from Secret {NAMESPACE}/{name}");
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), NAMESPACE);
        let secret = secrets.get(&name).await.with_context(failed)?;
        ExternalAccount::from_secret(&secret).map(Some).with_context(failed)
    }

    async fn account_key(&self) -> anyhow::Result<AccountKey> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), NAMESPACE);
        loop {
            if let Some(kept) = secrets.get_opt(ACCOUNT).await? {
                let bytes = kept
                    .data
                    .as_ref()
                    .and_then(|data| data.get(KEY))
                    .context("Secret kube-system/rk-acme-account has no \"key\" entry")?;
                return AccountKey::read(&bytes.0);
            }
            let bytes = AccountKey::generate()?;
            let metadata = ObjectMeta { name: Some(ACCOUNT.to_owned()), ..ObjectMeta::default() };
            let data = BTreeMap::from([(KEY.to_owned(), ByteString(bytes.clone()))]);
            let secret = Secret { metadata, data: Some(data), ..Secret::default() };
            match secrets.create(&PostParams::default(), &secret).await {
                // Another order created it first.
                Err(error) if client::retry::is_already_exists(&error) => {}
                created => return created.map_err(Into::into).and_then(|_| AccountKey::read(&bytes)),
            }
        }
    }

    /// Publishes the challenge responses of all orders. The responses are collected after the ConfigMap is read, so
    /// concurrent orders cannot overwrite each other's.
    async fn publish(&self) -> anyhow::Result<()> {
        let maps: Api<ConfigMap> = Api::namespaced(self.client.clone(), NAMESPACE);
        loop {
            let kept = maps.get_opt(CHALLENGES).await?;
            let data = Some(
                self.responses
                    .lock()
                    .values()
                    .flatten()
                    .map(|(token, key_authorization)| (token.clone(), key_authorization.clone()))
                    .collect(),
            );
            let written = match kept {
                Some(kept) => maps.replace(CHALLENGES, &PostParams::default(), &ConfigMap { data, ..kept }).await,
                None => {
                    let metadata = ObjectMeta { name: Some(CHALLENGES.to_owned()), ..ObjectMeta::default() };
                    maps.create(&PostParams::default(), &ConfigMap { metadata, data, ..ConfigMap::default() }).await
                }
            };
            match written {
                Err(error) if client::retry::is_conflict(&error) || client::retry::is_already_exists(&error) => {}
                written => return written.map(drop).map_err(Into::into),
            }
        }
    }

    async fn store(&self, wanted: &AcmeCertificate, chain: String, key: String) -> anyhow::Result<()> {
        let secrets: Api<Secret> = Api::namespaced(self.client.clone(), &wanted.namespace);
        let text = |text: String| ByteString(text.into_bytes());
        let data = BTreeMap::from([("tls.crt".to_owned(), text(chain)), ("tls.key".to_owned(), text(key))]);
        let annotations = Some(BTreeMap::from([(ISSUED.to_owned(), "true".to_owned())]));
        let metadata = ObjectMeta { name: Some(wanted.secret.clone()), annotations, ..ObjectMeta::default() };
        let type_ = Some("kubernetes.io/tls".to_owned());
        let secret = Secret { metadata, data: Some(data), type_, ..Secret::default() };
        if wanted.chain.is_none() {
            secrets.create(&PostParams::default(), &secret).await?;
        } else {
            secrets.patch(&wanted.secret, &PatchParams::default(), &Patch::Merge(json!({"data": secret.data}))).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use client::testing::FakeApi;

    #[tokio::test]
    async fn a_failed_write_of_the_secret_causes_no_new_order() {
        let (fake, now) = (FakeApi::new(), Timestamp::now());
        let context = OrderContext::new(fake.client());
        let ca = pki::Ca::from_pem(&pki::Ca::generate("authority", now).unwrap()).unwrap();
        let chain = ca.issue(&pki::Leaf::Client(pki::Identity::new("web", &[])), now).unwrap().cert_pem;
        let wanted = |host: &str| AcmeCertificate {
            namespace: "shop".into(),
            ingress: "web".into(),
            secret: "web".into(),
            hosts: vec![host.into()],
            chain: None,
        };
        let order = |key: &str| std::future::ready(anyhow::Ok((chain.clone(), key.to_owned())));
        let metadata = ObjectMeta { namespace: Some("shop".into()), name: Some("web".into()), ..ObjectMeta::default() };
        fake.put(&Secret { metadata, ..Secret::default() }).unwrap();
        context.issue(&wanted("a"), order("for other hosts")).await.unwrap_err();
        context.issue(&wanted("b"), order("first")).await.unwrap_err();
        fake.delete::<Secret>("shop", "web").unwrap();
        context.issue(&wanted("b"), order("second")).await.unwrap();
        assert_eq!(fake.get::<Secret>("shop", "web").unwrap().data.unwrap()["tls.key"].0, b"first");
        assert!(context.unsaved().is_empty());
    }

    #[tokio::test]
    async fn reads_the_external_account_of_the_issuing_class() {
        let fake = FakeApi::new();
        let context = OrderContext::new(fake.client());
        let metadata = json!({"name": "rk", "annotations": {DIRECTORY: "https://ca.test", EXTERNAL_ACCOUNT: "eab"}});
        let class = json!({"metadata": metadata, "spec": {"controller": "rk.io/ingress"}});
        fake.put(&serde_json::from_value::<IngressClass>(class).unwrap()).unwrap();
        assert!(context.external_account("https://other.test").await.unwrap().is_none());
        let error = context.external_account("https://ca.test").await.err().unwrap();
        assert!(error.to_string().contains("kube-system/eab"), "{error:#}");
        let data = json!({"key-id": "aWQ=", "hmac-key": "QUFBQQ=="});
        let secret = json!({"metadata": {"namespace": NAMESPACE, "name": "eab"}, "data": data});
        fake.put(&serde_json::from_value::<Secret>(secret).unwrap()).unwrap();
        assert!(context.external_account("https://ca.test").await.unwrap().is_some());
    }
}
