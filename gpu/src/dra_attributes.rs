//! GPU attributes as NVIDIA's DRA driver names them. No I/O.

use crate::nvml_output::{Gpu, Instance};

impl Gpu {
    /// Such as `Ampere`; `Unknown` for one that is newer than this table.
    pub fn architecture(&self) -> &'static str {
        match crate::labels::family(self.compute) {
            "kepler" => "Kepler",
            "maxwell" => "Maxwell",
            "pascal" => "Pascal",
            "volta" => "Volta",
            "turing" => "Turing",
            "ampere" => "Ampere",
            "ada-lovelace" => "Ada Lovelace",
            "hopper" => "Hopper",
            "blackwell" => "Blackwell",
            "rubin" => "Rubin",
            // Thor, for which GPU Feature Discovery has no family.
            _ if self.compute.0 == 11 => "Blackwell",
            _ => "Unknown",
        }
    }

    /// The product line as NVML reports it, or else according to the name.
    pub fn brand(&self) -> &'static str {
        /// The names of `nvmlBrandType_t`, starting at 1.
        const BRANDS: [&str; 16] = [
            "Quadro",
            "Tesla",
            "NVS",
            "Grid",
            "GeForce",
            "Titan",
            "NvidiaVApps",
            "NvidiaVPC",
            "NvidiaVCS",
            "NvidiaVWS",
            "NvidiaCloudGaming",
            "QuadroRTX",
            "NvidiaRTX",
            "Nvidia",
            "GeForceRTX",
            "TitanRTX",
        ];
        const LINES: [(&str, &str); 5] = [
            ("GeForce", "GeForce"),
            ("Quadro", "Quadro"),
            ("Tesla", "Tesla"),
            ("TITAN", "Titan"),
            (" RTX ", "NvidiaRTX"),
        ];
        if let Some((_, brand)) = (1..).zip(BRANDS).find(|(id, _)| *id == self.brand_id) {
            return brand;
        }
        LINES.iter().find(|(word, _)| self.name.contains(word)).map_or("Nvidia", |(_, brand)| brand)
    }
}

impl Instance {
    /// Bytes.
    pub fn memory(&self) -> Option<u64> {
        self.attributes.first().map(|mebibytes| mebibytes << 20)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derives_brand_from_product_name() {
        let brand = |name: &str| Gpu { name: name.into(), ..Gpu::default() }.brand();
        assert_eq!(brand("NVIDIA GeForce RTX 4090"), "GeForce");
        assert_eq!(brand("NVIDIA RTX A6000"), "NvidiaRTX");
        assert_eq!(brand("NVIDIA A100-SXM4-40GB"), "Nvidia");
    }

    #[test]
    fn brand_from_nvml_overrides_the_name() {
        let brand = |brand_id| Gpu { name: "Tesla T4".into(), brand_id, ..Gpu::default() }.brand();
        assert_eq!([1, 14, 16, 99].map(brand), ["Quadro", "Nvidia", "TitanRTX", "Tesla"]);
    }
}
