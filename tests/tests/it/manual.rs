//! The manual, taken at its word: each of its commands runs against a small cluster, and each manifest is shown to the server. A
//! block that cannot run here says why in a comment before it: `<!-- not run: it needs a GPU -->`.

use rk_tests::cluster::Machine;
use rk_tests::need::{self, Need};
use rk_tests::process::check;
use rk_tests::workload::{Web, client};
use rk_tests::{Cluster, beside_others, until};
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const SOON: Duration = Duration::from_secs(60);
const NEEDS: &[Need] = &[Need::Program("curl"), Need::Program("etcdctl"), Need::Program("jq"), Need::Program("nft")];
/// All that a page's commands find on their PATH besides rk: nothing that could change this machine.
const TOOLS: &str = "cat cp curl etcdctl grep jq kubectl nft sh sort uniq";
/// Files of servers; what is for the API has other groups.
const CONFIGURATION: &[&str] = &["apiserver.config.k8s.io/", "audit.k8s.io/"];
/// Servers run here already. Their flags are looked at beside the command line's definition.
const NO_SERVERS: &str = "rk() { case $1 in server | agent) ;; *) command rk \"$@\" ;; esac; }\n";
/// A machine that commands about nodes may do anything to.
const NODE: &str = "edge";

/// A fenced block of a page.
struct Block {
    /// Page and line.
    place: String,
    language: String,
    text: String,
    runs: bool,
}

fn pages() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let directories = ["getting-started", "guides", "reference", "internals"].map(|name| root.join("docs").join(name));
    let entries = directories.iter().flat_map(|directory| fs::read_dir(directory).expect("list the pages"));
    let paths = entries.flatten().map(|entry| entry.path());
    let mut pages: Vec<_> = paths.filter(|path| path.extension().is_some_and(|end| end == "md")).collect();
    pages.sort_by(|one, other| one.file_name().cmp(&other.file_name()));
    pages.push(root.join("README.md"));
    pages
}

fn blocks(path: &Path) -> Vec<Block> {
    let page = fs::read_to_string(path).expect("read a page");
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let (mut found, mut before) = (Vec::new(), "");
    let mut lines = page.lines().zip(1..);
    while let Some((line, number)) = lines.next() {
        let fence = line.trim_start();
        if let Some(language) = fence.strip_prefix("```") {
            // In a list, the whole block is indented.
            let indent = line.len() - fence.len();
            let inside = lines.by_ref().map(|(line, _)| line).take_while(|line| line.trim() != "```");
            let text: Vec<_> = inside.map(|line| line.get(indent..).unwrap_or_default()).collect();
            found.push(Block {
                place: format!("{name}:{number}"),
                language: language.to_owned(),
                text: text.join("\n"),
                runs: !before.trim_start().starts_with("<!-- not run: "),
            });
        }
        before = line;
    }
    found
}

fn is_of_word(sign: char) -> bool {
    sign.is_ascii_alphanumeric() || matches!(sign, '_' | '-')
}

/// With names in the place of what readers fill in.
fn filled(text: &str) -> String {
    let pieces = text.split_inclusive(|sign: char| !is_of_word(sign));
    let filled = pieces.map(|piece| {
        let word = piece.trim_end_matches(|sign: char| !is_of_word(sign));
        let name = match word {
            "X" | "NODE" => NODE,
            "NAMESPACE" => "shop",
            "NAME" => "cart",
            "SECRET" => "another-secret",
            word => word,
        };
        format!("{name}{}", &piece[word.len()..])
    });
    filled.collect()
}

/// Where commands run: a folder with the files that the pages speak of.
struct Desk<'a> {
    server: &'a Machine,
    folder: PathBuf,
}

