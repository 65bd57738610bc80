//! Tests the manual against a small cluster: every `sh` block runs, and every manifest passes a server-side dry run. A
//! block that cannot run here gives the reason in a comment on the line before it: `<!-- not run: it needs a GPU -->`.

mod constants;
mod links;
mod quick_start;
mod readme;

use rk_tests::cluster::Machine;
use rk_tests::need::{self, Need};
use rk_tests::process::check;
use rk_tests::workload::{Web, client};
use rk_tests::{Cluster, until};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(60);
const NEEDS: &[Need] = &[Need::Program("curl"), Need::Program("etcdctl"), Need::Program("jq"), Need::Program("nft")];
/// The only programs on the commands' PATH besides rk, so that a page cannot change the test machine.
const TOOLS: &str = "cat cp curl etcdctl grep jq kubectl nft sh sort uniq";
/// API groups of server configuration files, which are not sent to the API.
const CONFIGURATION_GROUPS: &[&str] = &["apiserver.config.k8s.io/", "audit.k8s.io/", "kubescheduler.config.k8s.io/"];
/// Skips `rk server` and `rk agent`, because a server is already running. The `rk` crate's tests check their flags.
const SKIP_SERVERS: &str = "rk() { case $1 in server | agent) ;; *) command rk \"$@\" ;; esac; }\n";
/// A Node object without a machine, which commands can drain, delete and revoke.
const NODE: &str = "edge";

/// A fenced code block of a page.
struct Block {
    /// The page's file name and the line number.
    location: String,
    language: String,
    text: String,
    runs: bool,
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is inside the repository").to_owned()
}

/// The pages in the order of the table of contents, so a page can use objects that an earlier page created. The quick
/// start is left out, because it has its own test and needs an empty cluster.
fn pages() -> Vec<PathBuf> {
    let mut pages = links::table_of_contents();
    pages.retain(|page| !page.ends_with(quick_start::PAGE));
    pages
}

fn blocks(path: &Path) -> Vec<Block> {
    let page = fs::read_to_string(path).expect("read a page");
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let (mut found, mut previous) = (Vec::new(), "");
    let mut lines = page.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let fence = line.trim_start();
        if let Some(language) = fence.strip_prefix("```") {
            // In a list, the whole block is indented.
            let indent = line.len() - fence.len();
            let inside = lines.by_ref().map(|(line, _)| line).take_while(|line| line.trim() != "```");
            let text: Vec<_> = inside.map(|line| line.get(indent..).unwrap_or_default()).collect();
            found.push(Block {
                location: format!("{name}:{number}"),
                language: language.to_owned(),
                text: text.join("\n"),
                runs: !previous.trim_start().starts_with("<!-- not run: "),
            });
        }
        previous = line;
    }
    found
}

fn is_word_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '_' | '-')
}

/// Replaces placeholders such as `NODE` with the names of the test's objects.
fn fill_placeholders(text: &str) -> String {
    let pieces = text.split_inclusive(|character: char| !is_word_character(character));
    let filled = pieces.map(|piece| {
        let word = piece.trim_end_matches(|character: char| !is_word_character(character));
        let name = match word {
            "NODE" => NODE,
            "NAMESPACE" => "shop",
            "NAME" => "cart",
            "IMAGE" => "rk.local/manual:1",
            "SECRET" => "another-secret",
            word => word,
        };
        format!("{name}{}", &piece[word.len()..])
    });
    filled.collect()
}

/// Runs scripts on a server's host, in a working directory with the files that the pages mention.
struct Shell {
    directory: PathBuf,
}

