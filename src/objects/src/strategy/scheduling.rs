//! Strategies for PriorityClasses, PodGroups, Workloads, RuntimeClasses and Leases.

mod runtime_class;

use std::collections::{BTreeMap, HashSet};

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::scheduling::v1::PriorityClass;
use k8s_openapi::api::scheduling::v1beta1::{
    DisruptionMode, PodGroup, PodGroupResourceClaim, PodGroupSchedulingPolicy, PodGroupSpec, PodGroupTemplate,
    SingleDisruptionMode, TypedLocalObjectReference, Workload,
};
use serde_json::{Value, json};

pub use self::runtime_class::RuntimeClassRules;
use super::typed::{Generation, Rules, StatusPolicy};
use super::{Context, Part};
use crate::columns::{self, Column};
use crate::defaults::fill;
use crate::field::{Errors, Path};
use crate::names;
use crate::validation::conditions::conditions;
use crate::validation::{check, immutable, non_negative, one_of, shown, text, unique};

const HIGHEST_USER_PRIORITY: i32 = 1_000_000_000;

/// The built-in classes and their values.
pub const SYSTEM_CLASSES: [(&str, i32); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];

pub struct PriorityClassRules;

impl Rules for PriorityClassRules {
    type Object = PriorityClass;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::policy::PRIORITY_CLASS;

    fn default(class: &mut PriorityClass) {
        fill(&mut class.preemption_policy, "PreemptLowerPriority");
        class.value.get_or_insert(0);
    }

    fn validate(class: &PriorityClass, errors: &mut Errors) {
        let name = text(class.metadata.name.as_ref());
        let value = class.value.unwrap_or(0);
        let known = SYSTEM_CLASSES.iter().find(|(known, _)| *known == name);
        let fault = match known {
            None => Some(format!("{name} is not a known system priority class")),
            Some((_, wanted)) if *wanted != value => Some(format!("value of {name} PriorityClass must be {wanted}")),
            Some(_) if class.global_default == Some(true) => {
                Some(format!("globalDefault of {name} PriorityClass must be false"))
            }
            Some(_) => None,
        };
        if let Some(fault) = fault.filter(|_| name.starts_with("system-")) {
            let detail =
                format!("priority class names with 'system-' prefix are reserved for system use only. error: {fault}");
            errors.forbidden(&Path::root("metadata").child("name"), &detail);
        } else if value > HIGHEST_USER_PRIORITY && known.is_none() {
            let detail = format!("maximum allowed value of a user defined priority is {HIGHEST_USER_PRIORITY}");
            errors.forbidden(&Path::root("value"), &detail);
        }
        let policy = text(class.preemption_policy.as_ref());
        one_of(errors, &Path::root("preemptionPolicy"), policy, &["PreemptLowerPriority", "Never"]);
    }

    fn validate_update(new: &PriorityClass, old: &PriorityClass, errors: &mut Errors) {
        if new.value != old.value {
            errors.forbidden(&Path::root("value"), "may not be changed in an update.");
        }
        let policy = Path::root("preemptionPolicy");
        immutable(errors, &policy, &new.preemption_policy, &old.preemption_policy);
    }

    fn cells(class: &PriorityClass, now: Timestamp) -> Vec<Value> {
        columns::policy::priority_class(class, now)
    }
}

pub struct PodGroupRules;

impl Rules for PodGroupRules {
    type Object = PodGroup;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::policy::POD_GROUP;

    fn default(group: &mut PodGroup) {
        let single = || DisruptionMode { single: Some(SingleDisruptionMode(json!({}))), ..DisruptionMode::default() };
        group.spec.disruption_mode.get_or_insert_with(single);
    }

    /// Like upstream with the feature gate off, the field is dropped: the pods decide about preemption.
    fn prepare_create(group: &mut PodGroup, _: &Context<'_>) {
        group.spec.preemption_policy = None;
    }

    fn prepare_update(new: &mut PodGroup, old: &PodGroup) {
        if old.spec.preemption_policy.is_none() {
            new.spec.preemption_policy = None;
        }
    }

