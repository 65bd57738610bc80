//! Projected pod certificates. The node generates a key, creates a PodCertificateRequest, and renews the certificate at
//! the time that the signer specifies. Signers can be slow, so a task waits for each response and then wakes the pod's
//! worker.

mod request;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::EventType;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection, Volume};
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use self::request::CertificateRequest;
use super::VolumeError;
use crate::volumes::VolumeContext;

/// How long a starting pod waits for the signer before a warning event, and how long it waits after that.
const WARN_AFTER: Duration = Duration::from_secs(5);
const WAIT_AFTER_WARNING: Duration = Duration::from_secs(55);
/// The delay before a renewal is retried after an error, and after a denial.
const RETRY_DELAY: SignedDuration = SignedDuration::from_secs(30);
const DENIED_RETRY_DELAY: SignedDuration = SignedDuration::from_mins(10);
/// The jitter in seconds for renewals that are due together, as for pods that started together or on a node that was
/// off for long.
const JITTER_SECS: i64 = 300;
const PEM_CERTIFICATE_START: &str = "-----BEGIN CERTIFICATE-----";

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("credential bundle is not issued yet: signer {0:?} has not responded")]
    Pending(String),
    #[error("PodCertificateRequest was permanently {end}: reason={reason:?} message={message:?}")]
    Refused { end: String, reason: String, message: String },
    #[error("{0}")]
    Failed(String),
}

/// A key and its certificates, both PEM.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Credentials {
    key: String,
    chain: String,
}

impl Credentials {
    /// The files that the projection requests.
    pub(super) fn files<'w>(
        &self,
        projection: &'w PodCertificateProjection,
    ) -> impl Iterator<Item = (&'w str, String)> {
        let all = [
            (&projection.credential_bundle_path, [self.key.as_str(), &self.chain].concat()),
            (&projection.key_path, self.key.clone()),
            (&projection.certificate_chain_path, self.chain.clone()),
        ];
        all.into_iter().filter_map(|(path, text)| Some((path.as_deref().filter(|path| !path.is_empty())?, text)))
    }

    /// Reads the credentials that were written to the volume before rk restarted.
    fn read_from_volume(dir: &Path, projection: &PodCertificateProjection) -> Option<Credentials> {
        let read = |path: &Option<String>| std::fs::read_to_string(dir.join(path.as_deref()?)).ok();
        let bundle = read(&projection.credential_bundle_path)
            .or_else(|| Some([read(&projection.key_path)?, read(&projection.certificate_chain_path)?].concat()))?;
        let (key, chain) = bundle.split_at(bundle.find(PEM_CERTIFICATE_START)?);
        Some(Credentials { key: key.to_owned(), chain: chain.to_owned() })
    }
}

#[derive(Clone)]
struct IssuedCertificate {
    credentials: Credentials,
    refresh_at: Timestamp,
}

impl IssuedCertificate {
    /// Credentials recovered after a restart. The signer's refresh time is no longer known, so they are renewed after
    /// two thirds of their lifetime, plus up to a sixth as jitter. An unreadable or expired certificate is due at once.
    fn recovered(credentials: Credentials, now: Timestamp) -> IssuedCertificate {
        let refresh_at = pki::leaf::validity(&credentials.chain).and_then(|(begin, end)| {
            let [begin, end] = [begin, end].map(Timestamp::as_second);
            Timestamp::from_second(renewal_time(begin, end, now.as_second(), rand::random_range(0..100))).ok()
        });
        IssuedCertificate { credentials, refresh_at: refresh_at.unwrap_or(now) }
    }
}

/// All times are in seconds. `jitter` is below 100.
fn renewal_time(begin: i64, end: i64, now: i64, jitter: i64) -> i64 {
    let late = begin + (end - begin) * (400 + jitter) / 600;
    let soon = now + ((end - now) / 2).clamp(0, JITTER_SECS) * jitter / 100;
    late.max(soon)
}

type IssueResult = Result<IssuedCertificate, CertificateError>;

/// A request in progress.
struct PendingRequest {
    result: watch::Receiver<Option<IssueResult>>,
    _task: AbortOnDropHandle<()>,
}

impl PendingRequest {
    fn new(order: Result<CertificateRequest, CertificateError>, wake: &Arc<Notify>) -> PendingRequest {
        let (sender, result) = watch::channel(None);
        let wake = wake.clone();
        let task = tokio::spawn(async move {
            let outcome = match order {
                Ok(order) => order.execute().await,
                Err(error) => Err(error),
            };
            sender.send_replace(Some(outcome));
            wake.notify_one();
        });
        PendingRequest { result, _task: AbortOnDropHandle::new(task) }
    }

