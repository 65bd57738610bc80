//! Fuzzes JSON patch, merge patch and strategic merge patch. They must not panic, be slow or exceed the nesting limit,
//! and merge patch must be idempotent.
#![no_main]

use libfuzzer_sys::fuzz_target;
use objects::nesting::{MAX_LEVELS, exceeds};
use objects::patch::{json_patch, merge_patch, parse_json_patch, strategic_merge};
use objects::schema::definition;
use rk_fuzz::quickly;
use serde_json::Value;

fuzz_target!(|input: (&str, &str)| {
    let (object, patch) = input;
    let Ok(object) = serde_json::from_str::<Value>(object) else { return };
    if let Ok(operations) = parse_json_patch(patch.as_bytes()) {
        let mut patched = object.clone();
        // An error is an acceptable result.
        let done = quickly("a JSON patch", || json_patch(&mut patched, operations));
        assert!(done.is_err() || exceeds(&object, MAX_LEVELS) || !exceeds(&patched, MAX_LEVELS));
    }
    let Ok(patch) = serde_json::from_str::<Value>(patch) else { return };
    let mut once = object.clone();
    quickly("a merge patch", || merge_patch(&mut once, patch.clone()));
    let mut twice = once.clone();
    merge_patch(&mut twice, patch.clone());
    assert_eq!(once, twice);
    let pod = definition("io.k8s.api.core.v1.Pod").expect("pods have a schema");
    quickly("a strategic merge patch", || strategic_merge(&mut object.clone(), patch, pod)).unwrap_or_default();
});
