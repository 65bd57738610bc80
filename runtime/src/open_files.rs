//! Manages `RLIMIT_NOFILE`. This process needs a descriptor per connection and raises its limit to the maximum.
//! Containers get k3s's limit, as far as the hard limit allows. Called by the executable and, for shims, by `runtime`.

use std::io;
use std::sync::OnceLock;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Passes the soft limit to a shim, whose containers inherit it.
const VARIABLE: &str = "RK_OPEN_FILES";

/// k3s's `LimitNOFILE`. A hard limit can be a billion, and some programs allocate memory for each possible descriptor.
const DEFAULT_LIMIT: u64 = 1 << 20;

/// The soft limit of containers, set when this process's limit is raised.
static CONTAINER_LIMIT: OnceLock<u64> = OnceLock::new();

/// Raises the soft limit to the hard limit and returns it.
///
/// # Errors
/// If the kernel rejects the change.
pub fn raise() -> io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    CONTAINER_LIMIT.get_or_init(|| container_limit(soft, hard));
    if soft < hard {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
        tracing::debug!(given = soft, now = hard, "raised the open file limit");
    }
    Ok(hard)
}

fn container_limit(soft: u64, hard: u64) -> u64 {
    soft.max(hard.min(DEFAULT_LIMIT))
}

/// The environment variable that passes the containers' limit to a shim.
pub(crate) fn for_shim() -> Option<(&'static str, String)> {
    CONTAINER_LIMIT.get().map(|given| (VARIABLE, given.to_string()))
}

/// Sets the containers' limit in a shim.
pub(crate) fn lower() -> io::Result<()> {
    match std::env::var(VARIABLE).ok().and_then(|text| text.parse().ok()) {
        Some(given) => lower_to(given),
        None => Ok(()),
    }
}

fn lower_to(given: u64) -> io::Result<()> {
    let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, hard.min(given), hard)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_get_a_high_but_finite_limit() {
        assert_eq!(container_limit(1024, 524_288), 524_288);
        assert_eq!(container_limit(1024, 1 << 30), 1 << 20);
        assert_eq!(container_limit(4 << 20, 4 << 20), 4 << 20, "the administrator has chosen it");
    }

    #[test]
    fn raises_the_limit_and_passes_the_containers_limit_to_shims() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        lower_to(512).unwrap();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (512, hard));
        assert_eq!(raise().unwrap(), hard);
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
        assert_eq!(for_shim(), Some((VARIABLE, hard.min(1 << 20).to_string())));
    }
}
