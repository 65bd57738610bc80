//! Selects the checks for a level and version, and defines the view of a pod that they use. The checks are in
//! [`baseline`] and [`restricted`]. Names, versions and messages are upstream's, because users and tools rely on them.
//! No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use k8s_openapi::api::core::v1::{ContainerPort, Lifecycle, PodSecurityContext, PodSpec, Probe, SecurityContext};

use super::{
    baseline,
    policy::{Level, Standard, Version},
    restricted,
};

/// The end of an open version range.
const UNBOUNDED: u32 = u32::MAX;

type Rule = fn(&PodView<'_>) -> Option<Violation>;

/// The checks in message order: the check, the first minor version of baseline that has it, and the versions of
/// restricted that have it. When a check leaves restricted, a stricter one replaces it.
static RULES: [(Rule, u32, Range<u32>); 19] = [
    (baseline::app_armor, 0, 0..UNBOUNDED),
    (baseline::capabilities, 0, 0..22),
    (baseline::host_namespaces, 0, 0..UNBOUNDED),
    (baseline::host_paths, 0, 0..0),
    (baseline::host_ports, 0, 0..UNBOUNDED),
    (baseline::probe_hosts, 34, 34..UNBOUNDED),
    (baseline::privileged, 0, 0..UNBOUNDED),
    (baseline::proc_mount, 0, 0..35),
    (baseline::se_linux, 0, 0..UNBOUNDED),
    (baseline::seccomp, 0, 0..19),
    (baseline::sysctls, 0, 0..UNBOUNDED),
    (baseline::windows_host_process, 0, 0..UNBOUNDED),
    (restricted::privilege_escalation, UNBOUNDED, 8..UNBOUNDED),
    (restricted::capabilities, UNBOUNDED, 22..UNBOUNDED),
    (restricted::proc_mount, UNBOUNDED, 35..UNBOUNDED),
    (restricted::volumes, UNBOUNDED, 0..UNBOUNDED),
    (restricted::non_root, UNBOUNDED, 0..UNBOUNDED),
    (restricted::root_user, UNBOUNDED, 23..UNBOUNDED),
    (restricted::seccomp, UNBOUNDED, 19..UNBOUNDED),
];

/// A failed check.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Violation {
    /// The same for all pods that fail this check.
    pub(super) reason: &'static str,
    /// The offending containers and values.
    pub(super) detail: String,
}

/// The result of a failed check.
pub(super) fn violation(reason: &'static str, detail: String) -> Option<Violation> {
    Some(Violation { reason, detail })
}

/// A pod or pod template, as the checks see it.
pub(super) struct PodView<'p> {
    pub(super) annotations: &'p BTreeMap<String, String>,
    pub(super) spec: &'p PodSpec,
    pub(super) context: Option<&'p PodSecurityContext>,
    /// All init, regular and ephemeral containers.
    pub(super) containers: Vec<ContainerView<'p>>,
    /// Minor version of the standard.
    pub(super) minor: u32,
}

/// The fields that all three container types share.
pub(super) struct ContainerView<'p> {
    pub(super) name: &'p str,
    pub(super) context: Option<&'p SecurityContext>,
    pub(super) ports: &'p [ContainerPort],
    pub(super) probes: [Option<&'p Probe>; 3],
    pub(super) lifecycle: Option<&'p Lifecycle>,
}

macro_rules! part {
    ($container:expr) => {
        ContainerView {
            name: &$container.name,
            context: $container.security_context.as_ref(),
            ports: $container.ports.as_deref().unwrap_or_default(),
            probes: [&$container.liveness_probe, &$container.readiness_probe, &$container.startup_probe]
                .map(Option::as_ref),
            lifecycle: $container.lifecycle.as_ref(),
        }
    };
}

