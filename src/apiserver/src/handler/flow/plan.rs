//! Priority levels and flow schemas as they are in force: which schema a request belongs to, how many seats each level has.
//! Pure; made anew when one of the objects changes.
//!
//! Whatever is stored, or is not: `system:masters` are exempt, nodes find a level that has seats, and everybody else at least
//! the one that catches all.

use std::sync::Arc;

use http::HeaderValue;
use k8s_openapi::api::flowcontrol::v1::{
    FlowSchema, LimitedPriorityLevelConfiguration, PolicyRulesWithSubjects, PriorityLevelConfiguration,
};

use super::{
    levels::{Queuing, Shape},
    queues::MOST_DEALT,
    rules::{Digest, any_matches},
};
use crate::{
    access::authn::user::{MASTERS, NODES},
    handler::flow::suggested::suggested,
    plain::path::Target,
};

const EXEMPT: &str = "exempt";
const CATCH_ALL: &str = "catch-all";
/// What is there even if nobody has stored it: for administrators, for nodes, for all.
const LEVELS: [&str; 3] = [EXEMPT, "system", CATCH_ALL];
const SCHEMAS: [&str; 3] = [EXEMPT, "system-nodes", CATCH_ALL];
/// Each of them is looked at when a seat becomes free.
const MOST_QUEUES: usize = 1024;

/// By what a schema tells flows apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Distinguisher {
    Nothing,
    User,
    Namespace,
}

/// A flow schema whose level is there.
pub(super) struct Schema {
    pub(super) name: Box<str>,
    pub(super) level: Arc<str>,
    /// Its own UID and its level's, as answers have them; what is not stored has none.
    pub(super) uids: [Option<HeaderValue>; 2],
    /// Its requests take no seats.
    pub(super) is_exempt: bool,
    precedence: i32,
    distinguisher: Distinguisher,
    rules: Vec<PolicyRulesWithSubjects>,
    /// Its level has no seats of its own: whoever is sent there is to wait.
    is_jail: bool,
}

impl Schema {
    /// What tells the flow of a request from others of this schema.
    pub(super) fn flow<'r>(&self, request: &Digest<'r>) -> &'r str {
        match (self.distinguisher, request.target) {
            (Distinguisher::User, _) => &request.user.name,
            (Distinguisher::Namespace, Target::Resource(at)) => &at.namespace,
            _ => "",
        }
    }
}

pub(super) struct Plan {
    /// In the order in which they are tried.
    pub(super) schemas: Vec<Schema>,
    pub(super) shapes: Vec<Shape>,
}

impl Plan {
    /// The plan of what is stored, for so many seats.
    pub(super) fn new(levels: Vec<PriorityLevelConfiguration>, schemas: Vec<FlowSchema>, seats: u32) -> Plan {
        let (suggested_levels, suggested_schemas) = suggested();
        let mut levels: Vec<_> = levels.into_iter().filter(is_whole).collect();
        for level in suggested_levels {
            let name = level.metadata.name.as_deref().unwrap_or_default();
            if LEVELS.contains(&name) && !levels.iter().any(|stored| stored.metadata.name.as_deref() == Some(name)) {
                levels.push(level);
            }
        }
        let all: u64 = levels.iter().map(shares).sum();
        let shapes: Vec<Shape> = levels.iter().map(|level| shape(level, u64::from(seats), all.max(1))).collect();
        let read = |schema: FlowSchema| read(schema, &levels, &shapes);
        let mut read_schemas: Vec<Schema> = schemas.into_iter().filter_map(read).collect();
        for schema in suggested_schemas {
            let name = schema.metadata.name.as_deref().unwrap_or_default();
            if SCHEMAS.contains(&name) && !read_schemas.iter().any(|stored| &*stored.name == name) {
                read_schemas.extend(read(schema));
            }
        }
        read_schemas.sort_by(|a, b| (a.precedence, &a.name).cmp(&(b.precedence, &b.name)));
        Plan { schemas: read_schemas, shapes }
    }

    /// Position of the schema that a request belongs to.
    pub(super) fn schema_of(&self, request: &Digest<'_>) -> usize {
        let named = |name: &str| self.schemas.iter().position(|schema| &*schema.name == name).unwrap_or(0);
        if request.user.in_group(MASTERS) {
            return named(EXEMPT);
        }
        let is_node = request.user.in_group(NODES);
        let takes = |schema: &Schema| !(is_node && schema.is_jail) && any_matches(&schema.rules, request);
        self.schemas.iter().position(takes).unwrap_or_else(|| named(CATCH_ALL))
    }
}

