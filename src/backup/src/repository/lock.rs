//! restic's lock files, which `rustic_core` does not implement. They exclude other rk processes and restic itself.
//!
//! A process writes its lock and then lists the others, so of two conflicting processes at least one sees the other.
//! The holder replaces its lock every five minutes, and stops writing before others may consider the lock stale.

use super::store::{self, LOCKS, Store};
use aes::cipher::{BlockEncrypt, KeyInit};
use anyhow::{Context, bail, ensure};
use client::backoff::Backoff;
use jiff::{SignedDuration, Timestamp};
use nix::errno::Errno;
use nix::unistd::Pid;
use parking_lot::Mutex;
use rustic_core::Id;
use rustic_core::repofile::MasterKey;
use serde::{Deserialize, Serialize};
use std::io::Read;
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

/// restic's age of a stale lock.
const STALE_AFTER: SignedDuration = SignedDuration::from_mins(30);
/// The holder stops using a lock of this age.
const USABLE_FOR: Duration = Duration::from_secs(22 * 60);
const REFRESH_INTERVAL: Duration = Duration::from_secs(5 * 60);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
const RELEASE_TIMEOUT: Duration = Duration::from_secs(20);
const MAX_LOCK_BYTES: u64 = 64 << 10;
/// The length of a nonce, an AES block and a MAC.
const BLOCK: usize = 16;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct LockFile {
    time: Timestamp,
    exclusive: bool,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    pid: u32,
}

impl LockFile {
    fn is_stale(&self, now: Timestamp, hostname: &str, is_running: impl Fn(u32) -> bool) -> bool {
        now.duration_since(self.time) > STALE_AFTER || (self.hostname == hostname && !is_running(self.pid))
    }
}

/// The lock file could not be written, for example because the repository is read-only.
#[derive(Debug, thiserror::Error)]
#[error("cannot lock the repository")]
pub(super) struct Unwritable;

/// A held lock. Call [`Lock::release`] to remove it.
pub(super) struct Lock {
    holder: Arc<Holder>,
    /// Dropping the sender stops the refreshing thread, which then removes the lock and drops its own sender.
    thread: Mutex<Option<(mpsc::Sender<()>, mpsc::Receiver<()>)>>,
}

struct Holder {
    store: Arc<Store>,
    key: MasterKey,
    exclusive: bool,
    hostname: String,
    /// The current file, and when it was written.
    file: Mutex<Option<(String, Instant)>>,
}

impl Lock {
    /// Takes a lock. Waits up to `timeout` for conflicting locks.
    pub(super) fn acquire(
        store: Arc<Store>,
        key: MasterKey,
        exclusive: bool,
        timeout: Duration,
    ) -> anyhow::Result<Self> {
        let hostname = nix::unistd::gethostname()?.to_string_lossy().into_owned();
        let holder = Arc::new(Holder { store, key, exclusive, hostname, file: Mutex::new(None) });
        let (start, mut is_reported) = (Instant::now(), false);
        let mut backoff = Backoff::without_jitter(Duration::from_millis(500), MAX_RETRY_DELAY);
        while let Some(conflict) = holder.try_acquire()? {
            let left = timeout.saturating_sub(start.elapsed());
            ensure!(!left.is_zero(), "{conflict}. Try again later, or wait longer with --retry-lock");
            if !std::mem::replace(&mut is_reported, true) {
                eprintln!("Waiting: {}.", host::terminal::sanitize_line(&conflict));
            }
            std::thread::sleep(with_jitter(backoff.next_delay()).min(left));
        }
        let ((stop, stopped), (finish, finished)) = (mpsc::channel(), mpsc::channel());
        let refreshing = holder.clone();
        std::thread::spawn(move || {
            while stopped.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if let Err(error) = refreshing.verify().and_then(|()| refreshing.write()) {
                    tracing::warn!(error = format!("{error:#}"), "cannot refresh the repository lock");
                }
            }
            if let Err(error) = refreshing.remove() {
                tracing::warn!(error = format!("{error:#}"), "cannot remove the repository lock; it expires by itself");
            }
            drop(finish);
        });
        Ok(Self { holder, thread: Mutex::new(Some((stop, finished))) })
    }

    /// Fails if the lock was released or is too old.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        check_age(self.holder.file.lock().as_ref()).map(drop)
    }

    /// Like [`Lock::check`], and also fails if another process has removed the lock.
    pub(super) fn verify(&self) -> anyhow::Result<()> {
        self.holder.verify()
    }

    /// Removes the lock. Unlike the other methods, this one may be called from async code.
    pub(super) fn release(&self) {
        let mut thread = self.thread.lock();
        if let Some((stop, finished)) = thread.take() {
            drop(stop);
            if finished.recv_timeout(RELEASE_TIMEOUT) == Err(RecvTimeoutError::Timeout) {
                tracing::warn!("timed out removing the repository lock; it expires by itself");
            }
        }
    }
}

