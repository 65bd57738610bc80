//! `kubectl events`, and the events below a description.

use jiff::Timestamp;
use objects::duration;
use serde_json::{Value, json};

use crate::commands::get::named;
use crate::error::{Result, told};
use crate::printers::output::{Form, plain, put, say};
use crate::printers::table::{Columns, one_line};
use crate::resource::resources::Resource;
use crate::resource::session::{Choice, Session, Target};
use crate::resource::watch::{Event, Watch, within};
use crate::transport::api::{JSON, with_query};

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let mut screen = Screen::of(session)?;
    let path = screen.resource.path(session.scope());
    let path = with_query(&path, &[("fieldSelector", &selector(session).await?)]);
    let (mut events, version) = session.list_at(&path, JSON).await?;
    events.retain(|event| screen.wants(event));
    events.sort_by_key(last_seen);
    if args.on("watch") {
        screen.each(&events)?;
        let work = follow(session, &path, version, &mut screen);
        return within(args.span("request-timeout")?, work).await.map(drop);
    }
    if events.is_empty() && screen.form.is_table() {
        match session.scope() {
            Some(namespace) => eprintln!("No events found in {namespace} namespace."),
            None => eprintln!("No events found."),
        }
        return Ok(());
    }
    screen.all(events)
}

/// Only what is about one object: `--for`.
async fn selector(session: &Session) -> Result<String> {
    let Some(about) = session.args.text("for") else { return Ok(String::new()) };
    let chosen = session.choices(&[about.to_owned()]).await?;
    let [Choice::One(target)] = chosen.as_slice() else {
        return Err(told("--for must be in resource/name form"));
    };
    Ok(format!("involvedObject.kind={},involvedObject.name={}", target.resource.kind, target.name))
}

/// Each event as it comes, for as long as somebody looks: where the server ends the watch, another goes on.
async fn follow(session: &Session, path: &str, mut version: String, screen: &mut Screen<'_>) -> Result<()> {
    loop {
        match changes(session, path, &mut version, screen).await {
            // Forgotten, after a long time without events.
            Err(error) if error.is(410) => version = session.list_at(path, JSON).await?.1,
            ended => ended?,
        }
    }
}

async fn changes(session: &Session, path: &str, version: &mut String, screen: &mut Screen<'_>) -> Result<()> {
    let mut watch = Watch::open(&session.api, path, version, JSON).await?;
    while let Some(Event { kind, object }) = watch.next().await? {
        if let Some(newer) = object["metadata"]["resourceVersion"].as_str() {
            newer.clone_into(version);
        }
        if kind != "DELETED" && screen.wants(&object) {
            screen.each(&[object])?;
        }
    }
    Ok(())
}

/// Where events are written.
struct Screen<'s> {
    resource: Resource,
    form: Form,
    types: Vec<&'s str>,
    everywhere: bool,
    /// The names of columns are still to come.
    unnamed: bool,
    columns: Columns,
}

impl<'s> Screen<'s> {
    fn of(session: &'s Session) -> Result<Self> {
        let args = &session.args;
        let types = args.listed("types");
        if types.iter().any(|kind| !["normal", "warning"].contains(&kind.to_lowercase().as_str())) {
            return Err(told("valid --types are Normal or Warning"));
        }
        Ok(Self {
            resource: session.known("events")?,
            form: Form::of(args)?,
            types,
            everywhere: args.on("all-namespaces"),
            unnamed: !args.on("no-headers"),
            columns: Columns::default(),
        })
    }

    fn wants(&self, event: &Value) -> bool {
        let kind = event["type"].as_str().unwrap_or_default();
        self.types.is_empty() || self.types.iter().any(|wanted| wanted.eq_ignore_ascii_case(kind))
    }

    /// All there are, in one answer.
    fn all(&mut self, events: Vec<Value>) -> Result<()> {
        if self.form.is_line() {
            return self.each(&events);
        }
        let events: Vec<Value> = events.into_iter().map(|event| named(plain(event), &self.resource)).collect();
        put(&self.form.write(&json!({"apiVersion": "v1", "kind": "EventList", "metadata": {}, "items": events}))?)
    }

    /// One after the other.
    fn each(&mut self, events: &[Value]) -> Result<()> {
        if self.form.is_table() {
            return self.rows(events);
        }
        for event in events {
            let event = named(plain(event.clone()), &self.resource);
            match &self.form {
                Form::Name => {
                    let name = event["metadata"]["name"].as_str().unwrap_or_default();
                    say(format!("{}/{name}", self.resource.word()))?;
                }
                Form::Yaml => put(&format!("---\n{}", self.form.write(&event)?))?,
                form => put(&form.write(&event)?)?,
            }
        }
        Ok(())
    }

    fn rows(&mut self, events: &[Value]) -> Result<()> {
        if events.is_empty() {
            return Ok(());
        }
        let (now, everywhere) = (Timestamp::now(), self.everywhere);
        let mut rows = if std::mem::take(&mut self.unnamed) { vec![header(everywhere)] } else { Vec::new() };
        rows.extend(events.iter().map(|event| row(event, everywhere, now)));
        put(&self.columns.lines(&rows))
    }
}

fn header(everywhere: bool) -> Vec<String> {
    let names = ["NAMESPACE", "LAST SEEN", "TYPE", "REASON", "OBJECT", "MESSAGE"];
    names.iter().skip(usize::from(!everywhere)).map(|name| (*name).to_owned()).collect()
}

fn row(event: &Value, everywhere: bool, now: Timestamp) -> Vec<String> {
    let text = |value: &Value| one_line(value.as_str().unwrap_or_default().trim());
    let about = &event["involvedObject"];
    let mut row = if everywhere { vec![text(&event["metadata"]["namespace"])] } else { Vec::new() };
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

/// `12s (x3 over 5m)`
fn seen(event: &Value, now: Timestamp) -> String {
    let Some(last) = last_seen(event) else { return "<unknown>".to_owned() };
    let count = event["series"]["count"].as_i64().or_else(|| event["count"].as_i64()).unwrap_or(1);
    let first = time(&event["firstTimestamp"]).or_else(|| time(&event["eventTime"])).unwrap_or(last);
    match count {
        ..=1 => duration::age(last, now),
        count => format!("{} (x{count} over {})", duration::age(last, now), duration::age(first, now)),
    }
}

/// The events of an object, as they end its description.
pub(crate) async fn about(session: &Session, target: &Target, uid: &str) -> Result<String> {
    // Nodes' events lie in the namespace default, with the node's name in place of its UID at times.
    let namespace = if target.namespace.is_empty() { "default" } else { &target.namespace };
    let mut selector = format!("involvedObject.name={},involvedObject.kind={}", target.name, target.resource.kind);
    if !uid.is_empty() && target.resource.kind != "Node" {
        selector.push_str(&format!(",involvedObject.uid={uid}"));
    }
    let path = with_query(&session.known("events")?.path(Some(namespace)), &[("fieldSelector", &selector)]);
    let mut events = match session.list(&path, JSON).await {
        Ok(events) => events,
        // Who may not see them sees the rest all the same.
        Err(error) if error.is(403) => Vec::new(),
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
        // Such as the container: `spec.containers{web}`.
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
    fn repeated_events_say_how_often_and_how_long() {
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
