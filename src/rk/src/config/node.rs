//! The flags that servers and agents share: labels, taints, directories, images and reserved resources.

use super::ip_families::AddressPair;
use super::timings::Timings;
use super::{kubelet, tls};
use crate::address::{self, AddressSource};
use crate::cli::node_flags::{NodeArgs, VerificationPolicy};
use admin::check::NodeOptions;
use admin::kill_all::DEFAULT_CGROUP_ROOT;
use anyhow::{Context, ensure};
use host::machine_name;
use host::paths::real_path;
use k8s_openapi::api::core::v1::Taint;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use membership::network_settings::ClusterNetwork;
use membership::token_file;
use node::{ImageGc, ImageVerification};
use objects::nodes::uplink::Uplink;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// The node configuration of a server or an agent.
#[derive(Debug, Clone)]
pub(crate) struct NodeConfig {
    pub(crate) name: String,
    pub(crate) ip: IpAddr,
    /// The IPv6 address from `--node-ip`. If unset, the node detects one.
    pub(crate) ip6: Option<Ipv6Addr>,
    /// How the address is selected, which decides whether it may change.
    pub(crate) address_source: AddressSource,
    /// At most one per IP family.
    pub(crate) external_ips: Vec<IpAddr>,
    pub(crate) network_external_ip: bool,
    /// Only an agent can be on a metered link.
    pub(crate) uplink: Uplink,
    pub(crate) selinux: bool,
    /// The WireGuard listen port, if WireGuard is the pod network backend.
    pub(crate) wireguard_port: u16,
    pub(crate) data_dir: PathBuf,
    pub(crate) state_dir: PathBuf,
    pub(crate) release_key: PathBuf,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) taints: Vec<Taint>,
    pub(crate) max_pods: u32,
    pub(crate) pod_max_pids: u32,
    pub(crate) reserved: BTreeMap<String, Quantity>,
    /// Validated `name=value` pairs.
    pub(crate) kubelet_args: Vec<String>,
    pub(crate) runtime_handler_aliases: Vec<String>,
    pub(crate) timings: Timings,
    pub(crate) image_verification: ImageVerification,
    pub(crate) image_gc: ImageGc,
    pub(crate) cgroup_root: String,
    /// Whether `--cgroup-root` was given.
    pub(crate) has_cgroup_root: bool,
    pub(crate) log_dir: PathBuf,
    pub(crate) kubelet_dir: PathBuf,
    pub(crate) gpu_config: PathBuf,
    pub(crate) registries: PathBuf,
    pub(crate) skip_check: bool,
    /// Preflight errors that were skipped at startup. Pods cannot run here.
    pub(crate) preflight_errors: Option<String>,
    pub(crate) embedded_registry: bool,
    /// Whether to use only the mirrors of a registry, never the registry itself.
    pub(crate) only_mirrors: bool,
    /// Whether the node records its resource usage history.
    pub(crate) history: bool,
    /// Whether pods start while no server responds.
    pub(crate) offline_start: bool,
}

impl NodeConfig {
    /// Selects the node's address to match the cluster's IP families.
    pub(crate) fn select_address(&mut self, network: &ClusterNetwork) -> anyhow::Result<()> {
        if !network.is_ipv6_only() {
            return address::check_ipv4(self.ip, &self.address_source);
        }
        (self.ip, self.address_source) = address::by_ipv6(self.ip, self.ip6, &self.address_source)?;
        Ok(())
    }

    /// The options of the checks that run before the node starts.
    pub(crate) fn check_options(&self) -> NodeOptions {
        NodeOptions {
            name: self.name.clone(),
            data_dir: self.data_dir.clone(),
            state_dir: self.state_dir.clone(),
            cgroup_root: self.cgroup_root.clone(),
            skip_check: self.skip_check,
        }
    }

    pub(crate) fn images_dir(&self) -> PathBuf {
        self.data_dir.join("agent/images")
    }
}

