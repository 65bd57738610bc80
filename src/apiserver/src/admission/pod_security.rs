//! The PodSecurity plugin: enforces the Pod Security Standards that namespace labels select.
//!
//! Each of three modes has its own standard. Violations of `enforce` are rejected, violations of `warn` return a
//! warning (also for pod templates), and violations of `audit` go to the audit log.
//! Called by [`super::validate`]. [`policy`] parses the labels and [`rules`] defines the standards; neither does I/O.

mod baseline;
pub(crate) mod configuration;
mod policy;
mod restricted;
mod rules;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use k8s_openapi::{
    api::core::v1::{Namespace, Pod, PodSpec, PodTemplateSpec},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use objects::{
    decode::decode_ref,
    field::Errors,
    status::{Status, quote},
};
use serde_json::Value;

use self::policy::{Level, NamespacePolicy, Standard};
use super::{AdmissionContext, AdmissionOperation};
use crate::{
    state::store,
    support::{encoded::meta_str, keys},
};

/// Audit annotation keys.
const ENFORCED: &str = "pod-security.kubernetes.io/enforce-policy";
const EXEMPT: &str = "pod-security.kubernetes.io/exempt";
const VIOLATED: &str = "pod-security.kubernetes.io/audit-violations";
/// Time limit for checking a namespace's existing pods when its level is raised.
const EXISTING_PODS_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of pods to check before testing the deadline and yielding.
const PODS_PER_BATCH: usize = 64;

fn defaults(review: &AdmissionContext<'_>) -> NamespacePolicy {
    review.api.pod_security.get().map(|configuration| configuration.defaults).unwrap_or_default()
}

/// The policy of the request's namespace, and any errors in its labels.
async fn policy(review: &AdmissionContext<'_>) -> Result<(NamespacePolicy, Errors), Status> {
    let name = review.scope.namespace;
    if let Some(entry) = review.api.watch_cache.kind("namespaces")?.get(name) {
        if entry.undecryptable {
            // The labels cannot be decrypted, so assume the strictest level.
            let strictest = ("pod-security.kubernetes.io/enforce".to_owned(), "restricted".to_owned());
            return Ok(defaults(review).with_labels(&[strictest].into()));
        }
        return Ok(defaults(review).with_lookup(&|key| entry.projection.labels.get(key)));
    }
    // The namespace may be too new for the cache, so read the store.
    let stored = store::read(review.api, &keys::object("namespaces", "", name)).await?;
    let stored = stored.ok_or_else(|| Status::internal(format!("failed to lookup namespace {}", quote(name))))?;
    let namespace: Namespace = serde_json::from_slice(&stored.value).map_err(Status::internal)?;
    Ok(defaults(review).with_labels(&namespace.metadata.labels.unwrap_or_default()))
}

/// Checks a new pod, or one whose containers change.
pub(super) async fn pod(review: &mut AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    if review.scope.subresource == "status" {
        return Ok(());
    }
    let (policy, _) = policy(review).await?;
    if policy.is_privileged() {
        annotate(review, ENFORCED, || policy.enforce.to_string());
        return Ok(());
    }
    let pod = review.pod(object)?;
    if let (AdmissionOperation::Update, Some(old)) = (review.operation, review.old)
        && images(&pod) == images(&decode_ref(old).map_err(Status::internal)?)
    {
        return Ok(());
    }
    let none = PodSpec::default();
    evaluate(review, &policy, true, &pod.metadata, pod.spec.as_ref().unwrap_or(&none))
}

/// The container names and images, which are the only relevant fields that an update can change.
fn images(pod: &Pod) -> Vec<(&str, Option<&str>)> {
    let spec = pod.spec.iter();
    let plain = spec.clone().flat_map(|spec| spec.init_containers.iter().flatten().chain(&spec.containers));
    let ephemeral = spec.flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let plain = plain.map(|container| (container.name.as_str(), container.image.as_deref()));
    plain.chain(ephemeral.map(|container| (container.name.as_str(), container.image.as_deref()))).collect()
}

/// Checks the pod template at `path`. The workload is never rejected; its pods will be.
pub(super) async fn template(review: &mut AdmissionContext<'_>, object: &Value, path: &str) -> Result<(), Status> {
    if !review.scope.subresource.is_empty() {
        return Ok(());
    }
    let (policy, _) = policy(review).await?;
    let Some(template) = object.pointer(path).filter(|_| !policy.is_silent()) else { return Ok(()) };
    let template: PodTemplateSpec = decode_ref(template).map_err(Status::internal)?;
    let (metadata, spec) = (template.metadata.unwrap_or_default(), template.spec.unwrap_or_default());
    evaluate(review, &policy, false, &metadata, &spec)
}

fn annotate(review: &AdmissionContext<'_>, name: &'static str, text: impl FnOnce() -> String) {
    if let Some(trail) = review.trail {
        trail.annotate(name, text);
    }
}

fn evaluate(
    review: &mut AdmissionContext<'_>,
    policy: &NamespacePolicy,
    enforce: bool,
    metadata: &ObjectMeta,
    spec: &PodSpec,
) -> Result<(), Status> {
    let configuration = review.api.pod_security.get();
    if let Some(reason) = configuration.and_then(|all| all.exemption(review.scope.namespace, &review.user.name, spec)) {
        annotate(review, EXEMPT, || reason.to_owned());
        return Ok(());
    }

    let none = BTreeMap::new();
    let annotations = metadata.annotations.as_ref().unwrap_or(&none);
    let name = metadata.name.as_deref().unwrap_or_default();
    let violated = |standard: Standard| {
        let details = rules::details(&rules::violations(standard, annotations, spec));
        (!details.is_empty()).then(|| format!("PodSecurity \"{standard}\": {details}"))
    };
    if enforce {
        annotate(review, ENFORCED, || policy.enforce.to_string());
    }
    if let Some(what) = violated(policy.audit) {
        annotate(review, VIOLATED, || format!("would violate {what}"));
    }
    if let Some(what) = violated(policy.enforce).filter(|_| enforce) {
        return Err(review.forbid(name, &format!("violates {what}")));
    }
    review.warnings.extend(violated(policy.warn).map(|what| format!("would violate {what}")));
    Ok(())
}

/// Validates a namespace's labels, and warns about existing pods that violate a raised level.
pub(super) async fn namespace(review: &mut AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    if !review.scope.subresource.is_empty() {
        return Ok(());
    }
    let read = |namespace: &Value| -> (NamespacePolicy, Errors) {
        let labels = namespace.pointer("/metadata/labels").and_then(Value::as_object).into_iter().flatten();
        defaults(review)
            .with_labels(&labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect())
    };
    let (policy, errors) = read(object);
    let before = review.old.map(read);
    let name = meta_str(object, "name");
    // Existing label errors do not block other changes.
    let is_known = before.as_ref().is_some_and(|(_, known)| known.as_slice() == errors.as_slice());
    if !errors.is_empty() && !is_known {
        return Err(Status::invalid(review.scope.resource.qualified_kind(), name, errors.as_slice()));
    }
    let Some((before, _)) = before else { return Ok(()) };
    let (new, old) = (policy.enforce, before.enforce);
    if new == old || new.level == Level::Privileged || (new.version == old.version && new.level <= old.level) {
        return Ok(());
    }
    let mut warnings = existing_pods(review, name, new).await?;
    review.warnings.append(&mut warnings);
    Ok(())
}

/// Warnings about the namespace's pods under a new standard.
async fn existing_pods(
    review: &AdmissionContext<'_>,
    namespace: &str,
    standard: Standard,
) -> Result<Vec<String>, Status> {
    let pods = review.api.watch_cache.kind("pods")?.list(namespace, |_| true).entries;
    let deadline = Instant::now() + EXISTING_PODS_TIMEOUT;
    // Grouped by violation: the first pod's name and the number of pods.
    let mut found: BTreeMap<String, (String, usize)> = BTreeMap::new();
    let mut checked = 0;
    for some in pods.chunks(PODS_PER_BATCH) {
        for entry in some {
            let pod: Pod = entry.typed()?;
            let annotations = pod.metadata.annotations.unwrap_or_default();
            let violations = rules::violations(standard, &annotations, &pod.spec.unwrap_or_default());
            if !violations.is_empty() {
                let first = || (entry.name().to_owned(), 0);
                found.entry(rules::reasons(&violations)).or_insert_with(first).1 += 1;
            }
        }
        checked += some.len();
        if Instant::now() > deadline {
            break;
        }
        tokio::task::yield_now().await;
    }
    let mut warnings = Vec::new();
    if checked < pods.len() {
        let total = pods.len();
        warnings.push(format!(
            "new PodSecurity enforce level only checked against the first {checked} of {total} existing pods"
        ));
    }
    if !found.is_empty() {
        let namespace = quote(namespace);
        warnings.push(format!(
            "existing pods in namespace {namespace} violate the new PodSecurity enforce level \"{standard}\""
        ));
    }
    let mut each: Vec<String> =
        found.into_iter().map(|(reasons, (first, count))| format_warning(&reasons, &first, count)).collect();
    each.sort();
    warnings.append(&mut each);
    Ok(warnings)
}

fn format_warning(reasons: &str, first: &str, count: usize) -> String {
    match count {
        0 | 1 => format!("{first}: {reasons}"),
        2 => format!("{first} (and 1 other pod): {reasons}"),
        _ => format!("{first} (and {} other pods): {reasons}", count - 1),
    }
}

/// Tests each check with upstream's messages, in versions before and after the check was introduced.
#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::{Value, json};

