//! Pod and pod template specifications.
//!
//! The order of the checks is upstream's (`ValidatePodSpec`), so that the errors of a bad manifest come out in the
//! order users know.

mod affinity;
mod containers;
mod env;
mod legacy_annotations;
mod name_resolution;
mod os;
mod pod_level_resources;
mod probes;
mod scheduling;
mod security;
pub mod status;
pub mod update;
pub(crate) mod volumes;

use std::collections::{HashMap, HashSet};

use k8s_openapi::api::core::v1::{Container, Pod, PodResourceClaim, PodSpec, PodTemplateSpec, SecurityContext, Volume};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

pub(crate) use probes::port;
pub use scheduling::{node_selector, node_selector_term, taint_effect, tolerations};

use self::name_resolution::{dns_config, host_aliases, host_name};
use self::pod_level_resources::pod_resources;
use super::{check, labels, required_one_of, resources, text};
use crate::field::{BadValue, Errors, Path};
use crate::names;
use crate::pods::MIRROR;

/// The parts of the pod spec that nested checks need.
struct Scope<'a> {
    spec: &'a PodSpec,
    volumes: HashMap<&'a str, &'a Volume>,
    claims: Vec<&'a str>,
    restart_policy: &'a str,
    host_users: bool,
}

/// A new pod: the specification and the rules that hold on creation alone.
pub fn create(errors: &mut Errors, pod: &Pod) {
    let default = PodSpec::default();
    let spec = pod.spec.as_ref().unwrap_or(&default);
    let path = &Path::root("spec");
    of_pod(errors, pod);
    if spec.ephemeral_containers.as_ref().is_some_and(|list| !list.is_empty()) {
        errors.forbidden(&path.child("ephemeralContainers"), "cannot be set on create");
    }
    let gated = spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty());
    if gated && !text(spec.node_name.as_ref()).is_empty() {
        errors.forbidden(&path.child("nodeName"), "cannot be set until all schedulingGates have been cleared");
    }
    legacy_annotations::check_annotations_match_fields(errors, path, pod.metadata.annotations.as_ref(), spec);
}

/// Block devices cannot be used in a user namespace.
fn no_devices(errors: &mut Errors, path: &Path<'_>, containers: &[Container]) {
    for (n, container) in containers.iter().enumerate() {
        if container.volume_devices.as_ref().is_some_and(|devices| !devices.is_empty()) {
            errors.forbidden(&path.index(n).child("volumeDevices"), "when `hostUsers` is false");
        }
    }
}

/// Rules for every version of a pod (not of a template).
pub(crate) fn of_pod(errors: &mut Errors, pod: &Pod) {
    let default = PodSpec::default();
    let pod_spec = pod.spec.as_ref().unwrap_or(&default);
    let path = &Path::root("spec");
    let annotations = pod.metadata.annotations.as_ref();
    legacy_annotations::annotations(errors, &Path::root("metadata").child("annotations"), annotations, pod_spec);
    spec(errors, path, pod_spec, Some(&pod.metadata));
    if text(pod_spec.service_account_name.as_ref()).is_empty() {
        volumes::no_tokens(errors, &path.child("volumes"), pod_spec.volumes.as_deref().unwrap_or_default());
    }
    let lists = [("containers", Some(&pod_spec.containers)), ("initContainers", pod_spec.init_containers.as_ref())];
    for (name, list) in lists {
        let path = path.child(name);
        for (n, container) in list.into_iter().flatten().enumerate() {
            containers::image_has_no_padding(errors, &path.index(n), container.image.as_deref().unwrap_or_default());
        }
    }
}

/// `ValidatePodTemplateSpec`.
pub fn template(errors: &mut Errors, path: &Path<'_>, template: &PodTemplateSpec) {
    let default = PodSpec::default();
    let pod_spec = template.spec.as_ref().unwrap_or(&default);
    let meta = template.metadata.as_ref();
    labels::labels(errors, &path.child("labels"), meta.and_then(|m| m.labels.as_ref()));
    let annotation_map = meta.and_then(|m| m.annotations.as_ref());
    labels::annotations(errors, &path.child("annotations"), annotation_map);
    legacy_annotations::annotations(errors, &path.child("annotations"), annotation_map, pod_spec);
    spec(errors, &path.child("spec"), pod_spec, None);
    legacy_annotations::check_annotations_match_fields(errors, &path.child("spec"), annotation_map, pod_spec);
    if pod_spec.ephemeral_containers.as_ref().is_some_and(|list| !list.is_empty()) {
        errors.forbidden(&path.child("spec.ephemeralContainers"), "ephemeral containers not allowed in pod template");
    }
}

