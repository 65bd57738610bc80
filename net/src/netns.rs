//! Handles to network namespaces, the host's and the pods'.
//!
//! Invariant: no thread of the async runtime ever changes its namespace. Work inside a namespace runs on a short-lived
//! dedicated thread. Sockets opened there stay in that namespace.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd as _, RawFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::sched::{CloneFlags, setns};

use crate::error::NetError;
use crate::netlink::{self, Conntrack, Nftables, RouteSocket, Wireguard, nftables};

/// An open network namespace.
#[derive(Clone, Debug)]
pub(crate) struct Netns(Arc<File>);

impl Netns {
    /// The calling thread's namespace.
    pub(crate) fn current() -> Result<Self, NetError> {
        Self::open(Path::new("/proc/thread-self/ns/net"))
    }

    pub(crate) fn open(path: &Path) -> Result<Self, NetError> {
        let file = File::open(path).map_err(|source| NetError::Netns { path: path.to_owned(), source })?;
        Ok(Self(Arc::new(file)))
    }

    pub(crate) fn file(&self) -> &File {
        &self.0
    }

    /// The descriptor is valid while this handle exists.
    pub(crate) fn fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }

    /// Opens an rtnetlink connection in the namespace.
    pub(crate) fn route(&self) -> netlink::Result<RouteSocket> {
        // The socket must be registered with the runtime.
        let runtime = tokio::runtime::Handle::current();
        self.inside(|| {
            let _entered = runtime.enter();
            RouteSocket::open()
        })
    }

    pub(crate) fn nftables(&self) -> netlink::Result<Nftables> {
        self.inside(Nftables::open)
    }

    pub(crate) fn conntrack(&self) -> netlink::Result<Conntrack> {
        self.inside(Conntrack::open)
    }

    pub(crate) fn wireguard(&self) -> netlink::Result<Wireguard> {
        self.inside(Wireguard::open)
    }

    /// Subscribes to nftables changes in the namespace.
    pub(crate) fn ruleset_changes(&self) -> netlink::Result<nftables::RulesetMonitor> {
        nftables::RulesetMonitor::new(self.inside(nftables::RulesetMonitor::open)?)
    }

    fn inside<T: Send>(&self, open: impl FnOnce() -> netlink::Result<T> + Send) -> netlink::Result<T> {
        std::thread::scope(|scope| {
            let opening = std::thread::Builder::new().name("netns".into()).spawn_scoped(scope, || {
                setns(self.file(), CloneFlags::CLONE_NEWNET)?;
                open()
            })?;
            opening
                .join()
                .unwrap_or_else(|_| Err(io::Error::other("the network namespace thread exited unexpectedly").into()))
        })
    }

    /// Writes a `/proc/sys/net` setting of the namespace (that tree shows the namespace of the thread that opens it).
    pub(crate) async fn write_sysctl(&self, name: &str, value: &str) -> Result<(), NetError> {
        let path = PathBuf::from("/proc/sys").join(name);
        let (target, value) = (path.clone(), value.to_owned());
        self.within(&path, move || write_if_different(&target, &value)).await
    }

    /// Raises a numeric sysctl to at least `least`.
    pub(crate) async fn raise_sysctl(&self, name: &str, least: u64) -> Result<(), NetError> {
        let path = PathBuf::from("/proc/sys").join(name);
        let target = path.clone();
        self.within(&path, move || raise(&target, least)).await
    }

    /// Sets sysctls below `/proc/sys/net` to 0, ignoring those that the kernel lacks.
    pub(crate) async fn switch_off(&self, names: &'static [&'static str]) -> Result<(), NetError> {
        let root = Path::new("/proc/sys/net");
        self.within(root, move || names.iter().try_for_each(|name| switch_off(&root.join(name)))).await
    }

    /// Runs `act` inside the namespace. `path` is only used in errors.
    pub(crate) async fn within(
        &self,
        path: &Path,
        act: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> Result<(), NetError> {
        let error = |source| NetError::File { path: path.to_owned(), source };
        let file = Arc::clone(&self.0);
        let (done, result) = tokio::sync::oneshot::channel();
        std::thread::Builder::new()
            .name("netns".into())
            .spawn(move || {
                let outcome =
                    setns(file.as_ref(), CloneFlags::CLONE_NEWNET).map_err(io::Error::from).and_then(|()| act());
                // Sending only fails if the caller's future was dropped.
                drop(done.send(outcome));
            })
            .map_err(error)?;
        result.await.map_err(|_| NetError::ThreadEnded)?.map_err(error)
    }
}

/// Skips the write if the value is already right, because `/proc/sys` may be read-only on a preconfigured host.
fn write_if_different(path: &Path, value: &str) -> io::Result<()> {
    if std::fs::read_to_string(path)?.trim() == value {
        return Ok(());
    }
    std::fs::write(path, value)
}

fn switch_off(path: &Path) -> io::Result<()> {
    match write_if_different(path, "0") {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

fn raise(path: &Path, least: u64) -> io::Result<()> {
    let is_enough = std::fs::read_to_string(path)?.trim().parse::<u64>().is_ok_and(|now| now >= least);
    if is_enough { Ok(()) } else { std::fs::write(path, least.to_string()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raise_sysctl_never_lowers_value() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (now, least, then) in [("65536\n", 131_072, "131072"), ("262144\n", 131_072, "262144\n"), ("?", 7, "7")] {
            std::fs::write(file.path(), now).unwrap();
            raise(file.path(), least).unwrap();
            assert_eq!(std::fs::read_to_string(file.path()).unwrap(), then);
        }
    }

    #[test]
    fn ignores_missing_sysctl() {
        let place = tempfile::tempdir().unwrap();
        let (known, unknown) = (place.path().join("accept_redirects"), place.path().join("accept_ra"));
        std::fs::write(&known, "1\n").unwrap();
        switch_off(&known).unwrap();
        switch_off(&unknown).unwrap();
        assert_eq!(std::fs::read_to_string(known).unwrap(), "0");
        assert!(!unknown.exists());
    }
}
