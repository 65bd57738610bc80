//! Compares CEL and CRD schema validation with kube-apiserver's. Each case is one field of a CRD, so that a few
//! requests evaluate many cases.
//!
//! `cel_expressions.txt` has one expression in a line, and `cel_schemas.json` has pairs of a schema and a value. The
//! cases that are marked `differs` must differ, and the manual lists them.

use super::Random;
use super::api_shape::{items, text};
use rk_tests::cluster::START;
use rk_tests::kubectl::Kubectl;
use rk_tests::upstream::RawClient;
use rk_tests::{is_long_form, until};
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;

pub(super) const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

/// The forms of an integer, a double, a string, a boolean and a list of strings. `$I` stands for another integer.
const GRAMMAR: [(char, &str); 5] = [
    (
        'I',
        "0; 1; 2; -1; 7; 9223372036854775807; $I + $I; $I - $I; $I * $I; $I / $I; $I % $I; $B ? $I : $I; int($D); \
         size($S); size($L); $S.indexOf($S); $S.indexOf($S, $I); $S.lastIndexOf($S); $S.lastIndexOf($S, $I); \
         $L.indexOf($S)",
    ),
    ('D', "0.0; 1.5; -0.1; 1e6; 1e300; $D + $D; $D * $D; $D / $D; double($I)"),
    (
        'S',
        "''; 'a'; 'a.b.a'; ' Größe '; '12'; $S + $S; $S.charAt($I); $S.substring($I); $S.substring($I, $I); \
         $S.replace($S, $S); $S.replace($S, $S, $I); $S.trim(); $S.lowerAscii(); $S.find('[a-z]+'); $L[$I]; \
         $L[?$I].orValue($S); $L.min(); $B ? $S : $S",
    ),
    (
        'B',
        "true; false; !$B; $B && $B; $B || $B; $I < $I; $I <= $D; $D == $D; $S < $S; $S in $L; $L == $L; \
         $S.startsWith($S); $S.contains($S); $L.isSorted(); isQuantity($S); sets.intersects($L, $L)",
    ),
    ('L', "['a']; ['b', '', 'a']; [$S, $S]; $L + $L; $S.split($S); $S.split($S, $I); $L.filter(x, x < $S)"),
];

struct Case {
    description: String,
    schema: Value,
    value: Value,
    is_known_difference: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    SchemaRejected,
    ValueRejected,
    Accepted,
    /// The value of an expression, as a string.
    Evaluated(String),
}

/// Returns the differences between upstream, which is the first client, and rk.
pub(super) fn compare(clients: &[RawClient; 2]) -> Vec<String> {
    let schemas: Value = serde_json::from_str(include_str!("cel_schemas.json")).expect("parse the schemas");
    let schemas = items(&schemas).iter().map(|case| Case {
        description: format!("{} with {}", case[0], case[1]),
        schema: case[0].clone(),
        value: case[1].clone(),
        is_known_difference: case[2] == "differs",
    });
    // Rules do not run on an object that violates the rest of its schema.
    let (rules, plain): (Vec<_>, Vec<_>) =
        schemas.partition(|case| case.schema.get("x-kubernetes-validations").is_some());
    let lines = include_str!("cel_expressions.txt").lines().filter(|line| !line.starts_with('#'));
    let mut batches = vec![plain, rules, lines.map(expression_case).collect()];
    for seed in 1..=if is_long_form() { 30 } else { 1 } {
        let mut random = Random(seed);
        let kinds = "ISBD".chars().cycle().take(100);
        batches.push(kinds.map(|kind| expression_case(&generate(&mut random, kind, 3))).collect());
    }
    let mut differences = Vec::new();
    for (number, cases) in batches.iter().enumerate() {
        let [upstream, rk] = clients.each_ref().map(|client| evaluate(client, number, cases));
        assert!(upstream.iter().any(|outcome| matches!(outcome, Outcome::Accepted | Outcome::Evaluated(_))));
        for ((case, upstream), rk) in cases.iter().zip(upstream).zip(rk) {
            // Upstream evaluates constant conversions when it compiles an expression, so it fails earlier than rk.
            let failed = |outcome: &Outcome| matches!(outcome, Outcome::SchemaRejected | Outcome::ValueRejected);
            let is_expression = case.schema.pointer("/x-kubernetes-validations/0/messageExpression").is_some();
            let is_same = upstream == rk || (is_expression && failed(&upstream) && failed(&rk));
            if is_same == case.is_known_difference {
                let note = if is_same { " is no longer a difference" } else { "" };
                differences.push(format!("{}{note}: upstream {upstream:?}, rk {rk:?}", case.description));
            }
        }
    }
    differences
}

/// A rule that always fails, with the value of the expression as its message.
fn expression_case(line: &str) -> Case {
    let expression = line.trim_start_matches("differs: ");
    // The list has one element but an estimated size of zero, so the expression's estimated cost does not matter.
    let message = format!("'<<%s>>'.format([''.split(',').map(unused, string({expression}))[0]])");
    let rule = json!({"rule": "false", "message": "evaluation failed", "messageExpression": message});
    Case {
        description: expression.to_owned(),
        schema: json!({"type": "integer", "x-kubernetes-validations": [rule]}),
        value: 0.into(),
        is_known_difference: expression != line,
    }
}

