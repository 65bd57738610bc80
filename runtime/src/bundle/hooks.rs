//! OCI hooks: host programs that libcontainer runs while it creates a container.

use crate::spec::{Hook, HookStage};
use libcontainer::oci_spec::OciSpecError;
use libcontainer::oci_spec::runtime::{Hook as OciHook, HookBuilder, Hooks, HooksBuilder};

/// Returns `None` without hooks, so that libcontainer skips the hook steps.
pub(super) fn all(hooks: &[Hook]) -> Result<Option<Hooks>, OciSpecError> {
    if hooks.is_empty() {
        return Ok(None);
    }
    let at = |stage| hooks.iter().filter(|hook| hook.stage == stage).map(convert).collect::<Result<Vec<_>, _>>();
    HooksBuilder::default()
        .create_runtime(at(HookStage::CreateRuntime)?)
        .create_container(at(HookStage::CreateContainer)?)
        .build()
        .map(Some)
}

fn convert(hook: &Hook) -> Result<OciHook, OciSpecError> {
    let builder = HookBuilder::default().path(hook.path.clone()).args(hook.args.clone()).env(hook.env.clone());
    match hook.timeout_seconds {
        Some(seconds) => builder.timeout(seconds).build(),
        None => builder.build(),
    }
}
