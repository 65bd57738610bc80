//! Completes the names of nodes, namespaces, pods and PersistentVolumeClaims.
//!
//! An argument is recognized by its ID or value name, in every command that has `--kubeconfig`.

use super::CommandLine;
use clap::{Arg, Command};
use http::Request;
use http::header::ACCEPT;
use membership::kubeconfig;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

/// The shell accepts no input while it waits.
const TIMEOUT: Duration = Duration::from_secs(2);
const METADATA_ONLY: &str = "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

pub(super) struct NameQuery {
    kubeconfig: PathBuf,
    context: Option<String>,
    /// The API path of the list.
    path: String,
    /// The partial word: NAME or NAMESPACE/NAME.
    prefix: String,
}

impl NameQuery {
    /// `None` if the last word is not the name of an object. `command` must be built.
    pub(super) fn new(command: &Command, words: &[String]) -> Option<Self> {
        let (prefix, before) = words.split_last().filter(|(prefix, _)| !prefix.starts_with('-'))?;
        let line = CommandLine::parse(command, before);
        let argument = line.pending.or_else(|| line.command.get_positionals().nth(line.positional_count))?;
        let resource = resource(argument)?;

        let namespace = match (resource, prefix.split_once('/')) {
            ("persistentvolumeclaims", Some((namespace, _))) => Some(namespace.to_owned()),
            (_, Some(_)) => return None,
            ("nodes" | "namespaces", None) => None,
            (_, None) => line.value("namespace"),
        };
        let path = match namespace {
            Some(namespace) => format!("/api/v1/namespaces/{namespace}/{resource}"),
            None => format!("/api/v1/{resource}"),
        };

        let kubeconfig = PathBuf::from(line.value("kubeconfig")?);
        Some(Self { kubeconfig, context: line.value("context"), path, prefix: prefix.clone() })
    }

    /// The matching names, or nothing if the request fails.
    pub(super) async fn run(&self) -> Vec<String> {
        match tokio::time::timeout(TIMEOUT, Box::pin(self.list())).await {
            Ok(Ok(list)) => self.matching_names(&list),
            _ => Vec::new(),
        }
    }

    async fn list(&self) -> anyhow::Result<Value> {
        kubeconfig::select_context(self.context.clone());
        let connection = kubeconfig::load(&self.kubeconfig)?;
        let client = client::https(connection.into_https())?;

        let request = Request::get(self.path.as_str()).header(ACCEPT, METADATA_ONLY).body(Vec::<u8>::new())?;
        Ok(client.request::<Value>(request).await?)
    }

    fn matching_names(&self, list: &Value) -> Vec<String> {
        let qualifier = self.prefix.split_once('/').map(|(namespace, _)| format!("{namespace}/")).unwrap_or_default();
        let items = list["items"].as_array().into_iter().flatten();
        let names = items.filter_map(|item| item["metadata"]["name"].as_str());

        let mut found: Vec<String> = names.map(|name| format!("{qualifier}{name}")).collect();
        found.retain(|name| name.starts_with(&self.prefix));
        found.sort();
        found.dedup();
        found
    }
}

/// The resource whose names the argument takes.
fn resource(argument: &Arg) -> Option<&'static str> {
    let value_name = argument.get_value_names().and_then(|names| names.first()).map(|name| name.as_str());

    match (argument.get_id().as_str(), value_name) {
        ("node", _) | (_, Some("NODE")) => Some("nodes"),
        ("namespace", _) | (_, Some("NAMESPACE")) => Some("namespaces"),
        ("pod", _) => Some("pods"),
        ("pvc", _) => Some("persistentvolumeclaims"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::Cli;
    use clap::CommandFactory;
    use serde_json::json;

    fn query(line: &str) -> Option<NameQuery> {
        let mut command = Cli::command();
        command.build();

        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        NameQuery::new(&command, &words)
    }

    #[test]
    fn lists_the_resource_that_the_argument_names() {
        for (line, path) in [
            ("volume move ", "namespaces/default/persistentvolumeclaims"),
            ("volume verify -n lab h", "namespaces/lab/persistentvolumeclaims"),
            ("volume resolve --namespace=lab ", "namespaces/lab/persistentvolumeclaims"),
            ("volume replicate lab/", "namespaces/lab/persistentvolumeclaims"),
            ("volume move homes --to ", "nodes"),
            ("volume rm ", "nodes"),
            ("top -n ", "namespaces"),
            ("top -n lab --node ", "nodes"),
            ("top --pod ", "pods"),
            ("node exclude ", "nodes"),
        ] {
            assert_eq!(query(line).unwrap().path, format!("/api/v1/{path}"), "{line}");
        }

        for line in ["volume ", "volume move --", "volume move homes ", "volume rm a ", "top --since "] {
            assert!(query(line).is_none(), "{line}");
        }
    }

    #[test]
    fn uses_the_selected_cluster_and_keeps_the_namespace_in_the_word() {
        let query = query("volume move --kubeconfig /a --context = b lab/h").unwrap();
        let list = json!({"items": [{"metadata": {"name": "data"}}, {"metadata": {"name": "homes"}}]});

        assert_eq!(query.kubeconfig.to_str(), Some("/a"));
        assert_eq!(query.context.as_deref(), Some("b"));
        assert_eq!(query.matching_names(&list), ["lab/homes"]);
    }
}
