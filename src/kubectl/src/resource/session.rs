//! The state of a running command: its arguments, its API client, and the resolution of arguments to objects.

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::OnceCell;

use crate::cli::flags::Args;
use crate::configuration::kubeconfig::{Config, RestConfig};
use crate::error::{Error, Result, aggregate, local_error};
use crate::resource::manifests;
use crate::resource::resources::{self, Resource};
use crate::transport::api::{ApiClient, ApiRequest, DISCOVERY, METADATA_ONLY, empty_name_error, segment, with_query};

/// The default page size for lists.
const DEFAULT_CHUNK_SIZE: &str = "500";

pub(crate) struct Session {
    pub(crate) args: Args,
    pub(crate) api: ApiClient,
    built_in: Vec<Resource>,
    /// All resources from discovery, fetched on first use.
    all: OnceCell<Vec<Resource>>,
    /// Errors that did not stop the command.
    deferred_errors: Mutex<Vec<Error>>,
}

/// A reference to one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) resource: Resource,
    /// Empty for cluster-scoped objects.
    pub(crate) namespace: String,
    pub(crate) name: String,
}

/// What the arguments select: one object, or all objects of a resource.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Selection {
    One(Target),
    All(Resource),
}

impl Target {
    pub(crate) fn path(&self) -> String {
        format!("{}/{}", self.resource.path(Some(&self.namespace)), segment(&self.name))
    }

    /// Formats as `deployment.apps/web`. Some objects, such as reviews, have no name.
    pub(crate) fn display_name(&self) -> String {
        let name = if self.name.is_empty() { "<unknown>" } else { &self.name };
        format!("{}/{name}", self.resource.qualified_kind())
    }
}

impl Session {
    pub(crate) fn start(args: Args) -> Result<Self> {
        let rest_config =
            if args.on("local") { RestConfig::offline(&args) } else { Config::load(&args)?.rest_config(&args)? };
        Self::new(rest_config, args)
    }

    /// Like [`Session::start`], for a command that may not need a cluster. Without a usable kubeconfig, only requests
    /// fail. As in upstream kubectl, the file that `--kubeconfig` names must be readable.
    pub(crate) fn start_with_optional_cluster(args: Args) -> Result<Self> {
        let config = match Config::load(&args) {
            Err(error) if args.non_empty("kubeconfig").is_some() => return Err(error),
            config => config,
        };
        match config.and_then(|config| config.rest_config(&args)) {
            Ok(rest_config) => Self::new(rest_config, args),
            Err(error) => {
                let mut session = Self::new(RestConfig::offline(&args), args)?;
                session.api.config_error = Some(error.message());
                Ok(session)
            }
        }
    }

    fn new(rest_config: RestConfig, args: Args) -> Result<Self> {
        let api = ApiClient::new(rest_config, &args)?;
        Ok(Self { args, api, built_in: resources::built_in(), all: OnceCell::new(), deferred_errors: Mutex::default() })
    }

    /// Defers an error for one object to the end, so that the other objects are still processed. A closed output pipe
    /// aborts at once.
    pub(crate) fn defer_error(&self, done: Result<()>) -> Result<()> {
        match done {
            Err(error @ (Error::Local(_) | Error::Server { .. })) => {
                self.deferred_errors.lock().push(error);
                Ok(())
            }
            other => other,
        }
    }

    /// Fails if any error was deferred. For operations that apply to all objects or none.
    pub(crate) fn require_no_errors<T>(&self, found: T) -> Result<T> {
        let is_whole = self.deferred_errors.lock().is_empty();
        if is_whole { Ok(found) } else { Err(Error::Exit(1)) }
    }

    /// The command's final result, including deferred errors.
    pub(crate) fn finish(&self, outcome: Result<()>) -> Result<()> {
        let mut failures = std::mem::take(&mut *self.deferred_errors.lock());
        let status = match outcome {
            Err(Error::Exit(status)) => Some(status),
            Err(error) => {
                failures.push(error);
                None
            }
            Ok(()) => None,
        };
        match (aggregate(failures), status) {
            (result, None) => result,
            (result, Some(status)) => {
                if let Err(error @ (Error::Local(_) | Error::Server { .. })) = result {
                    eprintln!("{error}");
                }
                Err(Error::Exit(status))
            }
        }
    }

