//! Network policies.

use ipnet::IpNet;
use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort, NetworkPolicySpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use crate::columns::{self, Column};
use crate::defaults::fill;
use crate::field::{Errors, Path};
use crate::strategy::typed::{Generation, Rules};
use crate::validation::{check, labels, one_of, pod, shown};
use crate::{names, warnings};

pub struct NetworkPolicyRules;

impl Rules for NetworkPolicyRules {
    type Object = NetworkPolicy;
    const GENERATION: Generation = Generation::Spec;
    const COLUMNS: &'static [Column] = columns::network::NETWORK_POLICY;

    fn default(policy: &mut NetworkPolicy) {
        let spec = policy.spec.get_or_insert_default();
        spec.pod_selector.get_or_insert_default();
        if spec.policy_types.as_ref().is_none_or(Vec::is_empty) {
            let mut types = vec!["Ingress".to_owned()];
            if spec.egress.as_ref().is_some_and(|rules| !rules.is_empty()) {
                types.push("Egress".to_owned());
            }
            spec.policy_types = Some(types);
        }
        let ingress = spec.ingress.iter_mut().flatten().flat_map(|rule| rule.ports.iter_mut().flatten());
        let egress = spec.egress.iter_mut().flatten().flat_map(|rule| rule.ports.iter_mut().flatten());
        ingress.chain(egress).for_each(|port| fill(&mut port.protocol, "TCP"));
    }

    fn validate(policy: &NetworkPolicy, errors: &mut Errors) {
        let default = NetworkPolicySpec::default();
        let spec = policy.spec.as_ref().unwrap_or(&default);
        let path = &Path::root("spec");
        labels::selector(errors, &path.child("podSelector"), spec.pod_selector.as_ref());
        let ingress = path.child("ingress");
        for (n, rule) in spec.ingress.iter().flatten().enumerate() {
            let path = ingress.index(n);
            ports(errors, &path.child("ports"), rule.ports.as_deref().unwrap_or_default());
            peers(errors, &path.child("from"), rule.from.as_deref().unwrap_or_default());
        }
        let egress = path.child("egress");
        for (n, rule) in spec.egress.iter().flatten().enumerate() {
            let path = egress.index(n);
            ports(errors, &path.child("ports"), rule.ports.as_deref().unwrap_or_default());
            peers(errors, &path.child("to"), rule.to.as_deref().unwrap_or_default());
        }
        let types = spec.policy_types.as_deref().unwrap_or_default();
        let path = path.child("policyTypes");
        if types.len() > 2 {
            return errors.invalid(&path, shown(&types), "may not specify more than two policyTypes");
        }
        for (n, kind) in types.iter().enumerate() {
            one_of(errors, &path.index(n), kind, &["Ingress", "Egress"]);
        }
    }

    fn warnings(policy: &NetworkPolicy, _old: Option<&Self::Object>) -> Vec<String> {
        warnings::network_policy(policy)
    }

    fn cells(policy: &NetworkPolicy, now: Timestamp) -> Vec<Value> {
        columns::network::network_policy(policy, now)
    }
}

fn ports(errors: &mut Errors, path: &Path<'_>, ports: &[NetworkPolicyPort]) {
    for (n, item) in ports.iter().enumerate() {
        let path = path.index(n);
        let protocol = item.protocol.as_deref().unwrap_or_default();
        one_of(errors, &path.child("protocol"), protocol, &["TCP", "UDP", "SCTP"]);
        if let Some(number) = &item.port {
            pod::port(errors, &path.child("port"), number);
        }
        let Some(end) = item.end_port else { continue };
        match &item.port {
            None => {
                errors.invalid(&path.child("endPort"), end, "may not be specified when `port` is not specified");
            }
            Some(IntOrString::String(_)) => {
                errors.invalid(&path.child("endPort"), end, "may not be specified when `port` is non-numeric");
            }
            Some(IntOrString::Int(start)) if end < *start => {
                errors.invalid(&path.child("endPort"), end, "must be greater than or equal to `port`");
            }
            Some(IntOrString::Int(_)) => {
                for message in names::port_number(end) {
                    errors.invalid(&path.child("endPort"), end, &message);
                }
            }
        }
    }
}

