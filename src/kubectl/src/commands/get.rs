//! `kubectl get`: prints server-side tables, or objects in the requested output format.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::error::{Error, Result, local_error};
use crate::printers::output::{OutputFormat, items, print_line, print_text, without_managed_fields};
use crate::printers::sort::order;
use crate::printers::table::{Columns, Header, TableOptions, aligned};
use crate::resource::manifests;
use crate::resource::resources::Resource;
use crate::resource::session::{Selection, Session};
use crate::resource::watch::{Event, Watch, path_of_one, with_timeout};
use crate::transport::api::{ApiRequest, JSON, TABLE, with_query};
use crate::transport::verbose::{self, REASONS};
use objects::jsonpath::Template;

async fn selections(session: &Session) -> Result<Vec<Selection>> {
    let args = &session.args;
    if manifests::are_given(args) {
        return Ok(manifests::targets(session).await?.into_iter().map(Selection::One).collect());
    }
    session.names_or_selector(&args.words)?;
    session.in_one_namespace(session.parse_selections(&args.words).await?)
}

/// Watches until `--request-timeout` expires, because a watch is a single request.
async fn watch_with_timeout(session: &Session, choices: &[Selection], form: &OutputFormat) -> Result<()> {
    if with_timeout(session.args.duration("request-timeout")?, follow(session, choices, form)).await?.is_none() {
        verbose::log_at(REASONS, || "the watch has ended: context deadline exceeded (--request-timeout)".to_owned());
    }
    Ok(())
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    if let Some(path) = args.text("raw") {
        return print_text(&String::from_utf8_lossy(&session.api.bytes(ApiRequest::get(path)).await?));
    }
    let choices = selections(session).await?;
    if choices.is_empty() {
        eprintln!(
            "You must specify the type of resource to get. Use \"kubectl api-resources\" for a complete list of supported resources.\n"
        );
        return Err(local_error(
            "Required resource not specified.\nUse \"kubectl explain <resource>\" for a detailed description of that resource (e.g. kubectl explain pods).\nSee 'kubectl get -h' for help and examples",
        ));
    }
    let form = OutputFormat::from_args(args)?;
    if args.on("watch") || args.on("watch-only") {
        if args.non_empty("sort-by").is_some() {
            eprintln!("warning: --watch requested, --sort-by will be ignored for watch events received");
        }
        return watch_with_timeout(session, &choices, &form).await;
    }
    if form.is_table() { tables(session, &choices, &form).await } else { objects(session, &choices, &form).await }
}

/// The resource and request path of a selection.
fn resource_and_path(session: &Session, choice: &Selection) -> (Resource, String) {
    match choice {
        Selection::One(target) => (target.resource.clone(), session.path(target)),
        Selection::All(resource) => (resource.clone(), session.list_path(resource)),
    }
}

fn sorting(session: &Session) -> Result<Option<Template>> {
    let path = session.args.text("sort-by").filter(|path| !path.is_empty());
    path.map(|path| Template::relaxed(path).map_err(local_error)).transpose()
}

fn sort(by: &Template, values: &mut [Value], object: impl Fn(&Value) -> &Value) {
    let key = |value: &Value| by.find(object(value)).ok().and_then(|found| found.first().map(|found| (*found).clone()));
    values.sort_by_cached_key(|value| SortKey(key(value)));
}

/// Sorts for `--sort-by`. A path that matches no object is an error, because it is probably a typo.
fn sorted(path: &str, by: &Template, values: &mut [Value], object: impl Fn(&Value) -> &Value) -> Result<()> {
    let is_there = |value: &Value| by.find(object(value)).is_ok_and(|found| !found.is_empty());
    if !values.is_empty() && !values.iter().any(is_there) {
        let path = path.trim_matches(['{', '}']).trim_start_matches('.');
        return Err(local_error(format!("couldn't find any field with path \"{{.{path}}}\" in the list of objects")));
    }
    let is_unsortable = |value: &Value| {
        by.find(object(value)).is_ok_and(|found| found.first().is_some_and(|key| key.is_object() || key.is_array()))
    };
    if values.iter().filter(|value| is_unsortable(value)).count() > 1 {
        return Err(local_error(format!("cannot sort by {path}: the field is a map or a list")));
    }
    sort(by, values, object);
    Ok(())
}

/// A value ordered as `--sort-by` requires.
#[derive(PartialEq)]
struct SortKey(Option<Value>);

impl Eq for SortKey {}

impl PartialOrd for SortKey {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for SortKey {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        order(self.0.as_ref(), other.0.as_ref())
    }
}

