//! Executes the GPU self-test in the running rk: builds an image from the helper program and the host's C libraries, runs
//! it in an unprivileged pod that requests one GPU, and removes both.

use super::report::{Report, Step};
use anyhow::Context;
use bytes::Bytes;
use gpu::{Inventory, SystemLibraries};
use node::{Node, SelfTestOutcome};
use runtime::images::{FileSource, ImageFile};
use runtime::{ImageConfig, ImageRef, block_in_place};
use serde_json::{Value, json};
use std::path::Path;
use std::time::Duration;
use tokio::sync::Mutex;
use tokio_util::sync::CancellationToken;

const IMAGE: &str = "rk.local/gpu-test:local";
/// The directory in the image that has all files.
const DIRECTORY: &str = "/gpu-test";
const NOBODY: u32 = 65534;

/// Tests run one at a time, because they share the image name.
static RUNNING: Mutex<()> = Mutex::const_new(());

/// Dropping the future stops the test. The pod and the image are removed in any case.
pub(crate) async fn execute(node: Node, timeout: Duration) -> anyhow::Result<Report> {
    let cancelled = CancellationToken::new();
    let _cancel_on_drop = cancelled.clone().drop_guard();
    let task = tokio::spawn(async move {
        let _running = RUNNING.lock().await;
        Box::pin(run_steps(&node, timeout, &cancelled)).await
    });
    task.await.context("the GPU test task failed")
}

async fn run_steps(node: &Node, timeout: Duration, cancelled: &CancellationToken) -> Report {
    let mut report = Report::default();
    let inventory = node.gpu_inventory();
    if !report.check_driver(&inventory) {
        return report;
    }
    let Some(resource) = report.choose_resource(&inventory, |resource| node.free_devices(resource)) else {
        return report;
    };
    let stop = async {
        tokio::select! {
            () = cancelled.cancelled() => {}
            () = tokio::time::sleep(timeout) => {}
        }
    };
    match run_pod(node, &inventory, &resource, stop).await {
        Ok(outcome) => report.check_pod(&outcome.status, &outcome.output, timeout),
        Err(error) => report.fail(Step::Pod, format!("{error:#}"), "Run `rk check`, and see rk's log."),
    }
    report
}

async fn run_pod(
    node: &Node,
    inventory: &Inventory,
    resource: &str,
    stop: impl Future<Output = ()>,
) -> anyhow::Result<SelfTestOutcome> {
    let name: ImageRef = IMAGE.parse()?;
    let files = image_files(inventory.system_libraries()?);
    block_in_place::run(|| node.runtime().images().add_layer_image(&name, &files, &ImageConfig::default()))
        .context("cannot build the test image")?;
    let outcome = node.run_self_test_pod(&pod_manifest(resource), stop).await;
    if let Err(error) = node.runtime().remove_image(IMAGE, true) {
        tracing::warn!(image = IMAGE, %error, "cannot remove the image of the GPU test");
    }
    Ok(outcome?)
}

fn image_files(system: SystemLibraries) -> Vec<ImageFile> {
    let file = |name: &Path, source| ImageFile { path: Path::new(DIRECTORY).join(name), mode: 0o755, source };
    let mut files = vec![
        ImageFile { path: DIRECTORY.into(), mode: 0o755, source: FileSource::Directory },
        file(Path::new("ld.so"), FileSource::Host(system.loader)),
        file(Path::new("helper"), FileSource::Bytes(Bytes::from_static(gpu::helper_program::PROGRAM))),
    ];
    let libraries = system.libraries.iter();
    files.extend(libraries.filter_map(|path| Some(file(Path::new(path.file_name()?), FileSource::Host(path.clone())))));
    files
}

/// The loader must find libcuda by its name, as in any other pod.
fn pod_manifest(resource: &str) -> Value {
    let (loader, helper) = (format!("{DIRECTORY}/ld.so"), format!("{DIRECTORY}/helper"));
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "rk-gpu-test", "namespace": "kube-system"},
        "spec": {
            "restartPolicy": "Never",
            "terminationGracePeriodSeconds": 1,
            "dnsPolicy": "Default",
            "enableServiceLinks": false,
            "containers": [{
                "name": "test",
                "image": IMAGE,
                "imagePullPolicy": "Never",
                "command": [loader, helper, "libcuda.so.1", "cuda-test"],
                "env": [{"name": "LD_LIBRARY_PATH", "value": DIRECTORY}, {"name": "CUDA_CACHE_DISABLE", "value": "1"}],
                "resources": {"limits": {resource: "1"}},
                "securityContext": {
                    "runAsUser": NOBODY,
                    "runAsGroup": NOBODY,
                    "allowPrivilegeEscalation": false,
                    "capabilities": {"drop": ["ALL"]},
                    "seccompProfile": {"type": "RuntimeDefault"},
                },
            }],
        },
    })
}
