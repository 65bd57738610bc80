//! A fake device plugin that behaves like a vendor's: it serves on its own socket, registers at the kubelet's, streams
//! its device list, and exits when it is dropped. It has its own definitions of the protobuf messages.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use futures::StreamExt;
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

#[derive(Clone, PartialEq, Message)]
struct Options {
    #[prost(bool, tag = "1")]
    pre_start_required: bool,
    #[prost(bool, tag = "2")]
    get_preferred_allocation_available: bool,
}

#[derive(Clone, PartialEq, Message)]
struct Register {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, tag = "2")]
    endpoint: String,
    #[prost(string, tag = "3")]
    resource_name: String,
}

#[derive(Clone, PartialEq, Message)]
struct Device {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(string, tag = "2")]
    health: String,
}

#[derive(Clone, PartialEq, Message)]
struct Devices {
    #[prost(message, repeated, tag = "1")]
    devices: Vec<Device>,
}

#[derive(Clone, PartialEq, Message)]
struct Ids {
    #[prost(string, repeated, tag = "1")]
    ids: Vec<String>,
}

/// Used as both the Allocate request and the GetPreferredAllocation response.
#[derive(Clone, PartialEq, Message)]
struct Containers {
    #[prost(message, repeated, tag = "1")]
    containers: Vec<Ids>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Mount {
    #[prost(string, tag = "1")]
    pub(crate) container_path: String,
    #[prost(string, tag = "2")]
    pub(crate) host_path: String,
    #[prost(bool, tag = "3")]
    pub(crate) read_only: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Node {
    #[prost(string, tag = "1")]
    pub(crate) container_path: String,
    #[prost(string, tag = "2")]
    pub(crate) host_path: String,
    #[prost(string, tag = "3")]
    pub(crate) permissions: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Cdi {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
}

/// The Allocate response for one container.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Allocated {
    #[prost(map = "string, string", tag = "1")]
    pub(crate) envs: HashMap<String, String>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) mounts: Vec<Mount>,
    #[prost(message, repeated, tag = "3")]
    pub(crate) devices: Vec<Node>,
    #[prost(message, repeated, tag = "5")]
    pub(crate) cdi_devices: Vec<Cdi>,
}

#[derive(Clone, PartialEq, Message)]
struct Answers {
    #[prost(message, repeated, tag = "1")]
    containers: Vec<Allocated>,
}

type Body = UnsyncBoxBody<Bytes, Infallible>;
/// The health of each unit.
type Units = BTreeMap<String, bool>;

pub(crate) struct Plugin {
    folder: PathBuf,
    resource: String,
    units: watch::Sender<Units>,
    serving: JoinHandle<()>,
}

impl Drop for Plugin {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

fn units(all: &[(&str, bool)]) -> Units {
    all.iter().map(|&(id, healthy)| (id.to_owned(), healthy)).collect()
}

impl Plugin {
    /// Serves next to the kubelet's socket. Each container gets `gives` and the variable `UNITS`. The plugin prefers
    /// its last units.
    pub(crate) fn serve(folder: &Path, resource: &str, all: &[(&str, bool)], gives: Allocated) -> Plugin {
        let path = folder.join("vendor.sock");
        drop(std::fs::remove_file(&path));
        let listener = UnixListener::bind(path).unwrap();
        let (sender, receiver) = watch::channel(units(all));
        let serving = tokio::spawn(async move {
            let (gives, mut connections) = (Arc::new(gives), JoinSet::new());
            while let Ok((stream, _)) = listener.accept().await {
                let (receiver, gives) = (receiver.clone(), gives.clone());
                let service =
                    hyper::service::service_fn(move |request| respond(request, receiver.clone(), gives.clone()));
                let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
                connections.spawn(async move { drop(builder.serve_connection(TokioIo::new(stream), service).await) });
            }
        });
        Plugin { folder: folder.to_owned(), resource: resource.to_owned(), units: sender, serving }
    }

