//! Compares the decisions of access reviews with kube-apiserver's, for generated rules, bindings and requests.
//!
//! Each case puts one value into one field of a rule, and requests every value of that field. With seed 0, the rest of
//! the rule and the binding allow everything, so no difference is hidden. With other seeds, they are random.

use super::Random;
use rk_tests::cluster::START;
use rk_tests::upstream::RawClient;
use rk_tests::{is_long_form, until};
use serde_json::{Value, json};

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const REVIEWS: &str = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
const NAMESPACE: &str = "rbac";

/// A field's names in a rule and in a request, and its values.
struct Field {
    in_rule: &'static str,
    in_request: &'static str,
    values: &'static [&'static str],
}

const VERB: Field = Field { in_rule: "verbs", in_request: "verb", values: &["get", "GET", "g*", "*", ""] };
const RESOURCE_FIELDS: &[Field] = &[
    VERB,
    Field { in_rule: "apiGroups", in_request: "group", values: &["apps", "apps/v1", "*", ""] },
    Field { in_rule: "resourceNames", in_request: "name", values: &["a", "A", "*", ""] },
    Field {
        in_rule: "resources",
        in_request: "resource",
        values: &["pods", "pods/log", "pods/", "pods/*", "pods/a/log", "*/log", "*/*", "*/", "/log", "*", ""],
    },
];
const PATH_FIELDS: &[Field] = &[
    VERB,
    Field {
        in_rule: "nonResourceURLs",
        in_request: "path",
        values: &["/", "/a", "/a/b", "/a*", "/a/**", "/*/b", "**", "*", ""],
    },
];

/// The kinds of a binding and of its role.
#[derive(Debug, Clone, Copy)]
struct Kinds {
    binding: &'static str,
    role: &'static str,
}

const CLUSTER_WIDE: Kinds = Kinds { binding: "ClusterRoleBinding", role: "ClusterRole" };
const NAMESPACED: Kinds = Kinds { binding: "RoleBinding", role: "Role" };
const MIXED: Kinds = Kinds { binding: "RoleBinding", role: "ClusterRole" };

/// A role with one rule, and its binding.
struct Grant {
    /// The name of the role, the binding and the subject.
    name: String,
    kinds: Kinds,
    rule: Value,
    subject: Value,
}

impl Grant {
    /// Grants a user everything that these fields can describe.
    fn unrestricted(name: String, kinds: Kinds, fields: &[Field]) -> Self {
        let with_wildcard = fields.iter().filter(|field| field.in_rule != "resourceNames");
        let rule = with_wildcard.map(|field| (field.in_rule, json!(["*"]))).collect();
        let subject = json!({"kind": "User", "name": name});

        Self { name, kinds, rule, subject }
    }

    fn is_for_paths(&self) -> bool {
        self.rule.get("nonResourceURLs").is_some()
    }

    fn randomize(&mut self, fields: &[Field], random: &mut Random) {
        let field = random.pick(fields);
        self.rule[field.in_rule] = json!([random.pick(field.values), random.pick(field.values)]);

        // A Role cannot have paths, and a ServiceAccount in a ClusterRoleBinding needs a namespace.
        let narrowest = if self.is_for_paths() { MIXED } else { NAMESPACED };
        self.kinds = *random.pick(&[CLUSTER_WIDE, CLUSTER_WIDE, MIXED, narrowest]);
        self.subject["kind"] = json!(random.pick(&["User", "Group", "ServiceAccount"]));
        if self.kinds.binding == CLUSTER_WIDE.binding || random.below(2) == 0 {
            self.subject["namespace"] = json!(random.pick(&[NAMESPACE, NAMESPACE, "other"]));
        }
    }

    fn create(&self, client: &RawClient) {
        let role = json!({"metadata": {"name": self.name}, "rules": [self.rule]});
        let role_ref = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": self.kinds.role, "name": self.name});
        let binding = json!({"metadata": {"name": self.name}, "roleRef": role_ref, "subjects": [self.subject]});

        for (kind, object) in [(self.kinds.role, role), (self.kinds.binding, binding)] {
            let scope = if kind.starts_with("Cluster") { String::new() } else { format!("/namespaces/{NAMESPACE}") };
            client.ok("POST", &format!("{RBAC}{scope}/{}s", kind.to_lowercase()), Some(&object));
        }
    }

