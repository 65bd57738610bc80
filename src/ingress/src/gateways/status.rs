//! Computes the status of Gateways and GatewayClasses.

use std::collections::BTreeSet;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::gateway::{GROUP, Gateway, GatewayClass};
use serde_json::{Value, json};

use super::addresses::GatewayBinding;
use super::attach::Attachments;
use super::{ListenerIndex, NOT_VALID, StatusUpdate, UNAVAILABLE, conflicts, gateway_spec, names};

impl StatusUpdate {
    pub(super) fn new(kind: &'static str, meta: &ObjectMeta, status: Value) -> Self {
        let (namespace, name) = names(meta);
        Self { kind, namespace, name, uid: meta.uid.clone(), status, ..Self::default() }
    }

    /// The status if no node can open the ports in `closed`.
    pub fn with_unavailable_ports(&self, closed: &BTreeSet<i32>) -> Self {
        let mut finding = self.clone();
        if self.ports.iter().all(|port| !closed.contains(port)) {
            return finding;
        }
        let listeners = finding.status["listeners"].as_array_mut().into_iter().flatten();
        for (listener, _) in listeners.zip(&self.ports).filter(|(_, port)| closed.contains(*port)) {
            let message = "the port is in use on every node; see the nodes' events for what is using it";
            set_condition_false(&mut listener["conditions"], "Accepted", UNAVAILABLE, message);
            set_condition_false(&mut listener["conditions"], "Programmed", "Invalid", "");
        }
        let mut listeners = finding.status["listeners"].as_array().into_iter().flatten();
        let is_open = listeners.any(|listener| is_condition_true(&listener["conditions"], "Accepted"));
        let conditions = &mut finding.status["conditions"];
        for one in conditions.as_array_mut().into_iter().flatten() {
            if one["type"] == "Accepted" && one["status"] == "True" {
                one["reason"] = json!(NOT_VALID);
            }
        }
        if !is_open {
            set_condition_false(conditions, "Accepted", NOT_VALID, "");
            set_condition_false(conditions, "Programmed", "Invalid", "");
        }
        finding
    }

    /// A Gateway's status with its addresses: the requested ones, or else its dedicated ones, or else those of the
    /// nodes.
    pub fn status_with_addresses(&self, nodes: &[&str]) -> Value {
        let mut status = self.status.clone();
        let own: Vec<&str> = self.own.iter().flatten().map(String::as_str).collect();
        let (found, strange) = if self.addresses.is_empty() {
            (if self.own.is_some() { own } else { nodes.to_vec() }, None)
        } else {
            let all: Vec<&str> = nodes.iter().copied().chain(own).collect();
            let strange = self.addresses.iter().find(|wanted| !all.contains(&wanted.as_str()));
            (all.into_iter().filter(|ip| self.addresses.iter().any(|wanted| wanted == ip)).collect(), strange)
        };
        if let Some(strange) = strange {
            let message = format!(
                "{strange} is neither an address of a node that serves Gateways nor available from \
                 --load-balancer-pool"
            );
            set_condition_false(&mut status["conditions"], "Programmed", "AddressNotUsable", &message);
        } else if found.is_empty() && self.own.is_some() {
            let message =
                "no address from --load-balancer-pool is assigned yet; see the events of the Gateway's Service";
            set_condition_false(&mut status["conditions"], "Programmed", "AddressNotAssigned", message);
        }
        status["addresses"] = found.into_iter().map(|ip| json!({"type": "IPAddress", "value": ip})).collect();
        status
    }
}

/// Changes a condition from `True` to `False`.
fn set_condition_false(conditions: &mut Value, kind: &str, reason: &str, message: &str) {
    let all = conditions.as_array_mut().into_iter().flatten();
    for one in all.filter(|one| one["type"] == kind && one["status"] == "True") {
        (one["status"], one["reason"], one["message"]) = (json!("False"), json!(reason), json!(message));
    }
}

pub(super) fn is_condition_true(conditions: &Value, kind: &str) -> bool {
    conditions.as_array().into_iter().flatten().any(|one| one["type"] == kind && one["status"] == "True")
}

