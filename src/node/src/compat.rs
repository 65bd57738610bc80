//! Deprecated aliases that keep the public paths of earlier releases working. Do not use them in this workspace.
//!
//! Each module here is re-exported by the module that used to define its items.

pub(crate) mod root {
    #[deprecated(note = "use `node::network::dns`")]
    pub use crate::network::dns;
    #[deprecated(note = "use `node::network::family`")]
    pub use crate::network::family;
    #[deprecated(note = "use `node::network::policies`")]
    pub use crate::network::policies;
    #[deprecated(note = "use `node::network::services`")]
    pub use crate::network::services;

    #[deprecated(note = "use the `ingress` crate")]
    pub mod ingress {
        pub use ::ingress::{budgets, classes, compile, gateways, hosts, pieces, traefik};
    }
}

pub(crate) mod dns {
    #[deprecated(note = "`Node::start` starts the DNS server")]
    pub fn start(node: &crate::Node) {
        crate::network::dns::spawn(&node.subsystems.dns);
    }
}

pub(crate) mod services {
    #[deprecated(note = "`Node::start` starts the Service proxy")]
    pub fn start(node: &crate::Node) {
        crate::network::services::spawn(&node.subsystems.services);
    }
}

pub(crate) mod port {
    #[deprecated(note = "use `Node::serve_kubelet_port`")]
    pub fn start(node: &crate::Node, authority: crate::http::port::Authority) {
        node.serve_kubelet_port(authority);
    }
}

pub(crate) mod endpoints {
    #[deprecated(note = "use `objects::endpoints`")]
    pub use objects::endpoints::{Slices, address, is_ready, is_serving, is_serving_and_terminating};
}
