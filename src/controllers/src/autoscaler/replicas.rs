//! The HPA replica calculator. No I/O. The rules for unready, new and metric-less pods, and the test cases, follow
//! upstream.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::PodSpec;
use objects::pods::CachedPod;
use objects::resources;

use crate::pods;

/// The CPU initialization period: a younger pod's usage may reflect only its startup.
const INITIALIZATION: SignedDuration = SignedDuration::from_mins(5);
/// The initial readiness delay: a pod that became unready within it has never been ready.
const FIRST_READINESS: SignedDuration = SignedDuration::from_secs(30);

/// One pod's metric, in milli-units.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PodMetric {
    pub(super) value: i64,
    pub(super) at: Timestamp,
    pub(super) window: SignedDuration,
}

/// By the pod's name.
pub(super) type PodMetrics = BTreeMap<String, PodMetric>;

/// How far the usage ratio may deviate from the target without causing scaling.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tolerances {
    pub(super) down: f64,
    pub(super) up: f64,
}

impl Tolerances {
    fn cover(self, ratio: f64) -> bool {
        1.0 - self.down <= ratio && ratio <= 1.0 + self.up
    }
}

/// The target's pods and its current `spec.replicas`.
#[derive(Clone, Copy, Debug)]
pub(super) struct CurrentScale<'p> {
    pub(super) replicas: i32,
    pub(super) pods: &'p [Arc<CachedPod>],
    pub(super) tolerances: Tolerances,
    pub(super) now: Timestamp,
}

/// Why no count can be computed, in upstream's wording.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CalculationError {
    #[error("no pods returned by selector while calculating replica count")]
    Pods,
    #[error("did not receive metrics for targeted pods (pods might be unready)")]
    ReadyPods,
    #[error("no metrics returned matched known pods")]
    KnownPods,
    #[error("missing request for {resource} in container {container} of Pod {pod}")]
    Request { resource: String, container: String, pod: String },
    #[error("missing pod-level request for {resource} in Pod {pod}")]
    PodRequest { resource: String, pod: String },
}

/// Replicas for a target in percent of requests.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct UtilizationReplicas {
    pub(super) replicas: i32,
    pub(super) percent: i32,
    pub(super) average: i64,
}

/// Replicas for a utilization target: a percentage of the requests of the pods, or of one container in each.
pub(super) fn by_utilization(
    present: &CurrentScale<'_>,
    metrics: PodMetrics,
    resource: &str,
    container: Option<&str>,
    target: i32,
) -> Result<UtilizationReplicas, CalculationError> {
    let groups = PodGroups::classify(present, &metrics, resource == "cpu")?;
    let requests: BTreeMap<&str, i64> = present
        .pods
        .iter()
        .map(|pod| Ok((pods::name(pod), request(pod, resource, container)?)))
        .collect::<Result<_, CalculationError>>()?;
    let values = groups.countable(metrics)?;
    let percent = |values: &Values| {
        let known = values.iter().filter_map(|(pod, value)| Some((*value, *requests.get(pod.as_str())?)));
        let (used, requested) =
            known.fold((0_i64, 0_i64), |sum, one| (sum.0.saturating_add(one.0), sum.1.saturating_add(one.1)));
        used.saturating_mul(100).checked_div(requested).ok_or(CalculationError::KnownPods)
    };
    let ratio = |values: &Values| -> Result<f64, CalculationError> { Ok(percent(values)? as f64 / f64::from(target)) };
    let known: Vec<i64> =
        values.iter().filter(|(pod, _)| requests.contains_key(pod.as_str())).map(|(_, value)| *value).collect();
    let (shown, average) = (percent(&values)?, average(&known));
    // Assume that a pod without metrics uses its full request, or the target if that is higher.
    let assumed = |pod: &str| requests.get(pod).copied().unwrap_or(0).saturating_mul(i64::from(target.max(100))) / 100;
    let replicas = groups.replica_count(present, values, &ratio, &assumed)?;
    Ok(UtilizationReplicas { replicas, percent: i32::try_from(shown).unwrap_or(i32::MAX), average })
}

/// For a per-pod average target; also returns the current average. Only CPU usage is discounted during pod startup.
pub(super) fn by_average(
    present: &CurrentScale<'_>,
    metrics: PodMetrics,
    is_cpu: bool,
    target: i64,
) -> Result<(i32, i64), CalculationError> {
    let groups = PodGroups::classify(present, &metrics, is_cpu)?;
    let values = groups.countable(metrics)?;
    let mean = |values: &Values| average(&values.values().copied().collect::<Vec<_>>());
    let shown = mean(&values);
    let replicas =
        groups.replica_count(present, values, &|values| Ok(mean(values) as f64 / target as f64), &|_| target)?;
    Ok((replicas, shown))
}

