//! Validation of `spec.os` restrictions and Windows options.

use k8s_openapi::api::core::v1::{PodSpec, SecurityContext, WindowsSecurityContextOptions};

use super::each_container;
use crate::field::{Errors, Path};
use crate::names;
use crate::validation::check;

/// Validates `spec.os` and rejects fields of other operating systems.
pub(super) fn validate_os(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    let Some(os) = &spec.os else { return };
    match os.name.as_str() {
        "" => errors.required(&path.child("os.name"), ""),
        "linux" => errors.with_new_rule(|errors| linux(errors, path, spec)),
        "windows" => windows(errors, path, spec),
        name => errors.not_supported(&path.child("os"), name, &["linux", "windows"]),
    }
}

fn linux(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    const DETAIL: &str = "windows options cannot be set for a linux pod";
    if spec.security_context.as_ref().is_some_and(|context| context.windows_options.is_some()) {
        errors.forbidden(&path.child("securityContext.windowsOptions"), DETAIL);
    }
    each_container(path, spec, |path, _, context| {
        if context.is_some_and(|context| context.windows_options.is_some()) {
            errors.forbidden(&path.child("securityContext.windowsOptions"), DETAIL);
        }
    });
}

fn windows(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    let context = spec.security_context.clone().unwrap_or_default();
    let of_pod = [
        ("securityContext.appArmorProfile", context.app_armor_profile.is_some()),
        ("securityContext.seLinuxOptions", context.se_linux_options.is_some()),
        ("hostUsers", spec.host_users.is_some()),
        ("hostPID", spec.host_pid == Some(true)),
        ("hostIPC", spec.host_ipc == Some(true)),
        ("securityContext.seccompProfile", context.seccomp_profile.is_some()),
        ("securityContext.fsGroup", context.fs_group.is_some()),
        ("securityContext.fsGroupChangePolicy", context.fs_group_change_policy.is_some()),
        ("securityContext.sysctls", context.sysctls.is_some_and(|all| !all.is_empty())),
        ("shareProcessNamespace", spec.share_process_namespace.is_some()),
        ("securityContext.runAsUser", context.run_as_user.is_some()),
        ("securityContext.runAsGroup", context.run_as_group.is_some()),
        ("securityContext.supplementalGroups", context.supplemental_groups.is_some()),
        ("securityContext.supplementalGroupsPolicy", context.supplemental_groups_policy.is_some()),
        ("securityContext.seLinuxChangePolicy", context.se_linux_change_policy.is_some()),
    ];
    let mut forbid =
        |path: &Path<'_>, field: &str| errors.forbidden(&path.child(field), "cannot be set for a windows pod");
    of_pod.iter().filter(|(_, is_set)| *is_set).for_each(|(field, _)| forbid(path, field));
    each_container(path, spec, |path, _, context| {
        let path = &path.child("securityContext");
        let of_one = context.map(of_linux).unwrap_or_default();
        of_one.iter().filter(|(_, is_set)| *is_set).for_each(|(field, _)| forbid(path, field));
    });
}

