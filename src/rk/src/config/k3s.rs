//! k3s compatibility: translates k3s flags and configuration keys, or explains what to use instead. [`flags`]
//! has the table. Only [`translate_args`] and [`warn_about_k3s_variables`] have side effects: they print warnings.

mod flags;

use crate::addons::helm_charts;
use anyhow::bail;
use flags::{API, FlagMapping, K3S_FLAGS, K3sFlag};
use objects::cron::Schedule;
use std::ffi::OsString;

/// The short flags of k3s that rk does not have.
const SHORT: [(&str, &str); 7] = [
    ("-c", "--config"),
    ("-d", "--data-dir"),
    ("-i", "--node-ip"),
    ("-l", "--log"),
    ("-o", "--write-kubeconfig"),
    ("-s", "--server"),
    ("-t", "--token"),
];

/// Component settings that only configure a port for metrics and health checks.
const METRICS_SETTINGS: [&str; 9] = [
    "address",
    "authorization-always-allow-paths",
    "bind-address",
    "healthz-bind-address",
    "listen-metrics-urls",
    "metrics",
    "metrics-bind-address",
    "metrics-port",
    "secure-port",
];
const METRICS_ADVICE: &str = "all metrics are served at the API server's /metrics";

fn row(name: &str) -> Option<&'static K3sFlag> {
    K3S_FLAGS.iter().find(|row| row.name == name)
}

/// Whether a k3s flag is boolean.
pub(super) fn is_switch(name: &str) -> bool {
    row(name).is_some_and(|row| row.is_switch)
}

/// Translates a k3s flag and value to rk arguments, or returns why it is not supported. `None` if it is not a k3s flag.
/// `has` reports whether the command has a flag.
pub(super) fn translate_flag(
    name: &str,
    value: &str,
    has: &dyn Fn(&str) -> bool,
) -> Option<Result<Vec<String>, String>> {
    let row = row(name)?;
    if row.is_switch && value == "false" && !matches!(row.mapping, FlagMapping::Only(..)) {
        return Some(Ok(Vec::new()));
    }
    let given = match row.mapping {
        FlagMapping::Api => api(value, has),
        mapping @ (FlagMapping::Controllers | FlagMapping::Scheduler | FlagMapping::Component) => {
            component(value, mapping)
        }
        mapping => translate_value(mapping, value),
    };
    Some(given.map(|words| words.into_iter().filter(|word| has(flag_of(word))).collect()))
}

/// The warning for a k3s flag and value that rk ignores because it only opens a metrics port.
pub(super) fn metrics_warning(name: &str, value: &str) -> Option<String> {
    let setting = flag_of(value);
    match row(name)?.mapping {
        FlagMapping::Metrics if value != "false" => Some(format!("ignoring {name}: {METRICS_ADVICE}")),
        FlagMapping::Controllers | FlagMapping::Scheduler | FlagMapping::Component
            if METRICS_SETTINGS.contains(&setting) =>
        {
            Some(format!("ignoring {setting} in {name}: {METRICS_ADVICE}"))
        }
        _ => None,
    }
}

/// Returns the flag name of a command-line argument.
pub(super) fn flag_of(word: &str) -> &str {
    let word = word.trim_start_matches('-');
    word.split_once('=').map_or(word, |(flag, _)| flag)
}

fn translate_value(mapping: FlagMapping, value: &str) -> Result<Vec<String>, String> {
    Ok(match mapping {
        FlagMapping::Is(flag) => vec![format!("--{flag}={value}")],
        FlagMapping::Means(word) => vec![word.to_owned()],
        FlagMapping::Words(words, _) => {
            let (_, word) = words.iter().find(|(known, _)| *known == value).ok_or_else(|| advice(mapping))?;
            Some((*word).to_owned()).filter(|word| !word.is_empty()).into_iter().collect()
        }
        FlagMapping::Kubelet(setting) => vec![format!("--kubelet-arg={setting}={value}")],
        FlagMapping::Registry if value.is_empty() => Vec::new(),
        FlagMapping::Registry => {
            let image = helm_charts::IMAGE.trim_start_matches("docker.io/");
            vec![format!("--helm-job-image={}/{image}", value.trim_end_matches('/'))]
        }
        FlagMapping::Schedule => {
            Schedule::parse(value).map_err(|error| format!("{}: {error}", advice(mapping)))?;
            vec![format!("--snapshot-interval={value}")]
        }
        FlagMapping::Only(values, _) if value.split(',').all(|one| values.contains(&one.trim())) => Vec::new(),
        FlagMapping::Needless | FlagMapping::Metrics => Vec::new(),
        FlagMapping::Only(..)
        | FlagMapping::Refused(_)
        | FlagMapping::Api
        | FlagMapping::Controllers
        | FlagMapping::Scheduler
        | FlagMapping::Component => {
            return Err(advice(mapping));
        }
    })
}

