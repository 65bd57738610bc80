//! The Node condition and the events for GPUs that are not allocatable.

use std::fs;

use k8s_openapi::api::core::v1::Node as NodeObject;

use crate::nvidia;
use crate::test_host::{NODE, TestHost, on_test_host};

/// Waits until the condition has this status and this many GPUs are allocatable.
async fn wait_for_state(host: &TestHost, condition: &str, allocatable: &str) {
    let reached = host.api.wait_for(|api| {
        let status = api.get::<NodeObject>("", NODE)?.status?;
        let found = status.conditions?.into_iter().find(|condition| condition.type_ == "GPUUnavailable");
        let amount = status.allocatable?.remove("nvidia.com/gpu").map_or_else(|| "0".to_owned(), |amount| amount.0);
        (found.map(|found| found.status).as_deref() == Some(condition) && amount == allocatable).then_some(())
    });
    assert!(reached.await.is_some(), "{:?}", host.api.get::<NodeObject>("", NODE).unwrap().status);
}

#[test]
fn condition_follows_the_driver() {
    on_test_host(|host, rk| async move {
        let driver = nvidia::Machine::new("gpus 1\n");
        let modules = fs::read_to_string(driver.path("proc/devices")).unwrap();
        driver.write("proc/devices", "Character devices:\n195 nvidia\n");
        host.gpus.set(driver.settings()).unwrap();
        let rk = host.restart(rk, |_| ()).await;
        wait_for_state(&host, "True", "0").await;
        host.event(NODE, "GPUUnusable", "modprobe nvidia-uvm").await;
        driver.write("proc/devices", &modules);
        driver.write("dev/nvidia-uvm", "");
        wait_for_state(&host, "False", "1").await;
        host.event(NODE, "GPUReady", "allocatable").await;
        (host, rk)
    });
}