/// Replicas for a target that is a total over all pods. At zero replicas, the count follows from the usage ratio alone.
pub(super) fn by_total(present: &CurrentScale<'_>, usage: i64, target: i64) -> Result<i32, CalculationError> {
    let ratio = usage as f64 / target as f64;
    if present.replicas == 0 {
        return Ok(ceil(ratio));
    }
    if present.tolerances.cover(ratio) {
        return Ok(present.replicas);
    }
    if present.pods.is_empty() {
        return Err(CalculationError::Pods);
    }
    let ready = present.pods.iter().filter(|pod| pods::phase(pod) == "Running" && pods::is_ready(pod)).count();
    Ok(ceil(ratio * ready as f64))
}

/// For a per-pod target of an object or external metric; also returns the current average.
pub(super) fn by_per_pod_value(replicas: i32, tolerances: Tolerances, usage: i64, target: i64) -> (i32, i64) {
    if replicas == 0 {
        return (ceil(usage as f64 / target as f64), 0);
    }
    let ratio = usage as f64 / (target as f64 * f64::from(replicas));
    let wanted = if tolerances.cover(ratio) { replicas } else { ceil(usage as f64 / target as f64) };
    (wanted, i64::from(ceil(usage as f64 / f64::from(replicas))))
}

#[expect(clippy::cast_possible_truncation, reason = "the value was brought into range")]
fn ceil(value: f64) -> i32 {
    value.ceil().clamp(0.0, f64::from(i32::MAX)) as i32
}

fn average(values: &[i64]) -> i64 {
    let count = i64::try_from(values.len()).unwrap_or(i64::MAX);
    let sum = values.iter().copied().fold(0, i64::saturating_add);
    sum.checked_div(count).unwrap_or(0)
}

/// The pod's request in milli-units: the pod-level request if set, else the sum over containers and sidecars.
fn request(pod: &CachedPod, resource: &str, container: Option<&str>) -> Result<i64, CalculationError> {
    let empty = PodSpec::default();
    let spec = pod.spec.as_deref().unwrap_or(&empty);
    let own = |name: &str| CalculationError::Request {
        resource: resource.to_owned(),
        container: name.to_owned(),
        pod: pods::name(pod).to_owned(),
    };
    let whole = spec.resources.as_ref().and_then(|own| own.requests.as_ref()).is_some_and(|all| !all.is_empty());
    if whole && container.is_none() {
        let all = resources::pod_requests(spec);
        let missing =
            || CalculationError::PodRequest { resource: resource.to_owned(), pod: pods::name(pod).to_owned() };
        return all.get(resource).map(|amount| amount.millis()).ok_or_else(missing);
    }
    let beside = spec.init_containers.iter().flatten().filter(|container| resources::is_sidecar(container));
    let mut sum = 0;
    for one in spec.containers.iter().chain(beside).filter(|one| container.is_none_or(|name| name == one.name)) {
        let requests = one.resources.as_ref().and_then(|own| own.requests.as_ref());
        let amount = requests.and_then(|requests| requests.get(resource)).ok_or_else(|| own(&one.name))?;
        sum = i64::saturating_add(sum, objects::quantity::Quantity::of(amount).millis());
    }
    Ok(sum)
}

/// Amounts by the pod's name.
type Values = BTreeMap<String, i64>;

/// Pods grouped by how their metrics are treated.
#[derive(Debug, Default, PartialEq, Eq)]
struct PodGroups {
    ready: usize,
    /// Their metrics are not representative.
    unready: BTreeSet<String>,
    /// They have no metrics.
    missing: BTreeSet<String>,
    /// They are terminating or failed.
    ignored: BTreeSet<String>,
}

impl PodGroups {
    fn classify(present: &CurrentScale<'_>, metrics: &PodMetrics, is_cpu: bool) -> Result<PodGroups, CalculationError> {
        if present.pods.is_empty() {
            return Err(CalculationError::Pods);
        }
        let mut groups = PodGroups::default();
        for pod in present.pods {
            let name = pods::name(pod).to_owned();
            match metrics.get(&name) {
                _ if pods::is_terminating(pod) || pods::is_failed(pod) => groups.ignored.insert(name),
                _ if pods::phase(pod) == "Pending" => groups.unready.insert(name),
                None => groups.missing.insert(name),
                Some(metric) if is_cpu && is_unready(pod, metric, present.now) => groups.unready.insert(name),
                Some(_) => {
                    groups.ready += 1;
                    true
                }
            };
        }
        Ok(groups)
    }

