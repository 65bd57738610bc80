//! `rk gpu test`, CUDA compatibility and the OpenMP example, on a server without a GPU and an agent with a fake driver.
#![expect(clippy::unwrap_used, reason = "a failed step of the setup ends the test")]

pub(crate) mod fake_driver;
mod program_image;

use fake_driver::{CUDA_VERSION, DRIVER_VERSION, FakeDriver, build_libcuda, repository_file};
use nix::sys::signal::Signal;
use program_image::ProgramImage;
use rk_tests::cluster::Machine;
use rk_tests::kubectl::Kubectl;
use rk_tests::need::{self, Need};
use rk_tests::process::{Background, check, output};
use rk_tests::{Cluster, until};
use serde_json::json;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const OFFLOAD_COMPILER: &str = "x86_64-linux-gnu-accel-nvptx-none-gcc";

#[test]
fn pods_use_a_gpu_with_a_fake_driver() {
    const NAME: &str = "pods_use_a_gpu_with_a_fake_driver";
    if !need::met(NAME, &[need::CLUSTER, &[Need::Program("cc"), Need::Program("unshare")]].concat()) {
        return;
    }
    if Path::new("/proc/driver/nvidia").exists() {
        skip::because!("this host has a real NVIDIA driver; use tests/gpu/run");
        return;
    }
    let driver = FakeDriver::new();
    let mut cluster = Cluster::prepare(&[]);
    self_test_reports_a_missing_gpu(&cluster.server);
    cluster.server.start();
    cluster.api_answers();
    driver.start(cluster.agent_with("gpu", &[], Machine::lay_down_busybox));
    cluster.node_ready("server");
    cluster.node_ready("gpu");
    self_test_reports_a_missing_gpu(&cluster.server);

    let agent = &cluster.agents[0];
    cluster.kubectl(|kubectl| {
        let allocatable = r"-o=jsonpath={.status.allocatable.nvidia\.com/gpu}";
        kubectl.until(TIMEOUT, &["get", "node", "gpu", allocatable], |count| count == "1");
        kubectl.until(TIMEOUT, &["get", "serviceaccount", "default"], |_| true);
        self_test_passes(agent);
        self_test_names_the_failed_step(agent, &driver);
        self_test_does_not_disturb_workloads(kubectl, agent, &driver);
        images_get_a_compatible_libcuda(kubectl, agent);
        if need::met(NAME, &[Need::Program(OFFLOAD_COMPILER)]) {
            openmp_example_falls_back_to_the_host(kubectl, agent);
        }
    });
    condition_is_removed_with_the_driver(&mut cluster);
}

fn condition_is_removed_with_the_driver(cluster: &mut Cluster) {
    let wait_for_condition = |cluster: &Cluster, expected: bool| {
        let conditions = ["get", "node", "gpu", "-o=jsonpath={.status.conditions[*].type}"];
        cluster.kubectl(|kubectl| {
            kubectl.until(TIMEOUT, &conditions, |types| types.contains("GPUUnavailable") == expected);
        });
    };
    wait_for_condition(cluster, true);
    cluster.agents[0].stop(Signal::SIGTERM);
    cluster.agents[0].start();
    wait_for_condition(cluster, false);
}

/// An rk command that uses the machine's admin socket. There is no kubeconfig.
fn rk(machine: &Machine, arguments: &[&str]) -> Command {
    let mut command = machine.rk(arguments);
    command.env("RK_STATE_DIR", machine.folder.join("run")).env("RK_DATA_DIR", machine.data_dir());
    command
}

/// Runs `rk gpu test`, which must fail. Returns its output with single spaces.
fn failed_self_test(machine: &Machine, flags: &[&str]) -> String {
    let result = output(rk(machine, &["gpu", "test"]).args(flags), None).unwrap();
    let text = single_spaced(&String::from_utf8_lossy(&[result.stdout, result.stderr].concat()));
    assert_eq!(result.status.code(), Some(1), "{text}");
    text
}

