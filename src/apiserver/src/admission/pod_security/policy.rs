//! Parses a namespace's Pod Security labels into a standard (level and version) for each of the three modes. As
//! upstream, an invalid level means the strictest for `enforce`, and no checks for `audit` and `warn`.

use std::{collections::BTreeMap, fmt};

use objects::field::{Errors, Path};

/// The label key prefix.
const PREFIX: &str = "pod-security.kubernetes.io/";

/// A Pod Security level. Each level includes the restrictions of the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(super) enum Level {
    #[default]
    Privileged,
    Baseline,
    Restricted,
}

/// The Kubernetes version of the checks: `v1.<minor>`, or the latest that this server knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Version {
    Minor(u32),
    #[default]
    Latest,
}

/// A level at a specific version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Standard {
    pub(super) level: Level,
    pub(super) version: Version,
}

/// The standards of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct NamespacePolicy {
    /// Violating pods are rejected.
    pub(super) enforce: Standard,
    /// Violations are logged.
    pub(super) audit: Standard,
    /// Clients that write a violating pod or pod template get a warning.
    pub(super) warn: Standard,
}

impl Level {
    fn parse(text: &str) -> Result<Level, &'static str> {
        match text {
            "privileged" => Ok(Level::Privileged),
            "baseline" => Ok(Level::Baseline),
            "restricted" => Ok(Level::Restricted),
            _ => Err("must be one of privileged, baseline, restricted"),
        }
    }
}

impl Version {
    fn parse(text: &str) -> Result<Version, &'static str> {
        let wrong = "must be \"latest\" or \"v1.x\"";
        if text == "latest" {
            return Ok(Version::Latest);
        }
        let minor = text.strip_prefix("v1.").unwrap_or_default();
        let is_plain = minor.bytes().all(|byte| byte.is_ascii_digit()) && (minor == "0" || !minor.starts_with('0'));
        minor.parse().ok().filter(|_| is_plain).map(Version::Minor).ok_or(wrong)
    }
}

impl fmt::Display for Standard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = match self.level {
            Level::Privileged => "privileged",
            Level::Baseline => "baseline",
            Level::Restricted => "restricted",
        };
        match self.version {
            Version::Latest => write!(f, "{level}:latest"),
            Version::Minor(minor) => write!(f, "{level}:v1.{minor}"),
        }
    }
}

/// A parsed label: `None` if absent, an error if invalid.
type ParsedLabel<T> = Option<Result<T, &'static str>>;

fn read<'l, T>(
    label: &dyn Fn(&str) -> Option<&'l str>,
    name: &str,
    parse: fn(&str) -> Result<T, &'static str>,
    errors: &mut Errors,
) -> ParsedLabel<T> {
    let name = [PREFIX, name].concat();
    let text = label(&name)?;
    let value = parse(text);
    if let Err(why) = &value {
        let metadata = Path::root("metadata");
        errors.invalid(&metadata.child("labels").key(&name), text, why);
    }
    Some(value)
}

impl NamespacePolicy {
    /// Parses the `defaults` of a PodSecurityConfiguration.
    pub(super) fn from_defaults(defaults: &BTreeMap<String, String>) -> Result<NamespacePolicy, String> {
        let mut policy = NamespacePolicy::default();
        for (key, text) in defaults.iter().filter(|(_, text)| !text.is_empty()) {
            let invalid = |reason| format!("defaults.{key} {reason}");
            let standard = match key.strip_suffix("-version").unwrap_or(key) {
                "enforce" => &mut policy.enforce,
                "audit" => &mut policy.audit,
                "warn" => &mut policy.warn,
                _ => return Err(invalid("is not a known setting")),
            };

            if key.ends_with("-version") {
                standard.version = Version::parse(text).map_err(invalid)?;
            } else {
                standard.level = Level::parse(text).map_err(invalid)?;
            }
        }
        Ok(policy)
    }

    /// Overrides these defaults with the labels. Always returns a policy, even if they are invalid.
    pub(super) fn with_labels(self, labels: &BTreeMap<String, String>) -> (NamespacePolicy, Errors) {
        self.with_lookup(&|key| labels.get(key).map(String::as_str))
    }

