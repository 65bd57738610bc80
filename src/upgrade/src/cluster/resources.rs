//! The custom resources `UpgradePlan` and `MachineUpgrade`. Two versions of rk read and write them during an upgrade,
//! so fields may be added, but not renamed or removed.

use k8s_openapi::ClusterResourceScope;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, OwnerReference};
use kube::Resource;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

/// The CustomResourceDefinitions, as YAML.
pub const DEFINITIONS: &str = include_str!("definitions.yaml");
pub const PLAN_PATH: &str = "/apis/rk.io/v1/upgradeplans/cluster";
pub const MACHINES_PATH: &str = "/apis/rk.io/v1/machineupgrades";
/// The name of the only plan.
pub(super) const PLAN: &str = "cluster";
pub(super) const DEFAULT_MIN_READY_SECONDS: u64 = 10;
const API_VERSION: &str = "rk.io/v1";

pub(super) type UpgradePlan = Object<PlanSpec, PlanStatus>;
pub(super) type MachineUpgrade = Object<MachineSpec, Report>;
/// The SHA-256 of each architecture's executable.
pub(super) type Executables = BTreeMap<String, String>;

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Object<Spec, Status> {
    #[serde(default)]
    api_version: String,
    #[serde(default)]
    kind: String,
    pub(super) metadata: ObjectMeta,
    pub(super) spec: Spec,
    #[serde(default)]
    pub(super) status: Status,
}

/// The names of the kind that has this spec.
pub(super) trait Kind {
    const KIND: &'static str;
    const PLURAL: &'static str;
}

impl<Spec: Kind, Status> Object<Spec, Status> {
    pub(super) fn new(name: &str, spec: Spec, status: Status) -> Self {
        let metadata = ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() };
        Self { api_version: API_VERSION.to_owned(), kind: Spec::KIND.to_owned(), metadata, spec, status }
    }
}

impl<Spec: Kind, Status> Resource for Object<Spec, Status> {
    type DynamicType = ();
    type Scope = ClusterResourceScope;

    fn kind((): &()) -> Cow<'_, str> {
        Spec::KIND.into()
    }

    fn group((): &()) -> Cow<'_, str> {
        "rk.io".into()
    }

    fn version((): &()) -> Cow<'_, str> {
        "v1".into()
    }

    fn plural((): &()) -> Cow<'_, str> {
        Spec::PLURAL.into()
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PlanSpec {
    pub(super) version: String,
    pub(super) source: Source,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) url: Option<String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) executables: Executables,
    pub(super) batch_size: usize,
    pub(super) health_timeout_seconds: u64,
    pub(super) min_ready_seconds: u64,
    pub(super) attempt: u64,
}

impl Kind for PlanSpec {
    const KIND: &'static str = "UpgradePlan";
    const PLURAL: &'static str = "upgradeplans";
}

impl PlanSpec {
    /// The version without a leading `v`.
    pub(super) fn version(&self) -> &str {
        self.version.trim_start_matches('v')
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Source {
    #[default]
    Download,
    Upload,
    Previous,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Phase {
    #[default]
    Pending,
    Distributing,
    UpgradingServers,
    UpgradingAgents,
    Succeeded,
    Failed,
}

impl Phase {
    pub(super) fn is_finished(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PlanStatus {
    pub(super) observed_generation: i64,
    pub(super) phase: Phase,
    pub(super) message: String,
    pub(super) upgraded: usize,
    pub(super) total: usize,
    pub(super) conditions: Vec<Condition>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) previous_version: Option<String>,
    /// The version that this status is for. Empty if an older release wrote the status.
    pub(super) version: String,
    /// The snapshot from before the upgrade. No machine restarts before it is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) snapshot: Option<String>,
    /// The `snapshot` of the rollout that this one retries or rolls back, until it becomes this rollout's `snapshot`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) inherited_snapshot: Option<String>,
    /// The snapshot that this rollout took, if its `snapshot` is inherited.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) latest_snapshot: Option<String>,
    /// See [`UpgradePlan::rollout_id`].
    pub(super) rollout: String,
    /// Whether machines may stage the release.
    pub(super) active: bool,
    pub(super) executables: Executables,
    /// The machines that may restart now.
    pub(super) admitted: BTreeSet<String>,
    /// Whether a server ran a newer version than the plan's when the rollout began.
    pub(super) downgrade: bool,
    /// Whether the plan has succeeded once. After that, only machines that were offline or are new catch up.
    pub(super) completed: bool,
    /// The architectures whose download failed after the plan had succeeded.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) failed_downloads: BTreeSet<String>,
}

impl PlanStatus {
    pub(super) fn first_snapshot(&self) -> Option<&String> {
        self.snapshot.as_ref().or(self.inherited_snapshot.as_ref())
    }

    pub(super) fn record_snapshot(&mut self, taken: String) {
        match self.inherited_snapshot.take() {
            Some(inherited) => (self.snapshot, self.latest_snapshot) = (Some(inherited), Some(taken)),
            None => self.snapshot = Some(taken),
        }
    }
}

impl UpgradePlan {
    /// Identifies one rollout. It changes with the spec, and when the cluster (`ID/GENERATION`) is restored.
    pub(super) fn rollout_id(&self, cluster: &str) -> String {
        let (uid, generation) = (self.metadata.uid.as_deref(), self.metadata.generation);
        format!("{}.{}.{}", uid.unwrap_or_default(), generation.unwrap_or_default(), cluster.replace('/', "."))
    }

    /// Whether the status belongs to the current spec.
    pub(super) fn is_observed(&self) -> bool {
        self.metadata.generation == Some(self.status.observed_generation)
    }

    pub(super) fn is_active(&self) -> bool {
        self.is_observed() && self.status.active
    }

    /// A `MachineUpgrade` that is garbage-collected with this plan.
    pub(super) fn machine_upgrade(&self, name: &str, role: Role, report: Report) -> MachineUpgrade {
        let mut object = MachineUpgrade::new(name, MachineSpec { role }, report);
        object.metadata.owner_references = Some(vec![OwnerReference {
            api_version: API_VERSION.to_owned(),
            kind: PlanSpec::KIND.to_owned(),
            name: PLAN.to_owned(),
            uid: self.metadata.uid.clone().unwrap_or_default(),
            ..OwnerReference::default()
        }]);
        object
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    Server,
    Witness,
    Agent,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct MachineSpec {
    pub(super) role: Role,
}

impl Kind for MachineSpec {
    const KIND: &'static str = "MachineUpgrade";
    const PLURAL: &'static str = "machineupgrades";
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum MachinePhase {
    #[default]
    Pending,
    /// The machine fetches and verifies the executable.
    Staging,
    /// The machine waits for its turn.
    Staged,
    Upgrading,
    Upgraded,
    Failed,
    Offline,
    /// The machine must be upgraded by hand.
    Unsupported,
}

/// The state that a machine reports, and the status of its `MachineUpgrade`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Report {
    /// Empty in a status that the coordinator wrote for a machine that has not reported yet.
    pub(super) rollout: String,
    pub(super) phase: MachinePhase,
    pub(super) version: String,
    pub(super) architecture: String,
    pub(super) message: String,
}
