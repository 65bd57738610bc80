//! The add-ons that a server installs by default or on request, and the flags that configure them.

pub(crate) mod demo;
pub(crate) mod demo_app;
pub(crate) mod helm_charts;
pub(crate) mod ingress_class;
pub(crate) mod load_balancers;
pub(crate) mod local_storage;