/// Builds a status condition.
pub(super) fn condition(kind: &str, holds: bool, reason: &str, message: &str, meta: &ObjectMeta) -> Value {
    let status = if holds { "True" } else { "False" };
    let generation = meta.generation.unwrap_or_default();
    json!({"type": kind, "status": status, "reason": reason, "message": message, "observedGeneration": generation})
}

pub(super) fn accepted(class: &GatewayClass) -> StatusUpdate {
    let conditions = [condition("Accepted", true, "Accepted", "served by every node", &class.metadata)];
    StatusUpdate::new("GatewayClass", &class.metadata, json!({"conditions": conditions}))
}

pub(super) fn gateway_status(
    (kind, gateway): (&str, &Gateway),
    seat: &GatewayBinding,
    scene: &ListenerIndex<'_>,
    entered: &Attachments,
) -> StatusUpdate {
    let meta = &gateway.metadata;
    let own = scene.listeners_of(kind, &names(meta)).into_iter();
    // A ListenerSet counts as attached only if it is fully accepted.
    let is_set = kind == "ListenerSet";
    let (mut all_well, mut is_open) = (true, false);
    let (mut is_resolved, mut is_insecure) = (true, false);
    let listeners: Vec<Value> = own
        .map(|(at, entry)| {
            let (reason, message) = entry.refused.unwrap_or(("Accepted", ""));
            let is_accepted = entry.refused.is_none();
            let resolved = entry.unresolved.is_none();
            let (unresolved, why) =
                entry.unresolved.as_ref().map_or(("ResolvedRefs", ""), |(reason, why)| (*reason, why.as_str()));
            let is_programmed = is_accepted && resolved;
            let is_valid = is_accepted && (resolved || !is_set);
            all_well &= is_valid;
            is_open |= is_valid;
            is_resolved &= resolved;
            is_insecure |= entry.is_insecure;
            let is_conflict = conflicts::is_conflict(reason);
            let programmed = match is_programmed {
                true => "Programmed",
                false if is_conflict => reason,
                false => "Invalid",
            };
            let conflict = if is_conflict { reason } else { "NoConflicts" };
            let conditions = [
                condition("Accepted", is_accepted, reason, message, meta),
                condition("Conflicted", is_conflict, conflict, "", meta),
                condition("ResolvedRefs", resolved, unresolved, why, meta),
                condition("Programmed", is_programmed, programmed, "", meta),
            ];
            let kinds: Vec<Value> = entry.kinds.iter().map(|kind| json!({"group": GROUP, "kind": kind})).collect();
            json!({
                "name": entry.listener.name,
                "supportedKinds": kinds,
                "attachedRoutes": entered.counts.get(&at).copied().unwrap_or_default(),
                "conditions": conditions,
            })
        })
        .collect();
    let (reason, message) =
        gateway_spec::refusal(gateway).unwrap_or((if all_well { "Accepted" } else { NOT_VALID }, ""));
    let programmed = match is_open {
        true => "Programmed",
        false if is_set => NOT_VALID,
        false => "Invalid",
    };
    let unresolved = seat.problem.as_ref().map(|(reason, message)| (*reason, message.as_str()));
    let unresolved = unresolved.or((!is_resolved).then_some(("ListenersNotResolved", "")));
    let (resolved, why) = unresolved.unwrap_or(("ResolvedRefs", ""));
    let mut conditions = vec![
        condition("Accepted", is_open, reason, message, meta),
        condition("Programmed", is_open, programmed, "", meta),
        condition("ResolvedRefs", unresolved.is_none(), resolved, why, meta),
    ];
    if is_insecure {
        let message = "clients are accepted without a valid certificate";
        conditions.push(condition("InsecureFrontendValidationMode", true, "ConfigurationChanged", message, meta));
    }
    let ports = gateway.spec.listeners.iter().map(|listener| listener.port).collect();
    let status = json!({"conditions": conditions, "listeners": listeners});
    let addresses = gateway_spec::addresses(gateway);
    StatusUpdate { ports, addresses, ..StatusUpdate::new("Gateway", meta, status) }
}
