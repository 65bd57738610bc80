//! Maps a request's method and path to a route. Pure.

use std::fmt;
use std::net::SocketAddr;

use http::{Method, StatusCode, Uri};
use percent_encoding::percent_decode_str;

use super::image_store::Operation;

/// The container that a path names. An empty `uid` segment means no UID.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ContainerPath {
    pub(super) pod: PodPath,
    pub(super) container: String,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PodPath {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: Option<String>,
}

/// The endpoints of the kubelet API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Route {
    Healthz,
    Pods,
    RunningPods,
    Logs(ContainerPath),
    Exec(ContainerPath),
    Attach(ContainerPath),
    Run(ContainerPath),
    PortForward(PodPath),
    StatsSummary,
    Metrics,
    ResourceMetrics,
    CadvisorMetrics,
    ProbeMetrics,
    HealthMetrics,
    Configz,
    /// The users of each GPU. Specific to rk.
    Gpus,
    /// Problems that only this node can see, for `rk status`.
    Diagnostics,
    /// The usage history of the node and its pods, for `rk top`.
    History,
    /// Local volume directories, for `rk volume`.
    Volumes,
    /// The directories of replicas, for `rk volume` and `rk status`.
    Replicas,
    /// The files of a local volume, for backup, restore and `rk volume move`.
    VolumeTransfer,
    /// An image manifest or blob, for another node.
    Image {
        repository: String,
        part: String,
    },
    ImageStore(Operation),
    /// A path in the host's log directory.
    SystemLogs(String),
    /// A TCP connection from this node to an address.
    Connect(SocketAddr),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RouteError {
    NotFound,
    Method,
    /// CONNECT requires an IP address and a port. The caller resolves names.
    Authority,
}

impl RouteError {
    pub(super) fn status(self) -> StatusCode {
        match self {
            Self::NotFound => StatusCode::NOT_FOUND,
            Self::Method => StatusCode::METHOD_NOT_ALLOWED,
            Self::Authority => StatusCode::BAD_REQUEST,
        }
    }
}

impl fmt::Display for RouteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NotFound => "404 page not found",
            Self::Method => "405: Method Not Allowed",
            Self::Authority => "CONNECT requires ADDRESS:PORT",
        })
    }
}

impl Route {
    pub(super) fn parse(method: &Method, uri: &Uri) -> Result<Route, RouteError> {
        if method == Method::CONNECT {
            let address = uri.authority().and_then(|a| a.as_str().parse().ok());
            return address.map(Route::Connect).ok_or(RouteError::Authority);
        }
        let segments: Vec<String> = uri.path().split('/').filter(|s| !s.is_empty()).map(decode).collect();
        let route = Self::by_path(&segments).ok_or(RouteError::NotFound)?;
        let allowed = match route {
            Route::Exec(_) | Route::Attach(_) | Route::PortForward(_) => matches!(*method, Method::GET | Method::POST),
            Route::Run(_) | Route::VolumeTransfer | Route::ImageStore(Operation::MissingLayers | Operation::Import) => {
                *method == Method::POST
            }
            Route::Volumes => matches!(*method, Method::GET | Method::DELETE),
            _ => matches!(*method, Method::GET | Method::HEAD),
        };
        if allowed { Ok(route) } else { Err(RouteError::Method) }
    }

