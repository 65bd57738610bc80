//! The format of the Events that servers record about manifest files and that `rk status` reads.

/// The source component of these Events.
pub const TELLER: &str = "manifests";

/// The file that an Event is about, and what it says of it.
pub fn file_of(message: &str) -> Option<(&str, &str)> {
    message.split_once(": ")
}
