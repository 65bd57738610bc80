//! Periods that black-box tests shorten with the hidden flag `--test-timing NAME=SECONDS`, so that they do not wait for
//! them. The flag is not an interface for users.

use std::time::Duration;

use anyhow::{Context as _, bail};
use client::election;

#[derive(Clone, Copy, Debug)]
pub(crate) struct Timings {
    /// How often a node renews its Lease.
    pub(crate) node_lease_renewal: Duration,
    /// How often a node samples its resource usage for the history.
    pub(crate) usage_sample: Duration,
    /// How often a server checks whether its certificates must be renewed. It is short, so that a host that boots in
    /// 1970 recovers soon after its clock is set.
    pub(crate) certificate_check: Duration,
    /// How often the datastore drops old revisions.
    pub(crate) compaction: Duration,
    /// The leader election of the controllers and of the scheduler.
    pub(crate) election: election::Timing,
}

impl Timings {
    pub(crate) fn parse(flags: &[String]) -> anyhow::Result<Self> {
        let mut timings = Self {
            node_lease_renewal: node::Timing::default().lease_renewal,
            usage_sample: node::USAGE_SAMPLE_INTERVAL,
            certificate_check: Duration::from_secs(60),
            compaction: Duration::from_secs(300),
            election: election::Timing::default(),
        };
        for flag in flags {
            let (name, seconds) = flag.split_once('=').unwrap_or((flag, ""));
            let seconds = seconds.parse().ok().filter(|seconds| (1..=60).contains(seconds));
            let period = seconds.map(Duration::from_secs);
            let period =
                period.with_context(|| format!("--test-timing {flag}: expected NAME=SECONDS, from 1 to 60"))?;
            match name {
                "node-lease-renewal" => timings.node_lease_renewal = period,
                "usage-sample" => timings.usage_sample = period,
                "certificate-check" => timings.certificate_check = period,
                "compaction" => timings.compaction = period,
                "leader-lease" => {
                    timings.election = election::Timing { lease: period, renew: period * 2 / 3, retry: period / 8 };
                }
                _ => bail!("--test-timing {flag}: unknown name"),
            }
        }
        Ok(timings)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_only_the_named_period() {
        let timings = Timings::parse(&["leader-lease=6".to_owned()]).unwrap();
        assert_eq!((timings.election.lease.as_secs(), timings.election.renew.as_secs()), (6, 4));
        assert_eq!((timings.node_lease_renewal.as_secs(), timings.usage_sample.as_secs()), (10, 60));
        for flag in ["leader-lease", "leader-lease=0", "leader-lease=61", "other=1"] {
            assert!(Timings::parse(&[flag.to_owned()]).is_err(), "{flag}");
        }
    }
}