/// Returns a random duration between `delay` and twice `delay`.
pub(super) fn with_jitter(delay: Duration) -> Duration {
    delay + delay * (Id::random().as_u32() % 1000) / 1000
}

fn check_age(file: Option<&(String, Instant)>) -> anyhow::Result<&str> {
    let (name, written) = file.context("the repository lock was released")?;
    ensure!(written.elapsed() < USABLE_FOR, "the repository lock expired, because it could not be refreshed");
    Ok(name)
}

impl Holder {
    /// Returns the description of a conflicting lock, or `None` if this process now holds the lock.
    fn try_acquire(&self) -> anyhow::Result<Option<String>> {
        // Check first, so that a waiting process does not disturb others.
        if let Some(conflict) = self.conflict()? {
            return Ok(Some(conflict));
        }
        self.write().context(Unwritable)?;
        let conflict = self.conflict();
        if !matches!(conflict, Ok(None)) {
            self.remove()?;
        }
        conflict
    }

    /// Writes a new lock file, and then removes the previous one.
    fn write(&self) -> anyhow::Result<()> {
        let (hostname, pid, now) = (self.hostname.clone(), std::process::id(), Instant::now());
        let lock = LockFile { time: Timestamp::now(), exclusive: self.exclusive, hostname, pid };
        let content = encrypt(&self.key, &serde_json::to_vec(&lock)?)?;
        let name = store::file_name(LOCKS, &store::id_of(&content));
        self.store.write(&name, content.into())?;
        let previous = self.file.lock().replace((name, now));
        previous.map_or(Ok(()), |(name, _)| self.store.remove(&name))
    }

    fn remove(&self) -> anyhow::Result<()> {
        let file = self.file.lock().take();
        file.map_or(Ok(()), |(name, _)| self.store.remove(&name))
    }

    fn verify(&self) -> anyhow::Result<()> {
        // Holding the mutex keeps a refresh from removing the file during the read.
        let file = self.file.lock();
        let exists = self.store.read(check_age(file.as_ref())?, None)?.is_some();
        ensure!(exists, "another process removed the repository lock: check the clocks of the repository's users");
        Ok(())
    }

    /// Describes a conflicting lock, and removes stale locks.
    fn conflict(&self) -> anyhow::Result<Option<String>> {
        let own = self.file.lock().as_ref().map(|(name, _)| name.clone());
        'list: for _ in 0..10 {
            // Some restic backends create an empty file first.
            for (id, _) in self.store.list(LOCKS)?.into_iter().filter(|(_, size)| *size > 0) {
                let name = store::file_name(LOCKS, &id);
                if own.as_ref() == Some(&name) {
                    continue;
                }
                // The holder may have replaced the file with one that is not in the list.
                let Some(content) = self.store.read(&name, Some(0..MAX_LOCK_BYTES))? else { continue 'list };
                let lock = decode(&self.key, &content).with_context(|| {
                    format!("cannot read the file {name} of the repository; delete it if no backup is running")
                })?;
                if lock.is_stale(Timestamp::now(), &self.hostname, is_running) {
                    if let Err(error) = self.store.remove(&name) {
                        tracing::debug!(error = format!("{error:#}"), "cannot remove a stale lock");
                    }
                } else if lock.exclusive || self.exclusive {
                    let LockFile { time, hostname, pid, .. } = lock;
                    return Ok(Some(format!(
                        "the repository is locked by process {pid} on {hostname}. If that process has ended, its lock \
                         {name} expires 30 minutes after {time:.0}"
                    )));
                }
            }
            return Ok(None);
        }
        bail!("the repository lists lock files that do not exist: try again")
    }
}

fn is_running(pid: u32) -> bool {
    i32::try_from(pid).is_ok_and(|pid| pid > 0 && nix::sys::signal::kill(Pid::from_raw(pid), None) != Err(Errno::ESRCH))
}

pub(super) fn decode(key: &MasterKey, content: &[u8]) -> anyhow::Result<LockFile> {
    let mut plain = decrypt(key, content)?;
    // The first byte marks compressed files.
    if let [2, compressed @ ..] = plain.as_slice() {
        let mut json = Vec::new();
        zstd::Decoder::new(compressed)?.take(MAX_LOCK_BYTES).read_to_end(&mut json)?;
        plain = json;
    }
    Ok(serde_json::from_slice(&plain)?)
}

/// restic's encryption, which `rustic_core` does not export: the nonce, the AES-256-CTR ciphertext, and its
/// Poly1305-AES MAC.
pub(super) fn encrypt(key: &MasterKey, plain: &[u8]) -> anyhow::Result<Vec<u8>> {
    let nonce: [u8; BLOCK] = ring::rand::generate(&ring::rand::SystemRandom::new())
        .ok()
        .context("the system random number generator failed")?
        .expose();
    let ciphertext = apply_keystream(key, nonce, plain)?;
    let mac = mac(key, nonce, &ciphertext)?;
    Ok([&nonce[..], &ciphertext[..], &mac[..]].concat())
}