/// Errors for individual objects, which are reported after the results.
#[derive(Default)]
struct Failures(Option<Error>);

impl Failures {
    fn add(&mut self, error: Error, session: &Session) {
        if error.has_code(404) && session.args.on("ignore-not-found") {
            return;
        }
        if let Some(former) = self.0.replace(error) {
            eprintln!("{former}");
        }
    }

    fn end(self) -> Result<()> {
        self.0.map_or(Ok(()), Err)
    }
}

/// The rows of one resource type, which may come from several responses.
struct Block {
    resource: Resource,
    header: Header,
    rows: Vec<Value>,
}

async fn tables(session: &Session, choices: &[Selection], form: &OutputFormat) -> Result<()> {
    let wide = *form == OutputFormat::Table { wide: true };
    let (by, path) = (sorting(session)?, session.args.text("sort-by").unwrap_or_default());
    let (mut blocks, mut failures) = (Vec::<Block>::new(), Failures::default());
    for choice in choices {
        let (resource, path) = resource_and_path(session, choice);
        let path = if by.is_some() { with_query(&path, &[("includeObject", "Object")]) } else { path };
        let (table, rows) = match table(session, &path, matches!(choice, Selection::All(_))).await {
            Ok(table) => table,
            Err(error) => {
                failures.add(error, session);
                continue;
            }
        };
        match blocks.last_mut() {
            Some(last) if last.resource == resource => last.rows.extend(rows),
            _ => blocks.push(Block { resource, header: Header::from_table(&table, wide).unwrap_or_default(), rows }),
        }
    }
    let several = blocks.iter().any(|block| block.resource != blocks[0].resource);
    blocks.retain(|block| !block.rows.is_empty());
    if blocks.is_empty() && failures.0.is_none() && !session.args.on("ignore-not-found") {
        report_no_resources(session, choices);
    }
    let mut texts = Vec::new();
    for mut block in blocks {
        if let Some(by) = &by {
            sorted(path, by, &mut block.rows, |row| &row["object"])?;
        }
        let look = table_options(session, &block.resource, several, wide);
        let mut rows = if look.no_headers { Vec::new() } else { vec![block.header.line(&look)] };
        rows.extend(block.rows.iter().map(|row| block.header.row(row, &look)));
        texts.push(aligned(&rows));
    }
    print_text(&join_tables(&texts, session.args.on("no-headers")))?;
    failures.end()
}

/// Joins the tables of several kinds. A blank line separates them only if they have headers, so that scripts can read
/// headerless rows.
fn join_tables(texts: &[String], no_headers: bool) -> String {
    texts.join(if no_headers { "" } else { "\n" })
}

fn report_no_resources(session: &Session, choices: &[Selection]) {
    let namespaced = |choice: &Selection| match choice {
        Selection::One(target) => target.resource.namespaced,
        Selection::All(resource) => resource.namespaced,
    };
    match session.scope().filter(|_| choices.iter().any(namespaced)) {
        Some(namespace) => eprintln!("No resources found in {namespace} namespace."),
        None => eprintln!("No resources found"),
    }
}

fn table_options(session: &Session, resource: &Resource, several: bool, wide: bool) -> TableOptions {
    let args = &session.args;
    let prefix =
        if several || args.on("show-kind") { format!("{}/", resource.qualified_kind()) } else { String::new() };
    TableOptions {
        wide,
        no_headers: args.on("no-headers"),
        namespaces: resource.namespaced && args.on("all-namespaces"),
        prefix,
        all_labels: args.on("show-labels"),
        labels: args.listed("label-columns").into_iter().map(str::to_owned).collect(),
    }
}

/// The Accept header. With `--server-print=false` the server sends objects, and only names and ages are shown.
fn accepted(session: &Session) -> &'static str {
    if session.args.on_or("server-print", true) { TABLE } else { JSON }
}

/// Fetches a table and all its rows, page by page.
async fn table(session: &Session, path: &str, list: bool) -> Result<(Value, Vec<Value>)> {
    let size = session.args.text("chunk-size").unwrap_or("500");
    let size = if list && size != "0" { size } else { "" };
    let (mut rows, mut next) = (Vec::new(), String::new());
    loop {
        let page = with_query(path, &[("limit", size), ("continue", &next)]);
        let mut table = as_table(session.api.json(ApiRequest::get(page).accept(accepted(session))).await?);
        if let Value::Array(mut more) = table["rows"].take() {
            rows.append(&mut more);
        }
        match table["metadata"]["continue"].as_str() {
            Some(more) if !more.is_empty() => more.clone_into(&mut next),
            _ => return Ok((table, rows)),
        }
    }
}

