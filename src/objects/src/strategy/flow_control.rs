//! Strategies for FlowSchemas and PriorityLevelConfigurations (API Priority and Fairness), StorageVersions and
//! ComponentStatuses.

mod mandatory;

use std::collections::HashSet;

use jiff::Timestamp;
use k8s_openapi::api::apiserverinternal::v1alpha1::StorageVersion;
use k8s_openapi::api::core::v1::ComponentStatus;
use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, LimitedPriorityLevelConfiguration, NonResourcePolicyRule, PolicyRulesWithSubjects,
    PriorityLevelConfiguration, QueuingConfiguration, ResourcePolicyRule, ServiceAccountSubject, Subject,
};
use serde_json::Value;

use super::Part;
use super::typed::{Generation, Rules, StatusPolicy};
use crate::columns::{self, Column};
use crate::defaults::{fill_number, fill_value};
use crate::field::{Errors, Path};
use crate::names::{self, NameRule};
use crate::validation::{check, one_of, shown, text};

const VERBS: &[&str] = &["create", "delete", "deletecollection", "get", "list", "patch", "proxy", "update", "watch"];
/// The name of the mandatory exempt priority level and flow schema.
const EXEMPT: &str = "exempt";
/// Entropy available for shuffle sharding.
const HASH_BITS: f64 = 60.0;
/// This annotation applies only to removed API versions.
const ZERO_SHARES: &str = "flowcontrol.k8s.io/preserve-zero-concurrency-shares";

pub struct FlowSchemaRules;

impl Rules for FlowSchemaRules {
    type Object = FlowSchema;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::policy::FLOW_SCHEMA;

    fn default(schema: &mut FlowSchema) {
        fill_number(&mut schema.spec.matching_precedence, 1000);
    }

    fn validate(schema: &FlowSchema, errors: &mut Errors) {
        let spec = &schema.spec;
        let path = &Path::root("spec");
        let precedence = spec.matching_precedence.unwrap_or(0);
        if precedence <= 0 {
            errors.invalid(&path.child("matchingPrecedence"), precedence, "must be a positive value");
        } else if precedence > 10_000 {
            errors.invalid(&path.child("matchingPrecedence"), precedence, "must not be greater than 10000");
        } else if precedence == 1 && schema.metadata.name.as_deref() != Some(EXEMPT) {
            let detail = "only the schema named 'exempt' may have matchingPrecedence 1";
            errors.invalid(&path.child("matchingPrecedence"), precedence, detail);
        }
        if let Some(method) = &spec.distinguisher_method {
            one_of(errors, &path.child("distinguisherMethod.type"), &method.type_, &["ByNamespace", "ByUser"]);
        }
        let at = path.child("priorityLevelConfiguration.name");
        match spec.priority_level_configuration.name.as_str() {
            "" => errors.required(&at, "must reference a priority level"),
            name => check(errors, &at, name, names::dns1123_subdomain(name)),
        }
        let rules = path.child("rules");
        for (n, rule) in spec.rules.iter().flatten().enumerate() {
            check_rule(errors, &rules.index(n), rule);
        }
        mandatory::schema(errors, schema);
    }

    fn validate_part(_part: Part, new: &FlowSchema, _old: &FlowSchema, errors: &mut Errors) {
        let conditions = new.status.iter().flat_map(|status| status.conditions.iter().flatten());
        check_conditions(errors, conditions.map(|condition| condition.type_.as_str()));
    }

    fn cells(schema: &FlowSchema, now: Timestamp) -> Vec<Value> {
        columns::policy::flow_schema(schema, now)
    }
}

fn check_conditions<'c>(errors: &mut Errors, types: impl Iterator<Item = &'c str>) {
    let (path, mut known) = (Path::root("status.conditions"), HashSet::new());
    for (n, kind) in types.enumerate() {
        let path = path.index(n);
        if !known.insert(kind) {
            errors.duplicate(&path.child("type"), kind);
        }
        if kind.is_empty() {
            errors.required(&path.child("type"), "");
        }
    }
}

fn check_rule(errors: &mut Errors, path: &Path<'_>, rule: &PolicyRulesWithSubjects) {
    if rule.subjects.is_empty() {
        errors.required(&path.child("subjects"), "subjects must contain at least one value");
    }
    let nothing = rule.resource_rules.as_ref().is_none_or(Vec::is_empty)
        && rule.non_resource_rules.as_ref().is_none_or(Vec::is_empty);
    if nothing {
        errors.required(path, "at least one of resourceRules and nonResourceRules has to be non-empty");
    }
    let (subjects, resources) = (path.child("subjects"), path.child("resourceRules"));
    rule.subjects.iter().enumerate().for_each(|(n, one)| check_subject(errors, &subjects.index(n), one));
    for (n, one) in rule.resource_rules.iter().flatten().enumerate() {
        check_resources(errors, &resources.index(n), one);
    }
    for (n, one) in rule.non_resource_rules.iter().flatten().enumerate() {
        check_paths(errors, &path.child("nonResourceRules").index(n), one);
    }
}

