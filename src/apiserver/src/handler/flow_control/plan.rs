//! The effective priority levels and flow schemas: which schema a request matches, and how many seats each level has.
//! No I/O; rebuilt when one of the objects changes.
//!
//! Regardless of the stored objects, `system:masters` is exempt, nodes get a level with seats, and all other users get
//! at least `catch-all`.

use std::sync::Arc;

use http::HeaderValue;
use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, LimitedPriorityLevelConfiguration, PolicyRulesWithSubjects, PriorityLevelConfiguration,
};

use super::{
    levels::{LevelConfig, Queuing},
    queues::MAX_HAND_SIZE,
    rules::{RequestDigest, any_matches},
};
use crate::{
    access::authn::user::{MASTERS, NODES},
    handler::flow_control::suggested::suggested,
    support::path::Target,
};

const EXEMPT: &str = "exempt";
const CATCH_ALL: &str = "catch-all";
/// The levels that always exist, even if not stored: for administrators, nodes and everyone else.
const LEVELS: [&str; 3] = [EXEMPT, "system", CATCH_ALL];
const SCHEMAS: [&str; 3] = [EXEMPT, "system-nodes", CATCH_ALL];
/// Limited because every queue is scanned when a seat is released.
const MAX_QUEUES: usize = 1024;

/// How a schema separates flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Distinguisher {
    Nothing,
    User,
    Namespace,
}

/// A flow schema whose priority level exists.
pub(super) struct ResolvedSchema {
    pub(super) name: Box<str>,
    pub(super) level: Arc<str>,
    /// The UIDs of the schema and its level, for response headers; `None` if the object is not stored.
    pub(super) uids: [Option<HeaderValue>; 2],
    /// Exempt requests use no seats.
    pub(super) is_exempt: bool,
    precedence: i32,
    distinguisher: Distinguisher,
    rules: Vec<PolicyRulesWithSubjects>,
    /// Its level has no seats of its own, so its requests are meant to be blocked.
    is_jail: bool,
}

impl ResolvedSchema {
    /// The flow distinguisher of a request.
    pub(super) fn flow<'r>(&self, request: &RequestDigest<'r>) -> &'r str {
        match (self.distinguisher, request.target) {
            (Distinguisher::User, _) => &request.user.name,
            (Distinguisher::Namespace, Target::Resource(at)) => &at.namespace,
            _ => "",
        }
    }
}

pub(super) struct FlowControlPlan {
    /// The flow schemas in matching order.
    pub(super) schemas: Vec<ResolvedSchema>,
    pub(super) level_configs: Vec<LevelConfig>,
}

impl FlowControlPlan {
    /// Builds the plan from the stored objects for the given total of seats.
    pub(super) fn new(
        levels: Vec<PriorityLevelConfiguration>,
        schemas: Vec<FlowSchema>,
        seats: u32,
    ) -> FlowControlPlan {
        let (suggested_levels, suggested_schemas) = suggested();
        let mut levels: Vec<_> = levels.into_iter().filter(is_consistent).collect();
        for level in suggested_levels {
            let name = level.metadata.name.as_deref().unwrap_or_default();
            if LEVELS.contains(&name) && !levels.iter().any(|stored| stored.metadata.name.as_deref() == Some(name)) {
                levels.push(level);
            }
        }
        let all: u64 = levels.iter().map(shares).sum();
        let level_configs: Vec<LevelConfig> =
            levels.iter().map(|level| level_config(level, u64::from(seats), all.max(1))).collect();
        let read = |schema: FlowSchema| read(schema, &levels, &level_configs);
        let mut read_schemas: Vec<ResolvedSchema> = schemas.into_iter().filter_map(read).collect();
        for schema in suggested_schemas {
            let name = schema.metadata.name.as_deref().unwrap_or_default();
            if SCHEMAS.contains(&name) && !read_schemas.iter().any(|stored| &*stored.name == name) {
                read_schemas.extend(read(schema));
            }
        }
        read_schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        FlowControlPlan { schemas: read_schemas, level_configs }
    }

    /// The index of the schema that a request matches.
    pub(super) fn schema_of(&self, request: &RequestDigest<'_>) -> usize {
        let named = |name: &str| self.schemas.iter().position(|schema| &*schema.name == name).unwrap_or(0);
        if request.user.in_group(MASTERS) {
            return named(EXEMPT);
        }
        let is_node = request.user.in_group(NODES);
        let takes = |schema: &ResolvedSchema| !(is_node && schema.is_jail) && any_matches(&schema.rules, request);
        self.schemas.iter().position(takes).unwrap_or_else(|| named(CATCH_ALL))
    }
}

