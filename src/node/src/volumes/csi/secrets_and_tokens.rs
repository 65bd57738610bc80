//! The credentials that are passed to a CSI driver: referenced Secrets, and tokens of the pod's ServiceAccount.

use std::collections::BTreeMap;

use client::Api;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::ByteString;
use k8s_openapi::api::authentication::v1::{BoundObjectReference, TokenRequest, TokenRequestSpec, TokenRequestStatus};
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};

use super::mount::CsiMount;
use super::volume_spec::SecretName;
use super::{CsiError, CsiManager};

pub(super) type StringMap = BTreeMap<String, String>;

/// A token is renewed after this time, whatever its lifetime.
const MAX_AGE_SECONDS: i64 = 24 * 3600;

/// The cached tokens of one volume, encoded as the driver expects them.
pub(super) struct CachedTokens {
    text: String,
    refresh_at: Timestamp,
}

impl CsiManager {
    pub(super) async fn secret(&self, wanted: Option<&SecretName>) -> Result<StringMap, CsiError> {
        let Some((namespace, name)) = wanted else { return Ok(StringMap::new()) };
        let shown = || format!("{namespace}/{name}");
        let api: Api<Secret> = Api::namespaced(self.client.clone(), namespace);
        let found = api.get_opt(name).await.map_err(CsiError::api(format!("secret {}", shown())))?;
        let data = found.ok_or_else(|| CsiError::NoSecret(shown()))?.data.unwrap_or_default();
        let text = |(key, value): (String, ByteString)| {
            let value = String::from_utf8(value.0).map_err(|_| CsiError::Binary(shown()));
            value.map(|value| (key, value))
        };
        data.into_iter().map(text).collect()
    }

    /// The tokens by audience. They are cached for four fifths of their lifetime.
    pub(super) async fn tokens(&self, mount: &CsiMount) -> Result<Option<String>, CsiError> {
        let wanted = mount.driver_spec.token_requests.as_deref().unwrap_or_default();
        if wanted.is_empty() {
            return Ok(None);
        }
        let mut cached = mount.tokens.lock().await;
        let now = Timestamp::now();
        if let Some(tokens) = cached.as_ref().filter(|tokens| tokens.refresh_at > now) {
            return Ok(Some(tokens.text.clone()));
        }
        let (mut all, mut life) = (BTreeMap::new(), MAX_AGE_SECONDS);
        for request in wanted {
            let (token, seconds) = self.token(mount, &request.audience, request.expiration_seconds).await?;
            all.insert(request.audience.clone(), token);
            life = life.min(seconds.max(0) * 4 / 5);
        }
        let text = serde_json::to_string(&all).map_err(|_| CsiError::Interrupted)?;
        let refresh_at = now.checked_add(SignedDuration::from_secs(life)).unwrap_or(now);
        *cached = Some(CachedTokens { text: text.clone(), refresh_at });
        Ok(Some(text))
    }

    async fn token(
        &self,
        mount: &CsiMount,
        audience: &str,
        seconds: Option<i64>,
    ) -> Result<(TokenRequestStatus, i64), CsiError> {
        let meta = &mount.pod.metadata;
        let account = mount.pod.spec.as_ref().and_then(|spec| spec.service_account_name.as_deref());
        let account = account.filter(|name| !name.is_empty()).unwrap_or("default");
        let request = TokenRequest {
            spec: Some(TokenRequestSpec {
                audiences: (!audience.is_empty()).then(|| vec![audience.to_owned()]),
                expiration_seconds: seconds.or(Some(3600)),
                bound_object_ref: Some(BoundObjectReference {
                    api_version: Some("v1".to_owned()),
                    kind: Some("Pod".to_owned()),
                    name: meta.name.clone(),
                    uid: meta.uid.clone(),
                }),
                ..TokenRequestSpec::default()
            }),
            ..TokenRequest::default()
        };
        let api: Api<ServiceAccount> =
            Api::namespaced(self.client.clone(), meta.namespace.as_deref().unwrap_or_default());
        let response = api.create_token_request(account, &request).await;
        let response = response.map_err(CsiError::api(format!("a token of service account {account}")))?;
        let life = response.spec.and_then(|spec| spec.expiration_seconds).unwrap_or(3600);
        Ok((response.status.unwrap_or_default(), life))
    }
}
