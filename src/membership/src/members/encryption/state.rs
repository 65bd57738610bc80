//! The state of the encryption key record and its transitions.

use serde::{Deserialize, Serialize};

/// An encryption key. It does not implement `Debug` because it is secret.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EncryptionKey {
    pub(super) name: String,
    /// Base64 of 32 bytes.
    pub(super) secret: String,
}

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EncryptionState {
    /// Whether Secrets are encrypted when they are written.
    pub(super) on: bool,
    /// The first key encrypts. The others are needed until re-encryption is complete.
    pub(super) keys: Vec<EncryptionKey>,
    /// Whether re-encryption is complete.
    pub(super) written: bool,
}

/// A change requested by an administrator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EncryptionChange {
    /// Add a new key and re-encrypt everything with it.
    Rotate,
    Enable,
    /// Store everything in plaintext, for example before a downgrade.
    Disable,
}

impl EncryptionState {
    /// The state for a single server at startup. `kept` holds the key file's keys, newest last. `new` generates a key
    /// if there is none.
    pub(super) fn at_start(
        found: Option<&EncryptionState>,
        kept: &[EncryptionKey],
        new: impl FnOnce() -> Option<EncryptionKey>,
    ) -> Option<EncryptionState> {
        // Without a record, objects may be encrypted with any saved key, and other servers do not have the file.
        let of_files = || EncryptionState { on: true, keys: kept.iter().rev().cloned().collect(), written: false };
        let mut state = found.cloned().unwrap_or_else(of_files);
        let first = state.keys.first();
        // A snapshot from before a rotation was restored. Do not write with the retired key again.
        let outdated = first.is_none_or(|first| kept.contains(first) && kept.last() != Some(first));
        if outdated && let Some(newest) = kept.last().cloned().or_else(new) {
            state.put_first(newest);
        }
        (!state.keys.is_empty()).then_some(state)
    }

    fn put_first(&mut self, key: EncryptionKey) {
        self.keys.retain(|known| *known != key);
        self.keys.insert(0, key);
        self.written = false;
    }

    /// Returns `None` for a rotation while re-encryption is in progress.
    pub(super) fn after(&self, change: EncryptionChange, new: EncryptionKey) -> Option<EncryptionState> {
        let mut next = self.clone();
        match change {
            EncryptionChange::Rotate if !self.written => return None,
            EncryptionChange::Rotate => next.put_first(new),
            EncryptionChange::Enable | EncryptionChange::Disable => {
                next.on = change == EncryptionChange::Enable;
                next.written = self.written && next.on == self.on;
            }
        }
        Some(next)
    }

    /// The state after re-encryption, without the older keys.
    pub(super) fn reencrypted(&self) -> EncryptionState {
        EncryptionState { written: true, keys: self.keys.iter().take(1).cloned().collect(), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(name: &str) -> EncryptionKey {
        EncryptionKey { name: name.into(), secret: name.into() }
    }

    fn names(state: &EncryptionState) -> String {
        state.keys.iter().map(|key| key.name.as_str()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn rotation_must_finish_before_the_next() {
        let first = EncryptionState::at_start(None, &[], || Some(key("a"))).unwrap().reencrypted();
        let second = first.after(EncryptionChange::Rotate, key("b")).unwrap();
        assert_eq!((names(&second).as_str(), second.written), ("b a", false));
        assert!(second.after(EncryptionChange::Rotate, key("c")).is_none());
        assert_eq!(names(&second.reencrypted()), "b");
    }

    #[test]
    fn startup_changes_only_a_restored_older_record() {
        let start = |found: Option<&EncryptionState>, kept: &[&str]| {
            let kept: Vec<EncryptionKey> = kept.iter().map(|name| key(name)).collect();
            EncryptionState::at_start(found, &kept, || Some(key("new"))).unwrap()
        };
        let found = EncryptionState { on: true, keys: vec![key("b")], written: true };
        for kept in [&["a", "b"][..], &["a"], &[]] {
            assert!(start(Some(&found), kept) == found, "{kept:?}");
        }
        let restored = start(Some(&found), &["a", "b", "c"]);
        assert_eq!((names(&restored).as_str(), restored.written), ("c b", false));
        assert_eq!(names(&start(None, &["a", "b"])), "b a", "what the snapshot has may be of either");
        let off = EncryptionState { on: false, ..found };
        assert!(!start(Some(&off), &["b", "c"]).on);
    }

    #[test]
    fn toggling_encryption_rewrites_and_keeps_the_key() {
        let on = EncryptionState { on: true, keys: vec![key("a")], written: true };
        let off = on.after(EncryptionChange::Disable, key("b")).unwrap();
        assert_eq!((off.on, off.written, names(&off).as_str()), (false, false, "a"));
        assert!(on.after(EncryptionChange::Enable, key("b")).unwrap() == on);
        assert!(off.after(EncryptionChange::Enable, key("b")).unwrap().on);
    }
}
