//! ACME renewal information (RFC 9773): the CA suggests when to renew a certificate, for example before it revokes it.
//!
//! Without a suggestion, a certificate is renewed at two thirds of its lifetime.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use anyhow::{Context, ensure};
use client::Dialer;
use instant_acme::CertificateIdentifier;
use jiff::{SignedDuration, Timestamp};
use ring::digest::{SHA256, digest};
use rustls::pki_types::Der;
use serde::Deserialize;
use tokio::time::Instant;
use x509_parser::extensions::ParsedExtension;

use super::transport::{get, retry_after};

/// The time between two checks of a certificate if the CA requests none, and the limits of what it can request.
const CHECK_INTERVAL: Duration = Duration::from_secs(6 * 3600);
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(60);
const MAX_CHECK_INTERVAL: Duration = Duration::from_secs(24 * 3600);
const INTERVAL_AFTER_ERROR: Duration = Duration::from_secs(3600);
/// How many certificates are checked with one request for the directory.
const MAX_BATCH: usize = 100;
/// A CA that always suggests a time in the past must not cause a loop of orders. CAs backdate certificates by an hour.
const MIN_AGE: SignedDuration = SignedDuration::from_hours(2);

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Directory {
    renewal_info: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RenewalInfo {
    suggested_window: Window,
}

#[derive(Deserialize)]
struct Window {
    start: Timestamp,
    end: Timestamp,
}

/// The result of checking one certificate.
pub(super) struct Check {
    chain: String,
    renew_at: Option<Timestamp>,
    next: Instant,
}

/// The CA's latest suggestion and the time of the next check, by certificate chain.
#[derive(Default)]
pub(super) struct RenewalSchedule(HashMap<String, (Option<Timestamp>, Instant)>);

impl RenewalSchedule {
    /// Drops all other certificates, and returns the next batch to check.
    pub(super) fn select(&mut self, chains: &HashSet<&str>, now: Instant) -> Vec<String> {
        self.0.retain(|chain, _| chains.contains(chain.as_str()));
        let due = chains.iter().copied().filter(|chain| self.0.get(*chain).is_none_or(|(_, next)| *next <= now));
        due.take(MAX_BATCH).map(str::to_owned).collect()
    }

    /// A failed check keeps the previous suggestion.
    pub(super) fn record(&mut self, checks: Vec<Check>) {
        for Check { chain, renew_at, next } in checks {
            let previous = self.0.get(&chain).and_then(|known| known.0);
            self.0.insert(chain, (renew_at.or(previous), next));
        }
    }

    pub(super) fn renew_at(&self, chain: &str) -> Option<Timestamp> {
        self.0.get(chain)?.0
    }
}

/// The identifier of the first certificate of a chain. `None` if it has no authority key identifier.
pub(super) fn certificate_id(chain: &str) -> Option<CertificateIdentifier<'static>> {
    let (_, pem) = x509_parser::pem::parse_x509_pem(chain.as_bytes()).ok()?;
    let certificate = pem.parse_x509().ok()?;
    let key_id = certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(authority) => authority.key_identifier.as_ref(),
        _ => None,
    })?;
    Some(CertificateIdentifier::new(Der::from_slice(key_id.0), Der::from_slice(certificate.raw_serial())))
}

/// Requests the renewal information of each certificate.
pub(super) async fn check(dialer: anyhow::Result<Dialer>, directory: String, chains: Vec<String>) -> Vec<Check> {
    let service = find_service(dialer, &directory).await;
    let mut checks = Vec::new();
    for chain in chains {
        let outcome = match (&service, certificate_id(&chain)) {
            (Ok(Some((dialer, url))), Some(id)) => {
                let url = format!("{}/{id}", url.trim_end_matches('/'));
                fetch(dialer, &url, &chain).await.map_err(|error| format!("{error:#}"))
            }
            (Ok(_), _) => Ok((None, MAX_CHECK_INTERVAL)),
            (Err(error), _) => Err(format!("{error:#}")),
        };
        let (renew_at, interval) = outcome.unwrap_or_else(|error| {
            tracing::debug!(%error, "cannot get ACME renewal information");
            (None, INTERVAL_AFTER_ERROR)
        });
        checks.push(Check { chain, renew_at, next: Instant::now() + interval });
    }
    checks
}

/// The URL of the CA's renewal information, if it has any.
async fn find_service(dialer: anyhow::Result<Dialer>, directory: &str) -> anyhow::Result<Option<(Dialer, String)>> {
    let dialer = dialer?;
    let response = get(&dialer, directory).await?;
    ensure!(response.status().is_success(), "the ACME server responded with {}", response.status());
    let directory: Directory = serde_json::from_slice(response.body()).context("cannot parse the ACME directory")?;
    Ok(directory.renewal_info.map(|url| (dialer, url)))
}