fn generate(random: &mut Random, kind: char, depth: u32) -> String {
    let (_, forms) = GRAMMAR.iter().find(|(name, _)| *name == kind).expect("the grammar has the kind");
    let forms: Vec<_> = forms.split("; ").filter(|form| depth > 0 || !form.contains('$')).collect();
    let mut parts = random.pick(&forms).split('$');
    let mut expression = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let operand = generate(random, part.chars().next().expect("a kind follows $"), depth - 1);
        expression.push_str(&format!("({operand}){}", &part[1..]));
    }
    expression
}

/// Creates a CRD of the cases whose schemas the server accepts, and validates an object with their values.
fn evaluate(client: &RawClient, number: usize, cases: &[Case]) -> Vec<Outcome> {
    let (plural, kind) = (format!("batch{number}s"), format!("Batch{number}"));
    let mut outcomes = vec![Outcome::Accepted; cases.len()];
    let fields = |outcomes: &[Outcome], part: fn(&Case) -> &Value| -> Map<String, Value> {
        let accepted = cases.iter().enumerate().filter(|(index, _)| outcomes[*index] == Outcome::Accepted);
        accepted.map(|(index, case)| (format!("case{index}"), part(case).clone())).collect()
    };
    loop {
        let properties = fields(&outcomes, |case| &case.schema);
        let crd = json!({"metadata": {"name": format!("{plural}.cel.example.com")}, "spec": {
            "group": "cel.example.com", "scope": "Cluster", "names": {"plural": plural, "kind": kind},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {
                "openAPIV3Schema": {"type": "object", "properties": properties},
            }}],
        }});
        let (code, response) = client.request("POST", CRDS, Some(&crd));
        if code == 201 {
            break;
        }
        let rejected = messages(&response);
        assert!(!rejected.is_empty(), "cannot create the CRD: {response}");
        rejected.into_keys().for_each(|index| outcomes[index] = Outcome::SchemaRejected);
    }
    let mut object = json!({"apiVersion": "cel.example.com/v1", "kind": kind, "metadata": {"name": "a"}});
    object.as_object_mut().expect("it is an object").extend(fields(&outcomes, |case| &case.value));
    let path = format!("/apis/cel.example.com/v1/{plural}?dryRun=All");
    let response = until("the CRD is served", START, || match client.request("POST", &path, Some(&object)) {
        (201 | 422, response) => Ok(response),
        (code, response) => Err(format!("{code} {response}")),
    });
    for (index, message) in messages(&response) {
        let result = message.split_once("<<").and_then(|(_, rest)| rest.strip_suffix(">>"));
        outcomes[index] = result.map_or(Outcome::ValueRejected, |result| Outcome::Evaluated(result.to_owned()));
    }
    outcomes
}

/// The messages of a Status, by the index of their case.
fn messages(status: &Value) -> BTreeMap<usize, &str> {
    let causes = items(&status["details"]["causes"]).iter().filter_map(|cause| {
        let (_, rest) = text(&cause["field"]).split_once("case")?;
        let index = rest.split(|character: char| !character.is_ascii_digit()).next()?.parse::<usize>().ok()?;
        Some((index, text(&cause["message"])))
    });
    // One rule that is too expensive also causes this error for others.
    causes.filter(|(_, message)| !message.contains("contributed to estimated rule cost total")).collect()
}

/// Which optional fields an admission policy finds in the `request.userInfo` of a user that has only groups.
pub(super) fn user_info_fields(kubectl: &Kubectl<'_>) -> String {
    let message = "'<<extra: %s, uid: %s>>'.format([has(request.userInfo.extra), has(request.userInfo.uid)])";
    let rule = json!({
        "apiGroups": [""], "apiVersions": ["v1"], "resources": ["configmaps"], "resourceNames": ["cel"],
        "operations": ["CREATE"],
    });
    let policy = json!({
        "matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "false", "messageExpression": message}],
    });
    let binding = json!({"policyName": "cel", "validationActions": ["Deny"]});
    for (kind, spec) in [("ValidatingAdmissionPolicy", policy), ("ValidatingAdmissionPolicyBinding", binding)] {
        let object = json!({
            "apiVersion": "admissionregistration.k8s.io/v1", "kind": kind, "metadata": {"name": "cel"}, "spec": spec,
        });
        kubectl.ok_with(&["create", "--validate=false", "-f", "-"], &object.to_string());
    }
    until("the policy denies the request", START, || {
        let result =
            kubectl.run(&["create", "configmap", "cel", "--dry-run=server", "--as=a", "--as-group=system:masters"]);
        let output = result.unwrap_or_else(|error| format!("{error:#}"));
        let fields = output.split_once("<<").and_then(|(_, rest)| rest.split_once(">>"));
        fields.map(|(fields, _)| fields.to_owned()).ok_or_else(|| output.clone())
    })
}