pub(super) fn resolve_node(args: NodeArgs) -> anyhow::Result<(NodeConfig, Option<String>)> {
    let NodeArgs {
        config: _,
        data_dir,
        state_dir,
        release_key,
        token,
        token_file,
        node_name,
        with_node_id,
        node_ip,
        iface,
        node_external_ip,
        network_external_ip,
        selinux,
        wireguard_port,
        node_label,
        node_taint,
        max_pods,
        pod_max_pids,
        system_reserved,
        kubelet_arg,
        runtime_handler_alias,
        test_timing,
        image_pull_credentials_verification_policy,
        preloaded_images_verification_allowlist,
        image_gc_high_threshold,
        image_gc_low_threshold,
        cgroup_root,
        log_dir,
        kubelet_dir,
        gpu_config,
        registries,
        skip_check,
        embedded_registry,
        disable_default_registry_endpoint: only_mirrors,
        history,
        no_offline_start,
        verbose: _,
        log_format: _,
    } = args;
    let data_dir = real_path(&data_dir)?;
    check_data_dir(&data_dir)?;
    let name = machine_name::choose(&data_dir, node_name, with_node_id)?;
    machine_name::check_node_name(&name)?;
    let AddressPair { v4, v6, .. } = AddressPair::last(node_ip);
    let address_source = AddressSource::from_flags(v4.map(IpAddr::V4).or(v6.map(IpAddr::V6)), iface);
    let token = join_token(token, token_file)?;
    let image_gc = image_gc(image_gc_high_threshold, image_gc_low_threshold)?;
    let kubelet_arg = kubelet::expanded(kubelet_arg)?;
    kubelet::apply(&kubelet_arg, &mut node::NodeConfig { image_gc: image_gc.clone(), ..node::NodeConfig::default() })?;
    let suites = kubelet_arg.iter().filter_map(|one| one.trim_start_matches('-').strip_prefix("tls-cipher-suites="));
    suites.for_each(tls::warn_of_weak);
    let (has_cgroup_root, cgroup_root) = (cgroup_root.is_some(), cgroup_root.unwrap_or(DEFAULT_CGROUP_ROOT.into()));
    ensure!(cgroup_root.starts_with('/'), "--cgroup-root {cgroup_root:?} must be an absolute cgroup path");
    let node = NodeConfig {
        name,
        ip: address::choose(&address_source, address::previous(&data_dir))?,
        ip6: v6,
        address_source,
        external_ips: AddressPair::last(node_external_ip).all(),
        network_external_ip,
        uplink: Uplink::Unmetered,
        selinux,
        wireguard_port,
        data_dir,
        state_dir: real_path(&state_dir)?,
        release_key,
        labels: node_label.iter().map(|label| parse_label(label)).collect::<anyhow::Result<_>>()?,
        taints: node_taint.iter().map(|taint| parse_taint(taint)).collect::<anyhow::Result<_>>()?,
        max_pods,
        pod_max_pids,
        reserved: parse_reserved(&system_reserved)?,
        kubelet_args: kubelet_arg,
        runtime_handler_aliases: check_handler_aliases(runtime_handler_alias)?,
        timings: Timings::parse(&test_timing)?,
        image_verification: image_verification(
            image_pull_credentials_verification_policy,
            preloaded_images_verification_allowlist,
        )?,
        image_gc,
        cgroup_root,
        has_cgroup_root,
        log_dir: real_path(&log_dir)?,
        kubelet_dir: real_path(&kubelet_dir)?,
        gpu_config,
        registries,
        skip_check,
        preflight_errors: None,
        embedded_registry,
        only_mirrors,
        history,
        offline_start: !no_offline_start,
    };
    Ok((node, token))
}

/// The value of `--token`, or else the content of `--token-file`.
fn join_token(token: Option<String>, file: Option<PathBuf>) -> anyhow::Result<Option<String>> {
    let token = match (token, file) {
        (Some(token), _) => Some(token),
        // After rk re-executes itself, standard input is empty. The token has been used by then.
        (None, Some(path)) if path.as_os_str() == "-" => {
            Some(token_file::read_from(std::io::stdin()).context("--token-file -")?).filter(|token| !token.is_empty())
        }
        (None, Some(path)) => {
            let token = token_file::read(&path).context("--token-file")?;
            ensure!(!token.is_empty(), "--token-file {} is empty: write the join token into it", path.display());
            Some(token)
        }
        (None, None) => None,
    };
    // An empty token would let anyone join.
    ensure!(
        token.as_deref() != Some(""),
        "the join token is empty: set --token (or RK_TOKEN) to a value, or remove it"
    );
    Ok(token)
}