impl<'a> Desk<'a> {
    fn new(server: &'a Machine) -> Self {
        let folder = server.folder.join("desk");
        for name in ["bin", "etc"] {
            fs::create_dir_all(folder.join(name)).expect("make a folder");
        }
        symlink(rk_tests::rk(), folder.join("bin/rk")).expect("link rk");
        let links = format!("for tool in {TOOLS}; do ln -s \"$(command -v $tool)\" bin/; done");
        check(Command::new("sh").args(["-c", &links]).current_dir(&folder), None).expect("link the tools");
        fs::copy(server.kubeconfig(), folder.join("etc/rk.yaml")).expect("copy the kubeconfig");
        rk_tests::image::busybox(&folder.join("images.tar"), "rk.local/manual:1");
        let map = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: app}\n";
        fs::write(folder.join("app.yaml"), map).expect("write a manifest");
        let node = format!("apiVersion: v1\nkind: Node\nmetadata: {{name: {NODE}}}\n");
        fs::write(folder.join("node.yaml"), node).expect("write a manifest");
        Self { server, folder }
    }

    fn run(&self, script: &str) -> anyhow::Result<String> {
        let script = filled(script);
        let is_about_node = script.split(|sign: char| !is_of_word(sign)).any(|word| word == NODE);
        let (etc, data) = (self.folder.join("etc"), self.server.data_dir());
        let script = script.replace("/etc/rk", &etc.display().to_string());
        let script = script.replace("/var/lib/rk", &data.display().to_string());
        let script = if is_about_node {
            let cleared = format!("kubectl delete node {NODE} --ignore-not-found");
            format!("{NO_SERVERS}kubectl apply -f node.yaml\n{script}\n{cleared}")
        } else {
            format!("{NO_SERVERS}{script}")
        };
        let variables = [
            ("PATH", self.folder.join("bin")),
            ("HOME", self.folder.clone()),
            ("KUBECONFIG", etc.join("rk.yaml")),
            ("RK_DATA_DIR", data),
            ("RK_STATE_DIR", self.server.folder.join("run")),
        ];
        let mut shell = self.server.host.command("env");
        shell.arg("-i").args(variables.map(|(name, value)| format!("{name}={}", value.display())));
        shell.args(["/bin/bash", "-euo", "pipefail", "-c", &script]).current_dir(&self.folder);
        check(&mut shell, None)
    }
}

/// What the pages' commands are about: web servers, one of them on a node port, and two pods that talk to each other.
fn open_the_shop(cluster: &Cluster, desk: &Desk<'_>) {
    let web = |name, node_port| Web { name, replicas: 1, node_port, place: "", lingers: 0 }.manifest();
    let alone = web("web", None).split("---").next().unwrap_or_default().to_owned();
    let manifests = [web("hello", Some(30080)), client("cart", "server"), client("db", "server"), alone].concat();
    let ready = "-o=jsonpath={.items[*].status.containerStatuses[*].ready}";
    let begin = "kubectl create namespace shop
        kubectl config set-context --current --namespace=shop
        kubectl create configmap coredns-custom -n kube-system
        kubectl create priorityclass training --value=1000";
    desk.run(begin).expect("make a namespace");
    cluster.kubectl(|kubectl| {
        kubectl.ok_with(&["apply", "-n", "shop", "-f", "-"], &manifests);
        kubectl.until(SOON, &["get", "pods", "-n", "shop", ready], |text| text == "true true true true");
    });
}

#[test]
fn what_the_manual_says_can_be_done() {
    if !need::met("what_the_manual_says_can_be_done", &[need::CLUSTER, NEEDS].concat()) {
        return;
    }
    let _turn = beside_others();
    let mut cluster = Cluster::prepare(&["--etcd-listen=127.0.0.1:2379"]).with_busybox();
    cluster.server.start();
    cluster.api_answers();
    cluster.node_ready("server");
    let desk = Desk::new(&cluster.server);
    open_the_shop(&cluster, &desk);

    let blocks: Vec<_> = pages().iter().flat_map(|page| blocks(page)).collect();
    let is_for_the_api = |block: &&Block| {
        let is_object = block.runs && block.language == "yaml" && block.text.contains("apiVersion: ");
        is_object && !CONFIGURATION.iter().any(|group| block.text.contains(group))
    };
    let manifests: Vec<_> = blocks.iter().filter(is_for_the_api).map(|block| block.text.as_str()).collect();
    let manifests = manifests.join("\n---\n");
    cluster.kubectl(|kubectl| {
        // Some kinds are defined a moment after the start.
        until("the server takes the manual's manifests", SOON, || {
            let mut shown = kubectl.command(&["apply", "--dry-run=server", "-f", "-"]);
            check(&mut shown, Some(&manifests)).map_err(|error| format!("{error:#}"))
        });
    });

    let scripts = blocks.iter().filter(|block| block.language == "sh" && block.runs);
    let faults: Vec<_> =
        scripts.filter_map(|block| Some(format!("{}: {:#}", block.place, desk.run(&block.text).err()?))).collect();
    assert!(faults.is_empty(), "mend these, or say before the block why it is not run:\n{}", faults.join("\n\n"));
}