/// `ValidatePodSpec`. The metadata is that of a real pod, none for a template.
pub fn spec(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec, meta: Option<&ObjectMeta>) {
    let volumes = volumes::volumes(errors, &path.child("volumes"), spec, meta);
    let claims = resource_claims(errors, &path.child("resourceClaims"), spec, meta);
    let restart_policy = text(spec.restart_policy.as_ref());
    let scope = Scope { spec, volumes, claims, restart_policy, host_users: spec.host_users != Some(false) };
    containers::regular(errors, &path.child("containers"), &scope);
    containers::init(errors, &path.child("initContainers"), &scope);
    containers::ephemeral(errors, &path.child("ephemeralContainers"), &scope);
    pod_resources(errors, &path.child("resources"), spec);
    host_network_ports(errors, &path.child("containers"), spec, meta.is_some());
    let policies = ["Always", "OnFailure", "Never"];
    required_one_of(errors, &path.child("restartPolicy"), spec.restart_policy.as_deref(), &policies);
    let policies = ["ClusterFirstWithHostNet", "ClusterFirst", "Default", "None"];
    required_one_of(errors, &path.child("dnsPolicy"), spec.dns_policy.as_deref(), &policies);
    labels::labels(errors, &path.child("nodeSelector"), spec.node_selector.as_ref());
    security::pod(errors, &path.child("securityContext"), spec);
    affinity::affinity(errors, &path.child("affinity"), spec.affinity.as_ref());
    dns_config(errors, &path.child("dnsConfig"), spec);
    scheduling::gates(errors, path, spec);
    scheduling::spread(errors, &path.child("topologySpreadConstraints"), spec);
    errors.with_new_rule(|errors| os::host_processes(errors, path, spec));
    host_users(errors, path, spec);
    host_name(errors, path, spec);
    references(errors, path, spec);
    if let Some(seconds) = spec.active_deadline_seconds
        && !(1..=i64::from(i32::MAX)).contains(&seconds)
    {
        errors.invalid(&path.child("activeDeadlineSeconds"), seconds, "must be between 1 and 2147483647, inclusive");
    }
    for (field, value) in [("hostname", &spec.hostname), ("subdomain", &spec.subdomain)] {
        if let Some(value) = value.as_deref().filter(|value| !value.is_empty()) {
            check(errors, &path.child(field), value, names::dns1123_label(value));
        }
    }
    scheduling::tolerations(errors, &path.child("tolerations"), spec.tolerations.as_deref().unwrap_or_default());
    host_aliases(errors, &path.child("hostAliases"), spec);
    if let Some(policy) = &spec.preemption_policy {
        let supported = ["PreemptLowerPriority", "Never"];
        required_one_of(errors, &path.child("preemptionPolicy"), Some(policy), &supported);
    }
    resources::list(errors, &path.child("overhead.limits"), spec.overhead.as_ref());
    os::validate_os(errors, path, spec);
}

/// Names of other objects.
fn references(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    let fields = [
        ("serviceAccountName", &spec.service_account_name),
        ("nodeName", &spec.node_name),
        ("priorityClassName", &spec.priority_class_name),
        ("runtimeClassName", &spec.runtime_class_name),
    ];
    for (field, value) in fields {
        if let Some(value) = value.as_deref().filter(|value| !value.is_empty()) {
            check(errors, &path.child(field), value, names::dns1123_subdomain(value));
        }
    }
}

fn resource_claims<'a>(
    errors: &mut Errors,
    path: &Path<'_>,
    spec: &'a PodSpec,
    meta: Option<&ObjectMeta>,
) -> Vec<&'a str> {
    let (mut known, mut seen) = (Vec::new(), HashSet::new());
    let annotations = meta.and_then(|meta| meta.annotations.as_ref());
    let is_static = annotations.is_some_and(|all| all.contains_key(MIRROR));
    for (n, claim) in spec.resource_claims.iter().flatten().enumerate() {
        let path = &path.index(n);
        let name = claim.name.as_str();
        if is_static {
            errors.forbidden(&Path::root(""), "static pods do not support resource claims");
            known.push(name);
            continue;
        }
        if name.is_empty() {
            errors.required(&path.child("name"), "");
        } else if !seen.insert(name) {
            errors.duplicate(&path.child("name"), name);
        } else {
            check(errors, &path.child("name"), name, names::dns1123_label(name));
            known.push(name);
        }
        claim_source(errors, path, claim);
    }
    known.sort_unstable();
    known
}

