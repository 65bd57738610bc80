//! rk's nftables table for Services, node ports, host ports and masquerading.
//!
//! [`render`] turns inputs into a [`model::Ruleset`], and [`diff`] turns two rulesets into changes. [`port_conflicts`]
//! decides who gets a contested port. [`encode`] converts changes to netlink, and [`apply`] holds the socket and the
//! last applied ruleset. [`incremental`] renders only the Services that have changed. Other programs' tables are handled
//! by [`crate::host_firewall`].

mod affinity;
pub(crate) mod apply;
pub(crate) mod diff;
pub(crate) mod encode;
pub(crate) mod incremental;
pub(crate) mod model;
pub(crate) mod port_conflicts;
pub(crate) mod render;