    fn validate(group: &PodGroup, errors: &mut Errors) {
        let path = Path::root("spec");
        if group.spec.parent_composite_pod_group_name.is_some() {
            errors.forbidden(&path.child("parentCompositePodGroupName"), NO_COMPOSITES);
        }
        validate_group_template(errors, &path, &as_template(&group.spec));
    }

    /// Only the size of a gang is mutable.
    fn validate_update(new: &PodGroup, old: &PodGroup, errors: &mut Errors) {
        let path = Path::root("spec");
        let mut former = old.spec.clone();
        resize(errors, &path.child("schedulingPolicy"), &mut former.scheduling_policy, &new.spec.scheduling_policy);
        immutable(errors, &path, &new.spec, &former);
    }

    fn cells(group: &PodGroup, now: Timestamp) -> Vec<Value> {
        columns::policy::pod_group(group, now)
    }

    fn validate_part(_part: Part, new: &PodGroup, _old: &PodGroup, errors: &mut Errors) {
        let Some(status) = &new.status else { return };
        let path = Path::root("status");
        conditions(errors, &path.child("conditions"), status.conditions.as_deref().unwrap_or_default());
        let path = path.child("resourceClaimStatuses");
        let known: HashSet<&str> = new.spec.resource_claims.iter().flatten().map(|one| one.name.as_str()).collect();
        for (n, claim) in status.resource_claim_statuses.iter().flatten().enumerate() {
            if !known.contains(claim.name.as_str()) {
                let detail = "must match the name of an entry in `spec.resourceClaims`";
                errors.invalid(&path.index(n).child("name"), &claim.name, detail);
            }
        }
    }
}

/// A Workload only holds PodGroup templates for controllers; it has no effect by itself.
pub struct WorkloadRules;

impl Rules for WorkloadRules {
    type Object = Workload;
    const COLUMNS: &'static [Column] = columns::NAME_AND_AGE;

    fn validate(workload: &Workload, errors: &mut Errors) {
        let path = Path::root("spec");
        if workload.spec.composite_pod_group_templates.as_ref().is_some_and(|all| !all.is_empty()) {
            errors.forbidden(&path.child("compositePodGroupTemplates"), NO_COMPOSITES);
        }
        if let Some(controller) = &workload.spec.controller_ref {
            reference(errors, &path.child("controllerRef"), controller);
        }
        let path = path.child("podGroupTemplates");
        let templates = workload.spec.pod_group_templates.as_deref().unwrap_or_default();
        if templates.is_empty() {
            errors.required(&path, "");
        } else if templates.len() > MAX_TEMPLATES {
            errors.too_many(&path, templates.len(), MAX_TEMPLATES);
        }
        unique(errors, &path, templates.iter().map(|template| template.name.as_str()));
        for (n, template) in templates.iter().enumerate().take(MAX_TEMPLATES) {
            let path = path.index(n);
            check(errors, &path.child("name"), &template.name, names::dns1123_label(&template.name));
            validate_group_template(errors, &path, template);
        }
    }

    /// Same rules as for PodGroups. Templates are matched by name, in any order.
    fn validate_update(new: &Workload, old: &Workload, errors: &mut Errors) {
        if new.spec == old.spec {
            return;
        }
        let path = Path::root("spec");
        let mut former = old.spec.clone();
        if let Some(templates) = &mut former.pod_group_templates {
            let mut known: BTreeMap<_, _> = templates.drain(..).map(|one| (one.name.clone(), one)).collect();
            let place = path.child("podGroupTemplates");
            for (n, now) in new.spec.pod_group_templates.iter().flatten().enumerate() {
                let Some(mut one) = known.remove(&now.name) else { continue };
                let place = place.index(n);
                resize(errors, &place.child("schedulingPolicy"), &mut one.scheduling_policy, &now.scheduling_policy);
                templates.push(one);
            }
            templates.extend(known.into_values());
        }
        immutable(errors, &path, &new.spec, &former);
    }

    fn cells(workload: &Workload, now: Timestamp) -> Vec<Value> {
        columns::name_and_age(&workload.metadata, now)
    }
}

/// Matches upstream with the feature gate off.
const NO_COMPOSITES: &str = "composite pod groups are not supported";
const MAX_TEMPLATES: usize = 8;
/// Limit per PodGroup.
const MAX_CLAIMS: usize = 4;

