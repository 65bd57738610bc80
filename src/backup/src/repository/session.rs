//! Opens, creates and locks a repository. The password is checked once, and the snapshots are read once.

use super::backend::{Backend, from_rustic};
use super::catalog::Catalog;
use super::lock::{self, Lock, Unwritable};
use super::store::{self, Address, Store};
use super::{RepositoryOptions, key_file, password};
use crate::signals::until_signal;
use crate::snapshot::s3::S3Bucket;
use crate::snapshot::s3_config;
use anyhow::{Context, anyhow, bail, ensure};
use rustic_core::repofile::{MasterKey, SnapshotFile};
use rustic_core::{
    ConfigOptions, Credentials, FileType, IndexedFullStatus, KeyOptions, OpenStatus, RepositoryBackends, WriteBackend,
};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

pub(super) type Opened = rustic_core::Repository<OpenStatus>;
pub(super) type Indexed = rustic_core::Repository<IndexedFullStatus>;

/// The size of a data file. Several are in memory at a time, so it does not grow with the repository.
const PACK_SIZE: &str = "8MiB";
/// How long another process gets to finish creating the repository.
const CREATION_DELAY: Duration = Duration::from_secs(3);

/// What a command does with the repository.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// Reads only the list of snapshots, without a lock.
    List,
    /// Takes a shared lock if the repository is writable.
    Read,
    /// Takes a shared lock.
    Append,
    /// Like `Append`, and creates the repository if it does not exist.
    Create,
    /// Takes the exclusive lock.
    Delete,
}

/// A repository that is not open yet.
pub(super) struct Target {
    backend: Arc<Backend>,
    password: String,
    retry_lock: Duration,
}

/// An open repository. Dropping it releases the lock.
pub(super) struct Session {
    pub(super) backend: Arc<Backend>,
    key: MasterKey,
    /// The snapshots at the time when the lock was taken.
    pub(super) catalog: Catalog,
}

impl Target {
    pub(super) async fn resolve(options: RepositoryOptions) -> anyhow::Result<Self> {
        let RepositoryOptions { repository, password_file, s3, kubeconfig, retry_lock } = options;
        let repository = repository.context(
            "the repository is missing: pass --repository DIRECTORY or --repository s3://BUCKET/FOLDER, or set \
             backup-repository in config.yaml",
        )?;
        let address = Address::parse(&repository)?;
        let password = password::read(password_file.as_deref())?;
        let store = match &address {
            Address::Directory(path) => Store::Directory(path.clone()),
            Address::S3 { bucket, key_prefix } => {
                let settings = Box::pin(s3_config::for_bucket(s3, &kubeconfig, bucket, key_prefix)).await?;
                Store::S3(Box::new(S3Bucket::new(&settings)?), tokio::runtime::Handle::current())
            }
        };
        Ok(Self { backend: Arc::new(Backend::new(store, address.to_string())), password, retry_lock })
    }

    pub(super) fn location(&self) -> &str {
        &self.backend.location
    }

    /// The repository's directory, unless it is in S3.
    pub(super) fn directory(&self) -> Option<&Path> {
        match &*self.backend.store {
            Store::Directory(path) => Some(path),
            Store::S3(..) => None,
        }
    }

    /// Returns a guard that removes the lock when a signal interrupts the command.
    pub(super) fn interruptible(&self) -> Interruptible {
        Interruptible(self.backend.clone())
    }

    /// Blocking.
    pub(super) fn open(self, access: Access) -> anyhow::Result<Session> {
        let opened = self.open_or_create(access == Access::Create)?;
        self.start(&opened, access)
    }

