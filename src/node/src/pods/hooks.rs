//! Lifecycle hooks: postStart and preStop.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, LifecycleHandler, Pod};
use runtime::ContainerId;

use crate::pods::probes::ProbeContext;
use crate::pods::probes::action::{self, ActionError, ProbeAction};
use crate::pods::probes::http::Purpose;

#[derive(Debug, thiserror::Error)]
pub(super) enum HookError {
    #[error("{0}")]
    Failed(String),
    #[error(transparent)]
    Action(#[from] ActionError),
    #[error("invalid handler in the lifecycle hook")]
    Invalid,
}

/// A hook ends by itself or with the container's grace period. This only limits a single connection.
const MAX_HOOK_DURATION: Duration = Duration::from_secs(24 * 3600);

/// Runs the hook to completion. The caller sets the timeout.
pub(super) async fn run(
    context: &ProbeContext,
    pod: &Pod,
    container: &Container,
    id: &ContainerId,
    hook: &LifecycleHandler,
    pod_ips: &[String],
) -> Result<(), HookError> {
    if let Some(sleep) = &hook.sleep {
        tokio::time::sleep(Duration::from_secs(sleep.seconds.max(0).unsigned_abs())).await;
        return Ok(());
    }
    let action = if let Some(exec) = &hook.exec {
        ProbeAction::exec(exec)
    } else if let Some(http) = &hook.http_get {
        ProbeAction::http(http, pod, container, pod_ips, Purpose::Hook)?
    } else if let Some(tcp) = &hook.tcp_socket {
        ProbeAction::tcp(tcp, pod, container, pod_ips)?
    } else {
        return Err(HookError::Invalid);
    };
    let outcome = match &action {
        ProbeAction::Exec(command) => action::exec_lifecycle_hook(context, id, command, MAX_HOOK_DURATION).await,
        _ => action::perform(context, id, &action, MAX_HOOK_DURATION).await,
    };
    if outcome.success { Ok(()) } else { Err(HookError::Failed(outcome.output)) }
}
