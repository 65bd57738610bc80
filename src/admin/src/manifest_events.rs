//! The format of the Events that servers record about manifest files and that `rk status` reads.

/// The source component of these Events.
pub const EVENT_SOURCE: &str = "manifests";

/// Splits an Event message into the file and the error.
pub fn file_of(message: &str) -> Option<(&str, &str)> {
    message.split_once(": ")
}
