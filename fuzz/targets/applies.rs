//! Fuzzes server-side apply, mixed with updates. It must not panic or be slow, and a repeated apply by the same field
//! manager must be a no-op.
#![no_main]

use libfuzzer_sys::fuzz_target;
use objects::apply::{Writer, apply, track};
use objects::schema::definition;
use rk_fuzz::quickly;
use serde_json::Value;

fuzz_target!(|input: (&str, &str)| {
    let (Ok(live), Ok(config)) = (serde_json::from_str::<Value>(input.0), serde_json::from_str::<Value>(input.1)) else {
        return;
    };
    if !live.is_object() || !config.is_object() {
        return;
    }
    let pod = definition("io.k8s.api.core.v1.Pod").expect("pods have a schema");
    let now = "2026-01-02T03:04:05Z".parse().expect("a time");
    let writer = |manager| Writer { manager, subresource: "", now, resets: &["status"] };
    let mut updated = live.clone();
    quickly("noting an update", || track(None, &mut updated, pod, &writer("updater")));
    let applied = quickly("an apply", || apply(Some(&updated), config.clone(), pod, &writer("applier"), true));
    let Ok(once) = applied else { return };
    if let Ok(twice) = apply(Some(&once), config, pod, &writer("applier"), false) {
        assert_eq!(once, twice);
    }
});
