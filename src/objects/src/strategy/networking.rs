//! Strategies for Ingresses, NetworkPolicies, ServiceCIDRs and IPAddresses.

pub mod addresses;
pub mod ingress;
pub mod policy;
