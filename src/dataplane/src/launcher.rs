//! Starts, finds and removes workers.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Once;

use runtime::sandbox::Sandboxes;
use tokio::net::UnixStream;
use tracing::level_filters::LevelFilter;

use crate::{Kind, worker};

/// Where workers run.
#[derive(Clone, Debug)]
pub struct Launcher {
    /// `None`: workers are tasks of this process.
    sandboxes: Option<Sandboxes>,
    /// Identifies the executable and the workers' arguments. It is part of each sandbox's name.
    version: u64,
}

impl Launcher {
    /// Workers are sandboxes. The executable must call [`worker::main`] for the subcommand [`worker::SUBCOMMAND`].
    pub fn sandboxed(sandboxes: Sandboxes) -> io::Result<Self> {
        // A running worker keeps its executable's inode from being reused.
        let (file, mut hasher) = (std::fs::metadata("/proc/self/exe")?, DefaultHasher::new());
        (file.dev(), file.ino(), file.size(), LevelFilter::current()).hash(&mut hasher);
        Ok(Self { sandboxes: Some(sandboxes), version: hasher.finish() })
    }

    /// Workers are tasks without isolation, which end with their supervisors. For programs other than rk.
    pub fn in_process() -> Self {
        Self { sandboxes: None, version: 0 }
    }

    fn prefix(&self, kind: Kind) -> String {
        format!("{}-{:016x}-", kind.name(), self.version)
    }

    /// Whether this launcher would start the same program.
    pub(crate) fn is_current(&self, kind: Kind, name: &str) -> bool {
        name.starts_with(&self.prefix(kind))
    }

    pub(crate) fn new_name(&self, kind: Kind) -> String {
        format!("{}{:08x}", self.prefix(kind), rand::random::<u32>())
    }

    /// The workers of all versions, including those that have exited.
    pub(crate) fn list(&self, kind: Kind) -> Vec<String> {
        let all = self.sandboxes.iter().flat_map(Sandboxes::list);
        all.filter(|name| name.split('-').next() == Some(kind.name())).collect()
    }

    pub(crate) async fn connect(&self, name: &str) -> io::Result<UnixStream> {
        let connected = self.blocking(name, |sandboxes, name| sandboxes.connect(name)).await?;
        register(connected.ok_or(io::ErrorKind::NotFound)?)
    }

    pub(crate) async fn spawn(&self, kind: Kind, name: &str) -> io::Result<UnixStream> {
        let level = LevelFilter::current().to_string();
        let spawn =
            move |sandboxes: &Sandboxes, name: &str| sandboxes.spawn(name, &[worker::SUBCOMMAND, kind.name(), &level]);
        if let Some(connection) = self.blocking(name, spawn).await? {
            return register(connection);
        }
        let (ours, theirs) = UnixStream::pair()?;
        tokio::spawn(worker::run_in_process(kind, theirs));
        Ok(ours)
    }

    pub(crate) async fn limit_memory(&self, name: &str, bytes: usize) {
        static WARNING: Once = Once::new();
        if let Err(error) = self.blocking(name, move |sandboxes, name| sandboxes.limit_memory(name, bytes)).await {
            WARNING.call_once(|| tracing::warn!(%error, "cannot limit the memory of the data plane processes"));
        }
    }

    /// Kills a worker and removes its sandbox.
    pub(crate) async fn remove(&self, name: &str) {
        if let Err(error) = self.blocking(name, |sandboxes, name| sandboxes.remove(name)).await {
            tracing::warn!(sandbox = name, %error, "cannot remove the sandbox of a data plane process");
        }
    }

    /// Returns `None` without sandboxes.
    async fn blocking<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce(&Sandboxes, &str) -> io::Result<T> + Send + 'static,
    ) -> io::Result<Option<T>> {
        let (Some(sandboxes), name) = (self.sandboxes.clone(), name.to_owned()) else { return Ok(None) };
        tokio::task::spawn_blocking(move || work(&sandboxes, &name)).await?.map(Some)
    }
}

fn register(connection: std::os::unix::net::UnixStream) -> io::Result<UnixStream> {
    connection.set_nonblocking(true)?;
    UnixStream::from_std(connection)
}
