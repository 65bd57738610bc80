//! The local terminal during a remote TTY session.

use std::io::{IsTerminal, stdin, stdout};

use nix::sys::termios::{self, SetArg, Termios};
use serde_json::json;

use crate::error::{Result, local_error};
use crate::sys;

/// Puts the terminal in raw mode, and restores it on drop.
pub(crate) struct RawMode(Termios);

impl RawMode {
    pub(crate) fn enter() -> Result<Self> {
        let failed = |error: nix::Error| local_error(format!("cannot set the terminal to raw mode: {error}"));
        let before = termios::tcgetattr(stdin()).map_err(failed)?;
        let mut raw = before.clone();
        termios::cfmakeraw(&mut raw);
        termios::tcsetattr(stdin(), SetArg::TCSANOW, &raw).map_err(failed)?;
        Ok(Self(before))
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // Ignore errors, because the terminal may be gone.
        termios::tcsetattr(stdin(), SetArg::TCSANOW, &self.0).unwrap_or_default();
    }
}

pub(crate) fn stdin_is_tty() -> bool {
    stdin().is_terminal()
}

/// Detects the detach key sequence in the input. The default has no keys.
#[derive(Debug, Default)]
pub(crate) struct DetachKeys {
    sequence: Vec<u8>,
    /// How many keys of the sequence were just typed. They are held back until the next key.
    matched: usize,
}

impl DetachKeys {
    /// Parses a sequence such as `ctrl-p,ctrl-q`.
    pub(crate) fn parse(text: &str) -> Result<Self> {
        let key = |key: &str| match (key.strip_prefix("ctrl-").unwrap_or(key).as_bytes(), key.len()) {
            ([key], 1) => Ok(*key),
            // Control keys range from `@` to `_`. Lower-case letters stand for upper-case ones.
            ([key @ (b'@'..=b'_' | b'a'..=b'z')], _) => Ok(key & 0x1f),
            _ => Err(local_error(format!("could not bind detach keys: Unknown character: '{key}'"))),
        };
        Ok(Self { sequence: text.split(',').map(key).collect::<Result<_>>()?, matched: 0 })
    }

    /// Returns the input to forward, and whether to detach.
    pub(crate) fn pass(&mut self, typed: &[u8]) -> (Vec<u8>, bool) {
        if self.sequence.is_empty() {
            return (typed.to_vec(), false);
        }

        let mut passed = Vec::with_capacity(self.matched + typed.len());
        for key in typed {
            if self.sequence.get(self.matched) != Some(key) {
                passed.extend_from_slice(&self.sequence[..self.matched]);
                self.matched = 0;
            }
            if self.sequence.get(self.matched) != Some(key) {
                passed.push(*key);
                continue;
            }
            self.matched += 1;
            if self.matched == self.sequence.len() {
                return (passed, true);
            }
        }
        (passed, false)
    }
}

/// The terminal size as a resize message.
pub(crate) fn size() -> Option<Vec<u8>> {
    let (width, height) = sys::window(stdout()).or_else(|| sys::window(stdin()))?;
    Some(json!({"Width": width, "Height": height}).to_string().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_sequence_detaches_and_partial_one_is_forwarded() {
        let mut keys = DetachKeys::parse("ctrl-p,ctrl-q").unwrap();
        assert_eq!(keys.pass(b"a\x10"), (b"a".to_vec(), false));
        assert_eq!(keys.pass(b"b\x10"), (b"\x10b".to_vec(), false));
        assert_eq!(keys.pass(b"\x10"), (b"\x10".to_vec(), false), "the second may be the first of two");
        assert_eq!(keys.pass(b"\x11"), (Vec::new(), true));
        assert_eq!(DetachKeys::default().pass(b"\x10\x11"), (b"\x10\x11".to_vec(), false));
        assert_eq!(DetachKeys::parse("x,ctrl-[").unwrap().pass(b"ax\x1b"), (b"a".to_vec(), true));
        assert!(
            DetachKeys::parse("ctrl-").is_err()
                && DetachKeys::parse("ab").is_err()
                && DetachKeys::parse("ctrl-1").is_err()
        );
    }
}
