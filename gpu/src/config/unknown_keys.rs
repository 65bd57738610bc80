//! Finds misspelled keys in the sections whose parser ignores unknown keys. They cause only warnings, because a newer
//! version of NVIDIA's device plugin may define them.

use serde_json::Value;

/// The JSON pointer of each section, and the plugin's keys in it.
const SECTIONS: [(&str, &[&str]); 5] = [
    (
        "/flags",
        &[
            "migStrategy",
            "failOnInitError",
            "mpsRoot",
            "nvidiaDriverRoot",
            "nvidiaDevRoot",
            "gdrcopyEnabled",
            "gdsEnabled",
            "mofedEnabled",
            "useNodeFeatureAPI",
            "deviceDiscoveryStrategy",
            "plugin",
            "gfd",
        ],
    ),
    (
        "/flags/plugin",
        &[
            "passDeviceSpecs",
            "deviceListStrategy",
            "deviceIDStrategy",
            "cdiAnnotationPrefix",
            "nvidiaCTKPath",
            "containerDriverRoot",
            "sharedDevicesAllocationPolicy",
        ],
    ),
    ("/flags/gfd", &["oneshot", "noTimestamp", "sleepInterval", "outputFile", "machineTypeFile"]),
    ("/resources", &["gpus", "mig"]),
    ("/imex", &["channelIDs", "required"]),
];

pub(super) fn warnings(text: &str, file: &str) -> Vec<String> {
    let document: Value = serde_saphyr::from_str(text).unwrap_or_default();

    let mut warnings = Vec::new();
    for (pointer, known) in SECTIONS {
        let Some(section) = document.pointer(pointer).and_then(Value::as_object) else { continue };
        let name = pointer.trim_start_matches('/').replace('/', ".");

        for key in section.keys().filter(|key| !known.contains(&key.as_str())) {
            warnings.push(format!("{file}: unknown key {key:?} in {name} is ignored: check its spelling"));
        }
    }

    warnings
}