    use super::{
        policy::{Level, Standard, Version},
        rules::{details, reasons, violations},
    };

    const BASELINE: Level = Level::Baseline;
    const RESTRICTED: Level = Level::Restricted;

    /// The violations of `level` at v1.`minor`, or at the latest version if `minor` is `None`.
    fn violations_of(level: Level, minor: Option<u32>, pod: &Value) -> String {
        let version = minor.map_or(Version::Latest, Version::Minor);
        let pod: Pod = serde_json::from_value(pod.clone()).unwrap();
        let annotations = pod.metadata.annotations.unwrap_or_default();
        details(&violations(Standard { level, version }, &annotations, &pod.spec.unwrap()))
    }

    /// A pod that passes the latest restricted level, with one extra value at a JSON pointer.
    fn hardened_pod_with(at: &str, value: Value) -> Value {
        let context = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
        let mut pod = json!({"metadata": {"annotations": {}}, "spec": {
        "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
        "initContainers": [{"name": "i", "securityContext": context}],
        "containers": [{"name": "c", "securityContext": context}],
        "ephemeralContainers": [{"name": "e", "securityContext": context}]}});
        let (parent, last) = at.rsplit_once('/').unwrap();
        let parent =
            parent.split('/').filter(|step| !step.is_empty()).fold(&mut pod, |at, step| match step.parse::<usize>() {
                Ok(index) => &mut at[index],
                Err(_) => &mut at[step],
            });
        parent[last.replace("~1", "/")] = value;
        pod
    }

