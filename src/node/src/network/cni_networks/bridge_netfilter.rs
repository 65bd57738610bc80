//! Enables bridge netfilter for an external CNI plugin, as k3s does. rk's own pod network does not need it.
//!
//! If a plugin attaches pods to a bridge, the response of a Service's endpoint to a pod on the same node is bridged. It
//! gets the Service's address back only if bridged packets pass through netfilter. Flannel exits without the module.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use std::{fs, io};

use tokio::process::Command;

/// Exists once the module is loaded.
const SYSCTL_DIR: &str = "/proc/sys/net/bridge";
const SYSCTLS: [&str; 2] = ["bridge-nf-call-iptables", "bridge-nf-call-ip6tables"];
const MODPROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// A failure is only logged, because plugins without a bridge work regardless.
pub(super) async fn ensure(has_service_proxy: bool) {
    if let Err(error) = enable(Path::new(SYSCTL_DIR), has_service_proxy, load_module).await {
        tracing::warn!(
            %error,
            "cannot enable bridge netfilter, which Flannel and other CNI plugins with a bridge need; run \
             `modprobe br_netfilter` and `sysctl net.bridge.bridge-nf-call-iptables=1`"
        );
    }
}

async fn enable(
    sysctl_dir: &Path,
    has_service_proxy: bool,
    load_module: impl AsyncFnOnce() -> io::Result<()>,
) -> io::Result<()> {
    if !sysctl_dir.exists() {
        load_module().await?;
    }

    // A replacement for kube-proxy may need other values.
    if !has_service_proxy {
        return Ok(());
    }

    for name in SYSCTLS {
        let path = sysctl_dir.join(name);
        let value = fs::read_to_string(&path)?;
        if value.trim() != "1" {
            fs::write(&path, "1")?;
        }
    }

    Ok(())
}

async fn load_module() -> io::Result<()> {
    let mut command = Command::new("modprobe");
    command.arg("br_netfilter").stdin(Stdio::null()).kill_on_drop(true);

    let output = tokio::time::timeout(MODPROBE_TIMEOUT, command.output()).await?;
    let output = output.map_err(|error| io::Error::other(format!("cannot run modprobe: {error}")))?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
    }

    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates the module's sysctls, all turned off.
    fn create_sysctls(dir: &Path) -> io::Result<()> {
        fs::create_dir(dir)?;
        SYSCTLS.iter().try_for_each(|name| fs::write(dir.join(name), "0\n"))
    }

    fn values(dir: &Path) -> [String; 2] {
        SYSCTLS.map(|name| fs::read_to_string(dir.join(name)).unwrap().trim().to_owned())
    }

    #[tokio::test]
    async fn loads_the_module_and_sets_the_sysctls_only_for_the_service_proxy() {
        for (has_service_proxy, expected) in [(true, "1"), (false, "0")] {
            let root = tempfile::tempdir().unwrap();
            let dir = root.path().join("bridge");

            enable(&dir, has_service_proxy, async || create_sysctls(&dir)).await.unwrap();

            assert_eq!(values(&dir), [expected; 2]);
        }
    }

    #[tokio::test]
    async fn needs_no_modprobe_if_the_module_is_loaded() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("bridge");
        let missing_modprobe = async || Err(io::Error::other("no modprobe"));

        let error = enable(&dir, true, missing_modprobe).await.unwrap_err();
        assert_eq!(error.to_string(), "no modprobe");

        create_sysctls(&dir).unwrap();
        enable(&dir, true, missing_modprobe).await.unwrap();
        assert_eq!(values(&dir), ["1"; 2]);
    }
}
