//! The LimitRanger plugin: applies a namespace's default requests and limits, and rejects objects outside its
//! LimitRanges.

use std::collections::{BTreeMap, HashSet};

use k8s_openapi::{
    api::core::v1::{Container, LimitRange, LimitRangeItem, PersistentVolumeClaim, PodSpec},
    apimachinery::pkg::api::resource::Quantity as Wire,
};
use objects::{decode::decode_ref, quantity::Quantity, resources, status::Status};
use serde_json::Value;
use storage::RangeRequest;

use super::{AdmissionContext, AdmissionOperation};
use crate::{state::store, support::keys};

type Amounts = BTreeMap<String, Wire>;

/// Reads from the store, so that a LimitRange that was just created applies.
fn ranges(review: &AdmissionContext<'_>) -> Result<Vec<LimitRange>, Status> {
    let request = RangeRequest::prefix(keys::collection("limitranges", review.scope.namespace));
    let stored = store::range_local(review.api, &request)?;
    Ok(stored.iter().filter_map(|kv| serde_json::from_slice(&kv.value).ok()).collect())
}

fn items<'r>(ranges: &'r [LimitRange], kind: &'r str) -> impl Iterator<Item = &'r LimitRangeItem> {
    ranges.iter().filter_map(|range| range.spec.as_ref()).flat_map(|spec| &spec.limits).filter(move |l| l.type_ == kind)
}

/// Applies missing defaults to every container. Returns the annotation value that describes them.
pub(super) fn mutate(review: &AdmissionContext<'_>, spec: &mut PodSpec) -> Result<Option<String>, Status> {
    let ranges = ranges(review)?;
    let mut applied = Vec::new();
    for item in items(&ranges, "Container") {
        for container in spec.containers.iter_mut() {
            apply_defaults(container, item, "container", &mut applied);
        }
        for container in spec.init_containers.iter_mut().flatten() {
            apply_defaults(container, item, "init container", &mut applied);
        }
    }
    Ok((!applied.is_empty()).then(|| format!("LimitRanger plugin set: {}", applied.join("; "))))
}

fn apply_defaults(container: &mut Container, item: &LimitRangeItem, what: &str, applied: &mut Vec<String>) {
    let resources = container.resources.get_or_insert_default();
    // A limit without a request sets the request, and takes precedence over the default request.
    for (name, amount) in resources.limits.iter().flatten() {
        resources.requests.get_or_insert_default().entry(name.clone()).or_insert_with(|| amount.clone());
    }
    let mut fill = |to: &mut Option<Amounts>, from: &Option<Amounts>, which: &str| {
        let mut names = Vec::new();
        for (name, amount) in from.iter().flatten() {
            let to = to.get_or_insert_default();
            if !to.contains_key(name) {
                to.insert(name.clone(), amount.clone());
                names.push(name.clone());
            }
        }
        if !names.is_empty() {
            applied.push(format!("{} {which} for {what} {}", names.join(", "), container.name));
        }
    };
    fill(&mut resources.requests, &item.default_request, "request");
    fill(&mut resources.limits, &item.default, "limit");
}

/// Validates a pod (each container and the total) or a PVC.
pub(super) fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    let is_pod = review.is("", "pods");
    let is_looked_at = match review.operation {
        AdmissionOperation::Create => review.scope.subresource.is_empty(),
        // No other update can change a pod's resources.
        AdmissionOperation::Update if is_pod => review.scope.subresource == "resize",
        AdmissionOperation::Update => review.scope.subresource.is_empty(),
        AdmissionOperation::Delete => false,
    };
    if !is_looked_at || crate::support::encoded::is_terminating(object) {
        return Ok(());
    }
    let ranges = ranges(review)?;
    if ranges.is_empty() {
        return Ok(());
    }
    let problems = if is_pod {
        let spec = review.pod(object)?.spec.clone();
        spec.map(|spec| pod_problems(&ranges, spec)).unwrap_or_default()
    } else {
        let claim: PersistentVolumeClaim = decode_ref(object).map_err(Status::internal)?;
        claim_problems(&ranges, &claim)
    };
    let why = join_problems(problems);
    why.map_or(Ok(()), |why| Err(review.forbid(crate::support::encoded::meta_str(object, "name"), &why)))
}

