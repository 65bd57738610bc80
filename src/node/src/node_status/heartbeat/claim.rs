//! Whose a node's lease is, where two machines take themselves for the node: a disk was cloned, keys and name with it. Each process
//! that begins writes its turn into the lease, one more than the last. One that finds an earlier turn again and again, though it
//! has written its own over it, is the copy, and goes. Time is a parameter; clocks of machines are not compared.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

/// On the lease.
pub(super) const ANNOTATION: &str = "rk.io/holder";
/// An earlier holder that comes back within so long is alive. Later, the lease came from elsewhere: out of a snapshot.
const ALIVE: Duration = Duration::from_secs(60);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Holder {
    turn: u64,
    id: String,
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.turn, self.id)
    }
}

impl Holder {
    fn parse(text: &str) -> Option<Self> {
        let (turn, id) = text.split_once('/')?;
        Some(Self { turn: turn.parse().ok()?, id: id.to_owned() })
    }
}

/// What this process knows of itself and of others.
#[derive(Debug)]
pub(super) struct Claim {
    id: String,
    /// As it stood in the lease once.
    own: Option<Holder>,
    /// An earlier one that was found in its place.
    met: Option<(Holder, Instant)>,
    /// Whether this process has written over that since. If not, a server that is late may have told the same again.
    overwritten: bool,
}

/// Another machine is this node, and was so before.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Copied;

impl Claim {
    pub(super) fn new(id: String) -> Self {
        Self { id, own: None, met: None, overwritten: false }
    }

    /// What to write into a lease in which that was found.
    pub(super) fn over(&mut self, found: Option<&str>, now: Instant) -> Result<Holder, Copied> {
        let found = found.and_then(Holder::parse);
        let Some(own) = &self.own else {
            let turn = found.map_or(0, |former| former.turn).saturating_add(1);
            return Ok(Holder { turn, id: self.id.clone() });
        };
        if let Some(earlier) = found.filter(|found| found.turn < own.turn) {
            let again = |(met, at): &(Holder, Instant)| *met == earlier && now.duration_since(*at) < ALIVE;
            if self.overwritten && self.met.as_ref().is_some_and(again) {
                return Err(Copied);
            }
            (self.met, self.overwritten) = (Some((earlier, now)), false);
        }
        Ok(own.clone())
    }

    /// It stands in the lease.
    pub(super) fn written(&mut self, holder: Holder) {
        self.own = Some(holder);
        self.overwritten = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Has the process write its turn over what is there.
    fn renew(claim: &mut Claim, lease: &mut String, now: Instant) -> Result<(), Copied> {
        let holder = claim.over(Some(lease.as_str()), now)?;
        *lease = holder.to_string();
        claim.written(holder);
        Ok(())
    }

    #[test]
    fn of_a_machine_and_its_copy_the_copy_goes() {
        let (now, mut lease) = (Instant::now(), String::new());
        let [mut machine, mut copy] = ["b", "a"].map(|id| Claim::new(id.to_owned()));
        let ten = Duration::from_secs(10);
        let mut outcomes = Vec::new();
        for round in 0..3 {
            assert_eq!(renew(&mut machine, &mut lease, now + ten * round), Ok(()));
            outcomes.push(renew(&mut copy, &mut lease, now + ten * round));
        }
        assert_eq!(outcomes, [Ok(()), Ok(()), Err(Copied)]);
    }

    #[test]
    fn a_server_that_is_late_makes_no_copy() {
        let (now, mut lease) = (Instant::now(), "7/former".to_owned());
        let mut claim = Claim::new("new".into());
        renew(&mut claim, &mut lease, now).unwrap();
        // It tells what was before, and takes no write upon that.
        for second in 1..4 {
            let told = claim.over(Some("7/former"), now + Duration::from_secs(second));
            assert_eq!(told.unwrap().to_string(), "8/new");
        }
    }

    #[test]
    fn a_restart_and_a_lease_out_of_a_snapshot_make_no_copy() {
        let (now, mut lease) = (Instant::now(), "7/former".to_owned());
        let mut claim = Claim::new("new".into());
        renew(&mut claim, &mut lease, now).unwrap();
        assert_eq!(lease, "8/new");
        for hour in 1..4 {
            lease = "7/former".to_owned();
            assert_eq!(renew(&mut claim, &mut lease, now + Duration::from_secs(3600) * hour), Ok(()));
        }
    }
}