fn of_linux(context: &SecurityContext) -> [(&'static str, bool); 10] {
    [
        ("appArmorProfile", context.app_armor_profile.is_some()),
        ("seLinuxOptions", context.se_linux_options.is_some()),
        ("seccompProfile", context.seccomp_profile.is_some()),
        ("capabilities", context.capabilities.is_some()),
        ("readOnlyRootFilesystem", context.read_only_root_filesystem.is_some()),
        ("privileged", context.privileged.is_some()),
        ("allowPrivilegeEscalation", context.allow_privilege_escalation.is_some()),
        ("procMount", context.proc_mount.is_some()),
        ("runAsUser", context.run_as_user.is_some()),
        ("runAsGroup", context.run_as_group.is_some()),
    ]
}

/// Either all containers are HostProcess containers, or none is.
pub(super) fn host_processes(errors: &mut Errors, path: &Path<'_>, spec: &PodSpec) {
    let of_pod = spec.security_context.as_ref().and_then(|context| context.windows_options.as_ref()?.host_process);
    let (mut all, mut on_host) = (0_usize, 0_usize);
    each_container(path, spec, |path, _, context| {
        let own = context.and_then(|context| context.windows_options.as_ref()?.host_process);
        if let (Some(of_pod), Some(own)) = (of_pod, own)
            && of_pod != own
        {
            let detail = format!("pod hostProcess value must be identical if both are specified, was {of_pod}");
            errors.invalid(&path.child("securityContext.windowsOptions.hostProcess"), own, &detail);
        }
        all += 1;
        on_host += usize::from(own.or(of_pod) == Some(true));
    });
    if on_host == 0 {
        return;
    }
    if on_host != all {
        let detail = "If pod contains any hostProcess containers then all containers must be HostProcess containers";
        errors.invalid(path, "", detail);
    }
    if spec.host_network != Some(true) {
        let detail = "hostNetwork must be true if pod contains any hostProcess containers";
        errors.invalid(&path.child("hostNetwork"), false, detail);
    }
}

/// `validateWindowsSecurityContextOptions`.
pub(super) fn options(errors: &mut Errors, path: &Path<'_>, options: Option<&WindowsSecurityContextOptions>) {
    let Some(options) = options else { return };
    errors.with_new_rule(|errors| validate_windows_option_values(errors, path, options));
}

fn validate_windows_option_values(errors: &mut Errors, path: &Path<'_>, options: &WindowsSecurityContextOptions) {
    const MAX_CREDENTIAL_SPEC_BYTES: usize = 64 * 1024;
    if let Some(name) = &options.gmsa_credential_spec_name {
        check(errors, &path.child("gmsaCredentialSpecName"), name, names::dns1123_subdomain(name));
    }
    let place = path.child("gmsaCredentialSpec");
    match options.gmsa_credential_spec.as_ref().map(String::len) {
        Some(0) => errors.invalid(&place, "", "gmsaCredentialSpec cannot be an empty string"),
        Some(length) if length > MAX_CREDENTIAL_SPEC_BYTES => errors.too_long(&place, MAX_CREDENTIAL_SPEC_BYTES),
        _ => {}
    }
    if let Some(name) = &options.run_as_user_name {
        check(errors, &path.child("runAsUserName"), name, user_name(name));
    }
}

/// Validates `DOMAIN\user`. The domain is optional.
fn user_name(name: &str) -> names::Messages {
    const FORBIDDEN_CHARS: &str = "\"/\\:;|=,+*?<>@[]";
    let parts: Vec<&str> = name.split('\\').collect();
    let (domain, user) = match parts.as_slice() {
        _ if name.is_empty() => return vec!["runAsUserName cannot be an empty string".to_owned()],
        _ if name.bytes().any(|letter| letter.is_ascii_control()) => {
            return vec!["runAsUserName cannot contain control characters".to_owned()];
        }
        [user] => (None, *user),
        [domain, user] => (Some(*domain), *user),
        _ => return vec!["runAsUserName cannot contain more than one backslash".to_owned()],
    };
    let faults = [
        (domain.is_some_and(|domain| domain.len() >= 256), "Domain length must be under 256 characters"),
        (domain.is_some_and(|domain| !is_domain(domain)), "Domain doesn't match the NetBios nor the DNS format"),
        (user.is_empty(), "User cannot be empty"),
        (user.len() > 104, "User length must not be longer than 104 characters"),
        (
            !user.is_empty() && user.bytes().all(|letter| matches!(letter, b'.' | b' ')),
            "User cannot contain only periods or spaces",
        ),
        (
            user.contains(|letter: char| FORBIDDEN_CHARS.contains(letter)),
            "User cannot contain the following characters: \"/\\:;|=,+*?<>@[]",
        ),
    ];
    faults.into_iter().filter(|(is_so, _)| *is_so).map(|(_, text)| format!("runAsUserName's {text}")).collect()
}

/// A NetBIOS or DNS domain name.
fn is_domain(domain: &str) -> bool {
    let of_netbios = (1..=15).contains(&domain.chars().count())
        && !domain.starts_with('.')
        && !domain.contains(|letter: char| "\\/:*?\"<>|".contains(letter));
    of_netbios || domain.split('.').all(|label| names::dns1123_label(&label.to_ascii_lowercase()).is_empty())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn faults(rule: impl Fn(&mut Errors, &Path<'_>, &PodSpec), change: Value) -> Vec<String> {
        let mut spec = json!({"containers": [{"name": "a"}, {"name": "b"}]});
        crate::patch::merge_patch(&mut spec, change);
        let mut errors = Errors::default();
        rule(&mut errors, &Path::root("spec"), &serde_json::from_value(spec).unwrap());
        errors.as_slice().iter().map(|error| error.field.clone()).collect()
    }

    #[test]
    fn rejects_fields_of_other_os() {
        let both = json!({"windowsOptions": {}, "runAsUser": 1});
        let of = |name: &str| {
            json!({"os": {"name": name}, "hostPID": true, "securityContext": both,
                "containers": [{"name": "a", "securityContext": both}]})
        };
        let (one, whole) = ("spec.containers[0].securityContext", "spec.securityContext");
        assert_eq!(faults(validate_os, of("linux")), [whole, one].map(|place| format!("{place}.windowsOptions")));
        assert_eq!(
            faults(validate_os, of("windows")),
            ["spec.hostPID".to_owned(), format!("{whole}.runAsUser"), format!("{one}.runAsUser")]
        );
        assert_eq!(
            (faults(validate_os, of("")), faults(validate_os, of("bsd"))),
            (vec!["spec.os.name".to_owned()], vec!["spec.os".to_owned()])
        );
    }

    #[test]
    fn host_process_applies_to_all_containers_or_none() {
        let host = |is_one: bool| json!({"windowsOptions": {"hostProcess": is_one}});
        assert_eq!(
            faults(host_processes, json!({"hostNetwork": true, "securityContext": host(true)})),
            Vec::<String>::new()
        );
        let one = json!({"containers": [{"name": "a", "securityContext": host(true)}, {"name": "b"}]});
        assert_eq!(faults(host_processes, one), ["spec", "spec.hostNetwork"]);
        let other =
            json!({"securityContext": host(false), "containers": [{"name": "a", "securityContext": host(true)}]});
        assert_eq!(faults(host_processes, other)[0], "spec.containers[0].securityContext.windowsOptions.hostProcess");
    }

    #[test]
    fn validates_windows_user_names() {
        for fine in ["Container User", "DOMAIN\\user", "my.long.domain.example.com\\user", "a.b c"] {
            assert_eq!(user_name(fine), Vec::<String>::new(), "{fine}");
        }
        for wrong in ["", "a\tb", "a\\b\\c", "\\user", "bad:domain\\user", "domain\\", "..", "a@b"] {
            assert_eq!(user_name(wrong).len(), 1, "{wrong}: {:?}", user_name(wrong));
        }
    }
}