fn single_spaced(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// The pods and images of the self-test that are on the machine.
fn self_test_leftovers(machine: &Machine) -> Vec<String> {
    let lists = [["crictl", "pods"], ["images", "ls"]].map(|command| check(&mut rk(machine, &command), None).unwrap());
    lists.concat().lines().filter(|line| line.contains("gpu-test")).map(str::to_owned).collect()
}

fn self_test_reports_a_missing_gpu(machine: &Machine) {
    let text = failed_self_test(machine, &[]);
    assert!(text.starts_with("FAILED find the driver no NVIDIA GPU found on this host"), "{text}");
}

fn self_test_passes(agent: &Machine) {
    let text = check(&mut rk(agent, &["gpu", "test"]), None).unwrap();
    let driver = format!("ok find the driver version {DRIVER_VERSION}, CUDA up to {CUDA_VERSION}");
    let expected = [
        driver.as_str(),
        "ok find a free GPU nvidia.com/gpu: 1 of 1 free",
        "ok start the pod",
        "ok load libcuda CUDA 12.8",
        "ok initialize CUDA Fake GPU 0 of user 65534",
        "ok create a context",
        "ok load the module",
        "ok launch the kernel 65536 threads",
        "ok check the result 65536 values are correct",
    ];
    assert_eq!(text.lines().map(single_spaced).collect::<Vec<_>>(), expected);
    assert_eq!(self_test_leftovers(agent), Vec::<String>::new());
}

fn self_test_names_the_failed_step(agent: &Machine, driver: &FakeDriver) {
    driver.build_libcuda(&["-DWRONG_RESULT"]);
    let text = failed_self_test(agent, &[]);
    assert!(text.contains("65536 threads FAILED check the result multiply_add: value 4711 is"), "{text}");

    driver.build_libcuda(&["-DINIT_ERROR=100"]);
    let text = failed_self_test(agent, &[]);
    assert!(text.contains("FAILED initialize CUDA cuInit: CUDA_ERROR_NO_DEVICE"), "{text}");
    assert!(text.contains("Check that CUDA works on the host") && !text.contains("load the module"), "{text}");

    // On a busy machine, the test times out at an earlier step.
    driver.build_libcuda(&["-DHANG"]);
    let text = failed_self_test(agent, &["--timeout=1"]);
    assert!(text.contains("timed out after 1 s"), "{text}");
    assert_eq!(self_test_leftovers(agent), Vec::<String>::new());
}

/// Creates a pod that requests the GPU.
fn create_pod(kubectl: &Kubectl<'_>, name: &str, image: &str, command: &[&str]) {
    let container = json!({
        "name": "main", "image": image, "imagePullPolicy": "Never", "command": command,
        "resources": {"limits": {"nvidia.com/gpu": 1}},
    });
    let spec = json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [container]});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec});
    kubectl.ok_with(&["create", "-f", "-"], &pod.to_string());
}

fn wait_for_phase(kubectl: &Kubectl<'_>, pod: &str, phase: &str) {
    kubectl
        .until(TIMEOUT, &["get", "pod", pod, "-o=jsonpath={.status.phase} {.status}"], |text| text.starts_with(phase));
}

/// A pod that arrives during the test gets the GPU after it, and keeps the GPU during the next test.
fn self_test_does_not_disturb_workloads(kubectl: &Kubectl<'_>, agent: &Machine, driver: &FakeDriver) {
    driver.build_libcuda(&["-DHANG"]);
    let mut test = Background::start(rk(agent, &["gpu", "test", "--timeout=600"]), &agent.folder.join("test.log"));
    until("the test pod runs", TIMEOUT, || {
        let containers = check(&mut rk(agent, &["crictl", "ps"]), None).unwrap();
        if containers.contains("gpu-test") { Ok(()) } else { Err(containers) }
    });
    create_pod(kubectl, "workload", rk_tests::image::NAME, &["tail", "-f", "/dev/null"]);
    // The pod is unschedulable if the node has already tainted the GPU. Otherwise, it waits on the node.
    let conditions = ["get", "pod", "workload", "-o=jsonpath={.status.conditions[*].type}"];
    kubectl.until(TIMEOUT, &conditions, |types| types.contains("PodScheduled"));
    // Not SIGINT, which a test that was started in the background inherits as ignored. rk handles neither signal.
    test.end(Signal::SIGTERM);
    wait_for_phase(kubectl, "workload", "Running");
    until("the interrupted test is cleaned up", TIMEOUT, || {
        let leftovers = self_test_leftovers(agent);
        if leftovers.is_empty() { Ok(()) } else { Err(leftovers.join("\n")) }
    });

    driver.build_libcuda(&[]);
    let text = failed_self_test(agent, &[]);
    assert!(text.contains("FAILED find a free GPU all GPUs are in use"), "{text}");
    assert_eq!(kubectl.ok(&["get", "pod", "workload", "-o=jsonpath={.status.phase}"]), "Running");
    kubectl.ok(&["delete", "pod", "workload", "--wait=false"]);
}

