//! Which programs may be asked for credentials, as `credentialPluginPolicy` of a kuberc says.

use std::path::PathBuf;

use crate::error::{Result, told};

pub(crate) const POLICIES: [&str; 3] = ["AllowAll", "DenyAll", "Allowlist"];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Programs {
    #[default]
    All,
    None,
    Listed(Vec<String>),
}

impl Programs {
    /// A slip here would let programs run that should not: it ends the command.
    pub(crate) fn of(policy: &str, listed: Vec<String>) -> Result<Self> {
        let wrong = |why: String| Err(told(format!("invalid plugin policy: {why}")));
        match policy {
            "" | "AllowAll" | "DenyAll" if !listed.is_empty() => wrong(format!(
                "misconfigured credential plugin allowlist: plugin policy is {policy:?} but allowlist is non-nil"
            )),
            "" | "AllowAll" => Ok(Self::All),
            "DenyAll" => Ok(Self::None),
            "Allowlist" if listed.is_empty() => wrong(
                "credential plugin policy set to \"Allowlist\", but allowlist is empty; use \"DenyAll\" policy instead"
                    .to_owned(),
            ),
            "Allowlist" => match listed.iter().position(String::is_empty) {
                Some(at) => {
                    wrong(format!("misconfigured credential plugin allowlist: empty allowlist entry #{}", at + 1))
                }
                None => Ok(Self::Listed(listed)),
            },
            _ => wrong(format!("unknown plugin policy: {policy:?}")),
        }
    }

    /// `find`: where a program is.
    pub(crate) fn check(&self, program: &str, find: impl Fn(&str) -> Option<PathBuf>) -> Result<()> {
        let listed = match self {
            Self::All => return Ok(()),
            Self::None => return Err(told(format!("plugin {program:?} not allowed: policy set to \"DenyAll\""))),
            Self::Listed(listed) => listed,
        };
        let found = find(program);
        let is_it = |entry: &String| entry == program || found.is_some() && find(entry) == found;
        if listed.iter().any(is_it) {
            return Ok(());
        }
        Err(told(format!("plugin path {program:?} is not permitted by the credential plugin allowlist")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_programs_are_run_by_whatever_way_they_are_named() {
        let find = |name: &str| match name {
            "login" | "/bin/login" => Some(PathBuf::from("/bin/login")),
            "/tmp/login" => Some(PathBuf::from(name)),
            _ => None,
        };
        let listed = Programs::of("Allowlist", vec!["login".to_owned()]).unwrap();
        assert!(listed.check("login", find).is_ok() && listed.check("/bin/login", find).is_ok());
        assert!(listed.check("/tmp/login", find).is_err() && listed.check("missing", find).is_err());
        assert!(Programs::of("DenyAll", Vec::new()).unwrap().check("login", find).is_err());
        assert!(Programs::of("", Vec::new()).unwrap().check("missing", find).is_ok());
    }

    #[test]
    fn a_slip_lets_nothing_run() {
        for (policy, listed) in
            [("DenyAll", &["login"][..]), ("Allowlist", &[]), ("Allowlist", &[""]), ("denyall", &[])]
        {
            assert!(Programs::of(policy, listed.iter().map(|name| (*name).to_owned()).collect()).is_err(), "{policy}");
        }
    }
}
