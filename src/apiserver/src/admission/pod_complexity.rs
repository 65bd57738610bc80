//! Limits the load that one pod can cause. Its node watches every ConfigMap and Secret that it references, and the
//! scheduler evaluates its scheduling constraints against all pods in all namespaces for as long as it runs. Real
//! workloads stay far below these limits.

use std::{collections::HashSet, sync::Arc};

use k8s_openapi::api::core::v1::Pod;
use objects::{decode::decode_ref, status::Status};
use serde_json::Value;

use super::AdmissionContext;
use crate::{persistence::cache::pod_refs, support::encoded::meta_str};

/// Maximum number of referenced ConfigMaps and Secrets.
const MAX_REFERENCES: usize = 500;
/// Maximum JSON size of the scheduling constraints.
const MAX_SCHEDULING_BYTES: usize = 128 << 10;
const SCHEDULING_FIELDS: [&str; 4] = ["affinity", "nodeSelector", "tolerations", "topologySpreadConstraints"];

/// `read` decodes the object as a Pod.
fn violation(
    subresource: &str,
    object: &Value,
    old: Option<&Value>,
    read: impl FnOnce() -> Result<Arc<Pod>, Status>,
) -> Result<Option<String>, Status> {
    match (subresource, old) {
        ("", None) => match too_large(object, None) {
            None => Ok(too_many(read()?.as_ref())),
            fault => Ok(fault),
        },
        ("", Some(_)) => Ok(too_large(object, old)),
        // Ephemeral containers can add references. A pod that predates the limits can still be debugged.
        ("ephemeralcontainers", Some(old)) => {
            let before = too_many(&decode_ref(old).map_err(Status::internal)?);
            Ok(too_many(read()?.as_ref()).filter(|now| before.as_ref() != Some(now)))
        }
        _ => Ok(None),
    }
}

/// Validates the final pod. A pod that predates the limits can still be updated in other ways, and deleted.
pub(super) fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let found = violation(review.scope.subresource, object, review.old, || review.pod(object))?;
    found.map_or(Ok(()), |why| Err(review.forbid(meta_str(object, "name"), &why)))
}

fn too_many(pod: &Pod) -> Option<String> {
    let named = ["configmaps", "secrets"].map(|resource| pod_refs::names(pod, resource));
    let count: usize = named.iter().map(|names| names.iter().collect::<HashSet<_>>().len()).sum();
    (count > MAX_REFERENCES)
        .then(|| format!("the pod references {count} ConfigMaps and Secrets, but at most {MAX_REFERENCES} are allowed"))
}

fn too_large(pod: &Value, old: Option<&Value>) -> Option<String> {
    if old.is_some_and(|old| SCHEDULING_FIELDS.iter().all(|part| old["spec"][*part] == pod["spec"][*part])) {
        return None;
    }
    let fields = SCHEDULING_FIELDS.iter().filter_map(|part| pod["spec"].get(*part));
    let size: usize = fields.map(|fields| fields.to_string().len()).sum();
    (size > MAX_SCHEDULING_BYTES).then(|| {
        let all = SCHEDULING_FIELDS.join(", ");
        format!(
            "{all} total {size} bytes, but at most {MAX_SCHEDULING_BYTES} are allowed because the scheduler \
             evaluates them for every pod"
        )
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn counts_each_referenced_object_once() {
        let pod = |secrets: usize, each: usize| -> Pod {
            let names = (0..secrets * each).map(|n| json!({"secretRef": {"name": format!("s{}", n / each)}}));
            let container = json!({"name": "c", "envFrom": names.collect::<Vec<_>>()});
            let root = json!({"name": "r", "configMap": {"name": "s0"}});
            serde_json::from_value(json!({"metadata": {}, "spec": {"containers": [container], "volumes": [root]}}))
                .unwrap()
        };
        assert_eq!(too_many(&pod(MAX_REFERENCES - 1, 3)), None);
        assert!(too_many(&pod(MAX_REFERENCES, 1)).is_some_and(|why| why.starts_with("the pod references 501 ")));
        // The pod after all mutating webhooks.
        let last = serde_json::to_value(pod(MAX_REFERENCES, 1)).unwrap();
        let found = |subresource: &str, object: &Value, old: Option<&Value>| {
            violation(subresource, object, old, || Ok(Arc::new(decode_ref(object).unwrap()))).unwrap()
        };
        assert!(found("", &last, None).is_some());
        assert_eq!(found("", &last, Some(&last)), None);
        assert_eq!(found("ephemeralcontainers", &last, Some(&last)), None);
        let more = serde_json::to_value(pod(MAX_REFERENCES + 1, 1)).unwrap();
        assert!(found("ephemeralcontainers", &more, Some(&last)).is_some());
    }

    #[test]
    fn limits_size_of_new_scheduling_constraints() {
        let pod = |terms: usize| {
            let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "a"}}});
            let apart = json!({"requiredDuringSchedulingIgnoredDuringExecution": vec![term; terms]});
            json!({"metadata": {"name": "p"}, "spec": {"affinity": {"podAntiAffinity": apart}}})
        };
        assert_eq!(too_large(&pod(100), None), None);
        assert!(too_large(&pod(2_000), None).is_some_and(|why| why.contains("at most 131072 are allowed")));
        assert!(too_large(&pod(2_000), Some(&pod(1))).is_some());
        let mut labelled = pod(2_000);
        labelled["metadata"]["labels"] = json!({"a": "b"});
        assert_eq!(too_large(&labelled, Some(&pod(2_000))), None, "one that is there can be changed otherwise");
    }
}
