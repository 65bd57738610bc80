//! What the servers' record says of the encryption keys, and what becomes of it. Pure.

use serde::{Deserialize, Serialize};

/// One key. No `Debug`: it is a secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Key {
    pub(super) name: String,
    /// Base64 of 32 bytes.
    pub(super) secret: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    /// Whether Secrets are encrypted when they are written.
    pub(super) on: bool,
    /// The first one writes; others are needed until everything is written anew.
    pub(super) keys: Vec<Key>,
    /// Whether everything is stored as this record says.
    pub(super) written: bool,
}

/// What somebody wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Change {
    /// A new key, and everything written with it.
    Rotate,
    Enable,
    /// Everything as it is, such as for a version that cannot decrypt.
    Disable,
}

impl State {
    /// At the start of a server that is alone and has `kept` these keys, the newest last; `new` is for one that has none.
    pub(super) fn at_start(found: Option<&State>, kept: &[Key], new: impl FnOnce() -> Option<Key>) -> Option<State> {
        // Without a record something may be written with any of them, and other servers do not have these files.
        let of_files = || State { on: true, keys: kept.iter().rev().cloned().collect(), written: false };
        let mut state = found.cloned().unwrap_or_else(of_files);
        let first = state.keys.first();
        // A snapshot from before a rotation was restored: the key that was given up then writes no more.
        let outdated = first.is_none_or(|first| kept.contains(first) && kept.last() != Some(first));
        if outdated && let Some(newest) = kept.last().cloned().or_else(new) {
            state.put_first(newest);
        }
        (!state.keys.is_empty()).then_some(state)
    }

    fn put_first(&mut self, key: Key) {
        self.keys.retain(|known| *known != key);
        self.keys.insert(0, key);
        self.written = false;
    }

    /// `None` while a change before is not carried out yet.
    pub(super) fn after(&self, change: Change, new: Key) -> Option<State> {
        let mut next = self.clone();
        match change {
            Change::Rotate if !self.written => return None,
            Change::Rotate => next.put_first(new),
            Change::Enable | Change::Disable => {
                next.on = change == Change::Enable;
                next.written = self.written && next.on == self.on;
            }
        }
        Some(next)
    }

    /// Everything is stored as this says: no older key is needed.
    pub(super) fn written(&self) -> State {
        State { written: true, keys: self.keys.iter().take(1).cloned().collect(), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> Key {
        Key { name: name.into(), secret: name.into() }
    }

    fn names(state: &State) -> String {
        state.keys.iter().map(|key| key.name.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn a_rotation_ends_before_the_next_one_begins() {
        let first = State::at_start(None, &[], || Some(key("a"))).unwrap().written();
        let second = first.after(Change::Rotate, key("b")).unwrap();
        assert_eq!((names(&second).as_str(), second.written), ("b a", false));
        assert!(second.after(Change::Rotate, key("c")).is_none());
        assert_eq!(names(&second.written()), "b");
    }

    #[test]
    fn a_start_changes_nothing_unless_an_older_record_came_back() {
        let start = |found: Option<&State>, kept: &[&str]| {
            let kept: Vec<Key> = kept.iter().map(|name| key(name)).collect();
            State::at_start(found, &kept, || Some(key("new"))).unwrap()
        };
        let found = State { on: true, keys: vec![key("b")], written: true };
        for kept in [&["a", "b"][..], &["a"], &[]] {
            assert!(start(Some(&found), kept) == found, "{kept:?}");
        }
        let restored = start(Some(&found), &["a", "b", "c"]);
        assert_eq!((names(&restored).as_str(), restored.written), ("c b", false));
        assert_eq!(names(&start(None, &["a", "b"])), "b a", "what the snapshot has may be of either");
        let off = State { on: false, ..found };
        assert!(!start(Some(&off), &["b", "c"]).on);
    }

    #[test]
    fn what_is_switched_is_written_anew_and_keeps_its_key() {
        let on = State { on: true, keys: vec![key("a")], written: true };
        let off = on.after(Change::Disable, key("b")).unwrap();
        assert_eq!((off.on, off.written, names(&off).as_str()), (false, false, "a"));
        assert!(on.after(Change::Enable, key("b")).unwrap() == on);
        assert!(off.after(Change::Enable, key("b")).unwrap().on);
    }
}
