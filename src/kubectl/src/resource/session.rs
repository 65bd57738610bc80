//! One command under way: its arguments, the cluster, and the objects that its words mean.

use std::sync::{Mutex, PoisonError};

use serde_json::Value;
use tokio::sync::OnceCell;

use crate::cli::flags::Args;
use crate::configuration::kubeconfig::{Config, Place};
use crate::error::{Error, Result, several, told};
use crate::resource::manifests;
use crate::resource::resources::{self, Resource};
use crate::transport::api::{Api, Call, DISCOVERY, HEADS, nameless, segment, with_query};

/// Objects of a long list that are asked for at once.
const PAGE: &str = "500";

pub(crate) struct Session {
    pub(crate) args: Args,
    pub(crate) api: Api,
    built_in: Vec<Resource>,
    /// All kinds, once somebody had to ask for them.
    all: OnceCell<Vec<Resource>>,
    /// What went wrong, and kept nothing else from being done.
    skipped: Mutex<Vec<Error>>,
}

/// One object by its name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Target {
    pub(crate) resource: Resource,
    /// Empty for objects without one.
    pub(crate) namespace: String,
    pub(crate) name: String,
}

/// What words mean: objects by name, or all of a kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Choice {
    One(Target),
    All(Resource),
}

impl Target {
    pub(crate) fn path(&self) -> String {
        format!("{}/{}", self.resource.path(Some(&self.namespace)), segment(&self.name))
    }

    /// `deployment.apps/web`. Some objects, such as reviews, have no name.
    pub(crate) fn shown(&self) -> String {
        let name = if self.name.is_empty() { "<unknown>" } else { &self.name };
        format!("{}/{name}", self.resource.word())
    }
}

impl Session {
    pub(crate) fn start(args: Args) -> Result<Self> {
        let place = if args.on("local") { Place::nowhere(&args) } else { Config::load(&args)?.place(&args)? };
        let api = Api::new(place, &args)?;
        Ok(Self { args, api, built_in: resources::built_in(), all: OnceCell::new(), skipped: Mutex::default() })
    }

    /// A failure with one object keeps no other from its turn, and is told at the end. Where the output has no reader, all ends.
    pub(crate) fn go_on(&self, done: Result<()>) -> Result<()> {
        match done {
            Err(error @ (Error::Told(_) | Error::Server { .. })) => {
                self.skipped.lock().unwrap_or_else(PoisonError::into_inner).push(error);
                Ok(())
            }
            other => other,
        }
    }

    /// What is found, for work that is done to all or to none.
    pub(crate) fn whole<T>(&self, found: T) -> Result<T> {
        let is_whole = self.skipped.lock().unwrap_or_else(PoisonError::into_inner).is_empty();
        if is_whole { Ok(found) } else { Err(Error::Exit(1)) }
    }

    /// How the command ends, with all that went wrong on the way.
    pub(crate) fn end(&self, outcome: Result<()>) -> Result<()> {
        let mut failures = std::mem::take(&mut *self.skipped.lock().unwrap_or_else(PoisonError::into_inner));
        let status = match outcome {
            Err(Error::Exit(status)) => Some(status),
            Err(error) => {
                failures.push(error);
                None
            }
            Ok(()) => None,
        };
        match (several(failures), status) {
            (told, None) => told,
            (told, Some(status)) => {
                if let Err(error @ (Error::Told(_) | Error::Server { .. })) = told {
                    eprintln!("{error}");
                }
                Err(Error::Exit(status))
            }
        }
    }

    /// Names mean something in one namespace only.
    pub(crate) fn in_one_namespace(&self, choices: Vec<Choice>) -> Result<Vec<Choice>> {
        let is_named = |choice: &Choice| matches!(choice, Choice::One(target) if target.resource.namespaced);
        if self.args.on("all-namespaces") && choices.iter().any(is_named) {
            return Err(told("a resource cannot be retrieved by name across all namespaces"));
        }
        Ok(choices)
    }

    /// What the server lists.
    pub(crate) async fn all_resources(&self) -> Result<&[Resource]> {
        let ask = async {
            let mut found = Vec::new();
            for path in ["/api", "/apis"] {
                found.extend(resources::discovered(&self.api.json(Call::get(path).accept(DISCOVERY)).await?));
            }
            Ok::<_, Error>(found)
        };
        self.all.get_or_try_init(|| Box::pin(ask)).await.map(Vec::as_slice)
    }