fn check_subject(errors: &mut Errors, path: &Path<'_>, subject: &Subject) {
    const KINDS: [&str; 3] = ["Group", "ServiceAccount", "User"];
    if !KINDS.contains(&subject.kind.as_str()) {
        return errors.not_supported(&path.child("kind"), &subject.kind, &KINDS);
    }
    let account = subject.service_account.as_ref();
    let parts = [
        ("User", "user", subject.user.as_ref().map(|user| &user.name)),
        ("Group", "group", subject.group.as_ref().map(|group| &group.name)),
        ("ServiceAccount", "serviceAccount", account.map(|account| &account.name)),
    ];
    for (kind, field, name) in parts {
        match name {
            None if subject.kind == kind => {
                errors.required(&path.child(field), &format!("{field} is required when subject kind is '{kind}'"));
            }
            Some(name) if subject.kind == kind && name.is_empty() => {
                errors.required(&path.child(field).child("name"), "");
            }
            Some(_) if subject.kind != kind => {
                errors
                    .forbidden(&path.child(field), &format!("{field} is forbidden when subject kind is not '{kind}'"));
            }
            _ => {}
        }
    }
    if let Some(account) = account.filter(|_| subject.kind == "ServiceAccount") {
        check_account(errors, &path.child("serviceAccount"), account);
    }
}

fn check_account(errors: &mut Errors, path: &Path<'_>, account: &ServiceAccountSubject) {
    let (name, namespace) = (account.name.as_str(), account.namespace.as_str());
    if !matches!(name, "" | "*") {
        check(errors, &path.child("name"), name, names::dns1123_subdomain(name));
    }
    match namespace {
        "" => errors.required(&path.child("namespace"), "must specify namespace for service account"),
        namespace => check(errors, &path.child("namespace"), namespace, names::dns1123_label(namespace)),
    }
}

/// A wildcard must be the only entry.
fn check_star(errors: &mut Errors, path: &Path<'_>, list: &Vec<String>, others: &str) {
    if list.len() > 1 && list.iter().any(|item| item == "*") {
        errors.invalid(path, shown(list), &format!("if '*' is present, must not specify other {others}"));
    }
}

fn check_verbs(errors: &mut Errors, path: &Path<'_>, verbs: &Vec<String>) {
    let path = &path.child("verbs");
    if verbs.is_empty() {
        errors.required(path, "verbs must contain at least one value");
    } else if verbs.iter().any(|verb| verb == "*") {
        check_star(errors, path, verbs, "verbs");
    } else if !verbs.iter().all(|verb| VERBS.contains(&verb.as_str())) {
        errors.not_supported(path, shown(verbs), VERBS);
    }
}

fn check_resources(errors: &mut Errors, path: &Path<'_>, rule: &ResourcePolicyRule) {
    check_verbs(errors, path, &rule.verbs);
    if rule.api_groups.is_empty() {
        errors.required(&path.child("apiGroups"), "resource rules must supply at least one api group");
    }
    check_star(errors, &path.child("apiGroups"), &rule.api_groups, "api groups");
    if rule.resources.is_empty() {
        errors.required(&path.child("resources"), "resource rules must supply at least one resource");
    }
    check_star(errors, &path.child("resources"), &rule.resources, "resources");
    match &rule.namespaces {
        Some(namespaces) if !namespaces.is_empty() => check_namespaces(errors, &path.child("namespaces"), namespaces),
        _ if rule.cluster_scope == Some(true) => {}
        _ => {
            let detail = "resource rules that are not cluster scoped must supply at least one namespace";
            errors.required(&path.child("namespaces"), detail);
        }
    }
}

fn check_namespaces(errors: &mut Errors, path: &Path<'_>, namespaces: &Vec<String>) {
    if namespaces.iter().any(|namespace| namespace == "*") {
        return check_star(errors, path, namespaces, "namespaces");
    }
    for (n, namespace) in namespaces.iter().enumerate() {
        for fault in names::dns1123_label(namespace) {
            let detail = format!("each member of this list must be '*' or a DNS-1123 label; {fault}");
            errors.invalid(&path.index(n), namespace, &detail);
        }
    }
}

