//! The checks of the `baseline` level, which blocks known privilege escalations and admits typical pods.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{ContainerPort, HTTPGetAction, SELinuxOptions, TCPSocketAction};
use objects::status::quote;

use super::rules::{PodView, Violation, containers, plural, quoted, quoted_all, violation};

const SECCOMP_POD_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_ANNOTATION: &str = "container.seccomp.security.alpha.kubernetes.io/";

/// Returns the profile type if it does not confine the container.
pub(super) fn unconfined(kind: &str) -> Option<&str> {
    (!matches!(kind, "RuntimeDefault" | "Localhost")).then_some(kind)
}

pub(super) fn app_armor(pod_view: &PodView<'_>) -> Option<Violation> {
    let setters = pod_view.setters(
        |context| unconfined(&context.app_armor_profile.as_ref()?.type_),
        |context| unconfined(&context.app_armor_profile.as_ref()?.type_),
    );
    let allowed = |value: &str| matches!(value, "" | "runtime/default") || value.starts_with("localhost/");
    let annotated = pod_view.annotations.iter().filter(|(key, value)| {
        // The legacy annotation, which other runtimes may still honor.
        key.starts_with(objects::app_armor::ANNOTATION) && !allowed(value)
    });
    let annotated: Vec<String> = annotated.map(|(key, value)| format!("{key}={}", quote(value))).collect();
    let mut who: Vec<String> = setters.text().into_iter().collect();
    if !annotated.is_empty() {
        who.push(plural(annotated.len(), "annotation", "annotations").to_owned());
    }
    if who.is_empty() {
        return None;
    }
    let values: Vec<&str> = setters.values.iter().chain(&annotated).map(String::as_str).collect();
    let reason = plural(values.len(), "forbidden AppArmor profile", "forbidden AppArmor profiles");
    let values = quoted(values);
    violation(reason, format!("{} must not set AppArmor profile type to {values}", who.join(" and ")))
}

/// Capabilities that a container may add, because it has them by default.
const DEFAULT_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Describes the containers that add capabilities outside `allowed`; `None` if there are none.
pub(super) fn added_capabilities(pod_view: &PodView<'_>, allowed: &[&str]) -> Option<String> {
    let mut forbidden = BTreeSet::new();
    let mut names = Vec::new();
    for container_view in &pod_view.containers {
        let own = container_view.context.and_then(|context| context.capabilities.as_ref()?.add.as_ref());
        let own: Vec<&String> = own.into_iter().flatten().filter(|name| !allowed.contains(&name.as_str())).collect();
        if !own.is_empty() {
            names.push(container_view.name);
            forbidden.extend(own.into_iter().cloned());
        }
    }
    let text = || {
        let forbidden = quoted_all(&forbidden);
        format!("{} must not include {forbidden} in securityContext.capabilities.add", containers(&names))
    };
    (!names.is_empty()).then(text)
}

pub(super) fn capabilities(pod_view: &PodView<'_>) -> Option<Violation> {
    violation("non-default capabilities", added_capabilities(pod_view, &DEFAULT_CAPABILITIES)?)
}

pub(super) fn host_namespaces(pod_view: &PodView<'_>) -> Option<Violation> {
    let spec = pod_view.spec;
    let fields =
        [(spec.host_network, "hostNetwork=true"), (spec.host_pid, "hostPID=true"), (spec.host_ipc, "hostIPC=true")];
    let set: Vec<&str> = fields.into_iter().filter(|(set, _)| *set == Some(true)).map(|(_, text)| text).collect();
    if set.is_empty() { None } else { violation("host namespaces", set.join(", ")) }
}

pub(super) fn host_paths(pod_view: &PodView<'_>) -> Option<Violation> {
    let volumes = pod_view.spec.volumes.iter().flatten().filter(|volume| volume.host_path.is_some());
    let names: Vec<&str> = volumes.map(|volume| volume.name.as_str()).collect();
    if names.is_empty() {
        return None;
    }
    let noun = plural(names.len(), "volume", "volumes");
    violation("hostPath volumes", format!("{noun} {}", quoted(names)))
}

