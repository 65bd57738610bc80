//! Deletes expired join tokens: Secrets of type `bootstrap.kubernetes.io/token` in kube-system.

use std::time::Duration;

use client::retry::optional;
use client::{Informer, ObjectKey, Scope};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, Preconditions};

use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};

const TYPE: &str = "bootstrap.kubernetes.io/token";
const NAMESPACE: &str = "kube-system";

struct Controller {
    context: Context,
    tokens: Informer<Secret>,
}

pub(crate) fn start(context: &Context) {
    let scope = Scope { fields: Some(format!("type={TYPE}")), ..Scope::namespace(NAMESPACE) };
    let tokens = context.informers.scoped::<Secret>(scope);
    let queue = context.queue("token-cleaner");
    context.feed_own(&tokens, &queue);
    let ready = vec![synced(&tokens)];
    context.run(queue, Controller { context: context.clone(), tokens }, ready);
}

/// Time until deletion; `None` if the token never expires. A token with an invalid expiration counts as expired.
fn time_left(secret: &Secret, now: Timestamp) -> Option<SignedDuration> {
    let end = secret.data.as_ref()?.get("expiration").filter(|end| !end.0.is_empty())?;
    let end = std::str::from_utf8(&end.0).ok().and_then(|end| end.parse::<Timestamp>().ok());
    Some(end.map_or(SignedDuration::ZERO, |end| end.duration_since(now)))
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(secret) = self.tokens.get_key(&key).filter(|secret| secret.type_.as_deref() == Some(TYPE)) else {
            return Ok(Next::Done);
        };
        let Some(left) = time_left(&secret, Timestamp::now()) else { return Ok(Next::Done) };
        if left.is_positive() {
            return Ok(Next::After(Duration::try_from(left).unwrap_or_default()));
        }
        let (uid, resource_version) = (secret.metadata.uid.clone(), secret.metadata.resource_version.clone());
        let params =
            DeleteParams { preconditions: Some(Preconditions { uid, resource_version }), ..DeleteParams::default() };
        optional(self.context.api::<Secret>(&key.namespace).delete(&key.name, &params).await)?;
        tracing::info!(token = %key.name, "deleted expired join token");
        Ok(Next::Done)
    }
}

#[cfg(test)]
mod tests {
    use client::Informers;
    use client::testing::FakeApi;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::Config;

    fn secret(name: &str, kind: &str, end: Timestamp) -> Secret {
        let mut secret: Secret =
            serde_json::from_value(json!({"metadata": {"name": name, "namespace": NAMESPACE}, "type": kind})).unwrap();
        let end = k8s_openapi::ByteString(end.to_string().into_bytes());
        secret.data = Some([("expiration".to_owned(), end)].into());
        secret
    }

    #[tokio::test]
    async fn deletes_only_expired_tokens() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        let now = Timestamp::now();
        fake.put(&secret("other", "Opaque", now)).unwrap();
        fake.put(&secret("later", TYPE, now + SignedDuration::from_hours(1))).unwrap();
        fake.put(&secret("soon", TYPE, now + SignedDuration::from_secs(1))).unwrap();
        fake.put(&secret("over", TYPE, now - SignedDuration::from_secs(1))).unwrap();
        let names = |f: &FakeApi| f.list::<Secret>().into_iter().filter_map(|s| s.metadata.name).collect::<Vec<_>>();
        fake.wait_for(|f| (names(f) == ["later", "other"]).then_some(())).await.expect("two are left");
        stop.cancel();
    }
}
