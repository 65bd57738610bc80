//! Reports device health in pod statuses (`allocatedResourcesStatus`).

use k8s_openapi::api::core::v1::{PodStatus, ResourceHealth, ResourceStatus};

use super::DeviceManager;
use super::allocations::Allocations;

/// Some plugins have one unit per MiB. Listing them all would be useless and would bloat the datastore.
const MAX_REPORTED_DEVICES: usize = 64;

impl DeviceManager {
    /// The pods that have devices.
    pub(crate) fn holders(&self) -> Vec<String> {
        self.state.lock().allocations.holders().cloned().collect()
    }

    pub(super) fn unit_health(&self, id: &str) -> Option<&'static str> {
        let is_healthy = self.state.lock().allocations.units().find(|(_, unit)| unit.id == id)?.1.healthy;
        Some(if is_healthy { "Healthy" } else { "Unhealthy" })
    }

    /// Adds device health to a pod status. A device whose provider reports nothing keeps its previous health.
    pub(crate) fn add_health_to_status(&self, uid: &str, status: &mut PodStatus, previous: &PodStatus) {
        add_health_to_status(&self.state.lock().allocations, uid, status, previous);
    }
}

fn add_health_to_status(allocations: &Allocations, uid: &str, status: &mut PodStatus, previous: &PodStatus) {
    for container in status.container_statuses.iter_mut().flatten() {
        let old = previous.container_statuses.iter().flatten().find(|old| old.name == container.name);
        let old = old.and_then(|old| old.allocated_resources_status.as_ref());
        let previous_health = |resource: &String, id: &String| {
            let of = old?.iter().find(|one| one.name == *resource)?.resources.as_ref()?;
            of.iter().find(|one| one.resource_id == *id)?.health.clone()
        };
        let allocated = allocations.container_allocations(uid, &container.name);
        let reported =
            allocated.iter().filter(|(_, grant)| grant.units.len() <= MAX_REPORTED_DEVICES).map(|(resource, grant)| {
                let health = |id: &String| match allocations.unit(resource, id) {
                    Some(unit) if unit.healthy => "Healthy".to_owned(),
                    Some(_) => "Unhealthy".to_owned(),
                    None => previous_health(resource, id).unwrap_or_else(|| "Unknown".to_owned()),
                };
                let one = |id: &String| ResourceHealth {
                    resource_id: id.clone(),
                    health: Some(health(id)),
                    ..ResourceHealth::default()
                };
                ResourceStatus { name: resource.clone(), resources: Some(grant.units.iter().map(one).collect()) }
            });
        let reported: Vec<_> = reported.collect();
        // A terminated container has released its devices.
        container.allocated_resources_status = if reported.is_empty() { old.cloned() } else { Some(reported) };
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::json;

    use super::super::allocations::DeviceUnit;
    use super::*;

    const GPU: &str = "example.com/gpu";

    #[test]
    fn container_status_reports_device_health() {
        let unit = |id: &str, healthy| DeviceUnit { id: id.to_owned(), healthy, numa: Vec::new() };
        let mut allocations = Allocations::default();
        allocations.set_units(GPU, vec![unit("a", true), unit("b", true)]);
        allocations.allocate("pod", "c", GPU, 2, &BTreeSet::new(), &[]).unwrap();
        let mut last = PodStatus::default();
        let mut reported = |allocations: &Allocations| {
            let statuses = json!({"containerStatuses": [{"name": "c"}, {"name": "other"}]});
            let mut status: PodStatus = serde_json::from_value(statuses).unwrap();
            add_health_to_status(allocations, "pod", &mut status, &last);
            let all = status.container_statuses.clone().unwrap();
            last = status;
            assert_eq!(all[1].allocated_resources_status, None);
            let [of]: [ResourceStatus; 1] = all[0].allocated_resources_status.clone().unwrap().try_into().unwrap();
            let ResourceStatus { name, resources } = of;
            assert_eq!(name, GPU);
            let one = |one: ResourceHealth| format!("{} {}", one.resource_id, one.health.unwrap());
            resources.unwrap().into_iter().map(one).collect::<Vec<_>>()
        };
        assert_eq!(reported(&allocations), ["a Healthy", "b Healthy"]);
        allocations.set_units(GPU, vec![unit("a", true), unit("b", false)]);
        assert_eq!(reported(&allocations), ["a Healthy", "b Unhealthy"]);
        allocations.forget(GPU);
        assert_eq!(reported(&allocations), ["a Healthy", "b Unhealthy"], "the source is away");
        allocations.retain(|_| false);
        assert_eq!(reported(&allocations), ["a Healthy", "b Unhealthy"], "the pod has ended");
    }
}