pub(super) fn host_ports(pod_view: &PodView<'_>) -> Option<Violation> {
    let used = |ports: &[ContainerPort]| -> BTreeSet<String> {
        ports.iter().filter_map(|port| port.host_port).filter(|port| *port != 0).map(|port| port.to_string()).collect()
    };
    let names = pod_view.containers_that(|container_view| !used(container_view.ports).is_empty());
    if names.is_empty() {
        return None;
    }
    let ports: BTreeSet<String> =
        pod_view.containers.iter().flat_map(|container_view| used(container_view.ports)).collect();
    let (verb, noun) = (plural(names.len(), "uses", "use"), plural(ports.len(), "hostPort", "hostPorts"));
    let ports = ports.into_iter().collect::<Vec<_>>().join(", ");
    violation("hostPort", format!("{} {verb} {noun} {ports}", containers(&names)))
}

/// A probe or hook with a `host` makes the node connect to any host, including itself.
pub(super) fn probe_hosts(pod_view: &PodView<'_>) -> Option<Violation> {
    fn hosts(http: Option<&HTTPGetAction>, tcp: Option<&TCPSocketAction>) -> Vec<String> {
        let both = [http.and_then(|action| action.host.clone()), tcp.and_then(|action| action.host.clone())];
        both.into_iter().flatten().filter(|host| !host.is_empty()).collect()
    }
    let mut names = BTreeSet::new();
    let mut found = BTreeSet::new();
    for container_view in &pod_view.containers {
        let probes = container_view.probes.into_iter().flatten();
        let mut own: Vec<String> =
            probes.flat_map(|probe| hosts(probe.http_get.as_ref(), probe.tcp_socket.as_ref())).collect();
        let hooks = container_view.lifecycle.map(|hooks| [hooks.post_start.as_ref(), hooks.pre_stop.as_ref()]);
        for hook in hooks.into_iter().flatten().flatten() {
            own.extend(hosts(hook.http_get.as_ref(), hook.tcp_socket.as_ref()));
        }
        if !own.is_empty() {
            names.insert(container_view.name);
            found.extend(own);
        }
    }
    if names.is_empty() {
        return None;
    }
    let names: Vec<&str> = names.into_iter().collect();
    let noun = plural(found.len(), "probe or lifecycle host", "probe or lifecycle hosts");
    let detail = format!("{} {} {noun} {}", containers(&names), plural(names.len(), "uses", "use"), quoted_all(&found));
    violation("probe or lifecycle host", detail)
}

pub(super) fn privileged(pod_view: &PodView<'_>) -> Option<Violation> {
    let names = pod_view.containers_that(|container_view| {
        container_view.context.is_some_and(|context| context.privileged == Some(true))
    });
    let detail = || format!("{} must not set securityContext.privileged=true", containers(&names));
    if names.is_empty() { None } else { violation("privileged", detail()) }
}

pub(super) fn proc_mount(pod_view: &PodView<'_>) -> Option<Violation> {
    if pod_view.minor >= 35 && pod_view.has_user_namespace() {
        return None;
    }
    super::restricted::proc_mount(pod_view)
}

pub(super) fn se_linux(pod_view: &PodView<'_>) -> Option<Violation> {
    let is_allowed = |kind: &str| {
        matches!(kind, "" | "container_t" | "container_init_t" | "container_kvm_t")
            || kind == "container_engine_t" && pod_view.minor >= 31
    };
    let kind = |options: &SELinuxOptions| options.type_.clone().unwrap_or_default();
    let is_set = |text: &Option<String>| text.as_ref().is_some_and(|text| !text.is_empty());
    let bad = |options: &SELinuxOptions| {
        (!is_allowed(&kind(options)) || is_set(&options.user) || is_set(&options.role)).then_some("")
    };
    let of_pod = pod_view.context.and_then(|context| context.se_linux_options.as_ref());
    let of_containers =
        pod_view.containers.iter().filter_map(|container_view| container_view.context?.se_linux_options.as_ref());
    let all: Vec<&SELinuxOptions> = of_pod.into_iter().chain(of_containers).collect();
    let setters = pod_view
        .setters(|context| bad(context.se_linux_options.as_ref()?), |context| bad(context.se_linux_options.as_ref()?));
    let who = setters.text()?;
    let kinds: BTreeSet<String> = all.iter().map(|options| kind(options)).filter(|kind| !is_allowed(kind)).collect();
    let mut what = Vec::new();
    if !kinds.is_empty() {
        what.push(format!("{} {}", plural(kinds.len(), "type", "types"), quoted_all(&kinds)));
    }
    if all.iter().any(|options| is_set(&options.user)) {
        what.push("user may not be set".to_owned());
    }
    if all.iter().any(|options| is_set(&options.role)) {
        what.push("role may not be set".to_owned());
    }
    let detail = format!("{who} set forbidden securityContext.seLinuxOptions: {}", what.join("; "));
    violation("seLinuxOptions", detail)
}

