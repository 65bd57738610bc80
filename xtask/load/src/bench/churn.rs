//! Measures retained memory after thousands of objects are created and deleted. The idle server's memory is compared
//! with its memory after a restart on the same data.

use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use super::load::{self, Load, post};
use super::processes;
use super::report::Report;
use super::start;
use super::subject::Subject;

const NAMESPACES: usize = 500;
/// The number of pods, and of ConfigMaps, per namespace.
const OBJECTS: usize = 4;
const CLIENTS: usize = 16;
/// Settling time after startup.
const STARTUP_SETTLE_TIME: Duration = Duration::from_secs(30);
/// Settling time after the load.
const LOAD_SETTLE_TIME: Duration = Duration::from_secs(120);
/// The period after that in which disk writes are counted.
const OBSERVATION_TIME: Duration = Duration::from_secs(60);

pub(super) fn run(rk: &Path, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    super::progress("retained memory after object churn");
    let mut subject = Subject::prepare(rk, dir)?;
    start::measure(&mut subject)?;
    pass(&subject, STARTUP_SETTLE_TIME)?;
    let fresh = memory(&subject)?;
    subject.inside(create_and_delete_objects(&subject))?;
    let loaded = memory(&subject)?;
    pass(&subject, LOAD_SETTLE_TIME)?;
    let (since, before) = (Instant::now(), processes::totals(&subject)?);
    pass(&subject, OBSERVATION_TIME)?;
    let written = u32::try_from(processes::totals(&subject)?.written_bytes.saturating_sub(before.written_bytes))?;
    let written = f64::from(written) / since.elapsed().as_secs_f64();
    let later = memory(&subject)?;
    subject.stop()?;
    start::measure(&mut subject)?;
    pass(&subject, STARTUP_SETTLE_TIME)?;
    let again = memory(&subject)?;
    subject.stop()?;

    let objects = NAMESPACES * OBJECTS;
    report.add_size(&format!("memory before {objects} pods and ConfigMaps in {NAMESPACES} namespaces, PSS"), fresh);
    report.add_size("… when they have come and gone", loaded);
    report.add_size(&format!("… {} s later", (LOAD_SETTLE_TIME + OBSERVATION_TIME).as_secs()), later);
    report.add_size("… after a restart on the same data", again);
    let ratio = f64::from(u32::try_from(later)?) / f64::from(u32::try_from(again)?);
    report.add("memory after churn, of that after a restart", ratio, "times", Some(1.5));
    let what = format!("disk writes after churn over {} s", OBSERVATION_TIME.as_secs());
    report.add(&what, written, "B/s", Some(1000.0));
    Ok(())
}

fn pass(subject: &Subject, time: Duration) -> anyhow::Result<()> {
    subject.inside(async {
        tokio::time::sleep(time).await;
        Ok(())
    })
}

/// In KiB.
fn memory(subject: &Subject) -> anyhow::Result<u64> {
    Ok(processes::memory(subject)?.total_kib())
}

async fn create_and_delete_objects(subject: &Subject) -> anyhow::Result<()> {
    let load = Load::for_subject(subject)?;
    let names = || (0..NAMESPACES).map(|number| format!("churn-{number:03}"));
    let all = |kind: &str, object: fn(&str) -> Value| {
        let places = names().map(|name| format!("/api/v1/namespaces/{name}/{kind}"));
        let objects =
            places.flat_map(|place| (0..OBJECTS).map(move |number| post(&place, &object(&number.to_string()))));
        objects.collect()
    };
    let namespaces = names().map(|name| post(load::NAMESPACES, &namespace(&name))).collect();
    load.phase("create Namespace", CLIENTS, namespaces).await?;
    load.phase("create ConfigMap", CLIENTS, all("configmaps", load::config_map)).await?;
    load.phase("create Pod", CLIENTS, all("pods", load::pod)).await?;
    let removals = names().map(|name| load::delete(format!("{}/{name}", load::NAMESPACES))).collect();
    load.phase("delete Namespace", CLIENTS, removals).await?;
    load.until_gone(load::NAMESPACES).await?;
    load.server.wait_until_idle().await
}

fn namespace(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {"app": "load"}}})
}
