//! `kubectl get`: the server's tables, or the objects in the form that is asked for.

use jiff::Timestamp;
use serde_json::{Value, json};

use crate::error::{Error, Result, told};
use crate::printers::jsonpath::Template;
use crate::printers::output::{Form, items, plain, put, say};
use crate::printers::sort::order;
use crate::printers::table::{Columns, Header, Look, aligned};
use crate::resource::manifests;
use crate::resource::resources::Resource;
use crate::resource::session::{Choice, Session};
use crate::resource::watch::{Event, Watch, path_of_one, within};
use crate::transport::api::{Call, JSON, TABLE, with_query};
use crate::transport::verbose::{self, REASONS};

async fn chosen(session: &Session) -> Result<Vec<Choice>> {
    let args = &session.args;
    if manifests::are_named(args) {
        return Ok(manifests::targets(session).await?.into_iter().map(Choice::One).collect());
    }
    session.names_or_selector(&args.words)?;
    session.in_one_namespace(session.choices(&args.words).await?)
}

/// A watch is one request, and `--request-timeout` ends it.
async fn for_a_while(session: &Session, choices: &[Choice], form: &Form) -> Result<()> {
    if within(session.args.span("request-timeout")?, follow(session, choices, form)).await?.is_none() {
        verbose::tell(REASONS, || "the watch has ended: context deadline exceeded (--request-timeout)".to_owned());
    }
    Ok(())
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    if let Some(path) = args.text("raw") {
        return put(&String::from_utf8_lossy(&session.api.bytes(Call::get(path)).await?));
    }
    let choices = chosen(session).await?;
    if choices.is_empty() {
        eprintln!(
            "You must specify the type of resource to get. Use \"kubectl api-resources\" for a complete list of supported resources.\n"
        );
        return Err(told(
            "Required resource not specified.\nUse \"kubectl explain <resource>\" for a detailed description of that resource (e.g. kubectl explain pods).\nSee 'kubectl get -h' for help and examples",
        ));
    }
    let form = Form::of(args)?;
    if args.on("watch") || args.on("watch-only") {
        if args.filled("sort-by").is_some() {
            eprintln!("warning: --watch requested, --sort-by will be ignored for watch events received");
        }
        return for_a_while(session, &choices, &form).await;
    }
    if form.is_table() { tables(session, &choices, &form).await } else { objects(session, &choices, &form).await }
}

/// The kind and place of what is chosen.
fn place(session: &Session, choice: &Choice) -> (Resource, String) {
    match choice {
        Choice::One(target) => (target.resource.clone(), session.path(target)),
        Choice::All(resource) => (resource.clone(), session.list_path(resource)),
    }
}

fn sorting(session: &Session) -> Result<Option<Template>> {
    let path = session.args.text("sort-by").filter(|path| !path.is_empty());
    path.map(|path| Template::relaxed(path).map_err(told)).transpose()
}

fn sort(by: &Template, values: &mut [Value], object: impl Fn(&Value) -> &Value) {
    let key = |value: &Value| by.find(object(value)).ok().and_then(|found| found.first().map(|found| (*found).clone()));
    values.sort_by_cached_key(|value| Key(key(value)));
}

/// `--sort-by`. A path that leads nowhere in any of the objects is a slip of the pen.
fn sorted(path: &str, by: &Template, values: &mut [Value], object: impl Fn(&Value) -> &Value) -> Result<()> {
    let is_there = |value: &Value| by.find(object(value)).is_ok_and(|found| !found.is_empty());
    if !values.is_empty() && !values.iter().any(is_there) {
        let path = path.trim_matches(['{', '}']).trim_start_matches('.');
        return Err(told(format!("couldn't find any field with path \"{{.{path}}}\" in the list of objects")));
    }
    sort(by, values, object);
    Ok(())
}

/// The order of `--sort-by` as a type's own.
#[derive(PartialEq)]
struct Key(Option<Value>);

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        order(self.0.as_ref(), other.0.as_ref())
    }
}