    /// The metric values that are included in the calculation.
    fn countable(&self, mut metrics: PodMetrics) -> Result<Values, CalculationError> {
        metrics.retain(|pod, _| !self.unready.contains(pod) && !self.ignored.contains(pod));
        if metrics.is_empty() {
            return Err(CalculationError::ReadyPods);
        }
        Ok(metrics.into_iter().map(|(pod, metric)| (pod, metric.value)).collect())
    }

    /// The replica count that brings the usage ratio to 1. Pods without metrics may only dampen the change, never
    /// increase or reverse it.
    fn replica_count(
        &self,
        present: &CurrentScale<'_>,
        mut values: Values,
        ratio: &dyn Fn(&Values) -> Result<f64, CalculationError>,
        assumed: &dyn Fn(&str) -> i64,
    ) -> Result<i32, CalculationError> {
        let (current, tolerances) = (present.replicas, present.tolerances);
        let first = ratio(&values)?;
        let grows_beside_unready = !self.unready.is_empty() && first > 1.0;
        if !grows_beside_unready && self.missing.is_empty() {
            return Ok(if tolerances.cover(first) { current } else { ceil(first * self.ready as f64) });
        }
        if first < 1.0 {
            values.extend(self.missing.iter().map(|pod| (pod.clone(), assumed(pod))));
        } else if first > 1.0 {
            values.extend(self.missing.iter().chain(&self.unready).map(|pod| (pod.clone(), 0)));
        }
        let second = ratio(&values)?;
        if tolerances.cover(second) || (first < 1.0 && second > 1.0) || (first > 1.0 && second < 1.0) {
            return Ok(current);
        }
        let wanted = ceil(second * values.len() as f64);
        let turns = (second < 1.0 && wanted > current) || (second > 1.0 && wanted < current);
        Ok(if turns { current } else { wanted })
    }
}

/// Whether the pod's CPU usage is not representative yet.
fn is_unready(pod: &CachedPod, metric: &PodMetric, now: Timestamp) -> bool {
    let started = pod.status.as_ref().and_then(|status| status.start_time.as_ref()).map(|time| time.0);
    let condition = pods::conditions(pod).iter().find(|condition| condition.type_ == "Ready");
    let (Some(started), Some(condition)) = (started, condition) else { return true };
    let (is_false, changed) =
        (condition.status == "False", condition.last_transition_time.as_ref().map_or(started, |time| time.0));
    if now.duration_since(started) < INITIALIZATION {
        // A full metric window must have passed since the readiness change.
        return is_false || metric.at.duration_since(changed) < metric.window;
    }
    is_false && changed.duration_since(started) < FIRST_READINESS
}