/// Joins problems into one message, without duplicates.
fn join_problems(mut problems: Vec<String>) -> Option<String> {
    let mut seen = HashSet::new();
    problems.retain(|problem| seen.insert(problem.clone()));
    match problems.as_slice() {
        [] => None,
        [only] => Some(only.clone()),
        several => Some(format!("[{}]", several.join(", "))),
    }
}

fn pod_problems(ranges: &[LimitRange], mut spec: PodSpec) -> Vec<String> {
    let mut problems = Vec::new();
    for item in items(ranges, "Container") {
        for container in spec.containers.iter().chain(spec.init_containers.iter().flatten()) {
            let resources = container.resources.clone().unwrap_or_default();
            check(item, &resources.requests.unwrap_or_default(), &resources.limits.unwrap_or_default(), &mut problems);
        }
    }
    // The sandbox overhead does not count, because the user does not control it.
    spec.overhead = None;
    let wire = |sums: resources::Amounts| -> Amounts {
        sums.into_iter().map(|(name, amount)| (name, amount.to_wire())).collect()
    };
    let (requests, limits) = (wire(resources::pod_requests(&spec)), wire(resources::pod_limits(&spec)));
    for item in items(ranges, "Pod") {
        check(item, &requests, &limits, &mut problems);
    }
    problems
}

fn claim_problems(ranges: &[LimitRange], claim: &PersistentVolumeClaim) -> Vec<String> {
    let requested = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()).and_then(|r| r.requests.clone());
    let requested = requested.unwrap_or_default();
    let mut problems = Vec::new();
    for item in items(ranges, "PersistentVolumeClaim") {
        let storage = |amounts: &Option<Amounts>| amounts.as_ref().and_then(|amounts| amounts.get("storage")).cloned();
        if let Some(min) = storage(&item.min) {
            at_least(item, "storage", &min, &requested, &Amounts::new(), &mut problems);
        }
        if let Some(max) = storage(&item.max) {
            let bound = format!("maximum storage usage per {} is {}", item.type_, max.0);
            match requested.get("storage") {
                None => problems.push(format!("{bound}.  No request is specified")),
                Some(own) if Quantity::of(own) > Quantity::of(&max) => {
                    problems.push(format!("{bound}, but request is {}", own.0));
                }
                Some(_) => {}
            }
        }
    }
    problems
}

fn at_least(
    item: &LimitRangeItem,
    name: &str,
    min: &Wire,
    requests: &Amounts,
    limits: &Amounts,
    problems: &mut Vec<String>,
) {
    let bound = format!("minimum {name} usage per {} is {}", item.type_, min.0);
    let min = Quantity::of(min);
    let Some(request) = requests.get(name) else {
        return problems.push(format!("{bound}.  No request is specified"));
    };
    if Quantity::of(request) < min {
        problems.push(format!("{bound}, but request is {}", request.0));
    } else if let Some(limit) = limits.get(name).filter(|limit| Quantity::of(limit) < min) {
        problems.push(format!("{bound}, but limit is {}", limit.0));
    }
}

fn at_most(
    item: &LimitRangeItem,
    name: &str,
    max: &Wire,
    requests: &Amounts,
    limits: &Amounts,
    problems: &mut Vec<String>,
) {
    let bound = format!("maximum {name} usage per {} is {}", item.type_, max.0);
    let max = Quantity::of(max);
    let Some(limit) = limits.get(name) else {
        return problems.push(format!("{bound}.  No limit is specified"));
    };
    if Quantity::of(limit) > max {
        problems.push(format!("{bound}, but limit is {}", limit.0));
    } else if let Some(request) = requests.get(name).filter(|request| Quantity::of(request) > max) {
        problems.push(format!("{bound}, but request is {}", request.0));
    }
}

fn ratio(
    item: &LimitRangeItem,
    name: &str,
    max: &Wire,
    requests: &Amounts,
    limits: &Amounts,
    problems: &mut Vec<String>,
) {
    let bound = format!("{name} max limit to request ratio per {} is {}", item.type_, max.0);
    let applied = |amounts: &Amounts| amounts.get(name).map(Quantity::of).filter(|amount| !amount.is_zero());
    let Some(request) = applied(requests) else {
        return problems.push(format!("{bound}, but no request is specified or request is 0"));
    };
    let Some(limit) = applied(limits) else {
        return problems.push(format!("{bound}, but no limit is specified or limit is 0"));
    };
    let actual = limit.as_f64() / request.as_f64();
    if actual > Quantity::of(max).as_f64() {
        problems.push(format!("{bound}, but provided ratio is {actual:.6}"));
    }
}