fn peers(errors: &mut Errors, path: &Path<'_>, peers: &[NetworkPolicyPeer]) {
    for (n, peer) in peers.iter().enumerate() {
        let path = &path.index(n);
        labels::selector(errors, &path.child("podSelector"), peer.pod_selector.as_ref());
        labels::selector(errors, &path.child("namespaceSelector"), peer.namespace_selector.as_ref());
        let selects = peer.pod_selector.is_some() || peer.namespace_selector.is_some();
        match &peer.ip_block {
            None if !selects => errors.required(path, "must specify a peer"),
            Some(_) if selects => errors.forbidden(path, "may not specify both ipBlock and another peer"),
            Some(block) => ip_block(errors, &path.child("ipBlock"), &block.cidr, block.except.as_deref()),
            None => {}
        }
    }
}

fn ip_block(errors: &mut Errors, path: &Path<'_>, cidr: &str, except: Option<&[String]>) {
    if cidr.is_empty() {
        return errors.required(&path.child("cidr"), "");
    }
    check(errors, &path.child("cidr"), cidr, names::cidr(cidr));
    let Ok(net) = cidr.parse::<IpNet>() else { return };
    let path = path.child("except");
    for (n, text) in except.unwrap_or_default().iter().enumerate() {
        check(errors, &path.index(n), text, names::cidr(text));
        let is_within = |inner: IpNet| net.contains(&inner) && net.prefix_len() < inner.prefix_len();
        if text.parse::<IpNet>().is_ok_and(|inner| !is_within(inner)) {
            errors.invalid(&path.index(n), text, "must be a strict subset of `cidr`");
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use crate::strategy::{Context, Part, strategy_for};

    fn policy(block: &Value) -> Value {
        json!({"metadata": {"name": "p", "namespace": "n"}, "spec": {"ingress": [{"from": [{"ipBlock": block}]}]}})
    }

    #[test]
    fn cidr_and_port_errors_match_upstream() {
        let strategy = strategy_for("networking.k8s.io", "v1", "NetworkPolicy").unwrap();
        let refused = |object: Value| {
            let told = strategy.create(object, &Context::sample(Some("n"))).err();
            told.map(|status| status.message().replace("NetworkPolicy.networking.k8s.io \"p\" is invalid: ", ""))
                .unwrap_or_default()
        };
        let at = "spec.ingress[0].from[0].ipBlock";
        for (block, why) in [
            (json!({"cidr": "192.168.0.0/16", "except": ["192.168.3.0/24"]}), String::new()),
            (
                json!({"cidr": "192.168.1.5/24"}),
                format!(
                    "{at}.cidr: Invalid value: \"192.168.1.5/24\": must not have bits set beyond the prefix length"
                ),
            ),
            (
                json!({"cidr": "::ffff:10.0.0.0/104"}),
                format!("{at}.cidr: Invalid value: \"::ffff:10.0.0.0/104\": must not have an IPv4-mapped IPv6 address"),
            ),
            (
                json!({"cidr": "10.0.0.0/16", "except": ["10.0.0.0/16"]}),
                format!("{at}.except[0]: Invalid value: \"10.0.0.0/16\": must be a strict subset of `cidr`"),
            ),
        ] {
            assert_eq!(refused(policy(&block)), why);
        }
        let mut ports = policy(&json!({"cidr": "10.0.0.0/16"}));
        ports["spec"]["ingress"][0]["ports"] = json!([{"endPort": 9}]);
        let why =
            "spec.ingress[0].ports[0].endPort: Invalid value: 9: may not be specified when `port` is not specified";
        assert_eq!(refused(ports), why);
    }

    #[test]
    fn ratchets_invalid_cidr_at_any_position() {
        let strategy = strategy_for("networking.k8s.io", "v1", "NetworkPolicy").unwrap();
        let mut old = policy(&json!({"cidr": "192.168.1.5/24"}));
        old["metadata"]["resourceVersion"] = json!("1");
        let old = strategy.decode(old).unwrap();
        let update = |first: &str| {
            let mut new = old.clone();
            let added = json!({"from": [{"ipBlock": {"cidr": first}}]});
            new["spec"]["ingress"].as_array_mut().unwrap().insert(0, added);
            strategy.update(Part::Main, new, &old, &Context::sample(Some("n"))).is_ok()
        };
        assert!(update("10.0.0.0/8") && !update("10.0.0.1/8"));
    }
}