    /// Takes the lock, and then reads the snapshots.
    fn start(self, opened: &Opened, access: Access) -> anyhow::Result<Session> {
        let Self { backend, retry_lock, .. } = self;
        let mut session = Session { backend, key: opened.key(), catalog: Catalog::default() };
        if access != Access::List {
            let store = session.backend.store.clone();
            match Lock::acquire(store, session.key.clone(), access == Access::Delete, retry_lock) {
                Ok(lock) => ensure!(session.backend.lock.set(lock).is_ok(), "internal error: locked twice"),
                Err(error) if access == Access::Read && error.is::<Unwritable>() => {
                    tracing::warn!(error = format!("{error:#}"), "reading the repository without a lock");
                }
                Err(error) => return Err(error),
            }
        }
        for file in opened.stream_files::<SnapshotFile>().map_err(from_rustic)? {
            match file {
                Ok((id, snapshot)) => session.catalog.snapshots.push(SnapshotFile { id, ..snapshot }),
                Err(error) => session.catalog.unreadable.push(from_rustic(error).to_string()),
            }
        }
        Ok(session)
    }

    fn open_or_create(&self, may_create: bool) -> anyhow::Result<Opened> {
        let (location, store) = (self.location(), &self.backend.store);
        for _ in 0..5 {
            if store.has_config().with_context(|| format!("cannot access the repository {location}"))? {
                return unopened(&self.backend)?.open(&Credentials::password(&self.password)).map_err(
                    |error| match error.is_incorrect_password() {
                        true => anyhow!("wrong password for the repository {location}"),
                        false => from_rustic(error).context(format!("cannot open the repository {location}")),
                    },
                );
            }
            ensure!(
                may_create,
                "there is no repository at {location}: check the location, and that its file system is mounted. To \
                 create a new repository, run `rk backup create`"
            );
            if let Some(created) = self.create().with_context(|| format!("cannot create the repository {location}"))? {
                println!("Created the repository {location}. Keep its password: a restore is impossible without it.");
                return Ok(created);
            }
        }
        bail!("other processes are creating the repository {location}: try again")
    }

    /// Creates the repository. `None` if another process does so at the same time. The key file serves as the lock.
    fn create(&self) -> anyhow::Result<Option<Opened>> {
        let store = &self.backend.store;
        store.create()?;
        let keys = store.list(store::KEYS)?;
        if !keys.is_empty() {
            std::thread::sleep(lock::with_jitter(CREATION_DELAY));
        }
        let is_empty = store.list(store::SNAPSHOTS)?.is_empty() && store.list(store::INDEX)?.is_empty();
        if store.has_config()? {
            return Ok(None);
        }
        ensure!(is_empty, "it contains backups, but its file \"config\" is missing: use another location");
        // These keys are left from a process that was killed before it wrote the config.
        keys.iter().try_for_each(|(id, _)| store.remove(&store::file_name(store::KEYS, id)))?;

        let mut config = ConfigOptions::default();
        (config.set_datapack_size, config.set_datapack_growfactor) = (PACK_SIZE.parse().ok(), Some(0));
        config.set_treepack_growfactor = Some(0);
        self.backend.discard();

        let master_key = MasterKey::new();
        let key_file = key_file::encode(&master_key, &self.password)?;
        let key_id = store::id_of(&key_file);
        self.backend.write_bytes(FileType::Key, &key_id, false, key_file.into()).map_err(from_rustic)?;

        let created = unopened(&self.backend)?
            .init(&Credentials::Masterkey(master_key), &KeyOptions::default(), &config)
            .map_err(from_rustic);
        if store.has_config()? {
            self.backend.discard();
            return Ok(None);
        }
        let (created, key) = (created?, self.backend.commit(FileType::Key)?);
        if store.list(store::KEYS)?.iter().map(|(id, _)| *id).ne([key]) || store.has_config()? {
            self.backend.discard();
            store.remove(&store::file_name(store::KEYS, &key))?;
            std::thread::sleep(lock::with_jitter(CREATION_DELAY));
            return Ok(None);
        }
        self.backend.commit(FileType::Config)?;
        Ok(Some(created))
    }
}

fn unopened(backend: &Arc<Backend>) -> anyhow::Result<rustic_core::Repository<()>> {
    let options = rustic_core::RepositoryOptions::default().no_cache(true);
    rustic_core::Repository::new(&options, &RepositoryBackends::new(backend.clone(), None)).map_err(from_rustic)
}

impl Session {
    pub(super) fn location(&self) -> &str {
        &self.backend.location
    }

