//! `rk crictl`: pods, containers and images of this machine, as its own rk has them. No API server is asked, which may be what is
//! broken, and no kubeconfig is needed, which agents have none of. It is for root, who has all of that anyway.

mod form;
mod inspect;
mod list;
pub mod options;
mod pictures;
mod stats;

use crate::images::{self, Door, StoreOptions};
use crate::local::Local;
use crate::local::containers::{self, Container, End, Pod};
use anyhow::{Context, ensure};
use host::Next;
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use options::{Form, ImagesOptions, InspectOptions, ListOptions, PodState, PsOptions};
use runtime::{ContainerState, ImageRecord};
use serde_json::{Value, json};

/// `crictl ps`: lists containers.
pub async fn list_containers(store: &StoreOptions, which: PsOptions) -> anyhow::Result<Next> {
    let now = Timestamp::now();
    said(list::containers(&pods(store).await?, &which, now))
}

/// `crictl pods`: lists pod sandboxes.
pub async fn list_pods(store: &StoreOptions, list: ListOptions, state: Option<PodState>) -> anyhow::Result<Next> {
    let now = Timestamp::now();
    said(list::pods(&pods(store).await?, &list, state, now))
}

/// `crictl images`: lists images.
pub async fn list_images(store: &StoreOptions, options: ImagesOptions) -> anyhow::Result<Next> {
    said(pictures::list(&stored(store).await?, &options))
}

/// `crictl inspect`: prints the status of containers.
pub async fn inspect_containers(store: &StoreOptions, options: InspectOptions) -> anyhow::Result<Next> {
    let pods = pods(store).await?;
    said(inspect::all(&options, |id| meant(&pods, id).map(|(pod, one)| inspect::container(pod, one))))
}

/// `crictl inspectp`: prints the status of pod sandboxes.
pub async fn inspect_pods(store: &StoreOptions, options: InspectOptions) -> anyhow::Result<Next> {
    let pods = pods(store).await?;
    said(inspect::all(&options, |id| meant_pod(&pods, id).map(inspect::pod)))
}

/// `crictl inspecti`: prints the status of images.
pub async fn inspect_images(store: &StoreOptions, options: InspectOptions) -> anyhow::Result<Next> {
    let images = stored(store).await?;
    said(inspect::all(&options, |id| pictures::meant(&images, id).map(inspect::image)))
}

/// `crictl stats`: prints the resource usage of the containers whose ID starts with `prefix`.
pub async fn print_stats(store: &StoreOptions, prefix: String, which: PsOptions) -> anyhow::Result<Next> {
    said(stats::of(store, &prefix, &which).await)
}

/// `crictl info`: prints the runtime conditions.
pub async fn print_info(store: &StoreOptions, output: Option<Form>) -> anyhow::Result<Next> {
    // There is no table of it.
    let form = output.filter(|form| *form != Form::Table).unwrap_or(Form::Json);
    said(form::write(&info(store).await?, form, None))
}

/// `crictl pull`: pulls an image.
pub async fn pull(store: &StoreOptions, image: String, creds: Option<String>) -> anyhow::Result<Next> {
    Box::pin(images::pull(store, image, creds)).await.map(|()| Next::End)
}

/// `crictl version`: prints the version of the runtime.
pub fn print_version() -> anyhow::Result<Next> {
    said(Ok(version()))
}

fn said(text: anyhow::Result<String>) -> anyhow::Result<Next> {
    print!("{}", text?);
    Ok(Next::End)
}

/// The first line is the version of such answers.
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
) -> anyhow::Result<Next> {
    let pods = pods(store).await?;
    let tail = tail.map(|lines| format!("&tailLines={lines}")).unwrap_or_default();
    let (path, previous) = log_of(&pods, &id)?;
    let path = format!("/containerLogs/{path}?previous={previous}&follow={follow}&timestamps={timestamps}{tail}");
    let file = meant(&pods, &id)?.1.more.log_path.clone().unwrap_or_default();
    let node = running(store).await.with_context(|| format!("the log is in {}", file.display()))?;
    node.print_from_node(&path, tokio::io::stdout()).await.map(|()| Next::End)
}