    pub(crate) async fn resource(&self, name: &str) -> Result<Resource> {
        if let Some(known) = resources::find(&self.built_in, name) {
            return Ok(known.clone());
        }
        let all = self.all_resources().await?;
        let missing = || told(format!("the server doesn't have a resource type \"{name}\""));
        let found = resources::find(all, name).ok_or_else(missing)?;
        for other in resources::namesakes(all, found, name) {
            eprintln!("Warning: short name \"{name}\" could also match lower priority resource {other}");
        }
        Ok(found.clone())
    }

    /// A kind that every server has.
    pub(crate) fn known(&self, name: &str) -> Result<Resource> {
        resources::find(&self.built_in, name).cloned().ok_or_else(|| told(format!("unknown resource type \"{name}\"")))
    }

    /// Of an object that a file holds.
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
            told(format!(
                "no matches for kind \"{kind}\" in version \"{api_version}\"\nensure CRDs are installed first"
            ))
        };
        found.ok_or_else(missing)
    }

    /// Types of one word: several with commas, and categories such as `all`.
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
                // Of a kind that has several versions, the preferred one.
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

    /// Where the object is, or that of its subresources which the command names.
    pub(crate) fn path(&self, target: &Target) -> String {
        let part = self.args.text("subresource").map(|part| format!("/{part}")).unwrap_or_default();
        format!("{}{part}", target.path())
    }

    /// Under which name fields are set: by `--field-manager`, or else that of the verb.
    pub(crate) fn manager<'s>(&'s self, verb: &'s str) -> &'s str {
        self.args.text("field-manager").unwrap_or(verb)
    }

    /// Names beside a selector are refused: the selector would count for nothing.
    pub(crate) fn names_or_selector(&self, words: &[String]) -> Result<()> {
        if selects(&self.args) && has_names(words) {
            return Err(told("name cannot be provided when a selector is specified"));
        }
        Ok(())
    }

    /// `TYPE[,TYPE] [NAME…]`, or `TYPE/NAME…`.
    pub(crate) async fn choices(&self, words: &[String]) -> Result<Vec<Choice>> {
        let Some(first) = words.first() else { return Ok(Vec::new()) };
        let mut choices = Vec::new();
        if first.contains('/') {
            for word in words {
                let Some((kind, name)) =
                    word.split_once('/').filter(|(kind, name)| !kind.is_empty() && !name.is_empty())
                else {
                    return Err(told(format!(
                        "there is no need to specify a resource type as a separate argument when passing arguments in resource/name form: {word:?} has no name"
                    )));
                };
                choices.push(Choice::One(self.target(self.resource(kind).await?, name)));
            }
            return Ok(choices);
        }
        if words.iter().any(|word| word.contains('/')) {
            return Err(told(
                "there is no need to specify a resource type as a separate argument when passing arguments in \
                resource/name form (e.g. 'kubectl get resource/<resource_name>' instead of 'kubectl get resource \
                resource/<resource_name>'",
            ));
        }
        if words[1..].iter().any(String::is_empty) {
            return Err(nameless());
        }
        for resource in self.types(first).await? {
            if words.len() == 1 {
                choices.push(Choice::All(resource));
            } else {
                choices.extend(words[1..].iter().map(|name| Choice::One(self.target(resource.clone(), name))));
            }
        }
        Ok(choices)
    }

    /// The namespace that lists are of; `None` for all of them.
    pub(crate) fn scope(&self) -> Option<&str> {
        (!self.args.on("all-namespaces")).then_some(self.api.namespace.as_str())
    }

    /// Where a list is, with the selectors that are given.
    pub(crate) fn list_path(&self, resource: &Resource) -> String {
        let selector = |name| self.args.text(name).unwrap_or_default();
        let pairs = [("labelSelector", selector("selector")), ("fieldSelector", selector("field-selector"))];
        with_query(&resource.path(self.scope()), &pairs)
    }

    /// Whole lists, page by page.
    pub(crate) async fn list(&self, path: &str, accept: &'static str) -> Result<Vec<Value>> {
        self.list_at(path, accept).await.map(|(items, _)| items)
    }

    /// The same with the list's version, from which a watch goes on. That of its newest object may be forgotten already.
    pub(crate) async fn list_at(&self, path: &str, accept: &'static str) -> Result<(Vec<Value>, String)> {
        let (mut items, mut next) = (Vec::new(), String::new());
        let size = self.args.text("chunk-size").map_or(PAGE, |size| if size == "0" { "" } else { size });
        loop {
            let page = with_query(path, &[("limit", size), ("continue", &next)]);
            let mut answer = self.api.json(Call::get(page).accept(accept)).await?;
            if let Value::Array(mut more) = answer["items"].take() {
                items.append(&mut more);
            }
            match answer["metadata"]["continue"].as_str() {
                Some(more) if !more.is_empty() => more.clone_into(&mut next),
                _ => {
                    let version = answer["metadata"]["resourceVersion"].as_str().unwrap_or_default();
                    return Ok((items, version.to_owned()));
                }
            }
        }
    }

    /// The objects that words or files mean, by name. Lists need a selector or `--all`, unless `freely`.
    pub(crate) async fn targets(&self, words: &[String], freely: bool) -> Result<Vec<Target>> {
        if manifests::are_named(&self.args) {
            return manifests::targets(self).await;
        }
        let mut targets = Vec::new();
        for choice in self.in_one_namespace(self.choices(words).await?)? {
            match choice {
                Choice::One(target) => targets.push(target),
                Choice::All(resource) if freely => targets.append(&mut self.members(&resource).await?),
                Choice::All(resource) => targets.append(&mut self.selected(&resource).await?),
            }
        }
        if words.is_empty() {
            return Err(told(
                "You must provide one or more resources by argument or filename.\nExample resource specifications include:\n   '-f rsrc.yaml'\n   '--filename=rsrc.json'\n   '<resource> <name>'\n   '<resource>'",
            ));
        }
        Ok(targets)
    }

    /// Those that a selector or `--all` means: without either it is an error.
    pub(crate) async fn selected(&self, resource: &Resource) -> Result<Vec<Target>> {
        if !selects(&self.args) && !self.args.on("all") {
            return Err(told("resource(s) were provided, but no name was specified"));
        }
        self.members(resource).await
    }

    /// All objects of a kind that are selected.
    async fn members(&self, resource: &Resource) -> Result<Vec<Target>> {
        let heads = self.list(&self.list_path(resource), HEADS).await?;
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let target = |head: &Value| Target {
            resource: resource.clone(),
            namespace: text(&head["metadata"]["namespace"]),
            name: text(&head["metadata"]["name"]),
        };
        Ok(heads.iter().map(target).collect())
    }

    /// The objects themselves. Those that are not there are told at the end. With `--local` they are those of files, and no server is asked.
    pub(crate) async fn objects(&self, words: &[String], freely: bool) -> Result<Vec<(Target, Value)>> {
        let mut objects = Vec::new();
        if self.args.on("local") {
            if !words.is_empty() {
                return Err(told("with --local no server is asked: name files with -f"));
            }
            for manifest in manifests::load(self).await? {
                objects.push((manifest.target(self).await?, manifest.object));
            }
            return Ok(objects);
        }
        for target in self.targets(words, freely).await? {
            match self.api.json(Call::get(target.path())).await {
                Ok(object) => objects.push((target, object)),
                Err(error) => self.go_on(Err(error))?,
            }
        }
        Ok(objects)
    }
}

