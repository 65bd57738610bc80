//! `--kubelet-arg`: node settings under the kubelet's flag names, as in k3s. All unsupported settings are reported
//! together, with advice.

mod eviction;
mod file;

pub(crate) use eviction::EvictionSettings;
pub(crate) use file::expanded;

use super::tls;
use anyhow::{Context, anyhow, ensure};
use node::{ImageGc, NodeConfig, TopologyPolicy};
use objects::quantity::Quantity;

const SUPPORTED_FLAGS: &str = "allowed-unsafe-sysctls, cloud-provider, container-log-max-files, container-log-max-size, eviction-hard, \
                     eviction-pressure-transition-period, \
                     image-gc-high-threshold, image-gc-low-threshold, kube-reserved, max-parallel-image-pulls, max-pods, \
                     merge-default-eviction-settings, minimum-image-ttl-duration, \
                     pod-manifest-path, pod-max-pids, port, provider-id, resolv-conf, serialize-image-pulls, system-reserved, \
                     tls-cipher-suites, tls-min-version, topology-manager-policy and topology-manager-scope";

/// Flags that are ignored because they match rk's behaviour: name, accepted values (empty for any), and advice for
/// other values.
const IGNORED_FLAGS: &[(&str, &[&str], &str)] = &[
    ("anonymous-auth", &["false"], "anonymous requests are always rejected: remove it"),
    ("authentication-token-webhook", &["true"], "webhook authentication is always enabled: remove it"),
    ("authorization-mode", &["Webhook"], "webhook authorization is always enabled: remove it"),
    ("cgroup-driver", &[], ""),
    // k3s users set this to get container names in metrics. rk always includes them.
    ("containerd", &[], ""),
    ("event-burst", &[], ""),
    ("event-qps", &[], ""),
    ("fail-swap-on", &["false"], "swap is allowed on the host and pods do not use it: remove it"),
    ("file-check-frequency", &[], ""),
    ("http-check-frequency", &[], ""),
    ("kube-api-burst", &[], ""),
    ("kube-api-qps", &[], ""),
    ("make-iptables-util-chains", &[], ""),
    ("memory-swap", &["", "swapBehavior=", "swapBehavior=NoSwap"], "pods cannot use swap: set swapBehavior to NoSwap"),
    ("protect-kernel-defaults", &[], ""),
    ("read-only-port", &["0"], "there is no read-only port: remove it"),
    ("registry-burst", &[], ""),
    ("registry-qps", &[], ""),
    ("rotate-certificates", &["true"], "certificates are always renewed: remove it"),
    ("rotate-server-certificates", &["true"], "certificates are always renewed: remove it"),
    ("runtime-request-timeout", &[], ""),
    (
        "streaming-connection-idle-timeout",
        &["4h", "4h0m0s"],
        "idle streams always time out after four hours: remove it",
    ),
    ("sync-frequency", &[], ""),
    ("volume-stats-agg-period", &[], ""),
];

const SHUTDOWN: &str =
    "graceful node shutdown is always enabled and limited by the service's TimeoutStopSec: remove it";

const BY_FILES: &str =
    "static pods are read only from files: save the manifest in the pod-manifest-path directory, and remove this";

/// Flags that have another name in rk or are not supported, with advice.
const UNSUPPORTED_FLAGS: &[(&str, &str)] = &[
    ("cluster-dns", "set --cluster-dns on the servers"),
    ("cluster-domain", "set --cluster-domain on the servers"),
    ("feature-gates", "all implemented features are always enabled: remove it"),
    ("hostname-override", "use --node-name"),
    ("manifest-url", BY_FILES),
    ("manifest-url-header", BY_FILES),
    ("node-ip", "use --node-ip"),
    ("node-labels", "use --node-label"),
    ("node-status-update-frequency", "the node status is updated as soon as it changes: remove it"),
    ("register-with-taints", "use --node-taint"),
    ("root-dir", "use --kubelet-dir"),
    ("shutdown-grace-period", SHUTDOWN),
    ("shutdown-grace-period-critical-pods", SHUTDOWN),
    ("v", "use --verbose"),
];