/// Upstream's cases for its replica calculator, as tables. Pods are one letter each: ready, unready since their start,
/// hot (just started), pending, failed, deleted. Amounts are thousandths, of the first pods in this order.
#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Container, PodCondition, PodStatus, ResourceRequirements};
    use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
    use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

    use super::*;
    use crate::pods::fixture::{at, pod};

    const NOW: i64 = 100_000;
    const TOLERANCES: Tolerances = Tolerances { down: 0.1, up: 0.1 };

    fn condition(status: &str, since: i64) -> PodCondition {
        let last_transition_time = Some(Time(at(since)));
        PodCondition { type_: "Ready".into(), status: status.into(), last_transition_time, ..PodCondition::default() }
    }

    fn pods_of(letters: &str, requests: &[i64]) -> Vec<Arc<CachedPod>> {
        let one = |(n, letter): (usize, char)| {
            let (phase, ready, started) = match letter {
                'u' => ("Running", "False", NOW - 3600),
                'h' => ("Running", "True", NOW),
                'p' => ("Pending", "False", NOW - 3600),
                'f' => ("Failed", "False", NOW - 3600),
                _ => ("Running", "True", NOW - 3600),
            };
            let mut pod = pod(&format!("p{n}"), phase);
            pod.metadata.deletion_timestamp = (letter == 'd').then(|| Time(at(NOW)));
            pod.status = Some(PodStatus {
                phase: Some(phase.into()),
                start_time: Some(Time(at(started))),
                conditions: Some(vec![condition(ready, started)]),
                ..PodStatus::default()
            });
            let amounts = requests.get(n).map(|request| [("cpu".to_owned(), Quantity(format!("{request}m")))].into());
            let resources = Some(ResourceRequirements { requests: amounts, ..ResourceRequirements::default() });
            let container = Container { name: "c".into(), resources, ..Container::default() };
            pod.spec.as_mut().unwrap().containers = vec![container];
            Arc::new(pod)
        };
        letters.chars().enumerate().map(one).collect()
    }

    fn metrics(levels: &[i64]) -> PodMetrics {
        let metric = |value: &i64| PodMetric { value: *value, at: at(NOW), window: SignedDuration::from_secs(60) };
        levels.iter().enumerate().map(|(n, value)| (format!("p{n}"), metric(value))).collect()
    }

    fn present(replicas: i32, pods: &[Arc<CachedPod>]) -> CurrentScale<'_> {
        CurrentScale { replicas, pods, tolerances: TOLERANCES, now: at(NOW) }
    }

    const CORES: &[i64] = &[1000; 10];

    /// Current and desired replicas, pods, their requests and usage, the target utilization, and the reported
    /// utilization and average value.
    type Utilization = (i32, i32, &'static str, &'static [i64], &'static [i64], i32, i32, i64);

    const UTILIZATION: &[Utilization] = &[
        (3, 5, "rrr", CORES, &[300, 500, 700], 30, 50, 500),
        // When scaling up, pods that are unready or still starting count as zero usage.
        (3, 4, "urr", CORES, &[300, 500, 700], 30, 60, 600),
        (3, 4, "hrr", CORES, &[300, 500, 700], 30, 60, 600),
        (3, 3, "ruu", CORES, &[400, 500, 700], 30, 40, 400),
        (3, 3, "rhh", CORES, &[400, 500, 700], 30, 40, 400),
        (2, 4, "rrff", CORES, &[500, 700], 30, 60, 600),
        (2, 4, "rrdd", CORES, &[500, 700], 30, 60, 600),
        // Down.
        (5, 3, "rrrrr", CORES, &[100, 300, 500, 250, 250], 50, 28, 280),
        (5, 2, "rrruu", CORES, &[100, 300, 500, 250, 250], 50, 30, 300),
        (5, 2, "rrrhh", CORES, &[100, 300, 500, 250, 250], 50, 30, 300),
        (5, 1, "rpppp", CORES, &[100], 50, 10, 100),
        (5, 3, "rrrrrff", CORES, &[100, 300, 500, 250, 250], 50, 28, 280),
        (5, 3, "rrrrrdd", CORES, &[100, 300, 500, 250, 250], 50, 28, 280),
        // Within tolerance, and metrics of unknown pods.
        (3, 3, "rrr", &[900, 1000, 1100], &[1010, 1030, 1020], 100, 102, 1020),
        (4, 24, "rrrr", CORES, &[4000, 9500, 3000, 7000, 3200, 2000], 100, 587, 5875),
        // Missing metrics.
        (4, 3, "rrrr", CORES, &[400, 95], 100, 24, 247),
        (2, 2, "rr", CORES, &[1000], 100, 100, 1000),
        (2, 2, "rr", CORES, &[1900], 100, 190, 1900),
        (2, 2, "rr", CORES, &[600], 100, 60, 600),
        (3, 3, "urr", CORES, &[100, 450], 50, 45, 450),
        (3, 3, "hrr", CORES, &[100, 450], 50, 45, 450),
        (3, 4, "urr", CORES, &[100, 2000], 50, 200, 2000),
        (4, 3, "urrr", CORES, &[100, 100, 100], 50, 10, 100),
        (2, 2, "rrr", CORES, &[100, 100], 50, 10, 100),
    ];

    #[test]
    fn utilization_of_requests() {
        for case in UTILIZATION {
            let (current, replicas, letters, requests, levels, target, percent, average) = *case;
            let pods = pods_of(letters, requests);
            let found = by_utilization(&present(current, &pods), metrics(levels), "cpu", None, target);
            assert_eq!(found, Ok(UtilizationReplicas { replicas, percent, average }), "{case:?}");
        }
    }

    #[test]
    fn utilization_needs_requests_pods_and_metrics() {
        let found = |pods: &[Arc<CachedPod>], metrics| {
            by_utilization(&present(1, pods), metrics, "cpu", None, 100).unwrap_err()
        };
        assert_eq!(found(&[], metrics(&[100])), CalculationError::Pods);
        assert_eq!(found(&pods_of("u", CORES), metrics(&[100])), CalculationError::ReadyPods);
        let message = found(&pods_of("r", &[]), metrics(&[200])).to_string();
        assert_eq!(message, "missing request for cpu in container c of Pod p0");
        let stale = metrics(&[100]).into_values().map(|metric| ("an-older-pod".to_owned(), metric)).collect();
        assert_eq!(found(&pods_of("r", CORES), stale), CalculationError::KnownPods);
    }

    #[test]
    fn pod_averages_ignore_readiness() {
        for case in [
            (3, 4, "rrr", &[20_000, 10_000, 30_000][..], 15_000, 20_000),
            (3, 6, "rrh", &[50_000, 10_000, 30_000], 15_000, 30_000),
            (3, 7, "huh", &[50_000, 15_000, 30_000], 15_000, 31_666),
            (5, 3, "rrrrr", &[12_000; 5], 20_000, 12_000),
            (3, 3, "rrr", &[20_000, 21_000, 21_000], 20_000, 20_666),
            (1, 2, "r", &[8_600], 4_400, 8_600),
        ] {
            let (current, wanted, letters, levels, target, average) = case;
            let pods = pods_of(letters, &[]);
            let found = by_average(&present(current, &pods), metrics(levels), false, target);
            assert_eq!(found, Ok((wanted, average)), "{case:?}");
        }
    }

    #[test]
    fn totals_are_shared_by_ready_pods() {
        for case in [
            (3, 4, "rrr", 20_000, 15_000),
            (3, 5, "uru", 50_000, 10_000),
            (3, 2, "uru", 8_600, 4_400),
            (5, 3, "rrrrr", 12_000, 20_000),
            (5, 3, "rrrrr", 8_600, 14_334),
            (3, 3, "rrr", 20_666, 20_000),
            (3, 3, "rrr", 8_600, 8_888),
            (0, 3, "", 25_000, 10_000),
        ] {
            let (current, wanted, letters, usage, target) = case;
            assert_eq!(by_total(&present(current, &pods_of(letters, &[])), usage, target), Ok(wanted), "{case:?}");
        }
    }

    #[test]
    fn per_pod_target_works_without_pods() {
        for case in [
            (3, 4, 20_000, 5_000, 6_667),
            (3, 4, 8_600, 2_150, 2_867),
            (5, 3, 6_000, 2_000, 1_200),
            (5, 3, 8_600, 2_867, 1_720),
            (4, 4, 20_166, 5_000, 5_042),
            (3, 3, 8_600, 2_900, 2_867),
            (0, 4, 20_000, 5_000, 0),
        ] {
            let (current, wanted, usage, target, average) = case;
            assert_eq!(by_per_pod_value(current, TOLERANCES, usage, target), (wanted, average), "{case:?}");
        }
    }

    #[test]
    fn cpu_counts_after_one_full_window() {
        // Seconds since the start and since the condition's change, its status, the window; whether the pod is left
        // out.
        for case in [
            (60, 30, "True", 30, false),
            (60, 30, "True", 60, true),
            (60, 50, "False", 1, true),
            (3600, 3600, "True", 60, false),
            (3600, 3000, "False", 60, false),
            (3600, 3580, "False", 60, true),
        ] {
            let (started, changed, status, window, left_out) = case;
            let mut pod = pod("p", "Running");
            pod.status = Some(PodStatus {
                start_time: Some(Time(at(NOW - started))),
                conditions: Some(vec![condition(status, NOW - changed)]),
                ..PodStatus::default()
            });
            let metric = PodMetric { value: 1, at: at(NOW), window: SignedDuration::from_secs(window) };
            assert_eq!(is_unready(&pod, &metric, at(NOW)), left_out, "{case:?}");
        }
    }

    #[test]
    fn tolerance_is_per_direction() {
        let pods = pods_of("rrrrrrrrrr", CORES);
        let wanted = |tolerances, level| {
            let present = CurrentScale { tolerances, ..present(10, &pods) };
            by_utilization(&present, metrics(&[level; 10]), "cpu", None, 50).map(|found| found.replicas)
        };
        assert_eq!(wanted(TOLERANCES, 540), Ok(10));
        assert_eq!(wanted(Tolerances { up: 0.01, ..TOLERANCES }, 540), Ok(11));
        assert_eq!(wanted(Tolerances { up: 0.01, ..TOLERANCES }, 460), Ok(10));
        assert_eq!(wanted(Tolerances { down: 0.01, ..TOLERANCES }, 460), Ok(10), "nine and a bit are ten");
        assert_eq!(wanted(Tolerances { down: 0.01, ..TOLERANCES }, 440), Ok(9));
    }
}