    /// Like [`Self::with_labels`], with a function that returns a label's value.
    pub(super) fn with_lookup<'l>(self, label: &dyn Fn(&str) -> Option<&'l str>) -> (NamespacePolicy, Errors) {
        let mut errors = Errors::default();
        let mut mode = |name: &str| {
            let level = read(label, name, Level::parse, &mut errors);
            (level, read(label, &[name, "-version"].concat(), Version::parse, &mut errors))
        };
        let (enforce, audit, warn) = (mode("enforce"), mode("audit"), mode("warn"));
        let standard = |(level, version): (ParsedLabel<Level>, ParsedLabel<Version>),
                        default: Standard,
                        not_understood| Standard {
            level: level.map_or(default.level, |level| level.unwrap_or(not_understood)),
            version: version.map_or(default.version, Result::unwrap_or_default),
        };
        let mut policy = NamespacePolicy {
            enforce: standard(enforce, self.enforce, Level::Restricted),
            audit: standard(audit, self.audit, Level::Privileged),
            warn: standard(warn, self.warn, Level::Privileged),
        };
        // By default, `warn` follows `enforce`, so that users are warned about templates whose pods will be rejected.
        if let (Some(Ok(level)), None) = (enforce.0, warn.0)
            && level > policy.warn.level
        {
            policy.warn.level = level;
            if warn.1.is_none() {
                policy.warn.version = policy.enforce.version;
            }
        }
        (policy, errors)
    }

    /// Whether no mode restricts pods.
    pub(super) fn is_privileged(&self) -> bool {
        self.enforce.level == Level::Privileged && self.is_silent()
    }

    /// Whether neither `audit` nor `warn` reports violations.
    pub(super) fn is_silent(&self) -> bool {
        self.audit.level == Level::Privileged && self.warn.level == Level::Privileged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The three standards and the errors.
    fn read(labels: &[(&str, &str)]) -> (String, String) {
        let labels = labels.iter().map(|(name, value)| (format!("{PREFIX}{name}"), (*value).to_owned())).collect();
        let (NamespacePolicy { enforce, audit, warn }, errors) = NamespacePolicy::default().with_labels(&labels);
        let errors: Vec<String> = errors.as_slice().iter().map(ToString::to_string).collect();
        (format!("{enforce} {audit} {warn}"), errors.join("; "))
    }

    #[test]
    fn unlabelled_modes_are_privileged_but_warn_follows_enforce() {
        let sound = |labels: &[(&str, &str)]| {
            let (standards, errors) = read(labels);
            assert_eq!(errors, "");
            standards
        };
        assert_eq!(sound(&[]), "privileged:latest privileged:latest privileged:latest");
        let enforced = [("enforce", "baseline"), ("enforce-version", "v1.24")];
        assert_eq!(sound(&enforced), "baseline:v1.24 privileged:latest baseline:v1.24");
        let own = [("enforce", "baseline"), ("warn", "privileged"), ("audit", "restricted"), ("audit-version", "v1.0")];
        assert_eq!(sound(&own), "baseline:latest restricted:v1.0 privileged:latest");
        let versioned = [("enforce", "restricted"), ("warn-version", "v1.30")];
        assert_eq!(sound(&versioned), "restricted:latest privileged:latest restricted:v1.30");
    }

    #[test]
    fn invalid_level_enforces_restricted_and_does_not_warn() {
        let (standards, errors) = read(&[("enforce", "restrictd"), ("audit", "x"), ("warn", "")]);
        assert_eq!(standards, "restricted:latest privileged:latest privileged:latest");
        let one = |name: &str, value: &str| {
            format!(
                "metadata.labels[{PREFIX}{name}]: Invalid value: \"{value}\": must be one of privileged, baseline, restricted"
            )
        };
        assert_eq!(errors, [one("enforce", "restrictd"), one("audit", "x"), one("warn", "")].join("; "));
    }

    #[test]
    fn parses_latest_and_v1_minor_versions() {
        for wrong in ["", "1.24", "v1", "v1.", "v1.024", "v1.+4", "v2.0", "v1.24.1", "Latest", "v1.99999999999"] {
            let (standards, errors) = read(&[("enforce", "baseline"), ("enforce-version", wrong)]);
            assert!(standards.starts_with("baseline:latest"), "{wrong}: {standards}");
            assert!(errors.ends_with("must be \"latest\" or \"v1.x\""), "{wrong}: {errors}");
        }
        assert_eq!(read(&[("enforce-version", "v1.999")]).1, "");
    }
}
