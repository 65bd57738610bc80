//! SELinux labels for containers, as containerd assigns them.
//!
//! A container runs with the policy's container type and a level of two categories, which its pod does not share with
//! another. Its files have the policy's container file type and the same level. rk's own processes keep the domain that
//! the init system gave them.

mod kernel;
mod levels;
mod relabel;

pub(crate) use kernel::{label_keyrings, label_next_program};
pub(crate) use levels::Levels;
pub use relabel::relabel;
pub(crate) use relabel::set_label;

use serde::{Deserialize, Serialize};
use std::fmt;
use std::fs;
use std::io;
use std::path::Path;
use std::sync::OnceLock;
use tokio_util::sync::CancellationToken;

/// The level of files that every container may use.
const SHARED_LEVEL: &str = "s0";
/// The unconfined type of privileged containers.
const PRIVILEGED_TYPE: &str = "spc_t";

static POLICY: OnceLock<Policy> = OnceLock::new();

/// Why containers get no labels on this host.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unavailable {
    #[error("SELinux is disabled")]
    Disabled,
    #[error("the SELinux policy has no type for containers")]
    NoContainerType,
    #[error("the SELinux policy does not allow {0} to run containers")]
    NotAllowed(String),
}

/// A pod's or container's `seLinuxOptions`. An empty field keeps its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options<'a> {
    pub user: &'a str,
    pub role: &'a str,
    pub type_: &'a str,
    pub level: &'a str,
}

/// The labels of one container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Labels {
    /// `None` keeps rk's own domain.
    pub(crate) process: Option<String>,
    pub file: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Context {
    user: String,
    role: String,
    type_: String,
    level: String,
}

impl Context {
    fn parse(text: &str) -> Option<Self> {
        let mut fields = text.splitn(4, ':').map(str::to_owned);
        Some(Self { user: fields.next()?, role: fields.next()?, type_: fields.next()?, level: fields.next()? })
    }

    fn with(&self, options: Options<'_>) -> Self {
        let or = |wanted: &str, default: &str| if wanted.is_empty() { default } else { wanted }.to_owned();
        Self {
            user: or(options.user, &self.user),
            role: or(options.role, &self.role),
            type_: or(options.type_, &self.type_),
            level: or(options.level, &self.level),
        }
    }
}

impl fmt::Display for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}:{}", self.user, self.role, self.type_, self.level)
    }
}

/// The contexts that the loaded policy provides for containers.
#[derive(Debug, PartialEq, Eq)]
pub struct Policy {
    process: Context,
    file: Context,
    /// The label of image layers, which containers may read but not change.
    layer: String,
    privileged: Option<String>,
}

/// Labels the containers of all pods that this process starts from now on.
pub fn enable() -> Result<(), Unavailable> {
    let detected = Policy::detect()?;
    POLICY.get_or_init(|| detected);
    Ok(())
}

/// `None` unless [`enable`] has succeeded.
pub fn policy() -> Option<&'static Policy> {
    POLICY.get()
}

impl Policy {
    pub fn detect() -> Result<Self, Unavailable> {
        let own = kernel::own_context().ok_or(Unavailable::Disabled)?;
        let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let name = setting(&read("/etc/selinux/config"), "SELINUXTYPE").unwrap_or("targeted").to_owned();
        let files = ["/usr/share/containers/selinux/contexts", &format!("/etc/selinux/{name}/contexts/lxc_contexts")];
        // Debian 12 names container types in this file, but its policy does not define them.
        let is_defined = |policy: &Self| {
            [&policy.process, &policy.file].map(Context::to_string).iter().all(|one| kernel::is_valid(one))
        };
        let found = files.into_iter().filter_map(|path| Self::parse(&read(path))).find(is_defined);
        let policy = found.ok_or(Unavailable::NoContainerType)?;
        if !kernel::can_run(&own, &policy.process.to_string()) {
            return Err(Unavailable::NotAllowed(Context::parse(&own).map_or(own, |own| own.type_)));
        }
        let privileged = policy.process.with(Options { type_: PRIVILEGED_TYPE, ..Options::default() }).to_string();
        Ok(Self { privileged: Some(privileged).filter(|label| kernel::can_run(&own, label)), ..policy })
    }

    fn parse(contexts: &str) -> Option<Self> {
        let context = |name: &str| Context::parse(setting(contexts, name)?);
        let layer = context("ro_file").or_else(|| context("file"))?.to_string();
        Some(Self { process: context("process")?, file: context("file")?, layer, privileged: None })
    }

    /// The label with which a driver mounts a volume. `None` for invalid options, which the container's start reports.
    pub fn mount_label(&self, options: Options<'_>) -> Option<String> {
        check_syntax(options).ok().map(|()| self.file_label(options))
    }

    fn file_label(&self, options: Options<'_>) -> String {
        self.file.with(Options { role: "", type_: "", ..options }).to_string()
    }

    /// The label of files that all containers may use.
    pub(crate) fn shared_file_label(&self) -> String {
        self.file_label(Options { level: SHARED_LEVEL, ..Options::default() })
    }

    /// Labels the directory of the image layers once. New layers inherit the label. A container sees its own label on these
    /// files, but the kernel checks the layer's when a program changes the protection of a mapped file. Blocks.
    pub(crate) fn label_layers(&self, dir: &Path) {
        if !relabel::has_label(dir, &self.layer)
            && let Err(error) = relabel::relabel_all_possible(dir, &self.layer)
        {
            tracing::warn!(%error, "cannot set the SELinux label of an image's file; programs of that image may fail");
        }
    }

