//! Deletes PodCertificateRequests after 15 minutes, issued or not. Nodes no longer use them by then.

use std::time::Duration;

use client::retry::optional;
use client::{Informer, ObjectKey};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use kube::api::{DeleteParams, Preconditions};

use crate::context::{Context, synced};
use crate::error::ReconcileError;
use crate::runner::{Next, Reconcile};

const REQUEST_TTL: SignedDuration = SignedDuration::from_mins(15);

struct Controller {
    context: Context,
    requests: Informer<PodCertificateRequest>,
}

pub(super) fn start(context: &Context) {
    let requests = context.informers.of::<PodCertificateRequest>();
    let queue = context.queue("podcertificaterequest-cleaner");
    context.feed_own(&requests, &queue);
    let ready = vec![synced(&requests)];
    context.run(queue, Controller { context: context.clone(), requests }, ready);
}

impl Reconcile for Controller {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let Some(request) = self.requests.get_key(&key) else { return Ok(Next::Done) };
        let age = request.metadata.creation_timestamp.as_ref().map(|made| Timestamp::now().duration_since(made.0));
        let left = REQUEST_TTL - age.unwrap_or_default();
        if left.is_positive() {
            return Ok(Next::After(Duration::try_from(left).unwrap_or_default() + Duration::from_secs(1)));
        }
        let preconditions = Preconditions { uid: request.metadata.uid.clone(), resource_version: None };
        let params = DeleteParams { preconditions: Some(preconditions), ..DeleteParams::default() };
        optional(self.context.api::<PodCertificateRequest>(&key.namespace).delete(&key.name, &params).await)?;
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

    #[tokio::test]
    async fn deletes_old_requests() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        start(&Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone()));
        let now = Timestamp::now();
        for (name, made) in [("new", now), ("old", now - REQUEST_TTL)] {
            let meta = json!({"name": name, "namespace": "ns", "creationTimestamp": made});
            let spec = json!({"signerName": "e.com/ca", "podName": "p", "podUID": "p", "serviceAccountName": "a",
                "serviceAccountUID": "a", "nodeName": "n", "nodeUID": "n", "stubPKCS10Request": ""});
            let request = json!({"metadata": meta, "spec": spec});
            fake.put::<PodCertificateRequest>(&serde_json::from_value(request).unwrap()).unwrap();
        }
        let left = |f: &FakeApi| {
            let all = f.list::<PodCertificateRequest>().into_iter();
            let names: Vec<_> = all.filter_map(|request| request.metadata.name).collect();
            (names == ["new"]).then_some(())
        };
        fake.wait_for(left).await.expect("one is left");
        stop.cancel();
    }
}