fn check_paths(errors: &mut Errors, path: &Path<'_>, rule: &NonResourcePolicyRule) {
    check_verbs(errors, path, &rule.verbs);
    let (path, urls) = (&path.child("nonResourceURLs"), &rule.non_resource_urls);
    if urls.is_empty() {
        errors.required(path, "nonResourceURLs must contain at least one value");
    }
    if urls.iter().any(|url| url == "*") {
        return check_star(errors, path, urls, "non-resource URLs");
    }
    for (n, url) in urls.iter().enumerate().filter(|(_, url)| *url != "/") {
        let detail = match url.split_once('*') {
            _ if url.is_empty() => "must not be empty",
            _ if !url.starts_with('/') => "must start with slash",
            _ if url.contains(' ') => "must not contain white-space",
            _ if url.contains("//") => "must not contain double slash",
            Some((before, after)) if !before.ends_with('/') || !after.is_empty() => {
                "wildcard can only do suffix matching"
            }
            _ => continue,
        };
        errors.invalid(&path.index(n), url, detail);
    }
}

pub struct PriorityLevelRules;

impl Rules for PriorityLevelRules {
    type Object = PriorityLevelConfiguration;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::policy::PRIORITY_LEVEL;

    fn default(level: &mut PriorityLevelConfiguration) {
        let spec = &mut level.spec;
        if let Some(exempt) = &mut spec.exempt {
            fill_value(&mut exempt.nominal_concurrency_shares, 0);
            fill_value(&mut exempt.lendable_percent, 0);
        }
        if let Some(limited) = &mut spec.limited {
            fill_value(&mut limited.nominal_concurrency_shares, 30);
            fill_value(&mut limited.lendable_percent, 0);
            if let Some(queuing) = &mut limited.limit_response.queuing {
                fill_number(&mut queuing.hand_size, 8);
                fill_number(&mut queuing.queues, 64);
                fill_number(&mut queuing.queue_length_limit, 50);
            }
        }
    }

    fn validate(level: &PriorityLevelConfiguration, errors: &mut Errors) {
        let spec = &level.spec;
        let path = &Path::root("spec");
        if level.metadata.annotations.as_ref().is_some_and(|annotations| annotations.contains_key(ZERO_SHARES)) {
            let path = Path::root("metadata");
            errors.forbidden(&path.child("annotations"), &format!("annotation '{ZERO_SHARES}' is forbidden"));
        }
        if (text(level.metadata.name.as_ref()) == EXEMPT) != (spec.type_ == "Exempt") {
            let detail = "must be 'Exempt' if and only if `name` is 'exempt'";
            errors.invalid(&path.child("type"), &spec.type_, detail);
        }
        match (spec.type_.as_str(), &spec.exempt, &spec.limited) {
            ("Exempt", exempt, limited) => {
                if limited.is_some() {
                    errors.forbidden(&path.child("limited"), "must be nil if the type is not Limited");
                }
                if let Some(exempt) = exempt {
                    let shares = (exempt.nominal_concurrency_shares, exempt.lendable_percent);
                    check_shares(errors, &path.child("exempt"), shares);
                }
            }
            ("Limited", exempt, limited) => {
                if exempt.is_some() {
                    errors.forbidden(&path.child("exempt"), "must be nil if the type is Limited");
                }
                match limited {
                    None => errors.required(&path.child("limited"), "must not be empty when type is Limited"),
                    Some(limited) => check_limited(errors, &path.child("limited"), limited),
                }
            }
            (other, ..) => errors.not_supported(&path.child("type"), other, &["Exempt", "Limited"]),
        }
        mandatory::level(errors, level);
    }

    fn validate_part(
        _part: Part,
        new: &PriorityLevelConfiguration,
        _old: &PriorityLevelConfiguration,
        errors: &mut Errors,
    ) {
        let conditions = new.status.iter().flat_map(|status| status.conditions.iter().flatten());
        check_conditions(errors, conditions.map(|condition| condition.type_.as_str()));
    }

    fn cells(level: &PriorityLevelConfiguration, now: Timestamp) -> Vec<Value> {
        columns::policy::priority_level(level, now)
    }
}

/// Validates a priority level's concurrency shares and lendable percentage.
fn check_shares(errors: &mut Errors, path: &Path<'_>, (shares, lendable): (Option<i32>, Option<i32>)) {
    if let Some(shares) = shares.filter(|shares| *shares < 0) {
        errors.invalid(&path.child("nominalConcurrencyShares"), shares, "must be a non-negative integer");
    }
    if let Some(lendable) = lendable.filter(|lendable| !(0..=100).contains(lendable)) {
        errors.invalid(&path.child("lendablePercent"), lendable, "must be between 0 and 100, inclusive");
    }
}

