//! The steps of the GPU self-test, and the advice for each failure. Pure.

use anyhow::bail;
use gpu::Inventory;
use host::terminal::sanitize_line;
use k8s_openapi::api::core::v1::PodStatus;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::time::Duration;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Step {
    Driver,
    Resource,
    Pod,
    Library,
    Init,
    Context,
    Module,
    Launch,
    Result,
}

/// The steps that run in the pod, in order, with their names in the helper's `passed` lines.
const POD_STEPS: [(Step, &str); 6] = [
    (Step::Library, "library"),
    (Step::Init, "init"),
    (Step::Context, "context"),
    (Step::Module, "module"),
    (Step::Launch, "launch"),
    (Step::Result, "result"),
];

impl Step {
    fn title(self) -> &'static str {
        match self {
            Self::Driver => "find the driver",
            Self::Resource => "find a free GPU",
            Self::Pod => "start the pod",
            Self::Library => "load libcuda",
            Self::Init => "initialize CUDA",
            Self::Context => "create a context",
            Self::Module => "load the module",
            Self::Launch => "launch the kernel",
            Self::Result => "check the result",
        }
    }
}

/// The steps that passed, and the one that failed.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    passed: Vec<(Step, String)>,
    failure: Option<Failure>,
}

#[derive(Debug, Serialize, Deserialize)]
struct Failure {
    step: Step,
    cause: String,
    advice: String,
}

impl Report {
    pub(super) fn fail(&mut self, step: Step, cause: impl Into<String>, advice: &str) {
        self.failure = Some(Failure { step, cause: cause.into(), advice: advice.to_owned() });
    }

    /// Returns whether the step passed.
    pub(super) fn check_driver(&mut self, inventory: &Inventory) -> bool {
        match (&inventory.driver, &inventory.problem) {
            // A problem of the driver is also the reason why each GPU is unhealthy.
            (Some(driver), problem) if inventory.gpus.iter().any(|gpu| problem.is_none() || gpu.ill != *problem) => {
                let cuda = driver.cuda.map(|(major, minor)| format!("CUDA up to {major}.{minor}"));
                let version = (!driver.version.is_empty()).then(|| format!("version {}", driver.version));
                self.passed.push((Step::Driver, version.into_iter().chain(cuda).collect::<Vec<_>>().join(", ")));
                return true;
            }
            (_, Some(problem)) => self.fail(Step::Driver, problem, "Fix the driver, and check it with `rk gpu ls`."),
            _ if !inventory.is_settled => {
                self.fail(Step::Driver, "the driver has not responded yet", "Try again in a moment.");
            }
            _ => self.fail(
                Step::Driver,
                "no NVIDIA GPU found on this host",
                "Run the test on a node with an NVIDIA GPU. If this host has one, install the NVIDIA driver.",
            ),
        }
        false
    }

    /// Returns the first resource that has a free unit.
    pub(super) fn choose_resource(&mut self, inventory: &Inventory, free: impl Fn(&str) -> usize) -> Option<String> {
        let resources = &inventory.resources;
        if let Some(resource) = resources.iter().find(|resource| free(&resource.name) > 0) {
            let detail = format!("{}: {} of {} free", resource.name, free(&resource.name), resource.units.len());
            self.passed.push((Step::Resource, detail));
            return Some(resource.name.clone());
        }
        if resources.iter().flat_map(|resource| &resource.units).any(|unit| unit.healthy) {
            let advice = "The test does not evict pods. `rk gpu top` shows the pods that use the GPUs.";
            self.fail(Step::Resource, "all GPUs are in use", advice);
        } else {
            let reason = inventory.problem.as_ref().or_else(|| inventory.gpus.iter().find_map(|gpu| gpu.ill.as_ref()));
            let reason = reason.map(|reason| format!(": {reason}")).unwrap_or_default();
            let cause = format!("the node advertises no healthy GPU{reason}");
            self.fail(Step::Resource, cause, "`rk gpu ls` shows the state of each GPU.");
        }
        None
    }

    /// Evaluates the pod's last status and the output of the helper program.
    pub(super) fn check_pod(&mut self, status: &PodStatus, output: &[String], timeout: Duration) {
        let state = status.container_statuses.iter().flatten().find_map(|container| container.state.clone());
        let state = state.unwrap_or_default();
        let exit = state.terminated.as_ref();
        let has_run = exit.is_some_and(|exit| exit.reason.as_deref() != Some("StartError"));
        let timed_out = format!("timed out after {} s", timeout.as_secs());
        if output.is_empty() && state.running.is_none() && !has_run {
            let waiting = state.waiting.as_ref().and_then(|waiting| waiting.message.clone());
            let cause = status.message.clone().or(waiting).or_else(|| exit.and_then(|exit| exit.message.clone()));
            return self.fail(Step::Pod, cause.unwrap_or(timed_out), advice(Step::Pod, None));
        }
        self.passed.push((Step::Pod, String::new()));
        for (step, name) in POD_STEPS {
            let prefix = format!("passed {name}");
            if let Some(detail) = output.iter().find_map(|line| line.strip_prefix(&prefix)) {
                self.passed.push((step, detail.trim().to_owned()));
                continue;
            }
            if let Some((code, cause)) = output.iter().find_map(|line| parse_failure(line)) {
                return self.fail(step, cause, advice(step, Some(code)));
            }
            let ended = exit.map_or(timed_out, |exit| format!("the program exited with status {}", exit.exit_code));
            // Other lines are messages of the dynamic loader or the driver.
            let message = output.iter().rfind(|line| !line.starts_with("passed "));
            let message = message.map(|line| format!(": {line}")).unwrap_or_default();
            return self.fail(step, format!("{ended}{message}"), advice(step, None));
        }
    }