    /// Waits for the result, and calls `late` if it is slow.
    async fn wait(&mut self, late: impl FnOnce()) {
        let is_late = tokio::time::timeout(WARN_AFTER, self.result.wait_for(Option::is_some)).await.is_err();
        if is_late {
            late();
            drop(tokio::time::timeout(WAIT_AFTER_WARNING, self.result.wait_for(Option::is_some)).await);
        }
    }
}

/// The state of one projection source.
#[derive(Default)]
struct CertificateSource {
    current: Option<IssuedCertificate>,
    pending: Option<PendingRequest>,
    /// The signer denied the first certificate, which is final.
    denied: Option<CertificateError>,
    /// The number of results that have been consumed.
    results_taken: usize,
}

impl CertificateSource {
    fn is_due(&self, now: Timestamp) -> bool {
        self.pending.is_none() && self.current.as_ref().is_none_or(|current| current.refresh_at <= now)
    }

    /// Consumes the result, if there is one. Without a certificate yet, it waits, and calls `late` if that is slow.
    async fn take_result(&mut self, late: impl FnOnce()) -> Result<(), CertificateError> {
        let Some(pending) = &mut self.pending else { return Ok(()) };
        if self.current.is_none() {
            pending.wait(late).await;
        }
        let result = pending.result.borrow().clone();
        let Some(result) = result else { return Ok(()) };
        (self.pending, self.results_taken) = (None, self.results_taken + 1);
        let error = match result {
            Ok(issued) => {
                self.current = Some(issued);
                return Ok(());
            }
            Err(error) => error,
        };
        let is_refusal = matches!(error, CertificateError::Refused { .. });
        match &mut self.current {
            Some(current) => {
                current.refresh_at = Timestamp::now() + if is_refusal { DENIED_RETRY_DELAY } else { RETRY_DELAY }
            }
            None => self.denied = Some(error.clone()).filter(|_| is_refusal),
        }
        Err(error)
    }
}

/// The sources by volume and first path.
#[derive(Default)]
pub(crate) struct PodCertificates {
    sources: BTreeMap<(String, String), CertificateSource>,
}

fn key(volume: &str, projection: &PodCertificateProjection) -> (String, String) {
    let paths = [&projection.credential_bundle_path, &projection.key_path, &projection.certificate_chain_path];
    let first = paths.into_iter().flatten().find(|path| !path.is_empty());
    (volume.to_owned(), first.cloned().unwrap_or_default())
}

impl PodCertificates {
    pub(crate) fn get(&self, volume: &str, projection: &PodCertificateProjection) -> Option<Credentials> {
        Some(self.sources.get(&key(volume, projection))?.current.as_ref()?.credentials.clone())
    }

    /// When the next renewal is due. Requests in progress wake the worker themselves.
    pub(crate) fn refresh_at(&self) -> Option<Timestamp> {
        let at_rest = self.sources.values().filter(|source| source.pending.is_none());
        at_rest.filter_map(|source| Some(source.current.as_ref()?.refresh_at)).min()
    }

    /// A value that changes when a result arrives.
    pub(crate) fn fingerprint(&self) -> impl Iterator<Item = (String, String)> {
        self.sources.iter().map(|((volume, path), source)| {
            let has_responded = source.pending.as_ref().is_some_and(|pending| pending.result.borrow().is_some());
            (format!("p/{volume}/{path}"), (source.results_taken + usize::from(has_responded)).to_string())
        })
    }