/// Converts objects to a table of names and ages, because aggregated API servers may not support tables.
fn as_table(response: Value) -> Value {
    if response["kind"] == "Table" {
        return response;
    }
    let row = |object: &Value| {
        let meta = &object["metadata"];
        let made = meta["creationTimestamp"].as_str().and_then(|made| made.parse::<Timestamp>().ok());
        let age = made.map_or_else(|| "<unknown>".to_owned(), |made| objects::duration::age(made, Timestamp::now()));
        json!({"cells": [meta["name"], age], "object": object})
    };
    json!({
        "columnDefinitions": [{"name": "Name"}, {"name": "Age"}],
        "rows": items(&response).iter().map(row).collect::<Vec<_>>(),
        "metadata": {"continue": response["metadata"]["continue"], "resourceVersion": response["metadata"]["resourceVersion"]},
    })
}

async fn objects(session: &Session, choices: &[Selection], form: &OutputFormat) -> Result<()> {
    let (mut found, mut failures) = (Vec::new(), Failures::default());
    for choice in choices {
        let (resource, path) = resource_and_path(session, choice);
        let response = match choice {
            Selection::One(_) => session.api.json(ApiRequest::get(path)).await.map(|object| vec![object]),
            Selection::All(_) => session.list(&path, JSON).await,
        };
        match response {
            Ok(objects) => {
                found.extend(objects.into_iter().map(|object| (resource.clone(), with_type_meta(object, &resource))))
            }
            Err(error) => failures.add(error, session),
        }
    }
    if *form == OutputFormat::Name {
        let name = |(resource, object): &(Resource, Value)| {
            format!("{}/{}\n", resource.qualified_kind(), object["metadata"]["name"].as_str().unwrap_or_default())
        };
        print_text(&found.iter().map(name).collect::<String>())?;
        return failures.end();
    }
    let mut found: Vec<Value> = found.into_iter().map(|(_, object)| object).collect();
    if let Some(by) = sorting(session)? {
        sorted(session.args.text("sort-by").unwrap_or_default(), &by, &mut found, |object| object)?;
    }
    if matches!(form, OutputFormat::Json | OutputFormat::Yaml | OutputFormat::Kyaml)
        && !session.args.on("show-managed-fields")
    {
        found = found.into_iter().map(without_managed_fields).collect();
    }
    let single = matches!(choices, [Selection::One(_)]);
    let response = match found.pop() {
        None if single => return failures.end(),
        Some(only) if single => only,
        last => {
            found.extend(last);
            json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": ""}, "items": found})
        }
    };
    print_text(&render(form, &response)?)?;
    failures.end()
}

/// Like upstream, also prints template errors to standard output, because some scripts read only that.
fn render(form: &OutputFormat, response: &Value) -> Result<String> {
    form.write(response).inspect_err(|error| {
        if matches!(form, OutputFormat::GoTemplate(_)) {
            print_line(error.message()).unwrap_or_default();
        }
    })
}

/// Adds `apiVersion` and `kind`, which list items omit.
pub(crate) fn with_type_meta(mut object: Value, resource: &Resource) -> Value {
    if let Some(members) = object.as_object_mut() {
        members.entry("apiVersion").or_insert_with(|| resource.api_version().into());
        members.entry("kind").or_insert_with(|| resource.kind.clone().into());
    }
    object
}

/// `--watch`: prints the current objects, then each change.
async fn follow(session: &Session, choices: &[Selection], form: &OutputFormat) -> Result<()> {
    let [choice] = choices else {
        let is_named = choices.iter().all(|choice| matches!(choice, Selection::One(_)));
        return Err(local_error(if is_named {
            let count = choices.len();
            format!(
                "watch is only supported on individual resources and resource collections - {count} resources were found"
            )
        } else {
            "you may only specify a single resource type".to_owned()
        }));
    };
    let (resource, path) = resource_and_path(session, choice);
    let mut screen = WatchPrinter::new(session, &resource, form);
    let accept = if form.is_table() { accepted(session) } else { JSON };
    let first = session.api.json(ApiRequest::get(path.as_str()).accept(accept)).await?;
    let version = first["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
    if !session.args.on("watch-only") {
        screen.show("ADDED", &first)?;
    }
    let changes = if let Selection::One(target) = choice { path_of_one(target) } else { path };
    let mut watch = Watch::open(&session.api, &changes, &version, accept).await?;
    while let Some(Event { kind, object }) = watch.next().await? {
        screen.show(&kind, &object)?;
    }
    Ok(())
}

/// Prints the output of a watch.
struct WatchPrinter<'s> {
    form: &'s OutputFormat,
    resource: &'s Resource,
    table_options: TableOptions,
    header: Option<Header>,
    columns: Columns,
    events: bool,
}