    /// Fails with the advice for the failed step.
    pub(super) fn into_result(self) -> anyhow::Result<()> {
        match self.failure {
            Some(Failure { step, advice, .. }) => bail!("the GPU test failed at step \"{}\". {advice}", step.title()),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Report {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let passed = self.passed.iter().map(|(step, detail)| ("ok", step, detail));
        let failed = self.failure.iter().map(|failure| ("FAILED", &failure.step, &failure.cause));
        for (verdict, step, detail) in passed.chain(failed) {
            let line = format!("{verdict:<8}{:<20}{}", step.title(), sanitize_line(detail));
            writeln!(formatter, "{}", line.trim_end())?;
        }
        Ok(())
    }
}

/// Parses `failed CODE FUNCTION TEXT` into the `CUresult` and a message.
fn parse_failure(line: &str) -> Option<(u32, String)> {
    let (code, rest) = line.strip_prefix("failed ")?.split_once(' ')?;
    let (function, text) = rest.split_once(' ').unwrap_or((rest, ""));
    Some((code.parse().ok()?, format!("{function}: {text}")))
}

/// `code` is a `CUresult` of `cuda.h`.
fn advice(step: Step, code: Option<u32>) -> &'static str {
    match (step, code) {
        (_, Some(2)) => "The GPU has no free memory. `rk gpu top` shows the processes that use it.",
        (_, Some(34)) => "The host's libcuda.so.1 is a stub of the CUDA toolkit. Install the driver's library.",
        (_, Some(46)) => "Another process has exclusive use of the GPU. Check the compute mode with `nvidia-smi -q`.",
        (_, Some(102)) => "The vGPU has no license. Check the license status with `nvidia-smi -q`.",
        (_, Some(221)) => "Install the driver's libnvidia-ptxjitcompiler library on the host.",
        (_, Some(802)) => "A system with NVSwitch needs NVIDIA Fabric Manager. Start nvidia-fabricmanager.",
        (_, Some(803 | 804)) => "libcuda does not match the loaded kernel module. Restart the machine.",
        (Step::Pod, _) => "See `kubectl -n kube-system get events` and rk's log.",
        (Step::Library, _) => "Install the driver's CUDA library on the host. On Debian, the package is libcuda1.",
        (Step::Init, _) => "Check that CUDA works on the host itself, and see `rk gpu ls` and `dmesg`.",
        (Step::Result, Some(_)) => {
            "The GPU computes wrong results. Drain the node, and look for XID errors in `dmesg`."
        }
        _ => "Look for XID errors in `dmesg`. If the GPU is only slow to start, increase --timeout.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use gpu::{Resource, Unit};
    use serde_json::{Value, json};

    /// The last line of the report, with single spaces.
    fn last_line(report: &Report) -> String {
        report.to_string().lines().last().unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    fn check(state: &Value, output: &[&str]) -> String {
        let container =
            json!({"name": "test", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state});
        let status = serde_json::from_value(json!({"containerStatuses": [container]})).unwrap();
        let output: Vec<String> = output.iter().map(|line| (*line).to_owned()).collect();
        let mut report = Report::default();
        report.check_pod(&status, &output, Duration::from_secs(9));
        last_line(&report)
    }

    #[test]
    fn names_the_step_at_which_the_pod_stopped() {
        let exited = |code: i32| json!({"terminated": {"exitCode": code}});
        let waiting = json!({"waiting": {"reason": "CreateContainerError", "message": "no such device"}});
        assert_eq!(check(&waiting, &[]), "FAILED start the pod no such device");
        let unstarted = json!({"terminated": {"exitCode": 128, "reason": "StartError", "message": "mount failed"}});
        assert_eq!(check(&unstarted, &[]), "FAILED start the pod mount failed");
        assert_eq!(check(&json!({}), &[]), "FAILED start the pod timed out after 9 s");
        assert_eq!(
            check(&exited(127), &["libc.so.6: not found"]),
            "FAILED load libcuda the program exited with status 127: libc.so.6: not found"
        );
        assert_eq!(
            check(&json!({"running": {}}), &["passed library CUDA 12.8"]),
            "FAILED initialize CUDA timed out after 9 s"
        );
        assert_eq!(check(&exited(0), &["end"]), "FAILED load libcuda the program exited with status 0: end");
    }

    #[test]
    fn chooses_any_resource_with_a_free_unit() {
        let resource = |name: &str, healthy| Resource {
            name: name.to_owned(),
            units: vec![Unit { healthy, ..Unit::default() }],
            ..Resource::default()
        };
        let mut inventory = Inventory::default();
        inventory.resources = vec![resource("nvidia.com/gpu", true), resource("nvidia.com/mig-1g.5gb", true)];
        let mut report = Report::default();
        let chosen = report.choose_resource(&inventory, |name| usize::from(name.contains("mig")));
        assert_eq!(chosen.as_deref(), Some("nvidia.com/mig-1g.5gb"));
        assert_eq!(report.choose_resource(&inventory, |_| 0), None);
        assert_eq!(last_line(&report), "FAILED find a free GPU all GPUs are in use");
        inventory.resources = vec![resource("nvidia.com/gpu", false)];
        inventory.problem = Some("XID 79".to_owned());
        assert_eq!(report.choose_resource(&inventory, |_| 0), None);
        assert_eq!(last_line(&report), "FAILED find a free GPU the node advertises no healthy GPU: XID 79");
    }
}
