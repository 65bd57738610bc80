//! `rk crictl`: inspects this host's pods, containers and images through the local runtime. It needs root, but no API
//! server or kubeconfig, so it works on agents and during an outage.

mod image_list;
mod inspect;
mod list;
pub mod options;
mod output;
mod stats;

use crate::admin_socket::AdminClient;
use crate::admin_socket::containers::{self, Container, Pod, StopRequest};
use crate::images::{self, StoreAccess, StoreOptions};
use anyhow::{Context, ensure};
use host::ExitAction;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use options::{Form, ImagesOptions, InspectOptions, ListOptions, PodState, PsOptions};
use runtime::{ContainerState, ImageRecord};
use serde_json::{Value, json};

/// `crictl ps`: lists containers.
pub async fn list_containers(store: &StoreOptions, which: PsOptions) -> anyhow::Result<ExitAction> {
    let now = Timestamp::now();
    print_output(list::containers(&pods(store).await?, &which, now))
}

/// `crictl pods`: lists pod sandboxes.
pub async fn list_pods(store: &StoreOptions, list: ListOptions, state: Option<PodState>) -> anyhow::Result<ExitAction> {
    let now = Timestamp::now();
    print_output(list::pods(&pods(store).await?, &list, state, now))
}

/// `crictl images`: lists images.
pub async fn list_images(store: &StoreOptions, options: ImagesOptions) -> anyhow::Result<ExitAction> {
    print_output(image_list::list(&stored(store).await?, &options))
}

/// `crictl inspect`: prints the status of containers.
pub async fn inspect_containers(store: &StoreOptions, options: InspectOptions) -> anyhow::Result<ExitAction> {
    let pods = pods(store).await?;
    print_output(inspect::all(&options, |id| find_container(&pods, id).map(|(pod, one)| inspect::container(pod, one))))
}

/// `crictl inspectp`: prints the status of pod sandboxes.
pub async fn inspect_pods(store: &StoreOptions, options: InspectOptions) -> anyhow::Result<ExitAction> {
    let pods = pods(store).await?;
    print_output(inspect::all(&options, |id| find_pod(&pods, id).map(inspect::pod)))
}

/// `crictl inspecti`: prints the status of images.
pub async fn inspect_images(store: &StoreOptions, options: InspectOptions) -> anyhow::Result<ExitAction> {
    let images = stored(store).await?;
    print_output(inspect::all(&options, |id| image_list::find_image(&images, id).map(inspect::image)))
}

/// `crictl stats`: prints the resource usage of the containers whose ID starts with `prefix`.
pub async fn print_stats(store: &StoreOptions, prefix: String, which: PsOptions) -> anyhow::Result<ExitAction> {
    print_output(stats::render(store, &prefix, &which).await)
}

/// `crictl info`: prints the runtime conditions.
pub async fn print_info(store: &StoreOptions, output: Option<Form>) -> anyhow::Result<ExitAction> {
    // This output has no table format.
    let form = output.filter(|form| *form != Form::Table).unwrap_or(Form::Json);
    print_output(output::write(&info(store).await?, form, None))
}

/// `crictl pull`: pulls an image.
pub async fn pull(store: &StoreOptions, image: String, creds: Option<String>) -> anyhow::Result<ExitAction> {
    Box::pin(images::pull(store, image, creds)).await.map(|()| ExitAction::Success)
}

/// `crictl version`: prints the version of the runtime.
pub fn print_version() -> anyhow::Result<ExitAction> {
    print_output(Ok(version()))
}

fn print_output(text: anyhow::Result<String>) -> anyhow::Result<ExitAction> {
    print!("{}", text?);
    Ok(ExitAction::Success)
}

/// The first line is the version of the output format.
fn version() -> String {
    let own = host::version();
    format!("Version:  0.1.0\nRuntimeName:  rk\nRuntimeVersion:  {own}\nRuntimeApiVersion:  v1\n")
}

/// `crictl logs`: prints the log of a container.
pub async fn logs(
    store: &StoreOptions,
    id: String,
    (follow, timestamps): (bool, bool),
    tail: Option<u32>,
) -> anyhow::Result<ExitAction> {
    let pods = pods(store).await?;
    let tail = tail.map(|lines| format!("&tailLines={lines}")).unwrap_or_default();
    let (path, previous) = log_of(&pods, &id)?;
    let path = format!("/containerLogs/{path}?previous={previous}&follow={follow}&timestamps={timestamps}{tail}");
    let file = find_container(&pods, &id)?.1.more.log_path.clone().unwrap_or_default();
    let node = connect(store).await.with_context(|| format!("the log is in {}", file.display()))?;
    node.print_from_node(&path, tokio::io::stdout()).await.map(|()| ExitAction::Success)
}