/// Applies the `name=value` arguments to the node's settings. Returns the eviction settings that `to` cannot hold.
pub(crate) fn apply(arguments: &[String], to: &mut NodeConfig) -> anyhow::Result<EvictionSettings> {
    let mut eviction = EvictionSettings::default();
    let mut refused = Vec::new();
    for argument in arguments {
        let outcome = match argument.trim_start_matches('-').split_once('=') {
            Some((name, value)) => set(name.trim(), value.trim(), to, &mut eviction),
            None => Err(anyhow!("it must look like max-pods=200")),
        };
        refused.extend(outcome.err().map(|error| format!("--kubelet-arg {argument:?}: {error:#}")));
    }
    ensure!(refused.is_empty(), refused.join("\n"));
    let ImageGc { high_percent: high, low_percent: low, .. } = to.image_gc;
    ensure!(low < high, "--kubelet-arg image-gc-high-threshold={high} must be above image-gc-low-threshold={low}");
    Ok(eviction)
}

fn set(name: &str, value: &str, to: &mut NodeConfig, eviction: &mut EvictionSettings) -> anyhow::Result<()> {
    match name {
        "allowed-unsafe-sysctls" => to.allowed_sysctls.extend(value.split(',').map(|name| name.trim().to_owned())),
        // As upstream: nodes register with a taint that the cloud controller manager removes.
        "cloud-provider" => {
            ensure!(matches!(value, "" | "external"), "the only supported value is external");
            to.cloud = value == "external";
        }
        "container-log-max-files" => {
            to.log_limits.max_files = value.parse()?;
            ensure!(to.log_limits.max_files > 1, "it must be at least 2");
        }
        "container-log-max-size" => to.log_limits.max_bytes = bytes(value)?,
        "eviction-hard" => eviction.add_hard(value)?,
        "eviction-max-pod-grace-period"
        | "eviction-minimum-reclaim"
        | "eviction-soft"
        | "eviction-soft-grace-period" => eviction.ignore(name, value),
        "eviction-pressure-transition-period" => to.eviction.settle = host::duration::parse(value)?,
        "image-gc-high-threshold" => to.image_gc.high_percent = percent(value)?,
        "image-gc-low-threshold" => to.image_gc.low_percent = percent(value)?,
        "kube-reserved" | "system-reserved" => {
            let known = to.reserved.iter().map(|(name, amount)| format!("{name}={}", amount.0));
            let all: Vec<_> = known.chain(value.split(',').map(|one| one.trim().to_owned())).collect();
            to.reserved = super::node::parse_reserved(&all)?;
        }
        "max-parallel-image-pulls" => {
            to.parallel_pulls = value.parse()?;
            ensure!(to.parallel_pulls > 0, "it must be at least 1");
        }
        "max-pods" => to.max_pods = value.parse()?,
        "merge-default-eviction-settings" => eviction.merges_defaults = Some(value.parse()?),
        "minimum-image-ttl-duration" => to.image_gc.minimum_age = host::duration::parse(value)?,
        "pod-manifest-path" => {
            ensure!(
                value.is_empty() || value.starts_with('/'),
                "it must be an absolute path, or empty to disable static pods"
            );
            to.static_pods = Some(value).filter(|path| !path.is_empty()).map(Into::into);
        }
        "pod-max-pids" => to.pod_pids_limit = if value == "-1" { 0 } else { value.parse()? },
        "port" => to.kubelet_port = value.parse()?,
        "provider-id" => to.provider_id = Some(value.to_owned()),
        "resolv-conf" => to.resolv_conf = value.into(),
        "serialize-image-pulls" => {
            if value.parse()? {
                to.parallel_pulls = 1;
            }
        }
        "tls-cipher-suites" => tls::only(value, &mut to.cipher_suites)?,
        "tls-min-version" => tls::at_least(value, &mut to.cipher_suites)?,
        "topology-manager-policy" => {
            let policy = TopologyPolicy::named(value);
            to.topology = policy.context("it must be none, best-effort, restricted or single-numa-node")?;
        }
        "topology-manager-scope" => {
            ensure!(value == "container", "the only supported scope is container");
        }
        _ => return check_ignored(name, value),
    }
    Ok(())
}

/// Accepts a setting that has no effect, or explains why it is not supported.
fn check_ignored(name: &str, value: &str) -> anyhow::Result<()> {
    if let Some((_, values, advice)) = IGNORED_FLAGS.iter().find(|(known, ..)| *known == name) {
        ensure!(values.is_empty() || values.contains(&value), "{advice}");
        return Ok(());
    }
    let elsewhere = UNSUPPORTED_FLAGS.iter().find(|(known, _)| *known == name).map(|(_, advice)| (*advice).to_owned());
    Err(anyhow!(
        elsewhere
            .unwrap_or_else(|| format!("this setting is not supported; the supported settings are {SUPPORTED_FLAGS}"))
    ))
}

