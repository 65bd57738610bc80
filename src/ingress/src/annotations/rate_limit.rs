//! `limit-rps` and related rate limiting annotations.

use ipnet::IpNet;
use proxy::Limit;
use proxy::internal::Options;

use super::{Outcome, put, ranges};

/// The status that nginx returns to rate-limited clients.
const RATE_LIMITED_STATUS: u16 = 503;

/// The annotations parsed so far.
pub(super) struct RateLimitAnnotations {
    per_second: u32,
    per_minute: u32,
    /// The burst size, as a multiple of the rate.
    burst: u32,
    /// The limit on concurrent requests.
    max_concurrent: u32,
    unlimited: Vec<IpNet>,
}

impl Default for RateLimitAnnotations {
    fn default() -> Self {
        Self { per_second: 0, per_minute: 0, burst: 5, max_concurrent: 0, unlimited: Vec::new() }
    }
}

impl RateLimitAnnotations {
    pub(super) fn take(&mut self, name: &str, value: &str) -> Outcome {
        match name {
            "limit-rps" => put(&mut self.per_second, value.parse().ok()),
            "limit-rpm" => put(&mut self.per_minute, value.parse().ok()),
            "limit-connections" => put(&mut self.max_concurrent, value.parse().ok()),
            "limit-burst-multiplier" => put(&mut self.burst, value.parse().ok().filter(|times| *times > 0)),
            "limit-whitelist" | "limit-allowlist" => put(&mut self.unlimited, ranges(value)),
            _ => Outcome::Unknown,
        }
    }

    pub(super) fn join(self, options: &mut Options) {
        let limits = [(self.per_minute, 60), (self.per_second, 1)].into_iter().filter(|(requests, _)| *requests > 0);
        let limit = |(requests, seconds): (u32, u32)| Limit {
            requests,
            seconds,
            burst: requests.saturating_mul(self.burst),
            status: RATE_LIMITED_STATUS,
        };
        options.rate_limits = limits.map(limit).collect();
        options.max_concurrent_requests = Some(self.max_concurrent).filter(|most| *most > 0);
        options.rate_limit_exemptions = self.unlimited;
    }
}