fn images_get_a_compatible_libcuda(kubectl: &Kubectl<'_>, agent: &Machine) {
    let image = ProgramImage::new();
    let program = image.path("/cuda-version");
    let source = repository_file("tests/tests/it/gpu/cuda_version.c");
    check(Command::new("cc").arg("-o").arg(&program).arg(source).arg("-ldl"), None).unwrap();
    image.add_libraries_of(&program);
    let start = |name: &str, env: &[&str]| {
        let tag = format!("rk.local/{name}:test");
        image.import(agent, &tag, env);
        create_pod(kubectl, name, &tag, &["/cuda-version"]);
    };
    let version_in = |name: &str| {
        wait_for_phase(kubectl, name, "Succeeded");
        kubectl.ok(&["logs", name]).trim().to_owned()
    };
    // NVIDIA's CUDA images set both variables.
    let cuda_13 = ["NVIDIA_REQUIRE_CUDA=cuda>=13.0", "LD_LIBRARY_PATH=/usr/local/nvidia/lib:/usr/local/nvidia/lib64"];

    start("plain", &[]);
    assert_eq!(version_in("plain"), "12080");

    start("too-new", &cuda_13);
    let events = ["get", "events", "--field-selector=involvedObject.name=too-new", "-o=custom-columns=M:.message"];
    kubectl
        .until(TIMEOUT, &events, |text| text.lines().any(|line| line.contains("13.0") && line.contains(CUDA_VERSION)));
    kubectl.ok(&["delete", "pod", "too-new", "--wait=false"]);

    // NVIDIA's images list the older drivers that their compat libraries support.
    build_libcuda(&["-DVERSION=13000"], &image.path("/usr/local/cuda/compat"), "580.65.06");
    start("compat", &["NVIDIA_REQUIRE_CUDA=cuda>=13.0 driver>=570,driver<571", cuda_13[1]]);
    assert_eq!(version_in("compat"), "13000");
}

/// The image has the files that the example's Dockerfile installs. OpenMP finds no device in the fake libcuda.
fn openmp_example_falls_back_to_the_host(kubectl: &Kubectl<'_>, agent: &Machine) {
    let example = repository_file("examples/openmp-offload");
    let image = ProgramImage::new();
    let program = image.path("/usr/local/bin/offload");
    check(Command::new(example.join("build.sh")).arg(&program), None).unwrap();
    image.add_libraries_of(&program);
    // These libraries are loaded at run time.
    for library in ["libgomp-plugin-nvptx.so.1", "libgcc_s.so.1"] {
        image.add_host_file(&format!("/usr/lib/x86_64-linux-gnu/{library}"));
    }
    image.import(agent, "rk.local/openmp-offload:1", &[]);
    kubectl.ok(&["apply", "-f", example.join("job.yaml").to_str().unwrap()]);
    kubectl.until(TIMEOUT, &["get", "job", "openmp-offload", "-o=jsonpath={.status.succeeded}"], |count| count == "1");
    assert_eq!(
        kubectl.ok(&["logs", "job/openmp-offload"]).lines().collect::<Vec<_>>(),
        ["ran on: host (fallback; OpenMP found 0 devices)", "result: correct (1048576 values)"]
    );
}
