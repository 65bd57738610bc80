//! Tracks in-flight attachments of exclusive volumes. Nodes are reconciled concurrently and the informer lags, so two
//! nodes could otherwise attach the same volume.

use std::collections::HashMap;

use parking_lot::Mutex;

/// By volume: the node, and the revision at which the informer will show the attachment.
#[derive(Default)]
pub(super) struct InFlightAttachments(Mutex<HashMap<String, (String, u64)>>);

impl InFlightAttachments {
    /// Whether the volume may be attached to the node now. `look` returns the informer's revision and whether another
    /// node has the volume.
    pub(super) fn begin(&self, volume: &str, node: &str, look: impl FnOnce() -> (u64, bool)) -> bool {
        let mut in_flight = self.0.lock();
        let (observed, is_elsewhere) = look();
        in_flight.retain(|_, (_, shown)| *shown > observed);
        let is_free = !is_elsewhere && in_flight.get(volume).is_none_or(|(other, _)| other == node);
        if is_free {
            in_flight.insert(volume.to_owned(), (node.to_owned(), u64::MAX));
        }
        is_free
    }

    /// Records the revision of the created attachment, or `None` if creation failed.
    pub(super) fn end(&self, volume: &str, written: Option<u64>) {
        let mut in_flight = self.0.lock();
        if written.is_none() {
            in_flight.remove(volume);
        }
        if let (Some(revision), Some(given)) = (written, in_flight.get_mut(volume)) {
            given.1 = revision;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserves_volume_for_one_node_until_informer_catches_up() {
        let in_flight = InFlightAttachments::default();
        let begin = |node: &str, observed, is_elsewhere| in_flight.begin("v", node, || (observed, is_elsewhere));
        assert!(begin("a", 1, false) && !begin("b", 1, false) && begin("a", 1, false));
        in_flight.end("v", Some(5));
        assert!(!begin("b", 4, false), "the informer is behind");
        assert!(!begin("b", 5, true), "it shows the other node");
        assert!(begin("b", 5, false), "which has given it back");
        in_flight.end("v", None);
        assert!(begin("a", 5, false), "nothing came of it");
    }
}