/// Rejects k3s's data directory, which a copied config.yaml may name. rk would apply k3s's manifests, and uninstalling
/// k3s would delete rk's data.
fn check_data_dir(data_dir: &Path) -> anyhow::Result<()> {
    let has = |names: &[&str]| names.iter().any(|name| data_dir.join(name).exists());
    let is_k3s = has(&["agent/containerd", "server/db/etcd", "server/db/state.db"]);
    let directory = data_dir.display();
    // An existing rk installation in that directory keeps working.
    ensure!(
        !is_k3s || has(&["agent/containers", "server/db/FORMAT"]),
        "--data-dir {directory} is a k3s data directory: choose another one, and import the k3s data with `rk \
         migrate k3s --from {directory}`"
    );
    Ok(())
}

fn image_gc(high_percent: u8, low_percent: u8) -> anyhow::Result<ImageGc> {
    ensure!(
        low_percent < high_percent,
        "--image-gc-low-threshold {low_percent} must be below --image-gc-high-threshold {high_percent}"
    );
    Ok(ImageGc { high_percent, low_percent, ..ImageGc::default() })
}

fn image_verification(policy: VerificationPolicy, list: Vec<String>) -> anyhow::Result<ImageVerification> {
    ensure!(
        list.is_empty() || policy == VerificationPolicy::NeverVerifyAllowlistedImages,
        "--preloaded-images-verification-allowlist requires --image-pull-credentials-verification-policy \
         NeverVerifyAllowlistedImages"
    );
    for entry in &list {
        // Require an explicit registry instead of defaulting to docker.io.
        let repository = entry.strip_suffix("/*").unwrap_or(entry);
        let whole = !repository.contains(['*', '@'])
            && repository.split('/').next().is_some_and(|host| host == "localhost" || host.contains(['.', ':']));
        ensure!(
            whole,
            "--preloaded-images-verification-allowlist {entry:?} must look like registry.lab/tools or registry.lab/tools/*"
        );
    }
    Ok(match policy {
        VerificationPolicy::NeverVerify => ImageVerification::Never,
        VerificationPolicy::NeverVerifyPreloadedImages => ImageVerification::NotPreloaded,
        VerificationPolicy::NeverVerifyAllowlistedImages => ImageVerification::NotListed(list),
        VerificationPolicy::AlwaysVerify => ImageVerification::Always,
    })
}

/// The API server accepts only DNS labels as the handler of a RuntimeClass.
fn check_handler_aliases(aliases: Vec<String>) -> anyhow::Result<Vec<String>> {
    for alias in &aliases {
        let errors = objects::names::dns1123_label(alias);
        ensure!(
            errors.is_empty(),
            "--runtime-handler-alias {alias:?} is not a valid handler name: {}",
            errors.join("; ")
        );
    }
    Ok(aliases)
}