pub(super) fn seccomp(pod_view: &PodView<'_>) -> Option<Violation> {
    if pod_view.minor < 19 {
        return seccomp_annotations(pod_view);
    }
    let setters = pod_view.setters(
        |context| unconfined(&context.seccomp_profile.as_ref()?.type_),
        |context| unconfined(&context.seccomp_profile.as_ref()?.type_),
    );
    let values = quoted_all(&setters.values);
    let detail = format!("{} must not set securityContext.seccompProfile.type to {values}", setters.text()?);
    violation("seccompProfile", detail)
}

/// Checks the annotations that preceded the seccomp fields.
fn seccomp_annotations(pod_view: &PodView<'_>) -> Option<Violation> {
    let of_containers =
        pod_view.containers.iter().map(|container_view| [SECCOMP_ANNOTATION, container_view.name].concat());
    let keys = std::iter::once(SECCOMP_POD_ANNOTATION.to_owned()).chain(of_containers);
    let forbidden = keys.filter_map(|key| {
        let value = pod_view.annotations.get(&key)?;
        let confines =
            matches!(value.as_str(), "runtime/default" | "docker/default") || value.starts_with("localhost/");
        (!confines).then(|| format!("{key}={}", quote(value)))
    });
    let forbidden: BTreeSet<String> = forbidden.collect();
    if forbidden.is_empty() {
        return None;
    }
    let noun = plural(forbidden.len(), "annotation", "annotations");
    let list = forbidden.into_iter().collect::<Vec<_>>().join(", ");
    violation("seccompProfile", format!("forbidden {noun} {list}"))
}

/// The safe sysctls, each with the minor version that first allows it.
const SAFE_SYSCTLS: [(&str, u32); 12] = [
    ("kernel.shm_rmid_forced", 0),
    ("net.ipv4.ip_local_port_range", 0),
    ("net.ipv4.tcp_syncookies", 0),
    ("net.ipv4.ping_group_range", 0),
    ("net.ipv4.ip_unprivileged_port_start", 0),
    ("net.ipv4.ip_local_reserved_ports", 27),
    ("net.ipv4.tcp_keepalive_time", 29),
    ("net.ipv4.tcp_fin_timeout", 29),
    ("net.ipv4.tcp_keepalive_intvl", 29),
    ("net.ipv4.tcp_keepalive_probes", 29),
    ("net.ipv4.tcp_rmem", 32),
    ("net.ipv4.tcp_wmem", 32),
];

pub(super) fn sysctls(pod_view: &PodView<'_>) -> Option<Violation> {
    let is_safe = |name: &str| SAFE_SYSCTLS.iter().any(|(safe, since)| *safe == name && pod_view.minor >= *since);
    let set = pod_view.context.and_then(|context| context.sysctls.as_ref()).into_iter().flatten();
    let forbidden: Vec<&str> = set.map(|sysctl| sysctl.name.as_str()).filter(|name| !is_safe(name)).collect();
    if forbidden.is_empty() { None } else { violation("forbidden sysctls", forbidden.join(", ")) }
}

pub(super) fn windows_host_process(pod_view: &PodView<'_>) -> Option<Violation> {
    let setters = pod_view.setters(
        |context| (context.windows_options.as_ref()?.host_process == Some(true)).then_some(""),
        |context| (context.windows_options.as_ref()?.host_process == Some(true)).then_some(""),
    );
    let detail = format!("{} must not set securityContext.windowsOptions.hostProcess=true", setters.text()?);
    violation("hostProcess", detail)
}
