//! `kubectl cluster-info dump`: writes the nodes, and the workloads, events and logs of the selected namespaces, for
//! troubleshooting.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use serde_json::{Value, json};

use crate::cli::flags::Args;
use crate::error::Result;
use crate::printers::output::{OutputFormat, print_bytes, print_line, without_managed_fields};
use crate::resource::pods;
use crate::resource::session::Session;
use crate::transport::api::{ApiRequest, JSON, segment, with_query};

/// The resources dumped per namespace, with upstream's file names.
const KINDS: [(&str, &str); 7] = [
    ("events", "events"),
    ("replicationcontrollers", "replication-controllers"),
    ("services", "services"),
    ("daemonsets.apps", "daemonsets"),
    ("deployments.apps", "deployments"),
    ("replicasets.apps", "replicasets"),
    ("pods", "pods"),
];

/// A dump to a directory or to standard output.
struct Dump<'s> {
    session: &'s Session,
    dir: Option<&'s Path>,
    form: OutputFormat,
    extension: &'static str,
}

/// One file, or standard output.
struct Sink(Option<File>);

impl Sink {
    fn open(dir: Option<&Path>, name: &str) -> Result<Self> {
        let Some(dir) = dir else { return Ok(Self(None)) };
        let path = dir.join(name);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        Ok(Self(Some(File::create(path)?)))
    }

    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        match &mut self.0 {
            Some(file) => Ok(file.write_all(bytes)?),
            None => print_bytes(bytes),
        }
    }
}

/// The output format and its file extension.
fn form(args: &Args) -> Result<(OutputFormat, &'static str)> {
    Ok(match args.non_empty("output") {
        None if !args.has("template") => (OutputFormat::Json, ".json"),
        Some("json") => (OutputFormat::Json, ".json"),
        Some("yaml") => (OutputFormat::Yaml, ".yaml"),
        _ => (OutputFormat::from_args(args)?, ".txt"),
    })
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let dir = args.non_empty("output-directory").filter(|dir| *dir != "-").map(Path::new);
    let (form, extension) = form(args)?;
    let dump = Dump { session, dir, form, extension };
    dump.list("nodes", "", "nodes").await?;
    for namespace in namespaces(session).await? {
        let mut pods = Vec::new();
        for (kind, name) in KINDS {
            // Pods are the last kind, so they remain in `pods`.
            pods = dump.list(kind, &namespace, &format!("{namespace}/{name}")).await?;
        }
        for pod in &pods {
            dump.logs(&namespace, pod).await?;
        }
    }
    dir.map_or(Ok(()), |dir| print_line(format!("Cluster info dumped to {}", dir.display())))
}

async fn namespaces(session: &Session) -> Result<Vec<String>> {
    let args = &session.args;
    if args.on("all-namespaces") {
        let all = session.list(&session.built_in_resource("namespaces")?.path(None), JSON).await?;
        return Ok(all.iter().map(|namespace| pods::name(namespace).to_owned()).collect());
    }
    let mut chosen: Vec<String> = args.listed("namespaces").into_iter().map(str::to_owned).collect();
    if chosen.is_empty() {
        chosen = vec!["kube-system".to_owned(), session.api.namespace.clone()];
        chosen.dedup();
    }
    Ok(chosen)
}

impl Dump<'_> {
    /// Writes all objects of a kind and returns them.
    async fn list(&self, kind: &str, namespace: &str, name: &str) -> Result<Vec<Value>> {
        let resource = self.session.built_in_resource(kind)?;
        let found = self.session.list(&resource.path(Some(namespace)), JSON).await?;
        let items: Vec<Value> = found.into_iter().map(without_managed_fields).collect();
        let list = json!({
            "apiVersion": resource.api_version(), "kind": format!("{}List", resource.kind), "metadata": {}, "items": items,
        });
        let text = if self.dir.is_some() { self.form.write(&list)? } else { self.form.document(&list)? };
        Sink::open(self.dir, &format!("{name}{}", self.extension))?.put(text.as_bytes())?;
        Ok(items)
    }

    /// Writes the logs of a pod's containers. An unavailable log does not stop the dump.
    async fn logs(&self, namespace: &str, pod: &Value) -> Result<()> {
        let name = pods::name(pod);
        let mut sink = Sink::open(self.dir, &format!("{namespace}/{name}/logs.txt"))?;
        let path = format!("{}/{}/log", self.session.built_in_resource("pods")?.path(Some(namespace)), segment(name));
        for container in pods::containers(pod, &["initContainers", "containers"]) {
            let place = format!("logs for container {container} of pod {namespace}/{name} ====\n");
            sink.put(format!("==== START {place}").as_bytes())?;
            let log = with_query(&path, &[("container", container)]);
            match self.session.api.stream(ApiRequest::get(log).accept("*/*")).await {
                Ok(mut log) => {
                    while let Some(bytes) = log.next().await? {
                        sink.put(&bytes)?;
                    }
                }
                Err(error) => sink.put(format!("Request log error: {}\n", error.message()).as_bytes())?,
            }
            sink.put(format!("==== END {place}").as_bytes())?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(words: &[&str]) -> Args {
        let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
        crate::cli::flags::parse(&crate::cli::verbs::flags_of("cluster-info dump"), &words).unwrap()
    }

    #[test]
    fn defaults_to_json() {
        assert_eq!(form(&args(&[])).unwrap(), (OutputFormat::Json, ".json"));
        assert_eq!(form(&args(&["-oyaml"])).unwrap(), (OutputFormat::Yaml, ".yaml"));
        assert_eq!(form(&args(&["-o", "jsonpath={.kind}"])).unwrap().1, ".txt");
    }

    #[test]
    fn creates_parent_directories() {
        let dir = tempfile::tempdir().unwrap();
        Sink::open(Some(dir.path()), "shop/web/logs.txt").unwrap().put(b"x").unwrap();
        assert_eq!(fs::read(dir.path().join("shop/web/logs.txt")).unwrap(), b"x");
    }
}
