//! The faults of the replication scenario. After each one, the volume must be redundant again, and the database must
//! have every row that a client has seen committed.

use anyhow::ensure;

use super::qemu::Role::{self, Agent, Server, Witness};
use super::runner::Guests;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    PrimaryLosesPower,
    SecondaryLosesPower,
    PrimaryIsCutOff,
    SecondaryIsCutOff,
    ServersAreCutApart,
    PrimaryCannotSend,
    PrimaryCannotReceive,
    BothLosePower,
    SecondaryAndWitnessFail,
    PrimaryLosesPowerInResync,
    SecondaryLosesPowerInResync,
    PrimaryDiskIsFull,
    SecondaryDiskIsFull,
    RkIsKilled,
    PrimaryIsDrained,
}

/// In the order in which they are injected. A full disk taints its node for five minutes, or until rk restarts, so the
/// faults in between need no failover.
pub(super) const FAULTS: [(&str, Fault); 15] = [
    ("the primary loses power", Fault::PrimaryLosesPower),
    ("the primary is cut off", Fault::PrimaryIsCutOff),
    ("the secondary loses power", Fault::SecondaryLosesPower),
    ("the primary cannot send", Fault::PrimaryCannotSend),
    ("the secondary loses power while the witness is down", Fault::SecondaryAndWitnessFail),
    ("the servers are cut apart", Fault::ServersAreCutApart),
    ("both servers lose power", Fault::BothLosePower),
    ("the primary loses power during a resync", Fault::PrimaryLosesPowerInResync),
    ("the primary cannot receive", Fault::PrimaryCannotReceive),
    ("the primary is drained", Fault::PrimaryIsDrained),
    ("the primary's disk is full", Fault::PrimaryDiskIsFull),
    ("the secondary's disk is full", Fault::SecondaryDiskIsFull),
    ("the secondary is cut off", Fault::SecondaryIsCutOff),
    ("rk is killed on both servers", Fault::RkIsKilled),
    ("the secondary loses power during a resync", Fault::SecondaryLosesPowerInResync),
];

/// How long a fault lasts if no commit is expected meanwhile. It is long enough for the servers to react.
const HOLD: &str = "sleep 40";

/// Returns the longest time without a commit, and how much of it passed before a new container was started.
pub(super) fn inject(guests: &mut Guests, fault: Fault) -> anyhow::Result<String> {
    let is_server = guests.call(Server, "print_primary")? == Server.name();
    let (primary, secondary) = if is_server { (Server, Agent) } else { (Agent, Server) };
    let start = guests.call(Witness, "mark_fault")?;
    let to = |role| [Server, Agent, Witness].map(|other| (other, role));
    let from = |role| [Server, Agent, Witness].map(|other| (role, other));
    let both = |role| [to(role), from(role)].concat();
    match fault {
        Fault::PrimaryLosesPower => power_cut(guests, &[primary], "check_commits")?,
        Fault::SecondaryLosesPower => power_cut(guests, &[secondary], "check_commits")?,
        Fault::BothLosePower => power_cut(guests, &[primary, secondary], "true")?,
        Fault::PrimaryIsCutOff => partition(guests, &both(primary), Witness, "check_commits")?,
        Fault::SecondaryIsCutOff => partition(guests, &both(secondary), Witness, "check_commits")?,
        Fault::PrimaryCannotSend => partition(guests, &from(primary), Witness, "check_commits")?,
        Fault::PrimaryCannotReceive => partition(guests, &to(primary), Witness, "check_commits")?,
        // The pool address may be on the server that cannot reach the pod.
        Fault::ServersAreCutApart => partition(guests, &[(Server, Agent), (Agent, Server)], Witness, HOLD)?,
        Fault::SecondaryAndWitnessFail => {
            guests.call(Witness, "stop_rk")?;
            guests.guest(secondary)?.switch_off();
            guests.call(primary, "check_no_commits")?;
            guests.call(Witness, "start_rk")?;
            power_cut(guests, &[secondary], "check_commits")?;
        }
        Fault::PrimaryLosesPowerInResync | Fault::SecondaryLosesPowerInResync => {
            partition(guests, &both(secondary), primary, "write_much")?;
            guests.call(primary, "wait_for_resync")?;
            let victim = if matches!(fault, Fault::PrimaryLosesPowerInResync) { primary } else { secondary };
            power_cut(guests, &[victim], HOLD)?;
        }
        Fault::PrimaryDiskIsFull => drop(guests.call(primary, "fill_disk")?),
        Fault::SecondaryDiskIsFull => drop(guests.call(secondary, "fill_disk")?),
        Fault::RkIsKilled => {
            [primary, secondary].into_iter().try_for_each(|role| guests.call(role, "kill_rk").map(drop))?
        }
        Fault::PrimaryIsDrained => drop(guests.call(primary, "drain")?),
    }
    [Server, Agent].into_iter().try_for_each(|role| guests.call(role, "check_redundancy").map(drop))?;
    let outage = guests.call(Witness, "check_commits")?;
    [Server, Agent, Witness].into_iter().try_for_each(|role| guests.call(role, "check_no_loss").map(drop))?;
    let restart = guests.call(Server, &format!("print_restart {start}"))?;
    Ok(format!("no commit for {outage} s; {restart}"))
}

/// The witness's guest runs `meanwhile`.
fn power_cut(guests: &mut Guests, victims: &[Role], meanwhile: &str) -> anyhow::Result<()> {
    victims.iter().try_for_each(|role| guests.guest(*role).map(super::guest::Guest::switch_off))?;
    guests.call(Witness, meanwhile)?;
    for role in victims {
        guests.guest(*role)?.boot()?;
        guests.call(*role, "start_client")?;
    }
    Ok(())
}

fn partition(guests: &mut Guests, blocked: &[(Role, Role)], role: Role, meanwhile: &str) -> anyhow::Result<()> {
    guests.switch.block(blocked.iter().copied());
    let result = guests.call(role, meanwhile);
    guests.switch.block([]);
    result.map(drop)
}

pub(super) fn compare_replicas(guests: &mut Guests, roles: [Role; 2]) -> anyhow::Result<()> {
    let [first, second] = roles.map(|role| guests.call(role, "print_image_checksum"));
    ensure!(first? == second?, "the two replicas differ");
    Ok(())
}
