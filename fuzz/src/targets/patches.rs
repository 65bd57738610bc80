//! Fuzzes JSON patch, merge patch and strategic merge patch. They must not panic, be slow or exceed the nesting limit,
//! and merge patch must be idempotent.

use objects::nesting::{MAX_LEVELS, exceeds};
use objects::patch::{json_patch, merge_patch, parse_json_patch, strategic_merge};
use objects::schema::definition;
use serde_json::Value;

pub(super) fn run([object, patch]: [&str; 2]) -> bool {
    let Ok(object) = serde_json::from_str::<Value>(object) else { return false };
    if let Ok(operations) = parse_json_patch(patch.as_bytes()) {
        let mut patched = object.clone();
        // An error is an acceptable result.
        let done = json_patch(&mut patched, operations);
        assert!(done.is_err() || exceeds(&object, MAX_LEVELS) || !exceeds(&patched, MAX_LEVELS));
    }
    let Ok(patch) = serde_json::from_str::<Value>(patch) else { return false };
    let mut once = object.clone();
    merge_patch(&mut once, patch.clone());
    let mut twice = once.clone();
    merge_patch(&mut twice, patch.clone());
    assert_eq!(once, twice);
    let pod = definition("io.k8s.api.core.v1.Pod").expect("pods have a schema");
    strategic_merge(&mut object.clone(), patch, pod).unwrap_or_default();
    true
}
