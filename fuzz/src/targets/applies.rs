//! Fuzzes server-side apply, mixed with updates. It must not panic or be slow, and a repeated apply by the same field
//! manager must be a no-op.

use objects::apply::{Writer, apply, track};
use objects::schema::definition;
use serde_json::Value;

pub(super) fn run([live, config]: [&str; 2]) -> bool {
    let (Ok(live), Ok(config)) = (serde_json::from_str::<Value>(live), serde_json::from_str::<Value>(config)) else {
        return false;
    };
    if !live.is_object() || !config.is_object() {
        return false;
    }
    let pod = definition("io.k8s.api.core.v1.Pod").expect("pods have a schema");
    let now = "2026-01-02T03:04:05Z".parse().expect("a time");
    let writer = |manager| Writer { manager, subresource: "", now, resets: &["status"] };
    let mut updated = live.clone();
    track(None, &mut updated, pod, &writer("updater"));
    let applied = apply(Some(&updated), config.clone(), pod, &writer("applier"), true);
    let Ok(once) = applied else { return false };
    if let Ok(twice) = apply(Some(&once), config, pod, &writer("applier"), false) {
        assert_eq!(once, twice);
    }
    true
}
