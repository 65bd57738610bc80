//! `kubectl events`, and the events section of `kubectl describe`.

use jiff::Timestamp;
use objects::duration;
use serde_json::{Value, json};

use crate::commands::get::with_type_meta;
use crate::error::{Result, local_error};
use crate::printers::output::{OutputFormat, print_line, print_text, without_managed_fields};
use crate::printers::table::{Columns, one_line};
use crate::resource::resources::Resource;
use crate::resource::session::{Selection, Session, Target};
use crate::resource::watch::{Event, Watch, with_timeout};
use crate::transport::api::{JSON, with_query};

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let mut printer = EventPrinter::new(session)?;
    let path = printer.resource.path(session.scope());
    let path = with_query(&path, &[("fieldSelector", &selector(session).await?)]);
    let (mut events, version) = session.list_at(&path, JSON).await?;
    events.retain(|event| printer.matches_type(event));
    events.sort_by_key(last_seen);
    if args.on("watch") {
        printer.each(&events)?;
        let work = follow(session, &path, version, &mut printer);
        return with_timeout(args.duration("request-timeout")?, work).await.map(drop);
    }
    if events.is_empty() && printer.form.is_table() {
        match session.scope() {
            Some(namespace) => eprintln!("No events found in {namespace} namespace."),
            None => eprintln!("No events found."),
        }
        return Ok(());
    }
    printer.all(events)
}

/// The field selector for `--for`.
async fn selector(session: &Session) -> Result<String> {
    let Some(about) = session.args.text("for") else { return Ok(String::new()) };
    let chosen = session.parse_selections(&[about.to_owned()]).await?;
    let [Selection::One(target)] = chosen.as_slice() else {
        return Err(local_error("--for must be in resource/name form"));
    };
    Ok(format!("involvedObject.kind={},involvedObject.name={}", target.resource.kind, target.name))
}

/// Prints events until interrupted, restarting the watch when the server closes it.
async fn follow(session: &Session, path: &str, mut version: String, printer: &mut EventPrinter<'_>) -> Result<()> {
    loop {
        match changes(session, path, &mut version, printer).await {
            // The resourceVersion expired after a long time without events.
            Err(error) if error.has_code(410) => version = session.list_at(path, JSON).await?.1,
            ended => ended?,
        }
    }
}

async fn changes(session: &Session, path: &str, version: &mut String, printer: &mut EventPrinter<'_>) -> Result<()> {
    let mut watch = Watch::open(&session.api, path, version, JSON).await?;
    while let Some(Event { kind, object }) = watch.next().await? {
        if let Some(newer) = object["metadata"]["resourceVersion"].as_str() {
            newer.clone_into(version);
        }
        if kind != "DELETED" && printer.matches_type(&object) {
            printer.each(&[object])?;
        }
    }
    Ok(())
}

/// Filters and prints events.
struct EventPrinter<'s> {
    resource: Resource,
    form: OutputFormat,
    types: Vec<&'s str>,
    all_namespaces: bool,
    /// Whether the header row is still to be printed.
    header_pending: bool,
    columns: Columns,
}

impl<'s> EventPrinter<'s> {
    fn new(session: &'s Session) -> Result<Self> {
        let args = &session.args;
        let types = args.listed("types");
        if types.iter().any(|kind| !["normal", "warning"].contains(&kind.to_lowercase().as_str())) {
            return Err(local_error("valid --types are Normal or Warning"));
        }
        Ok(Self {
            resource: session.built_in_resource("events")?,
            form: OutputFormat::from_args(args)?,
            types,
            all_namespaces: args.on("all-namespaces"),
            header_pending: !args.on("no-headers"),
            columns: Columns::default(),
        })
    }

    fn matches_type(&self, event: &Value) -> bool {
        let kind = event["type"].as_str().unwrap_or_default();
        self.types.is_empty() || self.types.iter().any(|wanted| wanted.eq_ignore_ascii_case(kind))
    }

    /// Prints the events as one list.
    fn all(&mut self, events: Vec<Value>) -> Result<()> {
        if self.form.is_line() {
            return self.each(&events);
        }
        let events: Vec<Value> =
            events.into_iter().map(|event| with_type_meta(without_managed_fields(event), &self.resource)).collect();
        print_text(
            &self.form.write(&json!({"apiVersion": "v1", "kind": "EventList", "metadata": {}, "items": events}))?,
        )
    }

    /// Prints the events individually.
    fn each(&mut self, events: &[Value]) -> Result<()> {
        if self.form.is_table() {
            return self.rows(events);
        }
        for event in events {
            let event = with_type_meta(without_managed_fields(event.clone()), &self.resource);
            match &self.form {
                OutputFormat::Name => {
                    let name = event["metadata"]["name"].as_str().unwrap_or_default();
                    print_line(format!("{}/{name}", self.resource.qualified_kind()))?;
                }
                OutputFormat::Yaml => print_text(&format!("---\n{}", self.form.write(&event)?))?,
                form => print_text(&form.write(&event)?)?,
            }
        }
        Ok(())
    }

