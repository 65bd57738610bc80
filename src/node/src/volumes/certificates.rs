//! Certificates of one pod: the node makes a key, asks a signer for its certificate, and asks anew when the signer says that it is
//! time. A signer may take long: a task waits for each answer, and wakes the pod's worker with it.

mod order;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::EventType;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::{Pod, PodCertificateProjection, Volume};
use tokio::sync::{Notify, watch};
use tokio_util::task::AbortOnDropHandle;

use self::order::Order;
use super::VolumeError;
use crate::volumes::VolumeContext;

/// How long a start of a pod waits for a signer before its owner is told, and how long it goes on with that.
const SILENCE: Duration = Duration::from_secs(5);
const PATIENCE: Duration = Duration::from_secs(55);
/// Until the next attempt to renew: where something went wrong, and where the signer would not.
const PAUSE: SignedDuration = SignedDuration::from_secs(30);
const LONG_PAUSE: SignedDuration = SignedDuration::from_mins(10);
/// Seconds over which what is due at the same time is spread: pods that started together, or a node that was off for long.
const SPREAD: i64 = 300;
const BEGIN: &str = "-----BEGIN CERTIFICATE-----";

#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum CertificateError {
    #[error("credential bundle is not issued yet: signer {0:?} has not answered")]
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
    /// The files that the pod wants of it.
    pub(super) fn files<'w>(&self, wanted: &'w PodCertificateProjection) -> impl Iterator<Item = (&'w str, String)> {
        let all = [
            (&wanted.credential_bundle_path, [self.key.as_str(), &self.chain].concat()),
            (&wanted.key_path, self.key.clone()),
            (&wanted.certificate_chain_path, self.chain.clone()),
        ];
        all.into_iter().filter_map(|(path, text)| Some((path.as_deref().filter(|path| !path.is_empty())?, text)))
    }

    /// What an earlier life of this process has left in a volume.
    fn left(folder: &Path, wanted: &PodCertificateProjection) -> Option<Credentials> {
        let read = |path: &Option<String>| std::fs::read_to_string(folder.join(path.as_deref()?)).ok();
        let bundle = read(&wanted.credential_bundle_path)
            .or_else(|| Some([read(&wanted.key_path)?, read(&wanted.certificate_chain_path)?].concat()))?;
        let (key, chain) = bundle.split_at(bundle.find(BEGIN)?);
        Some(Credentials { key: key.to_owned(), chain: chain.to_owned() })
    }
}

#[derive(Clone)]
struct Issued {
    credentials: Credentials,
    refresh_at: Timestamp,
}

impl Issued {
    /// What an earlier life of this process has left. When its signer wanted to be asked again is not known any more: that is so when two
    /// thirds of the certificate's life are over, or up to a sixth later. One that cannot be read, or holds no more, is due at once.
    fn left(credentials: Credentials, now: Timestamp) -> Issued {
        let refresh_at = pki::leaf::validity(&credentials.chain).and_then(|(begin, end)| {
            let [begin, end] = [begin, end].map(Timestamp::as_second);
            Timestamp::from_second(renewal(begin, end, now.as_second(), rand::random_range(0..100))).ok()
        });
        Issued { credentials, refresh_at: refresh_at.unwrap_or(now) }
    }
}

/// All in seconds; `chance` is below 100.
fn renewal(begin: i64, end: i64, now: i64, chance: i64) -> i64 {
    let late = begin + (end - begin) * (400 + chance) / 600;
    let soon = now + ((end - now) / 2).clamp(0, SPREAD) * chance / 100;
    late.max(soon)
}

type Answer = Result<Issued, CertificateError>;

/// A request that is under way.
struct Asked {
    answer: watch::Receiver<Option<Answer>>,
    _task: AbortOnDropHandle<()>,
}

impl Asked {
    fn new(order: Result<Order, CertificateError>, wake: &Arc<Notify>) -> Asked {
        let (told, answer) = watch::channel(None);
        let wake = wake.clone();
        let task = tokio::spawn(async move {
            let outcome = match order {
                Ok(order) => order.carry_out().await,
                Err(error) => Err(error),
            };
            told.send_replace(Some(outcome));
            wake.notify_one();
        });
        Asked { answer, _task: AbortOnDropHandle::new(task) }
    }

