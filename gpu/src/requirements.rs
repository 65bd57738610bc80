//! Checks a container's `NVIDIA_REQUIRE_*` variables against the driver and its GPUs. No I/O.
//!
//! A space separates alternatives, and a comma separates conditions that must all be true. Every variable must be true
//! for every GPU. NVIDIA has two implementations, in libnvidia-container and in the toolkit's runtime. Where they
//! differ, the more lenient one applies: unknown properties are ignored, and evaluation stops at the first result.

use crate::{Gpu, Inventory};
use std::cmp::Ordering;
use std::collections::BTreeMap;

const REQUIRE_CUDA: &str = "NVIDIA_REQUIRE_CUDA";
const CUDA_VERSION: &str = "CUDA_VERSION";
/// The spellings of true in Go's `strconv.ParseBool`.
const TRUE: [&str; 6] = ["1", "t", "T", "true", "TRUE", "True"];
/// Messages quote at most this many characters of a variable.
const MAX_QUOTE: usize = 80;
/// The names that images use for NVML's brands, in the order of `nvmlBrandType_t`.
const BRANDS: &str = "unknown quadro tesla nvs grid geforce titan vapps vpc vcs vws cloudgaming quadrortx nvidiartx \
                      nvidia geforcertx titanrtx";

/// A version of numbers and dots. Trailing zeros are dropped, so `12.0` equals `12`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version(Vec<u32>);

impl Version {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        text.split('.').map(|number| number.parse().ok()).collect::<Option<_>>().map(Self::new)
    }

    fn new(mut numbers: Vec<u32>) -> Self {
        while numbers.last() == Some(&0) {
            numbers.pop();
        }
        Self(numbers)
    }

    pub(crate) fn major(&self) -> u32 {
        self.0.first().copied().unwrap_or(0)
    }
}

impl From<(u32, u32)> for Version {
    fn from((major, minor): (u32, u32)) -> Self {
        Self::new(vec![major, minor])
    }
}

/// The environment variables of a container that affect its GPUs.
#[derive(Debug, Clone, Default)]
pub struct ContainerEnv(BTreeMap<String, String>);

impl ContainerEnv {
    /// Takes `NAME=value` pairs. Later ones override earlier ones.
    pub fn new(variables: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let relevant = variables.into_iter().filter_map(|variable| {
            let (name, value) = variable.as_ref().split_once('=')?;
            (name.starts_with("NVIDIA_") || name == CUDA_VERSION).then(|| (name.to_owned(), value.to_owned()))
        });
        Self(relevant.collect())
    }

    fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// The driver capabilities. Legacy images predate `NVIDIA_DRIVER_CAPABILITIES`, and get all by default.
    pub fn capabilities(&self) -> Option<&str> {
        self.get("NVIDIA_DRIVER_CAPABILITIES").or(self.is_legacy().then_some("all"))
    }

    fn is_legacy(&self) -> bool {
        let is_set = |name| self.get(name).is_some_and(|value| !value.is_empty());
        is_set(CUDA_VERSION) && !is_set(REQUIRE_CUDA)
    }

    /// The CUDA version that the image was built for, as (major, minor).
    pub(crate) fn cuda(&self) -> Option<(u32, u32)> {
        let required = self.get(REQUIRE_CUDA).and_then(|value| value.strip_prefix("cuda>="));
        let mut numbers = required.or(self.get(CUDA_VERSION))?.split(['.', '-', ' ', ',']);
        let major = numbers.next()?.parse().ok()?;
        Some((major, numbers.next().and_then(|minor| minor.parse().ok()).unwrap_or(0)))
    }

