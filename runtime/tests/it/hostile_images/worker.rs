//! The traced process. It is the node, and does with each image what a pod can make a node do.

use super::decoy::{Decoy, MARKER};
use super::generate::{Generator, Image, Recipe, Source};
use super::trace;
use bytes::Bytes;
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use runtime::images::RegistriesConfig;
use runtime::spec::{Mount, MountKind, Propagation};
use runtime::{Auth, ContainerSpec, ImageRecord, LayerEdits, PodId, PodSpec, Runtime, RuntimeConfig};
use std::collections::HashSet;
use std::convert::Infallible;
use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;

/// Starts each line of the output that fails the test.
pub(super) const FINDING: &str = "finding: ";
/// For one image. Tracing is slow on a busy machine.
const DEADLINE: Duration = Duration::from_secs(60);
/// The worker has its own network namespace.
const REGISTRY: &str = "127.0.0.1:5000";

/// Prints the files that could be the decoy's, and writes to the directories that could be. It must not fork: the trace
/// recognizes only a container's first process.
const SCRIPT: &str = r#"
echo started "$HOME"
for file in /marker /stolen /etc/* /data/* /declared/* /work/* /usr/lib/* ./*; do
    [ -f "$file" ] && read -r line <"$file" && echo "$line"
done
for dir in /etc /data /declared /work .; do echo >"$dir/written"; done
"#;

/// The settings of a pod that change how the runtime accesses the image's files.
#[derive(Clone, Copy, Debug)]
struct Settings {
    has_user_namespace: bool,
    /// As for a GPU.
    has_libraries: bool,
}

struct Node {
    dir: PathBuf,
    config: RuntimeConfig,
    runtime: Runtime,
    served: Arc<Mutex<Image>>,
}

pub(super) async fn run(dir: &Path, seed: u64) {
    let mut decoy = Decoy::create(dir);
    let node = Node::start(dir).await;
    let supports_user_namespaces = node.run_baseline().await;

    let mut random = StdRng::seed_from_u64(seed);
    let recipes = Generator::new(seed, dir).recipes();
    let mut started = 0;
    for (number, recipe) in recipes.iter().enumerate() {
        let has_user_namespace = random.random_ratio(1, 4) && supports_user_namespaces;
        let settings = Settings { has_user_namespace, has_libraries: random.random() };
        let label = format!("image {number}");
        println!("{label}: {}; {settings:?}", recipe.describe());

        trace::label(&label);
        let name = format!("{REGISTRY}/hostile/{number}:1");
        let Ok(result) = tokio::time::timeout(DEADLINE, node.try_image(recipe, &name, settings)).await else {
            println!("{FINDING}{label}: the node hangs");
            // A panic would wait for the blocked thread.
            std::process::exit(1);
        };
        let output = result.unwrap_or_else(|error| format!("refused: {error}"));
        println!("    {:.200}", output.lines().next().unwrap_or_default().escape_debug().to_string());

        started += usize::from(output.contains("stdout F started"));
        if output.contains(MARKER) {
            println!("{FINDING}{label}: the pod can read a file of the host");
        }
        report_accesses(&label, &mut decoy);
    }

    node.restart_and_remove_all().await;
    report_accesses("restart and garbage collection", &mut decoy);

    println!("{started} of {} images started", recipes.len());
    assert!(started >= recipes.len() / 4, "too few images start for the test to mean much");
}

fn report_accesses(label: &str, decoy: &mut Decoy) {
    if let Some(first) = decoy.take_accesses().first() {
        println!("{FINDING}{label}: {first}");
    }
}

impl Node {
    async fn start(test_dir: &Path) -> Self {
        let dir = test_dir.join(trace::NODE_DIR);
        for name in ["volume", "image-volume"] {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        for name in ["hosts", "libgpu.so.1"] {
            fs::write(dir.join(name), "").unwrap();
        }

        let config = RuntimeConfig {
            root: dir.join("root"),
            state: dir.join("run"),
            exe: env!("CARGO_BIN_EXE_rk-shim-test").into(),
            cgroup_parent: format!("/{}", test_dir.file_name().unwrap().display()),
            // The store then also keeps manifests and layers under their digests.
            registries: RegistriesConfig { shared: ["*".to_owned()].into(), ..RegistriesConfig::default() },
        };
        let runtime = Runtime::open(config.clone()).await.unwrap();
        Self { dir, config, runtime, served: start_registry().await }
    }

    /// Starts the pods, and runs a harmless image in every way. Returns whether user namespaces work.
    async fn run_baseline(&self) -> bool {
        let supports_user_namespaces = runtime::check_user_namespaces().is_ok();
        for has_user_namespace in [false, true].into_iter().filter(|wanted| !wanted || supports_user_namespaces) {
            let spec = PodSpec { id: pod_id(has_user_namespace), own_users: has_user_namespace, ..PodSpec::default() };
            self.runtime.run_pod(spec).await.unwrap();

            for source in Source::ALL {
                let settings = Settings { has_user_namespace, has_libraries: source != Source::Registry };
                let name = format!("{REGISTRY}/harmless/{source:?}-{has_user_namespace}:1").to_lowercase();
                let output = self.try_image(&Recipe { source, flaws: Vec::new() }, &name, settings).await.unwrap();
                assert!(output.contains("stdout F started") && output.contains(&name), "{output}");
            }
        }
        supports_user_namespaces
    }

    /// Returns all that the pod's owner can read.
    async fn try_image(&self, recipe: &Recipe, name: &str, settings: Settings) -> Result<String, Box<dyn Error>> {
        let image = self.fetch(recipe, name).await?;
        let in_volume = self.read_as_volume(&image).await;
        let log = self.run_container(&image, settings).await.unwrap_or_else(|error| format!("cannot run: {error}"));
        Ok(format!("{log}\n{in_volume}"))
    }

    async fn fetch(&self, recipe: &Recipe, name: &str) -> Result<ImageRecord, Box<dyn Error>> {
        let images = self.runtime.images().clone();
        let image = recipe.build(name);
        if recipe.source != Source::Registry {
            let imported = tokio::task::spawn_blocking(move || images.import(image.archive.as_slice())).await.unwrap();
            return Ok(imported?.pop().ok_or("the archive has no image")?);
        }

        *self.served.lock() = image;
        let name = name.parse().unwrap();
        images.pull(&name, &Auth::Anonymous, |_| ()).await?;
        // Only a repeated pull uses the digest in the registry's header.
        Ok(images.pull(&name, &Auth::Anonymous, |_| ()).await?)
    }

    /// Mounts the image as an image volume, and lists its directories as the GPU code does.
    async fn read_as_volume(&self, image: &ImageRecord) -> String {
        let images = self.runtime.images().clone();
        let image = image.clone();
        let at = self.dir.join("image-volume");
        let read = move || {
            let opened = images.inspect(&image, |open| ["/usr/lib", "/etc"].map(|path| open(Path::new(path)).is_ok()));
            if let Err(error) = opened.and_then(|_| images.mount(&image, &at)) {
                return error.to_string();
            }
            let text = fs::read_to_string(at.join("marker")).unwrap_or_default();
            nix::mount::umount2(&at, nix::mount::MntFlags::MNT_DETACH).unwrap();
            text
        };
        tokio::task::spawn_blocking(read).await.unwrap()
    }

    async fn run_container(&self, image: &ImageRecord, settings: Settings) -> Result<String, Box<dyn Error>> {
        let bind = |source: &str, destination: &str| Mount {
            destination: destination.into(),
            kind: MountKind::Bind { source: self.dir.join(source), recursive_readonly: false },
            readonly: false,
            propagation: Propagation::Private,
        };
        let log = self.dir.join(format!("logs/{}.log", image.id));
        let mut spec = ContainerSpec {
            name: "main".into(),
            image: image.id.clone(),
            args: ["sh", "-c", SCRIPT].map(str::to_owned).to_vec(),
            mounts: vec![bind("volume", "/data"), bind("hosts", "/etc/hosts")],
            log_path: Some(log.clone()),
            ..ContainerSpec::default()
        };
        spec.add_generated_file(Path::new("/etc/generated"), "text".to_owned());
        if !image.config.entrypoint.is_empty() {
            spec.args.clear();
        }

        let mut edits = LayerEdits::default();
        if settings.has_libraries {
            spec.mounts.push(bind("libgpu.so.1", "/usr/lib/libgpu.so.1"));
            spec.library_folders.push("/usr/lib".into());
            edits.links.push(("/usr/lib/libgpu.so".into(), "libgpu.so.1".into()));
            edits.mount_points.push("/usr/lib/libgpu.so.1".into());
            edits.library_dirs.push("/usr/lib".into());
        }

        // The call blocks its thread at times, which must not be the one that waits for the deadline.
        let runtime = self.runtime.clone();
        let pod = pod_id(settings.has_user_namespace);
        let id = tokio::spawn(async move { runtime.create_container_with(&pod, spec, &edits).await }).await.unwrap()?;
        let started = self.runtime.start_container(&id).await;
        if started.is_ok() {
            self.runtime.wait_container(&id).await.unwrap();
        }
        self.runtime.remove_container(&id).await.unwrap();
        started?;
        Ok(String::from_utf8_lossy(&fs::read(&log).unwrap()).into_owned())
    }

    /// The stored records contain text of the images too.
    async fn restart_and_remove_all(self) {
        trace::label(trace::BASELINE);
        for pod in self.runtime.list_pods() {
            self.runtime.remove_pod(&pod.spec.id).await.unwrap();
        }
        drop(self.runtime);

        trace::label("restart and garbage collection");
        let runtime = Runtime::open(self.config).await.unwrap();
        for image in runtime.images().list() {
            runtime.images().pin(&image.id, false).unwrap();
        }
        runtime.images().gc(&HashSet::new()).unwrap();
        assert!(runtime.images().list().is_empty());
    }
}

fn pod_id(has_user_namespace: bool) -> PodId {
    PodId::new(if has_user_namespace { "own-users" } else { "host-users" })
}

/// Serves the returned image for every repository.
async fn start_registry() -> Arc<Mutex<Image>> {
    let listener = TcpListener::bind(REGISTRY).await.unwrap();
    let served = Arc::<Mutex<Image>>::default();
    let image = Arc::clone(&served);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).unwrap();
            let image = Arc::clone(&image);
            let service =
                service_fn(move |request| std::future::ready(Ok::<_, Infallible>(respond(&image.lock(), &request))));
            tokio::spawn(hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    });
    served
}

fn respond(image: &Image, request: &Request<Incoming>) -> Response<Full<Bytes>> {
    let path = percent_encoding::percent_decode_str(request.uri().path()).decode_utf8_lossy();
    let reference = path.split_once("/manifests/").or_else(|| path.split_once("/blobs/"));
    let Some(blob) = reference.and_then(|(_, reference)| image.blobs.get(reference)) else {
        return Response::builder().status(StatusCode::NOT_FOUND).body(Full::default()).unwrap();
    };

    let mut response = Response::new(Full::from(blob.clone()));
    if path.ends_with("/manifests/1")
        && let Ok(digest) = format!("{:.1000}", image.digest_header).parse()
    {
        response.headers_mut().insert("docker-content-digest", digest);
    }
    response
}