    /// Waits for the answer, and calls `late` when it does not come soon.
    async fn wait(&mut self, late: impl FnOnce()) {
        let is_late = tokio::time::timeout(SILENCE, self.answer.wait_for(Option::is_some)).await.is_err();
        if is_late {
            late();
            drop(tokio::time::timeout(PATIENCE, self.answer.wait_for(Option::is_some)).await);
        }
    }
}

/// One source of a volume.
#[derive(Default)]
struct Source {
    held: Option<Issued>,
    asked: Option<Asked>,
    /// The signer refused the first certificate: that is final.
    refused: Option<CertificateError>,
    /// How many answers have been taken.
    taken: usize,
}

impl Source {
    fn is_due(&self, now: Timestamp) -> bool {
        self.asked.is_none() && self.held.as_ref().is_none_or(|held| held.refresh_at <= now)
    }

    /// Takes the answer, if it has come; who has nothing yet waits for it, and calls `late` when that takes long.
    async fn take(&mut self, late: impl FnOnce()) -> Result<(), CertificateError> {
        let Some(asked) = &mut self.asked else { return Ok(()) };
        if self.held.is_none() {
            asked.wait(late).await;
        }
        let answer = asked.answer.borrow().clone();
        let Some(answer) = answer else { return Ok(()) };
        (self.asked, self.taken) = (None, self.taken + 1);
        let error = match answer {
            Ok(issued) => {
                self.held = Some(issued);
                return Ok(());
            }
            Err(error) => error,
        };
        let is_refusal = matches!(error, CertificateError::Refused { .. });
        match &mut self.held {
            Some(held) => held.refresh_at = Timestamp::now() + if is_refusal { LONG_PAUSE } else { PAUSE },
            None => self.refused = Some(error.clone()).filter(|_| is_refusal),
        }
        Err(error)
    }
}

/// By volume and the first of the paths.
#[derive(Default)]
pub(crate) struct Certificates {
    sources: BTreeMap<(String, String), Source>,
}

fn key(volume: &str, wanted: &PodCertificateProjection) -> (String, String) {
    let paths = [&wanted.credential_bundle_path, &wanted.key_path, &wanted.certificate_chain_path];
    let first = paths.into_iter().flatten().find(|path| !path.is_empty());
    (volume.to_owned(), first.cloned().unwrap_or_default())
}

impl Certificates {
    pub(crate) fn get(&self, volume: &str, wanted: &PodCertificateProjection) -> Option<Credentials> {
        Some(self.sources.get(&key(volume, wanted))?.held.as_ref()?.credentials.clone())
    }

    /// When the first certificate is to be renewed; those on their way tell by themselves.
    pub(crate) fn refresh_at(&self) -> Option<Timestamp> {
        let at_rest = self.sources.values().filter(|source| source.asked.is_none());
        at_rest.filter_map(|source| Some(source.held.as_ref()?.refresh_at)).min()
    }

    /// It differs when an answer has come.
    pub(crate) fn fingerprint(&self) -> impl Iterator<Item = (String, String)> {
        self.sources.iter().map(|((volume, path), source)| {
            let is_answered = source.asked.as_ref().is_some_and(|asked| asked.answer.borrow().is_some());
            (format!("p/{volume}/{path}"), (source.taken + usize::from(is_answered)).to_string())
        })
    }