/// `crictl exec`: runs a command in a container. `streams` says whether to attach standard input and a terminal.
pub async fn exec(
    store: &StoreOptions,
    id: String,
    command: Vec<String>,
    streams: (bool, bool),
) -> anyhow::Result<Next> {
    let pods = running(store).await?.containers().await?;
    let (pod, container) = meant(&pods, &id)?;
    ensure!(container.state == ContainerState::Running, "the container {id} does not run");
    let node = TokioIo::new(running(store).await?.node().await?);
    let ended = kubectl::exec_on_node(node, &path(pod, container), &command, streams).await;
    let status = ended.map_err(anyhow::Error::msg)?;
    // What else there is to say is said.
    Ok(if status == 0 { Next::End } else { Next::Unwell })
}

/// What the kubelet asks a runtime first.
async fn info(store: &StoreOptions) -> anyhow::Result<Value> {
    let problem = running(store).await?.problem().await?.unwrap_or_default();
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
    match Door::open(store).await? {
        Door::Running(rk) => rk.images().await,
        Door::Own(runtime, _turn) => Ok(runtime.images().list()),
    }
}

/// `crictl rmi`: removes images.
pub async fn remove(store: &StoreOptions, prune: bool, images: Vec<String>) -> anyhow::Result<Next> {
    let images = if prune { pictures::unused(&stored(store).await?, &pods(store).await?) } else { images };
    Box::pin(images::remove(store, false, images)).await.map(|()| Next::End)
}

/// The rk that runs here, for one question.
async fn running(store: &StoreOptions) -> anyhow::Result<Local> {
    Local::connect(&store.state_dir).await?.context("rk does not run here: `systemctl start rk`, or rk-agent")
}

async fn pods(store: &StoreOptions) -> anyhow::Result<Vec<Pod>> {
    let folder = &store.data_dir;
    ensure!(
        folder.exists() || Local::connect(&store.state_dir).await?.is_some(),
        "no node has run here: there is no {}; --data-dir names another folder",
        folder.display()
    );
    match Door::open(store).await? {
        Door::Running(rk) => rk.containers().await,
        // They go on running without it.
        Door::Own(runtime, _turn) => Ok(containers::of(&runtime)),
    }
}

async fn end(store: &StoreOptions, what: End) -> anyhow::Result<()> {
    match Door::open(store).await? {
        Door::Running(rk) => rk.end(&what).await,
        Door::Own(runtime, _turn) => what.carry_out(&runtime).await,
    }
}

/// `crictl stop`: stops containers.
pub async fn end_containers(store: &StoreOptions, seconds: u64, ids: Vec<String>) -> anyhow::Result<Next> {
    let pods = pods(store).await?;
    for id in ids {
        end(store, End::Container { id: meant(&pods, &id)?.1.id.clone(), seconds }).await?;
        println!("{id}");
    }
    Ok(Next::End)
}

/// `crictl rmp` and `crictl stopp`: stops and removes pod sandboxes.
pub async fn end_pods(store: &StoreOptions, force: bool, all: bool, ids: Vec<String>) -> anyhow::Result<Next> {
    let pods = pods(store).await?;
    let some = || ids.iter().map(|id| meant_pod(&pods, id)).collect::<anyhow::Result<Vec<_>>>();
    let meant = if all { pods.iter().collect() } else { some()? };
    for pod in meant {
        ensure!(force || !pod.is_ready, "the pod {}/{} runs: --force ends it all the same", pod.namespace, pod.name);
        end(store, End::Pod { id: pod.id.clone() }).await?;
        println!("{}", pod.id);
    }
    Ok(Next::End)
}

/// All containers, with their pods.
fn each(pods: &[Pod]) -> impl Iterator<Item = (&Pod, &Container)> {
    pods.iter().flat_map(|pod| pod.containers.iter().map(move |container| (pod, container)))
}

