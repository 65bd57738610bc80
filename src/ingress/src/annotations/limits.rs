//! `limit-rps` and what belongs to it. Pure.

use ipnet::IpNet;
use proxy::{Limit, Options};

use super::{Outcome, put, ranges};

/// As nginx answers who asks too often.
const BUSY: u16 = 503;

/// The annotations as they are read, one after another.
pub(super) struct Parts {
    by_second: u32,
    by_minute: u32,
    /// Requests that may come at once, in those of a second or minute.
    burst: u32,
    /// Requests under way.
    at_once: u32,
    unlimited: Vec<IpNet>,
}

impl Default for Parts {
    fn default() -> Self {
        Self { by_second: 0, by_minute: 0, burst: 5, at_once: 0, unlimited: Vec::new() }
    }
}

impl Parts {
    pub(super) fn take(&mut self, name: &str, value: &str) -> Outcome {
        match name {
            "limit-rps" => put(&mut self.by_second, value.parse().ok()),
            "limit-rpm" => put(&mut self.by_minute, value.parse().ok()),
            "limit-connections" => put(&mut self.at_once, value.parse().ok()),
            "limit-burst-multiplier" => put(&mut self.burst, value.parse().ok().filter(|times| *times > 0)),
            "limit-whitelist" | "limit-allowlist" => put(&mut self.unlimited, ranges(value)),
            _ => Outcome::Unknown,
        }
    }

    pub(super) fn join(self, options: &mut Options) {
        let limits = [(self.by_minute, 60), (self.by_second, 1)].into_iter().filter(|(requests, _)| *requests > 0);
        let limit = |(requests, seconds): (u32, u32)| Limit {
            requests,
            seconds,
            burst: requests.saturating_mul(self.burst),
            status: BUSY,
        };
        options.limits = limits.map(limit).collect();
        options.at_once = Some(self.at_once).filter(|most| *most > 0);
        options.unlimited = self.unlimited;
    }
}
