//! Strategy for APIServices (aggregated APIs).

use jiff::Timestamp;
use k8s_openapi::kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec};
use serde_json::Value;

use crate::columns::{self, Column};
use crate::defaults::fill_value;
use crate::field::{Errors, Path};
use crate::names;
use crate::status::quote;
use crate::strategy::typed::{Rules, StatusPolicy};
use crate::validation::{check, text};

pub struct ApiServiceRules;

impl Rules for ApiServiceRules {
    type Object = APIService;
    const KNOWN_FINALIZERS: bool = false;
    const STATUS: StatusPolicy = StatusPolicy::Apart;
    const UNCONDITIONAL_UPDATE: bool = false;
    const NAMES: names::NameRule = names::path_segment;
    const COLUMNS: &'static [Column] = columns::cluster::API_SERVICE;

    fn default(service: &mut APIService) {
        if let Some(target) = service.spec.as_mut().and_then(|spec| spec.service.as_mut()) {
            fill_value(&mut target.port, 443);
        }
    }

    fn validate(service: &APIService, errors: &mut Errors) {
        let default = APIServiceSpec::default();
        let spec = service.spec.as_ref().unwrap_or(&default);
        let (group, version) = (text(spec.group.as_ref()), text(spec.version.as_ref()));
        let name = text(service.metadata.name.as_ref());
        if name != format!("{version}.{group}") {
            let path = Path::root("metadata");
            let detail = format!("must be `spec.version+\".\"+spec.group`: {}", quote(&format!("{version}.{group}")));
            errors.invalid(&path.child("name"), name, &detail);
        }
        let path = &Path::root("spec");
        if !group.is_empty() {
            check(errors, &path.child("group"), group, names::dns1123_subdomain(group));
        } else if version != "v1" {
            let detail = "only v1 may have an empty group and it better be legacy kube";
            errors.required(&path.child("group"), detail);
        }
        if version.is_empty() {
            errors.required(&path.child("version"), "");
        } else {
            check(errors, &path.child("version"), version, names::dns1035_label(version));
        }
        let ranges = [
            ("groupPriorityMinimum", spec.group_priority_minimum, 20_000, "must be positive and less than 20000"),
            ("versionPriority", spec.version_priority, 1_000, "must be positive and less than 1000"),
        ];
        for (field, value, max, detail) in ranges {
            if !(1..=max).contains(&value) {
                errors.invalid(&path.child(field), value, detail);
            }
        }
        match &spec.service {
            None => {
                if let Some(bundle) = spec.ca_bundle.as_ref().filter(|bundle| !bundle.0.is_empty()) {
                    let (size, detail) = (bundle.0.len(), "local APIServices may not have a caBundle");
                    errors.invalid(&path.child("caBundle"), &format!("{size} bytes"), detail);
                }
                if spec.insecure_skip_tls_verify == Some(true) {
                    let detail = "local APIServices may not have insecureSkipTLSVerify";
                    errors.invalid(&path.child("insecureSkipTLSVerify"), true, detail);
                }
            }
            Some(target) => {
                for (field, value) in [("service.namespace", &target.namespace), ("service.name", &target.name)] {
                    if text(value.as_ref()).is_empty() {
                        errors.required(&path.child(field), "");
                    }
                }
                let port = target.port.unwrap_or(443);
                for message in names::port_number(port) {
                    errors.invalid(&path.child("service.port"), port, &format!("port is not valid: {message}"));
                }
            }
        }
        if spec.insecure_skip_tls_verify == Some(true) && spec.ca_bundle.as_ref().is_some_and(|b| !b.0.is_empty()) {
            let detail = "may not be true if caBundle is present";
            errors.invalid(&path.child("insecureSkipTLSVerify"), true, detail);
        }
    }

    fn cells(service: &APIService, now: Timestamp) -> Vec<Value> {
        columns::cluster::api_service(service, now)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::strategy::typed::update_errors;

    fn service(group: &str, version: &str, port: i32) -> APIService {
        let target = json!({"namespace": "n", "name": "s", "port": port});
        let spec = json!({"group": group, "version": version, "service": target,
            "groupPriorityMinimum": 100, "versionPriority": 100});
        serde_json::from_value(json!({"metadata": {"name": format!("{version}.{group}")}, "spec": spec})).unwrap()
    }

    #[test]
    fn api_service_needs_group_and_service_port() {
        let found = |service: &APIService| {
            let mut errors = Errors::default();
            ApiServiceRules::validate(service, &mut errors);
            errors.into_vec().iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        assert_eq!(found(&service("metrics.k8s.io", "v1beta1", 443)), [""; 0]);
        let told = "spec.service.port: Invalid value: 0: port is not valid: must be between 1 and 65535, inclusive";
        assert_eq!(found(&service("metrics.k8s.io", "v1beta1", 0)), [told]);
        assert!(found(&service("", "v2", 443))[0].starts_with("spec.group: Required value: only v1 may have"));
        assert!(found(&service("A_B", "v1", 443))[0].starts_with("spec.group: Invalid value: \"A_B\""));
    }

    #[test]
    fn ratchets_invalid_port() {
        let old = service("a.example", "v1", 0);
        let told = |new: &APIService| update_errors::<ApiServiceRules>(new, &old).len();
        assert_eq!((told(&old), told(&service("a.example", "v1", 70_000))), (0, 1));
    }
}
