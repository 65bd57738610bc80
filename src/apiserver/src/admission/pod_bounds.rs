//! What one pod costs others, and so is bounded: its node watches each ConfigMap and Secret that it names, and the scheduler holds
//! what it says of its place against all pods, in every namespace and for as long as it runs. No pod that somebody has need of
//! comes near.

use std::{collections::HashSet, sync::Arc};

use k8s_openapi::api::core::v1::Pod;
use objects::{decode::decode_ref, status::Status};
use serde_json::Value;

use super::Review;
use crate::{plain::encoded::meta_str, stored::cache::pod_refs};

/// ConfigMaps and Secrets.
const MOST_NAMES: usize = 500;
/// Bytes of what decides on the pod's place, as JSON.
const MOST_PLACING: usize = 128 << 10;
const PLACING: [&str; 4] = ["affinity", "nodeSelector", "tolerations", "topologySpreadConstraints"];

/// `read` gives the object as its type.
fn faults(
    place: &str,
    object: &Value,
    old: Option<&Value>,
    read: impl FnOnce() -> Result<Arc<Pod>, Status>,
) -> Result<Option<String>, Status> {
    match (place, old) {
        ("", None) => match too_large(object, None) {
            None => Ok(too_many(read()?.as_ref())),
            fault => Ok(fault),
        },
        ("", Some(_)) => Ok(too_large(object, old)),
        // They may name more than the pod did. One that was there before the bounds can still be looked into.
        ("ephemeralcontainers", Some(old)) => {
            let before = too_many(&decode_ref(old).map_err(Status::internal)?);
            Ok(too_many(read()?.as_ref()).filter(|now| before.as_ref() != Some(now)))
        }
        _ => Ok(None),
    }
}

/// Checks a pod as it is to be written. One that was there before the bounds can be changed otherwise, and deleted.
pub(super) fn validate(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    let found = faults(review.place.subresource, object, review.old, || review.pod(object))?;
    found.map_or(Ok(()), |why| Err(review.forbid(meta_str(object, "name"), &why)))
}

fn too_many(pod: &Pod) -> Option<String> {
    let named = ["configmaps", "secrets"].map(|resource| pod_refs::names(pod, resource));
    let count: usize = named.iter().map(|names| names.iter().collect::<HashSet<_>>().len()).sum();
    (count > MOST_NAMES)
        .then(|| format!("it names {count} ConfigMaps and Secrets, and a pod may name {MOST_NAMES} at most"))
}

fn too_large(pod: &Value, old: Option<&Value>) -> Option<String> {
    if old.is_some_and(|old| PLACING.iter().all(|part| old["spec"][*part] == pod["spec"][*part])) {
        return None;
    }
    let said = PLACING.iter().filter_map(|part| pod["spec"].get(*part));
    let size: usize = said.map(|said| said.to_string().len()).sum();
    (size > MOST_PLACING).then(|| {
        let all = PLACING.join(", ");
        format!("{all} take {size} bytes, and may take {MOST_PLACING} together: every pod is held against them")
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_object_that_a_pod_names_counts_once() {
        let pod = |secrets: usize, each: usize| -> Pod {
            let names = (0..secrets * each).map(|n| json!({"secretRef": {"name": format!("s{}", n / each)}}));
            let container = json!({"name": "c", "envFrom": names.collect::<Vec<_>>()});
            let root = json!({"name": "r", "configMap": {"name": "s0"}});
            serde_json::from_value(json!({"metadata": {}, "spec": {"containers": [container], "volumes": [root]}}))
                .unwrap()
        };
        assert_eq!(too_many(&pod(MOST_NAMES - 1, 3)), None);
        assert!(too_many(&pod(MOST_NAMES, 1)).is_some_and(|why| why.starts_with("it names 501 ")));
        // As it is after all webhooks have changed it.
        let last = serde_json::to_value(pod(MOST_NAMES, 1)).unwrap();
        let found = |place: &str, object: &Value, old: Option<&Value>| {
            faults(place, object, old, || Ok(Arc::new(decode_ref(object).unwrap()))).unwrap()
        };
        assert!(found("", &last, None).is_some());
        assert_eq!(found("", &last, Some(&last)), None);
        assert_eq!(found("ephemeralcontainers", &last, Some(&last)), None);
        let more = serde_json::to_value(pod(MOST_NAMES + 1, 1)).unwrap();
        assert!(found("ephemeralcontainers", &more, Some(&last)).is_some());
    }

    #[test]
    fn what_a_pod_says_of_its_place_is_bounded_where_it_is_new() {
        let pod = |terms: usize| {
            let term = json!({"topologyKey": "kubernetes.io/hostname", "labelSelector": {"matchLabels": {"app": "a"}}});
            let apart = json!({"requiredDuringSchedulingIgnoredDuringExecution": vec![term; terms]});
            json!({"metadata": {"name": "p"}, "spec": {"affinity": {"podAntiAffinity": apart}}})
        };
        assert_eq!(too_large(&pod(100), None), None);
        assert!(too_large(&pod(2_000), None).is_some_and(|why| why.contains("may take 131072 together")));
        assert!(too_large(&pod(2_000), Some(&pod(1))).is_some());
        let mut labelled = pod(2_000);
        labelled["metadata"]["labels"] = json!({"a": "b"});
        assert_eq!(too_large(&labelled, Some(&pod(2_000))), None, "one that is there can be changed otherwise");
    }
}
