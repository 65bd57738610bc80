//! `rk certificate`: when the cluster's certificates end, new ones, and a new authority, by the local server's API.

use crate::ListForm;
use crate::member::{ask, tell};
use anyhow::{Context, ensure};
use host::screen::aligned;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use membership::join::certificates::Held;
use membership::members::CERTIFICATES_PATH;
use membership::members::authority::Step;
use membership::members::certificates::{Advance, Certificates};
use std::path::Path;

/// Lists all certificates. Fails if one expires within the duration `within`.
pub async fn check_expiry(kubeconfig: &Path, within: &str, output: ListForm) -> anyhow::Result<()> {
    let within =
        objects::duration::parse(within).with_context(|| format!("--within {within:?} must look like 720h"))?;
    let all: Certificates = ask(kubeconfig, Method::GET, CERTIFICATES_PATH).await?;
    let now = Timestamp::now();
    match output {
        ListForm::Table => print!("{}", table(&all, now)),
        ListForm::Json => println!("{}", serde_json::to_string_pretty(&all)?),
    }
    check(&all, within, now)?;
    Ok(())
}

/// Renews the certificates of all servers and agents.
pub async fn rotate(kubeconfig: &Path) -> anyhow::Result<()> {
    advance(kubeconfig, Step::Leaves, false).await?;
    println!("servers renew their certificates as they use them, agents now: `rk certificate check` shows them");
    Ok(())
}

/// Starts a CA rotation. The cluster trusts both CAs until it is finished.
pub async fn start_ca_rotation(kubeconfig: &Path) -> anyhow::Result<()> {
    advance(kubeconfig, Step::Successor, false).await?;
    println!(
        "The cluster has a new certificate authority, and trusts the former one beside it. Certificates are renewed \
                 now, in a minute or so; kubeconfigs that were copied go on working.\n\
                 When `rk certificate check` shows nobody with the former authority any more, drop it:\n  \
                 rk certificate rotate-ca --finish"
    );
    Ok(())
}

/// Removes the previous CA. With `force`, does so even if certificates that it signed are in use.
pub async fn finish_ca_rotation(kubeconfig: &Path, force: bool) -> anyhow::Result<()> {
    advance(kubeconfig, Step::Alone, force).await?;
    println!(
        "The former certificate authority is dropped: what it has signed counts no more. Join tokens have changed \
                 (`rk token`), and kubeconfigs that were copied must be copied again."
    );
    Ok(())
}

async fn advance(kubeconfig: &Path, step: Step, force: bool) -> anyhow::Result<()> {
    tell(kubeconfig, CERTIFICATES_PATH, &Advance { step, force }).await
}

fn table(all: &Certificates, now: Timestamp) -> String {
    let mut rows = vec![["HOLDER", "ENDS", "DAYS LEFT", "AUTHORITY"].map(str::to_owned)];
    rows.extend(all.authorities.iter().chain(&all.leaves).map(|held| row(held, now)));
    aligned(&rows)
}

/// Fails when one ends soon.
fn check(all: &Certificates, within: SignedDuration, now: Timestamp) -> anyhow::Result<()> {
    let rows = all.authorities.iter().chain(&all.leaves);
    let soon = rows.filter(|held| ends_within(held, within, now)).count();
    ensure!(soon == 0, "{soon} of these certificates end soon, or have ended: `rk certificate rotate` renews them");
    Ok(())
}

fn row(held: &Held, now: Timestamp) -> [String; 4] {
    let end = held.end.map_or_else(|| "unknown".to_owned(), |end| format!("{end:.0}"));
    let left = held.end.map_or_else(|| "-".to_owned(), |end| (end.duration_since(now).as_hours() / 24).to_string());
    [held.holder.clone(), end, left, held.authority.clone().unwrap_or_else(|| "unknown".to_owned())]
}

fn ends_within(held: &Held, within: SignedDuration, now: Timestamp) -> bool {
    held.end.is_some_and(|end| end.duration_since(now) < within)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_check_fails_when_a_certificate_ends_soon() {
        let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
        let day = SignedDuration::from_hours(24);
        let held = |days: i32| Held { holder: "node a".into(), end: Some(now + day * days), authority: None };
        let all = |days| Certificates { authorities: vec![held(9000)], leaves: vec![held(days)] };
        assert!(check(&all(31), day * 30, now).is_ok());
        for days in [29, -1] {
            assert!(check(&all(days), day * 30, now).unwrap_err().to_string().contains("1 of these"), "{days}");
        }
        assert_eq!(row(&held(31), now), ["node a", "2026-07-02T00:00:00Z", "31", "unknown"]);
    }
}