    /// Rejects object names combined with `--all-namespaces`.
    pub(crate) fn in_one_namespace(&self, choices: Vec<Selection>) -> Result<Vec<Selection>> {
        let is_named = |choice: &Selection| matches!(choice, Selection::One(target) if target.resource.namespaced);
        if self.args.on("all-namespaces") && choices.iter().any(is_named) {
            return Err(local_error("a resource cannot be retrieved by name across all namespaces"));
        }
        Ok(choices)
    }

    /// All resources from discovery.
    pub(crate) async fn all_resources(&self) -> Result<&[Resource]> {
        let send_request = async {
            let mut found = Vec::new();
            for path in ["/api", "/apis"] {
                found.extend(resources::discovered(&self.api.json(ApiRequest::get(path).accept(DISCOVERY)).await?));
            }
            Ok::<_, Error>(found)
        };
        self.all.get_or_try_init(|| Box::pin(send_request)).await.map(Vec::as_slice)
    }

    pub(crate) async fn resource(&self, name: &str) -> Result<Resource> {
        if let Some(known) = resources::find(&self.built_in, name) {
            return Ok(known.clone());
        }
        let all = self.all_resources().await?;
        let missing = || local_error(format!("the server doesn't have a resource type \"{name}\""));
        let found = resources::find(all, name).ok_or_else(missing)?;
        for other in resources::short_name_conflicts(all, found, name) {
            eprintln!("Warning: short name \"{name}\" could also match lower priority resource {other}");
        }
        Ok(found.clone())
    }

    /// Looks up a built-in resource.
    pub(crate) fn built_in_resource(&self, name: &str) -> Result<Resource> {
        resources::find(&self.built_in, name)
            .cloned()
            .ok_or_else(|| local_error(format!("unknown resource type \"{name}\"")))
    }

    /// Looks up the resource for a manifest's apiVersion and kind.
    pub(crate) async fn resource_of(&self, api_version: &str, kind: &str) -> Result<Resource> {
        let (group, version) = objects::kinds::split_api_version(api_version);
        let fits = |row: &&Resource| row.group == group && row.version == version && row.kind == kind;
        if let Some(known) = self.built_in.iter().find(fits) {
            return Ok(known.clone());
        }
        if self.args.on("local") {
            let [group, version, kind] = [group, version, kind].map(str::to_owned);
            return Ok(Resource {
                plural: format!("{}s", kind.to_lowercase()),
                group,
                version,
                kind,
                ..Resource::default()
            });
        }
        let found = self.all_resources().await?.iter().find(fits).cloned();
        let missing = || {
            local_error(format!(
                "no matches for kind \"{kind}\" in version \"{api_version}\"\nensure CRDs are installed first"
            ))
        };
        found.ok_or_else(missing)
    }

    /// Resolves a type argument, which may be a comma-separated list or a category such as `all`.
    async fn types(&self, word: &str) -> Result<Vec<Resource>> {
        let mut types = Vec::new();
        for name in word.split(',').filter(|name| !name.is_empty()) {
            if resources::find(&self.built_in, name).is_some() {
                types.push(self.resource(name).await?);
                continue;
            }
            let lower = name.to_lowercase();
            let in_category =
                |row: &&Resource| row.categories.contains(&lower) && row.verbs.iter().any(|verb| verb == "list");
            let mut members: Vec<Resource> = Vec::new();
            for row in self.all_resources().await?.iter().filter(in_category) {
                // Keep only the preferred version of each resource.
                if !members.iter().any(|member| member.plural == row.plural && member.group == row.group) {
                    members.push(row.clone());
                }
            }
            if members.is_empty() {
                members.push(self.resource(name).await?);
            }
            types.append(&mut members);
        }
        Ok(types)
    }

    pub(crate) fn target(&self, resource: Resource, name: &str) -> Target {
        let namespace = if resource.namespaced { self.api.namespace.clone() } else { String::new() };
        Target { resource, namespace, name: name.to_owned() }
    }

    /// The path of the object, or of the subresource in `--subresource`.
    pub(crate) fn path(&self, target: &Target) -> String {
        let part = self.args.text("subresource").map(|part| format!("/{part}")).unwrap_or_default();
        format!("{}{part}", target.path())
    }

    /// The field manager: `--field-manager`, or else the command's default.
    pub(crate) fn field_manager<'s>(&'s self, verb: &'s str) -> &'s str {
        self.args.text("field-manager").unwrap_or(verb)
    }

