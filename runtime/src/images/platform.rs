//! Matches and ranks image platforms for this host. As in other runtimes, 64-bit hosts fall back to 32-bit images.

use super::manifest::Platform;
use std::sync::LazyLock;

/// The supported architectures with their variants, in order of preference.
type SupportedPlatforms = Vec<(&'static str, &'static str)>;

static HOST_PLATFORMS: LazyLock<SupportedPlatforms> = LazyLock::new(|| {
    let processor = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    supported_platforms(architecture(), &processor)
});

/// The CPU flags that each x86-64 level adds, as named in `/proc/cpuinfo`.
static LEVELS: [(&str, &[&str]); 3] = [
    ("v2", &["cx16", "lahf_lm", "popcnt", "pni", "sse4_1", "sse4_2", "ssse3"]),
    ("v3", &["abm", "avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "movbe", "xsave"]),
    ("v4", &["avx512bw", "avx512cd", "avx512dq", "avx512f", "avx512vl"]),
];

/// This machine's architecture, by the name images use.
pub(super) fn architecture() -> &'static str {
    crate::arch::ARCHITECTURE
}

fn supported_platforms(architecture: &'static str, cpuinfo: &str) -> SupportedPlatforms {
    match architecture {
        "amd64" => {
            let flags = cpuinfo.lines().find(|line| line.starts_with("flags")).unwrap_or_default();
            let has = |flag: &&str| flags.split_whitespace().any(|known| known == *flag);
            let reached = LEVELS.iter().take_while(|(_, needed)| needed.iter().all(has));
            let mut runs: SupportedPlatforms = reached.map(|(level, _)| ("amd64", *level)).collect();
            runs.reverse();
            runs.extend([("amd64", "v1"), ("386", "")]);
            runs
        }
        "arm64" => [("arm64", "v8")].into_iter().chain(arm(8)).collect(),
        "arm" => arm(generation(cpuinfo)).collect(),
        other => vec![(other, "")],
    }
}

fn arm(generation: u8) -> impl Iterator<Item = (&'static str, &'static str)> {
    let all = [(8, "v8"), (7, "v7"), (6, "v6"), (5, "v5")];
    all.into_iter().filter(move |(of, _)| *of <= generation).map(|(_, variant)| ("arm", variant))
}

fn generation(cpuinfo: &str) -> u8 {
    let field = |key: &str| {
        let line = cpuinfo.lines().find(|line| line.starts_with(key))?;
        line.split_once(':').map(|(_, value)| value.trim())
    };
    // The first Raspberry Pis report `CPU architecture: 7`, although they are ARMv6.
    if field("model name").is_some_and(|name| name.starts_with("ARMv6")) {
        return 6;
    }
    let digits = field("CPU architecture").map(|value| value.trim_end_matches(|c: char| !c.is_ascii_digit()));
    digits.and_then(|digits| digits.parse().ok()).unwrap_or(7)
}

/// The platform's rank on this host, where 0 is best. `None` if it cannot run.
pub(super) fn rank(platform: &Platform) -> Option<usize> {
    rank_among(&HOST_PLATFORMS, platform)
}

fn rank_among(runs: &[(&'static str, &'static str)], platform: &Platform) -> Option<usize> {
    let variant = platform.variant.as_deref().unwrap_or_default();
    let (architecture, usual) = match platform.architecture.as_str() {
        "amd64" | "x86_64" => ("amd64", "v1"),
        "arm64" | "aarch64" => ("arm64", "v8"),
        "arm" | "armhf" => ("arm", "v7"),
        "armel" => ("arm", "v6"),
        "386" | "i386" => ("386", ""),
        other => (other, ""),
    };
    let variant = match variant {
        "" => usual.to_owned(),
        number if number.starts_with(|c: char| c.is_ascii_digit()) => format!("v{number}"),
        given => given.to_owned(),
    };
    let linux = platform.os.is_empty() || platform.os == "linux";
    runs.iter().position(|(ours, level)| linux && *ours == architecture && (level.is_empty() || *level == variant))
}

/// Whether the architecture is a 32-bit one that this 64-bit host can run.
pub(super) fn is_compat(architecture: &str) -> bool {
    match self::architecture() {
        "amd64" => matches!(architecture, "386" | "i386"),
        "arm64" => architecture.starts_with("arm") && architecture != "arm64",
        _ => false,
    }
}

/// Formats a platform, such as `linux/arm/v7`.
pub(super) fn name(platform: &Platform) -> String {
    let variant = platform.variant.as_deref().unwrap_or_default();
    let parts = [platform.os.as_str(), platform.architecture.as_str(), variant];
    let name = parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<&str>>().join("/");

    // The image chooses the text, and errors quote it.
    name.chars().take(64).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn platform(name: &str) -> Platform {
        let mut parts = name.split('/').map(str::to_owned);
        let architecture = parts.next().unwrap();
        Platform { architecture, os: "linux".into(), variant: parts.next() }
    }

    fn best<'n>(runs: &[(&'static str, &'static str)], names: &[&'n str]) -> Option<&'n str> {
        let ranked = names.iter().filter_map(|name| Some((rank_among(runs, &platform(name))?, *name)));
        ranked.min().map(|(_, name)| name)
    }

    #[test]
    fn picks_best_supported_cpu_level() {
        let flags = |levels: usize| {
            let flags: Vec<&str> = LEVELS[..levels].iter().flat_map(|(_, flags)| flags.iter().copied()).collect();
            format!("processor : 0\nflags\t\t: fpu {}\n", flags.join(" "))
        };
        let (old, new) = (supported_platforms("amd64", &flags(0)), supported_platforms("amd64", &flags(2)));
        let all = ["386", "amd64", "amd64/v2", "amd64/v3", "amd64/v4", "arm64"];
        assert_eq!((best(&old, &all), best(&new, &all)), (Some("amd64"), Some("amd64/v3")));
        assert_eq!(best(&old, &["amd64/v2", "386", "arm/v7"]), Some("386"));
        assert_eq!(best(&old, &["amd64/v2", "arm64"]), None);
    }

    #[test]
    fn ranks_arm_variants() {
        let all = ["arm/v5", "arm/v6", "arm/v7", "arm64"];
        let arm = |field: &str| supported_platforms("arm", field);
        assert_eq!(best(&arm("CPU architecture: 7\n"), &all), Some("arm/v7"));
        assert_eq!(best(&arm("model name\t: ARMv6-compatible processor\nCPU architecture: 7\n"), &all), Some("arm/v6"));
        assert_eq!(best(&supported_platforms("arm64", ""), &all), Some("arm64"));
        assert_eq!(best(&supported_platforms("arm64", ""), &all[..3]), Some("arm/v7"));
        assert_eq!(best(&supported_platforms("arm64", ""), &["arm64/v8"]), Some("arm64/v8"));
    }

    #[test]
    fn power_runs_only_little_endian_images() {
        let power = supported_platforms("ppc64le", "");
        assert_eq!(best(&power, &["amd64", "ppc64", "ppc64le"]), Some("ppc64le"));
        assert_eq!(best(&power, &["amd64", "386", "ppc64"]), None);
    }
}
