//! Integration tests of the API server. Each starts a server with its own store, and uses the in-process transport, TLS
//! or the real kubectl.
#![expect(clippy::unwrap_used, clippy::panic, reason = "these are tests outside of any cfg(test)")]

mod admission;
mod aggregation;
mod allocation;
mod audit;
mod authorization;
mod authorization_bypasses;
mod browsers;
mod client_compatibility;
mod cluster;
mod connections;
mod custom_resources;
mod encryption;
mod expensive_requests;
mod external_authentication;
mod fairness;
mod flood;
mod high_availability;
mod json_shape;
mod kubectl;
mod large_objects;
mod lists;
mod measure;
mod mock_services;
mod nodes;
mod non_resource;
mod objects;
mod policies;
mod quota;
mod request_limits;
mod resource_claims;
mod resource_metrics;
mod server;
mod storage_quota;
mod streams;
mod volumes;
mod watches;
mod webhooks;
