//! Keeps a pod's new volumes on one node: the first is provisioned only where the others fit too.

use client::ObjectKey;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use objects::local_volumes::{NODE, is_shared, non_empty_value};
use objects::pods::CachedPod;
use objects::quantity::Quantity;
use objects::shared_volumes::is_exported;
use objects::volumes::is_copy;

use super::{ClaimProvisioner, is_waiting};
use crate::local_volumes::provision::{ProvisionError, disk_of, requested};
use crate::pods;
use crate::pvc_protection::{BY_CLAIM, claims_of};

impl ClaimProvisioner {
    /// Returns `volume`, unless it would pin every waiting pod to a node where its other PVCs do not fit.
    pub(super) fn check_colocation(
        &self,
        claim: &PersistentVolumeClaim,
        volume: PersistentVolume,
    ) -> Result<PersistentVolume, ProvisionError> {
        // A clone cannot be placed anywhere else.
        let node = non_empty_value(&volume.metadata, NODE)
            .filter(|_| !is_shared(&volume) && !is_exported(&volume) && !is_copy(claim));
        let Some(node) = node else { return Ok(volume) };
        let users = self.pods.by_index(&BY_CLAIM, &ObjectKey::of(claim).to_string());
        let mut why = None;
        for pod in users.iter().filter(|pod| pods::node_name(pod).is_none()) {
            why = self.other_claim_misfit(claim, pod, node);
            if why.is_none() {
                break;
            }
        }
        why.map_or(Ok(volume), |why| Err(ProvisionError::ThisNode(why)))
    }

    /// Why another new PVC of the pod does not fit on the node.
    fn other_claim_misfit(&self, claim: &PersistentVolumeClaim, pod: &CachedPod, node: &str) -> Option<String> {
        let disk = self.nodes.get("", node).and_then(|node| disk_of(&node))?;
        let namespace = pod.metadata.namespace.as_deref()?;
        claims_of(pod).iter().find_map(|name| {
            let other = self.claims.get(namespace, name).filter(|other| other.metadata.uid != claim.metadata.uid)?;
            let is_new = is_waiting(&other) && other.spec.as_ref()?.data_source_ref.is_none() && !self.has_own(&other);
            let is_large = requested(&other).is_some_and(|size| Quantity::of(size).value() > disk);
            let class = self.class_of(&other).filter(|_| is_new && is_large)?;
            let Err(ProvisionError::ThisNode(why)) = self.volume(&other, &class, Some(node), Ok(None)) else {
                return None;
            };
            Some(format!("the same pod uses PVC {name}, and {why}"))
        })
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
    use crate::context::Context;
    use crate::local_volumes::claims::{PROVISIONER, SELECTED_NODE_ANNOTATION, start};
    use crate::local_volumes::provision::tests::{claim, class, node};

    fn chosen(name: &str, size: &str) -> PersistentVolumeClaim {
        let mut claim = claim(size);
        claim.spec.as_mut().unwrap().storage_class_name = Some("local-path".to_owned());
        (claim.metadata.name, claim.metadata.uid) = (Some(name.to_owned()), Some(name.to_owned()));
        claim.metadata.annotations = Some([(SELECTED_NODE_ANNOTATION.to_owned(), "edge-1".to_owned())].into());
        claim
    }

    fn pod(name: &str, claims: &[&str]) -> CachedPod {
        let volume = |claim: &&str| json!({"name": claim, "persistentVolumeClaim": {"claimName": claim}});
        let volumes: Vec<_> = claims.iter().map(volume).collect();
        let spec = json!({"containers": [{"name": "c"}], "volumes": volumes});
        serde_json::from_value(json!({"metadata": {"name": name, "namespace": "shop"}, "spec": spec})).unwrap()
    }

    #[tokio::test]
    async fn rejects_node_where_pods_other_pvc_does_not_fit() {
        let (fake, stop) = (FakeApi::new(), CancellationToken::new());
        fake.put(&class()).unwrap();
        fake.put(&node("edge-1")).unwrap();
        fake.put(&pod("both", &["data", "large"])).unwrap();
        fake.put(&chosen("data", "1Gi")).unwrap();
        fake.put(&chosen("large", "200Gi")).unwrap();
        let config = Config::new(String::new(), "10.42.0.0/16".parse().unwrap());
        let context = Context::new(fake.client(), Informers::new(fake.client()), config, stop.clone());
        start(&context, "/v".to_owned(), &context.recorder(PROVISIONER));
        let is_free = |fake: &FakeApi| {
            let claim = fake.get::<PersistentVolumeClaim>("shop", "data")?;
            non_empty_value(&claim.metadata, SELECTED_NODE_ANNOTATION).is_none().then_some(())
        };
        fake.wait_for(is_free).await.expect("another node is chosen");
        assert!(fake.list::<PersistentVolume>().is_empty());

        fake.put(&pod("alone", &["data"])).unwrap();
        assert!(context.informers.of::<CachedPod>().until("shop", "alone", |_| true).await);
        fake.put(&chosen("data", "1Gi")).unwrap();
        fake.wait_for(|fake| fake.list::<PersistentVolume>().pop())
            .await
            .expect("a volume for the pod that needs no other");
        stop.cancel();
    }
}
