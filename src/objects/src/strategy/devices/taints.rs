//! Strategy for DeviceTaintRules, with which administrators taint devices.

use jiff::Timestamp;
use k8s_openapi::api::resource::v1::{DeviceTaint, DeviceTaintRule};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde_json::Value;

use crate::columns::{self, Column};
use crate::field::{Errors, Path};
use crate::strategy::typed::{Generation, Rules, StatusPolicy};
use crate::strategy::{Context, Part};
use crate::validation::{conditions, devices};

const MAX_CONDITIONS: usize = 8;

/// Copies `timeAdded` from the old taint if the new taint is the same and has none.
pub(super) fn keep_time(taint: &mut DeviceTaint, former: &DeviceTaint) {
    let is_same = taint.key == former.key && taint.value == former.value && taint.effect == former.effect;
    if taint.time_added.is_none() && is_same {
        taint.time_added.clone_from(&former.time_added);
    }
}

pub struct DeviceTaintRuleRules;

impl Rules for DeviceTaintRuleRules {
    type Object = DeviceTaintRule;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = &[
        Column::NAME,
        Column::new("Key", "string"),
        Column::new("Value", "string"),
        Column::new("Effect", "string"),
        Column::new("TimeAdded", "string"),
        Column::AGE,
    ];

    /// `tolerationSeconds` counts from this time.
    fn prepare_create(rule: &mut DeviceTaintRule, context: &Context<'_>) {
        rule.spec.taint.time_added.get_or_insert(Time(context.now));
    }

    /// An update that omits `timeAdded` keeps it, unless the taint changes. A changed effect resets it to now, unless
    /// the update sets a new time.
    fn stamp(part: Part, new: &mut DeviceTaintRule, old: &DeviceTaintRule, now: Timestamp) {
        if part != Part::Main {
            return;
        }
        let (taint, former) = (&mut new.spec.taint, &old.spec.taint);
        if taint.effect != former.effect && taint.time_added == former.time_added {
            taint.time_added = None;
        }
        keep_time(taint, former);
        taint.time_added.get_or_insert(Time(now));
    }

    fn validate(rule: &DeviceTaintRule, errors: &mut Errors) {
        devices::taint_rule(errors, &Path::root("spec"), &rule.spec);
    }

    fn validate_part(_part: Part, new: &DeviceTaintRule, _old: &DeviceTaintRule, errors: &mut Errors) {
        let path = Path::root("status");
        let path = path.child("conditions");
        let listed = new.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
        conditions::conditions(errors, &path, listed);
        if listed.len() > MAX_CONDITIONS {
            errors.too_many(&path, listed.len(), MAX_CONDITIONS);
        }
    }

    fn cells(rule: &DeviceTaintRule, now: Timestamp) -> Vec<Value> {
        let taint = &rule.spec.taint;
        let added = taint.time_added.as_ref().map(|time| columns::since(Some(time), now));
        vec![
            columns::name(&rule.metadata),
            taint.key.clone().into(),
            taint.value.clone().unwrap_or_default().into(),
            taint.effect.clone().into(),
            added.unwrap_or_default().into(),
            columns::age(&rule.metadata, now),
        ]
    }
}