    /// Sees to it that there is a certificate for each source of the volume, and asks for those that are due. What an earlier life of
    /// this process left in the volume's `folder` is good until there is another.
    pub(crate) async fn fetch(
        &mut self,
        context: &VolumeContext,
        pod: &Pod,
        volume: &Volume,
        folder: &Path,
        wake: &Arc<Notify>,
    ) -> Result<(), CertificateError> {
        let sources = volume.projected.iter().flat_map(|projected| projected.sources.iter().flatten());
        for wanted in sources.filter_map(|source| source.pod_certificate.as_ref()) {
            let source = self.sources.entry(key(&volume.name, wanted)).or_insert_with(|| {
                let left = Credentials::left(folder, wanted);
                Source { held: left.map(|left| Issued::left(left, Timestamp::now())), ..Source::default() }
            });
            if let Some(refused) = &source.refused {
                return Err(refused.clone());
            }
            let now = Timestamp::now();
            if source.is_due(now) {
                match &mut source.held {
                    Some(held) if context.is_offline() => held.refresh_at = now + PAUSE,
                    _ => source.asked = Some(Asked::new(Order::new(context, pod, wanted), wake)),
                }
            }
            let pending = || CertificateError::Pending(wanted.signer_name.clone());
            let late = || {
                let text = VolumeError::from(pending()).told(&volume.name);
                context.pod_event(pod, EventType::Warning, "FailedMount", text);
            };
            match source.take(late).await {
                Ok(()) if source.held.is_some() => {}
                Ok(()) => return Err(pending()),
                Err(error) if source.held.is_none() => return Err(error),
                Err(error) => {
                    let text = format!("the pod keeps its former certificate for now: {error}");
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
        let folder = tempfile::tempdir().unwrap();
        let chain = format!("{BEGIN}\nAAAA\n-----END CERTIFICATE-----\n");
        let made = Credentials { key: "-----BEGIN PRIVATE KEY-----\nBBBB\n".to_owned(), chain: chain.repeat(2) };
        for paths in
            [json!({"credentialBundlePath": "all"}), json!({"keyPath": "key", "certificateChainPath": "chain"})]
        {
            let mut wanted = json!({"keyType": "ED25519", "signerName": "e.com/ca"});
            objects::patch::merge_patch(&mut wanted, paths);
            let wanted: PodCertificateProjection = serde_json::from_value(wanted).unwrap();
            assert!(Credentials::left(folder.path(), &wanted).is_none());
            for (path, text) in made.files(&wanted) {
                std::fs::write(folder.path().join(path), text).unwrap();
            }
            assert!(Credentials::left(folder.path(), &wanted).is_some_and(|left| left == made));
        }
    }

    #[test]
    fn a_certificate_that_is_still_good_is_kept_after_a_restart() {
        let day = 86_400;
        assert_eq!(renewal(0, day, 100, 0), day / 3 * 2);
        assert!(renewal(0, day, 100, 99) < day / 6 * 5 && renewal(0, day, 100, 50) > renewal(0, day, 100, 49));
        let late = day / 10 * 9;
        assert_eq!((renewal(0, day, late, 0), renewal(0, day, late, 50)), (late, late + SPREAD / 2), "not all at once");
        assert_eq!(renewal(0, day, day - 60, 50), day - 60 + 15, "it still holds by then");
        let now = Timestamp::from_second(day).unwrap();
        let unreadable =
            Credentials { chain: format!("{BEGIN}\nAAAA\n-----END CERTIFICATE-----\n"), ..Credentials::default() };
        assert_eq!(Issued::left(unreadable, now).refresh_at, now);
        // Its life begins with the clock's, and lasts beyond today.
        let good = Credentials { chain: pki::Ca::generate("test", now).unwrap().cert_pem, ..Credentials::default() };
        assert!(Issued::left(good, now).refresh_at > now + SignedDuration::from_hours(24));
    }

    #[tokio::test]
    async fn a_refused_renewal_leaves_what_there_is_and_a_refused_start_is_final() {
        let refusal = || CertificateError::Refused { end: "denied".into(), reason: "R".into(), message: "M".into() };
        let asked = || {
            let (_, answer) = watch::channel(Some(Err(refusal())));
            Some(Asked { answer, _task: AbortOnDropHandle::new(tokio::spawn(async {})) })
        };
        let held = Issued { credentials: Credentials::default(), refresh_at: Timestamp::now() };
        let mut renewed = Source { held: Some(held), asked: asked(), ..Source::default() };
        assert!(renewed.take(|| {}).await.is_err());
        assert!(renewed.held.is_some() && renewed.refused.is_none() && !renewed.is_due(Timestamp::now()));
        let mut fresh = Source { asked: asked(), ..Source::default() };
        assert!(fresh.take(|| {}).await.is_err());
        assert!(fresh.refused.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_signer_that_says_nothing_is_named_long_before_the_start_gives_up() {
        let (_signer, answer) = watch::channel(None);
        let asked = Asked { answer, _task: AbortOnDropHandle::new(tokio::spawn(async {})) };
        let mut source = Source { asked: Some(asked), ..Source::default() };
        let (begun, mut told) = (tokio::time::Instant::now(), None);
        source.take(|| told = Some(begun.elapsed())).await.unwrap();
        assert!(told.is_some_and(|after| after < SILENCE * 2), "{told:?}");
        assert!(begun.elapsed() >= SILENCE + PATIENCE && source.asked.is_some(), "it is waited for all the same");
    }
}