/// Whether there is a selector. An empty one, of a variable that is not set, say, would mean every object, and counts for none.
fn selects(args: &Args) -> bool {
    ["selector", "field-selector"].iter().any(|name| args.filled(name).is_some())
}

fn has_names(words: &[String]) -> bool {
    words.len() > 1 || words.iter().any(|word| word.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_type_alone_names_nothing() {
        let named = |line: &str| has_names(&line.split_whitespace().map(str::to_owned).collect::<Vec<_>>());
        assert!(named("pod a") && named("pod/a"));
        assert!(!named("pods,services") && !named(""));
    }

    #[test]
    fn one_failure_keeps_nothing_else_from_being_done() {
        let flags = crate::cli::verbs::flags_of("label");
        let args = |line: &str| crate::cli::flags::parse(&flags, &[line.to_owned(), "-A".to_owned()]).unwrap();
        let session = || Session::start(args("--local")).unwrap();
        assert!(session().end(Ok(())).is_ok());
        let failing = session();
        failing.go_on(Err(told("first"))).unwrap();
        assert!(failing.whole(()).is_err(), "what is done to all or none is not done");
        assert_eq!(failing.end(Ok(())).unwrap_err().to_string(), "error: first");
        failing.go_on(Err(told("second"))).unwrap();
        assert!(matches!(failing.end(Err(Error::Exit(2))), Err(Error::Exit(2))));
        assert!(matches!(failing.go_on(Err(Error::Exit(141))), Err(Error::Exit(141))), "nobody reads on");
        let pod = failing.target(failing.known("pods").unwrap(), "a");
        assert!(failing.in_one_namespace(vec![Choice::One(pod)]).is_err());
        let node = failing.target(failing.known("nodes").unwrap(), "");
        assert_eq!(node.shown(), "node/<unknown>");
        assert!(failing.in_one_namespace(vec![Choice::One(node)]).is_ok());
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