fn check_limited(errors: &mut Errors, path: &Path<'_>, limited: &LimitedPriorityLevelConfiguration) {
    check_shares(errors, path, (limited.nominal_concurrency_shares, limited.lendable_percent));
    if let Some(borrowed) = limited.borrowing_limit_percent.filter(|borrowed| *borrowed < 0) {
        let detail = "if specified, must be a non-negative integer";
        errors.invalid(&path.child("borrowingLimitPercent"), borrowed, detail);
    }
    let (response, path) = (&limited.limit_response, path.child("limitResponse"));
    let at = path.child("queuing");
    match (response.type_.as_str(), &response.queuing) {
        ("Queue", None) => errors.required(&at, "must not be empty if limited.limitResponse.type is Limited"),
        ("Queue", Some(queuing)) => check_queuing(errors, &at, queuing),
        ("Reject", None) => {}
        ("Reject", Some(_)) => errors.forbidden(&at, "must be nil if limited.limitResponse.type is not Limited"),
        (other, _) => errors.not_supported(&path.child("type"), other, &["Queue", "Reject"]),
    }
}

fn check_queuing(errors: &mut Errors, path: &Path<'_>, queuing: &QueuingConfiguration) {
    const MAX_QUEUES: i32 = 10_000_000;
    let (queues, hand) = (queuing.queues.unwrap_or(0), queuing.hand_size.unwrap_or(0));
    let length = queuing.queue_length_limit.unwrap_or(0);
    for (name, number) in [("queueLengthLimit", length), ("queues", queues), ("handSize", hand)] {
        if number <= 0 {
            errors.invalid(&path.child(name), number, "must be positive");
        }
    }
    if queues > MAX_QUEUES {
        errors.invalid(&path.child("queues"), queues, &format!("must not be greater than {MAX_QUEUES}"));
    }
    let path = path.child("handSize");
    if hand > queues {
        errors.invalid(&path, hand, &format!("should not be greater than queues ({queues})"));
    } else if (f64::from(queues).log2() * f64::from(hand)).ceil() > HASH_BITS {
        let detail = format!(
            "required entropy bits of deckSize {queues} and handSize {hand} should not be greater than {HASH_BITS}"
        );
        errors.invalid(&path, hand, &detail);
    }
}

pub struct StorageVersionRules;

impl Rules for StorageVersionRules {
    type Object = StorageVersion;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const NAMES: NameRule = names::path_segment;
    const COLUMNS: &'static [Column] = columns::cluster::STORAGE_VERSION;

    fn cells(version: &StorageVersion, now: Timestamp) -> Vec<Value> {
        columns::cluster::storage_version(version, now)
    }
}

/// Not stored, but listed as a table.
pub struct ComponentStatusRules;

impl Rules for ComponentStatusRules {
    type Object = ComponentStatus;
    const COLUMNS: &'static [Column] = columns::core::COMPONENT_STATUS;