fn as_template(group: &PodGroupSpec) -> PodGroupTemplate {
    let group = group.clone();
    PodGroupTemplate {
        disruption_mode: group.disruption_mode,
        priority: group.priority,
        priority_class_name: group.priority_class_name,
        resource_claims: group.resource_claims,
        scheduling_constraints: group.scheduling_constraints,
        scheduling_policy: group.scheduling_policy,
        ..PodGroupTemplate::default()
    }
}

/// Validation shared by PodGroups and their templates.
fn validate_group_template(errors: &mut Errors, path: &Path<'_>, group: &PodGroupTemplate) {
    policy(errors, &path.child("schedulingPolicy"), &group.scheduling_policy);
    claims(errors, &path.child("resourceClaims"), group.resource_claims.as_deref().unwrap_or_default());
    if let Some(mode) = group.disruption_mode.as_ref().filter(|mode| mode.all.is_some() == mode.single.is_some()) {
        errors.invalid(&path.child("disruptionMode"), shown(mode), "must specify exactly one of: `all`, `single`");
    }
    let class = text(group.priority_class_name.as_ref());
    if !class.is_empty() {
        check(errors, &path.child("priorityClassName"), class, names::dns1123_subdomain(class));
    }
    if let Some(priority) = group.priority.filter(|priority| *priority > HIGHEST_USER_PRIORITY) {
        let detail = format!("must be less than or equal to {HIGHEST_USER_PRIORITY}");
        errors.invalid(&path.child("priority"), priority, &detail);
    }
    let path = path.child("schedulingConstraints.topology");
    let constraints = group.scheduling_constraints.as_ref().and_then(|all| all.topology.as_deref()).unwrap_or_default();
    match constraints {
        [] => {}
        [one] if one.key.is_empty() => errors.required(&path.index(0).child("key"), ""),
        [one] => check(errors, &path.index(0).child("key"), &one.key, names::qualified_name(&one.key)),
        several => errors.too_many(&path, several.len(), 1),
    }
}

fn claims(errors: &mut Errors, path: &Path<'_>, claims: &[PodGroupResourceClaim]) {
    if claims.len() > MAX_CLAIMS {
        errors.too_many(path, claims.len(), MAX_CLAIMS);
        return;
    }
    unique(errors, path, claims.iter().map(|claim| claim.name.as_str()));
    for (n, claim) in claims.iter().enumerate() {
        let path = path.index(n);
        check(errors, &path.child("name"), &claim.name, names::dns1123_label(&claim.name));
        let (field, name) = match (&claim.resource_claim_name, &claim.resource_claim_template_name) {
            (Some(name), None) => ("resourceClaimName", name),
            (None, Some(name)) => ("resourceClaimTemplateName", name),
            _ => {
                let detail = "must specify exactly one of: `resourceClaimName`, `resourceClaimTemplateName`";
                errors.invalid(&path, shown(claim), detail);
                continue;
            }
        };
        check(errors, &path.child(field), name, names::dns1123_subdomain(name));
    }
}

fn reference(errors: &mut Errors, path: &Path<'_>, to: &TypedLocalObjectReference) {
    let group = text(to.api_group.as_ref());
    if !group.is_empty() {
        check(errors, &path.child("apiGroup"), group, names::dns1123_subdomain(group));
    }
    for (field, value) in [("kind", &to.kind), ("name", &to.name)] {
        if value.is_empty() {
            errors.required(&path.child(field), "");
        }
        check(errors, &path.child(field), value, names::path_segment(value, false));
    }
}

fn policy(errors: &mut Errors, path: &Path<'_>, policy: &PodGroupSchedulingPolicy) {
    match (&policy.basic, &policy.gang) {
        (Some(_), None) => {}
        (None, Some(gang)) if gang.min_count < 1 => {
            let gang_path = path.child("gang");
            errors.invalid(&gang_path.child("minCount"), gang.min_count, "must be greater than or equal to 1");
        }
        (None, Some(_)) => {}
        _ => errors.invalid(path, shown(policy), "must specify exactly one of: `basic`, `gang`"),
    }
}

