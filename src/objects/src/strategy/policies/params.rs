//! Validation of a policy's `paramKind` and a binding's `paramRef`.

use k8s_openapi::api::admissionregistration::v1::{ParamKind, ParamRef};

use crate::field::{Errors, Path};
use crate::names;
use crate::validation::{check, labels, required_one_of, text};

pub(super) fn param_kind(errors: &mut Errors, path: &Path<'_>, kind: Option<&ParamKind>) {
    let Some(kind) = kind else { return };
    let path = path.child("paramKind");
    group_version(errors, &path.child("apiVersion"), text(kind.api_version.as_ref()));
    let (at, kind) = (path.child("kind"), text(kind.kind.as_ref()));
    let faults = names::dns1035_label(&kind.to_lowercase());
    if kind.is_empty() {
        errors.required(&at, "");
    } else if !faults.is_empty() {
        let detail = format!("may have mixed case, but should otherwise match: {}", faults.join(","));
        errors.invalid(&at, kind, &detail);
    }
}

fn group_version(errors: &mut Errors, path: &Path<'_>, both: &str) {
    if both.is_empty() {
        return errors.required(path, "");
    }
    if both.matches('/').count() > 1 {
        return errors.invalid(path, both, &format!("unexpected GroupVersion string: {both}"));
    }
    let (group, version) = both.split_once('/').unwrap_or(("", both));
    let group_faults = names::dns1123_subdomain(group);
    if !group.is_empty() && !group_faults.is_empty() {
        errors.invalid(path, group, &group_faults.join(","));
    }
    let version_faults = names::dns1035_label(version);
    if version.is_empty() {
        errors.invalid(path, both, "version must be specified");
    } else if !version_faults.is_empty() {
        errors.invalid(path, version, &version_faults.join(","));
    }
}

pub(super) fn param_ref(errors: &mut Errors, path: &Path<'_>, reference: Option<&ParamRef>) {
    let Some(reference) = reference else { return };
    let path = &path.child("paramRef");
    let name = text(reference.name.as_ref());
    match (name.is_empty(), &reference.selector) {
        (true, None) => errors.required(path, "one of name or selector must be specified"),
        (false, Some(_)) => {
            for field in ["name", "selector"] {
                errors.forbidden(&path.child(field), "name and selector are mutually exclusive");
            }
        }
        (false, None) => check(errors, &path.child("name"), name, names::path_segment(name, false)),
        (true, Some(_)) => {}
    }
    labels::selector(errors, &path.child("selector"), reference.selector.as_ref());
    let action = reference.parameter_not_found_action.as_deref();
    required_one_of(errors, &path.child("parameterNotFoundAction"), action, &["Deny", "Allow"]);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn validates_param_kind() {
        let told = |version: &str, kind: &str| {
            let kind = ParamKind { api_version: Some(version.to_owned()), kind: Some(kind.to_owned()) };
            let mut errors = Errors::default();
            param_kind(&mut errors, &Path::root("spec"), Some(&kind));
            errors.as_slice().iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
        };
        assert_eq!(told("v1", "ConfigMap") + &told("rules.lab.example/v1", "Limit"), "");
        for (version, kind, why) in [
            ("", "Limit", "spec.paramKind.apiVersion: Required value"),
            ("a/b/c", "Limit", "unexpected GroupVersion string: a/b/c"),
            ("lab.example/", "Limit", "\"lab.example/\": version must be specified"),
            ("Lab/v1", "Limit", "apiVersion: Invalid value: \"Lab\": a lowercase RFC 1123 subdomain"),
            ("lab.example/1", "Limit", "apiVersion: Invalid value: \"1\": a DNS-1035 label"),
            ("v1", "", "spec.paramKind.kind: Required value"),
            ("v1", "a_b", "may have mixed case, but should otherwise match: "),
        ] {
            assert!(told(version, kind).contains(why), "{}", told(version, kind));
        }
    }
}