fn bytes(text: &str) -> anyhow::Result<u64> {
    let amount = text.parse::<Quantity>().ok().and_then(|amount| u64::try_from(amount.value()).ok());
    amount.filter(|amount| *amount > 0).with_context(|| format!("{text:?} must be a quantity such as 100Mi"))
}

fn percent(text: &str) -> anyhow::Result<u8> {
    let part = text.strip_suffix('%').unwrap_or(text).parse().ok().filter(|part| *part <= 100);
    part.with_context(|| format!("{text:?} must be a percentage such as 5%"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn applied(arguments: &[&str]) -> anyhow::Result<NodeConfig> {
        let mut config = NodeConfig::default();
        let arguments: Vec<_> = arguments.iter().map(|argument| (*argument).to_owned()).collect();
        apply(&arguments, &mut config).map(|_| config)
    }

    #[test]
    fn accepts_kubelet_flag_names() {
        let reserved = ["kube-reserved=cpu=200m,memory=1Gi", "system-reserved=cpu=300m"];
        let config = applied(&reserved).unwrap();
        assert_eq!((config.reserved["cpu"].0.as_str(), config.reserved["memory"].0.as_str()), ("500m", "1Gi"));
        let config =
            applied(&["eviction-hard=memory.available<200Mi,nodefs.available<10%", "--max-pods=250", "port=0"]);
        let config = config.unwrap();
        assert_eq!((config.max_pods, config.kubelet_port), (250, 0));
        let config = applied(&["image-gc-high-threshold=70", "image-gc-low-threshold=60"]).unwrap();
        assert_eq!((config.image_gc.high_percent, config.image_gc.low_percent), (70, 60));
        let config = applied(&["topology-manager-policy=restricted", "topology-manager-scope=container"]).unwrap();
        assert_eq!(config.topology, TopologyPolicy::Restricted);
        let config = applied(&["tls-min-version=VersionTLS12", "tls-cipher-suites=TLS_AES_128_GCM_SHA256"]).unwrap();
        assert_eq!(config.cipher_suites.len(), 3, "those of TLS 1.3");
        let config = applied(&["cloud-provider=external", "provider-id=hcloud://1"]).unwrap();
        assert_eq!((config.cloud, config.provider_id.as_deref()), (true, Some("hcloud://1")));
        let pods = |value: &str| applied(&[&format!("pod-manifest-path={value}")]).unwrap().static_pods;
        assert_eq!((pods("/etc/pods"), pods("")), (Some("/etc/pods".into()), None));
    }

    #[test]
    fn ignores_redundant_flags_and_reports_all_unsupported() {
        assert!(applied(&["protect-kernel-defaults=true", "event-qps=0", "anonymous-auth=false"]).is_ok());
        assert!(applied(&["containerd=/run/k3s/containerd/containerd.sock", "sync-frequency=1m0s"]).is_ok());
        let error = applied(&["anonymous-auth=true", "max-pods=9", "feature-gates=A=true", "node-labels=a=b"]);
        let error = error.unwrap_err().to_string();
        let lines: Vec<_> = error.lines().collect();
        assert_eq!(lines.len(), 3, "{error}");
        for (line, words) in lines.iter().zip(["anonymous requests", "always enabled", "--node-label"]) {
            assert!(line.starts_with("--kubelet-arg") && line.contains(words), "{line}");
        }
    }

    #[test]
    fn reports_invalid_values() {
        for (wrong, words) in [
            ("image-gc-high-threshold=70", "must be above image-gc-low-threshold=80"),
            ("max-pods", "must look like max-pods=200"),
            ("pod-manifest-path=pods", "must be an absolute path"),
            ("manifest-url=http://h.lab/pod.yaml", "save the manifest in the pod-manifest-path directory"),
            ("cpu-manager-policy=static", "this setting is not supported"),
            ("topology-manager-policy=strict", "it must be none, best-effort, restricted or single-numa-node"),
            ("topology-manager-scope=pod", "the only supported scope is container"),
            ("tls-min-version=VersionTLS14", "unknown TLS version"),
            ("tls-cipher-suites=AES", "not supported or doesn't exist"),
            ("eviction-hard=mem.available<10%", "unsupported eviction signal mem.available"),
            ("memory-swap=swapBehavior=LimitedSwap", "pods cannot use swap"),
            ("eviction-pressure-transition-period=-1s", "must not be negative"),
            ("eviction-hard=nodefs.available<101%", "must be a percentage"),
        ] {
            let error = format!("{:#}", applied(&[wrong]).unwrap_err());
            assert!(error.contains(words) && error.contains(wrong), "{error}");
        }
    }
}