/// The container whose id begins so.
fn meant<'p>(pods: &'p [Pod], id: &str) -> anyhow::Result<(&'p Pod, &'p Container)> {
    ensure!(!id.is_empty(), "the container's id is empty");
    let mut found = each(pods).filter(|(_, container)| container.id.starts_with(id));
    let first = found.next().with_context(|| format!("no container {id}: rk crictl ps -a lists them"))?;
    ensure!(found.next().is_none(), "the ids of several containers begin with {id}: write more of it");
    Ok(first)
}

/// The pod whose id begins so.
fn meant_pod<'p>(pods: &'p [Pod], id: &str) -> anyhow::Result<&'p Pod> {
    ensure!(!id.is_empty(), "the pod's id is empty");
    let mut found = pods.iter().filter(|pod| pod.id.starts_with(id));
    let first = found.next().with_context(|| format!("no pod {id}: rk crictl pods lists them"))?;
    ensure!(found.next().is_none(), "the ids of several pods begin with {id}: write more of it");
    Ok(first)
}

/// Where it is in the node's API.
fn path(pod: &Pod, container: &Container) -> String {
    format!("{}/{}/{}", pod.namespace, pod.name, container.name)
}

/// The container of a log, and whether it is the one before the present one.
fn log_of(pods: &[Pod], id: &str) -> anyhow::Result<(String, bool)> {
    let (pod, container) = meant(pods, id)?;
    let of_name = pod.containers.iter().filter(|other| other.name == container.name);
    let later = of_name.filter(|other| other.attempt > container.attempt).count();
    ensure!(
        later < 2,
        "this container was started {later} times since: its log is below /var/log/pods, if it is still there"
    );
    Ok((path(pod, container), later == 1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::local::containers::More;
    use std::collections::BTreeMap;

    /// With two containers that have ended, and one that runs.
    pub(super) fn pod() -> Pod {
        let container = |id: &str, name: &str, attempt: u32, state: ContainerState| Container {
            id: id.into(),
            name: name.into(),
            attempt,
            image: "busybox:1".into(),
            state,
            created_at: Timestamp::UNIX_EPOCH,
            more: More { pid: 42, ..More::default() },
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
    async fn looking_for_pods_makes_no_folder() {
        let home = std::env::temp_dir().join(format!("rk-crictl-{}", std::process::id()));
        let [data_dir, state_dir, registries] = ["data", "state", "registries.yaml"].map(|name| home.join(name));
        let store = StoreOptions { data_dir, state_dir, cgroup_root: "/rk".into(), registries };
        assert!(pods(&store).await.unwrap_err().to_string().contains("--data-dir"));
        assert!(!home.exists());
    }

    #[test]
    fn a_log_is_found_by_the_beginning_of_an_id() {
        let pods = [pod()];
        assert_eq!(log_of(&pods, "aa1").unwrap(), ("shop/web/app".to_owned(), false));
        assert_eq!(log_of(&pods, "aa2").unwrap(), ("shop/web/app".to_owned(), true));
        for (id, why) in [("aa", "several containers"), ("cc", "2 times since"), ("x", "no container x")] {
            let told = log_of(&pods, id).unwrap_err().to_string();
            assert!(told.contains(why), "{told}");
        }
    }

    #[test]
    fn a_pod_is_found_by_the_beginning_of_its_id() {
        let pods = [pod(), Pod { id: "0999".into(), ..pod() }];
        assert_eq!(meant_pod(&pods, "09").unwrap().id, "0999");
        assert!(meant_pod(&pods, "0").is_err() && meant_pod(&pods, "1").is_err());
    }

    #[test]
    fn a_variable_without_a_value_means_nothing_even_where_there_is_but_one() {
        let mut pods = [pod()];
        pods[0].containers.truncate(1);
        assert!(meant(&pods, "a").is_ok() && meant(&pods, "").is_err() && meant_pod(&pods, "").is_err());
    }
}
