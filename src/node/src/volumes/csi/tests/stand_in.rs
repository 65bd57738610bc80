//! A storage driver as the published interfaces have it, with messages of its own: what they lack here, it does not look at. Its
//! volumes are folders. It hangs and refuses when told to.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::FutureExt;
use prost::Message;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::plugins::grpc::server::{self, Methods};
use crate::plugins::grpc::{Code, Status};

pub(super) const NAME: &str = "d.example";

#[derive(Clone, PartialEq, Message)]
struct Empty {}

#[derive(Clone, PartialEq, Message)]
struct Info {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, repeated, tag = "4")]
    versions: Vec<String>,
}

#[derive(Clone, PartialEq, Message)]
struct NodeGetInfoResponse {
    #[prost(string, tag = "1")]
    node_id: String,
    #[prost(int64, tag = "2")]
    max_volumes_per_node: i64,
    #[prost(message, optional, tag = "3")]
    accessible_topology: Option<Segments>,
}

#[derive(Clone, PartialEq, Message)]
struct Segments {
    #[prost(btree_map = "string, string", tag = "1")]
    segments: BTreeMap<String, String>,
}

/// `NodeGetCapabilitiesResponse`, its capabilities and their `rpc`.
#[derive(Clone, PartialEq, Message)]
struct Abilities {
    #[prost(message, repeated, tag = "1")]
    capabilities: Vec<Ability>,
}

#[derive(Clone, PartialEq, Message)]
struct Ability {
    #[prost(message, optional, tag = "1")]
    rpc: Option<Kind>,
}

#[derive(Clone, PartialEq, Message)]
struct Kind {
    #[prost(int32, tag = "1")]
    kind: i32,
}

/// What requests about volumes have in common: the volume is the first field of all.
#[derive(Clone, PartialEq, Message)]
struct AnyRequest {
    #[prost(string, tag = "1")]
    volume_id: String,
}

#[derive(Clone, PartialEq, Message)]
pub(super) struct NodePublishVolumeRequest {
    #[prost(btree_map = "string, string", tag = "2")]
    pub(super) publish_context: BTreeMap<String, String>,
    #[prost(string, tag = "3")]
    pub(super) staging_target_path: String,
    #[prost(string, tag = "4")]
    target_path: String,
    #[prost(bool, tag = "6")]
    pub(super) readonly: bool,
    #[prost(btree_map = "string, string", tag = "7")]
    pub(super) secrets: BTreeMap<String, String>,
    #[prost(btree_map = "string, string", tag = "8")]
    pub(super) volume_context: BTreeMap<String, String>,
}

#[derive(Clone, PartialEq, Message)]
struct NodeGetVolumeStatsResponse {
    #[prost(message, optional, tag = "2")]
    volume_condition: Option<VolumeCondition>,
}

#[derive(Clone, PartialEq, Message)]
struct VolumeCondition {
    #[prost(bool, tag = "1")]
    abnormal: bool,
    #[prost(string, tag = "2")]
    message: String,
}

#[derive(Clone, PartialEq, Message)]
struct NodeUnpublishVolumeRequest {
    #[prost(string, tag = "2")]
    target_path: String,
}

#[derive(Clone)]
pub(super) enum Mood {
    Hangs,
    Refuses(Code, &'static str),
}

/// What the driver saw, and how it is to behave, by method or volume.
pub(super) struct Seen {
    pub(super) calls: watch::Sender<Vec<String>>,
    pub(super) published: Mutex<Option<NodePublishVolumeRequest>>,
    moods: Mutex<HashMap<String, Mood>>,
    /// As many volumes the node takes.
    pub(super) most: AtomicI64,
    /// What it says of its volumes when it is asked.
    pub(super) ill: AtomicBool,
    endpoint: PathBuf,
}

/// A driver that runs until it is dropped, and then removes its sockets.
pub(super) struct Driver {
    pub(super) seen: Arc<Seen>,
    registration: PathBuf,
    _serving: [AbortOnDropHandle<()>; 2],
}

impl Drop for Driver {
    fn drop(&mut self) {
        drop(std::fs::remove_file(&self.registration));
    }
}

impl Driver {
    pub(super) fn start(kubelet: &Path) -> Driver {
        let endpoint = kubelet.join("plugins").join(NAME).join("csi.sock");
        let registration = kubelet.join("plugins_registry").join(format!("{NAME}-reg.sock"));
        let seen = Arc::new(Seen {
            calls: watch::Sender::default(),
            published: Mutex::default(),
            moods: Mutex::default(),
            most: AtomicI64::new(5),
            ill: AtomicBool::new(false),
            endpoint: endpoint.clone(),
        });
        // A driver serves before it registers.
        let serving = [endpoint, registration.clone()].map(|socket| {
            let (listener, methods) = (server::listen(&socket).unwrap(), methods(&seen));
            AbortOnDropHandle::new(tokio::spawn(async move { drop(server::serve(listener, methods).await) }))
        });
        Driver { seen, registration, _serving: serving }
    }

