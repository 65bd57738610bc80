//! Detects that two machines run as the same node, as happens when a disk is cloned with its name and keys. Each
//! process writes a generation into the Lease at startup, one higher than the last. A process that finds an earlier
//! generation again after overwriting it is the clone, and stops. The time is a parameter; the clocks of different
//! machines are not compared.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

/// The annotation on the Lease.
pub(super) const ANNOTATION: &str = "rk.io/holder";
/// An earlier holder that reappears within this time is alive. After that, the Lease was restored from a snapshot.
const LIVENESS_WINDOW: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct LeaseHolder {
    generation: u64,
    pub(super) id: String,
}

impl fmt::Display for LeaseHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.generation, self.id)
    }
}

impl LeaseHolder {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let (generation, id) = text.split_once('/')?;
        Some(Self { generation: generation.parse().ok()?, id: id.to_owned() })
    }
}

/// This process's view of the Lease's holders.
#[derive(Debug)]
pub(super) struct DuplicateDetector {
    id: String,
    /// This process's holder value, once it has been written.
    own: Option<LeaseHolder>,
    /// An earlier holder that was found in the Lease, and when.
    earlier_holder: Option<(LeaseHolder, Instant)>,
    /// Whether this process has overwritten that holder since. If not, a lagging server may have returned the same
    /// value again.
    overwritten: bool,
}

/// Another machine runs as this node and started first.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DuplicateNode;

impl DuplicateDetector {
    pub(super) fn new(id: String) -> Self {
        Self { id, own: None, earlier_holder: None, overwritten: false }
    }

    /// The holder to write into a Lease that contains `found`.
    pub(super) fn next_holder(&mut self, found: Option<&str>, now: Instant) -> Result<LeaseHolder, DuplicateNode> {
        let found = found.and_then(LeaseHolder::parse);
        let Some(own) = &self.own else {
            let generation = found.map_or(0, |former| former.generation).saturating_add(1);
            return Ok(LeaseHolder { generation, id: self.id.clone() });
        };
        if let Some(earlier) = found.filter(|found| found.generation < own.generation) {
            let again =
                |(met, at): &(LeaseHolder, Instant)| *met == earlier && now.duration_since(*at) < LIVENESS_WINDOW;
            if self.overwritten && self.earlier_holder.as_ref().is_some_and(again) {
                return Err(DuplicateNode);
            }
            (self.earlier_holder, self.overwritten) = (Some((earlier, now)), false);
        }
        Ok(own.clone())
    }

    /// Records that the holder was written to the Lease.
    pub(super) fn written(&mut self, holder: LeaseHolder) {
        self.own = Some(holder);
        self.overwritten = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Makes the process overwrite the Lease's holder.
    fn renew(detector: &mut DuplicateDetector, lease: &mut String, now: Instant) -> Result<(), DuplicateNode> {
        let holder = detector.next_holder(Some(lease.as_str()), now)?;
        *lease = holder.to_string();
        detector.written(holder);
        Ok(())
    }

    #[test]
    fn clone_stops_and_original_continues() {
        let (now, mut lease) = (Instant::now(), String::new());
        let [mut machine, mut copy] = ["b", "a"].map(|id| DuplicateDetector::new(id.to_owned()));
        let ten = Duration::from_secs(10);
        let mut outcomes = Vec::new();
        for round in 0..3 {
            assert_eq!(renew(&mut machine, &mut lease, now + ten * round), Ok(()));
            outcomes.push(renew(&mut copy, &mut lease, now + ten * round));
        }
        assert_eq!(outcomes, [Ok(()), Ok(()), Err(DuplicateNode)]);
    }

    #[test]
    fn lagging_server_is_not_taken_for_a_clone() {
        let (now, mut lease) = (Instant::now(), "7/former".to_owned());
        let mut detector = DuplicateDetector::new("new".into());
        renew(&mut detector, &mut lease, now).unwrap();
        // The server returns the old value and rejects writes based on it.
        for second in 1..4 {
            let told = detector.next_holder(Some("7/former"), now + Duration::from_secs(second));
            assert_eq!(told.unwrap().to_string(), "8/new");
        }
    }

    #[test]
    fn restart_and_snapshot_restore_are_not_taken_for_a_clone() {
        let (now, mut lease) = (Instant::now(), "7/former".to_owned());
        let mut detector = DuplicateDetector::new("new".into());
        renew(&mut detector, &mut lease, now).unwrap();
        assert_eq!(lease, "8/new");
        for hour in 1..4 {
            lease = "7/former".to_owned();
            assert_eq!(renew(&mut detector, &mut lease, now + Duration::from_secs(3600) * hour), Ok(()));
        }
    }
}