    #[test]
    fn hardened_pod_passes_restricted_and_default_pod_only_baseline() {
        let pod = hardened_pod_with("/metadata/name", json!("p"));
        let plain = json!({"spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        for minor in 0..40 {
            assert_eq!(violations_of(RESTRICTED, Some(minor), &pod), "", "v1.{minor}");
            assert_eq!(violations_of(BASELINE, Some(minor), &plain), "", "v1.{minor}");
        }
        assert_eq!(violations_of(Level::Privileged, None, &json!({"spec": {"hostPID": true, "containers": []}})), "");
        assert_eq!(
            violations_of(RESTRICTED, None, &plain),
            "allowPrivilegeEscalation != false (containers \"a\", \"b\" must set securityContext.allowPrivilegeEscalation=false), \
         unrestricted capabilities (containers \"a\", \"b\" must set securityContext.capabilities.drop=[\"ALL\"]), \
         runAsNonRoot != true (pod or containers \"a\", \"b\" must set securityContext.runAsNonRoot=true), \
         seccompProfile (pod or containers \"a\", \"b\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")"
        );
        // The result that a cluster of that version would give.
        assert_eq!(
            violations_of(RESTRICTED, Some(7), &plain),
            "runAsNonRoot != true (pod or containers \"a\", \"b\" must set securityContext.runAsNonRoot=true)"
        );
    }

