//! RBAC policy rules: splitting, coverage checks and table rows.

use std::collections::HashMap;

use serde::{Deserialize, Serialize};

/// One rule of a role.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Rule {
    verbs: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    api_groups: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    resources: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    resource_names: Vec<String>,
    #[serde(rename = "nonResourceURLs", skip_serializing_if = "Vec::is_empty")]
    non_resource_urls: Vec<String>,
}

impl Rule {
    /// Splits the rule into equivalent rules with one permission each.
    pub(crate) fn parts(&self) -> Vec<Rule> {
        let one = |text: &String| vec![text.clone()];
        let mut parts = Vec::new();
        for verb in &self.verbs {
            for url in &self.non_resource_urls {
                parts.push(Rule { verbs: one(verb), non_resource_urls: one(url), ..Rule::default() });
            }
        }
        // A rule without names applies to all objects.
        let names: Vec<Vec<String>> = match self.resource_names.as_slice() {
            [] => vec![Vec::new()],
            names => names.iter().map(one).collect(),
        };
        for group in &self.api_groups {
            for resource in &self.resources {
                for verb in &self.verbs {
                    parts.extend(names.iter().map(|names| Rule {
                        verbs: one(verb),
                        api_groups: one(group),
                        resources: one(resource),
                        resource_names: names.clone(),
                        ..Rule::default()
                    }));
                }
            }
        }
        parts
    }

    /// Whether this rule allows everything that `part` allows.
    pub(crate) fn covers(&self, part: &Rule) -> bool {
        let has = |all: &[String], one: &String| all.iter().any(|other| other == "*" || other == one);
        let resource = |one: &String| {
            let below = one.split_once('/').map(|(_, below)| format!("*/{below}"));
            has(&self.resources, one) || below.is_some_and(|below| self.resources.contains(&below))
        };
        let url = |one: &String| {
            let begins = |other: &String| other.strip_suffix('*').is_some_and(|start| one.starts_with(start));
            self.non_resource_urls.iter().any(|other| other == one || begins(other))
        };
        part.verbs.iter().all(|one| has(&self.verbs, one))
            && part.api_groups.iter().all(|one| has(&self.api_groups, one))
            && part.resources.iter().all(resource)
            && part.non_resource_urls.iter().all(url)
            && (self.resource_names.is_empty()
                || !part.resource_names.is_empty()
                    && part.resource_names.iter().all(|one| self.resource_names.contains(one)))
    }

    /// Formats the resource of a single-permission rule: `pods.metrics.k8s.io/log`.
    fn resource(&self) -> String {
        let Some(resource) = self.resources.first() else { return String::new() };
        let (name, below) =
            resource.split_once('/').map_or((resource.as_str(), None), |(name, below)| (name, Some(below)));
        let group = self.api_groups.first().filter(|group| !group.is_empty());
        let group = group.map(|group| format!(".{group}")).unwrap_or_default();
        format!("{name}{group}{}", below.map(|below| format!("/{below}")).unwrap_or_default())
    }
}

/// Table rows as kubectl prints them, with all verbs of a resource in one row.
pub(crate) fn rows(rules: &[Rule]) -> Vec<[String; 4]> {
    let (mut compact, mut places) = (Vec::<Rule>::new(), HashMap::<_, usize>::new());
    for part in rules.iter().flat_map(Rule::parts) {
        let place = (part.api_groups.clone(), part.resources.clone(), part.resource_names.clone());
        let known = if part.non_resource_urls.is_empty() { places.get(&place).copied() } else { None };
        if let Some(at) = known {
            let known: &mut Rule = &mut compact[at];
            for verb in part.verbs {
                if !known.verbs.contains(&verb) {
                    known.verbs.push(verb);
                }
            }
        } else {
            places.insert(place, compact.len());
            compact.push(part);
        }
    }
    compact.sort_by_cached_key(|rule| {
        [&rule.verbs, &rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls]
            .map(|list| listed(list))
    });
    let row = |rule: &Rule| {
        [rule.resource(), listed(&rule.non_resource_urls), listed(&rule.resource_names), listed(&rule.verbs)]
    };
    compact.iter().map(row).collect()
}

/// Formats a list as Go does.
fn listed(list: &[String]) -> String {
    format!("[{}]", list.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_resource_has_a_row_with_all_its_verbs() {
        let rules = json!([
            {"apiGroups": ["", "apps"], "resources": ["x", "y/scale"], "verbs": ["get", "list"]},
            {"apiGroups": [""], "resources": ["x"], "verbs": ["list", "watch"]},
            {"apiGroups": [""], "resources": ["x"], "resourceNames": ["a"], "verbs": ["delete"]},
            {"nonResourceURLs": ["/api", "/apis"], "verbs": ["get"]},
        ]);
        let rules: Vec<Rule> = serde_json::from_value(rules).unwrap();
        let rows: Vec<String> = rows(&rules).iter().map(|row| row.join(" ")).collect();
        let expected = [
            "x [] [a] [delete]",
            "x [] [] [get list watch]",
            "y/scale [] [] [get list]",
            "x.apps [] [] [get list]",
            "y.apps/scale [] [] [get list]",
            " [/api] [] [get]",
            " [/apis] [] [get]",
        ];
        assert_eq!(rows, expected);
    }
}
