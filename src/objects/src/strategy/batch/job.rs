//! Strategy for Jobs: generated selectors and labels, and immutability.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};
use serde_json::Value;

use super::{job_limits, job_rules, job_status};
use crate::columns::{self, Column};
use crate::defaults::{self, fill, fill_value};
use crate::field::{Errors, Path};
use crate::strategy::typed::{Generation, Rules, StatusPolicy, has_parts};
use crate::strategy::{Absent, Context, Part, Propagation, SelectableField};
use crate::warnings::{self, PODS_OF_OTHERS, host_name};

const FIELDS: &[SelectableField] = &[
    SelectableField { label: "metadata.name", path: &["metadata", "name"], absent: Absent::Text("") },
    SelectableField { label: "metadata.namespace", path: &["metadata", "namespace"], absent: Absent::Text("") },
    SelectableField { label: "status.successful", path: &["status", "succeeded"], absent: Absent::Text("0") },
];

const UID_LABEL: &str = "batch.kubernetes.io/controller-uid";

pub struct JobRules;

impl Rules for JobRules {
    type Object = Job;
    const STATUS: StatusPolicy = StatusPolicy::Own;
    const GENERATION: Generation = Generation::Spec;
    const FIELDS: &'static [SelectableField] = FIELDS;
    const COLUMNS: &'static [Column] = columns::workloads::JOB;
    const PROPAGATION: Propagation = Propagation::Orphan;
    has_parts!();

    fn default(job: &mut Job) {
        let spec = job.spec.get_or_insert_default();
        spec_defaults(spec);
        let template_labels = spec.template.metadata.as_ref().and_then(|meta| meta.labels.clone());
        if job.metadata.labels.as_ref().is_none_or(BTreeMap::is_empty)
            && let Some(labels) = template_labels
        {
            job.metadata.labels = Some(labels);
        }
    }

    fn prepare_create(job: &mut Job, _context: &Context<'_>) {
        let (name, uid) = (job.metadata.name.clone().unwrap_or_default(), job.metadata.uid.clone().unwrap_or_default());
        if let Some(spec) = &mut job.spec
            && spec.manual_selector != Some(true)
        {
            generate_selector(spec, &name, &uid);
        }
        // A Job without labels gets those of its template, including the generated ones.
        <Self as Rules>::default(job);
        job.status = Some(JobStatus::default());
    }

    fn validate_create(job: &Job, errors: &mut Errors) {
        let default = JobSpec::default();
        let spec = job.spec.as_ref().unwrap_or(&default);
        job_rules::generated_selector(errors, &job.metadata, spec);
        job_rules::host_names(errors, &job.metadata, spec);
        let path = &Path::root("spec");
        job_rules::spec(errors, path, spec);
        job_limits::numbers(errors, path, spec);
        job_limits::success_policy(errors, path, spec);
    }

    fn validate_update(new: &Job, old: &Job, errors: &mut Errors) {
        let default = JobSpec::default();
        let (spec, before) = (new.spec.as_ref().unwrap_or(&default), old.spec.as_ref().unwrap_or(&default));
        Self::validate_create(new, errors);
        job_rules::update(errors, spec, before, old.status.as_ref());
    }

    fn validate_part(_part: Part, new: &Job, old: &Job, errors: &mut Errors) {
        job_status::check(errors, new, old);
    }

    fn warnings(job: &Job, old: Option<&Self::Object>) -> Vec<String> {
        let name = host_name(&job.metadata, PODS_OF_OTHERS).filter(|_| old.is_none());
        let pods = job.spec.iter().flat_map(|spec| warnings::job(&Path::root("spec"), spec));
        name.into_iter().chain(pods).collect()
    }

    fn cells(job: &Job, now: Timestamp) -> Vec<Value> {
        columns::workloads::job(job, now)
    }
}

fn spec_defaults(spec: &mut JobSpec) {
    defaults::pod::template(&mut spec.template);
    if spec.completions.is_none() && spec.parallelism.is_none() {
        spec.completions = Some(1);
    }
    fill_value(&mut spec.parallelism, 1);
    fill_value(&mut spec.backoff_limit, if spec.backoff_limit_per_index.is_some() { i32::MAX } else { 6 });
    fill(&mut spec.completion_mode, "NonIndexed");
    fill_value(&mut spec.suspend, false);
    fill_value(&mut spec.manual_selector, false);
    let replacement = if spec.pod_failure_policy.is_some() { "Failed" } else { "TerminatingOrFailed" };
    fill(&mut spec.pod_replacement_policy, replacement);
    failure_policy_defaults(spec);
}

