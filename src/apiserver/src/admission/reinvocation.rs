//! Reinvocation of mutating policies and webhooks. Each runs once. Those with `reinvocationPolicy: IfNeeded` run once
//! more if the object changed after they saw it.

use std::collections::HashSet;

use serde_json::Value;

/// The reinvocation state of one request.
#[derive(Default)]
pub(super) struct ReinvocationState {
    rounds_started: u8,
    /// Plugins that have run and allow reinvocation.
    invoked: HashSet<String>,
    to_reinvoke: HashSet<String>,
    /// The object at the end of the first round.
    last_output: Option<Value>,
}

impl ReinvocationState {
    /// Returns the number of the current round, starting at 0.
    pub(super) fn number(&self) -> u8 {
        self.rounds_started.saturating_sub(1)
    }

    /// Begins the next round; returns false if no plugin needs to run. `object` includes the changes that other plugins
    /// have made since.
    pub(super) fn begin(&mut self, object: Option<&Value>) -> bool {
        self.rounds_started += 1;
        if self.rounds_started == 1 {
            return true;
        }
        if self.last_output.as_ref().is_some_and(|left| Some(left) != object) {
            self.changed();
        }
        !self.to_reinvoke.is_empty()
    }

    /// Whether the plugin runs in this round.
    pub(super) fn is_due(&self, plugin: &str) -> bool {
        self.rounds_started < 2 || self.to_reinvoke.contains(plugin)
    }

    /// Records an invocation. If it changed the object, the earlier plugins need reinvocation.
    pub(super) fn record_invocation(&mut self, plugin: String, has_changed: bool, allows_reinvocation: bool) {
        if has_changed {
            self.changed();
        }
        if allows_reinvocation {
            self.invoked.insert(plugin);
        }
    }

    fn changed(&mut self) {
        self.to_reinvoke.extend(self.invoked.drain());
    }

    /// Ends a round and records its result.
    pub(super) fn end(&mut self, object: Option<&Value>) {
        if !self.invoked.is_empty() {
            self.last_output = object.cloned();
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn does_not_reinvoke_plugin_that_saw_the_final_object() {
        let (before, after) = (json!(1), json!(2));
        let mut rounds = ReinvocationState::default();
        assert!(rounds.begin(Some(&before)) && rounds.is_due("first") && rounds.is_due("second"));
        rounds.record_invocation("first".into(), false, true);
        rounds.record_invocation("second".into(), true, true);
        rounds.end(Some(&after));
        assert!(rounds.begin(Some(&after)));
        assert!(rounds.is_due("first") && !rounds.is_due("second") && rounds.number() == 1);
    }

    #[test]
    fn reinvokes_after_other_changes_only_if_allowed() {
        let mut rounds = ReinvocationState::default();
        rounds.begin(None);
        rounds.record_invocation("willing".into(), false, true);
        rounds.record_invocation("other".into(), false, false);
        rounds.end(Some(&json!(1)));
        assert!(rounds.begin(Some(&json!(2))));
        assert!(rounds.is_due("willing") && !rounds.is_due("other"));
        let mut rounds = ReinvocationState::default();
        rounds.begin(None);
        rounds.record_invocation("unwilling".into(), true, false);
        rounds.end(None);
        assert!(!rounds.begin(None));
    }
}