    fn cells(component: &ComponentStatus, _now: Timestamp) -> Vec<Value> {
        columns::core::component_status(component)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::strategy::typed::update_errors;

    fn found<R: Rules>(object: Value) -> Vec<String> {
        let mut object: R::Object = serde_json::from_value(object).unwrap();
        let mut errors = Errors::default();
        R::default(&mut object);
        R::validate(&object, &mut errors);
        errors.as_slice().iter().map(ToString::to_string).collect()
    }

    fn schema(name: &str, precedence: i32, rule: &Value) -> Value {
        json!({"metadata": {"name": name}, "spec": {"matchingPrecedence": precedence, "rules": [rule],
            "priorityLevelConfiguration": {"name": "x"}}})
    }

    fn level(name: &str, kind: &str, limited: &Value) -> Value {
        json!({"metadata": {"name": name}, "spec": {"type": kind, "limited": limited}})
    }

    #[test]
    fn validates_flow_schema_rules() {
        let everybody = json!({"kind": "Group", "group": {"name": "*"}});
        let paths = json!([{"verbs": ["get"], "nonResourceURLs": ["/healthz", "/openapi/*"]}]);
        let whole = json!({"subjects": [everybody], "nonResourceRules": paths,
            "resourceRules": [{"verbs": ["*"], "apiGroups": [""], "resources": ["pods"], "namespaces": ["*"]}]});
        assert_eq!(found::<FlowSchemaRules>(schema("a", 2, &whole)), [""; 0]);
        assert!(found::<FlowSchemaRules>(schema("a", 1, &whole))[0].contains("only the schema named 'exempt'"));
        let fixed = found::<FlowSchemaRules>(schema("exempt", 1, &whole));
        assert!(fixed.len() == 1 && fixed[0].ends_with("spec of 'exempt' must equal the fixed value"), "{fixed:?}");
        let broken = json!({"subjects": [{"kind": "User", "group": {"name": "g"}}],
            "nonResourceRules": [{"verbs": ["fetch"], "nonResourceURLs": ["healthz", "/a*"]}],
            "resourceRules": [{"verbs": ["*", "get"], "apiGroups": [], "resources": ["pods"]}]});
        let errors = found::<FlowSchemaRules>(schema("a", 2, &broken)).join("\n");
        for part in [
            "spec.rules[0].subjects[0].user: Required value: user is required when subject kind is 'User'",
            "spec.rules[0].subjects[0].group: Forbidden: group is forbidden when subject kind is not 'Group'",
            "if '*' is present, must not specify other verbs",
            "spec.rules[0].resourceRules[0].apiGroups: Required value",
            "spec.rules[0].resourceRules[0].namespaces: Required value",
            "spec.rules[0].nonResourceRules[0].verbs: Unsupported value",
            "nonResourceURLs[0]: Invalid value: \"healthz\": must start with slash",
            "nonResourceURLs[1]: Invalid value: \"/a*\": wildcard can only do suffix matching",
        ] {
            assert!(errors.contains(part), "{part}\n{errors}");
        }
    }

    #[test]
    fn validates_service_accounts_and_namespaces() {
        let errors = |name: &str, namespace: &str, of: &str| {
            let subject = json!({"kind": "ServiceAccount", "serviceAccount": {"name": name, "namespace": namespace}});
            let rule = json!({"verbs": ["get"], "apiGroups": [""], "resources": ["pods"], "namespaces": [of]});
            found::<FlowSchemaRules>(schema("a", 2, &json!({"subjects": [subject], "resourceRules": [rule]})))
                .join("\n")
        };
        assert_eq!(errors("*", "shop", "*"), "");
        assert!(errors("a_b", "shop", "*").contains("subjects[0].serviceAccount.name: Invalid value: \"a_b\""));
        assert!(errors("a", "", "*").contains("must specify namespace for service account"));
        assert!(errors("a", "shop", "a.b").contains("must be '*' or a DNS-1123 label; "));
    }

    #[test]
    fn ratchets_invalid_priority_level() {
        let read = |shares: i32, hand: i32| -> PriorityLevelConfiguration {
            let queuing = json!({"queues": 65, "handSize": hand, "queueLengthLimit": 50});
            let limited =
                json!({"nominalConcurrencyShares": shares, "limitResponse": {"type": "Queue", "queuing": queuing}});
            serde_json::from_value(level("a", "Limited", &limited)).unwrap()
        };
        let told = |new: (i32, i32), old: (i32, i32)| {
            update_errors::<PriorityLevelRules>(&read(new.0, new.1), &read(old.0, old.1)).len()
        };
        assert_eq!((told((7, 10), (5, 10)), told((5, 10), (5, 8))), (0, 1));
    }

    #[test]
    fn validates_shares_and_queuing() {
        let queues = |queues: i32, hand: i32| json!({"limitResponse": {"type": "Queue", "queuing": {"queues": queues, "handSize": hand}}});
        let errors = |limited| found::<PriorityLevelRules>(level("a", "Limited", &limited)).join("\n");
        assert_eq!(errors(queues(128, 6)), "");
        assert!(errors(queues(4, 6)).contains("should not be greater than queues (4)"));
        assert!(errors(queues(1024, 8)).contains("required entropy bits of deckSize 1024 and handSize 8"));
        let seats =
            json!({"lendablePercent": 101, "nominalConcurrencyShares": -1, "limitResponse": {"type": "Reject"}});
        let seats = errors(seats);
        assert!(seats.contains("lendablePercent: Invalid value: 101: must be between 0 and 100, inclusive"), "{seats}");
        assert!(seats.contains("nominalConcurrencyShares: Invalid value: -1"), "{seats}");
        let reject = json!({"limitResponse": {"type": "Reject"}});
        let named = found::<PriorityLevelRules>(level("exempt", "Limited", &reject)).join("\n");
        assert!(named.contains("must be 'Exempt' if and only if `name` is 'exempt'"), "{named}");
    }
}