/// Whether a level's spec is consistent. As upstream, an inconsistent level is ignored.
fn is_consistent(level: &PriorityLevelConfiguration) -> bool {
    let spec = &level.spec;
    match (spec.type_.as_str(), &spec.limited) {
        ("Exempt", None) => level.metadata.name.as_deref() == Some(EXEMPT),
        ("Limited", Some(limited)) => {
            let response = &limited.limit_response;
            level.metadata.name.as_deref() != Some(EXEMPT)
                && matches!((response.type_.as_str(), &response.queuing), ("Queue", Some(_)) | ("Reject", None))
        }
        _ => false,
    }
}

fn limited(level: &PriorityLevelConfiguration) -> Option<&LimitedPriorityLevelConfiguration> {
    level.spec.limited.as_ref()
}

fn shares(level: &PriorityLevelConfiguration) -> u64 {
    let exempt = level.spec.exempt.as_ref();
    let shares = match limited(level) {
        Some(limited) => limited.nominal_concurrency_shares.unwrap_or(30),
        None => exempt.and_then(|exempt| exempt.nominal_concurrency_shares).unwrap_or(0),
    };
    u64::try_from(shares).unwrap_or(0)
}

/// A level's limits, given the sum of `all` shares. Rounds up, so that any nonzero share gets a seat.
fn level_config(level: &PriorityLevelConfiguration, seats: u64, all: u64) -> LevelConfig {
    let limited = limited(level);
    let nominal = (seats * shares(level)).div_ceil(all);
    let part = |percent: i32| (nominal * u64::try_from(percent).unwrap_or(0) + 50) / 100;
    let lendable = limited.and_then(|limited| limited.lendable_percent).map_or(0, part).min(nominal);
    let borrowed = limited.and_then(|limited| limited.borrowing_limit_percent).map(part);
    let queuing = limited.and_then(|limited| limited.limit_response.queuing.as_ref());
    let count =
        |number: Option<i32>, default: usize| number.and_then(|n| usize::try_from(n).ok()).unwrap_or(default).max(1);
    let queuing = match queuing {
        // Without any seats, queuing is pointless.
        Some(queuing) if seats > 0 => Queuing {
            queues: count(queuing.queues, 64).min(MAX_QUEUES),
            hand_size: count(queuing.hand_size, 8).min(MAX_HAND_SIZE),
            length: count(queuing.queue_length_limit, 50),
        },
        _ => Queuing { queues: 1, hand_size: 1, length: 0 },
    };
    let number = |seats: u64| u32::try_from(seats).unwrap_or(u32::MAX);
    LevelConfig {
        name: level.metadata.name.as_deref().unwrap_or_default().into(),
        nominal: number(nominal),
        lendable: number(lendable),
        max_seats: borrowed.map_or(u32::MAX, |borrowed| number(nominal + borrowed)),
        queuing,
    }
}

