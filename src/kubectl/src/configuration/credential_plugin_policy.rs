//! The kuberc `credentialPluginPolicy`, which restricts the credential plugins that may run.

use std::path::PathBuf;

use crate::error::{Result, local_error};

pub(crate) const POLICIES: [&str; 3] = ["AllowAll", "DenyAll", "Allowlist"];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum PluginPolicy {
    #[default]
    AllowAll,
    DenyAll,
    Allowlist(Vec<String>),
}

impl PluginPolicy {
    /// An invalid policy fails the command, because it could otherwise allow unintended plugins.
    pub(crate) fn parse(policy: &str, listed: Vec<String>) -> Result<Self> {
        let wrong = |why: String| Err(local_error(format!("invalid plugin policy: {why}")));
        match policy {
            "" | "AllowAll" | "DenyAll" if !listed.is_empty() => wrong(format!(
                "misconfigured credential plugin allowlist: plugin policy is {policy:?} but allowlist is non-nil"
            )),
            "" | "AllowAll" => Ok(Self::AllowAll),
            "DenyAll" => Ok(Self::DenyAll),
            "Allowlist" if listed.is_empty() => wrong(
                "credential plugin policy set to \"Allowlist\", but allowlist is empty; use \"DenyAll\" policy instead"
                    .to_owned(),
            ),
            "Allowlist" => match listed.iter().position(String::is_empty) {
                Some(at) => {
                    wrong(format!("misconfigured credential plugin allowlist: empty allowlist entry #{}", at + 1))
                }
                None => Ok(Self::Allowlist(listed)),
            },
            _ => wrong(format!("unknown plugin policy: {policy:?}")),
        }
    }

    /// Checks that a plugin may run. `find` resolves a program name to its path.
    pub(crate) fn check(&self, program: &str, find: impl Fn(&str) -> Option<PathBuf>) -> Result<()> {
        let listed = match self {
            Self::AllowAll => return Ok(()),
            Self::DenyAll => {
                return Err(local_error(format!("plugin {program:?} not allowed: policy set to \"DenyAll\"")));
            }
            Self::Allowlist(listed) => listed,
        };
        let found = find(program);
        let is_it = |entry: &String| entry == program || found.is_some() && find(entry) == found;
        if listed.iter().any(is_it) {
            return Ok(());
        }
        Err(local_error(format!("plugin path {program:?} is not permitted by the credential plugin allowlist")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allowlist_matches_by_name_or_resolved_path() {
        let find = |name: &str| match name {
            "login" | "/bin/login" => Some(PathBuf::from("/bin/login")),
            "/tmp/login" => Some(PathBuf::from(name)),
            _ => None,
        };
        let listed = PluginPolicy::parse("Allowlist", vec!["login".to_owned()]).unwrap();
        assert!(listed.check("login", find).is_ok() && listed.check("/bin/login", find).is_ok());
        assert!(listed.check("/tmp/login", find).is_err() && listed.check("missing", find).is_err());
        assert!(PluginPolicy::parse("DenyAll", Vec::new()).unwrap().check("login", find).is_err());
        assert!(PluginPolicy::parse("", Vec::new()).unwrap().check("missing", find).is_ok());
    }

    #[test]
    fn invalid_policy_is_an_error() {
        for (policy, listed) in
            [("DenyAll", &["login"][..]), ("Allowlist", &[]), ("Allowlist", &[""]), ("denyall", &[])]
        {
            assert!(
                PluginPolicy::parse(policy, listed.iter().map(|name| (*name).to_owned()).collect()).is_err(),
                "{policy}"
            );
        }
    }
}
