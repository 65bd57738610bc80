//! The Ingress and Gateway controller. It translates Ingresses, Gateway API routes and Traefik resources into routes
//! for the `proxy` crate, writes their status, and gets their certificates through ACME.
//!
//! ```text
//! on servers:  controller (watches the API) ─► compile, gateways, traefik ─► table_entries ─┐ GET /rk/v1/ingress
//! on nodes:                                                 proxy::Proxy ◄─ table_entries ◄─┘
//! ```
//!
//! Servers do the translation, so a node receives only the certificates that it serves and no other Secret. Nodes use
//! only [`table_entries`], the wire format. Only [`controller`] and `acme` do I/O.
#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod fuzz;

mod acme;
mod annotations;
pub mod classes;
mod compat;
pub mod compile;
pub mod controller;
pub mod gateways;
pub mod hosts;
pub mod namespace_budgets;
mod reference_grants;
#[doc(hidden)]
pub mod table_entries;
pub mod traefik;
pub mod warnings;

pub use compat::table_delta;
