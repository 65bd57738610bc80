//! Checks the dependency rules of ARCHITECTURE.md: between crates from their manifests, and between the API server's
//! layers from its sources.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

const CRATES: &[(&str, &str)] = &[
    ("rk", "src/rk"),
    ("objects", "src/objects"),
    ("apiserver", "src/apiserver"),
    ("client", "src/client"),
    ("controllers", "src/controllers"),
    ("scheduler", "src/scheduler"),
    ("node", "src/node"),
    ("pki", "src/pki"),
    ("storage", "storage"),
    ("runtime", "runtime"),
    ("net", "net"),
    ("proxy", "net/proxy"),
    ("ingress", "src/ingress"),
    ("gpu", "gpu"),
    ("egress", "src/egress"),
    ("exposition", "src/exposition"),
    ("http2", "src/http2"),
    ("dataplane", "src/dataplane"),
    ("durable", "src/durable"),
    ("expressions", "src/expressions"),
    ("kubectl", "src/kubectl"),
    ("embedded", "embedded"),
    ("host", "src/host"),
    ("membership", "src/membership"),
    ("backup", "src/backup"),
    ("admin", "src/admin"),
    ("upgrade", "src/upgrade"),
    ("transfer", "src/transfer"),
];

/// Names of dependencies, without those for tests.
fn dependencies(folder: &str) -> BTreeSet<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the workspace");
    let manifest = fs::read_to_string(root.join(folder).join("Cargo.toml")).expect("read a manifest");
    let section = manifest.split("[dependencies]").nth(1).expect("a manifest has dependencies");
    section
        .lines()
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split(['.', '=', ' ']).next())
        .filter(|name| !name.is_empty() && !name.starts_with('#'))
        .map(str::to_owned)
        .collect()
}

fn users_of(dependency: &str) -> Vec<&'static str> {
    CRATES.iter().filter(|(_, folder)| dependencies(folder).contains(dependency)).map(|(name, _)| *name).collect()
}

#[test]
fn only_apiserver_and_rk_depend_on_storage() {
    assert_eq!(users_of("storage"), ["rk", "apiserver", "membership", "backup", "admin"]);
}

#[test]
fn only_node_and_rk_depend_on_runtime_and_network() {
    assert_eq!(users_of("runtime"), ["rk", "node", "dataplane", "host", "membership", "admin", "transfer"]);
    assert_eq!(users_of("net"), ["rk", "node", "dataplane", "admin"]);
    assert_eq!(users_of("dataplane"), ["rk", "node"]);
    assert!(
        dependencies("src/dataplane")
            .is_disjoint(&["k8s-openapi", "kube", "client", "storage", "pki"].map(str::to_owned).into())
    );
    assert!(users_of("gpu").iter().all(|user| ["rk", "node", "admin"].contains(user)));
}

#[test]
fn components_use_the_api_only_through_the_client() {
    assert_eq!(users_of("apiserver"), ["rk", "membership", "backup"]);
    let components: [(&str, &[&str]); 3] =
        [("controllers", &["rk"]), ("scheduler", &["rk"]), ("node", &["rk", "admin"])];
    for (component, users) in components {
        assert!(users_of("client").contains(&component), "{component} uses the client");
        assert_eq!(users_of(component), users, "only the executable and its library crates use {component}");
    }
}

#[test]
fn lower_crates_depend_on_neither_kubernetes_nor_each_other() {
    let lower = ["storage", "runtime", "net", "proxy", "gpu", "embedded"];
    let upper =
        ["k8s-openapi", "kube", "objects", "client", "apiserver", "node", "controllers", "scheduler", "ingress"];
    for crate_name in lower {
        let folder = CRATES.iter().find(|(name, _)| *name == crate_name).expect("listed").1;
        let known = dependencies(folder);
        // `net` re-exports `proxy` under its old path. `net_uses_the_proxy_only_for_deprecated_aliases` checks that.
        for banned in upper.iter().chain(&lower).filter(|banned| (crate_name, **banned) != ("net", "proxy")) {
            assert!(!known.contains(*banned), "{crate_name} must not depend on {banned}");
        }
    }
}

/// The crates that hold the executable's own logic. No component may depend on them.
#[test]
fn only_the_executable_uses_its_library_crates() {
    assert_eq!(users_of("admin"), ["rk"]);
    assert_eq!(users_of("backup"), ["rk"]);
    assert_eq!(users_of("membership"), ["rk", "backup", "admin", "upgrade"]);
    assert_eq!(users_of("host"), ["rk", "membership", "backup", "admin", "upgrade"]);
    assert_eq!(users_of("upgrade"), ["rk"]);
}