fn check(item: &LimitRangeItem, requests: &Amounts, limits: &Amounts, problems: &mut Vec<String>) {
    for (name, min) in item.min.iter().flatten() {
        at_least(item, name, min, requests, limits, problems);
    }
    for (name, max) in item.max.iter().flatten() {
        at_most(item, name, max, requests, limits, problems);
    }
    for (name, max) in item.max_limit_request_ratio.iter().flatten() {
        ratio(item, name, max, requests, limits, problems);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn item(value: Value) -> LimitRangeItem {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn defaults_fill_only_what_is_missing() {
        let item = item(json!({"type": "Container", "default": {"cpu": "500m"}, "defaultRequest": {"cpu": "100m"}}));
        let filled = |resources: Value| {
            let mut container: Container =
                serde_json::from_value(json!({"name": "c", "resources": resources})).unwrap();
            let mut applied = Vec::new();
            apply_defaults(&mut container, &item, "container", &mut applied);
            let resources = container.resources.unwrap();
            (
                resources.requests.unwrap()["cpu"].0.clone(),
                resources.limits.unwrap()["cpu"].0.clone(),
                applied.join("; "),
            )
        };
        let both = "cpu request for container c; cpu limit for container c";
        assert_eq!(filled(json!({})), ("100m".into(), "500m".into(), both.into()));
        assert_eq!(filled(json!({"limits": {"cpu": "2"}})), ("2".into(), "2".into(), String::new()));
        let limit = "cpu limit for container c";
        assert_eq!(filled(json!({"requests": {"cpu": "50m"}})), ("50m".into(), "500m".into(), limit.into()));
    }

    #[test]
    fn enforces_bounds_with_upstream_messages() {
        let item = item(json!({"type": "Container", "min": {"cpu": "100m"}, "max": {"cpu": "1"},
            "maxLimitRequestRatio": {"cpu": "2"}}));
        let amounts = |cpu: &str| -> Amounts {
            [("cpu".to_owned(), Wire(cpu.into()))].into_iter().filter(|_| !cpu.is_empty()).collect()
        };
        let problems = |request: &str, limit: &str| {
            let mut problems = Vec::new();
            check(&item, &amounts(request), &amounts(limit), &mut problems);
            problems.join("; ")
        };
        assert_eq!(problems("500m", "1"), "");
        assert_eq!(problems("1", "2"), "maximum cpu usage per Container is 1, but limit is 2");
        assert_eq!(problems("50m", "100m"), "minimum cpu usage per Container is 100m, but request is 50m");
        assert_eq!(
            problems("", ""),
            "minimum cpu usage per Container is 100m.  No request is specified; \
             maximum cpu usage per Container is 1.  No limit is specified; \
             cpu max limit to request ratio per Container is 2, but no request is specified or request is 0"
        );
        assert_eq!(
            problems("100m", "1"),
            "cpu max limit to request ratio per Container is 2, but provided ratio is 10.000000"
        );
    }

    #[test]
    fn validates_pod_totals_and_pvc_storage() {
        let range =
            |limits: Value| -> LimitRange { serde_json::from_value(json!({"spec": {"limits": [limits]}})).unwrap() };
        let spec: PodSpec = serde_json::from_value(json!({"containers": [
            {"name": "a", "resources": {"limits": {"cpu": "1"}}}, {"name": "b", "resources": {"limits": {"cpu": "1"}}}]}))
        .unwrap();
        let ranges = [range(json!({"type": "Pod", "max": {"cpu": "1500m"}}))];
        let twice = ["a".to_owned(), "a".to_owned()];
        assert_eq!((join_problems(twice.to_vec()), join_problems(Vec::new())), (Some("a".to_owned()), None));
        assert_eq!(pod_problems(&ranges, spec), ["maximum cpu usage per Pod is 1500m, but limit is 2"]);
        let claim: PersistentVolumeClaim =
            serde_json::from_value(json!({"spec": {"resources": {"requests": {"storage": "3Gi"}}}})).unwrap();
        let ranges =
            [range(json!({"type": "PersistentVolumeClaim", "min": {"storage": "1Gi"}, "max": {"storage": "2Gi"}}))];
        assert_eq!(
            claim_problems(&ranges, &claim),
            ["maximum storage usage per PersistentVolumeClaim is 2Gi, but request is 3Gi"]
        );
    }
}