    /// Ensures that each source of the volume has a certificate, and requests those that are due. Credentials in the
    /// volume's `dir` from before a restart are used until they are replaced.
    pub(crate) async fn fetch(
        &mut self,
        context: &VolumeContext,
        pod: &Pod,
        volume: &Volume,
        dir: &Path,
        wake: &Arc<Notify>,
    ) -> Result<(), CertificateError> {
        let sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        for projection in sources.filter_map(|source| source.pod_certificate.as_ref()) {
            let source = self.sources.entry(key(&volume.name, projection)).or_insert_with(|| {
                let recovered = Credentials::read_from_volume(dir, projection);
                CertificateSource {
                    current: recovered.map(|recovered| IssuedCertificate::recovered(recovered, Timestamp::now())),
                    ..CertificateSource::default()
                }
            });
            if let Some(refused) = &source.denied {
                return Err(refused.clone());
            }
            let now = Timestamp::now();
            if source.is_due(now) {
                match &mut source.current {
                    Some(current) if context.is_offline() => current.refresh_at = now + RETRY_DELAY,
                    _ => {
                        source.pending =
                            Some(PendingRequest::new(CertificateRequest::new(context, pod, projection), wake))
                    }
                }
            }
            let pending = || CertificateError::Pending(projection.signer_name.clone());
            let late = || {
                let text = VolumeError::from(pending()).event_message(&volume.name);
                context.pod_event(pod, EventType::Warning, "FailedMount", text);
            };
            match source.take_result(late).await {
                Ok(()) if source.current.is_some() => {}
                Ok(()) => return Err(pending()),
                Err(error) if source.current.is_none() => return Err(error),
                Err(error) => {
                    let text = format!("cannot renew the pod's certificate; keeping the previous one: {error}");
                    context.pod_event(pod, EventType::Warning, "CertificateRefreshFailed", text);
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restarted_node_finds_the_credentials_in_the_volume() {
        let dir = tempfile::tempdir().unwrap();
        let chain = format!("{PEM_CERTIFICATE_START}\nAAAA\n-----END CERTIFICATE-----\n");
        let made = Credentials { key: "-----BEGIN PRIVATE KEY-----\nBBBB\n".to_owned(), chain: chain.repeat(2) };
        for paths in
            [json!({"credentialBundlePath": "all"}), json!({"keyPath": "key", "certificateChainPath": "chain"})]
        {
            let mut projection = json!({"keyType": "ED25519", "signerName": "e.com/ca"});
            objects::patch::merge_patch(&mut projection, paths);
            let projection: PodCertificateProjection = serde_json::from_value(projection).unwrap();
            assert!(Credentials::read_from_volume(dir.path(), &projection).is_none());
            for (path, text) in made.files(&projection) {
                std::fs::write(dir.path().join(path), text).unwrap();
            }
            assert!(Credentials::read_from_volume(dir.path(), &projection).is_some_and(|recovered| recovered == made));
        }
    }

    #[test]
    fn keeps_valid_certificate_after_restart() {
        let day = 86_400;
        assert_eq!(renewal_time(0, day, 100, 0), day / 3 * 2);
        assert!(
            renewal_time(0, day, 100, 99) < day / 6 * 5
                && renewal_time(0, day, 100, 50) > renewal_time(0, day, 100, 49)
        );
        let late = day / 10 * 9;
        assert_eq!(
            (renewal_time(0, day, late, 0), renewal_time(0, day, late, 50)),
            (late, late + JITTER_SECS / 2),
            "not all at once"
        );
        assert_eq!(renewal_time(0, day, day - 60, 50), day - 60 + 15, "it still holds by then");
        let now = Timestamp::from_second(day).unwrap();
        let unreadable = Credentials {
            chain: format!("{PEM_CERTIFICATE_START}\nAAAA\n-----END CERTIFICATE-----\n"),
            ..Credentials::default()
        };
        assert_eq!(IssuedCertificate::recovered(unreadable, now).refresh_at, now);
        // It is valid from the Unix epoch until after today.
        let good = Credentials { chain: pki::Ca::generate("test", now).unwrap().cert_pem, ..Credentials::default() };
        assert!(IssuedCertificate::recovered(good, now).refresh_at > now + SignedDuration::from_hours(24));
    }

    #[tokio::test]
    async fn denied_renewal_keeps_the_certificate_and_denied_first_request_is_final() {
        let refusal = || CertificateError::Refused { end: "denied".into(), reason: "R".into(), message: "M".into() };
        let pending = || {
            let (_, result) = watch::channel(Some(Err(refusal())));
            Some(PendingRequest { result, _task: AbortOnDropHandle::new(tokio::spawn(async {})) })
        };
        let current = IssuedCertificate { credentials: Credentials::default(), refresh_at: Timestamp::now() };
        let mut renewed =
            CertificateSource { current: Some(current), pending: pending(), ..CertificateSource::default() };
        assert!(renewed.take_result(|| {}).await.is_err());
        assert!(renewed.current.is_some() && renewed.denied.is_none() && !renewed.is_due(Timestamp::now()));
        let mut fresh = CertificateSource { pending: pending(), ..CertificateSource::default() };
        assert!(fresh.take_result(|| {}).await.is_err());
        assert!(fresh.denied.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_signer_is_reported_before_the_start_times_out() {
        let (_signer, result) = watch::channel(None);
        let pending = PendingRequest { result, _task: AbortOnDropHandle::new(tokio::spawn(async {})) };
        let mut source = CertificateSource { pending: Some(pending), ..CertificateSource::default() };
        let (begun, mut sender) = (tokio::time::Instant::now(), None);
        source.take_result(|| sender = Some(begun.elapsed())).await.unwrap();
        assert!(sender.is_some_and(|after| after < WARN_AFTER * 2), "{sender:?}");
        assert!(
            begun.elapsed() >= WARN_AFTER + WAIT_AFTER_WARNING && source.pending.is_some(),
            "it is waited for all the same"
        );
    }
}