    /// Rejects names combined with a selector, which would be ignored.
    pub(crate) fn names_or_selector(&self, words: &[String]) -> Result<()> {
        if selects(&self.args) && has_names(words) {
            return Err(local_error("name cannot be provided when a selector is specified"));
        }
        Ok(())
    }

    /// Parses `TYPE[,TYPE] [NAME…]` or `TYPE/NAME…`.
    pub(crate) async fn parse_selections(&self, words: &[String]) -> Result<Vec<Selection>> {
        let Some(first) = words.first() else { return Ok(Vec::new()) };
        let mut choices = Vec::new();
        if first.contains('/') {
            for word in words {
                let Some((kind, name)) =
                    word.split_once('/').filter(|(kind, name)| !kind.is_empty() && !name.is_empty())
                else {
                    return Err(local_error(format!(
                        "there is no need to specify a resource type as a separate argument when passing arguments in resource/name form: {word:?} has no name"
                    )));
                };
                choices.push(Selection::One(self.target(self.resource(kind).await?, name)));
            }
            return Ok(choices);
        }
        if words.iter().any(|word| word.contains('/')) {
            return Err(local_error(
                "there is no need to specify a resource type as a separate argument when passing arguments in \
                resource/name form (e.g. 'kubectl get resource/<resource_name>' instead of 'kubectl get resource \
                resource/<resource_name>'",
            ));
        }
        if words[1..].iter().any(String::is_empty) {
            return Err(empty_name_error());
        }
        for resource in self.types(first).await? {
            if words.len() == 1 {
                choices.push(Selection::All(resource));
            } else {
                choices.extend(words[1..].iter().map(|name| Selection::One(self.target(resource.clone(), name))));
            }
        }
        Ok(choices)
    }

    /// The namespace for lists, or `None` for all namespaces.
    pub(crate) fn scope(&self) -> Option<&str> {
        (!self.args.on("all-namespaces")).then_some(self.api.namespace.as_str())
    }

    /// The list path, with the selectors from the flags.
    pub(crate) fn list_path(&self, resource: &Resource) -> String {
        let selector = |name| self.args.text(name).unwrap_or_default();
        let pairs = [("labelSelector", selector("selector")), ("fieldSelector", selector("field-selector"))];
        with_query(&resource.path(self.scope()), &pairs)
    }

    /// Lists all objects, page by page.
    pub(crate) async fn list(&self, path: &str, accept: &'static str) -> Result<Vec<Value>> {
        self.list_at(path, accept).await.map(|(items, _)| items)
    }

    /// Also returns the list's resourceVersion, for starting a watch. The newest object's resourceVersion may already
    /// be compacted.
    pub(crate) async fn list_at(&self, path: &str, accept: &'static str) -> Result<(Vec<Value>, String)> {
        let (mut items, mut next) = (Vec::new(), String::new());
        let size = self.args.text("chunk-size").map_or(DEFAULT_CHUNK_SIZE, |size| if size == "0" { "" } else { size });
        loop {
            let page = with_query(path, &[("limit", size), ("continue", &next)]);
            let mut response = self.api.json(ApiRequest::get(page).accept(accept)).await?;
            if let Value::Array(mut more) = response["items"].take() {
                items.append(&mut more);
            }
            match response["metadata"]["continue"].as_str() {
                Some(more) if !more.is_empty() => more.clone_into(&mut next),
                _ => {
                    let version = response["metadata"]["resourceVersion"].as_str().unwrap_or_default();
                    return Ok((items, version.to_owned()));
                }
            }
        }
    }

    /// Resolves arguments or manifests to objects. A type without names needs a selector or `--all`, unless `allow_all`
    /// is set.
    pub(crate) async fn targets(&self, words: &[String], allow_all: bool) -> Result<Vec<Target>> {
        if manifests::are_given(&self.args) {
            return manifests::targets(self).await;
        }
        let mut targets = Vec::new();
        for choice in self.in_one_namespace(self.parse_selections(words).await?)? {
            match choice {
                Selection::One(target) => targets.push(target),
                Selection::All(resource) if allow_all => targets.append(&mut self.members(&resource).await?),
                Selection::All(resource) => targets.append(&mut self.selected(&resource).await?),
            }
        }
        if words.is_empty() {
            return Err(local_error(
                "You must provide one or more resources by argument or filename.\nExample resource specifications include:\n   '-f rsrc.yaml'\n   '--filename=rsrc.json'\n   '<resource> <name>'\n   '<resource>'",
            ));
        }
        Ok(targets)
    }

