//! The kinds of workers, with their privileges and limits.

use std::time::Duration;

use runtime::sandbox::Confinement;

/// A configuration needs at most this many times its serialized size: it is parsed and compiled while the previous one
/// is still in use.
const CONFIG_OVERHEAD: usize = 32;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// The Ingress and Gateway proxy.
    Proxy,
    /// The cluster DNS server.
    Dns,
    /// Answers ARP and NDP requests for load balancer addresses.
    Announcer,
}

impl Kind {
    /// The name in command lines, sandbox names and logs.
    pub fn name(self) -> &'static str {
        match self {
            Self::Proxy => "proxy",
            Self::Dns => "dns",
            Self::Announcer => "announcer",
        }
    }

    pub(crate) fn parse(name: &str) -> Option<Self> {
        [Self::Proxy, Self::Dns, Self::Announcer].into_iter().find(|kind| kind.name() == name)
    }

    /// Each kind has its own user.
    pub(crate) fn confinement(self) -> Confinement {
        let first = *runtime::sandbox::USERS.start();
        match self {
            Self::Proxy => Confinement { name: c"rk-proxy", user: first, packet_sockets: false },
            Self::Dns => Confinement { name: c"rk-dns", user: first + 1, packet_sockets: false },
            Self::Announcer => Confinement { name: c"rk-announcer", user: first + 2, packet_sockets: true },
        }
    }

    /// The cgroup's memory limit. Workers limit their own memory, so this only contains bugs and intruders.
    pub(crate) fn memory_limit(self, config_bytes: usize) -> usize {
        let base = match self {
            // The budget counts estimates. The rest is for compiled regular expressions, socket buffers and fragmentation.
            Self::Proxy => 3 * proxy::MEMORY_BUDGET,
            Self::Dns => 128 << 20,
            Self::Announcer => 64 << 20,
        };
        base.saturating_add(config_bytes.saturating_mul(CONFIG_OVERHEAD))
    }

    /// How long a replaced worker may continue to serve its connections.
    pub(crate) fn drain_timeout(self) -> Duration {
        Duration::from_secs(if self == Self::Proxy { 3600 } else { 15 })
    }
}