fn parse_label(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) =
        text.split_once('=').with_context(|| format!("--node-label {text:?} must look like key=value"))?;
    check_pair(key, value).with_context(|| format!("--node-label {text:?} is not a valid label"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// Validates early what the API server would reject after startup.
fn check_pair(key: &str, value: &str) -> anyhow::Result<()> {
    let faults = [objects::names::qualified_name(key), objects::names::label_value(value)].concat();
    ensure!(faults.is_empty(), "{}", faults.join("; "));
    Ok(())
}

pub(super) fn parse_reserved(list: &[String]) -> anyhow::Result<BTreeMap<String, Quantity>> {
    let mut sums: BTreeMap<String, objects::quantity::Quantity> = BTreeMap::new();
    for text in list {
        let known = |name: &str| matches!(name, "cpu" | "memory" | "ephemeral-storage" | "pid");
        let pair = text.split_once('=').and_then(|(name, amount)| Some((name, amount.parse().ok()?)));
        let (name, amount) = pair
            .filter(|(name, amount)| known(name) && *amount >= objects::quantity::Quantity::ZERO)
            .with_context(|| format!("--system-reserved {text:?} must look like memory=1Gi, cpu=200m or pid=2000"))?;
        *sums.entry(name.to_owned()).or_insert(objects::quantity::Quantity::ZERO) += amount;
    }
    Ok(sums.into_iter().map(|(name, sum)| (name, sum.to_wire())).collect())
}

fn parse_taint(text: &str) -> anyhow::Result<Taint> {
    let shape = || format!("--node-taint {text:?} must look like key=value:NoSchedule");
    let (pair, effect) = text.rsplit_once(':').with_context(shape)?;
    ensure!(matches!(effect, "NoSchedule" | "PreferNoSchedule" | "NoExecute"), "{}", shape());
    let (key, value) = match pair.split_once('=') {
        Some((key, value)) => (key, Some(value.to_owned())),
        None => (pair, None),
    };
    check_pair(key, value.as_deref().unwrap_or_default()).with_context(shape)?;
    Ok(Taint { key: key.to_owned(), value, effect: effect.to_owned(), time_added: None })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn taints_and_labels_name_the_flag_when_malformed() {
        assert_eq!(parse_taint("gpu:NoSchedule").unwrap().value, None);
        assert!(parse_taint("gpu=yes:Never").unwrap_err().to_string().contains("--node-taint"));
        for wrong in ["zone", "=x", "note=hello world", "a/b/c=x"] {
            assert!(parse_label(wrong).unwrap_err().to_string().contains("--node-label"), "{wrong}");
        }
        assert_eq!(parse_label("example.com/zone=").unwrap(), ("example.com/zone".to_owned(), String::new()));
        assert!(parse_taint("gpu=yes please:NoSchedule").unwrap_err().to_string().contains("--node-taint"));
    }

    #[test]
    fn runtime_handler_alias_must_be_a_dns_label() {
        assert_eq!(check_handler_aliases(vec!["test-handler".to_owned()]).unwrap(), ["test-handler"]);
        for wrong in ["", "Crun", "io.containerd.runc.v2"] {
            let error = check_handler_aliases(vec![wrong.to_owned()]).unwrap_err().to_string();
            assert!(error.contains("--runtime-handler-alias"), "{error}");
        }
    }

    #[test]
    fn rejects_a_k3s_data_directory() {
        let folder = std::env::temp_dir().join(format!("rk-of-k3s-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("server/tls")).unwrap();
        let fresh = check_data_dir(&folder);
        std::fs::create_dir_all(folder.join("server/db/etcd")).unwrap();
        let theirs = check_data_dir(&folder);
        std::fs::create_dir_all(folder.join("agent/containers")).unwrap();
        let shared = check_data_dir(&folder);
        std::fs::remove_dir_all(&folder).unwrap();
        assert!(fresh.is_ok() && shared.is_ok());
        assert!(theirs.unwrap_err().to_string().contains("rk migrate k3s --from"));
    }

    #[test]
    fn reserved_resources_add_up() {
        let parse = |list: &[&str]| parse_reserved(&list.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>());
        let sums = parse(&["memory=512Mi", "cpu=200m", "memory=1Gi"]).unwrap();
        assert_eq!((sums["memory"].0.as_str(), sums["cpu"].0.as_str()), ("1536Mi", "200m"));
        for bad in ["memory", "disk=1Gi", "memory=much", "cpu=-1"] {
            assert!(parse(&[bad]).unwrap_err().to_string().contains("--system-reserved"), "{bad}");
        }
    }

    #[test]
    fn image_allowlist_requires_its_policy_and_a_registry() {
        let verify = |policy, entry: &str| image_verification(policy, vec![entry.to_owned()]);
        let listed = VerificationPolicy::NeverVerifyAllowlistedImages;
        assert_eq!(verify(listed, "r.lab/a/*").unwrap(), ImageVerification::NotListed(vec!["r.lab/a/*".into()]));
        assert!(verify(VerificationPolicy::AlwaysVerify, "r.lab/a").unwrap_err().to_string().contains("requires"));
        for bad in ["busybox", "*", "r.lab/*/a", "r.lab/a@sha256:1"] {
            assert!(verify(listed, bad).unwrap_err().to_string().contains("must look like"), "{bad}");
        }
    }

    #[test]
    fn node_names_are_dns_subdomains() {
        assert!(machine_name::check_node_name("edge-1.lab").is_ok());
        for bad in ["", "Edge", "a_b", "-a", "a..b"] {
            assert!(machine_name::check_node_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn an_empty_token_file_is_named_and_a_quoted_secret_is_unchanged() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let error = join_token(None, Some(file.path().to_owned())).unwrap_err().to_string();
        assert!(error.starts_with(&format!("--token-file {} is empty", file.path().display())), "{error}");

        std::fs::write(file.path(), "'secret'\n").unwrap();
        assert_eq!(join_token(None, Some(file.path().to_owned())).unwrap().as_deref(), Some("'secret'"));
    }
}
