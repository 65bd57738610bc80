//! The commands that the demo suggests. They must work as typed in another terminal, which has neither the server's
//! working directory nor its variables, and may have no `rk` or `kubectl` on its PATH.

use crate::config::{DEFAULT_DATA_DIR, NodeConfig};
use admin::kill_all::{DEFAULT_CGROUP_ROOT, KillAllOptions};
use anyhow::Context;
use std::path::{Path, PathBuf};

/// What another terminal needs to know to reach this server. All paths are absolute.
pub(super) struct Banner {
    executable: PathBuf,
    uses_sudo: bool,
    kubeconfig: PathBuf,
    kill_all: KillAllOptions,
}

impl Banner {
    pub(super) fn new(kubeconfig: &Path, node: &NodeConfig) -> anyhow::Result<Self> {
        Ok(Self {
            executable: std::env::current_exe().context("cannot find rk's own executable")?,
            uses_sudo: std::env::var_os("SUDO_USER").is_some(),
            kubeconfig: std::path::absolute(kubeconfig).context("cannot find the kubeconfig's absolute path")?,
            kill_all: KillAllOptions {
                data_dir: node.data_dir.clone(),
                state_dir: node.state_dir.clone(),
                cgroup_root: node.cgroup_root.clone(),
                kubelet_dir: node.kubelet_dir.clone(),
            },
        })
    }

    /// The banner for a demo that listens on `address`.
    pub(super) fn text(&self, address: &str) -> String {
        let url = shell_word(&format!("http://{address}"));
        let sudo = if self.uses_sudo { "sudo " } else { "" };
        let rk = format!("{sudo}{}", shell_word(&self.executable.to_string_lossy()));
        // Without the flag, KUBECONFIG or ~/.kube/config could select another cluster.
        let kubectl = format!("{rk} kubectl --kubeconfig {}", shell_word(&self.kubeconfig.to_string_lossy()));
        let flags = self.kill_all_flags();

        format!(
            "
Try these commands in another terminal:
  curl {url}
  {kubectl} get pods -o wide
  {kubectl} scale deployment hello --replicas=5

Ctrl-C stops rk, but its containers keep running. To stop them too, run this afterward:
  {rk} kill-all{flags}"
        )
    }

    /// The flags that differ from their defaults, each with a leading space.
    fn kill_all_flags(&self) -> String {
        let KillAllOptions { data_dir, state_dir, cgroup_root, kubelet_dir } = &self.kill_all;
        let flags = [
            ("data-dir", data_dir.display().to_string(), DEFAULT_DATA_DIR),
            ("state-dir", state_dir.display().to_string(), "/run/rk"),
            ("cgroup-root", cgroup_root.clone(), DEFAULT_CGROUP_ROOT),
            ("kubelet-dir", kubelet_dir.display().to_string(), "/var/lib/kubelet"),
        ];

        let mut text = String::new();
        for (name, value, default) in flags {
            if value != default {
                text.push_str(&format!(" --{name} {}", shell_word(&value)));
            }
        }
        text
    }
}

/// Quotes `text` for a POSIX shell, if it needs quotes.
fn shell_word(text: &str) -> String {
    let is_plain = |character: char| character.is_ascii_alphanumeric() || "/._-:".contains(character);
    if !text.is_empty() && text.chars().all(is_plain) {
        return text.to_owned();
    }

    format!("'{}'", text.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_defaults() -> Banner {
        Banner {
            executable: "/src/rk".into(),
            uses_sudo: false,
            kubeconfig: "/etc/rk/rk.yaml".into(),
            kill_all: KillAllOptions {
                data_dir: "/var/lib/rk".into(),
                state_dir: "/run/rk".into(),
                cgroup_root: "/rk".into(),
                kubelet_dir: "/var/lib/kubelet".into(),
            },
        }
    }

    #[test]
    fn names_the_kubeconfig_but_no_default_directory() {
        let text = with_defaults().text("localhost:30080");

        assert!(text.contains("\n  /src/rk kubectl --kubeconfig /etc/rk/rk.yaml get pods"), "{text}");
        assert!(text.ends_with("\n  /src/rk kill-all"), "{text}");
    }

    #[test]
    fn repeats_sudo_and_quotes_for_the_shell() {
        let mut banner = with_defaults();
        banner.uses_sudo = true;
        banner.executable = "/my code/rk".into();
        banner.kubeconfig = "/$a/rk.yaml".into();
        banner.kill_all.data_dir = "/ann's disk".into();

        let text = banner.text("[fd00::1]:30080");

        assert!(text.contains("\n  curl 'http://[fd00::1]:30080'\n"), "{text}");
        assert!(text.contains("\n  sudo '/my code/rk' kubectl --kubeconfig '/$a/rk.yaml' scale"), "{text}");
        assert!(text.ends_with(r"  sudo '/my code/rk' kill-all --data-dir '/ann'\''s disk'"), "{text}");
    }
}