    #[test]
    fn baseline_checks_apply_to_both_levels_with_upstream_messages() {
        let long = "container.apparmor.security.beta.kubernetes.io~1c";
        let cases = [
            (
                "/spec/securityContext/appArmorProfile",
                json!({"type": "Unconfined"}),
                "forbidden AppArmor profile (pod must not set AppArmor profile type to \"Unconfined\")",
            ),
            (
                "/spec/containers/0/securityContext/appArmorProfile",
                json!({"type": "Unconfined"}),
                "forbidden AppArmor profile (container \"c\" must not set AppArmor profile type to \"Unconfined\")",
            ),
            (
                &format!("/metadata/annotations/{long}"),
                json!("unconfined"),
                "forbidden AppArmor profile (annotation must not set AppArmor profile type to \
             \"container.apparmor.security.beta.kubernetes.io/c=\"unconfined\"\")",
            ),
            ("/spec/hostNetwork", json!(true), "host namespaces (hostNetwork=true)"),
            (
                "/spec/initContainers/0/ports",
                json!([{"containerPort": 1, "hostPort": 80}, {"containerPort": 2, "hostPort": 443}]),
                "hostPort (container \"i\" uses hostPorts 443, 80)",
            ),
            (
                "/spec/containers/0/livenessProbe",
                json!({"httpGet": {"host": "127.0.0.1", "port": 80}}),
                "probe or lifecycle host (container \"c\" uses probe or lifecycle host \"127.0.0.1\")",
            ),
            (
                "/spec/containers/0/lifecycle",
                json!({"preStop": {"tcpSocket": {"host": "a", "port": 80}}, "postStart": {"httpGet": {"host": "b", "port": 1}}}),
                "probe or lifecycle host (container \"c\" uses probe or lifecycle hosts \"a\", \"b\")",
            ),
            (
                "/spec/ephemeralContainers/0/securityContext/privileged",
                json!(true),
                "privileged (container \"e\" must not set securityContext.privileged=true)",
            ),
            (
                "/spec/containers/0/securityContext/procMount",
                json!("Unmasked"),
                "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")",
            ),
            (
                "/spec/securityContext/seLinuxOptions",
                json!({"type": "spc_t", "user": "u", "role": "r"}),
                "seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"spc_t\"; user may not be set; \
             role may not be set)",
            ),
            (
                "/spec/securityContext/seccompProfile",
                json!({"type": "Unconfined"}),
                "seccompProfile (pod must not set securityContext.seccompProfile.type to \"Unconfined\")",
            ),
            (
                "/spec/securityContext/sysctls",
                json!([{"name": "kernel.x", "value": "1"}, {"name": "net.ipv4.tcp_rmem", "value": "1"}]),
                "forbidden sysctls (kernel.x)",
            ),
            (
                "/spec/containers/0/securityContext/windowsOptions",
                json!({"hostProcess": true}),
                "hostProcess (container \"c\" must not set securityContext.windowsOptions.hostProcess=true)",
            ),
        ];
        for (at, value, expected) in cases {
            let pod = hardened_pod_with(at, value);
            assert_eq!(violations_of(BASELINE, None, &pod), expected, "{at}");
            assert_eq!(violations_of(RESTRICTED, None, &pod), expected, "{at}");
        }
    }

    #[test]
    fn checks_depend_on_the_version() {
        let changes = [
            ("/spec/containers/0/readinessProbe", json!({"tcpSocket": {"host": "h", "port": 80}}), 33, 34),
            ("/spec/containers/0/securityContext/seLinuxOptions", json!({"type": "container_engine_t"}), 31, 30),
            (
                "/spec/securityContext/sysctls",
                json!([{"name": "net.ipv4.ip_local_reserved_ports", "value": "1"}]),
                27,
                26,
            ),
            ("/spec/securityContext/sysctls", json!([{"name": "net.ipv4.tcp_fin_timeout", "value": "1"}]), 29, 28),
            ("/spec/securityContext/sysctls", json!([{"name": "net.ipv4.tcp_wmem", "value": "1"}]), 32, 31),
            ("/metadata/annotations/seccomp.security.alpha.kubernetes.io~1pod", json!("unconfined"), 19, 18),
            ("/spec/securityContext/seccompProfile", json!({"type": "Unconfined"}), 18, 19),
        ];
        for (at, value, passes, fails) in changes {
            let pod = hardened_pod_with(at, value);
            for level in [BASELINE, RESTRICTED] {
                assert_eq!(violations_of(level, Some(passes), &pod), "", "{at} v1.{passes}");
                assert_ne!(violations_of(level, Some(fails), &pod), "", "{at} v1.{fails}");
            }
        }
        let root = hardened_pod_with("/spec/securityContext/runAsUser", json!(0));
        assert_eq!(violations_of(RESTRICTED, Some(22), &root), "");
        assert_eq!(violations_of(RESTRICTED, Some(23), &root), "runAsUser=0 (pod must not set runAsUser=0)");
        assert_eq!(violations_of(BASELINE, None, &root), "");
    }

    #[test]
    fn restricted_checks_replace_weaker_baseline_checks() {
        let added =
            hardened_pod_with("/spec/containers/0/securityContext/capabilities", json!({"add": ["NET_RAW", "CHOWN"]}));
        assert_eq!(
            violations_of(BASELINE, None, &added),
            "non-default capabilities (container \"c\" must not include \"NET_RAW\" in securityContext.capabilities.add)"
        );
        assert_eq!(
            violations_of(RESTRICTED, None, &added),
            "unrestricted capabilities (container \"c\" must set securityContext.capabilities.drop=[\"ALL\"]; \
         container \"c\" must not include \"CHOWN\", \"NET_RAW\" in securityContext.capabilities.add)"
        );
        let host = json!([{"name": "h", "hostPath": {"path": "/"}}, {"name": "n", "nfs": {"server": "s", "path": "/"}},
        {"name": "e", "emptyDir": {}}]);
        let volumes = hardened_pod_with("/spec/volumes", host);
        assert_eq!(violations_of(BASELINE, None, &volumes), "hostPath volumes (volume \"h\")");
        assert_eq!(
            violations_of(RESTRICTED, None, &volumes),
            "restricted volume types (volumes \"h\", \"n\" use restricted volume types \"hostPath\", \"nfs\")"
        );
        let root = hardened_pod_with("/spec/containers/0/securityContext/runAsNonRoot", json!(false));
        let expected = "runAsNonRoot != true (container \"c\" must not set securityContext.runAsNonRoot=false)";
        assert_eq!(violations_of(RESTRICTED, None, &root), expected);
    }

    #[test]
    fn user_namespaces_and_windows_exempt_pods_from_some_checks() {
        let root = json!({"hostUsers": false, "securityContext": {"runAsUser": 0}, "containers": [
        {"name": "c", "securityContext": {"procMount": "Unmasked"}}]});
        let reasons_of = |level, minor, spec: &Value| {
            let spec = serde_json::from_value(spec.clone()).unwrap();
            reasons(&violations(Standard { level, version: Version::Minor(minor) }, &Default::default(), &spec))
        };
        assert_eq!(reasons_of(BASELINE, 34, &root), "procMount");
        assert_eq!(reasons_of(BASELINE, 35, &root), "");
        let rest = "allowPrivilegeEscalation != false, unrestricted capabilities, ";
        assert_eq!(
            reasons_of(RESTRICTED, 34, &root),
            format!("procMount, {rest}runAsNonRoot != true, runAsUser=0, seccompProfile")
        );
        assert_eq!(reasons_of(RESTRICTED, 35, &root), format!("{rest}procMount, seccompProfile"));
        let windows = json!({"os": {"name": "windows"}, "securityContext": {"runAsNonRoot": true}, "containers": [{"name": "c"}]});
        assert_eq!(reasons_of(RESTRICTED, 24, &windows), format!("{rest}seccompProfile"));
        assert_eq!(reasons_of(RESTRICTED, 25, &windows), "");
    }
}