impl Shell {
    fn new(server: &Machine) -> Self {
        let directory = server.folder.join("shell");
        for name in ["bin", "etc"] {
            fs::create_dir_all(directory.join(name)).expect("create a directory");
        }
        symlink(rk_tests::rk(), directory.join("bin/rk")).expect("link rk");
        let links = format!("for tool in {TOOLS}; do ln -s \"$(command -v $tool)\" bin/; done");
        check(Command::new("sh").args(["-c", &links]).current_dir(&directory), None).expect("link the tools");
        fs::copy(server.kubeconfig(), directory.join("etc/rk.yaml")).expect("copy the kubeconfig");
        rk_tests::image::busybox(&directory.join("images.tar"), "rk.local/manual:1");
        fs::create_dir(directory.join("samples")).expect("create a directory");
        fs::write(directory.join("samples/labels.csv"), "1,cat\n").expect("write a data set");
        let map = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: app}\n";
        fs::write(directory.join("app.yaml"), map).expect("write a manifest");
        let node = format!("apiVersion: v1\nkind: Node\nmetadata: {{name: {NODE}}}\n");
        fs::write(directory.join("node.yaml"), node).expect("write a manifest");
        Self { directory }
    }

    /// Runs `script` and returns its standard output.
    fn run(&self, server: &Machine, script: &str) -> anyhow::Result<String> {
        let script = fill_placeholders(script);
        let uses_node = script.split(|character: char| !is_word_character(character)).any(|word| word == NODE);
        let (etc, data) = (self.directory.join("etc"), server.data_dir());
        let script = script.replace("/etc/rk", &etc.display().to_string());
        let script = script.replace("/var/lib/rk", &data.display().to_string());
        let script = if uses_node {
            let cleanup = format!("kubectl delete node {NODE} --ignore-not-found");
            format!("{SKIP_SERVERS}kubectl apply -f node.yaml\n{script}\n{cleanup}")
        } else {
            format!("{SKIP_SERVERS}{script}")
        };
        let variables = [
            ("PATH", self.directory.join("bin")),
            ("HOME", self.directory.clone()),
            ("KUBECONFIG", etc.join("rk.yaml")),
            ("RK_DATA_DIR", data),
            ("RK_STATE_DIR", server.folder.join("run")),
        ];
        let mut command = server.host.command("env");
        command.arg("-i").args(variables.map(|(name, value)| format!("{name}={}", value.display())));
        command.args(["/bin/bash", "-euo", "pipefail", "-c", &script]).current_dir(&self.directory);
        check(&mut command, None)
    }
}

/// Creates the objects that the pages refer to: two web servers, one of them on a node port, and two client pods.
fn create_example_objects(cluster: &Cluster, shell: &Shell) {
    let web = |name, node_port| Web { name, replicas: 1, node_port, place: "", lingers: 0 }.manifest();
    let without_service = web("web", None).split("---").next().unwrap_or_default().to_owned();
    let manifests =
        [web("hello", Some(30080)), client("cart", "server"), client("db", "server"), without_service].concat();
    let ready = "-o=jsonpath={.items[*].status.containerStatuses[*].ready}";
    let setup = "kubectl create namespace shop
        kubectl config set-context --current --namespace=shop
        kubectl create configmap coredns-custom -n kube-system
        kubectl create priorityclass training --value=1000";
    shell.run(&cluster.server, setup).expect("create the namespace");
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-n", "shop", "-f", "-"], &manifests);
        kubectl.until(TIMEOUT, &["get", "pods", "-n", "shop", ready], |text| text == "true true true true");
    });
}

#[test]
fn commands_and_manifests_of_the_manual_work() {
    if !need::met("commands_and_manifests_of_the_manual_work", &[need::CLUSTER, NEEDS].concat()) {
        return;
    }
    let mut cluster = Cluster::prepare(&["--etcd-listen=127.0.0.1:2379"]).with_busybox();
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    let shell = Shell::new(&cluster.server);
    create_example_objects(&cluster, &shell);

    let blocks: Vec<_> = pages().iter().flat_map(|page| blocks(page)).collect();
    let is_manifest = |block: &&Block| {
        let is_object = block.runs && block.language == "yaml" && block.text.contains("apiVersion: ");
        is_object && !CONFIGURATION_GROUPS.iter().any(|group| block.text.contains(group))
    };
    let manifests: Vec<_> = blocks.iter().filter(is_manifest).map(|block| block.text.as_str()).collect();
    let manifests = manifests.join("\n---\n");
    cluster.kubectl(|kubectl| {
        // Some CRDs are established a moment after startup.
        until("the server accepts the manual's manifests", TIMEOUT, || {
            let mut dry_run = kubectl.command(&["apply", "--dry-run=server", "-f", "-"]);
            check(&mut dry_run, Some(&manifests)).map_err(|error| format!("{error:#}"))
        });
    });

    let scripts = blocks.iter().filter(|block| block.language == "sh" && block.runs);
    let failure =
        |block: &Block| Some(format!("{}: {:#}", block.location, shell.run(&cluster.server, &block.text).err()?));
    let failures: Vec<_> = scripts.filter_map(failure).collect();
    assert!(failures.is_empty(), "fix these blocks, or mark them as not run:\n{}", failures.join("\n\n"));
}