/// Applies a new gang size. An unchanged policy is not validated again.
fn resize(errors: &mut Errors, path: &Path<'_>, former: &mut PodGroupSchedulingPolicy, now: &PodGroupSchedulingPolicy) {
    if former != now {
        policy(errors, path, now);
    }
    if let (Some(former), Some(now)) = (&mut former.gang, &now.gang) {
        former.min_count = now.min_count;
    }
}

pub struct LeaseRules;

impl Rules for LeaseRules {
    type Object = Lease;
    const CREATE_ON_UPDATE: bool = true;
    const UNCONDITIONAL_UPDATE: bool = false;
    const COLUMNS: &'static [Column] = columns::core::LEASE;

    /// Matches upstream with coordinated leader election turned off.
    fn prepare_create(lease: &mut Lease, _: &Context<'_>) {
        if let Some(spec) = &mut lease.spec {
            (spec.strategy, spec.preferred_holder) = (None, None);
        }
    }

    fn prepare_update(new: &mut Lease, old: &Lease) {
        let (Some(spec), before) = (&mut new.spec, old.spec.as_ref()) else { return };
        spec.strategy.take_if(|_| before.is_none_or(|before| before.strategy.is_none()));
        spec.preferred_holder.take_if(|_| before.is_none_or(|before| before.preferred_holder.is_none()));
    }

    fn validate(lease: &Lease, errors: &mut Errors) {
        let Some(spec) = &lease.spec else { return };
        let path = &Path::root("spec");
        if let Some(seconds) = spec.lease_duration_seconds.filter(|seconds| *seconds <= 0) {
            errors.invalid(&path.child("leaseDurationSeconds"), seconds, "must be greater than 0");
        }
        non_negative(errors, &path.child("leaseTransitions"), spec.lease_transitions.unwrap_or(0));
    }

