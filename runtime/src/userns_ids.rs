//! Allocates host UID and GID ranges for pods with user namespaces (`hostUsers: false`). Each pod gets 65,536 IDs,
//! above those of real users and other software.
//!
//! A range is only recorded in its pod's record, so adopting the pod restores the allocation.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;

use parking_lot::Mutex;

/// The number of IDs per pod.
pub(crate) const SIZE: u32 = 1 << 16;
/// Above the IDs of user directories (sssd goes up to 2,000,200,000) and of other container runtimes.
const FIRST: u32 = 0x7800_0000;
/// systemd reserves the IDs from here on for unowned image files, and slightly higher IDs look negative to some
/// programs.
const END: u32 = 0x7FFE_0000;
/// The first kernel that supports idmapped overlay layers.
const MIN_KERNEL_VERSION: (u32, u32) = (5, 19);

/// Why pods on this host cannot use user namespaces.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UserNamespacesUnavailable {
    #[error("the kernel has no user namespaces")]
    Unbuilt,
    #[error("the sysctl user.max_user_namespaces is 0")]
    Forbidden,
    #[error("Linux 5.19 or later is required, but this kernel is {0}")]
    OldKernel(String),
}

/// Checks whether pods can use user namespaces on this host.
pub fn check_user_namespaces() -> Result<(), UserNamespacesUnavailable> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    check_support(release.trim(), fs::read_to_string("/proc/sys/user/max_user_namespaces").ok().as_deref())
}

fn check_support(release: &str, max_namespaces: Option<&str>) -> Result<(), UserNamespacesUnavailable> {
    let max_namespaces = max_namespaces.ok_or(UserNamespacesUnavailable::Unbuilt)?;
    if max_namespaces.trim() == "0" {
        return Err(UserNamespacesUnavailable::Forbidden);
    }
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map(|part| part.parse::<u32>().unwrap_or(0));
    let kernel = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if kernel < MIN_KERNEL_VERSION { Err(UserNamespacesUnavailable::OldKernel(release.to_owned())) } else { Ok(()) }
}

/// The allocated ranges.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdRangeAllocator(Arc<Mutex<BTreeSet<u32>>>);

/// A pod's ID range. It is released when dropped.
#[derive(Debug)]
pub(crate) struct IdRange {
    pub first: u32,
    all: IdRangeAllocator,
}

impl IdRangeAllocator {
    /// Allocates a range, or returns `None` if all are in use.
    pub(crate) fn allocate(&self) -> Option<IdRange> {
        let mut taken = self.0.lock();
        let first = (FIRST..END).step_by(SIZE as usize).find(|first| !taken.contains(first))?;
        taken.insert(first);
        Some(IdRange { first, all: self.clone() })
    }

    /// Reserves the range of an existing pod.
    pub(crate) fn reserve(&self, first: u32) -> IdRange {
        self.0.lock().insert(first);
        IdRange { first, all: self.clone() }
    }
}

impl Drop for IdRange {
    fn drop(&mut self) {
        self.all.0.lock().remove(&self.first);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn releases_range_on_drop() {
        let ranges = IdRangeAllocator::default();
        let known = ranges.reserve(FIRST + SIZE);
        let (first, third) = (ranges.allocate().unwrap(), ranges.allocate().unwrap());
        assert_eq!((first.first, third.first), (FIRST, FIRST + 2 * SIZE));
        drop(known);
        assert_eq!(ranges.allocate().unwrap().first, FIRST + SIZE);
        let all: Vec<IdRange> = std::iter::from_fn(|| ranges.allocate()).collect();
        assert_eq!(all.len(), 2044);
        assert!(all.iter().all(|range| range.first.checked_add(SIZE).is_some_and(|end| end <= END)));
    }

    #[test]
    fn reports_why_user_namespaces_are_unavailable() {
        assert_eq!(check_support("6.1.0-18-amd64", Some("127000\n")), Ok(()));
        assert_eq!(check_support("5.19-rc1", Some("1")), Ok(()));
        assert_eq!(check_support("6.1.0", Some("0\n")), Err(UserNamespacesUnavailable::Forbidden));
        assert_eq!(check_support("6.1.0", None), Err(UserNamespacesUnavailable::Unbuilt));
        assert!(
            check_support("5.15.0-100-generic", Some("1")).unwrap_err().to_string().ends_with("5.15.0-100-generic")
        );
    }
}
