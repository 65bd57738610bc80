//! The messages under `/rk/v1/upgrade/`. Two versions of rk exchange them, so fields may be added with a default, but
//! not renamed or removed.
//!
//! | Request | Caller | Body | Response |
//! |---|---|---|---|
//! | `GET instructions` | machine | | One [`Message`] per line |
//! | `POST report` | machine | Its report | |
//! | `POST restart` | machine | Its report | 409 unless it may restart now |
//! | `POST health` | machine | [`HealthQuery`] | The reason why it is not healthy, or null |
//! | `POST facts` | machine | [`Facts`] | |
//! | `GET executables/SHA256` | machine | | A [`Header`] line and the executable |
//! | `PUT executables/ARCH` | administrator | A [`Header`] line and the executable | |
//! | `POST survey`, `POST survey/local` | administrator, server | [`Survey`] | [`Facts`] by machine name |

use super::resources::{Executables, Source, UpgradePlan};
use crate::machine::{Probe, SignedChecksums};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::Duration;

pub const PREFIX: &str = "/rk/v1/upgrade/";
pub(super) const INSTRUCTIONS: &str = "instructions";
pub(super) const REPORT: &str = "report";
pub(super) const RESTART: &str = "restart";
pub(super) const HEALTH: &str = "health";
pub(super) const FACTS: &str = "facts";
pub(super) const EXECUTABLES: &str = "executables/";
pub(super) const SURVEY: &str = "survey";
pub(super) const LOCAL_SURVEY: &str = "survey/local";
/// A server ends the stream of instructions after this time, as it ends a watch.
pub(super) const STREAM_LIFETIME: Duration = Duration::from_secs(1800);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Message {
    /// `None` if there is no plan.
    Instruction(Option<Instruction>),
    Survey(Survey),
}

/// What the plan means for one machine.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Instruction {
    pub(super) rollout: String,
    /// Whether to stage the release.
    pub(super) active: bool,
    /// Whether it is this machine's turn to restart.
    pub(super) admitted: bool,
    pub(super) version: String,
    pub(super) source: Source,
    pub(super) executables: Executables,
    pub(super) health_timeout_seconds: u64,
    pub(super) min_ready_seconds: u64,
}

impl Instruction {
    pub(super) fn new(plan: &UpgradePlan, machine: &str) -> Self {
        Self {
            // The status of an older spec must not be combined with this spec.
            rollout: if plan.is_observed() { plan.status.rollout.clone() } else { String::new() },
            active: plan.is_active(),
            admitted: plan.is_active() && plan.status.admitted.contains(machine),
            version: plan.spec.version().to_owned(),
            source: plan.spec.source,
            executables: plan.status.executables.clone(),
            health_timeout_seconds: plan.spec.health_timeout_seconds,
            min_ready_seconds: plan.spec.min_ready_seconds,
        }
    }
}

/// Describes the executable that follows it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) release: SignedChecksums,
    pub(super) size: u64,
}

/// A request to check, without changing anything, whether a machine can be upgraded.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Survey {
    /// By architecture. Empty if the release is not known yet.
    pub(super) executables: BTreeMap<String, Header>,
    pub(super) target: Option<Probe>,
    /// Whether the target is the machine's `rk.previous`.
    pub(super) rollback: bool,
}

/// A machine's response to a [`Survey`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Facts {
    pub(super) version: String,
    pub(super) architecture: String,
    /// The version of `rk.previous`, for a rollback.
    pub(super) previous: Option<String>,
    /// Why rk cannot replace the executable. A rollout skips such an agent.
    pub(super) unsupported: Option<String>,
    /// Why the rollout would fail.
    pub(super) problem: Option<String>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct HealthQuery {
    /// The version that the machine's Node must report. `None` if the machine runs no node.
    pub(super) node_version: Option<String>,
    /// Whether the machine will restart if it is healthy. A member must not while another member is offline.
    pub(super) restarts: bool,
}