/// Whether the parts of a level fit together; one that does not is as good as none, as upstream has it.
fn is_whole(level: &PriorityLevelConfiguration) -> bool {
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

/// The share of a level among `all`, rounded up: whoever has any has a seat.
fn shape(level: &PriorityLevelConfiguration, seats: u64, all: u64) -> Shape {
    let limited = limited(level);
    let nominal = (seats * shares(level)).div_ceil(all);
    let part = |percent: i32| (nominal * u64::try_from(percent).unwrap_or(0) + 50) / 100;
    let lendable = limited.and_then(|limited| limited.lendable_percent).map_or(0, part).min(nominal);
    let borrowed = limited.and_then(|limited| limited.borrowing_limit_percent).map(part);
    let queuing = limited.and_then(|limited| limited.limit_response.queuing.as_ref());
    let count =
        |number: Option<i32>, usual: usize| number.and_then(|n| usize::try_from(n).ok()).unwrap_or(usual).max(1);
    let queuing = match queuing {
        // Where there are no seats, there is nothing to wait for.
        Some(queuing) if seats > 0 => Queuing {
            queues: count(queuing.queues, 64).min(MOST_QUEUES),
            hand: count(queuing.hand_size, 8).min(MOST_DEALT),
            length: count(queuing.queue_length_limit, 50),
        },
        _ => Queuing { queues: 1, hand: 1, length: 0 },
    };
    let number = |seats: u64| u32::try_from(seats).unwrap_or(u32::MAX);
    Shape {
        name: level.metadata.name.as_deref().unwrap_or_default().into(),
        nominal: number(nominal),
        lendable: number(lendable),
        most: borrowed.map_or(u32::MAX, |borrowed| number(nominal + borrowed)),
        queuing,
    }
}

/// `None` for a schema without a level.
fn read(schema: FlowSchema, levels: &[PriorityLevelConfiguration], shapes: &[Shape]) -> Option<Schema> {
    let spec = schema.spec;
    let at = shapes.iter().position(|shape| *shape.name == *spec.priority_level_configuration.name)?;
    let distinguisher = match spec.distinguisher_method.as_ref().map(|method| method.type_.as_str()) {
        Some("ByUser") => Distinguisher::User,
        Some("ByNamespace") => Distinguisher::Namespace,
        _ => Distinguisher::Nothing,
    };
    let uids = [schema.metadata.uid, levels[at].metadata.uid.clone()];
    Some(Schema {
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
    use crate::{access::authn::User, plain::path};

    fn of_suggested(seats: u32) -> Plan {
        let (levels, schemas) = suggested();
        Plan::new(levels, schemas, seats)
    }

    fn found(plan: &Plan, (user, groups): (&str, &[&str]), verb: &str, path: &str) -> (String, String) {
        let user = User::new(user, groups.iter().copied());
        let schema = &plan.schemas[plan.schema_of(&Digest { user: &user, verb, target: &path::parse(path), path })];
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
    fn requests_belong_where_upstream_suggests() {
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
    fn seats_are_shared_out_by_shares() {
        let plan = of_suggested(600);
        let seats = |name: &str| {
            let shape = plan.shapes.iter().find(|shape| &*shape.name == name).unwrap();
            (shape.nominal, shape.lendable)
        };
        // Of 245 shares.
        assert_eq!(seats("workload-low"), (245, 221));
        assert_eq!(seats("node-high"), (98, 25));
        assert_eq!(seats("catch-all"), (13, 0));
        assert_eq!(seats("exempt"), (0, 0));
        let few = of_suggested(1);
        assert!(few.shapes.iter().all(|shape| shape.nominal == u32::from(&*shape.name != "exempt")));
    }

    #[test]
    fn nothing_that_is_stored_or_missing_locks_administrators_or_nodes_out() {
        let none = Plan::new(Vec::new(), Vec::new(), 600);
        assert_eq!(found(&none, ADMIN, "list", "/api/v1/pods").1, "exempt");
        assert_eq!(found(&none, NODE, "update", LEASE).1, "system");
        assert_eq!(found(&none, JANE, "list", "/api/v1/pods").1, "catch-all");
        let jail = json!({"nominalConcurrencyShares": 0, "limitResponse": {"type": "Reject"}});
        let plan = Plan::new(vec![level("jail", jail)], vec![schema("all", "jail", 1)], 600);
        assert_eq!(found(&plan, ADMIN, "list", "/api/v1/pods").1, "exempt");
        assert_eq!(found(&plan, NODE, "update", LEASE).1, "system");
        assert_eq!(found(&plan, JANE, "list", "/api/v1/pods").1, "jail");
    }

    #[test]
    fn a_schema_without_a_whole_level_is_passed_over_and_the_lower_precedence_comes_first() {
        let whole = json!({"limitResponse": {"type": "Reject"}});
        let broken = json!({"limitResponse": {"type": "Queue"}});
        let levels = vec![level("whole", whole), level("broken", broken)];
        let schemas =
            vec![schema("a", "missing", 5), schema("b", "broken", 5), schema("d", "whole", 6), schema("c", "whole", 6)];
        let plan = Plan::new(levels, schemas, 600);
        assert_eq!(found(&plan, JANE, "list", "/api/v1/pods").0, "c");
    }
}
