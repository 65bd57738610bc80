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
            _ => "Unknown",
        }
    }

    /// The product line, by the name.
    pub fn brand(&self) -> &'static str {
        const LINES: [(&str, &str); 5] = [
            ("GeForce", "GeForce"),
            ("Quadro", "Quadro"),
            ("Tesla", "Tesla"),
            ("TITAN", "Titan"),
            (" RTX ", "NvidiaRTX"),
        ];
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
}