/// The pod's violations of the standard.
pub(super) fn violations(standard: Standard, annotations: &BTreeMap<String, String>, spec: &PodSpec) -> Vec<Violation> {
    let minor = match standard.version {
        Version::Minor(minor) => minor.min(UNBOUNDED - 1),
        Version::Latest => UNBOUNDED - 1,
    };
    let plain = spec.init_containers.iter().flatten().chain(&spec.containers).map(|container| part!(container));
    let ephemeral = spec.ephemeral_containers.iter().flatten().map(|container| part!(container));
    let containers = plain.chain(ephemeral).collect();
    let subject = PodView { annotations, spec, context: spec.security_context.as_ref(), containers, minor };
    let is_in_force = |(_, baseline, restricted): &&(Rule, u32, Range<u32>)| match standard.level {
        Level::Privileged => false,
        Level::Baseline => minor >= *baseline,
        Level::Restricted => restricted.contains(&minor),
    };
    RULES.iter().filter(is_in_force).filter_map(|(rule, ..)| rule(&subject)).collect()
}

/// Formats violations for an error or warning.
pub(super) fn details(violations: &[Violation]) -> String {
    let each: Vec<String> = violations.iter().map(|found| format!("{} ({})", found.reason, found.detail)).collect();
    each.join(", ")
}

/// Formats violations without the pod-specific details.
pub(super) fn reasons(violations: &[Violation]) -> String {
    violations.iter().map(|found| found.reason).collect::<Vec<_>>().join(", ")
}

/// The pod and containers that set a forbidden field, and the values that they use.
#[derive(Default)]
pub(super) struct Setters<'p> {
    pub(super) pod: bool,
    pub(super) containers: Vec<&'p str>,
    pub(super) values: BTreeSet<String>,
}

impl<'p> PodView<'p> {
    /// The names of the containers that match a predicate.
    pub(super) fn containers_that(&self, act: impl Fn(&ContainerView<'p>) -> bool) -> Vec<&'p str> {
        self.containers.iter().filter(|part| act(part)).map(|part| part.name).collect()
    }

    /// Finds forbidden values in the security contexts, using `of_pod` for the pod and `of_container` for each
    /// container.
    pub(super) fn setters(
        &self,
        of_pod: impl Fn(&'p PodSecurityContext) -> Option<&'p str>,
        of_container: impl Fn(&'p SecurityContext) -> Option<&'p str>,
    ) -> Setters<'p> {
        let mut found = Setters::default();
        if let Some(value) = self.context.and_then(of_pod) {
            found.pod = true;
            found.values.insert(value.to_owned());
        }
        for part in &self.containers {
            if let Some(value) = part.context.and_then(&of_container) {
                found.containers.push(part.name);
                found.values.insert(value.to_owned());
            }
        }
        found
    }

    pub(super) fn is_for_windows(&self) -> bool {
        self.spec.os.as_ref().is_some_and(|os| os.name == "windows")
    }

    /// Whether the pod runs in its own user namespace.
    pub(super) fn has_user_namespace(&self) -> bool {
        self.spec.host_users == Some(false)
    }
}

impl Setters<'_> {
    /// For example `pod and container "a"`; `None` if nothing sets the field.
    pub(super) fn text(&self) -> Option<String> {
        match (self.pod, self.containers.is_empty()) {
            (false, true) => None,
            (true, true) => Some("pod".to_owned()),
            (false, false) => Some(containers(&self.containers)),
            (true, false) => Some(format!("pod and {}", containers(&self.containers))),
        }
    }
}

/// Formats names as `container "a"` or `containers "a", "b"`.
pub(super) fn containers(names: &[&str]) -> String {
    format!("{} {}", plural(names.len(), "container", "containers"), quoted(names.iter().copied()))
}

pub(super) fn plural<'t>(count: usize, one: &'t str, many: &'t str) -> &'t str {
    if count == 1 { one } else { many }
}

/// Formats items as `"a", "b"`.
pub(super) fn quoted<'t>(items: impl IntoIterator<Item = &'t str>) -> String {
    items.into_iter().map(|item| format!("\"{item}\"")).collect::<Vec<_>>().join(", ")
}

/// Like [`quoted`], for the values of a set.
pub(super) fn quoted_all(items: &BTreeSet<String>) -> String {
    quoted(items.iter().map(String::as_str))
}
