//! `install.sh`: the released copy contains the public key, and the packages take their systemd units and SELinux module
//! from it.

use std::path::Path;

use anyhow::{Context as _, ensure};

use super::{file_tree, programs};

const KEY_LINE: &str = "PUBLIC_KEY=''";
const LAST_LINE: &str = "main \"$@\"";

pub(super) struct Installer(String);

/// A systemd service of the packages.
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) unit: String,
    /// The unit `NAME-shutdown.service`.
    pub(super) shutdown_unit: String,
    /// Shell code that exports the directories that are configured for the service.
    pub(super) directories: String,
}

impl Installer {
    pub(super) fn read(workspace: &Path) -> anyhow::Result<Self> {
        file_tree::read_text(&workspace.join("install.sh")).map(Self)
    }

    pub(super) fn with_public_key(&self, pem: &str) -> anyhow::Result<String> {
        let count = self.0.lines().filter(|line| *line == KEY_LINE).count();
        ensure!(count == 1, "install.sh must contain the line {KEY_LINE} exactly once, but contains it {count} times");
        let assignment = format!("PUBLIC_KEY='{}'", pem.trim_end());
        Ok(self.0.lines().flat_map(|line| [if line == KEY_LINE { &assignment } else { line }, "\n"]).collect())
    }

    pub(super) fn services(&self) -> anyhow::Result<[Service; 2]> {
        Ok([self.service("rk", "server")?, self.service("rk-agent", "agent")?])
    }

    pub(super) fn selinux_module(&self) -> anyhow::Result<String> {
        self.evaluate("print_selinux_module", tempfile::tempdir()?.path())
    }

    fn service(&self, name: &'static str, role: &str) -> anyhow::Result<Service> {
        let scratch = tempfile::tempdir()?;
        let commands = format!(
            "BIN_DIR=/usr/bin SYSTEMD_DIR=$HOME CONFIG_DIR=/etc/rk NAME={name} role={role} in_unit=' {role}'\n\
             write_systemd >&2\nprint_directories"
        );
        let directories = self.evaluate(&commands, scratch.path())?;
        let unit = file_tree::read_text(&scratch.path().join(format!("{name}.service")))?;
        let shutdown_unit = file_tree::read_text(&scratch.path().join(format!("{name}-shutdown.service")))?;

        Ok(Service { name, unit, shutdown_unit, directories })
    }

    /// Runs `commands` instead of the script's main function, with `scratch` as the home directory.
    fn evaluate(&self, commands: &str, scratch: &Path) -> anyhow::Result<String> {
        let definitions = self.0.trim_end().strip_suffix(LAST_LINE).filter(|rest| rest.ends_with('\n'));
        let definitions = definitions.with_context(|| format!("the last line of install.sh must be {LAST_LINE}"))?;
        let path = scratch.join("commands.sh");
        std::fs::write(&path, format!("{definitions}{commands}\n"))?;
        programs::text(programs::isolated("sh", scratch).arg(path)).context("cannot generate a file with install.sh")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn embeds_the_key_exactly_once() {
        let embed = |script: &str| Installer(script.into()).with_public_key("A\nB\n");
        assert_eq!(embed("# PUBLIC_KEY=''\nPUBLIC_KEY=''\n").unwrap(), "# PUBLIC_KEY=''\nPUBLIC_KEY='A\nB'\n");
        assert!(embed("main\n").is_err());
        assert!(embed("PUBLIC_KEY=''\nPUBLIC_KEY=''\n").is_err());
    }

    #[test]
    fn generates_units_with_the_real_script() {
        let [server, agent] = Installer::read(crate::cargo::workspace()).unwrap().services().unwrap();
        assert!(server.unit.contains("\nExecStart=/usr/bin/rk server\n"));
        assert!(agent.unit.contains("\nExecStart=/usr/bin/rk agent\n"));
        assert!(agent.unit.contains("/etc/rk/rk-agent.env") && agent.directories.contains("/etc/rk/rk-agent.env"));
    }

    #[test]
    fn does_not_evaluate_a_script_with_another_ending() {
        let error = Installer("main \"$@\"\nexit\n".into()).services().err().unwrap();
        assert!(error.to_string().contains("last line"));
    }

    #[test]
    fn selinux_module_covers_privileged_containers_and_device_plugins() {
        let module = Installer::read(crate::cargo::workspace()).unwrap().selinux_module().unwrap();

        assert!(module.contains("(allow unconfined_service_t spc_t (process (transition)))"));
        assert!(module.contains("(allow container_device_plugin_t unconfined_service_t "));
        assert!(!module.contains("(allow container_device_plugin_t var_lib_t "));
        assert_eq!(module.matches('(').count(), module.matches(')').count());
    }
}