    /// The requirements, as (variable, expression).
    fn requirements(&self) -> Vec<(&str, String)> {
        if self.get("NVIDIA_DISABLE_REQUIRE").is_some_and(|value| TRUE.contains(&value)) {
            return Vec::new();
        }
        // `NVIDIA_REQUIRE_JETPACK*` selects files and is no expression.
        let is_expression =
            |name: &str| name.starts_with("NVIDIA_REQUIRE_") && !name.starts_with("NVIDIA_REQUIRE_JETPACK");
        let stated = self.0.iter().filter(|(name, _)| is_expression(name));
        let legacy = self.cuda().filter(|_| self.is_legacy());
        let legacy = legacy.map(|(major, minor)| (CUDA_VERSION, format!("cuda>={major}.{minor}")));
        stated.map(|(name, value)| (name.as_str(), value.clone())).chain(legacy).collect()
    }
}

/// Why a container cannot run on this driver or GPU.
#[derive(Debug, thiserror::Error)]
#[error("{problem}, or set NVIDIA_DISABLE_REQUIRE=true in the container to skip this check")]
pub struct UnmetRequirement {
    problem: String,
}

/// The values that conditions refer to.
struct Properties<'a> {
    cuda: Option<(u32, u32)>,
    driver: &'a str,
    gpu: &'a Gpu,
}

impl Properties<'_> {
    fn brand(&self) -> &'static str {
        let index = usize::try_from(self.gpu.brand_id).ok();
        index.and_then(|index| BRANDS.split(' ').nth(index)).unwrap_or("unknown")
    }

    /// An error is the condition that cannot be parsed.
    fn satisfy<'a>(&self, expression: &'a str) -> Result<bool, &'a str> {
        let mut has_failed = false;
        for alternative in expression.split_whitespace() {
            let conditions = alternative.split(',').filter(|condition| !condition.is_empty());
            let mut results = conditions.filter_map(|condition| self.evaluate(condition).transpose()).peekable();
            if results.peek().is_some() {
                if results.find(|result| *result != Ok(true)).unwrap_or(Ok(true))? {
                    return Ok(true);
                }
                has_failed = true;
            }
        }
        Ok(!has_failed)
    }

    /// `None` for an unknown property.
    fn evaluate<'a>(&self, condition: &'a str) -> Result<Option<bool>, &'a str> {
        const OPERATORS: [char; 4] = ['<', '>', '=', '!'];
        let (property, rest) = condition.split_at(condition.find(OPERATORS).ok_or(condition)?);
        let value = rest.trim_start_matches(OPERATORS);
        let compare = |actual: Version| Version::parse(value).map(|value| actual.cmp(&value)).ok_or(condition);
        let order = match property.to_ascii_lowercase().as_str() {
            "brand" => self.brand().cmp(value.to_ascii_lowercase().as_str()),
            "cuda" => match self.cuda {
                Some(cuda) => compare(cuda.into())?,
                None => return Ok(Some(true)),
            },
            "arch" if self.gpu.compute == (0, 0) => return Ok(Some(true)),
            "arch" => compare(self.gpu.compute.into())?,
            // A driver without a version is in none of the branches that an image lists.
            "driver" => match Version::parse(self.driver) {
                Some(driver) => compare(driver)?,
                None => return Ok(Some(false)),
            },
            _ => return Ok(None),
        };
        let test = match &rest[..rest.len() - value.len()] {
            "=" => Ordering::is_eq,
            "!=" => Ordering::is_ne,
            "<" => Ordering::is_lt,
            "<=" => Ordering::is_le,
            ">" => Ordering::is_gt,
            ">=" => Ordering::is_ge,
            _ => return Err(condition),
        };
        Ok(Some(test(order)))
    }

    fn check(&self, variable: &str, expression: &str) -> Result<(), UnmetRequirement> {
        let quote = |text: &str| text.chars().take(MAX_QUOTE).collect::<String>();
        let variable = quote(variable);
        let problem = match self.satisfy(expression) {
            Ok(true) => return Ok(()),
            Ok(false) => {
                let mut alternatives = expression.split_whitespace();
                let first = quote(alternatives.next().unwrap_or_default());
                let others = if alternatives.next().is_some() { " or another of its alternatives" } else { "" };
                let cuda = self.cuda.map_or("unknown".to_owned(), |(major, minor)| format!("{major}.{minor}"));
                let (driver, name, brand, (major, minor)) =
                    (self.driver, &self.gpu.name, self.brand(), self.gpu.compute);
                format!(
                    "unsatisfied condition: the image's {variable} requires {first}{others}, but this node has CUDA \
                     {cuda} (driver {driver}, {name}, brand {brand}, arch {major}.{minor}): upgrade the NVIDIA \
                     driver, use an image for this CUDA version and GPU"
                )
            }
            Err(condition) => format!("invalid condition {:?} in {variable}: correct the variable", quote(condition)),
        };
        Err(UnmetRequirement { problem })
    }
}