/// Translates an API server argument, `name=value`.
fn api(setting: &str, has: &dyn Fn(&str) -> bool) -> Result<Vec<String>, String> {
    let (name, value) = setting.trim_start_matches('-').split_once('=').unwrap_or((setting, "true"));
    if has(name) {
        return Ok(vec![format!("--{name}={value}")]);
    }
    let mapping = API.iter().find(|(known, _)| *known == name).map(|(_, mapping)| *mapping);
    let given = mapping.map_or_else(
        || Err("this setting is not supported: remove it".to_owned()),
        |mapping| translate_value(mapping, value),
    );
    given.map_err(|why| format!("{name}: {why}"))
}

/// Translates a `name=value` setting of a component that supports few or none.
fn component(setting: &str, mapping: FlagMapping) -> Result<Vec<String>, String> {
    let (name, value) = setting.trim_start_matches('-').split_once('=').unwrap_or((flag_of(setting), ""));
    match name {
        "node-monitor-grace-period" if mapping == FlagMapping::Controllers => Ok(vec![format!("--{name}={value}")]),
        "config" if mapping == FlagMapping::Scheduler => Ok(vec![format!("--scheduler-config={value}")]),
        _ if name == "profiling" || METRICS_SETTINGS.contains(&name) => Ok(Vec::new()),
        _ => Err(format!("{name}: {}", advice(mapping))),
    }
}

/// Returns advice on what to use instead of the flag.
fn advice(mapping: FlagMapping) -> String {
    match mapping {
        FlagMapping::Is(flag) => format!("use {flag}"),
        FlagMapping::Means(word) => format!("use {word}"),
        FlagMapping::Kubelet(setting) => format!("use --kubelet-arg={setting}=…"),
        FlagMapping::Registry => "configure a mirror for docker.io in registries.yaml".to_owned(),
        FlagMapping::Schedule => "snapshot-interval takes a duration such as 12h, or a cron expression".to_owned(),
        FlagMapping::Api => "supported API server settings are top-level flags, such as oidc-issuer-url".to_owned(),
        FlagMapping::Controllers => {
            "node-monitor-grace-period is the only supported controller setting: remove it".to_owned()
        }
        FlagMapping::Scheduler => "config is the only supported scheduler setting: remove it".to_owned(),
        FlagMapping::Component => "this component has no settings: remove it".to_owned(),
        FlagMapping::Metrics => format!("{METRICS_ADVICE}: remove it"),
        FlagMapping::Needless => "it has no effect: remove it".to_owned(),
        FlagMapping::Only(_, advice) | FlagMapping::Words(_, advice) | FlagMapping::Refused(advice) => {
            advice.to_owned()
        }
    }
}

/// The replacement in rk. `None` if k3s does not have the name either.
pub(super) fn alternative(name: &str) -> Option<String> {
    let of_api = || API.iter().find(|(known, _)| *known == name).map(|(_, mapping)| *mapping);
    row(name).map(|row| row.mapping).or_else(of_api).map(advice)
}

