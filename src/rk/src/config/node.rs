//! The flags that servers and agents share: labels, taints, folders, images, what is kept from pods.

use super::families::Addresses;
use super::{kubelet, tls};
use crate::address::{self, Wish};
use crate::cli::node_flags::{NodeArgs, VerificationPolicy};
use admin::check::NodeOptions;
use anyhow::{Context, ensure};
use host::machine_name;
use host::paths::real_path;
use k8s_openapi::api::core::v1::Taint;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use membership::network::ClusterNetwork;
use node::{ImageGc, ImageVerification};
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::path::{Path, PathBuf};

/// What a node needs, on a server or an agent.
#[derive(Debug, Clone)]
pub(crate) struct NodeConfig {
    pub(crate) name: String,
    pub(crate) ip: IpAddr,
    /// Of the second family, if it was said; else the node finds one.
    pub(crate) ip6: Option<Ipv6Addr>,
    /// What was said of the address: whether it may change.
    pub(crate) wish: Wish,
    /// One of each address family at most.
    pub(crate) external_ips: Vec<IpAddr>,
    /// Where WireGuard listens, if it is what connects nodes.
    pub(crate) wireguard_port: u16,
    pub(crate) data_dir: PathBuf,
    pub(crate) state_dir: PathBuf,
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) taints: Vec<Taint>,
    pub(crate) max_pods: u32,
    pub(crate) pod_max_pids: u32,
    pub(crate) reserved: BTreeMap<String, Quantity>,
    /// `name=value`, checked.
    pub(crate) kubelet_args: Vec<String>,
    pub(crate) image_verification: ImageVerification,
    pub(crate) image_gc: ImageGc,
    pub(crate) cgroup_root: String,
    pub(crate) log_dir: PathBuf,
    pub(crate) kubelet_dir: PathBuf,
    pub(crate) gpu_config: PathBuf,
    pub(crate) registries: PathBuf,
    pub(crate) skip_check: bool,
    /// Why pods cannot run here, found at the start and skipped.
    pub(crate) unfit: Option<String>,
    pub(crate) embedded_registry: bool,
    /// Whether registries with mirrors are never asked themselves.
    pub(crate) only_mirrors: bool,
    /// Whether the node remembers what was used.
    pub(crate) history: bool,
}

impl NodeConfig {
    /// Has the node be where the others of its cluster reach it: nowhere by IPv4 where the cluster has none.
    pub(crate) fn settle_in(&mut self, network: &ClusterNetwork) -> anyhow::Result<()> {
        if !network.is_ipv6_alone() {
            return address::check_ipv4(self.ip, &self.wish);
        }
        (self.ip, self.wish) = address::by_ipv6(self.ip, self.ip6, &self.wish)?;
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
        token,
        token_file,
        node_name,
        with_node_id,
        node_ip,
        iface,
        node_external_ip,
        wireguard_port,
        node_label,
        node_taint,
        max_pods,
        pod_max_pids,
        system_reserved,
        kubelet_arg,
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
        verbose: _,
        log_format: _,
    } = args;
    let data_dir = real_path(&data_dir)?;
    check_folder(&data_dir)?;
    let name = machine_name::choose(&data_dir, node_name, with_node_id)?;
    machine_name::check_node_name(&name)?;
    let Addresses { four, six, .. } = Addresses::last(node_ip);
    let wish = Wish::of(four.map(IpAddr::V4).or(six.map(IpAddr::V6)), iface);
    let token = match (token, token_file) {
        (Some(token), _) => Some(token),
        // rk may start itself anew, and finds nothing there the second time: by then the token has done its work.
        (None, Some(path)) if path.as_os_str() == "-" => {
            let text = std::io::read_to_string(std::io::stdin()).context("--token-file -")?;
            Some(text.trim().to_owned()).filter(|token| !token.is_empty())
        }
        (None, Some(path)) => Some(pki::files::read(&path).context("--token-file")?.trim().to_owned()),
        (None, None) => None,
    };
    // An empty secret is one that everybody knows.
    ensure!(
        token.as_deref() != Some(""),
        "the join token is empty: give --token (or RK_TOKEN) a value, or leave it out"
    );
    let image_gc = image_gc(image_gc_high_threshold, image_gc_low_threshold)?;
    let kubelet_arg = kubelet::expanded(kubelet_arg)?;
    kubelet::apply(&kubelet_arg, &mut node::NodeConfig { image_gc: image_gc.clone(), ..node::NodeConfig::default() })?;
    let suites = kubelet_arg.iter().filter_map(|one| one.trim_start_matches('-').strip_prefix("tls-cipher-suites="));
    suites.for_each(tls::warn_of_weak);
    ensure!(cgroup_root.starts_with('/'), "--cgroup-root {cgroup_root:?} must be an absolute cgroup path");
    let node = NodeConfig {
        name,
        ip: address::choose(&wish)?,
        ip6: six,
        wish,
        external_ips: Addresses::last(node_external_ip).all(),
        wireguard_port,
        data_dir,
        state_dir: real_path(&state_dir)?,
        labels: node_label.iter().map(|label| parse_label(label)).collect::<anyhow::Result<_>>()?,
        taints: node_taint.iter().map(|taint| parse_taint(taint)).collect::<anyhow::Result<_>>()?,
        max_pods,
        pod_max_pids,
        reserved: parse_reserved(&system_reserved)?,
        kubelet_args: kubelet_arg,
        image_verification: image_verification(
            image_pull_credentials_verification_policy,
            preloaded_images_verification_allowlist,
        )?,
        image_gc,
        cgroup_root,
        log_dir: real_path(&log_dir)?,
        kubelet_dir: real_path(&kubelet_dir)?,
        gpu_config,
        registries,
        skip_check,
        unfit: None,
        embedded_registry,
        only_mirrors,
        history,
    };
    Ok((node, token))
}

