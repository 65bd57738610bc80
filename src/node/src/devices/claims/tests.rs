//! Claims with a driver that speaks the published interface over a Unix socket.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use client::testing::FakeApi;
use futures::FutureExt;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::ResourceClaim;
use runtime::ContainerSpec;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use super::wire::{self, PreparedClaim, PreparedClaims, PreparedDevice, UndoneClaim, UndoneClaims};
use super::*;
use crate::plugins::grpc::server::{self, Methods};
use crate::plugins::grpc::{Code, Status};

const DRIVER: &str = "v.com";

/// A machine with the API that it talks to; rk is started and ended on it.
struct Machine {
    fake: FakeApi,
    folder: tempfile::TempDir,
    asked: Arc<Mutex<Vec<String>>>,
    fails: Arc<AtomicBool>,
    _driver: AbortOnDropHandle<()>,
}

fn answer(method: &str, message: Bytes, fails: bool) -> Result<Bytes, Status> {
    let claims: wire::Claims = server::request(message)?;
    let (error, claims) = (if fails { "broken".to_owned() } else { String::new() }, claims.claims.into_iter());
    if method.ends_with(".v1.DRAPlugin/NodePrepareResources") {
        let device = PreparedDevice {
            request_names: vec!["r".into()],
            pool_name: "pool".into(),
            device_name: "device".into(),
            cdi_device_ids: vec!["v.com/fpga=one".into()],
        };
        let prepared =
            claims.map(|claim| (claim.uid, PreparedClaim { devices: vec![device.clone()], error: error.clone() }));
        return server::answer(&PreparedClaims { claims: prepared.collect() });
    }
    if method.ends_with(".v1.DRAPlugin/NodeUnprepareResources") {
        let undone = claims.map(|claim| (claim.uid, UndoneClaim { error: error.clone() }));
        return server::answer(&UndoneClaims { claims: undone.collect() });
    }
    Err(Status::new(Code::UNIMPLEMENTED, method))
}

impl Machine {
    fn new() -> Machine {
        let folder = tempfile::tempdir().unwrap();
        let (asked, fails) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
        let (log, broken) = (asked.clone(), fails.clone());
        let methods: Methods = Arc::new(move |method, message| {
            log.lock().unwrap().push(method.rsplit('/').next().unwrap().to_owned());
            std::future::ready(answer(&method, message, broken.load(Ordering::Relaxed))).boxed()
        });
        let listener = server::listen(&folder.path().join("driver.sock")).unwrap();
        let driver = AbortOnDropHandle::new(tokio::spawn(async move { drop(server::serve(listener, methods).await) }));
        let cdi = json!({"cdiVersion": "0.6.0", "kind": "v.com/fpga",
                         "devices": [{"name": "one", "containerEdits": {"env": ["FPGA=one"]}}]});
        std::fs::create_dir(folder.path().join("cdi")).unwrap();
        std::fs::write(folder.path().join("cdi/v.json"), cdi.to_string()).unwrap();
        Machine { fake: FakeApi::new(), folder, asked, fails, _driver: driver }
    }

    fn start(&self) -> Arc<Claims> {
        let root = self.folder.path().to_owned();
        let config = NodeConfig { root: root.clone(), cdi_folders: vec![root.join("cdi")], ..NodeConfig::default() };
        let gpus = Gpus::watch(gpu::Settings { root, ..gpu::Settings::default() });
        Claims::open(&config, self.fake.client(), Arc::new(Devices::open(&config)), gpus)
    }

    fn register(&self, claims: &Claims) {
        let versions = vec!["v1beta1.DRAPlugin".into(), "v1.DRAPlugin".into()];
        let info = PluginInfo { name: DRIVER.into(), supported_versions: versions, ..PluginInfo::default() };
        let socket: PathBuf = self.folder.path().join("driver.sock");
        claims.welcome(&info, socket.clone(), &socket).unwrap();
    }

    /// A claim that these pods may use.
    fn claim(&self, uid: &str, pods: &[&str]) {
        self.claim_named("c", uid, pods);
    }

    fn claim_named(&self, name: &str, uid: &str, pods: &[&str]) {
        let result = json!({"request": "r", "driver": DRIVER, "pool": "pool", "device": "device"});
        let users: Vec<Value> = pods.iter().map(|pod| json!({"resource": "pods", "name": pod, "uid": pod})).collect();
        let status = json!({"allocation": {"devices": {"results": [result]}}, "reservedFor": users});
        let claim = json!({"metadata": {"name": name, "namespace": "ns", "uid": uid}, "spec": {}, "status": status});
        self.fake.put(&serde_json::from_value::<ResourceClaim>(claim).unwrap()).unwrap();
    }

    fn asked(&self) -> Vec<String> {
        std::mem::take(&mut *self.asked.lock().unwrap())
    }
}

fn pod(uid: &str) -> Pod {
    pod_with(uid, "c")
}

