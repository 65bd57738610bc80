//! The architectures that rk is released for, and their names in other tools.

use std::fmt;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Arch {
    Amd64,
    Arm64,
    Ppc64le,
}

impl Arch {
    pub(crate) const ALL: [Self; 3] = [Self::Amd64, Self::Arm64, Self::Ppc64le];

    /// The name in release files, OCI images and Kubernetes.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
            Self::Ppc64le => "ppc64le",
        }
    }

    /// The name in Debian packages.
    pub(crate) fn debian(self) -> &'static str {
        match self {
            Self::Ppc64le => "ppc64el",
            _ => self.name(),
        }
    }

    /// The name that `uname -m` prints, which RPM packages also use.
    pub(crate) fn machine(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
            Self::Ppc64le => "ppc64le",
        }
    }

    /// Whether this is the host's architecture.
    pub(crate) fn is_native(self) -> bool {
        self.machine().trim_end_matches("le") == std::env::consts::ARCH
    }

    /// Rust's target triple.
    pub(crate) fn triple(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64-unknown-linux-gnu",
            Self::Arm64 => "aarch64-unknown-linux-gnu",
            Self::Ppc64le => "powerpc64le-unknown-linux-gnu",
        }
    }
}

impl fmt::Display for Arch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.name())
    }
}