/// Translates the k3s flags among the arguments of `rk server` or `rk agent`. Reports all unsupported flags together.
pub(super) fn translate_args(words: &[OsString], has: &dyn Fn(&str) -> bool) -> anyhow::Result<Vec<OsString>> {
    let (mut kept, mut refused) = (Vec::new(), Vec::new());
    let mut words = words.iter();
    while let Some(word) = words.next() {
        let text = word.to_str().unwrap_or_default();
        let text = SHORT.iter().find(|(short, _)| *short == text).map_or(text, |(_, long)| *long);
        let (name, value) = text.split_once('=').map_or((text, None), |(name, value)| (name, Some(value)));
        let Some(row) = name.strip_prefix("--").filter(|&name| !has(name)).and_then(row) else {
            kept.push(if text.is_empty() { word.clone() } else { text.into() });
            continue;
        };
        let value = match value {
            None if row.is_switch => Some("true"),
            None => words.next().and_then(|next| next.to_str()),
            given => given,
        };
        if let Some(warning) = metrics_warning(row.name, value.unwrap_or_default()) {
            // Logging is not initialized yet.
            eprintln!("rk: {warning}");
        }
        match translate_flag(row.name, value.unwrap_or_default(), has) {
            Some(Ok(more)) => kept.extend(more.into_iter().map(OsString::from)),
            Some(Err(why)) => refused.push(format!("{name}: {why}")),
            None => {}
        }
    }
    if !refused.is_empty() {
        bail!(refused.join("\n"));
    }
    Ok(kept)
}

/// Warnings for the k3s environment variables among `names`, which rk ignores.
fn variable_warnings(names: &[String]) -> Vec<String> {
    let own = |name: &str| {
        let rest = name.strip_prefix("K3S_")?;
        Some(match rest {
            "CONFIG_FILE" => "RK_CONFIG".to_owned(),
            "CLUSTER_SECRET" => "RK_TOKEN".to_owned(),
            "KUBECONFIG_OUTPUT" => "RK_WRITE_KUBECONFIG".to_owned(),
            "KUBECONFIG_MODE" | "KUBECONFIG_GROUP" => format!("RK_WRITE_{rest}"),
            "URL" | "TOKEN" | "TOKEN_FILE" | "AGENT_TOKEN" | "AGENT_TOKEN_FILE" | "NODE_NAME" | "DATA_DIR" => {
                format!("RK_{rest}")
            }
            _ => return None,
        })
    };
    let pairs = names.iter().filter_map(|name| Some((name, own(name)?)));
    let missing = pairs.filter(|(_, own)| !names.contains(own));
    missing.map(|(name, own)| format!("rk ignores {name}: set {own} instead")).collect()
}

/// Without the warning, a server given `K3S_TOKEN` would silently start with a different token.
pub(crate) fn warn_about_k3s_variables() {
    let names: Vec<String> = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).collect();
    for warning in variable_warnings(&names) {
        tracing::warn!("{warning}");
    }
}

/// Advice for a flag that the command `path` rejects, but that the same command of k3s accepts. `has` reports whether
/// the command has a flag.
pub(crate) fn flag_advice(path: &str, name: &str, has: &dyn Fn(&str) -> bool) -> Option<String> {
    // `k3s etcd-snapshot` takes the server's flags with or without this prefix.
    let etcd_name = format!("etcd-{}", name.trim_start_matches("etcd-"));

    match (path, name) {
        ("rk certificate rotate", "service") => Some("all certificates are rotated together: remove the flag".into()),
        ("rk certificate rotate-ca", "path") => Some("the cluster generates the new CA itself: remove the flag".into()),
        ("rk server", _) => alternative(name).or_else(|| alternative(&etcd_name)),
        _ if path.starts_with("rk snapshot") => match row(&etcd_name)?.mapping {
            FlagMapping::Is(flag) | FlagMapping::Means(flag) if !has(flag_of(flag)) => None,
            mapping => Some(advice(mapping)),
        },
        _ => None,
    }
}

