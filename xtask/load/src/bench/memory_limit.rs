//! Finds the smallest memory limit under which a new server starts ten pods and serves an Ingress.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;

use super::ingress::ServedIngress;
use super::limited_server::LimitedServer;
use super::report::Report;
use super::subject::Interrupted;
use super::{pods, start};

const LIMITS_MIB: [u16; 9] = [256, 192, 160, 144, 128, 112, 96, 80, 64];
const PODS: usize = 10;
/// For the pods and the Ingress together. Just above the limit at which it is killed, a server only rereads its code.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    let mut smallest = None;
    for limit in LIMITS_MIB {
        super::progress(&format!("a memory limit of {limit} MiB"));
        match run_under(rk, dir, limit) {
            Ok(()) => smallest = Some(limit),
            Err(error) if smallest.is_none() || error.is::<Interrupted>() => return Err(error),
            Err(error) => {
                eprintln!("failed under {limit} MiB: {}", error.root_cause());
                break;
            }
        }
    }
    let smallest = smallest.context("no limit was tried")?;
    report.add(
        &format!("smallest memory limit for a server, an Ingress and {PODS} pods"),
        smallest.into(),
        "MiB",
        None,
    );
    Ok(())
}

fn run_under(rk: &Path, dir: &Path, limit_mib: u16) -> anyhow::Result<()> {
    let mut server = LimitedServer::prepare(rk, dir)?;
    server.set_limit(limit_mib)?;

    start::measure(&mut server.subject)?;
    let subject = &server.subject;
    subject.import_busybox()?;

    let workload = async {
        pods::all_at_once(subject, "small", PODS).await?;
        ServedIngress::create(subject).await?.request(1000).await
    };
    subject.inside(async { tokio::time::timeout(TIMEOUT, workload).await.context("the server is too slow")? })?;
    server.check_no_oom_kill()?;

    server.subject.stop()
}
