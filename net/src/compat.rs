//! Deprecated names from earlier releases. The modules that had them re-export them. New code must not use them.

#[deprecated(note = "use `egress::is_special`")]
pub use egress::is_special;

#[deprecated(note = "use the `proxy` crate")]
pub mod ingress {
    #[deprecated(note = "use `proxy::BackendTlsConfig`")]
    pub use proxy::BackendTlsConfig as Secured;
    #[deprecated(note = "use `proxy::BasicAuthConfig`")]
    pub use proxy::BasicAuthConfig as SignIn;
    #[deprecated(note = "use `proxy::ClientAuthConfig`")]
    pub use proxy::ClientAuthConfig as Clients;
    #[deprecated(note = "use `proxy::ClientAuthMode`")]
    pub use proxy::ClientAuthMode as Demand;
    #[deprecated(note = "use `proxy::ErrorPagesConfig`")]
    pub use proxy::ErrorPagesConfig as Pages;
    #[deprecated(note = "use `proxy::ExternalAuthConfig`")]
    pub use proxy::ExternalAuthConfig as Inquiry;
    #[deprecated(note = "use `proxy::HeaderEdits`")]
    pub use proxy::HeaderEdits as Edits;
    #[deprecated(note = "use `proxy::L4Protocol`")]
    pub use proxy::L4Protocol as Bare;
    #[deprecated(note = "use `proxy::NO_CLIENTS`")]
    pub use proxy::NO_CLIENTS as NOBODY;
    #[deprecated(note = "use `proxy::ProxyListener`")]
    pub use proxy::ProxyListener as Door;
    #[deprecated(note = "use `proxy::RegexRedirect`")]
    pub use proxy::RegexRedirect as Move;
    #[deprecated(note = "use `proxy::RewriteStep`")]
    pub use proxy::RewriteStep as Step;
    #[deprecated(note = "use `proxy::SubjectFilter`")]
    pub use proxy::SubjectFilter as Named;
    #[deprecated(note = "use `proxy::TlsProtocolConfig`")]
    pub use proxy::TlsProtocolConfig as Security;
    #[deprecated(note = "use `proxy::TunnelAccess`")]
    pub use proxy::TunnelAccess as Gate;
    #[deprecated(note = "use `proxy::UrlRedirect`")]
    pub use proxy::UrlRedirect as Elsewhere;
    #[deprecated(note = "use `proxy::has_ca_certificate`")]
    pub use proxy::has_ca_certificate as has_authority;
    #[deprecated(note = "use `proxy::is_acme_challenge_path`")]
    pub use proxy::is_acme_challenge_path as is_for_proofs;
    #[deprecated(note = "use `proxy::is_supported_password_hash`")]
    pub use proxy::is_supported_password_hash as is_known_password;

    pub use proxy::*;
}

#[deprecated(note = "use `net::AdminRuleAction`")]
pub use crate::AdminRuleAction as Verdict;
#[deprecated(note = "use `net::AdminRuleGroup`")]
pub use crate::AdminRuleGroup as Step;
#[deprecated(note = "use `net::AdminRuleList`")]
pub use crate::AdminRuleList as Ruling;
#[deprecated(note = "use `net::FirewallConflict`")]
pub use crate::FirewallConflict as Hindrance;
#[deprecated(note = "use `net::Ipv6Cidrs`")]
pub use crate::Ipv6Cidrs as Second;
#[deprecated(note = "use `net::MissingFeature`")]
pub use crate::MissingFeature as Missing;
#[deprecated(note = "use `net::PodAdminTiers`")]
pub use crate::PodAdminTiers as Rulings;
#[deprecated(note = "use `net::placeholder_cidr`")]
pub use crate::placeholder_cidr as places;

/// Former items of [`crate::cni`].
pub(crate) mod in_cni {
    #[deprecated(note = "use `net::cni::AttachedInterface`")]
    pub use crate::cni::AttachedInterface as Wired;
    #[deprecated(note = "use `net::cni::NetworkAttachment`")]
    pub use crate::cni::NetworkAttachment as Wire;
}

/// Former items of [`crate::dns`].
pub(crate) mod in_dns {
    #[deprecated(note = "use `net::dns::DnsMetrics`")]
    pub use crate::dns::DnsMetrics as Figures;
    #[deprecated(note = "use `net::dns::FixedRecord`")]
    pub use crate::dns::FixedRecord as Common;
    #[deprecated(note = "use `net::dns::FixedResponse`")]
    pub use crate::dns::FixedResponse as Refusal;
}

/// Former names of methods and associated constants.
mod methods {
    use crate::Bandwidth;
    use crate::FirewallConflict;
    use crate::Net;
    use crate::NetError;
    use crate::dns::Dns;
    use crate::dns::DnsMetrics;
    use std::path::Path;

    impl Net {
        #[deprecated(note = "use `firewall_conflicts`")]
        pub fn hindrances(&self) -> tokio::sync::watch::Receiver<Vec<FirewallConflict>> {
            self.firewall_conflicts()
        }

        #[deprecated(note = "use `limit_bandwidth`")]
        pub async fn slow_down(&self, pod_id: &str, netns: &Path, limits: Bandwidth) -> Result<(), NetError> {
            self.limit_bandwidth(pod_id, netns, limits).await
        }
    }

    impl Dns {
        #[deprecated(note = "use `metrics`")]
        pub fn figures(&self) -> DnsMetrics {
            self.metrics()
        }
    }
}