/// Returns when to renew the certificate, and the time until the next check.
async fn fetch(dialer: &Dialer, url: &str, chain: &str) -> anyhow::Result<(Option<Timestamp>, Duration)> {
    let response = get(dialer, url).await?;
    let interval = retry_after(response.headers(), Timestamp::now()).unwrap_or(CHECK_INTERVAL);
    let info = serde_json::from_slice::<RenewalInfo>(response.body()).ok().filter(|_| response.status().is_success());
    if info.is_none() {
        tracing::debug!(status = %response.status(), "the ACME server has no renewal information for a certificate");
    }
    let renew_at = info.and_then(|info| renewal_time(chain, &info.suggested_window));
    Ok((renew_at, interval.clamp(MIN_CHECK_INTERVAL, MAX_CHECK_INTERVAL)))
}

/// Picks a time in the window. It depends only on the certificate, so repeated checks and a new leader pick the same
/// time. At least a tenth of the lifetime remains for retries.
fn renewal_time(chain: &str, window: &Window) -> Option<Timestamp> {
    let (start, end) = pki::leaf::validity(chain)?;
    let (lifetime, width) = (end.duration_since(start), window.end.duration_since(window.start));
    if !width.is_positive() {
        return None;
    }
    let position = i32::from(*digest(&SHA256, chain.as_bytes()).as_ref().first()?);
    let suggested = window.start.checked_add(width / 256 * position).ok()?;
    let earliest = start.checked_add(MIN_AGE.min(lifetime / 3)).ok()?;
    Some(suggested.max(earliest).min(end.checked_sub(lifetime / 10).ok()?))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// The example of RFC 9773 section 4.1.
    pub(in crate::acme) const ID: &str = "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE";

    /// A certificate with that identifier, valid for the first 100 days of 2026.
    pub(in crate::acme) fn certificate() -> String {
        let key_id = b"\x69\x88\x5b\x6b\x87\x46\x40\x41\xe1\xb3\x7b\x84\x7b\xa0\xae\x2c\xde\x01\xc8\xd4";
        let mut params = rcgen::CertificateParams::new(["shop.example".to_owned()]).unwrap();
        params.not_before = rcgen::date_time_ymd(2026, 1, 1);
        params.not_after = rcgen::date_time_ymd(2026, 4, 11);
        params.serial_number = Some(rcgen::SerialNumber::from_slice(&[0x87, 0x65, 0x43, 0x21]));
        params.key_identifier_method = rcgen::KeyIdMethod::PreSpecified(key_id.to_vec());
        params.use_authority_key_identifier_extension = true;
        params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem()
    }

    #[test]
    fn identifies_a_certificate_as_the_rfc_does() {
        assert_eq!(certificate_id(&certificate()).unwrap().to_string(), ID);
        assert_eq!(certificate_id(""), None);
    }

    #[test]
    fn renews_within_the_window_but_not_at_once_or_too_late() {
        let chain = certificate();
        let day = |day: &str| format!("{day}T00:00:00Z").parse::<Timestamp>().unwrap();
        let time = |start: &str, end: &str| renewal_time(&chain, &Window { start: day(start), end: day(end) });
        assert!((day("2026-02-01")..day("2026-02-03")).contains(&time("2026-02-01", "2026-02-03").unwrap()));
        assert_eq!(time("2025-01-01", "2025-01-02"), Some(day("2026-01-01") + MIN_AGE));
        assert_eq!(time("2027-01-01", "2027-01-02"), Some(day("2026-04-01")));
        assert_eq!(time("2026-02-03", "2026-02-01"), None);
    }

    #[test]
    fn a_failed_check_keeps_the_suggestion() {
        let (mut schedule, now, chains) = (RenewalSchedule::default(), Instant::now(), HashSet::from(["a"]));
        assert_eq!(schedule.select(&chains, now), ["a"]);
        for renew_at in [Some(Timestamp::UNIX_EPOCH), None] {
            schedule.record(vec![Check { chain: "a".to_owned(), renew_at, next: now + CHECK_INTERVAL }]);
            assert_eq!(schedule.renew_at("a"), Some(Timestamp::UNIX_EPOCH));
        }
        assert!(schedule.select(&chains, now).is_empty());
        assert_eq!(schedule.select(&chains, now + CHECK_INTERVAL), ["a"]);
        assert!(schedule.select(&HashSet::new(), now).is_empty() && schedule.0.is_empty());
    }
}