/// k3s's folder may be named in a config.yaml that comes from there. In it rk would apply k3s's own manifests, and removing k3s would
/// remove rk's data.
fn check_folder(data_dir: &Path) -> anyhow::Result<()> {
    let has = |names: &[&str]| names.iter().any(|name| data_dir.join(name).exists());
    let is_k3s = has(&["agent/containerd", "server/db/etcd", "server/db/state.db"]);
    let folder = data_dir.display();
    // Who has begun there already goes on.
    ensure!(
        !is_k3s || has(&["agent/containers", "server/db/FORMAT"]),
        "--data-dir {folder} is k3s's folder: name another one, and `rk migrate k3s --from {folder}` brings what is in this one"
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
        "--preloaded-images-verification-allowlist is for --image-pull-credentials-verification-policy \
         NeverVerifyAllowlistedImages alone"
    );
    for entry in &list {
        // Without a registry it would be docker.io's, which a list should say.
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

fn parse_label(text: &str) -> anyhow::Result<(String, String)> {
    let (key, value) =
        text.split_once('=').with_context(|| format!("--node-label {text:?} must look like key=value"))?;
    check_pair(key, value).with_context(|| format!("--node-label {text:?} is no label"))?;
    Ok((key.to_owned(), value.to_owned()))
}

/// What the API server would refuse once all of rk runs.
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
    fn the_folder_of_k3s_is_not_taken_over() {
        let folder = std::env::temp_dir().join(format!("rk-of-k3s-{}", std::process::id()));
        std::fs::create_dir_all(folder.join("server/tls")).unwrap();
        let fresh = check_folder(&folder);
        std::fs::create_dir_all(folder.join("server/db/etcd")).unwrap();
        let theirs = check_folder(&folder);
        std::fs::create_dir_all(folder.join("agent/containers")).unwrap();
        let shared = check_folder(&folder);
        std::fs::remove_dir_all(&folder).unwrap();
        assert!(fresh.is_ok() && shared.is_ok());
        assert!(theirs.unwrap_err().to_string().contains("rk migrate k3s --from"));
    }

    #[test]
    fn what_is_reserved_adds_up() {
        let parse = |list: &[&str]| parse_reserved(&list.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>());
        let sums = parse(&["memory=512Mi", "cpu=200m", "memory=1Gi"]).unwrap();
        assert_eq!((sums["memory"].0.as_str(), sums["cpu"].0.as_str()), ("1536Mi", "200m"));
        for bad in ["memory", "disk=1Gi", "memory=much", "cpu=-1"] {
            assert!(parse(&[bad]).unwrap_err().to_string().contains("--system-reserved"), "{bad}");
        }
    }

    #[test]
    fn a_list_of_images_goes_with_its_policy_and_names_registries() {
        let verify = |policy, entry: &str| image_verification(policy, vec![entry.to_owned()]);
        let listed = VerificationPolicy::NeverVerifyAllowlistedImages;
        assert_eq!(verify(listed, "r.lab/a/*").unwrap(), ImageVerification::NotListed(vec!["r.lab/a/*".into()]));
        assert!(verify(VerificationPolicy::AlwaysVerify, "r.lab/a").unwrap_err().to_string().contains("alone"));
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
}