    fn cells(lease: &Lease, now: Timestamp) -> Vec<Value> {
        let holder = lease.spec.as_ref().map(|spec| text(spec.holder_identity.as_ref())).unwrap_or_default();
        columns::core::name_text_age(&lease.metadata, holder, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::strategy::strategy_for;

    #[test]
    fn system_priority_classes_are_fixed() {
        let strategy = strategy_for("scheduling.k8s.io", "v1", "PriorityClass").unwrap();
        let reserved = "metadata.name: Forbidden: priority class names with 'system-' prefix are reserved for system use only. error:";
        for (name, value, by_default, why) in [
            ("system-node-critical", 2_000_001_000, false, String::new()),
            ("mine", 1_000_000_000, true, String::new()),
            ("system-mine", 1, false, format!("{reserved} system-mine is not a known system priority class")),
            (
                "system-node-critical",
                7,
                false,
                format!("{reserved} value of system-node-critical PriorityClass must be 2000001000"),
            ),
            (
                "system-node-critical",
                2_000_001_000,
                true,
                format!("{reserved} globalDefault of system-node-critical PriorityClass must be false"),
            ),
            (
                "mine",
                1_000_000_001,
                false,
                "value: Forbidden: maximum allowed value of a user defined priority is 1000000000".to_owned(),
            ),
        ] {
            let class = json!({"metadata": {"name": name}, "value": value, "globalDefault": by_default});
            let told = strategy.create(class, &Context::sample(None)).map_err(|status| status.to_string()).err();
            let told = told.unwrap_or_default();
            assert!(told.ends_with(&why) && told.is_empty() == why.is_empty(), "{told}");
        }
    }

    #[test]
    fn validates_pod_group_spec() {
        let strategy = strategy_for("scheduling.k8s.io", "v1beta1", "PodGroup").unwrap();
        let context = Context::sample(Some("n"));
        let create = |more: Value| {
            let mut spec = json!({"schedulingPolicy": {"gang": {"minCount": 2}}});
            crate::patch::merge_patch(&mut spec, more);
            let group = json!({"metadata": {"name": "g", "namespace": "n"}, "spec": spec});
            strategy.create(group, &context).map_err(|status| status.to_string())
        };
        let claim = |name: &str| json!({"name": name, "resourceClaimTemplateName": "t"});
        let (key, policy) = (json!({"key": "example.com/rack"}), "preemptionPolicy");
        let all = json!({"resourceClaims": [claim("a"), claim("b")], "schedulingConstraints": {"topology": [key]},
                         "disruptionMode": {"all": {}}, "priorityClassName": "high", "priority": 5, policy: "Never"});
        let made = create(all).unwrap();
        assert_eq!(made["spec"]["schedulingConstraints"]["topology"][0], key);
        assert!(made["spec"][policy].is_null(), "nobody has turned it on");
        let five: Vec<Value> = ["a", "b", "c", "d", "e"].map(claim).into();
        for (wrong, told) in [
            (json!({"resourceClaims": five}), "spec.resourceClaims: Too many: 5"),
            (json!({"resourceClaims": [claim("a"), claim("a")]}), "spec.resourceClaims[1]: Duplicate value: \"a\""),
            (json!({"resourceClaims": [{"name": "a"}]}), "must specify exactly one of: `resourceClaimName`"),
            (json!({"schedulingConstraints": {"topology": [key, key]}}), "topology: Too many: 2"),
            (json!({"schedulingConstraints": {"topology": [{"key": "a b"}]}}), "topology[0].key: Invalid value"),
            (json!({"disruptionMode": {"all": {}, "single": {}}}), "exactly one of: `all`, `single`"),
            (json!({"priority": 1_000_000_001}), "must be less than or equal to 1000000000"),
        ] {
            let refusal = create(wrong).unwrap_err();
            assert!(refusal.contains(told), "{refusal}");
        }
    }

    #[test]
    fn only_gang_size_of_workload_templates_is_mutable() {
        let strategy = strategy_for("scheduling.k8s.io", "v1beta1", "Workload").unwrap();
        let context = Context::sample(Some("n"));
        let workload = |templates: &[(&str, i32)]| {
            let template =
                |(name, size): &(&str, i32)| json!({"name": name, "schedulingPolicy": {"gang": {"minCount": size}}});
            let templates: Vec<Value> = templates.iter().map(template).collect();
            json!({"metadata": {"name": "w", "namespace": "n"}, "spec": {"podGroupTemplates": templates}})
        };
        let create = |object: Value| strategy.create(object, &context).map_err(|status| status.to_string());
        let mut stored = create(workload(&[("a", 2), ("b", 1)])).unwrap();
        stored["metadata"]["resourceVersion"] = json!("1");
        let mut astray = workload(&[("a", 1)]);
        astray["spec"]["controllerRef"] = json!({"apiGroup": "batch", "kind": "Job", "name": "a/b"});
        for (wrong, told) in [
            (astray, "spec.controllerRef.name: Invalid value: \"a/b\""),
            (workload(&[]), "spec.podGroupTemplates: Required value"),
            (workload(&[("a", 0)]), "spec.podGroupTemplates[0].schedulingPolicy.gang.minCount: Invalid value: 0"),
            (workload(&[("a", 1), ("a", 1)]), "spec.podGroupTemplates[1]: Duplicate value: \"a\""),
            (workload(&[("A", 1)]), "spec.podGroupTemplates[0].name: Invalid value: \"A\""),
        ] {
            let refusal = create(wrong).unwrap_err();
            assert!(refusal.contains(told), "{refusal}");
        }
        let update = |templates: &[(&str, i32)]| {
            let mut new = stored.clone();
            new["spec"] = workload(templates)["spec"].clone();
            strategy.update(Part::Main, new, &stored, &context).is_ok()
        };
        assert!(update(&[("a", 3), ("b", 1)]));
        assert!(update(&[("b", 1), ("a", 2)]) && !update(&[("a", 0), ("b", 1)]));
        assert!(!update(&[("a", 2)]) && !update(&[("a", 2), ("c", 1)]));
        // An object that an older release accepted.
        let many: Vec<(String, i32)> = (0..9).map(|n| (format!("t{n}"), 1)).collect();
        let many: Vec<(&str, i32)> = many.iter().map(|(name, size)| (name.as_str(), *size)).collect();
        for templates in [&many[..], &[]] {
            let mut old = stored.clone();
            old["spec"] = workload(templates)["spec"].clone();
            let mut labelled = old.clone();
            labelled["metadata"]["labels"] = json!({"a": "b"});
            strategy.update(Part::Main, labelled, &old, &context).unwrap();
        }
    }
}