    fn rows(&mut self, events: &[Value]) -> Result<()> {
        if events.is_empty() {
            return Ok(());
        }
        let (now, all_namespaces) = (Timestamp::now(), self.all_namespaces);
        let mut rows = if std::mem::take(&mut self.header_pending) { vec![header(all_namespaces)] } else { Vec::new() };
        rows.extend(events.iter().map(|event| row(event, all_namespaces, now)));
        print_text(&self.columns.lines(&rows))
    }
}

fn header(all_namespaces: bool) -> Vec<String> {
    let names = ["NAMESPACE", "LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE"];
    names.iter().skip(usize::from(!all_namespaces)).map(|name| (*name).to_owned()).collect()
}

fn row(event: &Value, all_namespaces: bool, now: Timestamp) -> Vec<String> {
    let text = |value: &Value| one_line(value.as_str().unwrap_or_default().trim());
    let about = &event["involvedObject"];
    let mut row = if all_namespaces { vec![text(&event["metadata"]["namespace"])] } else { Vec::new() };
    row.extend([
        seen(event, now),
        text(&event["type"]),
        text(&event["reason"]),
        format!("{}/{}", text(&about["kind"]), text(&about["name"])),
        text(&event["message"]),
    ]);
    row
}

fn time(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

fn last_seen(event: &Value) -> Option<Timestamp> {
    let times = [
        &event["series"]["lastObservedTime"],
        &event["lastTimestamp"],
        &event["eventTime"],
        &event["metadata"]["creationTimestamp"],
    ];
    times.into_iter().find_map(time)
}

/// Formats the LAST SEEN cell: `12s (x3 over 5m)`.
fn seen(event: &Value, now: Timestamp) -> String {
    let Some(last) = last_seen(event) else { return "<unknown>".to_owned() };
    let count = event["series"]["count"].as_i64().or_else(|| event["count"].as_i64()).unwrap_or(1);
    let first = time(&event["firstTimestamp"]).or_else(|| time(&event["eventTime"])).unwrap_or(last);
    match count {
        ..=1 => duration::age(last, now),
        count => format!("{} (x{count} over {})", duration::age(last, now), duration::age(first, now)),
    }
}

/// The events section of an object's description.
pub(crate) async fn describe_events(session: &Session, target: &Target, uid: &str) -> Result<String> {
    // Node events are in the `default` namespace, and may have the node's name in place of its UID.
    let namespace = if target.namespace.is_empty() { "default" } else { &target.namespace };
    let mut selector = format!("involvedObject.name={},involvedObject.kind={}", target.name, target.resource.kind);
    if !uid.is_empty() && target.resource.kind != "Node" {
        selector.push_str(&format!(",involvedObject.uid={uid}"));
    }
    let path = with_query(&session.built_in_resource("events")?.path(Some(namespace)), &[("fieldSelector", &selector)]);
    let mut events = match session.list(&path, JSON).await {
        Ok(events) => events,
        // Describe the object even if the user may not list events.
        Err(error) if error.has_code(403) => Vec::new(),
        Err(error) => return Err(error),
    };
    events.sort_by_key(last_seen);
    Ok(described(&events, Timestamp::now()))
}

fn described(events: &[Value], now: Timestamp) -> String {
    if events.is_empty() {
        return "Events:\t<none>\n".to_owned();
    }
    let mut text = "Events:\n  Type\tReason\tAge\tFrom\tMessage\n  ----\t------\t----\t----\t-------\n".to_owned();
    for event in events {
        let word = |value: &Value| value.as_str().unwrap_or_default().trim().replace(['\n', '\t'], " ");
        let from = [&event["source"]["component"], &event["reportingComponent"]]
            .into_iter()
            .map(word)
            .find(|from| !from.is_empty());
        let (kind, reason, message) = (word(&event["type"]), word(&event["reason"]), word(&event["message"]));
        // The part of the object, such as `spec.containers{web}`.
        let place = word(&event["involvedObject"]["fieldPath"]);
        let message = if place.is_empty() { message } else { format!("{place}: {message}") };
        text.push_str(&format!("  {kind}\t{reason}\t{}\t{}\t{message}\n", seen(event, now), from.unwrap_or_default()));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_events_show_count_and_duration() {
        let now: Timestamp = "2026-06-01T00:10:00Z".parse().unwrap();
        let event = json!({"type": "Warning", "reason": "BackOff", "message": "m\n", "count": 3,
            "firstTimestamp": "2026-06-01T00:05:00Z", "lastTimestamp": "2026-06-01T00:09:48Z",
            "involvedObject": {"kind": "Pod", "name": "a"}, "source": {"component": "kubelet"}});
        assert_eq!(row(&event, false, now), ["12s (x3 over 5m)", "Warning", "BackOff", "Pod/a", "m"]);
        assert!(described(&[event], now).ends_with("  Warning\tBackOff\t12s (x3 over 5m)\tkubelet\tm\n"));
        assert_eq!(described(&[], now), "Events:\t<none>\n");
        let of_container = json!({"message": "m", "involvedObject": {"fieldPath": "spec.containers{web}"}});
        assert!(described(&[of_container], now).ends_with("\tspec.containers{web}: m\n"));
        let long = json!({"message": "first\nsecond"});
        assert_eq!(row(&long, true, now).last().map(String::as_str), Some("first..."), "a row is one line");
    }
}