    /// The spec of a review for this grant's subject.
    fn review(&self, attributes: Value) -> Value {
        let mut spec = match self.subject["kind"].as_str() {
            Some("User") => json!({"user": self.name}),
            Some("Group") => json!({"groups": ["", self.name]}),
            _ => json!({"user": format!("system:serviceaccount:{NAMESPACE}:{}", self.name)}),
        };

        let key = if self.is_for_paths() { "nonResourceAttributes" } else { "resourceAttributes" };
        spec[key] = attributes;
        spec
    }
}

/// Returns the differences between upstream, which is the first client, and rk.
pub(super) fn compare(clients: &[RawClient; 2]) -> Vec<String> {
    let last_seed = if is_long_form() { 20 } else { 1 };
    let cases: Vec<_> = (0..=last_seed).flat_map(generate).collect();

    for client in clients {
        client.ok("POST", "/api/v1/namespaces", Some(&json!({"metadata": {"name": NAMESPACE}})));
        cases.iter().for_each(|(grant, _)| grant.create(client));
        wait_for_authorizer(client);
    }

    let mut differences = Vec::new();
    for (Grant { kinds, rule, subject, .. }, reviews) in &cases {
        for spec in reviews {
            let [upstream, rk] = clients.each_ref().map(|client| is_allowed(client, spec));
            if upstream != rk {
                differences.push(format!("{spec} with {rule} for {subject}, {kinds:?}: upstream {upstream}, rk {rk}"));
            }
        }
    }

    differences
}

/// Returns grants, each with the specs of its reviews.
fn generate(seed: u64) -> Vec<(Grant, Vec<Value>)> {
    let mut random = Random(seed);
    let mut cases = Vec::new();

    for fields in [RESOURCE_FIELDS, PATH_FIELDS] {
        for field in fields {
            for value in field.values {
                let mut grant = Grant::unrestricted(format!("seed-{seed}-{}", cases.len()), CLUSTER_WIDE, fields);
                grant.rule[field.in_rule] = json!([value]);
                if seed != 0 {
                    grant.randomize(fields, &mut random);
                }

                let requests = requests(fields, field, &mut random);
                let reviews = requests.into_iter().map(|attributes| grant.review(attributes)).collect();
                cases.push((grant, reviews));
            }
        }
    }

    cases
}

/// Returns attributes with each value of `varied`, and with random values in the other fields.
fn requests(fields: &[Field], varied: &Field, random: &mut Random) -> Vec<Value> {
    let mut requests = Vec::new();

    for value in varied.values {
        let mut attributes: Value = fields.iter().map(|field| (field.in_request, *random.pick(field.values))).collect();
        attributes[varied.in_request] = json!(value);

        if attributes.get("resource").is_some() {
            attributes["namespace"] = json!(random.pick(&[NAMESPACE, NAMESPACE, NAMESPACE, "other", "*", ""]));
        }

        // The subresource can start at any slash.
        if varied.in_request == "resource" {
            for (slash, _) in value.match_indices('/') {
                let mut split = attributes.clone();
                split["resource"] = value[..slash].into();
                split["subresource"] = value[slash + 1..].into();
                requests.push(split);
            }
        }

        requests.push(attributes);
    }

    requests
}

/// The authorizer receives the objects of each kind in order, so it has all of them once the last ones take effect.
fn wait_for_authorizer(client: &RawClient) {
    for (name, kinds) in [("last-cluster-wide", CLUSTER_WIDE), ("last-namespaced", NAMESPACED)] {
        let grant = Grant::unrestricted(name.to_owned(), kinds, RESOURCE_FIELDS);
        grant.create(client);

        let spec = grant.review(json!({"verb": "get", "resource": "pods", "namespace": NAMESPACE}));
        until("the bindings take effect", START, || is_allowed(client, &spec).then_some(()).ok_or("access is denied"));
    }
}

fn is_allowed(client: &RawClient, spec: &Value) -> bool {
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": spec});
    let response = client.ok("POST", REVIEWS, Some(&review));

    response["status"]["allowed"].as_bool().expect("the review has a decision")
}
