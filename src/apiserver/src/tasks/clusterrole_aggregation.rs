//! The ClusterRole aggregation controller: a role with an aggregation rule gets the rules of all roles that it selects.
//! It runs in the API server because authorizing the first user depends on it.

use std::sync::Arc;

use k8s_openapi::api::rbac::v1::{ClusterRole, PolicyRule};
use objects::{selector::Selector, status::Status, strategy::Part};
use serde_json::Value;

use super::retry_backoff;
use crate::{
    access::authn::{User, user::MASTERS},
    admission::Api,
    state::request_scope::{RequestScope, WriteOptions},
    verbs::rest::update::{self, UpdateMode, UpdateParams},
};

const PREFIX: &str = "rbac.authorization.k8s.io/clusterroles";

/// Syncs after each ClusterRole change, and after a failure.
pub(crate) async fn run(api: Arc<Api>) {
    let mut changes = match api.watch_cache.kind(PREFIX) {
        Ok(cache) => cache.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch cluster roles"),
    };
    let mut backoff = retry_backoff::backoff();
    loop {
        let outcome = sync(&api).await;
        match &outcome {
            Ok(_) => backoff.reset(),
            Err(error) => tracing::warn!(%error, "cannot update aggregated ClusterRoles; retrying"),
        }
        let delay = outcome.is_err().then(|| backoff.next_delay());
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = tokio::time::sleep(delay.unwrap_or_default()), if delay.is_some() => {}
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

/// Updates every aggregated role whose rules are outdated.
pub(crate) async fn sync(api: &Arc<Api>) -> Result<(), Status> {
    let roles: Vec<ClusterRole> = api
        .watch_cache
        .kind(PREFIX)?
        .list("", |_| true)
        .entries
        .iter()
        .filter_map(|entry| entry.typed().ok())
        .collect();
    let mut outcome = Ok(());
    for role in roles.iter().filter(|role| role.aggregation_rule.is_some()) {
        let rules = aggregate_rules(role, &roles);
        if role.rules.as_deref().unwrap_or_default() != rules {
            // A failed write does not block the other roles.
            outcome = outcome.and(write(api, role, &rules).await);
        }
    }
    outcome
}

/// The rules of all roles that `role` selects, ordered by role name, without duplicates.
fn aggregate_rules(role: &ClusterRole, roles: &[ClusterRole]) -> Vec<PolicyRule> {
    let selectors: Vec<Selector> = role
        .aggregation_rule
        .iter()
        .flat_map(|rule| rule.cluster_role_selectors.iter().flatten())
        .filter_map(|selector| Selector::from_label_selector(Some(selector)).ok())
        .collect();
    let mut rules: Vec<PolicyRule> = Vec::new();
    for selector in &selectors {
        let selected = roles.iter().filter(|other| {
            other.metadata.name != role.metadata.name && selector.matches_labels(other.metadata.labels.as_ref())
        });
        for rule in selected.flat_map(|other| other.rules.iter().flatten()) {
            if !rules.contains(rule) {
                rules.push(rule.clone());
            }
        }
    }
    rules
}

async fn write(api: &Arc<Api>, role: &ClusterRole, rules: &[PolicyRule]) -> Result<(), Status> {
    let Some(resource) = api.registry.load().find("rbac.authorization.k8s.io/v1", "clusterroles").cloned() else {
        return Ok(());
    };
    let name = role.metadata.name.clone().unwrap_or_default();
    let scope = RequestScope { resource, namespace: "", name: &name, subresource: "" };
    let rules = serde_json::to_value(rules).map_err(Status::internal)?;
    let user = User::new("system:serviceaccount:kube-system:clusterrole-aggregation-controller", [MASTERS]);
    let options =
        WriteOptions { field_manager: "clusterrole-aggregation-controller".into(), ..WriteOptions::default() };
    let change = UpdateParams { api, user: &user, part: Part::Main, options: &options, mode: UpdateMode::Plain };
    let next = |old: &Value| {
        let mut new = old.clone();
        new["rules"] = rules.clone();
        Ok(new)
    };
    match update::apply(&change, &scope, &mut Vec::new(), next).await {
        Ok(_) => Ok(()),
        Err(status) if status.is_not_found() || status.is_conflict() => Ok(()),
        Err(status) => Err(status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn aggregates_each_selected_rule_once() {
        let roles: Vec<ClusterRole> = [
            json!({"metadata": {"name": "view"}, "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"v": "1"}}]}}),
            json!({"metadata": {"name": "a", "labels": {"v": "1"}}, "rules": [{"verbs": ["get"], "resources": ["x"], "apiGroups": [""]}]}),
            json!({"metadata": {"name": "b", "labels": {"v": "1"}}, "rules": [{"verbs": ["get"], "resources": ["x"], "apiGroups": [""]}]}),
            json!({"metadata": {"name": "c"}, "rules": [{"verbs": ["list"]}]}),
        ]
        .into_iter()
        .map(|value| serde_json::from_value(value).unwrap())
        .collect();
        assert_eq!(aggregate_rules(&roles[0], &roles).len(), 1);
    }
}
