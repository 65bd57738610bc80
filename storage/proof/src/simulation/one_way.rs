//! Simulates partitions in which connections can be opened in one direction only, as behind a stateful firewall. Unlike
//! the other scenarios, this one checks liveness while the fault lasts: the healthy members must serve requests, and
//! the leader must change only if it has to.

use std::time::Duration;

use storage::{LeaseId, MemberId, Store};
use tokio::time::{Instant, timeout};

use super::Run;
use super::network::DialFailure;

/// The time in which the healthy members must work again. It allows for the slowest clock and a few lost elections.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(20);
/// How long the leader must then stay the same. This is longer than any timeout that could start an election.
const STABLE_FOR: Duration = Duration::from_secs(12);
/// The first ID of the leases that this scenario grants. The simulated clients use lower ones.
const FIRST_LEASE: LeaseId = 1_000_000;

#[derive(Clone, Copy, Debug)]
enum Partition {
    MajorityCannotDialLeader,
    MinorityCannotDialLeader,
    LeaderCannotDial,
    FollowerCannotBeDialled,
}

/// What a partition does to a cluster.
struct Plan {
    /// Pairs of a member and a peer that it cannot dial.
    blocked: Vec<(MemberId, MemberId)>,
    /// The members that need not serve requests.
    impaired: Vec<MemberId>,
    replaces_leader: bool,
}

impl Run {
    /// Applies each kind of partition once, starting with a random one.
    pub(super) async fn one_way_partitions(&mut self, count: u64) -> Result<(), String> {
        self.begin(count).await?;
        let tasks = self.clients(true);
        let mut partitions = [
            Partition::MajorityCannotDialLeader,
            Partition::MinorityCannotDialLeader,
            Partition::LeaderCannotDial,
            Partition::FollowerCannotBeDialled,
        ];
        let first = self.random.index(partitions.len());
        partitions.rotate_left(first);
        for partition in partitions {
            self.survive(partition).await.map_err(|error| format!("{partition:?}: {error}"))?;
            self.heal().await?;
        }
        self.run_for(Duration::from_secs(8)).await?;
        drop(tasks);
        self.verify().await
    }

    async fn survive(&mut self, partition: Partition) -> Result<(), String> {
        let (old_leader, old_term) = self.until_serving(&self.members.running.stores()).await?;
        let plan = self.plan(partition, old_leader);
        let failure = if self.random.chance(50) { DialFailure::Refused } else { DialFailure::Dropped };
        self.tried.partitions += 1;
        self.members.running.trace.note(|| format!("{partition:?}: {:?} {failure:?}", plan.blocked));
        for (from, to) in plan.blocked {
            self.members.network.block_dialing(from, to, failure);
        }
        let mut healthy = self.members.running.stores();
        healthy.retain(|store| !plan.impaired.contains(&store.node_id()));
        let (leader, term) = self.until_serving(&healthy).await?;
        let as_planned = if plan.replaces_leader { leader != old_leader } else { term == old_term };
        if !as_planned {
            return Err(format!("{old_leader} was the leader of term {old_term}, and {leader} is that of term {term}"));
        }
        self.run_for(STABLE_FOR).await?;
        match self.serving(&healthy).await {
            Some(later) if later == (leader, term) => Ok(()),
            later => Err(format!("{leader} did not stay the leader of term {term}: {later:?}")),
        }
    }

    fn plan(&mut self, partition: Partition, leader: MemberId) -> Plan {
        let all = self.members.ids();
        let mut followers: Vec<_> = all.iter().copied().filter(|id| *id != leader).collect();
        let first = self.random.index(followers.len());
        followers.rotate_left(first);
        let half = all.len() / 2;
        let to_leader = |ids: &[MemberId]| ids.iter().map(|id| (*id, leader)).collect();
        match partition {
            Partition::MajorityCannotDialLeader => {
                let majority = &followers[..=half + self.random.index(half)];
                Plan { blocked: to_leader(majority), impaired: vec![leader], replaces_leader: true }
            }
            Partition::MinorityCannotDialLeader => {
                let minority = &followers[..=self.random.index(half)];
                Plan { blocked: to_leader(minority), impaired: minority.to_vec(), replaces_leader: false }
            }
            Partition::LeaderCannotDial => {
                let blocked = followers.iter().map(|id| (leader, *id)).collect();
                Plan { blocked, impaired: vec![leader], replaces_leader: true }
            }
            Partition::FollowerCannotBeDialled => {
                let follower = followers[0];
                let blocked = all.iter().filter(|id| **id != follower).map(|id| (*id, follower)).collect();
                Plan { blocked, impaired: vec![follower], replaces_leader: false }
            }
        }
    }

    /// Waits until all `stores` serve requests. Returns their leader and term.
    async fn until_serving(&mut self, stores: &[Store]) -> Result<(MemberId, u64), String> {
        let deadline = Instant::now() + FAILOVER_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(leadership) = self.serving(stores).await {
                return Ok(leadership);
            }
            self.run_for(Duration::from_millis(100)).await?;
        }
        let statuses: Vec<_> = stores.iter().map(Store::status).collect();
        Err(format!("the healthy members serve no requests after {FAILOVER_TIMEOUT:?}: {statuses:#?}"))
    }

    /// The leader and the term, if all `stores` agree on them and can write and read. The write is a lease without
    /// keys, which does not appear in the history.
    async fn serving(&mut self, stores: &[Store]) -> Option<(MemberId, u64)> {
        let mut leaderships = Vec::new();
        for store in stores {
            let lease = FIRST_LEASE + LeaseId::try_from(self.random.below(1 << 40)).ok()?;
            let requests = async {
                store.lease_grant(lease, Duration::from_secs(1)).await?;
                store.read_barrier().await
            };
            timeout(Duration::from_secs(1), requests).await.ok()?.ok()?;
            let status = store.status();
            leaderships.push((status.leader?, status.term));
        }
        leaderships.dedup();
        leaderships.pop().filter(|_| leaderships.is_empty())
    }
}