#[test]
fn net_uses_the_proxy_only_for_deprecated_aliases() {
    assert_eq!(files_that_mention("net/src", "proxy::"), ["compat.rs"]);
    assert_eq!(files_that_mention("net/src", "use proxy"), ["compat.rs"]);
}

#[test]
fn the_ingress_controller_uses_only_the_client_and_the_proxy() {
    assert_eq!(users_of("ingress"), ["rk", "node", "admin"]);
    assert_eq!(users_of("proxy"), ["net", "ingress", "dataplane"]);
    let known = dependencies("src/ingress");
    let ours: Vec<_> = CRATES.iter().map(|(name, _)| *name).filter(|name| known.contains(*name)).collect();
    assert_eq!(ours, ["objects", "client", "pki", "proxy", "egress"]);
}

#[test]
fn only_the_wiring_of_the_node_sees_all_subsystems() {
    let wiring = ["compat.rs", "http/node_backend.rs", "node.rs", "node/wiring.rs"];
    for text in ["Subsystems", ".subsystems", "crate::Node", "crate::node::"] {
        let mut files = files_that_mention("src/node/src", text);
        files.retain(|file| !wiring.contains(&file.as_str()));
        assert!(files.is_empty(), "{files:?} use `{text}`; add the handle to the subsystem's own context instead");
    }
    assert!(files_that_mention("src/node/src", "Subsystems").contains(&"node/wiring.rs".to_owned()));
}

#[test]
fn only_pod_workers_use_the_pod_context() {
    let is_worker = |file: &str| {
        file.starts_with("pods") && !file.starts_with("pods/probes") && !file.starts_with("pods/static_pods")
    };
    // The leading characters exclude `StaticPodContext`.
    for text in ["&PodContext", "<PodContext", "::PodContext"] {
        let mut files = files_that_mention("src/node/src", text);
        assert!(!files.is_empty(), "`{text}` was not found");
        files.retain(|file| !is_worker(file) && !["node.rs", "node/wiring.rs"].contains(&file.as_str()));
        assert!(files.is_empty(), "{files:?} use the context of pod workers");
    }
}

#[test]
fn the_shared_context_of_the_node_imports_no_subsystem() {
    let source = include_str!("../../../src/node/src/context.rs");
    assert_eq!(referenced_modules(source), BTreeSet::from(["config", "context", "spec"].map(str::to_owned)));
    assert!(!source.contains("super::"));
}

#[test]
fn the_control_plane_caches_each_pod_once() {
    for directory in ["src/controllers/src", "src/scheduler/src", "src/rk/src/supervisor"] {
        assert!(!files_that_mention(directory, "Informer<CachedPod>").is_empty(), "{directory} watches no pods");
        for text in ["Informer<Pod>", "Subscription<Pod>", "of::<Pod>"] {
            assert_eq!(files_that_mention(directory, text), [""; 0], "use CachedPod in {directory}");
        }
    }
}

/// The files below `directory` whose code contains `text`, sorted and relative to `directory`. Comment lines are
/// ignored.
fn files_that_mention(directory: &str, text: &str) -> Vec<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ is in the workspace").join(directory);
    let mentions = |path: &PathBuf| {
        let source = fs::read_to_string(path).unwrap_or_default();
        source.lines().any(|line| !line.trim_start().starts_with("//") && line.contains(text))
    };
    let relative = |path: PathBuf| path.strip_prefix(&root).expect("below the root").display().to_string();
    let mut files: Vec<String> = sources_below(&root).into_iter().filter(mentions).map(relative).collect();
    files.sort();
    files
}

#[test]
fn kubectl_depends_on_no_server_crate() {
    assert_eq!(users_of("kubectl"), ["rk", "admin"]);
    let known = dependencies("src/kubectl");
    let ours: Vec<_> = CRATES.iter().map(|(name, _)| *name).filter(|name| known.contains(*name)).collect();
    assert_eq!(ours, ["objects", "client", "egress"]);
}

#[test]
fn base_crate_depends_on_no_other_crate() {
    let known = dependencies("src/egress");
    assert!(CRATES.iter().all(|(name, _)| !known.contains(*name)), "{known:?}");
}