fn claim_source(errors: &mut Errors, path: &Path<'_>, claim: &PodResourceClaim) {
    let sources = [
        ("resourceClaimName", &claim.resource_claim_name),
        ("resourceClaimTemplateName", &claim.resource_claim_template_name),
    ];
    match sources.iter().filter(|(_, name)| name.is_some()).count() {
        0 => {
            let detail = "must specify one of: `resourceClaimName`, `resourceClaimTemplateName`";
            errors.invalid(path, BadValue::json(claim), detail);
        }
        1 => {}
        _ => {
            let detail = "at most one of `resourceClaimName` or `resourceClaimTemplateName` may be specified";
            errors.invalid(path, BadValue::json(claim), detail);
        }
    }
    for (field, name) in sources {
        if let Some(name) = name {
            check(errors, &path.child(field), name, names::dns1123_subdomain(name));
        }
    }
}

fn host_network_ports(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec, is_pod: bool) {
    if spec.host_network != Some(true) {
        return;
    }
    for (n, container) in spec.containers.iter().enumerate() {
        let container_path = path.index(n);
        let path = container_path.child("ports");
        for (n, port) in container.ports.iter().flatten().enumerate() {
            let host = port.host_port.unwrap_or(0);
            if (is_pod || host != 0) && host != port.container_port {
                let detail = "must match `containerPort` when `hostNetwork` is true";
                errors.invalid(&path.index(n).child("hostPort"), host, detail);
            }
        }
    }
}

fn host_users(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    if spec.host_users != Some(false) {
        return;
    }
    let shared = [("hostNetwork", spec.host_network), ("HostPID", spec.host_pid), ("HostIPC", spec.host_ipc)];
    for (field, set) in shared {
        if set == Some(true) {
            errors.forbidden(&path.child(field), "when `hostUsers` is false");
        }
    }
    no_devices(errors, &path.child("initContainers"), init_containers(spec));
    no_devices(errors, &path.child("containers"), &spec.containers);
}

/// Calls `visit` with the path, name and security context of every container.
fn each_container<'s>(
    path: &Path<'_>,
    spec: &'s PodSpec,
    mut visit: impl FnMut(&Path<'_>, &'s str, Option<&'s SecurityContext>),
) {
    for (field, list) in [("initContainers", init_containers(spec)), ("containers", spec.containers.as_slice())] {
        let path = path.child(field);
        for (n, one) in list.iter().enumerate() {
            visit(&path.index(n), &one.name, one.security_context.as_ref());
        }
    }
    let path = path.child("ephemeralContainers");
    for (n, one) in spec.ephemeral_containers.iter().flatten().enumerate() {
        visit(&path.index(n), &one.name, one.security_context.as_ref());
    }
}

/// The init containers, including sidecars.
fn init_containers(spec: &PodSpec) -> &[Container] {
    spec.init_containers.as_deref().unwrap_or_default()
}

/// Pod validation, in upstream's words.
#[cfg(test)]
mod tests {
    use crate::strategy::{Context, Part, strategy_for};
    use serde_json::{Value, json};