fn pod_with(uid: &str, claim: &str) -> Pod {
    let container = json!({"name": "main", "resources": {"claims": [{"name": "fpga"}]}});
    let spec = json!({"containers": [container], "resourceClaims": [{"name": "fpga", "resourceClaimName": claim}]});
    serde_json::from_value(json!({"metadata": {"name": uid, "namespace": "ns", "uid": uid}, "spec": spec})).unwrap()
}

async fn env(claims: &Claims, pod: &Pod) -> Vec<String> {
    let mut container = ContainerSpec { name: "main".to_owned(), ..ContainerSpec::default() };
    claims.equip(pod, &mut container, &[]).await.unwrap();
    container.env
}

#[tokio::test]
async fn devices_are_ready_before_containers_and_undone_after_the_last_pod() {
    let machine = Machine::new();
    let claims = machine.start();
    machine.claim("uid", &["a", "b"]);
    let missing = claims.prepare(&pod("a")).await.unwrap_err();
    assert_eq!(missing.to_string(), "DRA driver v.com is not registered");
    machine.register(&claims);
    claims.prepare(&pod("a")).await.unwrap();
    claims.prepare(&pod("a")).await.unwrap();
    claims.prepare(&pod("b")).await.unwrap();
    assert_eq!(machine.asked(), ["NodePrepareResources"], "once for all");
    assert_eq!(env(&claims, &pod("a")).await, ["FPGA=one"]);
    let refused = claims.prepare(&pod("stranger")).await.unwrap_err().to_string();
    assert!(refused.contains("is not allowed to use"), "{refused}");
    claims.release("a").await;
    assert_eq!(machine.asked(), [""; 0], "another pod uses it");
    claims.release("b").await;
    assert_eq!(machine.asked(), ["NodeUnprepareResources"]);
    assert!(claims.prepare(&pod("stranger")).await.unwrap_err().to_string().contains("is not allowed to use"));
}

#[tokio::test]
async fn a_crash_loses_nothing_and_a_driver_is_asked_until_it_agrees() {
    let machine = Machine::new();
    machine.claim("uid", &["a"]);
    let claims = machine.start();
    machine.register(&claims);
    claims.prepare(&pod("a")).await.unwrap();
    drop(claims);

    let claims = machine.start();
    claims.prepare(&pod("a")).await.unwrap();
    assert_eq!(env(&claims, &pod("a")).await, ["FPGA=one"], "without driver and API server, too");
    machine.fails.store(true, Ordering::Relaxed);
    machine.register(&claims);
    claims.release("a").await;
    assert!(!claims.undo_idle().await);
    drop(claims);

    let claims = machine.start();
    machine.register(&claims);
    machine.claim("other", &["n"]);
    let older = claims.prepare(&pod("n")).await.unwrap_err();
    assert!(older.to_string().contains("still has its devices here"), "{older}");
    machine.fails.store(false, Ordering::Relaxed);
    assert!(claims.undo_idle().await);
    claims.prepare(&pod("n")).await.unwrap();
}

#[tokio::test]
async fn a_device_is_taken_back_before_another_claim_gets_it() {
    let machine = Machine::new();
    machine.claim("uid", &["a"]);
    let claims = machine.start();
    machine.register(&claims);
    claims.prepare(&pod("a")).await.unwrap();
    machine.fails.store(true, Ordering::Relaxed);
    claims.release("a").await;
    machine.asked();

    machine.claim_named("next", "other", &["n"]);
    let next = pod_with("n", "next");
    let error = claims.prepare(&next).await.unwrap_err().to_string();
    assert!(error.contains("NodeUnprepareResources failed for ResourceClaim c"), "{error}");
    machine.fails.store(false, Ordering::Relaxed);
    claims.prepare(&next).await.unwrap();
    assert_eq!(machine.asked(), ["NodeUnprepareResources", "NodeUnprepareResources", "NodePrepareResources"]);
}

#[tokio::test]
async fn what_a_driver_says_of_its_failure_is_told() {
    let machine = Machine::new();
    machine.claim("uid", &["a"]);
    let claims = machine.start();
    machine.register(&claims);
    machine.fails.store(true, Ordering::Relaxed);
    let error = claims.prepare(&pod("a")).await.unwrap_err().to_string();
    assert_eq!(error, "v.com: NodePrepareResources failed for ResourceClaim c: broken");
    machine.fails.store(false, Ordering::Relaxed);
    claims.prepare(&pod("a")).await.unwrap();
}

#[tokio::test]
async fn a_lost_record_keeps_no_devices_for_claims_that_are_gone() {
    const GPU: &str = "nvidia.com/gpu";
    let machine = Machine::new();
    machine.claim("uid", &["a"]);
    let claims = machine.start();
    machine.register(&claims);
    for (claim, unit) in [("uid", "GPU-1"), ("gone", "GPU-2")] {
        claims.devices.hold(claim, GPU, unit).unwrap();
    }
    claims.reclaim(&[Arc::new(pod("a"))]).await.unwrap();
    assert_eq!(machine.asked(), ["NodePrepareResources"], "the record is as it was");
    claims.devices.hold("new", GPU, "GPU-2").unwrap();
    assert_eq!(claims.devices.hold("new", GPU, "GPU-1").unwrap_err(), "GPU-1 is still in use by claim uid");
}