/// `crictl exec`: runs a command in a container. `streams` says whether to attach standard input and a terminal.
pub async fn exec(
    store: &StoreOptions,
    id: String,
    command: Vec<String>,
    streams: (bool, bool),
) -> anyhow::Result<ExitAction> {
    let pods = connect(store).await?.containers().await?;
    let (pod, container) = find_container(&pods, &id)?;
    ensure!(container.state == ContainerState::Running, "container {id} is not running");
    let node = TokioIo::new(connect(store).await?.node().await?);
    let ended = kubectl::exec_on_node(node, &path(pod, container), &command, streams).await;
    let status = ended.map_err(anyhow::Error::msg)?;
    // The command has already printed its own error.
    Ok(if status == 0 { ExitAction::Success } else { ExitAction::Failure })
}

/// The runtime status, as CRI reports it.
async fn info(store: &StoreOptions) -> anyhow::Result<Value> {
    let problem = connect(store).await?.problem().await?.unwrap_or_default();
    let (is_of_network, message) = (problem.contains("NetworkReady=false"), problem.as_str());
    let condition = |kind: &str, is_met: bool| {
        let message = if is_met { "" } else { message };
        json!({"type": kind, "status": is_met, "reason": "", "message": message})
    };
    let runtime = condition("RuntimeReady", problem.is_empty() || is_of_network);
    let network = condition("NetworkReady", !is_of_network);
    Ok(json!({"status": {"conditions": [runtime, network]}}))
}

async fn stored(store: &StoreOptions) -> anyhow::Result<Vec<ImageRecord>> {
    match StoreAccess::open(store).await? {
        StoreAccess::Running(rk) => rk.images().await,
        StoreAccess::Direct(runtime, _turn) => Ok(runtime.images().list()),
    }
}

/// `crictl rmi`: removes images.
pub async fn remove(store: &StoreOptions, prune: bool, images: Vec<String>) -> anyhow::Result<ExitAction> {
    let images = if prune { image_list::unused(&stored(store).await?, &pods(store).await?) } else { images };
    Box::pin(images::remove(store, false, images)).await.map(|()| ExitAction::Success)
}

/// Connects to the local rk process for one request.
async fn connect(store: &StoreOptions) -> anyhow::Result<AdminClient> {
    AdminClient::connect(&store.state_dir)
        .await?
        .context("rk is not running on this host: start it with `systemctl start rk` (or rk-agent)")
}

async fn pods(store: &StoreOptions) -> anyhow::Result<Vec<Pod>> {
    let directory = &store.data_dir;
    ensure!(
        directory.exists() || AdminClient::connect(&store.state_dir).await?.is_some(),
        "no node has run on this host: {} does not exist; use --data-dir to select another directory",
        directory.display()
    );
    match StoreAccess::open(store).await? {
        StoreAccess::Running(rk) => rk.containers().await,
        // Containers keep running while rk is stopped.
        StoreAccess::Direct(runtime, _turn) => Ok(containers::list_pods(&runtime)),
    }
}

async fn end(store: &StoreOptions, what: StopRequest) -> anyhow::Result<()> {
    match StoreAccess::open(store).await? {
        StoreAccess::Running(rk) => rk.end(&what).await,
        StoreAccess::Direct(runtime, _turn) => what.execute(&runtime).await,
    }
}

/// `crictl stop`: stops containers.
pub async fn stop_containers(store: &StoreOptions, seconds: u64, ids: Vec<String>) -> anyhow::Result<ExitAction> {
    let pods = pods(store).await?;
    for id in ids {
        end(store, StopRequest::Container { id: find_container(&pods, &id)?.1.id.clone(), seconds }).await?;
        println!("{id}");
    }
    Ok(ExitAction::Success)
}

/// `crictl rmp` and `crictl stopp`: stops and removes pod sandboxes.
pub async fn remove_pods(store: &StoreOptions, force: bool, all: bool, ids: Vec<String>) -> anyhow::Result<ExitAction> {
    let pods = pods(store).await?;
    let some = || ids.iter().map(|id| find_pod(&pods, id)).collect::<anyhow::Result<Vec<_>>>();
    let meant = if all { pods.iter().collect() } else { some()? };
    for pod in meant {
        ensure!(
            force || !pod.is_ready,
            "pod {}/{} is running: use --force to remove it anyway",
            pod.namespace,
            pod.name
        );
        end(store, StopRequest::Pod { id: pod.id.clone() }).await?;
        println!("{}", pod.id);
    }
    Ok(ExitAction::Success)
}

