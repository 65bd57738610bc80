//! Shared definitions for Node objects: annotations, readiness and taint toleration.
//!
//! Used by `apiserver`, `controllers`, `node`, `rk` and `scheduler`.

#[doc(hidden)]
pub mod claims;
mod rejection;
#[doc(hidden)]
pub mod uplink;

use k8s_openapi::api::core::v1::{Node, Taint, Toleration};

#[doc(hidden)]
pub use self::rejection::rejection_reason;

/// The node's WireGuard public key and UDP port, as `KEY:PORT`. Only the node itself may set it, because another key
/// would divert its pods' traffic.
pub const WIREGUARD: &str = "rk.io/wireguard";
/// Set by administrators: the node rotates certificates and keys that are older than this time.
pub const KEYS_FROM: &str = "rk.io/certificates-from";

/// Whether the Ready condition is true.
pub fn is_ready(node: &Node) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// Whether a toleration covers a taint. An empty key or effect covers all.
pub fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let covers =
        |field: &Option<String>, own: &str| field.as_deref().is_none_or(|field| field.is_empty() || field == own);
    if !covers(&toleration.effect, &taint.effect) || !covers(&toleration.key, &taint.key) {
        return false;
    }
    let wanted = toleration.value.as_deref().unwrap_or_default();
    let value = taint.value.as_deref().unwrap_or_default();
    let numbers = || Some((value.parse::<i64>().ok()?, wanted.parse::<i64>().ok()?));
    match toleration.operator.as_deref().unwrap_or_default() {
        "" | "Equal" => value == wanted,
        "Exists" => true,
        "Lt" => numbers().is_some_and(|(value, wanted)| value < wanted),
        "Gt" => numbers().is_some_and(|(value, wanted)| value > wanted),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn readiness_depends_only_on_the_ready_condition() {
        let is_ready = |conditions: serde_json::Value| {
            is_ready(&serde_json::from_value(json!({"metadata": {}, "status": {"conditions": conditions}})).unwrap())
        };
        assert!(is_ready(json!([{"type": "DiskPressure", "status": "False"}, {"type": "Ready", "status": "True"}])));
        assert!(!is_ready(json!([{"type": "DiskPressure", "status": "True"}, {"type": "Ready", "status": "Unknown"}])));
        assert!(!is_ready(json!([])));
    }

    #[test]
    fn a_toleration_covers_taints_by_key_effect_and_value() {
        let taint = |value: &str| serde_json::from_value(json!({"key": "k", "value": value, "effect": "NoSchedule"}));
        let covers = |toleration: serde_json::Value, value: &str| {
            tolerates(&serde_json::from_value(toleration).unwrap(), &taint(value).unwrap())
        };
        assert!(covers(json!({"operator": "Exists"}), "v"));
        assert!(covers(json!({"key": "k", "operator": "Exists", "effect": "NoSchedule"}), "v"));
        assert!(!covers(json!({"key": "k", "operator": "Exists", "effect": "NoExecute"}), "v"));
        assert!(!covers(json!({"key": "other", "operator": "Exists"}), "v"));
        assert!(covers(json!({"key": "k", "value": "v"}), "v"));
        assert!(!covers(json!({"key": "k", "operator": "Equal", "value": "v"}), ""));
        let below = json!({"key": "k", "operator": "Lt", "value": "5"});
        assert!(covers(below.clone(), "4") && !covers(below.clone(), "5") && !covers(below, "v"));
        assert!(covers(json!({"key": "k", "operator": "Gt", "value": "5"}), "6"));
    }
}