/// Failures of single objects are told after what was found.
#[derive(Default)]
struct Failures(Option<Error>);

impl Failures {
    fn add(&mut self, error: Error, session: &Session) {
        if error.is(404) && session.args.on("ignore-not-found") {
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

/// Rows of one kind, which may come from several answers.
struct Block {
    resource: Resource,
    header: Header,
    rows: Vec<Value>,
}

async fn tables(session: &Session, choices: &[Choice], form: &Form) -> Result<()> {
    let wide = *form == Form::Table { wide: true };
    let (by, path) = (sorting(session)?, session.args.text("sort-by").unwrap_or_default());
    let (mut blocks, mut failures) = (Vec::<Block>::new(), Failures::default());
    for choice in choices {
        let (resource, path) = place(session, choice);
        let path = if by.is_some() { with_query(&path, &[("includeObject", "Object")]) } else { path };
        let (table, rows) = match table(session, &path, matches!(choice, Choice::All(_))).await {
            Ok(table) => table,
            Err(error) => {
                failures.add(error, session);
                continue;
            }
        };
        match blocks.last_mut() {
            Some(last) if last.resource == resource => last.rows.extend(rows),
            _ => blocks.push(Block { resource, header: Header::of(&table, wide).unwrap_or_default(), rows }),
        }
    }
    let several = blocks.iter().any(|block| block.resource != blocks[0].resource);
    blocks.retain(|block| !block.rows.is_empty());
    if blocks.is_empty() && failures.0.is_none() && !session.args.on("ignore-not-found") {
        nothing(session, choices);
    }
    let mut texts = Vec::new();
    for mut block in blocks {
        if let Some(by) = &by {
            sorted(path, by, &mut block.rows, |row| &row["object"])?;
        }
        let look = look(session, &block.resource, several, wide);
        let mut rows = if look.headless { Vec::new() } else { vec![block.header.line(&look)] };
        rows.extend(block.rows.iter().map(|row| block.header.row(row, &look)));
        texts.push(aligned(&rows));
    }
    put(&together(&texts, session.args.on("no-headers")))?;
    failures.end()
}

/// Tables of several kinds: headers need a line before them, and without headers scripts read one row after the other.
fn together(texts: &[String], headless: bool) -> String {
    texts.join(if headless { "" } else { "\n" })
}

fn nothing(session: &Session, choices: &[Choice]) {
    let namespaced = |choice: &Choice| match choice {
        Choice::One(target) => target.resource.namespaced,
        Choice::All(resource) => resource.namespaced,
    };
    match session.scope().filter(|_| choices.iter().any(namespaced)) {
        Some(namespace) => eprintln!("No resources found in {namespace} namespace."),
        None => eprintln!("No resources found"),
    }
}

fn look(session: &Session, resource: &Resource, several: bool, wide: bool) -> Look {
    let args = &session.args;
    let prefix = if several || args.on("show-kind") { format!("{}/", resource.word()) } else { String::new() };
    Look {
        wide,
        headless: args.on("no-headers"),
        namespaces: resource.namespaced && args.on("all-namespaces"),
        prefix,
        all_labels: args.on("show-labels"),
        labels: args.listed("label-columns").into_iter().map(str::to_owned).collect(),
    }
}

/// `--server-print=false`: the server sends objects, of which names and ages are shown.
fn accepted(session: &Session) -> &'static str {
    if session.args.on_or("server-print", true) { TABLE } else { JSON }
}

/// A table and all its rows, page by page.
async fn table(session: &Session, path: &str, list: bool) -> Result<(Value, Vec<Value>)> {
    let size = session.args.text("chunk-size").unwrap_or("500");
    let size = if list && size != "0" { size } else { "" };
    let (mut rows, mut next) = (Vec::new(), String::new());
    loop {
        let page = with_query(path, &[("limit", size), ("continue", &next)]);
        let mut table = as_table(session.api.json(Call::get(page).accept(accepted(session))).await?);
        if let Value::Array(mut more) = table["rows"].take() {
            rows.append(&mut more);
        }
        match table["metadata"]["continue"].as_str() {
            Some(more) if !more.is_empty() => more.clone_into(&mut next),
            _ => return Ok((table, rows)),
        }
    }
}

/// Servers behind the server may know no tables: then names and ages are shown.
fn as_table(answer: Value) -> Value {
    if answer["kind"] == "Table" {
        return answer;
    }
    let row = |object: &Value| {
        let meta = &object["metadata"];
        let made = meta["creationTimestamp"].as_str().and_then(|made| made.parse::<Timestamp>().ok());
        let age = made.map_or_else(|| "<unknown>".to_owned(), |made| objects::duration::age(made, Timestamp::now()));
        json!({"cells": [meta["name"], age], "object": object})
    };
    json!({
        "columnDefinitions": [{"name": "Name"}, {"name": "Age"}],
        "rows": items(&answer).iter().map(row).collect::<Vec<_>>(),
        "metadata": {"continue": answer["metadata"]["continue"], "resourceVersion": answer["metadata"]["resourceVersion"]},
    })
}

async fn objects(session: &Session, choices: &[Choice], form: &Form) -> Result<()> {
    let (mut found, mut failures) = (Vec::new(), Failures::default());
    for choice in choices {
        let (resource, path) = place(session, choice);
        let answer = match choice {
            Choice::One(_) => session.api.json(Call::get(path)).await.map(|object| vec![object]),
            Choice::All(_) => session.list(&path, JSON).await,
        };
        match answer {
            Ok(objects) => found.extend(objects.into_iter().map(|object| (resource.clone(), named(object, &resource)))),
            Err(error) => failures.add(error, session),
        }
    }
    if *form == Form::Name {
        let name = |(resource, object): &(Resource, Value)| {
            format!("{}/{}\n", resource.word(), object["metadata"]["name"].as_str().unwrap_or_default())
        };
        put(&found.iter().map(name).collect::<String>())?;
        return failures.end();
    }
    let mut found: Vec<Value> = found.into_iter().map(|(_, object)| object).collect();
    if let Some(by) = sorting(session)? {
        sorted(session.args.text("sort-by").unwrap_or_default(), &by, &mut found, |object| object)?;
    }
    if matches!(form, Form::Json | Form::Yaml | Form::Kyaml) && !session.args.on("show-managed-fields") {
        found = found.into_iter().map(plain).collect();
    }
    let single = matches!(choices, [Choice::One(_)]);
    let answer = match found.pop() {
        None if single => return failures.end(),
        Some(only) if single => only,
        last => {
            found.extend(last);
            json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": ""}, "items": found})
        }
    };
    put(&written(form, &answer)?)?;
    failures.end()
}

/// What is wrong with a template is shown, too, as by upstream: some scripts read that alone.
fn written(form: &Form, answer: &Value) -> Result<String> {
    form.write(answer).inspect_err(|error| {
        if matches!(form, Form::Go(_)) {
            say(error.message()).unwrap_or_default();
        }
    })
}

/// Objects of a list don't say their kind.
pub(crate) fn named(mut object: Value, resource: &Resource) -> Value {
    if let Some(members) = object.as_object_mut() {
        members.entry("apiVersion").or_insert_with(|| resource.api_version().into());
        members.entry("kind").or_insert_with(|| resource.kind.clone().into());
    }
    object
}

/// `--watch`: what there is, and then each change.
async fn follow(session: &Session, choices: &[Choice], form: &Form) -> Result<()> {
    let [choice] = choices else {
        let is_named = choices.iter().all(|choice| matches!(choice, Choice::One(_)));
        return Err(told(if is_named {
            let count = choices.len();
            format!(
                "watch is only supported on individual resources and resource collections - {count} resources were found"
            )
        } else {
            "you may only specify a single resource type".to_owned()
        }));
    };
    let (resource, path) = place(session, choice);
    let mut screen = Screen::new(session, &resource, form);
    let accept = if form.is_table() { accepted(session) } else { JSON };
    let first = session.api.json(Call::get(path.as_str()).accept(accept)).await?;
    let version = first["metadata"]["resourceVersion"].as_str().unwrap_or_default().to_owned();
    if !session.args.on("watch-only") {
        screen.show("ADDED", &first)?;
    }
    let changes = if let Choice::One(target) = choice { path_of_one(target) } else { path };
    let mut watch = Watch::open(&session.api, &changes, &version, accept).await?;
    while let Some(Event { kind, object }) = watch.next().await? {
        screen.show(&kind, &object)?;
    }
    Ok(())
}

/// Where a watch writes.
struct Screen<'s> {
    form: &'s Form,
    resource: &'s Resource,
    look: Look,
    header: Option<Header>,
    columns: Columns,
    events: bool,
}

impl<'s> Screen<'s> {
    fn new(session: &Session, resource: &'s Resource, form: &'s Form) -> Self {
        let wide = *form == Form::Table { wide: true };
        let look = look(session, resource, false, wide);
        let events = session.args.on("output-watch-events");
        Self { form, resource, look, header: None, columns: Columns::default(), events }
    }

