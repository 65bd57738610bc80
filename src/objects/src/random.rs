//! Seeded random input for property tests.

use serde_json::{Value, json};

/// A xorshift generator. The seed must not be zero.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 >> 33).unwrap() % limit
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    /// Any JSON value, with few different member names.
    pub(crate) fn value(&mut self, depth: usize) -> Value {
        match self.below(if depth == 0 { 1 } else { 4 }) {
            0 => self.pick(&[json!(null), json!(true), json!(0), json!(-7), json!(1.5), json!(""), json!("a\"b")]),
            1 => Value::Array((0..self.below(4)).map(|_| self.value(depth - 1)).collect()),
            _ => {
                let names = [".", "f:spec", "name", "value"];
                Value::Object(
                    (0..self.below(4)).map(|_| (self.pick(&names).to_owned(), self.value(depth - 1))).collect(),
                )
            }
        }
    }

    /// Replaces, removes or duplicates one part of a value.
    pub(crate) fn mutate(&mut self, value: &mut Value) {
        match value {
            Value::Object(members) if !members.is_empty() && self.below(12) > 0 => {
                let name = members.keys().nth(self.below(members.len())).unwrap().clone();
                if self.below(8) == 0 {
                    members.remove(&name);
                } else {
                    self.mutate(members.get_mut(&name).unwrap());
                }
            }
            Value::Array(items) if !items.is_empty() && self.below(12) > 0 => {
                let index = self.below(items.len());
                let item = items[index].clone();
                match self.below(6) {
                    0 => items.push(item),
                    1 => drop(items.remove(index)),
                    _ => self.mutate(&mut items[index]),
                }
            }
            _ => *value = self.value(2),
        }
    }
}

/// A Pod with structs, maps, keyed lists, a set, quantities and times.
pub(crate) fn sample_pod() -> Value {
    let container = |name: &str| {
        json!({"name": name, "image": "i", "args": ["x"], "env": [{"name": "A", "value": "1"}, {"name": "B"}],
            "ports": [{"containerPort": 80}], "resources": {"limits": {"cpu": "100m"}}})
    };
    let ready = json!({"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-02T03:04:05Z"});
    json!({"apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": "p", "labels": {"a": "1", "b": "2"}, "finalizers": ["a/b", "a/c"]},
        "spec": {"containers": [container("a"), container("b")], "hostNetwork": true, "securityContext": {}},
        "status": {"phase": "Running", "conditions": [ready], "podIPs": [{"ip": "10.0.0.1"}]}})
}