    /// From now on the method, or whatever is about the volume, goes so.
    pub(super) fn becomes(&self, what: &str, mood: Option<Mood>) {
        let mut moods = self.seen.moods.lock().unwrap();
        match mood {
            Some(mood) => drop(moods.insert(what.to_owned(), mood)),
            None => drop(moods.remove(what)),
        }
    }

    /// Waits for a call, as `Method volume`.
    pub(super) async fn called(&self, call: &str) {
        let mut calls = self.seen.calls.subscribe();
        calls.wait_for(|calls| calls.iter().any(|made| made == call)).await.unwrap();
    }

    pub(super) fn calls(&self) -> Vec<String> {
        self.seen.calls.borrow().clone()
    }
}

fn methods(seen: &Arc<Seen>) -> Methods {
    let seen = seen.clone();
    Arc::new(move |method, message| {
        let seen = seen.clone();
        async move { seen.answer(method.rsplit('/').next().unwrap_or_default(), message).await }.boxed()
    })
}

impl Seen {
    async fn answer(&self, method: &str, message: Bytes) -> Result<Bytes, Status> {
        match method {
            "GetInfo" => {
                return server::answer(&Info {
                    kind: "CSIPlugin".into(),
                    name: NAME.into(),
                    endpoint: self.endpoint.display().to_string(),
                    versions: vec!["1.0.0".into()],
                });
            }
            "NodeGetInfo" => {
                let segments = BTreeMap::from([("example.com/zone".to_owned(), "a".to_owned())]);
                return server::answer(&NodeGetInfoResponse {
                    node_id: "node-7".into(),
                    max_volumes_per_node: self.most.load(Ordering::Relaxed),
                    accessible_topology: Some(Segments { segments }),
                });
            }
            "NodeGetCapabilities" => {
                // STAGE_UNSTAGE_VOLUME, GET_VOLUME_STATS, EXPAND_VOLUME.
                let capabilities = [1, 2, 3].map(|kind| Ability { rpc: Some(Kind { kind }) }).into();
                return server::answer(&Abilities { capabilities });
            }
            "NotifyRegistrationStatus" => return server::answer(&Empty {}),
            _ => {}
        }
        let volume = server::request::<AnyRequest>(message.clone())?.volume_id;
        self.calls.send_modify(|calls| calls.push(format!("{method} {volume}")));
        let mood = {
            let moods = self.moods.lock().unwrap();
            moods.get(method).or_else(|| moods.get(&volume)).cloned()
        };
        match mood {
            Some(Mood::Hangs) => std::future::pending().await,
            Some(Mood::Refuses(code, text)) => Err(Status::new(code, text)),
            None => self.work(method, message),
        }
    }

    fn work(&self, method: &str, message: Bytes) -> Result<Bytes, Status> {
        match method {
            "NodePublishVolume" => {
                let request: NodePublishVolumeRequest = server::request(message)?;
                std::fs::create_dir_all(&request.target_path).unwrap();
                *self.published.lock().unwrap() = Some(request);
            }
            "NodeUnpublishVolume" => {
                let request: NodeUnpublishVolumeRequest = server::request(message)?;
                drop(std::fs::remove_dir(request.target_path));
            }
            "NodeStageVolume" | "NodeUnstageVolume" | "NodeExpandVolume" => {}
            "NodeGetVolumeStats" => {
                let condition = VolumeCondition { abnormal: self.ill.load(Ordering::Relaxed), message: "worn".into() };
                return server::answer(&NodeGetVolumeStatsResponse { volume_condition: Some(condition) });
            }
            other => return Err(server::unknown(other)),
        }
        server::answer(&Empty {})
    }
}
