//! The field and label selectors of a request, as they are sent to authorization webhooks. An invalid selector is
//! dropped, which is safe: a user who may see all objects may see a subset.

use k8s_openapi::api::authorization::v1::ResourceAttributes;
use objects::selector::{FieldSelector, Operator, Selector};
use serde::Serialize;
use serde_json::{Value, json};

use crate::support::query::Query;

/// The requirements of a request's selectors.
#[derive(Debug)]
pub(crate) struct Selectors {
    fields: Vec<SelectorRequirement>,
    labels: Vec<SelectorRequirement>,
}

/// A selector requirement, as in a SubjectAccessReview.
#[derive(Debug, Serialize)]
struct SelectorRequirement {
    key: String,
    operator: &'static str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    values: Vec<String>,
}

impl Selectors {
    /// The selectors of a list, watch or deletecollection request.
    pub(crate) fn from_query(query: &Query) -> Selectors {
        Selectors::parse(query.get("fieldSelector"), query.get("labelSelector"))
    }

    /// The selectors in an access review.
    pub(crate) fn from_review(attributes: &ResourceAttributes) -> Selectors {
        let (fields, labels) = (attributes.field_selector.as_ref(), attributes.label_selector.as_ref());
        let mut selectors = Selectors::parse(
            fields.and_then(|selector| selector.raw_selector.as_deref()),
            labels.and_then(|selector| selector.raw_selector.as_deref()),
        );
        let fields = fields.iter().flat_map(|selector| selector.requirements.iter().flatten());
        let fields = fields.filter_map(|one| SelectorRequirement::read(&one.key, &one.operator, one.values.as_deref()));
        // Several values mean any of them, which a field selector cannot express.
        selectors.fields.extend(fields.filter(|condition| condition.values.len() == 1));
        let labels = labels.iter().flat_map(|selector| selector.requirements.iter().flatten());
        let labels = labels.filter_map(|one| SelectorRequirement::read(&one.key, &one.operator, one.values.as_deref()));
        selectors.labels.extend(labels);
        selectors
    }

    fn parse(fields: Option<&str>, labels: Option<&str>) -> Selectors {
        let fields = fields.and_then(|text| FieldSelector::parse(text).ok()).unwrap_or_default();
        let labels = labels.and_then(|text| Selector::parse(text).ok()).unwrap_or_default();
        let fields = fields.requirements().iter().map(|one| SelectorRequirement {
            key: one.field.clone(),
            operator: if one.negated { "NotIn" } else { "In" },
            values: vec![one.value.clone()],
        });
        let labels = labels.requirements().iter().filter_map(|one| {
            let operator = match one.operator() {
                Operator::In | Operator::Equals | Operator::DoubleEquals => "In",
                Operator::NotIn | Operator::NotEquals => "NotIn",
                Operator::Exists => "Exists",
                Operator::DoesNotExist => "DoesNotExist",
                // A SubjectAccessReview cannot express these operators.
                Operator::GreaterThan | Operator::LessThan => return None,
            };
            Some(SelectorRequirement { key: one.key().to_owned(), operator, values: one.values().to_vec() })
        });
        Selectors { fields: fields.collect(), labels: labels.collect() }
    }

    /// Returns the value that the field selector requires `field` to equal, if any.
    pub(crate) fn exact(&self, field: &str) -> Option<&str> {
        let condition = self.fields.iter().find(|one| one.key == field && one.operator == "In")?;
        condition.values.first().map(String::as_str)
    }

    /// Adds the selectors to the `resourceAttributes` of a review.
    pub(super) fn write(&self, attributes: &mut Value) {
        for (name, conditions) in [("fieldSelector", &self.fields), ("labelSelector", &self.labels)] {
            if !conditions.is_empty() {
                attributes[name] = json!({ "requirements": conditions });
            }
        }
    }
}

impl SelectorRequirement {
    /// `None` for an unknown operator.
    fn read(key: &str, operator: &str, values: Option<&[String]>) -> Option<SelectorRequirement> {
        let operator = ["In", "NotIn", "Exists", "DoesNotExist"].into_iter().find(|known| *known == operator)?;
        Some(SelectorRequirement { key: key.to_owned(), operator, values: values.unwrap_or_default().to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(selectors: &Selectors) -> Value {
        let mut attributes = json!({});
        selectors.write(&mut attributes);
        attributes
    }

    #[test]
    fn converts_query_selectors_to_requirements() {
        let of = |query: &str| written(&Selectors::from_query(&Query::parse(Some(query))));
        let labels = json!([
            {"key": "app", "operator": "In", "values": ["a", "b"]},
            {"key": "old", "operator": "DoesNotExist"},
        ]);
        assert_eq!(
            of("fieldSelector=spec.nodeName!%3Dn&labelSelector=app%20in%20(b,a),!old,size%3E3"),
            json!({
                "fieldSelector": {"requirements": [{"key": "spec.nodeName", "operator": "NotIn", "values": ["n"]}]},
                "labelSelector": {"requirements": labels},
            })
        );
        assert_eq!(of("fieldSelector=x&labelSelector=a%20b"), json!({}));
    }

    #[test]
    fn reads_raw_and_structured_selectors_from_review() {
        let of = |fields: Value| {
            Selectors::from_review(&serde_json::from_value(json!({ "fieldSelector": fields })).unwrap())
        };
        let one =
            |values: Value| json!({"requirements": [{"key": "spec.nodeName", "operator": "In", "values": values}]});
        assert_eq!(of(one(json!(["n"]))).exact("spec.nodeName"), Some("n"));
        assert_eq!(of(json!({"rawSelector": "spec.nodeName=n"})).exact("spec.nodeName"), Some("n"));
        assert_eq!(of(one(json!(["n", "m"]))).exact("spec.nodeName"), None);
        assert_eq!(written(&of(one(json!(["n", "m"])))), json!({}));
    }
}