pub(super) fn failure_policy_defaults(spec: &mut JobSpec) {
    if let Some(policy) = &mut spec.pod_failure_policy {
        for condition in policy.rules.iter_mut().flat_map(|rule| rule.on_pod_conditions.iter_mut().flatten()) {
            fill(&mut condition.status, "True");
        }
    }
}

/// Labels the Job's pods with its name and UID, and selects them by the UID.
fn generate_selector(spec: &mut JobSpec, name: &str, uid: &str) {
    let labels = spec.template.metadata.get_or_insert_default().labels.get_or_insert_default();
    for (key, value) in
        [("job-name", name), ("batch.kubernetes.io/job-name", name), ("controller-uid", uid), (UID_LABEL, uid)]
    {
        labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
    }
    let selector = spec.selector.get_or_insert_default().match_labels.get_or_insert_default();
    selector.entry(UID_LABEL.to_owned()).or_insert_with(|| uid.to_owned());
}

#[cfg(test)]
mod tests {
    use crate::strategy::{Context, Part, strategy_for};
    use serde_json::{Value, json};

    fn context() -> Context<'static> {
        Context { uid: "u-1", ..Context::sample(Some("default")) }
    }

    fn create(spec: Value) -> Result<Value, String> {
        let strategy = strategy_for("batch", "v1", "Job").unwrap();
        let object = strategy.decode(json!({"metadata": {"name": "j"}, "spec": spec})).map_err(|s| s.to_string())?;
        strategy.create(object, &context()).map_err(|status| status.to_string())
    }

    fn template(policy: Value) -> Value {
        json!({"spec": {"restartPolicy": policy, "containers": [{"name": "a", "image": "b"}]}})
    }

    #[test]
    fn job_selector_is_generated() {
        let job = create(json!({"template": template(json!("Never"))})).unwrap();
        assert_eq!(job["spec"]["selector"], json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u-1"}}));
        assert_eq!(job["spec"]["template"]["metadata"]["labels"]["job-name"], "j");
        assert_eq!(job["metadata"]["labels"], job["spec"]["template"]["metadata"]["labels"]);
        assert_eq!(job["spec"]["backoffLimit"], 6);
        assert_eq!(job["spec"]["completions"], 1);
        assert_eq!(job["status"], json!({}));
    }

    #[test]
    fn restart_policy_must_let_the_job_finish() {
        assert_eq!(
            create(json!({"template": template(Value::Null)})).unwrap_err(),
            "Job.batch \"j\" is invalid: spec.template.spec.restartPolicy: Required value: valid values: \"OnFailure\", \"Never\""
        );
    }

    #[test]
    fn selector_may_contain_only_generated_labels() {
        let with = |labels: Value| {
            create(json!({"template": template(json!("Never")), "selector": {"matchLabels": labels}})).err()
        };
        assert_eq!(with(json!({"job-name": "j"})), None);
        assert!(with(json!({"app": "web"})).is_some_and(|why| why.contains("`selector` not auto-generated")));
    }

    #[test]
    fn indexed_job_pod_hostnames_must_be_valid() {
        let strategy = strategy_for("batch", "v1", "Job").unwrap();
        let refused = |name: &str| {
            let spec = json!({"template": template(json!("Never")), "completionMode": "Indexed", "completions": 100});
            strategy.create(json!({"metadata": {"name": name}, "spec": spec}), &context()).err()
        };
        assert_eq!(refused(&"j".repeat(60)), None);
        for name in ["j".repeat(61), "a.b".to_owned()] {
            let why = refused(&name).unwrap().to_string();
            assert!(why.contains("will not able to create pod with invalid DNS label"), "{why}");
        }
    }

    #[test]
    fn the_template_is_immutable_and_parallelism_is_not() {
        let mut old = create(json!({"template": template(json!("Never"))})).unwrap();
        old["metadata"]["resourceVersion"] = json!("1");
        let strategy = strategy_for("batch", "v1", "Job").unwrap();
        let mut new = old.clone();
        new["spec"]["parallelism"] = json!(3);
        assert!(strategy.update(Part::Main, new, &old, &context()).is_ok());
        let mut new = old.clone();
        new["spec"]["template"]["spec"]["containers"][0]["image"] = json!("z");
        let message = strategy.update(Part::Main, new, &old, &context()).unwrap_err().to_string();
        assert!(
            message.contains("spec.template: Invalid value: ") && message.ends_with(": field is immutable"),
            "{message}"
        );
    }

    #[test]
    fn suspended_job_resources_are_mutable() {
        let mut template = template(json!("Never"));
        template["spec"]["initContainers"] = json!([{"name": "i", "image": "b"}]);
        let mut old = create(json!({"suspend": true, "template": template})).unwrap();
        old["metadata"]["resourceVersion"] = json!("1");
        let strategy = strategy_for("batch", "v1", "Job").unwrap();
        let mut new = old.clone();
        for list in ["containers", "initContainers"] {
            new["spec"]["template"]["spec"][list][0]["resources"] = json!({"requests": {"cpu": "1"}});
        }
        assert!(strategy.update(Part::Main, new.clone(), &old, &context()).is_ok());
        // The same applies to a Job that has run before, once it has no active pods.
        let mut stopped = old.clone();
        stopped["status"] = json!({"startTime": "2026-01-02T03:04:05Z", "active": 1,
            "conditions": [{"type": "Suspended", "status": "True"}]});
        assert!(strategy.update(Part::Main, new.clone(), &stopped, &context()).is_err());
        stopped["status"]["active"] = json!(0);
        assert!(strategy.update(Part::Main, new.clone(), &stopped, &context()).is_ok());
        old["spec"]["suspend"] = json!(false);
        new["spec"]["suspend"] = json!(false);
        assert!(strategy.update(Part::Main, new, &old, &context()).is_err());
    }

    #[test]
    fn suspended_job_scheduling_directives_are_mutable() {
        let strategy = strategy_for("batch", "v1", "Job").unwrap();
        let on = |zone: &str| {
            let term = json!({"matchExpressions": [{"key": "zone", "operator": "In", "values": [zone]}]});
            json!({"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [term]}})
        };
        let apart = json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "zone"}]});
        let update = |before: &Value, after: &Value| {
            let mut template = template(json!("Never"));
            template["spec"]["affinity"] = before.clone();
            let mut old = create(json!({"suspend": true, "template": template})).unwrap();
            old["metadata"]["resourceVersion"] = json!("1");
            let mut new = old.clone();
            new["spec"]["template"]["spec"]["affinity"] = after.clone();
            strategy.update(Part::Main, new, &old, &context()).is_ok()
        };
        let (a, b) = (json!({"nodeAffinity": on("a")}), json!({"nodeAffinity": on("b")}));
        let both = json!({"nodeAffinity": on("a"), "podAntiAffinity": apart});
        for (before, after, is_fine) in [
            (&Value::Null, &a, true),
            (&a, &b, true),
            (&a, &Value::Null, true),
            (&Value::Null, &both, false),
            (&both, &Value::Null, false),
            (&a, &both, false),
        ] {
            assert_eq!(update(before, after), is_fine, "{before} {after}");
        }
    }

    #[test]
    fn completions_of_an_indexed_job_change_with_its_parallelism() {
        let strategy = strategy_for("batch", "v1", "Job").unwrap();
        let update = |mode: &str, completions: i32, parallelism: i32| {
            let spec = json!({"completionMode": mode, "completions": 3, "parallelism": 2, "template": template(json!("Never"))});
            let mut old = create(spec).unwrap();
            old["metadata"]["resourceVersion"] = json!("1");
            let mut new = old.clone();
            (new["spec"]["completions"], new["spec"]["parallelism"]) = (json!(completions), json!(parallelism));
            let told = strategy.update(Part::Main, new, &old, &context()).err();
            told.map(|status| status.message().replace("Job.batch \"j\" is invalid: ", "")).unwrap_or_default()
        };
        let apart = "spec.completions: Invalid value: 4: can only be modified in tandem with spec.parallelism";
        let fixed = "spec.completions: Invalid value: 4: field is immutable";
        for (mode, completions, parallelism, told) in [
            ("Indexed", 4, 4, ""),
            ("Indexed", 3, 9, ""),
            ("Indexed", 4, 2, apart),
            ("NonIndexed", 3, 9, ""),
            ("NonIndexed", 4, 4, fixed),
        ] {
            assert_eq!(update(mode, completions, parallelism), told);
        }
    }
}
