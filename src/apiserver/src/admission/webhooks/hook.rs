//! The configured admission webhooks, ready to call, in invocation order: by configuration name, then by position in
//! the configuration.

use std::{sync::Arc, time::Duration};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use objects::{admission_cel::Scope, status::Status};
use serde::Deserialize;

use super::review::AdmissionVersion;
use crate::{
    admission::{
        compiled_cache::CompiledCache,
        match_conditions::{Condition, MatchConditions},
        rules::{MatchCriteria, Rule, selector},
    },
    state::{ServerState, service_resolver},
    support::webhook_client::{ClientConfig, WebhookClient},
};

const DEFAULT_TIMEOUT_SECONDS: u64 = 10;

#[derive(Deserialize)]
struct Configuration {
    #[serde(default)]
    webhooks: Vec<WebhookSpec>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WebhookSpec {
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

/// One admission webhook.
pub(super) struct AdmissionWebhook {
    /// `mutating` or `validating`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    /// The name of the webhook configuration object.
    pub(super) configuration: String,
    pub(super) criteria: MatchCriteria,
    pub(super) conditions: MatchConditions,
    /// Whether requests proceed when the call fails.
    pub(super) fails_open: bool,
    /// Whether it is called again when a later plugin changes the object.
    pub(super) reinvoke_if_needed: bool,
    pub(super) supports_dry_run: bool,
    pub(super) timeout: Duration,
    /// `None` if the webhook accepts no supported version, so that it cannot be called.
    pub(super) version: Option<AdmissionVersion>,
    pub(super) client: Result<WebhookClient, String>,
}

impl AdmissionWebhook {
    fn new(state: &ServerState, kind: &'static str, configuration: &str, spec: WebhookSpec) -> AdmissionWebhook {
        let is = |field: &Option<String>, value: &str| field.as_deref() == Some(value);
        let fails_open = is(&spec.failure_policy, "Ignore");
        AdmissionWebhook {
            kind,
            configuration: configuration.to_owned(),
            criteria: MatchCriteria {
                rules: spec.rules,
                excluded: Vec::new(),
                equivalent: !is(&spec.match_policy, "Exact"),
                namespaces: selector(spec.namespace_selector.as_ref()),
                objects: selector(spec.object_selector.as_ref()),
            },
            conditions: MatchConditions::new(spec.match_conditions, fails_open, &Scope::new(false)),
            fails_open,
            reinvoke_if_needed: is(&spec.reinvocation_policy, "IfNeeded"),
            supports_dry_run: matches!(spec.side_effects.as_deref(), Some("None" | "NoneOnDryRun")),
            timeout: Duration::from_secs(spec.timeout_seconds.unwrap_or(DEFAULT_TIMEOUT_SECONDS).max(1)),
            version: spec.admission_review_versions.iter().find_map(|version| AdmissionVersion::parse(version)),
            client: service_resolver::new_webhook_client(state, &spec.client_config),
            name: spec.name,
        }
    }

    /// A hint for a webhook without ready endpoints, whose own pods may be blocked by it.
    pub(super) fn deadlock_hint(&self) -> String {
        let AdmissionWebhook { kind, configuration, .. } = self;
        format!(
            " (the webhook has no ready endpoints; if it blocks its own pods, exclude their namespace with its \
             namespaceSelector, or remove it: kubectl delete {kind}webhookconfiguration {configuration})"
        )
    }
}

/// A snapshot of all webhooks of one kind.
pub(super) type Hooks = Arc<[Arc<AdmissionWebhook>]>;

/// The cached webhooks of one kind.
pub(super) struct WebhookCache {
    kind: &'static str,
    hooks: CompiledCache<AdmissionWebhook>,
}

impl WebhookCache {
    pub(super) fn new(kind: &'static str, prefix: &'static str) -> WebhookCache {
        WebhookCache { kind, hooks: CompiledCache::new(prefix) }
    }

    /// The currently configured webhooks.
    pub(super) fn hooks(&self, state: &ServerState) -> Result<Hooks, Status> {
        self.hooks.get_with(state, |entry| match entry.typed::<Configuration>() {
            Ok(configuration) => {
                let hooks = configuration.webhooks.into_iter();
                hooks.map(|hook| AdmissionWebhook::new(state, self.kind, entry.name(), hook)).collect()
            }
            Err(error) => {
                tracing::error!(configuration = entry.name(), %error, "cannot decode webhook configuration; its webhooks are not called");
                Vec::new()
            }
        })
    }
}