#[test]
fn the_metrics_writer_has_no_dependencies() {
    assert_eq!(dependencies("src/exposition"), BTreeSet::new());
}

#[test]
fn the_durable_file_operations_have_no_dependencies() {
    assert_eq!(dependencies("src/durable"), BTreeSet::new());
}

#[test]
fn cel_crate_is_self_contained() {
    let known = dependencies("src/expressions");
    assert!(CRATES.iter().all(|(name, _)| !known.contains(*name)), "{known:?}");
    assert!(!known.contains("tokio"));
}

#[test]
fn objects_crate_has_no_async_runtime() {
    let known = dependencies("src/objects");
    for banned in ["tokio", "hyper", "kube", "nix", "libc"] {
        assert!(!known.contains(banned), "objects must not depend on {banned}");
    }
}

/// The layers of the API server, lowest first. Each is a top-level module of the crate.
const LAYERS: [&str; 10] =
    ["support", "persistence", "access", "state", "admission", "verbs", "handler", "tasks", "transport", "server"];

fn sources_below(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.flat_map(|path| if path.is_dir() { sources_below(&path) } else { vec![path] }).collect()
}

/// The top-level modules that a source file refers to: `a` and `b` for `use crate::{a::{C, d}, b}`.
fn referenced_modules(source: &str) -> BTreeSet<String> {
    let code: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n");
    let mut names = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        let (mut depth, mut begins) = (0, true);
        for (at, sign) in path.char_indices() {
            match sign {
                '{' => depth += 1,
                '}' => (depth, begins) = (depth - 1, false),
                ',' if depth == 1 => begins = true,
                sign if begins && !sign.is_whitespace() => {
                    let name = path[at..].split(|sign: char| !sign.is_alphanumeric() && sign != '_').next();
                    names.extend(name.map(str::to_owned));
                    begins = false;
                }
                _ => {}
            }
            if depth == 0 && !begins {
                break;
            }
        }
    }
    names
}

#[test]
fn finds_crate_paths_in_any_import_style() {
    let names = referenced_modules("use crate::{\n    a::{C, d},\n    b,\n};\n// crate::e\nlet f = crate::g::h();");
    assert_eq!(names, BTreeSet::from(["a", "b", "g"].map(str::to_owned)));
}

/// Describes each path in a source file of `layer` that leads to a higher layer, or that hides its layer by using a
/// name from the crate root.
fn layer_violations(layer: usize, source: &str) -> Vec<String> {
    let violation = |name: String| match LAYERS.iter().position(|known| *known == name) {
        Some(used) if used <= layer => None,
        Some(_) => Some(format!("imports from the higher layer `{name}`")),
        None => Some(format!("uses `crate::{name}`, which does not name a layer")),
    };
    referenced_modules(source).into_iter().filter_map(violation).collect()
}

#[test]
fn imports_from_higher_layers_and_from_the_crate_root_are_violations() {
    let admission = LAYERS.iter().position(|layer| *layer == "admission").expect("admission is a layer");
    assert!(layer_violations(admission, "use crate::{admission::Api, persistence::cache};").is_empty());
    let violations = layer_violations(admission, "use crate::{definitions::f, tasks::definitions::g};");
    assert_eq!(
        violations,
        ["uses `crate::definitions`, which does not name a layer", "imports from the higher layer `tasks`"]
    );
}

#[test]
fn no_api_server_layer_imports_from_a_higher_layer() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("tests/ lies in the workspace");
    let root = root.join("src/apiserver/src");
    let (mut files, mut offenders) = (0, Vec::new());
    for path in sources_below(&root).iter().filter(|path| path.extension().is_some_and(|extension| extension == "rs")) {
        let shown = path.strip_prefix(&root).expect("below the root").with_extension("");
        let first = shown.iter().next().and_then(|part| part.to_str()).expect("a name");
        // These only re-export or test items of the layers.
        if ["lib", "compat", "fuzz"].contains(&first) {
            continue;
        }
        let own = LAYERS.iter().position(|layer| *layer == first);
        let own = own.unwrap_or_else(|| panic!("{} belongs to no layer", shown.display()));
        let violations = layer_violations(own, &fs::read_to_string(path).expect("read a source"));
        offenders.extend(violations.iter().map(|violation| format!("{} {violation}", shown.display())));
        files += 1;
    }
    assert!(files > 200, "the sources were not found");
    assert!(offenders.is_empty(), "move shared code to a lower layer, or pass it in:\n{}", offenders.join("\n"));
}
