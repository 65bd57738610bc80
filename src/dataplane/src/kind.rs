//! The kinds of workers, with their privileges and limits.

use std::sync::OnceLock;
use std::time::Duration;

use runtime::sandbox::Confinement;

/// A configuration needs at most this many times its serialized size: it is parsed and compiled while the previous one
/// is still in use.
const CONFIG_OVERHEAD: usize = 32;

/// The proxy's memory budget is this fraction of the machine's memory, unless the default is larger.
const BUDGET_DIVISOR: usize = 16;

/// The first call reads a file, so a worker must make it before it enters its sandbox.
pub(crate) fn proxy_budget() -> usize {
    static BUDGET: OnceLock<usize> = OnceLock::new();
    *BUDGET.get_or_init(|| budget_for(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default()))
}

fn budget_for(meminfo: &str) -> usize {
    let total =
        meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse().ok());
    proxy::MEMORY_BUDGET.max(total.map_or(0, |kibibytes: usize| kibibytes / BUDGET_DIVISOR * 1024))
}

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
            Self::Proxy => 3 * proxy_budget(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_proxy_budget_grows_with_memory_above_four_gibibytes() {
        let budget =
            |gibibytes: usize| budget_for(&format!("MemTotal:  {} kB\nMemFree: 1 kB\n", gibibytes << 20)) >> 20;
        assert_eq!([1, 4, 16].map(budget), [256, 256, 1024]);
        assert_eq!(budget_for(""), proxy::MEMORY_BUDGET);
    }
}