    /// The objects that a selector or `--all` selects. Fails if neither is set.
    pub(crate) async fn selected(&self, resource: &Resource) -> Result<Vec<Target>> {
        if !selects(&self.args) && !self.args.on("all") {
            return Err(local_error("resource(s) were provided, but no name was specified"));
        }
        self.members(resource).await
    }

    /// All objects of a resource that match the selectors.
    async fn members(&self, resource: &Resource) -> Result<Vec<Target>> {
        let heads = self.list(&self.list_path(resource), METADATA_ONLY).await?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let target = |head: &Value| Target {
            resource: resource.clone(),
            namespace: text(&head["metadata"]["namespace"]),
            name: text(&head["metadata"]["name"]),
        };
        Ok(heads.iter().map(target).collect())
    }

    /// Fetches the objects, deferring errors for missing ones. With `--local`, returns the manifests without contacting
    /// a server.
    pub(crate) async fn objects(&self, words: &[String], allow_all: bool) -> Result<Vec<(Target, Value)>> {
        let mut objects = Vec::new();
        if self.args.on("local") {
            if !words.is_empty() {
                return Err(local_error("--local does not contact a server: specify the objects with -f"));
            }
            for manifest in manifests::load(self).await? {
                objects.push((manifest.target(self).await?, manifest.object));
            }
            return Ok(objects);
        }
        for target in self.targets(words, allow_all).await? {
            match self.api.json(ApiRequest::get(target.path())).await {
                Ok(object) => objects.push((target, object)),
                Err(error) => self.defer_error(Err(error))?,
            }
        }
        Ok(objects)
    }
}

/// Whether a selector is set. An empty one, such as an unset shell variable, does not count, because it would match
/// every object.
fn selects(args: &Args) -> bool {
    ["selector", "field-selector"].iter().any(|name| args.non_empty(name).is_some())
}

fn has_names(words: &[String]) -> bool {
    words.len() > 1 || words.iter().any(|word| word.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_without_name_is_rejected() {
        let named = |line: &str| has_names(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
        assert!(named("pod a") && named("pod/a"));
        assert!(!named("pods,services") && !named(""));
    }

    #[test]
    fn one_error_does_not_stop_other_objects() {
        let flags = crate::cli::verbs::flags_of("label");
        let args = |line: &str| crate::cli::flags::parse(&flags, &[line.to_owned(), "-A".to_owned()]).unwrap();
        let session = || Session::start(args("--local")).unwrap();
        assert!(session().finish(Ok(())).is_ok());
        let failing = session();
        failing.defer_error(Err(local_error("first"))).unwrap();
        assert!(failing.require_no_errors(()).is_err(), "what is done to all or none is not done");
        assert_eq!(failing.finish(Ok(())).unwrap_err().to_string(), "error: first");
        failing.defer_error(Err(local_error("second"))).unwrap();
        assert!(matches!(failing.finish(Err(Error::Exit(2))), Err(Error::Exit(2))));
        assert!(matches!(failing.defer_error(Err(Error::Exit(141))), Err(Error::Exit(141))), "nobody reads on");
        let pod = failing.target(failing.built_in_resource("pods").unwrap(), "a");
        assert!(failing.in_one_namespace(vec![Selection::One(pod)]).is_err());
        let node = failing.target(failing.built_in_resource("nodes").unwrap(), "");
        assert_eq!(node.display_name(), "node/<unknown>");
        assert!(failing.in_one_namespace(vec![Selection::One(node)]).is_ok());
    }

    #[test]
    fn an_empty_selector_selects_nothing() {
        let given = |words: &[&str]| {
            let words: Vec<_> = words.iter().map(|word| (*word).to_owned()).collect();
            selects(&crate::cli::flags::parse(&crate::cli::verbs::flags_of("delete"), &words).unwrap())
        };
        assert!(given(&["pods", "-l", "app=web"]) && given(&["pods", "--field-selector=metadata.name=a"]));
        assert!(!given(&["pods", "-l", ""]) && !given(&["pods", "--selector="]) && !given(&["pods"]));
    }
}
