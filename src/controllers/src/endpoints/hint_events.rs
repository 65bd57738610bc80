//! Deduplicates the events that explain why a Service has no topology hints. Each reason is reported once until it
//! clears.

use std::collections::{BTreeSet, HashMap};

use client::ObjectKey;
use parking_lot::Mutex;

#[derive(Default)]
pub(super) struct HintEvents(Mutex<HashMap<ObjectKey, BTreeSet<String>>>);

impl HintEvents {
    /// Returns the reasons in `now` that have not been reported for the Service yet.
    pub(super) fn unreported(&self, service: &ObjectKey, now: &[String]) -> Vec<String> {
        let mut reported = self.0.lock();
        let before = reported.remove(service).unwrap_or_default();
        if !now.is_empty() {
            reported.insert(service.clone(), now.iter().map(|one| reason(one)).collect());
        }
        now.iter().filter(|one| !before.contains(&reason(one))).cloned().collect()
    }
}

/// The text without its numbers in brackets, which change with each pod.
fn reason(obstacle: &str) -> String {
    match obstacle.split_once(" (").and_then(|(why, rest)| Some((why, rest.split_once(')')?.1))) {
        Some((why, rest)) => format!("{why}{rest}"),
        None => obstacle.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_reason_once_until_it_clears() {
        let (obstacles, web) = (HintEvents::default(), ObjectKey::new("default", "web"));
        let few = |endpoints: u8, family: &str| {
            format!("Insufficient number of endpoints ({endpoints} endpoints, 3 zones), addressType: {family}")
        };
        let reported = |now: &[String]| obstacles.unreported(&web, now).len();
        assert_eq!(reported(&[few(1, "IPv4")]), 1);
        assert_eq!(reported(&[few(2, "IPv4")]), 0, "there is one pod more");
        assert_eq!(obstacles.unreported(&web, &[few(2, "IPv4"), few(2, "IPv6")]), [few(2, "IPv6")]);
        assert_eq!(reported(&["One or more endpoints do not have a zone specified, addressType: IPv4".to_owned()]), 1);
        assert_eq!((reported(&[]), reported(&[few(1, "IPv4")])), (0, 1), "it was gone");
    }
}