impl<'s> WatchPrinter<'s> {
    fn new(session: &Session, resource: &'s Resource, form: &'s OutputFormat) -> Self {
        let wide = *form == OutputFormat::Table { wide: true };
        let look = table_options(session, resource, false, wide);
        let events = session.args.on("output-watch-events");
        Self { form, resource, table_options: look, header: None, columns: Columns::default(), events }
    }

    fn show(&mut self, kind: &str, response: &Value) -> Result<()> {
        if self.form.is_table() {
            return self.rows(kind, response);
        }
        for object in items(response) {
            let object = with_type_meta(without_managed_fields(object.clone()), self.resource);
            match self.form {
                OutputFormat::Name => {
                    let name = object["metadata"]["name"].as_str().unwrap_or_default();
                    print_line(format!("{}/{name}", self.resource.qualified_kind()))?;
                }
                OutputFormat::Yaml => print_text(&format!("---\n{}", self.form.write(&object)?))?,
                form => print_text(&form.write(&object)?)?,
            }
        }
        Ok(())
    }

    fn rows(&mut self, kind: &str, response: &Value) -> Result<()> {
        let event = |word: &str, mut row: Vec<String>| {
            if self.events {
                row.insert(0, word.to_owned());
            }
            row
        };
        let made;
        let response = if response["kind"] == "Table" {
            response
        } else {
            made = as_table(response.clone());
            &made
        };
        let mut rows = Vec::new();
        let response_rows = response["rows"].as_array().map(Vec::as_slice).unwrap_or_default();
        if self.header.is_none() && !response_rows.is_empty() {
            let header = Header::from_table(response, self.table_options.wide).unwrap_or_default();
            if !self.table_options.no_headers {
                rows.push(event("EVENT", header.line(&self.table_options)));
            }
            self.header = Some(header);
        }
        let Some(header) = &self.header else { return Ok(()) };
        rows.extend(response_rows.iter().map(|row| event(kind, header.row(row, &self.table_options))));
        print_text(&self.columns.lines(&rows))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sorting_by_a_map_is_an_error() {
        let mut objects = [json!({"labels": {"a": "2"}}), json!({"labels": {"a": "1"}})];
        for (path, is_sortable) in [(".labels", false), (".labels.a", true)] {
            let by = Template::relaxed(path).unwrap();
            assert_eq!(sorted(path, &by, &mut objects, |object| object).is_ok(), is_sortable, "{path}");
        }
        assert_eq!(objects[0]["labels"]["a"], "1");
    }

    #[test]
    fn non_table_responses_show_name_and_age() {
        let list = json!({"kind": "FooList", "items": [{"metadata": {"name": "a", "creationTimestamp": "t"}}]});
        let table = as_table(list);
        let header = Header::from_table(&table, false).unwrap();
        assert_eq!(header.row(&table["rows"][0], &TableOptions::default()), ["a", "<unknown>"]);
        let object = as_table(json!({"kind": "Foo", "metadata": {"name": "b", "creationTimestamp": Timestamp::now()}}));
        let row = header.row(&object["rows"][0], &TableOptions::default());
        assert!(row[0] == "b" && row[1].ends_with('s'), "a watch tells single objects: {row:?}");
    }

    #[test]
    fn joins_headerless_tables_without_blank_lines() {
        let texts = ["pod/a\n".to_owned(), "service/b\n".to_owned()];
        assert_eq!(
            (join_tables(&texts, true).as_str(), join_tables(&texts, false).as_str()),
            ("pod/a\nservice/b\n", "pod/a\n\nservice/b\n")
        );
    }

    #[test]
    fn sorts_rows_by_object_fields() {
        let row = |name: &str, n: i64| json!({"object": {"metadata": {"name": name}, "n": n}});
        let mut rows = [row("a", 10), row("b", 2), json!({"object": {}})];
        sort(&Template::relaxed(".n").unwrap(), &mut rows, |row| &row["object"]);
        assert_eq!(rows[0], json!({"object": {}}));
        assert_eq!(rows[1]["object"]["metadata"]["name"], "b");
        let by = Template::relaxed("nope").unwrap();
        let error = sorted("nope", &by, &mut rows, |row| &row["object"]).unwrap_err().to_string();
        assert_eq!(error, "error: couldn't find any field with path \"{.nope}\" in the list of objects");
        assert!(sorted("nope", &by, &mut [], |row| row).is_ok());
    }
}
