//! Names and types of earlier releases. The modules that had them re-export them. New code must not use them.

mod compile;
pub mod table_delta;

/// Former items of [`crate::compile`].
pub(crate) mod in_compile {
    pub use super::compile::{Compiled, compile};
    #[deprecated(note = "use `ingress::compile::AcmeCertificate`")]
    pub use crate::compile::AcmeCertificate as Wanted;
    #[deprecated(note = "use `ingress::compile::AcmeIssuer`")]
    pub use crate::compile::AcmeIssuer as Authority;
    #[deprecated(note = "use `ingress::compile::CompileInputs`")]
    pub use crate::compile::CompileInputs as Around;
}

/// Former items of [`crate::gateways`].
pub(crate) mod in_gateways {
    #[deprecated(note = "use `ingress::gateways::ReservedPorts`")]
    pub use crate::gateways::ReservedPorts as OwnPorts;
    #[deprecated(note = "use `ingress::gateways::StatusUpdate`")]
    pub use crate::gateways::StatusUpdate as Finding;
    #[deprecated(note = "use `ingress::gateways::gateway_service_name`")]
    pub use crate::gateways::gateway_service_name as entrance;
    #[deprecated(note = "use `ingress::gateways::requested_addresses`")]
    pub use crate::gateways::requested_addresses as wishes;
}

/// Former names of methods and associated constants.
mod methods {
    use crate::gateways::StatusUpdate;
    use crate::hosts::Hosts;
    use crate::namespace_budgets::Budgets;
    use crate::namespace_budgets::Patterns;
    use crate::traefik::Traefik;
    use serde_json::Value;
    use std::collections::BTreeSet;

    impl StatusUpdate {
        #[deprecated(note = "use `status_with_addresses`")]
        pub fn reached_at(&self, nodes: &[&str]) -> Value {
            self.status_with_addresses(nodes)
        }

        #[deprecated(note = "use `with_unavailable_ports`")]
        pub fn without(&self, closed: &BTreeSet<i32>) -> Self {
            self.with_unavailable_ports(closed)
        }
    }

    impl Hosts {
        #[deprecated(note = "use `with_traefik`")]
        pub fn and(self, traefik: &Traefik) -> Self {
            self.with_traefik(traefik)
        }
    }

    impl Budgets {
        #[deprecated(note = "use `with_patterns`")]
        pub fn knowing(before: Patterns) -> Self {
            Self::with_patterns(before)
        }

        #[deprecated(note = "use `into_patterns`")]
        pub fn known(self) -> Patterns {
            self.into_patterns()
        }
    }
}
