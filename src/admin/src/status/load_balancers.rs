//! Reports Services of type LoadBalancer that have no address.

use super::events::{message, newest};
use super::pods::GRACE_PERIOD;
use super::report::{Check, Finding};
use crate::requests::{Failure, Requests};
use ingress::controller::handover::is_pending;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Service;
use kube::ResourceExt;
use serde_json::Value;
use std::sync::Arc;

const EVENTS: &str = "/api/v1/events?fieldSelector=involvedObject.kind%3DService%2Ctype%3DWarning";

pub(super) async fn check(api: &Requests, services: Result<&[Arc<Service>], &Failure>) -> Check {
    let mut check = Check::new("load balancers");
    let services = check.read(services).unwrap_or_default();
    let pending: Vec<&Service> = services.iter().map(Arc::as_ref).filter(|service| lacks_address(service)).collect();
    if !pending.is_empty() {
        let events: Value = check.read(api.get(EVENTS).await).unwrap_or_default();
        let events = newest(&events, |event| event["involvedObject"]["uid"].as_str());
        let event = |service: &Service| events.get(service.metadata.uid.as_deref()?).map(|event| message(event));
        let now = Timestamp::now();
        check.findings = pending.into_iter().filter_map(|service| finding(service, event(service), now)).collect();
    }
    check
}

fn lacks_address(service: &Service) -> bool {
    let is_load_balancer = service.spec.as_ref().is_some_and(|spec| spec.type_.as_deref() == Some("LoadBalancer"));
    is_load_balancer && service.metadata.deletion_timestamp.is_none() && is_pending(service)
}

/// `None` for a new Service for which no error is known.
fn finding(service: &Service, event: Option<&str>, now: Timestamp) -> Option<Finding> {
    let mut conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let condition =
        conditions.find(|condition| condition.status == "False").map(|condition| condition.message.as_str());
    let created = service.metadata.creation_timestamp.as_ref();
    let is_new = created.is_some_and(|created| now.duration_since(created.0) <= GRACE_PERIOD);
    let (namespace, name) = (service.namespace().unwrap_or_default(), service.name_any());
    let class = service.spec.as_ref().and_then(|spec| spec.load_balancer_class.as_deref());
    let (why, fix) = match (condition.or(event), class) {
        (Some(why), _) => {
            (format!(": {why}"), "fix that cause, for example with another port or --load-balancer-pool".to_owned())
        }
        (None, _) if is_new => return None,
        (None, Some(class)) => (String::new(), format!("start the controller for the loadBalancerClass {class}")),
        (None, None) => (
            String::new(),
            "check that its ports are free, and that --disable servicelb is not set without a replacement".to_owned(),
        ),
    };
    Some(Finding::new(
        format!("LoadBalancer Service {namespace}/{name} is pending and has no address{why}"),
        format!("{fix}; for details: rk kubectl -n {namespace} describe service {name}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn reports_a_pending_service_when_its_cause_is_known_or_after_a_minute() {
        let metadata = json!({"namespace": "shop", "name": "web", "creationTimestamp": "2026-06-01T00:00:00Z"});
        let spec = json!({"type": "LoadBalancer", "loadBalancerClass": "example.com/lb"});
        let service: Service = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
        assert!(lacks_address(&service) && !lacks_address(&Service::default()));
        let at = |time: &str, event| finding(&service, event, format!("2026-06-01T{time}Z").parse().unwrap());
        assert_eq!(at("00:00:30", None), None);
        assert!(at("00:00:30", Some("port 80 is in use")).unwrap().what.ends_with("has no address: port 80 is in use"));
        assert!(at("00:02:00", None).unwrap().next.contains("loadBalancerClass example.com/lb"));
    }
}