    /// Makes a volume usable by all containers. Blocks.
    pub fn share(&self, volume: &Path, cancel: &CancellationToken) -> io::Result<()> {
        let (label, process) =
            (self.shared_file_label(), self.process_label(Options { level: "s0:c0", ..Options::default() }));
        // With Red Hat's policy, new files get the level of their directory. With Debian's, they get their creator's.
        let stays_shared = kernel::new_file_label(&process, &label).is_some_and(|new| new == label);
        if stays_shared && relabel::has_label(volume, &label) { Ok(()) } else { relabel(volume, &label, cancel) }
    }

    /// The label of a container with these options.
    pub(crate) fn process_label(&self, options: Options<'_>) -> String {
        self.process.with(options).to_string()
    }

    fn labels(&self, pod_level: &str, options: Options<'_>, is_privileged: bool) -> Labels {
        let options = Options { level: if options.level.is_empty() { pod_level } else { options.level }, ..options };
        let process = if is_privileged { self.privileged.clone() } else { Some(self.process_label(options)) };
        Labels { process, file: self.file_label(options) }
    }

    /// The labels of a container, if the loaded policy accepts them. An error is the message for the container's status.
    pub(crate) fn checked_labels(
        &self,
        pod_level: &str,
        options: Options<'_>,
        is_privileged: bool,
    ) -> Result<Labels, String> {
        check_syntax(options)?;
        let labels = self.labels(pod_level, options, is_privileged);
        if let Some(label) = labels.process.iter().chain([&labels.file]).find(|label| !kernel::is_valid(label)) {
            return Err(format!("seLinuxOptions: {label} is not a valid context in this node's SELinux policy"));
        }
        match (&labels.process, kernel::own_context()) {
            (Some(label), Some(own)) if kernel::is_enforcing() && !kernel::can_run(&own, label) => {
                Err(format!("seLinuxOptions: this node's SELinux policy does not allow a container to run as {label}"))
            }
            _ => Ok(labels),
        }
    }
}

/// Labels become part of mount options, so a field must not contain quotes or another field.
fn check_syntax(options: Options<'_>) -> Result<(), String> {
    let Options { user, role, type_, level } = options;
    for (name, value, extra) in [("user", user, ""), ("role", role, ""), ("type", type_, ""), ("level", level, ":,")] {
        if !value.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c) || extra.contains(c)) {
            return Err(format!("seLinuxOptions.{name} {value:?} contains a character that is not allowed"));
        }
    }
    Ok(())
}

/// The value of a line `name = "value"`. The spaces and quotes are optional.
fn setting<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let mut settings = text.lines().filter_map(|line| line.split_once('='));
    settings.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().trim_matches('"'))
}

/// The option for mount(2), with a leading comma, that gives all files of a new mount this label.
pub(crate) fn mount_option(label: Option<&str>) -> String {
    label.map(|label| format!(",context=\"{label}\"")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn policy() -> Policy {
        let contexts = "# process = \"a:b:c:s0\"\nprocess = \"system_u:system_r:container_t:s0\"\n\
            ro_file=\"system_u:object_r:container_ro_file_t:s0\"\nfile=system_u:object_r:container_file_t:s0\n";
        Policy { privileged: Some("system_u:system_r:spc_t:s0".into()), ..Policy::parse(contexts).unwrap() }
    }

    fn labels(options: Options<'_>, is_privileged: bool) -> [String; 2] {
        let labels = policy().labels("s0:c1,c2", options, is_privileged);
        [labels.process.unwrap(), labels.file]
    }

    #[test]
    fn container_gets_the_level_of_its_pod() {
        let expected = ["system_u:system_r:container_t:s0:c1,c2", "system_u:object_r:container_file_t:s0:c1,c2"];
        assert_eq!(labels(Options::default(), false), expected);
        assert_eq!(policy().layer, "system_u:object_r:container_ro_file_t:s0");
        assert_eq!(policy().shared_file_label(), "system_u:object_r:container_file_t:s0");
    }

    #[test]
    fn only_user_and_level_apply_to_files() {
        let options = Options { user: "u", role: "r", type_: "t", level: "s0:c3" };
        assert_eq!(labels(options, false), ["u:r:t:s0:c3", "u:object_r:container_file_t:s0:c3"]);
    }

    #[test]
    fn privileged_container_is_unconfined_but_its_files_are_labeled() {
        let expected = ["system_u:system_r:spc_t:s0", "system_u:object_r:container_file_t:s0:c1,c2"];
        assert_eq!(labels(Options { type_: "container_t", ..Options::default() }, true), expected);
    }

    #[test]
    fn policy_without_levels_or_files_is_not_used() {
        assert_eq!(Policy::parse("process = \"u:r:t\"\nfile = \"u:r:f\"\n"), None);
        assert_eq!(Policy::parse("process = \"u:r:t:s0\"\n"), None);
    }

    #[test]
    fn option_cannot_add_a_field_or_a_mount_option() {
        check_syntax(Options { type_: "my.process_t", level: "s0-s0:c0.c5,c7", ..Options::default() }).unwrap();
        for level in ["s0\",upperdir=/etc", "s0\0", "s0 c1", "s0\n"] {
            let error = check_syntax(Options { level, ..Options::default() }).unwrap_err();
            assert!(error.starts_with("seLinuxOptions.level "), "{error}");
        }
        assert!(check_syntax(Options { user: "system_u:system_r:spc_t", ..Options::default() }).is_err());
    }
}
