//! Maps the operations of a history to store transactions.
//!
//! Every second key is a pair of store keys that one transaction reads, compares or writes together. The checkers treat
//! a pair as one key. If its halves differ, it has a value that was never written, which reveals a non-atomic
//! transaction.

use std::iter::once;

use storage::{Compare, Op, OpResult, Revision, Txn, TxnResponse};

use super::{Action, Value};

/// The value of a pair whose halves differ.
const TORN: Value = Value::MAX;

/// The second store key, if `key` is a pair.
pub fn twin(key: &str) -> Option<String> {
    let number: u64 = key.strip_prefix('k')?.parse().ok()?;
    (number % 2 == 1).then(|| format!("{key}.twin"))
}

/// Builds the transaction for an action. `version` is the key's last known revision, or 0. Values are decimal numbers
/// padded to `digits`.
pub fn transaction(key: &str, action: Action, version: Revision, digits: usize) -> Txn {
    let keys = || once(key.to_owned()).chain(twin(key));
    let put = |value: Value| keys().map(|key| Op::put(key, format!("{value:0>digits$}"))).collect();
    match action {
        Action::Put(value) => Txn { success: put(value), ..Txn::default() },
        Action::Delete => Txn { success: keys().map(Op::delete).collect(), ..Txn::default() },
        Action::Get => Txn { success: keys().map(Op::get).collect(), ..Txn::default() },
        Action::Swap { new, .. } => {
            let compares = keys().map(|key| Compare::unchanged(key, version)).collect();
            Txn { compares, success: put(new), ..Txn::default() }
        }
    }
}

/// The value that a read has found, and its version.
pub fn found(response: &TxnResponse) -> Option<(Value, Revision)> {
    let found = response.results.iter().filter_map(|result| match result {
        OpResult::Range(range) => Some(range.kvs.first().map(|kv| (number(&kv.value), kv.mod_revision))),
        _ => None,
    });
    found.reduce(|one, other| if one == other { one } else { Some((TORN, response.revision)) }).flatten()
}

/// Parses a stored value.
pub fn number(value: &[u8]) -> Value {
    std::str::from_utf8(value).ok().and_then(|value| value.parse().ok()).unwrap_or(TORN)
}