    fn by_path(segments: &[String]) -> Option<Route> {
        let words: Vec<&str> = segments.iter().map(String::as_str).collect();
        Some(match words.as_slice() {
            ["healthz"] | ["healthz", "ping" | "log" | "syncloop"] => Route::Healthz,
            ["pods"] => Route::Pods,
            ["runningpods"] => Route::RunningPods,
            ["stats", "summary"] => Route::StatsSummary,
            ["metrics"] => Route::Metrics,
            ["metrics", "resource"] => Route::ResourceMetrics,
            ["metrics", "cadvisor"] => Route::CadvisorMetrics,
            ["metrics", "probes"] => Route::ProbeMetrics,
            ["metrics", "slis"] => Route::HealthMetrics,
            ["configz"] => Route::Configz,
            ["gpus"] => Route::Gpus,
            ["diagnostics"] => Route::Diagnostics,
            ["history"] => Route::History,
            ["image-store"] => Route::ImageStore(Operation::List),
            ["image-store", "missing-layers"] => Route::ImageStore(Operation::MissingLayers),
            ["image-store", "import"] => Route::ImageStore(Operation::Import),
            ["volumes"] => Route::Volumes,
            ["volumes", "replicas"] => Route::Replicas,
            ["volumes", "transfer"] => Route::VolumeTransfer,
            ["images", repository @ .., kind @ ("manifests" | "blobs"), which] => {
                Route::Image { repository: repository.join("/"), part: format!("{kind}/{which}") }
            }
            ["logs", rest @ ..] => Route::SystemLogs(rest.join("/")),
            ["containerLogs", namespace, pod, container] => Route::Logs(target(namespace, pod, None, container)),
            ["exec", rest @ ..] => Route::Exec(container_path(rest)?),
            ["attach", rest @ ..] => Route::Attach(container_path(rest)?),
            ["run", rest @ ..] => Route::Run(container_path(rest)?),
            ["portForward", namespace, pod] => Route::PortForward(pod_path(namespace, pod, None)),
            ["portForward", namespace, pod, uid] => Route::PortForward(pod_path(namespace, pod, Some(uid))),
            _ => return None,
        })
    }
}

fn container_path(words: &[&str]) -> Option<ContainerPath> {
    match words {
        [namespace, pod, container] => Some(target(namespace, pod, None, container)),
        [namespace, pod, uid, container] => Some(target(namespace, pod, Some(uid), container)),
        _ => None,
    }
}

fn target(namespace: &str, pod: &str, uid: Option<&str>, container: &str) -> ContainerPath {
    ContainerPath { pod: pod_path(namespace, pod, uid), container: container.to_owned() }
}

fn pod_path(namespace: &str, name: &str, uid: Option<&str>) -> PodPath {
    PodPath { namespace: namespace.to_owned(), name: name.to_owned(), uid: uid.map(str::to_owned) }
}

fn decode(segment: &str) -> String {
    percent_decode_str(segment).decode_utf8_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(method: Method, uri: &str) -> Result<Route, RouteError> {
        Route::parse(&method, &uri.parse().unwrap())
    }

    #[test]
    fn container_paths_parse_with_and_without_uid() {
        let short = route(Method::GET, "/exec/default/web/app?command=id").unwrap();
        assert_eq!(short, Route::Exec(target("default", "web", None, "app")));
        let long = route(Method::POST, "/attach/default/web/4f-1/app").unwrap();
        assert_eq!(long, Route::Attach(target("default", "web", Some("4f-1"), "app")));
        assert_eq!(route(Method::GET, "/exec/default/web"), Err(RouteError::NotFound));
    }

    #[test]
    fn image_paths_follow_the_registry_protocol() {
        let found = route(Method::GET, "/images/127.0.0.1%3A5000/team/app/manifests/1");
        let (repository, part) = ("127.0.0.1:5000/team/app".to_owned(), "manifests/1".to_owned());
        assert_eq!(found, Ok(Route::Image { repository, part }));
    }

    #[test]
    fn trailing_slashes_and_escapes_are_accepted() {
        assert_eq!(route(Method::GET, "/runningpods/"), Ok(Route::RunningPods));
        let logs = route(Method::GET, "/containerLogs/default/a%2Db/c").unwrap();
        assert_eq!(logs, Route::Logs(target("default", "a-b", None, "c")));
    }

    #[test]
    fn connect_accepts_only_ip_addresses() {
        let to =
            |authority: &str| Route::parse(&Method::CONNECT, &Uri::builder().authority(authority).build().unwrap());
        assert_eq!(to("10.42.0.7:8080"), Ok(Route::Connect("10.42.0.7:8080".parse().unwrap())));
        assert_eq!(to("[::1]:80"), Ok(Route::Connect("[::1]:80".parse().unwrap())));
        assert_eq!(to("example.org:80"), Err(RouteError::Authority));
    }

    #[test]
    fn wrong_method_is_distinguished_from_wrong_path() {
        assert_eq!(route(Method::DELETE, "/pods"), Err(RouteError::Method));
        assert_eq!(route(Method::GET, "/run/default/web/app"), Err(RouteError::Method));
        assert_eq!(route(Method::GET, "/nothing"), Err(RouteError::NotFound));
    }
}
