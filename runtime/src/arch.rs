//! The CPU architecture that rk is built for, and the running kernel's page size.

#[cfg(not(all(
    any(target_arch = "x86_64", target_arch = "aarch64", target_arch = "powerpc64"),
    target_endian = "little",
    target_pointer_width = "64"
)))]
compile_error!("rk supports only amd64, arm64 and ppc64le");

/// The architecture's name in Kubernetes, image indexes and seccomp profiles.
pub const ARCHITECTURE: &str = if cfg!(target_arch = "x86_64") {
    "amd64"
} else if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "ppc64le"
};

/// The page size in bytes. It depends on the kernel's configuration: 4, 16 and 64 KiB are in use.
pub fn page_size() -> usize {
    crate::sys::process::page_size()
}
