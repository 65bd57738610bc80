//! Work limits for one JSON patch. Each of thousands of short operations can copy, move or shift a large part of the
//! object, so every touched value is counted and every inserted value is checked for depth.

use super::PatchError;
use crate::nesting::MAX_LEVELS;
use serde_json::Value;

/// Limit on the approximate JSON bytes that all copy operations may add.
const MAX_COPIED: usize = 3 << 20;
/// Limit on the values that all copy operations may add. A value can take a hundred times the memory of its text.
#[doc(hidden)]
pub const MAX_COPIED_VALUES: usize = 20_000;
/// The maximum number of values that a patch may visit or move. This takes 0.1 to 0.2 seconds.
const MAX_STEPS: usize = 10_000_000;
/// How many shifted list items cost as much as visiting one value.
const SHIFTS_PER_STEP: usize = 16;

#[derive(Debug, Default)]
pub(super) struct Budget {
    copied: usize,
    copied_values: usize,
    steps: usize,
}

/// The nesting depth of `path`.
pub(super) fn levels_above(path: &str) -> usize {
    path.bytes().filter(|byte| *byte == b'/').count()
}

impl Budget {
    /// Checks that `value` can be placed at `path` within the limits.
    pub(super) fn admit(&mut self, value: &Value, path: &str) -> Result<(), PatchError> {
        self.measure(value, MAX_LEVELS.saturating_sub(levels_above(path))).map(drop)
    }

    /// Checks that a copy of `value` can be placed at `path` within the limits.
    pub(super) fn admit_copy(&mut self, value: &Value, path: &str) -> Result<(), PatchError> {
        let before = self.steps;
        self.copied += self.measure(value, MAX_LEVELS.saturating_sub(levels_above(path)))?;
        if self.copied > MAX_COPIED {
            return Err(PatchError::Unprocessable(format!("the copy operations exceed {MAX_COPIED} bytes")));
        }
        // Measuring takes one step per value.
        self.copied_values += self.steps - before;
        if self.copied_values > MAX_COPIED_VALUES {
            return Err(PatchError::Unprocessable(format!("the copy operations exceed {MAX_COPIED_VALUES} values")));
        }
        Ok(())
    }

    /// Charges for the items that an insertion or removal shifts in a list.
    pub(super) fn shift(&mut self, items: usize) -> Result<(), PatchError> {
        self.spend(items / SHIFTS_PER_STEP)
    }

    fn spend(&mut self, steps: usize) -> Result<(), PatchError> {
        self.steps += steps;
        if self.steps > MAX_STEPS {
            let text = "the JSON patch is too expensive to apply: use fewer operations, or update the whole object";
            return Err(PatchError::Unprocessable(text.to_owned()));
        }
        Ok(())
    }

    /// About how many bytes the JSON text of `value` has.
    fn measure(&mut self, value: &Value, levels: usize) -> Result<usize, PatchError> {
        self.spend(1)?;
        let below = || levels.checked_sub(1).ok_or_else(too_deep);
        let mut size = 2;
        match value {
            Value::Object(members) => {
                let below = below()?;
                for (name, member) in members {
                    size += name.len() + 4 + self.measure(member, below)?;
                }
            }
            Value::Array(items) => {
                let below = below()?;
                for item in items {
                    size += 1 + self.measure(item, below)?;
                }
            }
            Value::String(text) => size += text.len(),
            Value::Null | Value::Bool(_) | Value::Number(_) => {}
        }
        Ok(size)
    }
}

fn too_deep() -> PatchError {
    PatchError::Unprocessable(format!("the patch would nest the object more than {MAX_LEVELS} levels"))
}