fn decrypt(key: &MasterKey, content: &[u8]) -> anyhow::Result<Vec<u8>> {
    let (nonce, rest) = content.split_first_chunk::<BLOCK>().context("it is too short")?;
    let (ciphertext, given) = rest.split_last_chunk::<BLOCK>().context("it is too short")?;
    let expected = mac(key, *nonce, ciphertext)?;
    ensure!(u128::from_le_bytes(expected) == u128::from_le_bytes(*given), "it is damaged");
    apply_keystream(key, *nonce, ciphertext)
}

fn apply_keystream(key: &MasterKey, nonce: [u8; BLOCK], input: &[u8]) -> anyhow::Result<Vec<u8>> {
    let cipher = aes::Aes256::new_from_slice(&key.encrypt).ok().context("the repository key is invalid")?;
    let keystream = (0..u128::MAX).flat_map(|counter| {
        let mut block = aes::Block::from(u128::from_be_bytes(nonce).wrapping_add(counter).to_be_bytes());
        cipher.encrypt_block(&mut block);
        <[u8; BLOCK]>::from(block)
    });
    Ok(input.iter().zip(keystream).map(|(byte, mask)| byte ^ mask).collect())
}

fn mac(key: &MasterKey, nonce: [u8; BLOCK], ciphertext: &[u8]) -> anyhow::Result<[u8; BLOCK]> {
    let mut block = aes::Block::from(nonce);
    aes::Aes128::new_from_slice(&key.mac.k).ok().context("the repository key is invalid")?.encrypt_block(&mut block);
    let mac = poly1305::Poly1305::new_from_slice(&[&key.mac.r[..], &block[..]].concat());
    Ok(mac.ok().context("the repository key is invalid")?.compute_unpadded(ciphertext).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn repository() -> (tempfile::TempDir, Arc<Store>, MasterKey) {
        let directory = tempfile::tempdir().unwrap();
        let store = Arc::new(Store::Directory(directory.path().into()));
        (directory, store, MasterKey::new())
    }

    #[test]
    fn an_exclusive_lock_conflicts_with_all_others() {
        let (_directory, store, key) = repository();
        let acquire = |exclusive| Lock::acquire(store.clone(), key.clone(), exclusive, Duration::ZERO);
        let (first, second) = (acquire(false).unwrap(), acquire(false).unwrap());
        assert!(acquire(true).err().unwrap().to_string().contains("is locked by process"));
        first.release();
        second.release();
        assert!(first.check().is_err());
        let exclusive = acquire(true).unwrap();
        assert!(acquire(false).is_err() && acquire(true).is_err());
        exclusive.release();
        assert_eq!(store.list(LOCKS).unwrap(), []);
    }

    #[test]
    fn a_refresh_replaces_the_file_and_a_removed_lock_is_detected() {
        let (_directory, store, key) = repository();
        let lock = Lock::acquire(store.clone(), key, false, Duration::ZERO).unwrap();
        let before = store.list(LOCKS).unwrap();
        lock.holder.write().unwrap();
        let after = store.list(LOCKS).unwrap();
        assert!(after.len() == 1 && after != before);
        lock.verify().unwrap();
        store.remove(&store::file_name(LOCKS, &after[0].0)).unwrap();
        assert!(lock.verify().unwrap_err().to_string().contains("another process removed"));
    }

    #[test]
    fn a_lock_is_stale_when_it_is_old_or_its_local_process_has_ended() {
        let time = Timestamp::UNIX_EPOCH;
        let lock = LockFile { time, exclusive: true, hostname: "a".into(), pid: 7 };
        let after = |minutes| time + SignedDuration::from_mins(minutes);
        assert!(!lock.is_stale(after(29), "a", |_| true));
        assert!(!lock.is_stale(after(29), "b", |_| false));
        assert!(lock.is_stale(after(1), "a", |_| false));
        assert!(lock.is_stale(after(31), "b", |_| true));
    }

    #[test]
    fn reads_compressed_locks_and_rejects_damaged_ones() {
        let key = MasterKey::new();
        let json = br#"{"time":"2026-01-02T03:04:05.123456789+01:00","exclusive":true,"hostname":"a","pid":7,"uid":0}"#;
        let compressed = [vec![2], zstd::encode_all(&json[..], 0).unwrap()].concat();
        let mut content = encrypt(&key, &compressed).unwrap();
        assert_eq!(decode(&key, &content).unwrap().pid, 7);
        content[20] ^= 1;
        assert!(decode(&key, &content).is_err() && decode(&key, b"short").is_err());
    }
}
