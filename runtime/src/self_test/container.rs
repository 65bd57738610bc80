//! Starts a container and runs a second process in it, with a runtime of its own. The container's program is the shim's
//! executable, so no image is needed.

use crate::cgroup::Cgroups;
use crate::images::RegistriesConfig;
use crate::overlay::in_private_mounts;
use crate::spec::{Mount, MountKind, Propagation};
use crate::{ContainerSpec, ExecSpec, ImageConfig, PodSpec, Runtime, RuntimeConfig};
use std::error::Error;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};

/// The arguments of the `shim` subcommand that make it wait for [`TIMEOUT`], and succeed at once.
pub(crate) const WAIT: &str = "--wait";
pub(crate) const SUCCEED: &str = "--succeed";
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);
const IMAGE: &str = "rk.local/self-test:1";

/// Runs the container with its files in `dir` and its cgroups below `cgroup_parent`. `exe` is a statically linked
/// executable that runs the shim. Needs root, and blocks.
#[doc(hidden)]
pub fn try_container(dir: &Path, cgroup_parent: &str, exe: &Path) -> io::Result<()> {
    let name = format!("rk-self-test-{}", std::process::id());
    let (top, cgroups) = (dir.join(format!(".{name}")), Cgroups::detect()?);
    let created: Vec<_> = cgroups.directories(cgroup_parent).into_iter().filter(|dir| !dir.is_dir()).collect();
    let config = RuntimeConfig {
        root: top.join("root"),
        state: top.join("state"),
        exe: exe.to_owned(),
        cgroup_parent: format!("{}/{name}", cgroup_parent.trim_end_matches('/')),
        registries: RegistriesConfig::default(),
    };
    let result = in_private_mounts(|| {
        let executor = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        executor.block_on(run(&config)).map_err(|error| {
            let causes = std::iter::successors(Some(&*error), |&error| error.source());
            io::Error::other(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
        })
    });
    if let Err(error) = cgroups.remove(&config.cgroup_parent).and(fs::remove_dir_all(&top)) {
        tracing::debug!(%error, "cannot clean up after the container self-test");
    }
    // A node may use them by now.
    created.iter().for_each(|dir| drop(fs::remove_dir(dir)));
    result
}

async fn run(config: &RuntimeConfig) -> Result<(), Box<dyn Error>> {
    let runtime = Runtime::open(config.clone()).await?;
    runtime.images().add_layer_image(&IMAGE.parse()?, &[], &ImageConfig::default())?;
    // The node tests the pod network itself.
    let pod = PodSpec { id: "self-test".into(), host_network: true, ..PodSpec::default() };
    let command = |argument: &str| ["/rk", "shim", argument].map(str::to_owned).to_vec();
    let program = Mount {
        destination: "/rk".into(),
        kind: MountKind::Bind { source: config.exe.clone(), recursive_readonly: false },
        readonly: true,
        propagation: Propagation::Private,
    };
    let container =
        ContainerSpec { image: IMAGE.into(), args: command(WAIT), mounts: vec![program], ..Default::default() };
    let steps = async {
        runtime.run_pod(pod.clone()).await?;
        let id = runtime.create_container(&pod.id, container).await?;
        runtime.start_container(&id).await?;
        runtime.exec(&id, ExecSpec { args: command(SUCCEED), ..ExecSpec::default() }).await?.wait().await
    };
    let result = tokio::time::timeout(TIMEOUT, steps).await;
    let removed = runtime.remove_pod(&pod.id).await;
    match result?? {
        0 => Ok(removed?),
        code => Err(format!("a process in the container exited with status {code}").into()),
    }
}
