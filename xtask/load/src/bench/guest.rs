//! Measures how much `MemAvailable` falls in a virtual machine with 512 MiB. That includes the kernel's memory for rk and
//! its pods, and leaves out most of the code, which the kernel can reclaim.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use rk_tests::{guest, image};

use super::report::{Report, mib};

const MEMORY_MIB: u16 = 512;
const TIMEOUT: Duration = Duration::from_secs(1200);

/// The moments after the first line of the script's output.
const MOMENTS: [&str; 2] = ["an idle server", "a server with 10 pods, a minute after three rollouts"];

/// Prints `MemAvailable` in KiB before rk starts, and at each of the [`MOMENTS`].
const SCRIPT: &str = r#"
available() { awk '/^MemAvailable:/ { print $2 }' /proc/meminfo; }
kubectl() { rk kubectl "$@" >&2; }

available
rk server >&2 &
until kubectl wait --for=condition=Ready node/guest; do sleep 2; done
sleep 60
available

kubectl create deployment pods --image="$IMAGE" --replicas=0 -- sleep 3600
kubectl patch deployment pods -p '{"spec":{"replicas":10,"template":{"spec":{"terminationGracePeriodSeconds":0}}}}'
kubectl rollout status deployment/pods
for rollout in 1 2 3; do
    kubectl rollout restart deployment/pods
    kubectl rollout status deployment/pods
done
sleep 60
available
"#;

pub(super) fn run(rk: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("a virtual machine with 512 MiB");
    let script = format!("IMAGE={}\n{SCRIPT}", image::NAME);
    let output = guest::run_script(rk, MEMORY_MIB, &script, TIMEOUT)?;

    let available: Vec<u64> = output.lines().map(str::parse).collect::<Result<_, _>>().context(output.clone())?;
    let (before, later) = available.split_first().context("the guest printed nothing")?;
    report.add_size(&format!("MemAvailable in a guest with {MEMORY_MIB} MiB, before rk starts"), *before);

    for (moment, available) in MOMENTS.iter().zip(later) {
        report.add(&format!("… less with {moment}"), mib(*before) - mib(*available), "MiB", None);
    }

    Ok(())
}