/// `None` if the schema's level does not exist.
fn read(schema: FlowSchema, levels: &[PriorityLevelConfiguration], shapes: &[LevelConfig]) -> Option<ResolvedSchema> {
    let spec = schema.spec;
    let at = shapes.iter().position(|shape| *shape.name == *spec.priority_level_configuration.name)?;
    let distinguisher = match spec.distinguisher_method.as_ref().map(|method| method.type_.as_str()) {
        Some("ByUser") => Distinguisher::User,
        Some("ByNamespace") => Distinguisher::Namespace,
        _ => Distinguisher::Nothing,
    };
    let uids = [schema.metadata.uid, levels[at].metadata.uid.clone()];
    Some(ResolvedSchema {
        name: schema.metadata.name.unwrap_or_default().into(),
        level: shapes[at].name.clone(),
        uids: uids.map(|uid| HeaderValue::try_from(uid.filter(|uid| !uid.is_empty())?).ok()),
        is_exempt: limited(&levels[at]).is_none(),
        precedence: spec.matching_precedence.unwrap_or(1000),
        distinguisher,
        rules: spec.rules.unwrap_or_default(),
        is_jail: shapes[at].nominal == 0,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{access::authn::User, support::path};

    fn of_suggested(seats: u32) -> FlowControlPlan {
        let (levels, schemas) = suggested();
        FlowControlPlan::new(levels, schemas, seats)
    }

    fn found(plan: &FlowControlPlan, (user, groups): (&str, &[&str]), verb: &str, path: &str) -> (String, String) {
        let user = User::new(user, groups.iter().copied());
        let schema =
            &plan.schemas[plan.schema_of(&RequestDigest { user: &user, verb, target: &path::parse(path), path })];
        (schema.name.to_string(), schema.level.to_string())
    }

    fn level(name: &str, limited: Value) -> PriorityLevelConfiguration {
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": {"type": "Limited", "limited": limited}}))
            .unwrap()
    }

    fn schema(name: &str, level: &str, precedence: i32) -> FlowSchema {
        let rules = json!([{"subjects": [{"kind": "Group", "group": {"name": "*"}}],
            "resourceRules": [{"verbs": ["*"], "apiGroups": ["*"], "resources": ["*"], "namespaces": ["*"], "clusterScope": true}]}]);
        let spec =
            json!({"matchingPrecedence": precedence, "priorityLevelConfiguration": {"name": level}, "rules": rules});
        serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap()
    }

    const NODE: (&str, &[&str]) = ("system:node:a", &["system:nodes"]);
    const JANE: (&str, &[&str]) = ("jane", &[]);
    const ADMIN: (&str, &[&str]) = ("admin", &["system:masters"]);
    const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/a";

    #[test]
    fn classifies_requests_like_upstream_defaults() {
        let plan = of_suggested(600);
        let level = |user, verb, path| found(&plan, user, verb, path).1;
        assert_eq!(level(NODE, "update", LEASE), "node-high");
        assert_eq!(level(NODE, "list", "/api/v1/pods"), "system");
        assert_eq!(level(ADMIN, "list", "/api/v1/pods"), "exempt");
        let web: (&str, &[&str]) = ("system:serviceaccount:shop:web", &["system:serviceaccounts"]);
        assert_eq!(level(web, "create", "/api/v1/namespaces/shop/pods"), "workload-low");
        assert_eq!(level(web, "get", "/readyz"), "exempt");
        assert_eq!(level(JANE, "get", "/version"), "global-default");
        let scheduler: (&str, &[&str]) = ("system:kube-scheduler", &[]);
        assert_eq!(level(scheduler, "update", LEASE), "workload-high");
    }

    #[test]
    fn divides_seats_by_shares() {
        let plan = of_suggested(600);
        let seats = |name: &str| {
            let shape = plan.level_configs.iter().find(|shape| &*shape.name == name).unwrap();
            (shape.nominal, shape.lendable)
        };
        // The shares add up to 245.
        assert_eq!(seats("workload-low"), (245, 221));
        assert_eq!(seats("node-high"), (98, 25));
        assert_eq!(seats("catch-all"), (13, 0));
        assert_eq!(seats("exempt"), (0, 0));
        let few = of_suggested(1);
        assert!(few.level_configs.iter().all(|shape| shape.nominal == u32::from(&*shape.name != "exempt")));
    }

    #[test]
    fn administrators_and_nodes_are_never_locked_out() {
        let none = FlowControlPlan::new(Vec::new(), Vec::new(), 600);
        assert_eq!(found(&none, ADMIN, "list", "/api/v1/pods").1, "exempt");
        assert_eq!(found(&none, NODE, "update", LEASE).1, "system");
        assert_eq!(found(&none, JANE, "list", "/api/v1/pods").1, "catch-all");
        let jail = json!({"nominalConcurrencyShares": 0, "limitResponse": {"type": "Reject"}});
        let plan = FlowControlPlan::new(vec![level("jail", jail)], vec![schema("all", "jail", 1)], 600);
        assert_eq!(found(&plan, ADMIN, "list", "/api/v1/pods").1, "exempt");
        assert_eq!(found(&plan, NODE, "update", LEASE).1, "system");
        assert_eq!(found(&plan, JANE, "list", "/api/v1/pods").1, "jail");
    }

    #[test]
    fn skips_schema_with_invalid_level_and_orders_by_precedence() {
        let whole = json!({"limitResponse": {"type": "Reject"}});
        let broken = json!({"limitResponse": {"type": "Queue"}});
        let levels = vec![level("whole", whole), level("broken", broken)];
        let schemas =
            vec![schema("a", "missing", 5), schema("b", "broken", 5), schema("d", "whole", 6), schema("c", "whole", 6)];
        let plan = FlowControlPlan::new(levels, schemas, 600);
        assert_eq!(found(&plan, JANE, "list", "/api/v1/pods").0, "c");
    }
}