    fn show(&mut self, kind: &str, answer: &Value) -> Result<()> {
        if self.form.is_table() {
            return self.rows(kind, answer);
        }
        for object in items(answer) {
            let object = named(plain(object.clone()), self.resource);
            match self.form {
                Form::Name => {
                    let name = object["metadata"]["name"].as_str().unwrap_or_default();
                    say(format!("{}/{name}", self.resource.word()))?;
                }
                Form::Yaml => put(&format!("---\n{}", self.form.write(&object)?))?,
                form => put(&form.write(&object)?)?,
            }
        }
        Ok(())
    }

    fn rows(&mut self, kind: &str, answer: &Value) -> Result<()> {
        let event = |word: &str, mut row: Vec<String>| {
            if self.events {
                row.insert(0, word.to_owned());
            }
            row
        };
        let made;
        let answer = if answer["kind"] == "Table" {
            answer
        } else {
            made = as_table(answer.clone());
            &made
        };
        let mut rows = Vec::new();
        let rows_of_answer = answer["rows"].as_array().map(Vec::as_slice).unwrap_or_default();
        if self.header.is_none() && !rows_of_answer.is_empty() {
            let header = Header::of(answer, self.look.wide).unwrap_or_default();
            if !self.look.headless {
                rows.push(event("EVENT", header.line(&self.look)));
            }
            self.header = Some(header);
        }
        let Some(header) = &self.header else { return Ok(()) };
        rows.extend(rows_of_answer.iter().map(|row| event(kind, header.row(row, &self.look))));
        put(&self.columns.lines(&rows))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_without_columns_are_shown_by_name() {
        let list = json!({"kind": "FooList", "items": [{"metadata": {"name": "a", "creationTimestamp": "t"}}]});
        let table = as_table(list);
        let header = Header::of(&table, false).unwrap();
        assert_eq!(header.row(&table["rows"][0], &Look::default()), ["a", "<unknown>"]);
        let object = as_table(json!({"kind": "Foo", "metadata": {"name": "b", "creationTimestamp": Timestamp::now()}}));
        let row = header.row(&object["rows"][0], &Look::default());
        assert!(row[0] == "b" && row[1].ends_with('s'), "a watch tells single objects: {row:?}");
    }

    #[test]
    fn tables_without_headers_are_one() {
        let texts = ["pod/a\n".to_owned(), "service/b\n".to_owned()];
        assert_eq!(
            (together(&texts, true).as_str(), together(&texts, false).as_str()),
            ("pod/a\nservice/b\n", "pod/a\n\nservice/b\n")
        );
    }

    #[test]
    fn rows_are_sorted_by_what_their_objects_hold() {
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