/// All containers, with their pods.
fn all_containers(pods: &[Pod]) -> impl Iterator<Item = (&Pod, &Container)> {
    pods.iter().flat_map(|pod| pod.containers.iter().map(move |container| (pod, container)))
}

/// Finds a container by ID prefix.
fn find_container<'p>(pods: &'p [Pod], id: &str) -> anyhow::Result<(&'p Pod, &'p Container)> {
    ensure!(!id.is_empty(), "the container's id is empty");
    let mut found = all_containers(pods).filter(|(_, container)| container.id.starts_with(id));
    let first = found.next().with_context(|| format!("no container {id}: list containers with `rk crictl ps -a`"))?;
    ensure!(found.next().is_none(), "ID prefix {id} matches several containers: use a longer prefix");
    Ok(first)
}

/// Finds a pod by ID prefix.
fn find_pod<'p>(pods: &'p [Pod], id: &str) -> anyhow::Result<&'p Pod> {
    ensure!(!id.is_empty(), "the pod's id is empty");
    let mut found = pods.iter().filter(|pod| pod.id.starts_with(id));
    let first = found.next().with_context(|| format!("no pod {id}: list pods with `rk crictl pods`"))?;
    ensure!(found.next().is_none(), "ID prefix {id} matches several pods: use a longer prefix");
    Ok(first)
}

/// The container's path in the kubelet API.
fn path(pod: &Pod, container: &Container) -> String {
    format!("{}/{}/{}", pod.namespace, pod.name, container.name)
}

/// The container's log path in the kubelet API, and whether it is the previous instance.
fn log_of(pods: &[Pod], id: &str) -> anyhow::Result<(String, bool)> {
    let (pod, container) = find_container(pods, id)?;
    let of_name = pod.containers.iter().filter(|other| other.name == container.name);
    let later = of_name.filter(|other| other.attempt > container.attempt).count();
    ensure!(
        later < 2,
        "this container has been restarted {later} times since; its log may still be under /var/log/pods"
    );
    Ok((path(pod, container), later == 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin_socket::containers::ContainerDetails;
    use std::collections::BTreeMap;

    /// A pod with two exited containers and a running one.
    pub(super) fn pod() -> Pod {
        let container = |id: &str, name: &str, attempt: u32, state: ContainerState| Container {
            id: id.into(),
            name: name.into(),
            attempt,
            image: "busybox:1".into(),
            state,
            created_at: Timestamp::UNIX_EPOCH,
            more: ContainerDetails { pid: 42, ..ContainerDetails::default() },
        };
        Pod {
            id: "0123456789abcdef".into(),
            namespace: "shop".into(),
            name: "web".into(),
            is_ready: true,
            created_at: Timestamp::UNIX_EPOCH,
            containers: vec![
                container("aa11", "app", 2, ContainerState::Running),
                container("aa22", "app", 1, ContainerState::Exited),
                container("cc33", "app", 0, ContainerState::Exited),
            ],
            pid: 41,
            netns: "/proc/41/ns/net".into(),
            labels: BTreeMap::new(),
        }
    }

    #[tokio::test]
    async fn listing_pods_creates_no_directory() {
        let home = std::env::temp_dir().join(format!("rk-crictl-{}", std::process::id()));
        let [data_dir, state_dir, registries] = ["data", "state", "registries.yaml"].map(|name| home.join(name));
        let store = StoreOptions { data_dir, state_dir, cgroup_root: "/rk".into(), registries };
        assert!(pods(&store).await.unwrap_err().to_string().contains("--data-dir"));
        assert!(!home.exists());
    }

    #[test]
    fn finds_a_log_by_id_prefix() {
        let pods = [pod()];
        assert_eq!(log_of(&pods, "aa1").unwrap(), ("shop/web/app".to_owned(), false));
        assert_eq!(log_of(&pods, "aa2").unwrap(), ("shop/web/app".to_owned(), true));
        for (id, why) in [("aa", "several containers"), ("cc", "2 times since"), ("x", "no container x")] {
            let told = log_of(&pods, id).unwrap_err().to_string();
            assert!(told.contains(why), "{told}");
        }
    }

    #[test]
    fn finds_a_pod_by_id_prefix() {
        let pods = [pod(), Pod { id: "0999".into(), ..pod() }];
        assert_eq!(find_pod(&pods, "09").unwrap().id, "0999");
        assert!(find_pod(&pods, "0").is_err() && find_pod(&pods, "1").is_err());
    }

    #[test]
    fn empty_id_matches_nothing() {
        let mut pods = [pod()];
        pods[0].containers.truncate(1);
        assert!(
            find_container(&pods, "a").is_ok() && find_container(&pods, "").is_err() && find_pod(&pods, "").is_err()
        );
    }
}