/// Tests that every k3s flag is handled, and how.
#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;

    /// The flags that `k3s server --help` and `k3s agent --help` list, and those that the k3s documentation lists as
    /// deprecated.
    const DOCUMENTED: &str = "config debug v vmodule log alsologtostderr bind-address https-listen-port advertise-address \
    advertise-port tls-san tls-san-security data-dir cluster-cidr service-cidr service-node-port-range cluster-dns \
    cluster-domain flannel-backend flannel-ipv6-masq flannel-external-ip egress-selector-mode servicelb-namespace \
    write-kubeconfig write-kubeconfig-mode write-kubeconfig-group write-kubeconfig-name helm-job-image token \
    token-file agent-token agent-token-file server cluster-init cluster-reset cluster-reset-restore-path kube-apiserver-arg etcd-arg helm-controller-arg \
    kube-controller-manager-arg kube-scheduler-arg kube-cloud-controller-manager-arg datastore-endpoint datastore-cafile \
    datastore-certfile datastore-keyfile etcd-expose-metrics etcd-disable-snapshots etcd-snapshot-name \
    etcd-snapshot-schedule-cron etcd-snapshot-reconcile-interval etcd-snapshot-retention etcd-snapshot-dir \
    etcd-snapshot-compress etcd-s3 etcd-s3-endpoint \
    etcd-s3-endpoint-ca etcd-s3-skip-ssl-verify etcd-s3-access-key etcd-s3-secret-key etcd-s3-bucket etcd-s3-region \
    etcd-s3-folder etcd-s3-proxy etcd-s3-config-secret etcd-s3-insecure etcd-s3-timeout default-local-storage-path disable \
    disable-scheduler disable-cloud-controller disable-kube-proxy disable-network-policy disable-helm-controller \
    embedded-registry supervisor-metrics node-name with-node-id node-label node-taint image-credential-provider-bin-dir \
    image-credential-provider-config docker container-runtime-endpoint default-runtime image-service-endpoint \
    disable-default-registry-endpoint nonroot-devices pause-image snapshotter private-registry system-default-registry \
    node-ip node-external-ip node-internal-dns node-external-dns resolv-conf flannel-iface flannel-conf flannel-cni-conf \
    kubelet-arg kube-proxy-arg protect-kernel-defaults secrets-encryption secrets-encryption-provider enable-pprof rootless \
    prefer-bundled-bin selinux lb-server-port disable-agent disable-apiserver disable-controller-manager disable-etcd \
    vpn-auth vpn-auth-file disable-apiserver-lb no-flannel no-deploy cluster-secret";

    fn has(command: &'static str) -> impl Fn(&str) -> bool {
        let cli = Cli::command();
        let flags = cli.find_subcommand(command).unwrap().get_arguments();
        let flags: Vec<_> = flags.filter_map(|flag| flag.get_long().map(str::to_owned)).collect();
        move |name| flags.iter().any(|flag| flag == name)
    }

    fn words(line: &str) -> Result<String, String> {
        let words: Vec<_> = line.split(' ').map(OsString::from).collect();
        let words = translate_args(&words, &has("server")).map_err(|error| error.to_string())?;
        Ok(words.iter().map(|word| word.to_str().unwrap()).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn every_k3s_flag_is_supported_or_mapped() {
        let has = has("server");
        for flag in DOCUMENTED.split_whitespace() {
            assert!(has(flag) != row(flag).is_some(), "{flag}");
        }
    }

    #[test]
    fn mapped_flags_exist_on_the_server() {
        let has = has("server");
        for row in K3S_FLAGS {
            let made = match row.mapping {
                FlagMapping::Is(flag) => flag,
                FlagMapping::Means(word) => flag_of(word),
                _ => continue,
            };
            assert!(has(made), "{}: {made}", row.name);
        }
    }

    #[test]
    fn translates_k3s_flags() {
        for (given, taken) in [
            ("-t secret --cluster-init --node-name a", "--token secret --node-name a"),
            ("--flannel-iface eth1 --disable-helm-controller", "--iface=eth1 --disable=helm-controller"),
            ("--resolv-conf=/etc/r.conf --secrets-encryption", "--kubelet-arg=resolv-conf=/etc/r.conf"),
            ("--kube-apiserver-arg anonymous-auth=false", "--anonymous-auth=false"),
            ("--kube-apiserver-arg=tls-cipher-suites=A,B", "--tls-cipher-suites=A,B"),
            ("--kube-apiserver-arg=enable-admission-plugins=NodeRestriction,ServiceAccount", ""),
            ("--kube-apiserver-arg=--authorization-mode=Node,RBAC --flannel-backend=vxlan", ""),
            ("--kube-controller-manager-arg=node-monitor-grace-period=20s", "--node-monitor-grace-period=20s"),
            ("--flannel-backend=host-gw", "--network=host-gw"),
            ("--flannel-backend=none --disable-kube-proxy", "--network=cni --disable-kube-proxy"),
            ("--flannel-backend=wireguard-native --flannel-external-ip", "--network=wireguard --network-external-ip"),
            ("--docker=false --tls-san-security --debug", "--verbose"),
        ] {
            assert_eq!(words(given).as_deref(), Ok(taken), "{given}");
        }
    }

    #[test]
    fn rejects_a_custom_context_name_with_advice() {
        assert_eq!(words("--write-kubeconfig-name=default --etcd-snapshot-reconcile-interval 10m").as_deref(), Ok(""));
        assert!(words("--write-kubeconfig-name=lab").unwrap_err().contains("rename-context"));
    }

    #[test]
    fn accepts_built_in_runtimes() {
        assert_eq!(words("--default-runtime=nvidia").as_deref(), Ok(""));
        assert!(words("--default-runtime=crun").is_err());
    }

    #[test]
    fn system_default_registry_applies_to_the_helm_image() {
        let taken = words("--system-default-registry=reg.lab:5000/").unwrap();
        assert!(taken.starts_with("--helm-job-image=reg.lab:5000/rancher/klipper-helm:"), "{taken}");
        assert_eq!(words("--system-default-registry=").as_deref(), Ok(""));
    }

    #[test]
    fn reports_all_unsupported_flags_with_advice() {
        let refused =
            words("--docker --kube-apiserver-arg=feature-gates=A=true --datastore-endpoint mysql://x").unwrap_err();
        for words in ["--docker", "feature-gates", "--datastore-endpoint", "remove it"] {
            assert!(refused.contains(words), "{refused}");
        }
        assert_eq!(refused.lines().count(), 3, "{refused}");
        assert!(!refused.contains("mysql"), "values may be secret: {refused}");
        assert!(words("--tls-san-security=false").unwrap_err().contains("list them"));
    }

    #[test]
    fn passes_cron_schedules_through() {
        let has = has("server");
        for cron in ["0 */5 * * *", "30 3 * * mon-fri", "@daily"] {
            let expected = vec![format!("--snapshot-interval={cron}")];
            assert_eq!(translate_flag("etcd-snapshot-schedule-cron", cron, &has), Some(Ok(expected)));
        }
        let refused = translate_flag("etcd-snapshot-schedule-cron", "61 * * * *", &has).unwrap().unwrap_err();
        assert!(refused.contains("snapshot-interval") && refused.contains("61"), "{refused}");
    }

    #[test]
    fn k3s_variables_warn_with_the_rk_name() {
        let told = |names: &str| variable_warnings(&names.split(' ').map(str::to_owned).collect::<Vec<_>>());
        assert_eq!(told("K3S_CONFIG_FILE PATH"), ["rk ignores K3S_CONFIG_FILE: set RK_CONFIG instead"]);
        assert!(told("K3S_TOKEN RK_TOKEN HOME").is_empty(), "whoever has set both knows");
    }

    #[test]
    fn rk_flags_are_not_treated_as_k3s_flags() {
        let command = Cli::command();
        let flags = ["server", "agent"].into_iter().filter_map(|name| command.find_subcommand(name));
        for flag in flags.flat_map(clap::Command::get_arguments).filter_map(clap::Arg::get_long) {
            assert_eq!(alternative(flag), None, "{flag}");
        }
    }

    #[test]
    fn metrics_ports_are_ignored_with_a_warning() {
        for (name, value) in [
            ("etcd-expose-metrics", "true"),
            ("etcd-arg", "listen-metrics-urls=http://0.0.0.0:2381"),
            ("kube-controller-manager-arg", "--bind-address=0.0.0.0"),
            ("kube-proxy-arg", "metrics-bind-address=0.0.0.0"),
            ("kube-scheduler-arg", "secure-port=10259"),
        ] {
            assert_eq!(words(&format!("--{name}={value}")).as_deref(), Ok(""), "{name}");
            assert!(metrics_warning(name, value).unwrap().contains(name));
        }
        assert_eq!(metrics_warning("etcd-expose-metrics", "false"), None);
        assert_eq!(metrics_warning("kube-apiserver-arg", "bind-address=0.0.0.0"), None);
        assert!(format!("{:?}", words("--kube-scheduler-arg=config=/s.yaml")).contains("--scheduler-config=/s.yaml"));
        assert!(words("--kube-scheduler-arg=leader-elect=false").is_err());
    }
}
