//! `rk server --demo`: deploys a small web app whose image is built from the rk executable, so nothing has to be
//! pulled.

mod banner;

use self::banner::Banner;
use crate::config::{NodeConfig, ServerConfig};
use crate::manifests;
use crate::process::progress::Progress;
use anyhow::Context;
use client::Informers;
use k8s_openapi::api::apps::v1::Deployment;
use kube::Client;
use runtime::images::{FileSource, ImageFile};
use runtime::{ImageConfig, Images};
use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

const IMAGE: &str = "rk.local/hello";
const NODE_PORT: u16 = 30080;
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);

/// Builds the demo image from rk and, if it is dynamically linked, its shared libraries.
pub(crate) async fn build_image(images: Images) -> anyhow::Result<()> {
    let build = move || -> anyhow::Result<()> {
        let executable = std::env::current_exe().context("cannot find rk's own executable")?;
        let maps = std::fs::read_to_string("/proc/self/maps").context("cannot read /proc/self/maps")?;
        let libraries = libraries(&maps);
        let file = |path: PathBuf, from| ImageFile { path, mode: 0o755, source: FileSource::Host(from) };
        let mut files = vec![file(PathBuf::from("/rk"), executable)];
        files.extend(libraries.iter().map(|library| file(library.clone(), library.clone())));
        let config = ImageConfig {
            entrypoint: entrypoint(&libraries),
            exposed_ports: vec!["8080/tcp".into()],
            ..ImageConfig::default()
        };
        images.add_layer_image(&IMAGE.parse()?, &files, &config).context("cannot build the demo image")?;
        Ok(())
    };
    tokio::task::spawn_blocking(build).await.context("the image build task failed")?
}

/// The shared libraries in a process's list of mappings (proc(5)), each once; none for a static executable.
fn libraries(maps: &str) -> BTreeSet<PathBuf> {
    let paths = maps.lines().filter_map(|line| line.find('/').map(|at| Path::new(&line[at..])));
    let is_library = |path: &&Path| {
        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        name.ends_with(".so") || name.contains(".so.")
    };
    paths.filter(is_library).map(Path::to_owned).collect()
}

/// The image's entrypoint. A dynamically linked rk runs through its loader with an explicit library path, because the
/// image has no ld.so.cache.
fn entrypoint(libraries: &BTreeSet<PathBuf>) -> Vec<String> {
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let is_loader = |path: &&PathBuf| path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("ld-"));
    let directories: BTreeSet<_> = libraries.iter().filter_map(|path| path.parent()).map(text).collect();
    let mut command = Vec::new();
    if let Some(loader) = libraries.iter().find(is_loader) {
        let directories = directories.into_iter().collect::<Vec<_>>().join(":");
        command.extend([text(loader), "--library-path".to_owned(), directories]);
    }
    command.extend(["/rk".to_owned(), "hello".to_owned()]);
    command
}

/// Waits until the NodePort accepts connections. The node learns of ready pods slightly after the API server.
async fn wait_for_port(at: SocketAddr) {
    let mut again = tokio::time::interval(Duration::from_millis(20));
    loop {
        again.tick().await;
        if tokio::net::TcpStream::connect(at).await.is_ok() {
            return;
        }
    }
}

/// The demo's manifest. Its pods can run only on `node`, because no other node has the image, and another node may have
/// another architecture.
fn manifest(node: &str) -> String {
    let field = serde_json::json!({"key": "metadata.name", "operator": "In", "values": [node]});
    let selector = serde_json::json!({"nodeSelectorTerms": [{"matchFields": [field]}]});
    let affinity = serde_json::json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": selector}});
    embedded::DEMO.replace("      containers:\n", &format!("      affinity: {affinity}\n      containers:\n"))
}

/// Applies the demo on `node`, waits until it runs, and prints commands to try. A slow demo does not stop the server.
pub(crate) async fn run(
    client: &Client,
    informers: &Informers,
    config: &ServerConfig,
    node: &NodeConfig,
    progress: &Progress,
) -> anyhow::Result<()> {
    let banner = Banner::new(&config.kubeconfig, node)?;

    manifests::apply(client, &manifest(&node.name)).await.context("cannot apply the demo")?;
    progress.step("demo applied: Deployment and Service hello");
    let deployments = informers.of::<Deployment>();
    let available = deployments.until("default", "hello", |deployment| {
        let status = deployment.status.as_ref();
        let wanted = deployment.spec.replicas;
        wanted.is_some() && status.and_then(|status| status.ready_replicas) == wanted
    });

    // IPv6 NodePorts are not reachable on loopback.
    let is_ipv6 = config.network.is_ipv6_primary();
    let at = SocketAddr::new(if is_ipv6 { config.advertise } else { Ipv4Addr::LOCALHOST.into() }, NODE_PORT);

    if let Ok(running) = tokio::time::timeout(STARTUP_TIMEOUT, available).await {
        anyhow::ensure!(running, "the server is stopping");
        if tokio::time::timeout(STARTUP_TIMEOUT, wait_for_port(at)).await.is_ok() {
            progress.step("demo running: 3 pods ready");
        } else {
            tracing::warn!(
                "the demo's pods are ready, but NodePort {NODE_PORT} on this host does not accept connections"
            );
        }
    } else {
        tracing::warn!("the demo's pods are not all ready after a minute: list them with the command below");
    }

    // The commands are also needed to inspect and stop a demo that has failed.
    let address = if is_ipv6 { at.to_string() } else { format!("localhost:{NODE_PORT}") };
    progress.line(&banner.text(&address));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dynamic_executable_includes_its_libraries_and_loader() {
        let maps = "\
55d0c8a00000-55d0c8b00000 r--p 00000000 fe:00 1311 /usr/local/bin/rk
7f10a0000000-7f10a0021000 rw-p 00000000 00:00 0
7f10a4228000-7f10a43ad000 r-xp 00028000 fe:00 2097 /usr/lib/x86_64-linux-gnu/libc.so.6
7f10a43ad000-7f10a4405000 r--p 001ad000 fe:00 2097 /usr/lib/x86_64-linux-gnu/libc.so.6
7f10a4450000-7f10a4451000 r--p 00000000 fe:00 2094 /usr/lib64/ld-linux-x86-64.so.2
7ffd1e5c0000-7ffd1e5e1000 rw-p 00000000 00:00 0 [stack]
";
        let found = libraries(maps);
        assert_eq!(found.len(), 2);
        let folders = "/usr/lib/x86_64-linux-gnu:/usr/lib64";
        let loader = "/usr/lib64/ld-linux-x86-64.so.2";
        assert_eq!(entrypoint(&found), [loader, "--library-path", folders, "/rk", "hello"]);
    }

    #[test]
    fn pods_run_only_on_the_node_that_has_the_image() {
        let text = manifest("edge-1");
        let affinity = text.lines().find_map(|line| line.strip_prefix("      affinity: ")).unwrap();
        let affinity: serde_json::Value = serde_json::from_str(affinity).unwrap();
        let required = &affinity["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
        assert_eq!(required["nodeSelectorTerms"][0]["matchFields"][0]["values"][0], "edge-1");
    }

    #[test]
    fn static_executable_needs_no_libraries() {
        let found = libraries("400000-2f00000 r-xp 00000000 fe:00 1311 /usr/local/bin/rk\n");
        assert_eq!(entrypoint(&found), ["/rk", "hello"]);
    }
}
