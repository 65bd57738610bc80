//! Parses `NVIDIA_DRIVER_CAPABILITIES`, which selects the parts of the driver that a container gets.
//!
//! The groups are those of the legacy mode of NVIDIA's container toolkit. `all` selects what its CDI mode injects.

use crate::Error;

const UTILITY: &[&str] = &["libnvidia-ml", "libnvidia-cfg", "libnvidia-nscq"];
const COMPUTE: &[&str] = &[
    "libcuda",
    "libcudadebugger",
    "libnvidia-allocator",
    "libnvidia-compiler",
    "libnvidia-fatbinaryloader",
    "libnvidia-gpucomp",
    "libnvidia-nvvm",
    "libnvidia-nvvm70",
    "libnvidia-opencl",
    "libnvidia-pkcs11",
    "libnvidia-pkcs11-openssl3",
    "libnvidia-ptxjitcompiler",
    "libnvidia-tileiras",
];
const VIDEO: &[&str] = &["libnvcuvid", "libnvidia-encode", "libnvidia-opticalflow", "libvdpau_nvidia"];
const NGX: &[&str] = &["libnvidia-ngx"];
/// Libraries that graphics shares with CUDA.
const COMMON: &[&str] = &["libnvidia-allocator", "libnvidia-gpucomp"];

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Capabilities {
    pub(crate) compute: bool,
    pub(crate) utility: bool,
    video: bool,
    pub(crate) graphics: bool,
    ngx: bool,
    pub(crate) compat32: bool,
}

impl Capabilities {
    pub(crate) fn parse(value: Option<&str>) -> Result<Self, Error> {
        let mut requested = Self::default();
        let value = value.map(str::trim).filter(|value| !value.is_empty()).unwrap_or("compute,utility");
        for word in value.split(',').map(str::trim).filter(|word| !word.is_empty()) {
            match word.to_ascii_lowercase().as_str() {
                "all" => {
                    requested =
                        Self { compute: true, utility: true, video: true, graphics: true, ngx: true, compat32: true };
                }
                "compute" => requested.compute = true,
                "utility" => requested.utility = true,
                "video" => requested.video = true,
                "graphics" | "display" => requested.graphics = true,
                "ngx" => requested.ngx = true,
                "compat32" => requested.compat32 = true,
                _ => return Err(Error::Capability(word.to_owned())),
            }
        }
        Ok(requested)
    }

    /// `stem` is the name of a driver library, without `.so` and the version. Unlisted libraries count as graphics.
    pub(crate) fn includes_library(self, stem: &str) -> bool {
        let groups = [(UTILITY, self.utility), (COMPUTE, self.compute), (VIDEO, self.video), (NGX, self.ngx)];
        let is_unlisted = !groups.iter().any(|(list, _)| list.contains(&stem));
        groups.iter().any(|(list, requested)| *requested && list.contains(&stem))
            || self.graphics && (is_unlisted || COMMON.contains(&stem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_libraries_by_capability() {
        let requested = |value: Option<&str>| {
            let requested = Capabilities::parse(value).unwrap();
            ["libnvidia-ml", "libcuda", "libnvidia-encode", "libnvidia-glcore", "libnvidia-gtk3"]
                .map(|l| requested.includes_library(l))
        };
        assert_eq!(requested(None), [true, true, false, false, false]);
        assert_eq!(requested(Some("")), [true, true, false, false, false]);
        assert_eq!(requested(Some("utility, Video")), [true, false, true, false, false]);
        assert_eq!(requested(Some("all")), [true; 5]);
        let error = Capabilities::parse(Some("compute,cuda")).unwrap_err().to_string();
        assert!(error.contains("\"cuda\"") && error.contains("compat32"), "{error}");
    }
}