    fn context() -> Context<'static> {
        Context { uid: "u-1", ..Context::sample(Some("default")) }
    }

    fn pod(spec: Value) -> Value {
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "x"}, "spec": spec})
    }

    fn create_pod(spec: Value) -> Result<Value, String> {
        let strategy = strategy_for("", "v1", "Pod").unwrap();
        let decoded = strategy.decode(pod(spec)).map_err(|s| s.message().to_owned())?;
        strategy.create(decoded, &context()).map_err(|s| s.message().to_owned())
    }

    fn errors_of(spec: Value) -> String {
        let message = create_pod(spec).unwrap_err();
        message.strip_prefix("Pod \"x\" is invalid: ").map(str::to_owned).unwrap_or(message)
    }

    #[test]
    fn a_small_pod_gets_its_defaults() {
        let pod = create_pod(json!({"containers": [{"name": "a", "image": "nginx:1"}]})).unwrap();
        assert_eq!(
            pod,
            json!({
                "apiVersion": "v1", "kind": "Pod",
                "metadata": {"name": "x", "namespace": "default", "uid": "u-1", "generation": 1,
                    "creationTimestamp": "2026-01-02T03:04:05Z"},
                "spec": {
                    "containers": [{"name": "a", "image": "nginx:1", "imagePullPolicy": "IfNotPresent", "resources": {},
                        "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File"}],
                    "dnsPolicy": "ClusterFirst", "enableServiceLinks": true, "restartPolicy": "Always",
                    "schedulerName": "default-scheduler", "securityContext": {}, "terminationGracePeriodSeconds": 30
                },
                "status": {"phase": "Pending", "qosClass": "BestEffort"}
            })
        );
    }

    #[test]
    fn required_fields_are_named() {
        assert_eq!(errors_of(json!({})), "spec.containers: Required value");
        assert_eq!(errors_of(json!({"containers": [{"name": "a"}]})), "spec.containers[0].image: Required value");
        let upper = errors_of(json!({"containers": [{"name": "A", "image": "b"}]}));
        assert!(
            upper.starts_with(
                "spec.containers[0].name: Invalid value: \"A\": a lowercase RFC 1123 label must consist of"
            )
        );
    }

    #[test]
    fn containers_are_checked_against_each_other_and_the_volumes() {
        let with = |extra: Value| {
            let mut container = json!({"name": "a", "image": "b"});
            container.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            errors_of(json!({"containers": [container]}))
        };
        assert_eq!(
            errors_of(json!({"containers": [{"name": "a", "image": "b"}, {"name": "a", "image": "b"}]})),
            "spec.containers[1].name: Duplicate value: \"a\""
        );
        assert_eq!(
            with(json!({"volumeMounts": [{"name": "v", "mountPath": "/x"}]})),
            "spec.containers[0].volumeMounts[0].name: Not found: \"v\""
        );
        assert_eq!(
            with(json!({"ports": [{"containerPort": 70000}]})),
            "spec.containers[0].ports[0].containerPort: Invalid value: 70000: must be between 1 and 65535, inclusive"
        );
        assert_eq!(
            with(json!({"resources": {"limits": {"cpu": "1"}, "requests": {"cpu": "2"}}})),
            "spec.containers[0].resources.requests: Invalid value: \"2\": must be less than or equal to cpu limit of 1"
        );
        assert_eq!(
            with(json!({"imagePullPolicy": "Sometimes"})),
            "spec.containers[0].imagePullPolicy: Unsupported value: \"Sometimes\": supported values: \"Always\", \"IfNotPresent\", \"Never\""
        );
        assert_eq!(
            with(json!({"livenessProbe": {"tcpSocket": {"port": 80}, "exec": {"command": ["a"]}}})),
            "spec.containers[0].livenessProbe.tcpSocket: Forbidden: may not specify more than 1 handler type"
        );
        assert_eq!(
            with(json!({"readinessProbe": {"periodSeconds": -1, "tcpSocket": {"port": 80}}})),
            "spec.containers[0].readinessProbe.periodSeconds: Invalid value: -1: must be greater than or equal to 0"
        );
        assert_eq!(
            with(json!({"env": [{"name": "a", "valueFrom": {}}]})),
            "spec.containers[0].env[0].valueFrom: Invalid value: \"\": must specify one of: `fieldRef`, `resourceFieldRef`, `configMapKeyRef`, `secretKeyRef` or `fileKeyRef`"
        );
    }

    #[test]
    fn init_containers_may_be_sidecars_only_with_always() {
        let init = |extra: Value| {
            let mut container = json!({"name": "i", "image": "b"});
            container.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            create_pod(json!({"containers": [{"name": "a", "image": "b"}], "initContainers": [container]}))
        };
        let probe = json!({"tcpSocket": {"port": 80}});
        assert!(init(json!({"restartPolicy": "Always", "readinessProbe": probe})).is_ok());
        assert_eq!(
            init(json!({"readinessProbe": probe})).unwrap_err(),
            "Pod \"x\" is invalid: spec.initContainers[0].readinessProbe: Forbidden: may not be set for init containers without restartPolicy=Always"
        );
    }

    #[test]
    fn affinity_spread_and_tolerations_are_checked() {
        let with = |extra: Value| {
            let mut spec = json!({"containers": [{"name": "a", "image": "b"}]});
            spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            errors_of(spec)
        };
        assert_eq!(
            with(
                json!({"topologySpreadConstraints": [{"maxSkew": 0, "topologyKey": "z", "whenUnsatisfiable": "DoNotSchedule"}]})
            ),
            "spec.topologySpreadConstraints[0].maxSkew: Invalid value: 0: must be greater than zero"
        );
        assert_eq!(
            with(json!({"tolerations": [{"effect": "NoSchedule"}]})),
            "spec.tolerations[0].operator: Invalid value: \"\": operator must be Exists when `key` is empty, which means \"match all values and all keys\""
        );
        assert_eq!(
            with(
                json!({"affinity": {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": []}}}})
            ),
            "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution.nodeSelectorTerms: Required value: must have at least one node selector term"
        );
        assert_eq!(
            with(json!({"restartPolicy": "Maybe"})),
            "spec.restartPolicy: Unsupported value: \"Maybe\": supported values: \"Always\", \"OnFailure\", \"Never\""
        );
        assert_eq!(
            with(json!({"volumes": [{"name": "v", "emptyDir": {}, "hostPath": {"path": "/x"}}]})),
            "spec.volumes[0].hostPath: Forbidden: may not specify more than 1 volume type"
        );
    }

    fn update_pod(part: Part, change: impl FnOnce(&mut Value)) -> Result<Value, String> {
        let mut old = create_pod(json!({"containers": [{"name": "a", "image": "b"}]})).unwrap();
        old["metadata"]["resourceVersion"] = json!("5");
        let mut new = old.clone();
        change(&mut new);
        let strategy = strategy_for("", "v1", "Pod").unwrap();
        strategy.update(part, new, &old, &context()).map_err(|s| s.message().to_owned())
    }

    #[test]
    fn only_some_fields_of_a_pod_may_change() {
        let updated = update_pod(Part::Main, |pod| pod["spec"]["containers"][0]["image"] = json!("c")).unwrap();
        assert_eq!(updated["metadata"]["generation"], 2);
        let labelled = update_pod(Part::Main, |pod| pod["metadata"]["labels"] = json!({"a": "b"})).unwrap();
        assert_eq!(labelled["metadata"]["generation"], 1);
        let refused = update_pod(Part::Main, |pod| pod["spec"]["hostname"] = json!("h")).unwrap_err();
        assert!(
        refused.starts_with("Pod \"x\" is invalid: spec: Forbidden: pod updates may not change fields other than `spec.containers[*].image`,`spec.initContainers[*].image`,`spec.activeDeadlineSeconds`,`spec.tolerations` (only additions to existing tolerations),`spec.terminationGracePeriodSeconds` (allow it to be set to 1 if it was previously negative)\n"),
        "{refused}"
    );
        assert!(refused.contains("+ hostname: \"h\""));
        let added = update_pod(Part::Main, |pod| {
            pod["spec"]["containers"].as_array_mut().unwrap().push(json!({"name": "z", "image": "y"}));
        });
        assert_eq!(
            added.unwrap_err(),
            "Pod \"x\" is invalid: spec.containers: Forbidden: pod updates may not add or remove containers"
        );
    }

    #[test]
    fn updates_may_omit_false_fields() {
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c", "readOnly": false}}]);
        let mounts = json!([{"name": "v", "mountPath": "/v", "readOnly": false}]);
        let container = json!({"name": "a", "image": "b", "tty": false, "volumeMounts": mounts});
        let mut old = create_pod(json!({"containers": [container], "volumes": volumes})).unwrap();
        old["metadata"]["resourceVersion"] = json!("5");
        let mut new = old.clone();
        new["spec"]["volumes"][0]["persistentVolumeClaim"] = json!({"claimName": "c"});
        new["spec"]["containers"][0]["volumeMounts"] = json!([{"name": "v", "mountPath": "/v"}]);
        let strategy = strategy_for("", "v1", "Pod").unwrap();
        strategy.update(Part::Main, new.clone(), &old, &context()).unwrap();
        new["spec"]["volumes"][0]["persistentVolumeClaim"]["readOnly"] = json!(true);
        assert!(strategy.update(Part::Main, new, &old, &context()).is_err());
    }

    #[test]
    fn a_status_update_changes_the_status_alone() {
        let updated = update_pod(Part::Status, |pod| {
            pod["spec"]["containers"][0]["image"] = json!("c");
            pod["status"]["phase"] = json!("Running");
        })
        .unwrap();
        assert_eq!(updated["spec"]["containers"][0]["image"], "b");
        assert_eq!(updated["status"]["phase"], "Running");
        assert_eq!(updated["metadata"]["generation"], 1);
        let main = update_pod(Part::Main, |pod| pod["status"]["phase"] = json!("Running")).unwrap();
        assert_eq!(main["status"]["phase"], "Pending");
    }

    #[test]
    fn ephemeral_containers_are_only_added() {
        let updated = update_pod(Part::EphemeralContainers, |pod| {
            pod["spec"]["ephemeralContainers"] = json!([{"name": "d", "image": "busybox"}]);
            pod["spec"]["containers"][0]["image"] = json!("c");
        })
        .unwrap();
        assert_eq!(updated["spec"]["ephemeralContainers"][0]["terminationMessagePolicy"], "File");
        assert_eq!(updated["spec"]["containers"][0]["image"], "b");
    }

    #[test]
    fn a_resize_changes_cpu_and_memory_alone() {
        let updated = update_pod(Part::Resize, |pod| {
            pod["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
        });
        assert_eq!(
            updated.unwrap_err(),
            "Pod \"x\" is invalid: spec: Invalid value: \"BestEffort\": Pod QOS Class may not change as a result of resizing"
        );
    }

    #[test]
    fn resizes_pod_level_and_init_container_resources() {
        let cpu = |amount: &str| json!({"requests": {"cpu": amount}});
        let init = json!({"name": "i", "image": "b", "resources": cpu("1")});
        let spec =
            json!({"resources": cpu("2"), "initContainers": [init], "containers": [{"name": "a", "image": "b"}]});
        let mut old = create_pod(spec).unwrap();
        old["metadata"]["resourceVersion"] = json!("5");
        let strategy = strategy_for("", "v1", "Pod").unwrap();
        let resize = |whole: Value, init: Value| {
            let mut new = old.clone();
            new["spec"]["resources"] = whole;
            new["spec"]["initContainers"][0]["resources"] = init;
            strategy.update(Part::Resize, new, &old, &context()).map_err(|s| s.message().to_owned())
        };
        let larger = resize(cpu("3"), cpu("2")).unwrap();
        assert_eq!((&larger["spec"]["resources"], &larger["metadata"]["generation"]), (&cpu("3"), &json!(2)));
        assert_eq!(larger["spec"]["initContainers"][0]["resources"], cpu("2"));
        let refused = resize(json!({"limits": {"cpu": "3"}}), cpu("1")).unwrap_err();
        assert!(
            refused.contains("spec.resources.requests: Forbidden: pod-level resource requests cannot be removed"),
            "{refused}"
        );
    }

    #[test]
    fn a_resize_renames_no_container() {
        let updated = update_pod(Part::Resize, |pod| pod["spec"]["containers"][0]["name"] = json!("other"));
        let why = "spec.containers[0].name: Forbidden: containers may not be renamed or reordered on resize";
        assert_eq!(updated.unwrap_err(), format!("Pod \"x\" is invalid: {why}"));
    }

    #[test]
    fn accepts_and_rejects_like_upstream() {
        let with = |extra: Value| {
            let mut spec = json!({"containers": [{"name": "a", "image": "b"}]});
            spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            create_pod(spec).err().unwrap_or_default()
        };
        let rules = json!([{"action": "Restart", "exitCodes": {"operator": "In", "values": [3]}}]);
        let sidecar = json!({"name": "s", "image": "b", "restartPolicy": "Always", "restartPolicyRules": rules});
        for fine in [
            json!({"dnsConfig": {"searches": ["_tcp.example.com", "a_b.example.com.", "."]}}),
            json!({"initContainers": [sidecar]}),
            json!({"hostnameOverride": "web.example.com"}),
        ] {
            assert_eq!(with(fine.clone()), "", "{fine}");
        }
        for (wrong, why) in [
            (json!({"dnsConfig": {"searches": ["a_.example.com"]}}), "spec.dnsConfig.searches[0]: Invalid value"),
            (json!({"hostnameOverride": "Not_a_name"}), "spec.hostnameOverride: Invalid value: \"Not_a_name\""),
            (json!({"hostnameOverride": "a".repeat(65)}), "spec.hostnameOverride: Too long"),
            (
                json!({"hostnameOverride": "a", "setHostnameAsFQDN": true}),
                "spec.hostnameOverride: Forbidden: may not be specified when setHostnameAsFQDN is true",
            ),
            (
                json!({"hostnameOverride": "a", "hostNetwork": true}),
                "spec.hostnameOverride: Forbidden: may not be specified when hostNetwork is true",
            ),
        ] {
            let refused = with(wrong);
            assert!(refused.contains(why), "{why}\n{refused}");
        }
    }

    #[test]
    fn negative_grace_period_becomes_one_second() {
        let grace = |seconds: i64| {
            let spec = json!({"containers": [{"name": "a", "image": "b"}], "terminationGracePeriodSeconds": seconds});
            create_pod(spec).unwrap().pointer("/spec/terminationGracePeriodSeconds").cloned()
        };
        assert_eq!([grace(-1), grace(0), grace(7)], [Some(json!(1)), Some(json!(0)), Some(json!(7))]);
    }

    #[test]
    fn user_namespace_forbids_host_namespaces_and_block_devices() {
        let container = json!({"name": "a", "image": "b", "volumeDevices": [{"name": "disk", "devicePath": "/dev/x"}]});
        let volumes = json!([{"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}]);
        let spec = json!({"hostUsers": false, "hostPID": true, "containers": [container], "volumes": volumes});
        let errors = errors_of(spec);
        for field in ["spec.HostPID", "spec.containers[0].volumeDevices"] {
            assert!(errors.contains(&format!("{field}: Forbidden: when `hostUsers` is false")), "{errors}");
        }
    }

    #[test]
    fn protected_annotations_are_immutable() {
        let refused = |new: Value, old: Value| {
            let pod = |annotations: Value| -> k8s_openapi::api::core::v1::Pod {
                serde_json::from_value(json!({"metadata": {"annotations": annotations}})).unwrap()
            };
            let mut errors = crate::field::Errors::default();
            super::update::annotations(&mut errors, &pod(new), &pod(old));
            errors.len()
        };
        for key in ["kubernetes.io/config.mirror", "container.apparmor.security.beta.kubernetes.io/c"] {
            let (one, other, none) = (json!({key: "1", "a": "b"}), json!({key: "2"}), json!({"a": "c"}));
            assert_eq!((refused(one.clone(), one.clone()), refused(none.clone(), Value::Null)), (0, 0));
            assert_eq!(
                (refused(one.clone(), none.clone()), refused(other, one.clone()), refused(none, one)),
                (1, 1, 1)
            );
        }
        // A node could set this annotation through a status update.
        let marked = update_pod(Part::Status, |pod| {
            pod["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
        });
        assert!(marked.unwrap_err().contains("may not add mirror pod annotation"));
    }

    /// The invalid fields of a pod with this container and spec.
    fn invalid_fields(container: Value, rest: Value) -> Vec<String> {
        let mut spec = json!({"containers": [{"name": "a", "image": "b"}]});
        crate::patch::merge_patch(&mut spec["containers"][0], container);
        crate::patch::merge_patch(&mut spec, rest);
        let mut pod: k8s_openapi::api::core::v1::Pod = serde_json::from_value(pod(spec)).unwrap();
        crate::defaults::pod::pod(&mut pod);
        let mut errors = crate::field::Errors::default();
        super::create(&mut errors, &pod);
        let place = |field: &str| field.trim_start_matches("spec.").trim_start_matches("containers[0].").to_owned();
        errors.as_slice().iter().map(|error| place(&error.field)).collect()
    }

    #[test]
    fn container_validation_matches_upstream() {
        let rule = |action: &str| json!({"action": action, "exitCodes": {"operator": "In", "values": [1]}});
        let file = |volume: &str, path: &str| json!({"env": [{"name": "E", "valueFrom": {"fileKeyRef": {"volumeName": volume, "path": path, "key": "K"}}}]});
        let volumes =
            json!({"volumes": [{"name": "dir", "emptyDir": {}}, {"name": "map", "configMap": {"name": "m"}}]});
        let signal = |name: &str| json!({"lifecycle": {"stopSignal": name}});
        let linux = json!({"os": {"name": "linux"}});
        let cpu = |amount: &str| json!({"resources": {"limits": {"cpu": amount}}});
        for (container, rest, wrong) in [
            (json!({"restartPolicy": "Never", "restartPolicyRules": [rule("Restart")]}), json!({}), vec![]),
            (json!({"restartPolicyRules": [rule("Restart")]}), json!({}), vec!["restartPolicy"]),
            (
                json!({"restartPolicy": "Never", "restartPolicyRules": vec![rule("Restart"); 21]}),
                json!({}),
                vec!["restartPolicyRules"],
            ),
            (file("dir", "env"), volumes.clone(), vec![]),
            (file("map", "env"), volumes.clone(), vec!["env[0].valueFrom.fileKeyRef.volumeName"]),
            (file("dir", "../env"), volumes, vec!["env[0].valueFrom.fileKeyRef.path"]),
            (signal("SIGRTMIN+3"), linux.clone(), vec![]),
            (signal("SIGNONE"), linux, vec!["lifecycle.stopSignal"]),
            (signal("SIGTERM"), json!({}), vec!["lifecycle.stopSignal"]),
            (cpu("1"), cpu("1"), vec![]),
            (
                cpu("2"),
                json!({"resources": {"limits": {"cpu": "1"}, "requests": {"cpu": "1"}}}),
                vec!["resources.requests[cpu]", "resources.containers[0][cpu].limits"],
            ),
        ] {
            assert_eq!(invalid_fields(container.clone(), rest), wrong, "{container}");
        }
    }

    #[test]
    fn volume_validation_matches_upstream() {
        let claim = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
        let bundle = |change: Value| {
            let mut bundle = json!({"path": "ca"});
            crate::patch::merge_patch(&mut bundle, change);
            json!({"projected": {"sources": [{ "clusterTrustBundle": bundle }]}})
        };
        let place = "projected.sources[0].clusterTrustBundle";
        for (source, wrong) in [
            (json!({"csi": {"driver": "a.b", "nodePublishSecretRef": {"name": "A"}}}), vec!["csi.name".to_owned()]),
            (json!({"csi": {"driver": "a".repeat(64)}}), vec!["csi.driver".to_owned()]),
            (json!({"gitRepo": {"repository": "r", "directory": "../up"}}), vec!["gitRepo.directory".to_owned()]),
            (
                json!({"ephemeral": {"volumeClaimTemplate": {"metadata": {"labels": {"a": "b"}}, "spec": claim}}}),
                vec![],
            ),
            (
                json!({"ephemeral": {"volumeClaimTemplate": {"metadata": {"name": "n"}, "spec": claim}}}),
                vec!["ephemeral.volumeClaimTemplate.metadata.name".to_owned()],
            ),
            (bundle(json!({"name": "e.com:signer:bundle"})), vec![]),
            (bundle(json!({"name": "a", "labelSelector": {}})), vec![format!("{place}.labelSelector")]),
            (bundle(json!({"signerName": "no-domain"})), vec![format!("{place}.signerName")]),
            (json!({"image": {}}), vec!["image.reference".to_owned()]),
        ] {
            let mut volume = json!({"name": "v"});
            crate::patch::merge_patch(&mut volume, source.clone());
            let wrong: Vec<String> = wrong.iter().map(|field| format!("volumes[0].{field}")).collect();
            assert_eq!(invalid_fields(json!({}), json!({ "volumes": [volume] })), wrong, "{source}");
        }
    }

    #[test]
    fn ratchets_existing_pod_errors() {
        let mut old = create_pod(json!({"containers": [{"name": "a", "image": "b"}]})).unwrap();
        old["metadata"]["resourceVersion"] = json!("5");
        old["metadata"]["finalizers"] = json!(["example.com/held"]);
        old["spec"]["hostAliases"] = json!([{"ip": "::ffff:10.0.0.1"}]);
        let mut new = old.clone();
        new["metadata"]["finalizers"] = json!([]);
        let strategy = strategy_for("", "v1", "Pod").unwrap();
        assert!(strategy.update(Part::Main, new.clone(), &old, &context()).is_ok());
        new["spec"]["containers"][0]["image"] = json!(" c");
        assert!(strategy.update(Part::Main, new, &old, &context()).is_err());
    }

    #[test]
    fn ephemeral_container_update_cannot_change_labels() {
        for part in [Part::EphemeralContainers, Part::Resize] {
            let updated = update_pod(part, |pod| pod["metadata"]["labels"] = json!({"a": "b"})).unwrap();
            assert!(updated["metadata"].get("labels").is_none(), "{part:?}");
        }
    }

    #[test]
    fn legacy_templates_still_create_pods() {
        let spec = json!({"containers": [{"name": "a", "image": "b"}], "hostAliases": [{"ip": "::ffff:10.0.0.1"}]});
        let strategy = strategy_for("", "v1", "Pod").unwrap();
        let mut made = pod(spec);
        assert!(strategy.create(made.clone(), &context()).is_err());
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "u", "controller": true});
        made["metadata"]["ownerReferences"] = json!([owner]);
        strategy.create(made.clone(), &context()).unwrap();
        made["spec"]["hostAliases"][0]["ip"] = json!("nowhere");
        assert!(strategy.create(made, &context()).is_err());
    }

    #[test]
    fn owned_pods_cannot_exceed_pod_level_requests() {
        let requests = |memory: &str| json!({"requests": {"memory": memory}});
        let container = json!({"name": "a", "image": "b", "resources": requests("1Gi")});
        let mut made = pod(json!({"containers": [container], "resources": requests("1Mi")}));
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "r", "uid": "u", "controller": true});
        made["metadata"]["ownerReferences"] = json!([owner]);
        let strategy = strategy_for("", "v1", "Pod").unwrap();
        let refused = strategy.create(made.clone(), &context()).unwrap_err();
        assert!(refused.message().contains("aggregate container requests of 1Gi"), "{}", refused.message());
        made["spec"]["resources"] = requests("1Gi");
        strategy.create(made, &context()).unwrap();
    }
}
