//! Compares [`track`] with a simple version that parses every manager and compares the whole objects.

use super::managers::{self, Managers, Operation};
use super::{Writer, api_version, is_reset, owned, track, walk};
use crate::random::{Random, sample_pod};
use crate::schema::{Schema, definition};
use jiff::Timestamp;
use serde_json::{Value, json};

fn simple_track(old: Option<&Value>, new: &mut Value, schema: &Schema, writer: &Writer<'_>) {
    let nothing = json!({});
    let old_value = old.unwrap_or(&nothing);
    let is_whole = writer.subresource.is_empty();
    let mut managers = if is_whole { Managers::from_object(new) } else { Managers::default() };
    if managers.is_empty() && !(is_whole && new.pointer("/metadata/managedFields").is_some_and(is_reset)) {
        managers = Managers::from_object(old_value);
    }
    if managers.is_empty() && old.is_some() {
        managers::take(new);
        return;
    }
    let change = walk::compare(old_value, new, schema);
    let changed = owned(change.added.union(&change.modified), writer.resets);
    let removed = owned(change.removed, writer.resets);
    if !changed.is_empty() || !removed.is_empty() {
        managers.take_over(writer, Operation::Update, &changed);
        managers.forget_removed(&removed);
        managers.extend_updated(writer, &api_version(new), changed);
    }
    managers.store(new);
}

#[test]
fn track_matches_the_simple_version() {
    let schema = definition("io.k8s.api.core.v1.Pod").unwrap();
    let endpoints: [(&str, &[&str]); 4] =
        [("", &[]), ("", &["status"]), ("status", &["spec", "metadata.labels"]), ("status", &["metadata", "spec"])];
    let mut random = Random(3);
    for _ in 0..60 {
        let mut old: Option<Value> = None;
        for second in 0..8 {
            let mut new = old.clone().unwrap_or_else(sample_pod);
            (0..random.below(4)).for_each(|_| random.mutate(&mut new));
            if let Some(entries) = new.pointer_mut("/metadata/managedFields").filter(|_| random.below(4) == 0) {
                random.mutate(entries);
            }
            let (subresource, resets) = random.pick(&endpoints);
            let now = Timestamp::from_second(second).unwrap();
            let writer = Writer { manager: random.pick(&["a", "b", "c"]), subresource, now, resets };
            let mut expected = new.clone();
            simple_track(old.as_ref(), &mut expected, schema, &writer);
            track(old.as_ref(), &mut new, schema, &writer);
            assert_eq!(new, expected);
            old = Some(new);
        }
    }
}