impl Inventory {
    /// Checks that the driver and the GPUs of `units` meet the container's `NVIDIA_REQUIRE_*` variables.
    pub fn check_requirements(&self, units: &[String], env: &ContainerEnv) -> Result<(), UnmetRequirement> {
        let Some(driver) = &self.driver else { return Ok(()) };
        let requirements = env.requirements();
        self.gpus_of(units).try_for_each(|gpu| {
            let properties = Properties { cuda: driver.cuda, driver: &driver.version, gpu };
            requirements.iter().try_for_each(|(variable, expression)| properties.check(variable, expression))
        })
    }

    /// The GPUs that the units are, or are replicas or MIG instances of.
    pub(crate) fn gpus_of<'a>(&'a self, units: &'a [String]) -> impl Iterator<Item = &'a Gpu> {
        let has = |uuid: &str| units.iter().any(|unit| unit.split("::").next() == Some(uuid));
        self.gpus.iter().filter(move |gpu| has(&gpu.uuid) || gpu.instances.iter().any(|instance| has(&instance.uuid)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Driver;

    const TESLA: u32 = 2;
    const GEFORCE: u32 = 5;
    const NVIDIA: u32 = 14;

    fn check(driver: &str, cuda: (u32, u32), brand_id: u32, env: &[&str]) -> Result<(), String> {
        let gpu = Gpu { uuid: "GPU-0".into(), name: "Card".into(), compute: (8, 6), brand_id, ..Gpu::default() };
        let other = Gpu { uuid: "GPU-1".into(), compute: (3, 5), ..Gpu::default() };
        let driver = Driver { version: driver.into(), library: None, cuda: Some(cuda) };
        let inventory = Inventory { driver: Some(driver), gpus: vec![gpu, other], ..Inventory::default() };
        inventory.check_requirements(&["GPU-0::1".into()], &ContainerEnv::new(env)).map_err(|error| error.to_string())
    }

    fn on_535(env: &[&str]) -> Result<(), String> {
        check("535.216.01", (12, 2), GEFORCE, env)
    }

    /// The variable of an `nvidia/cuda` image, which lists every brand for every driver branch.
    fn image(cuda: &str, brands: &str, branches: &[u32]) -> String {
        let terms = branches.iter().flat_map(|branch| {
            brands.split(' ').map(move |brand| format!(" brand={brand},driver>={branch},driver<{}", branch + 1))
        });
        format!("NVIDIA_REQUIRE_CUDA=cuda>={cuda}{}", terms.collect::<String>())
    }

    #[test]
    fn evaluates_official_images() {
        let consumer = "tesla unknown nvidia nvidiartx geforce geforcertx quadro quadrortx titan titanrtx";
        let datacenter = "unknown grid tesla nvidia quadro quadrortx nvidiartx vapps vpc vcs vws cloudgaming";
        let cuda_11 = image("11.8", consumer, &[470, 510, 515]);
        let cuda_12 = image("12.4", consumer, &[470, 525, 535]);
        let cuda_13 = image("13.0", datacenter, &[535, 550, 565, 570, 575]);
        for (driver, cuda, brand, expected) in [
            ("460.106.00", (11, 2), TESLA, [false, false, false]),
            ("470.256.02", (11, 4), GEFORCE, [true, true, false]),
            ("535.216.01", (12, 2), GEFORCE, [true, true, false]),
            ("535.216.01", (12, 2), NVIDIA, [true, true, true]),
            ("545.23.08", (12, 3), TESLA, [true, false, false]),
            ("560.35.05", (12, 6), TESLA, [true, true, false]),
            ("580.65.06", (13, 0), GEFORCE, [true, true, true]),
        ] {
            let starts = [&cuda_11, &cuda_12, &cuda_13].map(|image| check(driver, cuda, brand, &[image]).is_ok());
            assert_eq!(starts, expected, "driver {driver}, brand {brand}");
        }
        assert_eq!(
            on_535(&[&cuda_13]).unwrap_err(),
            "unsatisfied condition: the image's NVIDIA_REQUIRE_CUDA requires cuda>=13.0 or another of its alternatives, \
             but this node has CUDA 12.2 (driver 535.216.01, Card, brand geforce, arch 8.6): upgrade the NVIDIA driver, \
             use an image for this CUDA version and GPU, or set NVIDIA_DISABLE_REQUIRE=true in the container to skip \
             this check"
        );
    }

    #[test]
    fn evaluates_operators_and_properties() {
        let is_met = |expression: &str| on_535(&[&format!("NVIDIA_REQUIRE_X={expression}")]).is_ok();
        let met =
            ["", "cuda=12.2.0", "cuda<12.10", "cuda<=12.2", "driver>535", "arch>=8.6", "Brand=GeForce", "other=1"];
        for expression in met.into_iter().chain(["cuda>13  arch!=7.5,", "other=1,cuda>12", "cuda>12 invalid"]) {
            assert!(is_met(expression), "{expression}");
        }
        for expression in ["cuda>12.2", "driver=535", "brand!=geforce", "cuda>12,arch>9", "other=1 cuda>13"] {
            assert!(!is_met(expression), "{expression}");
        }
        assert!(on_535(&["NVIDIA_REQUIRE_CUDA=cuda>=12.0", "NVIDIA_REQUIRE_ARCH=arch>=9.0"]).is_err());
    }

    #[test]
    fn names_an_invalid_condition() {
        for condition in ["cuda", "cuda>=", "cuda=>12", "cuda>=twelve", "driver>99999999999"] {
            let error = on_535(&[&format!("NVIDIA_REQUIRE_CUDA={condition}")]).unwrap_err();
            assert!(error.starts_with(&format!("invalid condition {condition:?} in NVIDIA_REQUIRE_CUDA")), "{error}");
        }
    }

    #[test]
    fn pod_can_disable_or_override_requirements() {
        let with = |variable| on_535(&["NVIDIA_REQUIRE_CUDA=cuda>=13.0", variable]).is_ok();
        assert!(
            with("NVIDIA_DISABLE_REQUIRE=1") && with("NVIDIA_DISABLE_REQUIRE=true") && with("NVIDIA_REQUIRE_CUDA=")
        );
        assert!(!with("NVIDIA_DISABLE_REQUIRE=false") && !with("NVIDIA_DISABLE_REQUIRE=yes"));
        assert_eq!(on_535(&["NVIDIA_REQUIRE_JETPACK_HOST_MOUNTS=base-only"]), Ok(()));
    }

    #[test]
    fn legacy_image_requires_its_cuda_version_and_gets_all_capabilities() {
        assert_eq!(on_535(&["CUDA_VERSION=12.2.140"]), Ok(()));
        assert!(on_535(&["CUDA_VERSION=12.4.1"]).unwrap_err().contains("CUDA_VERSION requires cuda>=12.4, but"));
        assert_eq!(on_535(&["CUDA_VERSION=12.4.1", "NVIDIA_REQUIRE_CUDA=cuda>=12.0"]), Ok(()));
        assert_eq!(ContainerEnv::new(["CUDA_VERSION=8.0"]).capabilities(), Some("all"));
        assert_eq!(ContainerEnv::new(["CUDA_VERSION=8.0", "NVIDIA_REQUIRE_CUDA=cuda>=8.0"]).capabilities(), None);
    }
}
