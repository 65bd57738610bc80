//! `rk certificate`: checks expiry, rotates certificates and rotates the CA, through the local server's API.

use crate::ListFormat;
use crate::member_command::{admin_post, admin_request};
use anyhow::{Context, ensure};
use host::terminal::format_table;
use http::Method;
use jiff::{SignedDuration, Timestamp};
use membership::join::certificates::CertificateInfo;
use membership::members::CERTIFICATES_PATH;
use membership::members::certificates::{CertificateList, RotationRequest};
use membership::members::cluster_ca::RotationStep;
use std::path::Path;

/// Lists all certificates. Fails if one expires within the duration `within`.
pub async fn check_expiry(kubeconfig: &Path, within: &str, output: ListFormat) -> anyhow::Result<()> {
    let within = host::duration::parse_signed(within).with_context(|| format!("invalid --within {within:?}"))?;
    let all: CertificateList = admin_request(kubeconfig, Method::GET, CERTIFICATES_PATH).await?;
    let now = Timestamp::now();
    match output {
        ListFormat::Table => print!("{}", table(&all, now)),
        ListFormat::Json => println!("{}", serde_json::to_string_pretty(&all)?),
    }
    check(&all, within, now)?;
    Ok(())
}

/// Renews the certificates of all servers and agents.
pub async fn rotate(kubeconfig: &Path) -> anyhow::Result<()> {
    advance(kubeconfig, RotationStep::Leaves, false).await?;
    println!(
        "rotation started: agents renew their certificates now, servers when they next use them; see `rk \
         certificate check`"
    );
    Ok(())
}

/// Starts a CA rotation. The cluster trusts both CAs until it is finished.
pub async fn start_ca_rotation(kubeconfig: &Path) -> anyhow::Result<()> {
    advance(kubeconfig, RotationStep::Successor, false).await?;
    println!(
        "The cluster has a new CA and still trusts the old one. Certificates are renewed within about a \
         minute; copied kubeconfigs keep working.\nWhen `rk certificate check` shows no certificate from the \
         old CA, remove the old CA:\n  rk certificate rotate-ca --finish"
    );
    Ok(())
}

/// Removes the previous CA. With `force`, does so even if certificates that it signed are in use.
pub async fn finish_ca_rotation(kubeconfig: &Path, force: bool) -> anyhow::Result<()> {
    advance(kubeconfig, RotationStep::Alone, force).await?;
    println!(
        "The old CA was removed, and certificates that it signed are no longer accepted. Join tokens have \
         changed (see `rk token`), and copied kubeconfigs must be copied again."
    );
    Ok(())
}

async fn advance(kubeconfig: &Path, step: RotationStep, force: bool) -> anyhow::Result<()> {
    admin_post(kubeconfig, CERTIFICATES_PATH, &RotationRequest { step, force }).await
}

fn table(all: &CertificateList, now: Timestamp) -> String {
    let mut rows = vec![["HOLDER", "EXPIRES", "DAYS LEFT", "CA"].map(str::to_owned)];
    rows.extend(all.authorities.iter().chain(&all.leaves).map(|held| row(held, now)));
    format_table(&rows)
}

/// Fails if a certificate expires within `within`.
fn check(all: &CertificateList, within: SignedDuration, now: Timestamp) -> anyhow::Result<()> {
    let rows = all.authorities.iter().chain(&all.leaves);
    let soon = rows.filter(|held| expires_within(held, within, now)).count();

    let advice = if all.authorities.iter().any(|held| expires_within(held, within, now)) {
        "replace the CA with `rk certificate rotate-ca`"
    } else {
        "renew them with `rk certificate rotate`"
    };
    ensure!(soon == 0, "{soon} of these certificates expire soon or have expired: {advice}");
    Ok(())
}

fn row(held: &CertificateInfo, now: Timestamp) -> [String; 4] {
    let end = held.end.map_or_else(|| "unknown".to_owned(), |end| format!("{end:.0}"));
    let left = held.end.map_or_else(|| "-".to_owned(), |end| (end.duration_since(now).as_hours() / 24).to_string());
    [held.holder.clone(), end, left, held.authority.clone().unwrap_or_else(|| "unknown".to_owned())]
}

fn expires_within(held: &CertificateInfo, within: SignedDuration, now: Timestamp) -> bool {
    held.end.is_some_and(|end| end.duration_since(now) < within)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn check_fails_when_a_certificate_expires_soon() {
        let now: Timestamp = "2026-06-01T00:00:00Z".parse().unwrap();
        let day = SignedDuration::from_hours(24);
        let held =
            |days: i32| CertificateInfo { holder: "node a".into(), end: Some(now + day * days), authority: None };
        let all = |days| CertificateList { authorities: vec![held(9000)], leaves: vec![held(days)] };
        assert!(check(&all(31), day * 30, now).is_ok());
        for days in [29, -1] {
            assert!(check(&all(days), day * 30, now).unwrap_err().to_string().contains("1 of these"), "{days}");
        }

        let ca_expires = CertificateList { authorities: vec![held(29)], leaves: Vec::new() };
        assert!(check(&ca_expires, day * 30, now).unwrap_err().to_string().contains("rotate-ca"));
        assert_eq!(row(&held(31), now), ["node a", "2026-07-02T00:00:00Z", "31", "unknown"]);
    }
}
