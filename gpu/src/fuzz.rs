//! The harnesses of this crate's fuzz targets. Each returns whether the input was accepted.

pub use crate::cuda_compat::fuzz::compat_library;
use crate::{ContainerEnv, Driver, Gpu, Inventory};

/// Each line is an environment variable. The error must be short, and the check can always be turned off.
pub fn requirements(text: &str) -> bool {
    let gpu = Gpu { uuid: "GPU-0".to_owned(), compute: (8, 6), brand_id: 2, ..Gpu::default() };
    let driver = Driver { version: "535.216.01".to_owned(), library: None, cuda: Some((12, 2)) };
    let inventory = Inventory { driver: Some(driver), gpus: vec![gpu], ..Inventory::default() };
    let check = |last: &str| {
        let env = ContainerEnv::new(text.lines().chain([last]));
        inventory.check_requirements(&["GPU-0".to_owned()], &env)
    };
    assert!(check("NVIDIA_DISABLE_REQUIRE=true").is_ok());
    let Err(error) = check("") else { return text.contains("NVIDIA_REQUIRE_") };
    assert!(error.to_string().len() < 2048);
    false
}