    /// Registers at the kubelet's socket, and returns the gRPC status code and message.
    pub(crate) async fn register(&self) -> (String, String) {
        let request = Register {
            version: "v1beta1".into(),
            endpoint: "vendor.sock".into(),
            resource_name: self.resource.clone(),
        };
        let stream = UnixStream::connect(self.folder.join("kubelet.sock")).await.unwrap();
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
        let connection = tokio::spawn(connection);
        let request = http::Request::post("http://localhost/v1beta1.Registration/Register")
            .header("content-type", "application/grpc")
            .body(Full::new(frame(&request)))
            .unwrap();
        let answer = sender.send_request(request).await.unwrap();
        let mut said = answer.headers().clone();
        said.extend(answer.into_body().collect().await.unwrap().trailers().cloned().unwrap_or_default());
        connection.abort();
        let text = |name| said.get(name).map(|value| value.to_str().unwrap().to_owned()).unwrap_or_default();
        (text("grpc-status"), text("grpc-message"))
    }

    pub(crate) fn tell(&self, all: &[(&str, bool)]) {
        self.units.send_replace(units(all));
    }
}

fn frame(message: &impl Message) -> Bytes {
    let mut frame = BytesMut::new();
    frame.put_u8(0);
    frame.put_u32(u32::try_from(message.encoded_len()).unwrap());
    message.encode(&mut frame).unwrap();
    frame.freeze()
}

async fn respond(
    request: http::Request<Incoming>,
    units: watch::Receiver<Units>,
    gives: Arc<Allocated>,
) -> Result<http::Response<Body>, Infallible> {
    let method = request.uri().path().to_owned();
    let mut message = request.into_body().collect().await.unwrap().to_bytes();
    message.advance(5);
    let body = match method.as_str() {
        "/v1beta1.DevicePlugin/GetDevicePluginOptions" => {
            one(&Options { pre_start_required: true, get_preferred_allocation_available: true })
        }
        "/v1beta1.DevicePlugin/ListAndWatch" => {
            let lists = futures::stream::unfold((units, true), async |(mut units, first)| {
                if !first {
                    units.changed().await.ok()?;
                }
                let list = list(&units.borrow_and_update());
                Some((Ok(Frame::data(frame(&list))), (units, false)))
            });
            StreamBody::new(lists.boxed()).boxed_unsync()
        }
        "/v1beta1.DevicePlugin/GetPreferredAllocation" => {
            // Only the request's first list, the available devices, is read.
            let available = Containers::decode(message).unwrap().containers.remove(0).ids;
            one(&Containers { containers: vec![Ids { ids: available.into_iter().rev().collect() }] })
        }
        "/v1beta1.DevicePlugin/Allocate" => {
            let asked = Containers::decode(message).unwrap().containers;
            let containers = asked.into_iter().map(|container| {
                let mut gives = Allocated::clone(&gives);
                gives.envs.insert("UNITS".into(), container.ids.join(","));
                gives
            });
            one(&Answers { containers: containers.collect() })
        }
        "/v1beta1.DevicePlugin/PreStartContainer" => one(&Ids::default()),
        other => panic!("{other} is no method of a device plugin"),
    };
    Ok(http::Response::builder().header("content-type", "application/grpc").body(body).unwrap())
}

fn list(units: &Units) -> Devices {
    let device = |(id, healthy): (&String, &bool)| {
        let health = if *healthy { "Healthy" } else { "Unhealthy" };
        Device { id: id.clone(), health: health.into() }
    };
    Devices { devices: units.iter().map(device).collect() }
}

fn one(message: &impl Message) -> Body {
    let trailers = http::HeaderMap::from_iter([(http::HeaderName::from_static("grpc-status"), 0.into())]);
    Full::new(frame(message)).with_trailers(async { Some(Ok(trailers)) }).boxed_unsync()
}
