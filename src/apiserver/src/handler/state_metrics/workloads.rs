//! State metrics of workloads, HorizontalPodAutoscalers and PodDisruptionBudgets. These kinds mostly report counts with
//! shared field names, so one type decodes them all.

use jiff::Timestamp;
use serde::Deserialize;

use super::{
    families::{KindMetrics, gauge},
    values::{Condition, Meta, conditions, flag, seconds},
};

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Workload {
    metadata: Meta,
    spec: Spec,
    status: Counts,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Spec {
    replicas: Option<f64>,
    min_replicas: Option<f64>,
    max_replicas: Option<f64>,
    completions: Option<f64>,
    parallelism: Option<f64>,
    active_deadline_seconds: Option<f64>,
    paused: bool,
    suspend: bool,
    schedule: String,
    concurrency_policy: String,
    scale_target_ref: Reference,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Reference {
    api_version: String,
    kind: String,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Counts {
    observed_generation: Option<f64>,
    replicas: f64,
    ready_replicas: f64,
    available_replicas: f64,
    unavailable_replicas: f64,
    updated_replicas: f64,
    current_replicas: f64,
    desired_replicas: f64,
    fully_labeled_replicas: f64,
    current_number_scheduled: f64,
    desired_number_scheduled: f64,
    number_available: f64,
    number_misscheduled: f64,
    number_ready: f64,
    number_unavailable: f64,
    updated_number_scheduled: f64,
    current_healthy: f64,
    desired_healthy: f64,
    disruptions_allowed: f64,
    expected_pods: f64,
    current_revision: String,
    update_revision: String,
    /// A pod count or, for CronJobs, the list of active Jobs.
    active: Active,
    succeeded: f64,
    failed: f64,
    start_time: Option<Timestamp>,
    completion_time: Option<Timestamp>,
    last_schedule_time: Option<Timestamp>,
    last_successful_time: Option<Timestamp>,
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Active {
    Pods(f64),
    Jobs(Vec<serde::de::IgnoredAny>),
}

impl Default for Active {
    fn default() -> Active {
        Active::Pods(0.0)
    }
}

impl Active {
    #[expect(clippy::cast_precision_loss, reason = "samples are floating point in this format")]
    fn count(&self) -> f64 {
        match self {
            Active::Pods(count) => *count,
            Active::Jobs(jobs) => jobs.len() as f64,
        }
    }
}

const CREATED: &str = "Unix creation timestamp";
const GENERATION: &str = "Sequence number representing a specific generation of the desired state.";
const OBSERVED: &str = "The generation observed by the controller.";

pub(super) const DEPLOYMENTS: &KindMetrics<Workload> = &KindMetrics {
    labels: |w, labels| w.metadata.labels("deployment", labels),
    families: &[
        gauge("kube_deployment_created", CREATED, |w, s| s.value(w.metadata.created())),
        gauge("kube_deployment_metadata_generation", GENERATION, |w, s| s.value(w.metadata.generation)),
        gauge("kube_deployment_status_observed_generation", OBSERVED, |w, s| s.value(w.status.observed_generation)),
        gauge("kube_deployment_spec_replicas", "Number of desired pods for a deployment.", |w, s| {
            s.value(w.spec.replicas);
        }),
        gauge("kube_deployment_spec_paused", "Whether the deployment is paused and will not be processed.", |w, s| {
            s.value(Some(flag(w.spec.paused)));
        }),
        gauge("kube_deployment_status_replicas", "The number of replicas per deployment.", |w, s| {
            s.value(Some(w.status.replicas));
        }),
        gauge("kube_deployment_status_replicas_ready", "The number of ready replicas per deployment.", |w, s| {
            s.value(Some(w.status.ready_replicas));
        }),
        gauge(
            "kube_deployment_status_replicas_available",
            "The number of available replicas per deployment.",
            |w, s| s.value(Some(w.status.available_replicas)),
        ),
        gauge(
            "kube_deployment_status_replicas_unavailable",
            "The number of unavailable replicas per deployment.",
            |w, s| s.value(Some(w.status.unavailable_replicas)),
        ),
        gauge("kube_deployment_status_replicas_updated", "The number of updated replicas per deployment.", |w, s| {
            s.value(Some(w.status.updated_replicas));
        }),
        gauge("kube_deployment_status_condition", "The current status conditions of a deployment.", |w, s| {
            conditions(&w.status.conditions, s);
        }),
    ],
};

pub(super) const REPLICA_SETS: &KindMetrics<Workload> = &KindMetrics {
    labels: |w, labels| w.metadata.labels("replicaset", labels),
    families: &[
        gauge("kube_replicaset_created", CREATED, |w, s| s.value(w.metadata.created())),
        gauge("kube_replicaset_metadata_generation", GENERATION, |w, s| s.value(w.metadata.generation)),
        gauge("kube_replicaset_status_observed_generation", OBSERVED, |w, s| s.value(w.status.observed_generation)),
        gauge("kube_replicaset_owner", "Information about the ReplicaSet's owner.", |w, s| w.metadata.owners(s)),
        gauge("kube_replicaset_spec_replicas", "Number of desired pods for a ReplicaSet.", |w, s| {
            s.value(w.spec.replicas);
        }),
        gauge("kube_replicaset_status_replicas", "The number of replicas per ReplicaSet.", |w, s| {
            s.value(Some(w.status.replicas));
        }),
        gauge("kube_replicaset_status_ready_replicas", "The number of ready replicas per ReplicaSet.", |w, s| {
            s.value(Some(w.status.ready_replicas));
        }),
        gauge(
            "kube_replicaset_status_fully_labeled_replicas",
            "The number of fully labeled replicas per ReplicaSet.",
            |w, s| s.value(Some(w.status.fully_labeled_replicas)),
        ),
    ],
};

pub(super) const STATEFUL_SETS: &KindMetrics<Workload> = &KindMetrics {
    labels: |w, labels| w.metadata.labels("statefulset", labels),
    families: &[
        gauge("kube_statefulset_created", CREATED, |w, s| s.value(w.metadata.created())),
        gauge("kube_statefulset_metadata_generation", GENERATION, |w, s| s.value(w.metadata.generation)),
        gauge("kube_statefulset_status_observed_generation", OBSERVED, |w, s| s.value(w.status.observed_generation)),
        gauge("kube_statefulset_replicas", "Number of desired pods for a StatefulSet.", |w, s| {
            s.value(w.spec.replicas);
        }),
        gauge("kube_statefulset_status_replicas", "The number of replicas per StatefulSet.", |w, s| {
            s.value(Some(w.status.replicas));
        }),
        gauge("kube_statefulset_status_replicas_ready", "The number of ready replicas per StatefulSet.", |w, s| {
            s.value(Some(w.status.ready_replicas));
        }),
        gauge(
            "kube_statefulset_status_replicas_available",
            "The number of available replicas per StatefulSet.",
            |w, s| s.value(Some(w.status.available_replicas)),
        ),
        gauge("kube_statefulset_status_replicas_current", "The number of current replicas per StatefulSet.", |w, s| {
            s.value(Some(w.status.current_replicas));
        }),
        gauge("kube_statefulset_status_replicas_updated", "The number of updated replicas per StatefulSet.", |w, s| {
            s.value(Some(w.status.updated_replicas));
        }),
        gauge("kube_statefulset_status_current_revision", "The revision of the StatefulSet's current pods.", |w, s| {
            s.put(&[("revision", &w.status.current_revision)], 1.0);
        }),
        gauge("kube_statefulset_status_update_revision", "The revision of the StatefulSet's updated pods.", |w, s| {
            s.put(&[("revision", &w.status.update_revision)], 1.0);
        }),
    ],
};

pub(super) const DAEMON_SETS: &KindMetrics<Workload> = &KindMetrics {
    labels: |w, labels| w.metadata.labels("daemonset", labels),
    families: &[
        gauge("kube_daemonset_created", CREATED, |w, s| s.value(w.metadata.created())),
        gauge("kube_daemonset_metadata_generation", GENERATION, |w, s| s.value(w.metadata.generation)),
        gauge("kube_daemonset_status_observed_generation", OBSERVED, |w, s| s.value(w.status.observed_generation)),
        gauge(
            "kube_daemonset_status_current_number_scheduled",
            "The number of nodes running at least one daemon pod and are supposed to.",
            |w, s| s.value(Some(w.status.current_number_scheduled)),
        ),
        gauge(
            "kube_daemonset_status_desired_number_scheduled",
            "The number of nodes that should be running the daemon pod.",
            |w, s| s.value(Some(w.status.desired_number_scheduled)),
        ),
        gauge(
            "kube_daemonset_status_number_available",
            "The number of nodes that should be running the daemon pod and have one or more of the daemon pod running and available",
            |w, s| s.value(Some(w.status.number_available)),
        ),
        gauge(
            "kube_daemonset_status_number_misscheduled",
            "The number of nodes running a daemon pod but are not supposed to.",
            |w, s| s.value(Some(w.status.number_misscheduled)),
        ),
        gauge(
            "kube_daemonset_status_number_ready",
            "The number of nodes that should be running the daemon pod and have one or more of the daemon pod running and ready.",
            |w, s| s.value(Some(w.status.number_ready)),
        ),
        gauge(
            "kube_daemonset_status_number_unavailable",
            "The number of nodes that should be running the daemon pod and have none of the daemon pod running and available",
            |w, s| s.value(Some(w.status.number_unavailable)),
        ),
        gauge(
            "kube_daemonset_status_updated_number_scheduled",
            "The total number of nodes that are running updated daemon pod",
            |w, s| s.value(Some(w.status.updated_number_scheduled)),
        ),
    ],
};

fn finished(w: &Workload, kind: &str) -> Option<f64> {
    w.status.conditions.iter().any(|c| c.kind == kind && c.status == "True").then_some(1.0)
}

pub(super) const JOBS: &KindMetrics<Workload> = &KindMetrics {
    labels: |w, labels| w.metadata.labels("job_name", labels),
    families: &[
        gauge("kube_job_info", "Information about job.", |_, s| s.value(Some(1.0))),
        gauge("kube_job_created", CREATED, |w, s| s.value(w.metadata.created())),
        gauge("kube_job_owner", "Information about the Job's owner.", |w, s| w.metadata.owners(s)),
        gauge(
            "kube_job_spec_parallelism",
            "The maximum desired number of pods the job should run at any given time.",
            |w, s| s.value(w.spec.parallelism),
        ),
        gauge(
            "kube_job_spec_completions",
            "The desired number of successfully finished pods the job should be run with.",
            |w, s| s.value(w.spec.completions),
        ),
        gauge(
            "kube_job_spec_active_deadline_seconds",
            "The duration in seconds relative to the startTime that the job may be active before the system tries to terminate it.",
            |w, s| s.value(w.spec.active_deadline_seconds),
        ),
        gauge("kube_job_status_active", "The number of actively running pods.", |w, s| {
            s.value(Some(w.status.active.count()));
        }),
        gauge("kube_job_status_succeeded", "The number of pods which reached Phase Succeeded.", |w, s| {
            s.value(Some(w.status.succeeded));
        }),
        gauge("kube_job_status_failed", "The number of pods which reached Phase Failed.", |w, s| {
            s.value(Some(w.status.failed));
        }),
        gauge("kube_job_status_start_time", "StartTime represents time when the job was acknowledged.", |w, s| {
            s.value(seconds(w.status.start_time));
        }),
        gauge(
            "kube_job_status_completion_time",
            "CompletionTime represents time when the job was completed.",
            |w, s| {
                s.value(seconds(w.status.completion_time));
            },
        ),
        gauge("kube_job_complete", "The job has completed its execution.", |w, s| {
            finished(w, "Complete").into_iter().for_each(|value| s.put(&[("condition", "true")], value));
        }),
        gauge("kube_job_failed", "The job has failed its execution.", |w, s| {
            finished(w, "Failed").into_iter().for_each(|value| s.put(&[("condition", "true")], value));
        }),
    ],
};

pub(super) const CRON_JOBS: &KindMetrics<Workload> = &KindMetrics {
    labels: |w, labels| w.metadata.labels("cronjob", labels),
    families: &[
        gauge("kube_cronjob_info", "Info about cronjob.", |w, s| {
            let policy = w.spec.concurrency_policy.as_str();
            s.put(&[("schedule", &w.spec.schedule), ("concurrency_policy", policy)], 1.0);
        }),
        gauge("kube_cronjob_created", CREATED, |w, s| s.value(w.metadata.created())),
        gauge(
            "kube_cronjob_spec_suspend",
            "Suspend flag tells the controller to suspend subsequent executions.",
            |w, s| {
                s.value(Some(flag(w.spec.suspend)));
            },
        ),
        gauge("kube_cronjob_status_active", "Active holds pointers to currently running jobs.", |w, s| {
            s.value(Some(w.status.active.count()));
        }),
        gauge(
            "kube_cronjob_status_last_schedule_time",
            "LastScheduleTime keeps information of when was the last time the job was successfully scheduled.",
            |w, s| s.value(seconds(w.status.last_schedule_time)),
        ),
        gauge(
            "kube_cronjob_status_last_successful_time",
            "LastSuccessfulTime keeps information of when was the last time the job was completed successfully.",
            |w, s| s.value(seconds(w.status.last_successful_time)),
        ),
    ],
};

pub(super) const AUTOSCALERS: &KindMetrics<Workload> = &KindMetrics {
    labels: |w, labels| w.metadata.labels("horizontalpodautoscaler", labels),
    families: &[
        gauge("kube_horizontalpodautoscaler_info", "Information about this autoscaler.", |w, s| {
            let target = &w.spec.scale_target_ref;
            let labels = [
                ("scaletargetref_api_version", target.api_version.as_str()),
                ("scaletargetref_kind", &target.kind),
                ("scaletargetref_name", &target.name),
            ];
            s.put(&labels, 1.0);
        }),
        gauge("kube_horizontalpodautoscaler_metadata_generation", GENERATION, |w, s| s.value(w.metadata.generation)),
        gauge(
            "kube_horizontalpodautoscaler_spec_min_replicas",
            "Lower limit for the number of pods that can be set by the autoscaler, default 1.",
            |w, s| s.value(w.spec.min_replicas),
        ),
        gauge(
            "kube_horizontalpodautoscaler_spec_max_replicas",
            "Upper limit for the number of pods that can be set by the autoscaler; cannot be smaller than MinReplicas.",
            |w, s| s.value(w.spec.max_replicas),
        ),
        gauge(
            "kube_horizontalpodautoscaler_status_current_replicas",
            "Current number of replicas of pods managed by this autoscaler.",
            |w, s| s.value(Some(w.status.current_replicas)),
        ),
        gauge(
            "kube_horizontalpodautoscaler_status_desired_replicas",
            "Desired number of replicas of pods managed by this autoscaler.",
            |w, s| s.value(Some(w.status.desired_replicas)),
        ),
        gauge("kube_horizontalpodautoscaler_status_condition", "The condition of this autoscaler.", |w, s| {
            conditions(&w.status.conditions, s);
        }),
    ],
};

pub(super) const BUDGETS: &KindMetrics<Workload> = &KindMetrics {
    labels: |w, labels| w.metadata.labels("poddisruptionbudget", labels),
    families: &[
        gauge("kube_poddisruptionbudget_created", CREATED, |w, s| s.value(w.metadata.created())),
        gauge("kube_poddisruptionbudget_status_current_healthy", "Current number of healthy pods", |w, s| {
            s.value(Some(w.status.current_healthy));
        }),
        gauge("kube_poddisruptionbudget_status_desired_healthy", "Minimum desired number of healthy pods", |w, s| {
            s.value(Some(w.status.desired_healthy));
        }),
        gauge(
            "kube_poddisruptionbudget_status_pod_disruptions_allowed",
            "Number of pod disruptions that are currently allowed",
            |w, s| s.value(Some(w.status.disruptions_allowed)),
        ),
        gauge(
            "kube_poddisruptionbudget_status_expected_pods",
            "Total number of pods counted by this disruption budget",
            |w, s| s.value(Some(w.status.expected_pods)),
        ),
        gauge("kube_poddisruptionbudget_status_observed_generation", OBSERVED, |w, s| {
            s.value(w.status.observed_generation);
        }),
    ],
};
