//! The Traefik kinds that are watched with an unparsed spec.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use objects::traefik::{IngressRoute, IngressRouteSpec};
use serde::Deserialize;
use serde_json::Value;

macro_rules! resources {
    ($($(#[$doc:meta])* $name:ident: $kind:literal, $plural:literal;)+) => {$(
        $(#[$doc])*
        #[derive(Clone, Debug, Default, Deserialize)]
        #[serde(default)]
        pub(crate) struct $name {
            pub(crate) metadata: ObjectMeta,
            pub(crate) spec: Value,
        }

        impl k8s_openapi::Resource for $name {
            const API_VERSION: &'static str = "traefik.io/v1alpha1";
            const GROUP: &'static str = "traefik.io";
            const KIND: &'static str = $kind;
            const VERSION: &'static str = "v1alpha1";
            const URL_PATH_SEGMENT: &'static str = $plural;
            type Scope = k8s_openapi::NamespaceResourceScope;
        }

        impl k8s_openapi::Metadata for $name {
            type Ty = ObjectMeta;

            fn metadata(&self) -> &ObjectMeta {
                &self.metadata
            }

            fn metadata_mut(&mut self) -> &mut ObjectMeta {
                &mut self.metadata
            }
        }
    )+};
}

resources! {
    /// An IngressRoute with the fields that [`IngressRoute`] lacks, such as `serversTransport`.
    RawIngressRoute: "IngressRoute", "ingressroutes";
    /// TLS settings and timeouts for connections to backends.
    ServersTransport: "ServersTransport", "serverstransports";
    /// A weighted, mirrored or failover combination of Services.
    TraefikService: "TraefikService", "traefikservices";
}

impl RawIngressRoute {
    /// `None` if a field has the wrong type.
    pub(crate) fn parsed(&self) -> Option<IngressRoute> {
        let spec = IngressRouteSpec::deserialize(&self.spec).ok()?;
        Some(IngressRoute { metadata: self.metadata.clone(), spec })
    }
}
