//! The `scoringStrategy` of upstream's NodeResourcesFit plugin, from a KubeSchedulerConfiguration. Other settings that
//! would change the scheduling are errors.

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::pod_requests::COMPUTE;
use crate::state::{NodeInfo, PodInfo};

const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
const KIND: &str = "KubeSchedulerConfiguration";

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Configuration {
    api_version: String,
    kind: String,
    profiles: Vec<Profile>,
    #[serde(rename = "clientConnection")]
    _client_connection: IgnoredAny,
    #[serde(rename = "leaderElection")]
    _leader_election: IgnoredAny,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Profile {
    scheduler_name: Option<String>,
    plugin_config: Vec<Plugin>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, tag = "name", content = "args")]
enum Plugin {
    NodeResourcesFit(FitArguments),
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct FitArguments {
    scoring_strategy: Option<ScoringStrategy>,
    #[serde(rename = "apiVersion")]
    _api_version: IgnoredAny,
    #[serde(rename = "kind")]
    _kind: IgnoredAny,
}

#[doc(hidden)]
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub struct ScoringStrategy {
    #[serde(rename = "type")]
    kind: StrategyKind,
    #[serde(default)]
    resources: Vec<WeightedResource>,
    #[serde(default)]
    requested_to_capacity_ratio: Ratio,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
enum StrategyKind {
    LeastAllocated,
    MostAllocated,
    RequestedToCapacityRatio,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct WeightedResource {
    name: String,
    /// Zero means one.
    #[serde(default)]
    weight: i64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Ratio {
    shape: Vec<Point>,
}

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Point {
    utilization: i64,
    score: i64,
}

impl ScoringStrategy {
    /// `None` if the configuration sets no strategy.
    pub fn from_configuration(text: &str) -> Result<Option<Self>, String> {
        let document: Value = objects::yaml::configuration(text).map_err(|error| error.to_string())?;
        let configuration: Configuration = serde_json::from_value(document)
            .map_err(|error| format!("{error}; rk supports only the scoringStrategy of NodeResourcesFit"))?;
        if configuration.api_version != API_VERSION || configuration.kind != KIND {
            return Err(format!("the file must have apiVersion: {API_VERSION} and kind: {KIND}"));
        }

        let mut names = configuration.profiles.iter().filter_map(|profile| profile.scheduler_name.as_deref());
        if configuration.profiles.len() > 1 || names.any(|name| name != "default-scheduler") {
            return Err("only one profile is supported, with schedulerName: default-scheduler".to_owned());
        }

        let mut plugins = configuration.profiles.into_iter().flat_map(|profile| profile.plugin_config);
        let Some(Plugin::NodeResourcesFit(arguments)) = plugins.next() else { return Ok(None) };
        if plugins.next().is_some() {
            return Err("pluginConfig lists NodeResourcesFit twice".to_owned());
        }

        arguments.scoring_strategy.map(Self::validated).transpose()
    }

    fn validated(mut self) -> Result<Self, String> {
        if let Some(resource) = self.resources.iter().find(|resource| !(0..=100).contains(&resource.weight)) {
            return Err(format!("the weight of {} must be from 1 to 100", resource.name));
        }

        let shape = &self.requested_to_capacity_ratio.shape;
        if shape.is_empty() == (self.kind == StrategyKind::RequestedToCapacityRatio) {
            return Err(
                "requestedToCapacityRatio.shape is required for the type RequestedToCapacityRatio, and only for it"
                    .to_owned(),
            );
        }
        let is_in_range = |point: &Point| (0..=100).contains(&point.utilization) && (0..=10).contains(&point.score);
        if !shape.iter().all(is_in_range) || !shape.is_sorted_by(|a, b| a.utilization < b.utilization) {
            return Err(
                "in the shape, utilization must increase from 0 to 100, and score must be from 0 to 10".to_owned()
            );
        }

        if self.resources.is_empty() {
            self.resources = COMPUTE.map(|name| WeightedResource { name: name.to_owned(), weight: 1 }).into();
        }
        Ok(self)
    }

    /// The weighted mean of the resources' scores, from 0 to 100.
    pub(crate) fn score(&self, pod: &PodInfo, node: &NodeInfo) -> i64 {
        let mut sum = 0;
        let mut weights = 0;
        for resource in &self.resources {
            let Some(percent) = utilization(&resource.name, pod, node) else { continue };
            let score = match self.kind {
                StrategyKind::LeastAllocated => 100 - percent,
                StrategyKind::MostAllocated => percent,
                StrategyKind::RequestedToCapacityRatio => interpolate(&self.requested_to_capacity_ratio.shape, percent),
            };

            // As upstream, a resource for which the shape gives zero does not count.
            if score > 0 || self.kind != StrategyKind::RequestedToCapacityRatio {
                sum += score * resource.weight.max(1);
                weights += resource.weight.max(1);
            }
        }

        sum.checked_div(weights).unwrap_or_default()
    }
}

/// The requested percentage with the pod. `None` if the node lacks the resource, or if it is an extended resource that the
/// pod does not request.
fn utilization(resource: &str, pod: &PodInfo, node: &NodeInfo) -> Option<i64> {
    let allocatable = &node.capacity.allocatable;
    let (requested, allocatable) = match COMPUTE.iter().position(|name| *name == resource) {
        Some(index) => (node.scored[index] + pod.scored[index], allocatable.compute[index]),
        None if pod.requests.other(resource).is_zero() && resource != "ephemeral-storage" => return None,
        None => (node.requested.other(resource) + pod.requests.other(resource), allocatable.other(resource)),
    };

    let percent = (i128::from(requested.millis()) * 100).checked_div(allocatable.millis().into())?;
    percent.clamp(0, 100).try_into().ok()
}

fn interpolate(shape: &[Point], percent: i64) -> i64 {
    let below = shape.iter().rfind(|point| point.utilization < percent);
    let above = shape.iter().find(|point| point.utilization >= percent);
    let (Some(below), Some(above)) = (below, above) else { return below.or(above).map_or(0, |point| 10 * point.score) };

    let rise = 10 * (above.score - below.score) * (percent - below.utilization);
    10 * below.score + rise / (above.utilization - below.utilization)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::cycle::schedule;
    use crate::cycle::tests::{node, requesting};
    use crate::state::Cluster;

    fn parse(profile: &str) -> Result<Option<ScoringStrategy>, String> {
        let header = format!("apiVersion: {API_VERSION}\nkind: {KIND}\nclientConnection: {{kubeconfig: /k}}");
        ScoringStrategy::from_configuration(&format!("{header}\nprofiles:\n- {profile}\n"))
    }

    fn profile(strategy: &str) -> String {
        format!("pluginConfig: [{{name: NodeResourcesFit, args: {{scoringStrategy: {{{strategy}}}}}}}]")
    }

    #[test]
    fn the_strategy_chooses_the_node() {
        let rising = "type: RequestedToCapacityRatio, \
            requestedToCapacityRatio: {shape: [{utilization: 0, score: 0}, {utilization: 100, score: 10}]}";
        let weighted = "type: MostAllocated, resources: [{name: cpu, weight: 3}, {name: nvidia.com/gpu}]";

        for (strategy, expected) in [("type: LeastAllocated", "empty"), (weighted, "busy"), (rising, "busy")] {
            let mut cluster = Cluster::default();
            ["busy", "empty"].iter().for_each(|name| cluster.set_node(node(name, &json!({}))));
            cluster.place(Arc::new(requesting("old", "1")), "busy");
            cluster.scoring_strategy = parse(&profile(strategy)).unwrap();

            assert_eq!(schedule(&requesting("new", "500m"), &cluster, 0).unwrap(), expected, "{strategy}");
        }
    }

    #[test]
    fn a_shape_is_linear_between_its_points_and_flat_outside() {
        let shape = [Point { utilization: 20, score: 8 }, Point { utilization: 60, score: 4 }];
        assert_eq!([0, 20, 30, 60, 100].map(|percent| interpolate(&shape, percent)), [80, 80, 70, 40, 40]);
    }

    #[test]
    fn a_setting_without_effect_is_an_error() {
        for (profile, reason) in [
            ("plugins: {}".to_owned(), "`plugins`"),
            ("schedulerName: other".to_owned(), "default-scheduler"),
            ("pluginConfig: [{name: NodeAffinity, args: {}}]".to_owned(), "NodeAffinity"),
            (profile("type: Fullest"), "Fullest"),
            (profile("type: RequestedToCapacityRatio"), "shape is required"),
            (profile("type: MostAllocated, resources: [{name: cpu, weight: 101}]"), "weight of cpu"),
        ] {
            assert!(parse(&profile).unwrap_err().contains(reason), "{profile}");
        }
    }
}
