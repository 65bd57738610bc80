//! Renews the certificates that a server writes to files: the admin kubeconfig and the etcd client credentials.
//!
//! They are reissued at two thirds of their lifetime, when a clock change makes them invalid, and when the CA bundle
//! changes. Certificates used in connections are renewed elsewhere: the serving certificate in
//! [`super::serving_certificate`], the peer certificate in `membership::members::credentials`, and agents' in
//! `membership::join::renewal`.

use jiff::Timestamp;
use pki::Ca;
use runtime::block_in_place;
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Issues a certificate, writes its files, and returns it as PEM.
type IssueFn = Box<dyn Fn(Timestamp) -> anyhow::Result<String> + Send + Sync>;

/// One certificate and its files.
pub(super) struct ManagedCertificate {
    what: &'static str,
    ca: Ca,
    issue: IssueFn,
    /// The current certificate, as PEM.
    current: String,
    /// The CA bundle that was written with it, as PEM.
    trusted: String,
}

impl ManagedCertificate {
    pub(super) fn new(
        what: &'static str,
        ca: &Ca,
        now: Timestamp,
        issue: impl Fn(Timestamp) -> anyhow::Result<String> + Send + Sync + 'static,
    ) -> anyhow::Result<Self> {
        let trusted = ca.cert_pem().to_owned();
        let current = issue(now)?;
        Ok(Self { what, ca: ca.clone(), issue: Box::new(issue), current, trusted })
    }

    fn refresh(&mut self, now: Timestamp) {
        // Read the bundle before issuing, so that a concurrent change is caught by the next check.
        let trusted = self.ca.cert_pem().to_owned();
        if trusted == self.trusted && !self.ca.is_due(&self.current, now) {
            return;
        }
        match block_in_place::run(|| (self.issue)(now)) {
            Ok(renewed) => {
                tracing::info!(what = self.what, "certificate renewed");
                (self.current, self.trusted) = (renewed, trusted);
            }
            Err(error) => {
                tracing::warn!(what = self.what, error = format!("{error:#}"), "cannot renew the certificate; retrying")
            }
        }
    }
}

/// Renews until `stop`. `clock` is the wall clock. `cas` signals CA bundle changes.
pub(super) async fn run_renewal(
    mut all: Vec<ManagedCertificate>,
    interval: Duration,
    clock: impl Fn() -> Timestamp + Send,
    mut cas: watch::Receiver<()>,
    stop: CancellationToken,
) {
    let mut clock_jumps = client::clock::jumps();
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(interval) => {}
            Ok(()) = cas.changed() => {}
            Ok(()) = clock_jumps.changed() => {}
        }
        let now = clock();
        all.iter_mut().for_each(|issued| issued.refresh(now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::SignedDuration;
    use parking_lot::Mutex;
    use pki::{Identity, KeyCert, Leaf};
    use std::sync::Arc;

    const CHECK_INTERVAL: Duration = Duration::from_secs(60);
    const DAY: SignedDuration = SignedDuration::from_hours(24);

    /// A manually set clock, and the times at which files were written.
    struct TestServer {
        ca: Ca,
        authorities: watch::Sender<()>,
        clock: Arc<Mutex<Timestamp>>,
        written: watch::Receiver<Vec<Timestamp>>,
        stop: CancellationToken,
    }

    impl TestServer {
        fn boot(ca_made: Timestamp, boot: Timestamp) -> Self {
            let ca = Ca::from_pem(&Ca::generate("rk-test", ca_made).unwrap()).unwrap();
            let (log, written) = watch::channel(Vec::new());
            let own = ca.clone();
            let issued = ManagedCertificate::new("test", &own, boot, move |now| {
                log.send_modify(|log| log.push(now));
                Ok(ca.issue(&Leaf::Client(Identity::new("admin", &[])), now)?.cert_pem)
            });
            let (clock, stop) = (Arc::new(Mutex::new(boot)), CancellationToken::new());
            let shown = clock.clone();
            let (authorities, changes) = watch::channel(());
            tokio::spawn(run_renewal(
                vec![issued.unwrap()],
                CHECK_INTERVAL,
                move || *shown.lock(),
                changes,
                stop.clone(),
            ));
            Self { ca: own, authorities, clock, written, stop }
        }

        /// Sets the clock, lets several checks run, and returns the number of writes so far.
        async fn at(&self, time: Timestamp) -> usize {
            *self.clock.lock() = time;
            tokio::time::sleep(CHECK_INTERVAL * 5).await;
            self.written.borrow().len()
        }

        /// Switches to this CA and expects a write before the next periodic check.
        async fn trusts(&mut self, pair: &KeyCert, written: usize) {
            self.ca.adopt(pair, Timestamp::MIN).unwrap();
            self.authorities.send_replace(());
            let anew = self.written.wait_for(|log| log.len() == written);
            assert!(matches!(tokio::time::timeout(CHECK_INTERVAL / 2, anew).await, Ok(Ok(_))), "at once");
        }
    }

    impl Drop for TestServer {
        fn drop(&mut self) {
            self.stop.cancel();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn renews_before_expiry_for_years() {
        let now: Timestamp = "2026-03-01T00:00:00Z".parse().unwrap();
        let server = TestServer::boot(now, now);
        assert_eq!(server.at(now + DAY * 240).await, 1, "not yet");
        let counts =
            [server.at(now + DAY * 250).await, server.at(now + DAY * 500).await, server.at(now + DAY * 501).await];
        assert_eq!(counts, [2, 3, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn files_are_valid_before_and_after_the_clock_is_set() {
        let boot = Timestamp::UNIX_EPOCH + SignedDuration::from_secs(30);
        let now: Timestamp = "2027-03-01T00:00:00Z".parse().unwrap();
        let server = TestServer::boot(boot, boot);
        assert_eq!(server.at(boot + DAY).await, 1);
        assert_eq!(server.at(now).await, 2, "the clock is right");
        assert_eq!(server.at(boot).await, 3, "and wrong again");
        assert_eq!(server.at(boot + DAY).await, 3);
    }

    #[tokio::test(start_paused = true)]
    async fn rewrites_files_when_the_ca_bundle_changes() {
        let now: Timestamp = "2026-03-01T00:00:00Z".parse().unwrap();
        let mut server = TestServer::boot(now, now);
        let successor = server.ca.successor("rk-next", now).unwrap();
        server.trusts(&successor, 2).await;
        // All leaf certificates are still valid.
        let alone = server.ca.alone().unwrap();
        server.trusts(&alone, 3).await;
    }
}
