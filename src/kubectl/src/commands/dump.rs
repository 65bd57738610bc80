//! `kubectl cluster-info dump`: nodes, and of some namespaces the workloads, their events and all logs; for somebody who is to find out
//! what is wrong.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use serde_json::{Value, json};

use crate::cli::flags::Args;
use crate::error::Result;
use crate::printers::output::{Form, plain, put_bytes, say};
use crate::resource::pods;
use crate::resource::session::Session;
use crate::transport::api::{Call, JSON, segment, with_query};

/// Of each namespace: the kind, and upstream's name for its file.
const KINDS: [(&str, &str); 7] = [
    ("events", "events"),
    ("replicationcontrollers", "replication-controllers"),
    ("services", "services"),
    ("daemonsets.apps", "daemonsets"),
    ("deployments.apps", "deployments"),
    ("replicasets.apps", "replicasets"),
    ("pods", "pods"),
];

/// Where all of it goes: files in a folder, or standard output.
struct Dump<'s> {
    session: &'s Session,
    folder: Option<&'s Path>,
    form: Form,
    ending: &'static str,
}

/// One file, or standard output.
struct Sink(Option<File>);

impl Sink {
    fn open(folder: Option<&Path>, name: &str) -> Result<Self> {
        let Some(folder) = folder else { return Ok(Self(None)) };
        let path = folder.join(name);
        path.parent().map_or(Ok(()), fs::create_dir_all)?;
        Ok(Self(Some(File::create(path)?)))
    }

    fn put(&mut self, bytes: &[u8]) -> Result<()> {
        match &mut self.0 {
            Some(file) => Ok(file.write_all(bytes)?),
            None => put_bytes(bytes),
        }
    }
}

/// The form, and how names of its files end.
fn form(args: &Args) -> Result<(Form, &'static str)> {
    Ok(match args.filled("output") {
        None if !args.has("template") => (Form::Json, ".json"),
        Some("json") => (Form::Json, ".json"),
        Some("yaml") => (Form::Yaml, ".yaml"),
        _ => (Form::of(args)?, ".txt"),
    })
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let folder = args.filled("output-directory").filter(|folder| *folder != "-").map(Path::new);
    let (form, ending) = form(args)?;
    let dump = Dump { session, folder, form, ending };
    dump.list("nodes", "", "nodes").await?;
    for namespace in namespaces(session).await? {
        let mut pods = Vec::new();
        for (kind, name) in KINDS {
            // The last are the pods.
            pods = dump.list(kind, &namespace, &format!("{namespace}/{name}")).await?;
        }
        for pod in &pods {
            dump.logs(&namespace, pod).await?;
        }
    }
    folder.map_or(Ok(()), |folder| say(format!("Cluster info dumped to {}", folder.display())))
}

async fn namespaces(session: &Session) -> Result<Vec<String>> {
    let args = &session.args;
    if args.on("all-namespaces") {
        let all = session.list(&session.known("namespaces")?.path(None), JSON).await?;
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
    /// Writes all objects of a kind, and has them.
    async fn list(&self, kind: &str, namespace: &str, name: &str) -> Result<Vec<Value>> {
        let resource = self.session.known(kind)?;
        let found = self.session.list(&resource.path(Some(namespace)), JSON).await?;
        let items: Vec<Value> = found.into_iter().map(plain).collect();
        let list = json!({
            "apiVersion": resource.api_version(), "kind": format!("{}List", resource.kind), "metadata": {}, "items": items,
        });
        let text = if self.folder.is_some() { self.form.write(&list)? } else { self.form.document(&list)? };
        Sink::open(self.folder, &format!("{name}{}", self.ending))?.put(text.as_bytes())?;
        Ok(items)
    }

    /// Writes what the pod's containers wrote. A log that is not to be had is no reason to stop.
    async fn logs(&self, namespace: &str, pod: &Value) -> Result<()> {
        let name = pods::name(pod);
        let mut sink = Sink::open(self.folder, &format!("{namespace}/{name}/logs.txt"))?;
        let path = format!("{}/{}/log", self.session.known("pods")?.path(Some(namespace)), segment(name));
        for container in pods::containers(pod, &["initContainers", "containers"]) {
            let place = format!("logs for container {container} of pod {namespace}/{name} ====\n");
            sink.put(format!("==== START {place}").as_bytes())?;
            let log = with_query(&path, &[("container", container)]);
            match self.session.api.stream(Call::get(log).accept("*/*")).await {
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
    fn it_is_json_unless_another_form_is_asked_for() {
        assert_eq!(form(&args(&[])).unwrap(), (Form::Json, ".json"));
        assert_eq!(form(&args(&["-oyaml"])).unwrap(), (Form::Yaml, ".yaml"));
        assert_eq!(form(&args(&["-o", "jsonpath={.kind}"])).unwrap().1, ".txt");
    }

    #[test]
    fn files_are_made_with_their_folders() {
        let folder = tempfile::tempdir().unwrap();
        Sink::open(Some(folder.path()), "shop/web/logs.txt").unwrap().put(b"x").unwrap();
        assert_eq!(fs::read(folder.path().join("shop/web/logs.txt")).unwrap(), b"x");
    }
}