    /// Returns a handle without an index.
    pub(super) fn connect(&self) -> anyhow::Result<Opened> {
        unopened(&self.backend)?.open(&Credentials::Masterkey(self.key.clone())).map_err(from_rustic)
    }

    pub(super) fn load_index(&self) -> anyhow::Result<Indexed> {
        self.connect()?.to_indexed().map_err(from_rustic).context("cannot load the repository index")
    }

    /// Converts the result of a call that writes. The backend's own error is more precise than `rustic_core`'s.
    pub(super) fn written<T>(&self, result: rustic_core::RusticResult<T>) -> anyhow::Result<T> {
        self.backend.take_failure().map_or_else(|| result.map_err(from_rustic), Err)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if let Some(lock) = self.backend.lock.get() {
            lock.release();
        }
    }
}

/// Removes the lock of a command that is interrupted.
pub(super) struct Interruptible(Arc<Backend>);

impl Interruptible {
    /// Runs `command` until it ends, or until SIGINT or SIGTERM arrives.
    pub(super) async fn run<T>(self, command: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
        let result = until_signal(command, "the repository is intact").await;
        if let Some(lock) = self.0.lock.get() {
            lock.release();
        }
        result
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Opens a new repository with a master key, which is faster than a password.
    pub(in crate::repository) fn session(path: &Path) -> Session {
        let backend = Arc::new(Backend::new(Store::Directory(path.into()), "test".into()));
        let key = MasterKey::new();
        let credentials = Credentials::Masterkey(key.clone());
        unopened(&backend).unwrap().init(&credentials, &KeyOptions::default(), &ConfigOptions::default()).unwrap();
        backend.commit(FileType::Config).unwrap();
        let lock = Lock::acquire(backend.store.clone(), key.clone(), false, Duration::ZERO).unwrap();
        assert!(backend.lock.set(lock).is_ok());
        Session { backend, key, catalog: Catalog::default() }
    }

    /// Creates a repository, and returns a function that opens it as a command does.
    pub(in crate::repository) fn opener(path: &Path) -> impl Fn(Access) -> Session + use<> {
        let (key, path) = (session(path).key.clone(), path.to_owned());
        move |access| {
            let backend = Arc::new(Backend::new(Store::Directory(path.clone()), "test".into()));
            let opened = unopened(&backend).unwrap().open(&Credentials::Masterkey(key.clone())).unwrap();
            Target { backend, password: String::new(), retry_lock: Duration::ZERO }.start(&opened, access).unwrap()
        }
    }

    #[test]
    fn the_password_opens_a_new_repository_with_32_mib() {
        let directory = tempfile::tempdir().unwrap();
        let open = |access| {
            let backend = Arc::new(Backend::new(Store::Directory(directory.path().into()), "test".into()));
            Target { backend, password: "password".into(), retry_lock: Duration::ZERO }.open(access).unwrap()
        };
        let created = open(Access::Create);
        assert_eq!(open(Access::List).key.encrypt, created.key.encrypt);

        let store = &created.backend.store;
        let (id, _) = store.list(store::KEYS).unwrap()[0];
        let content = store.read(&store::file_name(store::KEYS, &id), None).unwrap().unwrap();
        let rustic_core::repofile::KeyFile { n, r, p, .. } = serde_json::from_slice(&content).unwrap();
        assert_eq!((128 * n * r, p), (32 << 20, 4));
    }

    #[test]
    fn does_not_create_a_repository_over_backups_whose_config_is_lost() {
        let directory = tempfile::tempdir().unwrap();
        let backend = Arc::new(Backend::new(Store::Directory(directory.path().into()), "test".into()));
        let name = store::file_name(store::SNAPSHOTS, &rustic_core::Id::random());
        backend.store.write(&name, "snapshot".into()).unwrap();
        let target = Target { backend, password: "password".into(), retry_lock: Duration::ZERO };
        let error = target.open(Access::Create).err().unwrap();
        assert!(format!("{error:#}").contains("\"config\" is missing"), "{error:#}");
    }
}
