//! Reads a Gateway's settings other than its listeners, and rejects unsupported ones. They are never ignored: a Gateway
//! that requires client certificates must not accept all clients.

use objects::gateway::{FrontendValidation, Gateway, Listener, Reference};
use serde_json::Value;

/// The reason and message of a rejection.
pub(super) type Refusal = (&'static str, &'static str);

const PARAMETERS: Refusal = ("InvalidParameters", "infrastructure.parametersRef is not supported; remove it");
const ADDRESS: Refusal = (
    "UnsupportedAddress",
    "only addresses of type IPAddress are supported, either of the nodes or from --load-balancer-pool",
);
const CLIENTS: Refusal = (
    "UnsupportedValue",
    "client certificate validation is supported only on HTTPS listeners; all connections to this listener are \
     denied",
);

/// Why the whole Gateway is rejected, if it is.
pub(super) fn refusal(gateway: &Gateway) -> Option<Refusal> {
    let is_ip = |address: &Value| address["type"].as_str().is_none_or(|kind| kind == "IPAddress");
    if !gateway.spec.infrastructure["parametersRef"].is_null() {
        return Some(PARAMETERS);
    }
    let mut addresses = gateway.spec.addresses.as_array().into_iter().flatten();
    (!addresses.all(is_ip)).then_some(ADDRESS)
}

/// The requested addresses. Empty means any.
pub(super) fn addresses(gateway: &Gateway) -> Vec<String> {
    let all = gateway.spec.addresses.as_array().into_iter().flatten();
    all.filter_map(|address| address["value"].as_str()).filter(|ip| !ip.is_empty()).map(str::to_owned).collect()
}

/// The raw client validation settings of a listener: its own, or else its port's, or else the Gateway's default.
fn validation<'g>(gateway: &'g Gateway, listener: &'g Listener) -> Option<&'g Value> {
    let own = listener.tls.as_ref().map(|tls| &tls.frontend_validation).filter(|own| !own.is_null());
    let frontend = &gateway.spec.tls["frontend"];
    let mut ports = frontend["perPort"].as_array().into_iter().flatten();
    let port = ports.find(|one| one["port"] == listener.port).map_or(&frontend["default"], |one| &one["tls"]);
    own.or_else(|| Some(&port["validation"]).filter(|port| !port.is_null()))
}

/// The parsed client validation settings, or `None` if there are none.
pub(super) fn frontend(gateway: &Gateway, listener: &Listener) -> Option<serde_json::Result<FrontendValidation>> {
    validation(gateway, listener).map(|wanted| serde_json::from_value(wanted.clone()))
}

/// Why TLS cannot be terminated on the listener, if it cannot.
pub(super) fn tls_refusal(gateway: &Gateway, listener: &Listener) -> Option<Refusal> {
    (listener.protocol != "HTTPS" && validation(gateway, listener).is_some()).then_some(CLIENTS)
}

/// The client certificate to present to backends. An unparsable reference resolves to nothing.
pub(super) fn client_certificate(gateway: &Gateway) -> Option<Reference> {
    let to = &gateway.spec.tls["backend"]["clientCertificateRef"];
    (!to.is_null()).then(|| serde_json::from_value(to.clone()).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn gateway(spec: Value) -> Gateway {
        serde_json::from_value(json!({ "spec": spec })).unwrap()
    }

    #[test]
    fn rejects_unsupported_gateway_settings() {
        for (spec, wanted) in [
            (json!({}), None),
            (json!({"infrastructure": {"labels": {"a": "b"}}, "addresses": [{"value": "10.0.0.1"}]}), None),
            (json!({"infrastructure": {"parametersRef": {"kind": "Pool", "name": "a"}}}), Some(PARAMETERS)),
            (json!({"addresses": [{"type": "IPAddress"}, {"type": "Hostname", "value": "a.b"}]}), Some(ADDRESS)),
        ] {
            assert_eq!(refusal(&gateway(spec.clone())), wanted, "{spec}");
        }
        assert_eq!(
            addresses(&gateway(json!({"addresses": [{"type": "IPAddress"}, {"value": "10.0.0.1"}]}))),
            ["10.0.0.1"]
        );
    }

    #[test]
    fn client_validation_is_per_listener_port_or_gateway() {
        let of = |name: &str| json!({"caCertificateRefs": [{"kind": "ConfigMap", "name": name}]});
        let ports = json!([{"port": 8443, "tls": {}}, {"port": 9443, "tls": {"validation": of("port")}}]);
        let all = gateway(json!({"tls": {"frontend": {"default": {"validation": of("all")}, "perPort": ports}}}));
        let listener = |port: i32, protocol: &str, own: Value| -> Listener {
            let listener = json!({"port": port, "protocol": protocol, "tls": {"frontendValidation": own}});
            serde_json::from_value(listener).unwrap()
        };
        let asked = |gateway: &Gateway, port, own| {
            let wanted = frontend(gateway, &listener(port, "HTTPS", own))?.unwrap();
            wanted.ca_certificate_refs.into_iter().next().map(|to| to.name)
        };
        for (port, own, wanted) in [
            (443, Value::Null, Some("all")),
            (8443, Value::Null, None),
            (9443, Value::Null, Some("port")),
            (9443, of("own"), Some("own")),
        ] {
            assert_eq!(asked(&all, port, own).as_deref(), wanted, "{port}");
        }
        assert_eq!(asked(&gateway(json!({})), 443, Value::Null), None);
        let refused = |protocol: &str| tls_refusal(&all, &listener(443, protocol, Value::Null));
        assert_eq!([refused("HTTPS"), refused("TLS")], [None, Some(CLIENTS)], "who cannot ask lets nobody in");
    }
}
