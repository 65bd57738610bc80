//! The webhooks that are configured, made ready to be asked, in the order in which they are: by the name of their configuration,
//! then as they stand in it.

use std::{sync::Arc, time::Duration};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use objects::{policies::Scope, status::Status};
use serde::Deserialize;

use super::review::Version;
use crate::{
    admission::{
        conditions::{Condition, Conditions},
        kept::Kept,
        rules::{Interest, Rule, selector},
    },
    plain::callout::{Callout, ClientConfig},
    state::{State, way},
};

const DEFAULT_SECONDS: u64 = 10;

#[derive(Deserialize)]
struct Configuration {
    #[serde(default)]
    webhooks: Vec<Described>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Described {
    name: String,
    client_config: ClientConfig,
    rules: Vec<Rule>,
    failure_policy: Option<String>,
    match_policy: Option<String>,
    namespace_selector: Option<LabelSelector>,
    object_selector: Option<LabelSelector>,
    side_effects: Option<String>,
    timeout_seconds: Option<u64>,
    admission_review_versions: Vec<String>,
    reinvocation_policy: Option<String>,
    match_conditions: Vec<Condition>,
}

/// One webhook.
pub(super) struct Hook {
    /// `mutating` or `validating`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    /// Name of its configuration.
    pub(super) configuration: String,
    pub(super) interest: Interest,
    pub(super) conditions: Conditions,
    /// Requests go on when it does not answer.
    pub(super) fails_open: bool,
    /// Asked once more when others have changed the object behind it.
    pub(super) again: bool,
    pub(super) takes_dry_runs: bool,
    pub(super) time: Duration,
    /// None that is known here: then it cannot be asked.
    pub(super) version: Option<Version>,
    pub(super) callout: Result<Callout, String>,
}

impl Hook {
    fn new(state: &State, kind: &'static str, configuration: &str, described: Described) -> Hook {
        let is = |field: &Option<String>, value: &str| field.as_deref() == Some(value);
        let fails_open = is(&described.failure_policy, "Ignore");
        Hook {
            kind,
            configuration: configuration.to_owned(),
            interest: Interest {
                rules: described.rules,
                excluded: Vec::new(),
                equivalent: !is(&described.match_policy, "Exact"),
                namespaces: selector(described.namespace_selector.as_ref()),
                objects: selector(described.object_selector.as_ref()),
            },
            conditions: Conditions::new(described.match_conditions, fails_open, &Scope::new(false)),
            fails_open,
            again: is(&described.reinvocation_policy, "IfNeeded"),
            takes_dry_runs: matches!(described.side_effects.as_deref(), Some("None" | "NoneOnDryRun")),
            time: Duration::from_secs(described.timeout_seconds.unwrap_or(DEFAULT_SECONDS).max(1)),
            version: described.admission_review_versions.iter().find_map(|version| Version::of(version)),
            callout: way::callout(state, &described.client_config),
            name: described.name,
        }
    }

    /// For one that nobody answers for: perhaps because its own pods wait for it.
    pub(super) fn way_out(&self) -> String {
        let Hook { kind, configuration, .. } = self;
        format!(
            " (no pod is ready to answer; if these wait for the webhook themselves, exclude their namespace by its \
             namespaceSelector, or remove it: kubectl delete {kind}webhookconfiguration {configuration})"
        )
    }
}

/// All webhooks of a kind, as of one moment.
pub(super) type Hooks = Arc<[Arc<Hook>]>;

/// The configurations of one kind.
pub(super) struct Registered {
    kind: &'static str,
    hooks: Kept<Hook>,
}

impl Registered {
    pub(super) fn new(kind: &'static str, prefix: &'static str) -> Registered {
        Registered { kind, hooks: Kept::new(prefix) }
    }

    /// What is configured now.
    pub(super) fn hooks(&self, state: &State) -> Result<Hooks, Status> {
        self.hooks.made_by(state, |entry| match entry.typed::<Configuration>() {
            Ok(configuration) => {
                let hooks = configuration.webhooks.into_iter();
                hooks.map(|hook| Hook::new(state, self.kind, entry.name(), hook)).collect()
            }
            Err(error) => {
                tracing::error!(configuration = entry.name(), %error, "webhooks cannot be read, and are not asked");
                Vec::new()
            }
        })
    }
}
