//! Manages `RLIMIT_NOFILE`. This process needs a descriptor per connection and raises its limit to the maximum;
//! containers get the original limit. Called by the executable and, for shims, by `runtime`.

use std::io;
use std::sync::OnceLock;

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// Passes the soft limit to a shim, whose containers inherit it.
const VARIABLE: &str = "RK_OPEN_FILES";

/// The original soft limit, set when it is raised.
static ORIGINAL_LIMIT: OnceLock<u64> = OnceLock::new();

/// Raises the soft limit to the hard limit and returns it.
///
/// # Errors
/// If the kernel rejects the change.
pub fn raise() -> io::Result<u64> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let given = *ORIGINAL_LIMIT.get_or_init(|| soft);
    if soft < hard {
        setrlimit(Resource::RLIMIT_NOFILE, hard, hard)?;
        tracing::debug!(given, now = hard, "raised the open file limit");
    }
    Ok(hard)
}

/// The environment variable that passes the original limit to a shim.
pub(crate) fn for_shim() -> Option<(&'static str, String)> {
    ORIGINAL_LIMIT.get().map(|given| (VARIABLE, given.to_string()))
}

/// Restores the runtime process's original limit.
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
    fn raises_limit_and_shims_restore_original() {
        let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        let given = soft.min(hard.saturating_sub(1));
        setrlimit(Resource::RLIMIT_NOFILE, given, hard).unwrap();
        assert_eq!(raise().unwrap(), hard);
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard, hard));
        assert_eq!(for_shim(), Some((VARIABLE, given.to_string())));
        lower_to(given).unwrap();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (given, hard));
        // A second call keeps the first original limit.
        raise().unwrap();
        assert_eq!(for_shim(), Some((VARIABLE, given.to_string())));
    }
}
