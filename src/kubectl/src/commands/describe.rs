//! `kubectl describe`: an object for people, with what belongs to it and its events.
//!
//! Each kind's module writes lines whose cells end with tabs; they are aligned at the end, all together.

mod addresses;
mod autoscaler;
mod cluster;
mod configuration;
mod container;
mod ingress;
mod job;
mod limits;
mod names;
mod network;
mod pod;
mod policies;
mod rights;
mod volumes;
mod workload;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;

use crate::commands::events;
use crate::error::{Error, Result, several};
use crate::printers::output::{plain, put};
use crate::printers::table::{escaped, tabbed};
use crate::resource::pods::terms;
use crate::resource::session::{Session, Target};
use crate::transport::api::{Call, HEADS};

use names::readable;
pub(crate) use pod::template;

/// Written by kubectl itself, and longer than all else.
const APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Longer notes have lines of their own.
const LONG: usize = 140;

pub(crate) async fn run(session: &Session) -> Result<()> {
    let (mut texts, mut failures) = (Vec::new(), Vec::new());
    for target in session.targets(&session.args.words, true).await? {
        let described = match one(session, &target).await {
            Err(error) if error.is(404) => beginning_so(session, &target, error).await,
            described => described.map(|text| vec![text]),
        };
        match described {
            Ok(mut found) => texts.append(&mut found),
            Err(error) => failures.push(error),
        }
    }
    if texts.is_empty() && failures.is_empty() {
        match session.scope() {
            Some(namespace) => eprintln!("No resources found in {namespace} namespace."),
            None => eprintln!("No resources found"),
        }
    }
    put(&texts.join("\n\n"))?;
    several(failures)
}

/// A name may be the beginning of others.
async fn beginning_so(session: &Session, target: &Target, missing: Error) -> Result<Vec<String>> {
    let heads = session.list(&target.resource.path(Some(&target.namespace)), HEADS).await?;
    let names = heads.iter().filter_map(|head| head["metadata"]["name"].as_str());
    let mut texts = Vec::new();
    for name in names.filter(|name| name.starts_with(&target.name)) {
        texts.push(one(session, &Target { name: name.to_owned(), ..target.clone() }).await?);
    }
    if texts.is_empty() { Err(missing) } else { Ok(texts) }
}

async fn one(session: &Session, target: &Target) -> Result<String> {
    let object = session.api.json(Call::get(target.path())).await?;
    let kind = (target.resource.group.as_str(), target.resource.kind.as_str());
    let mut text = match kind {
        ("", "Node") => cluster::node(session, &object).await?,
        ("", "Namespace") => cluster::namespace(session, &object).await?,
        ("", "Service") => network::service(session, &object).await?,
        ("", "PersistentVolumeClaim") => configuration::claim(session, &object).await?,
        ("networking.k8s.io", "Ingress") => ingress::describe(session, &object).await?,
        ("apps", "Deployment") => workload::deployment(session, &object).await?,
        ("", "ReplicationController") | ("apps", "ReplicaSet" | "StatefulSet" | "DaemonSet") => {
            workload::other(session, &object).await?
        }
        _ => alone(kind, &object)?,
    };
    let silent = match kind {
        ("rbac.authorization.k8s.io", _) | ("networking.k8s.io", "NetworkPolicy") => true,
        ("", name) => ["Secret", "Namespace", "LimitRange", "ResourceQuota"].contains(&name),
        _ => false,
    };
    if !silent && session.args.on_or("show-events", true) {
        // Of a pod that its node has of a file, events name what the node knows it by.
        let mirrored = word(&object["metadata"]["annotations"]["kubernetes.io/config.mirror"]);
        let uid = if mirrored.is_empty() { word(&object["metadata"]["uid"]) } else { mirrored };
        text.push_str(&events::about(session, target, uid).await?);
    }
    Ok(tabbed(&escaped(&text), 2))
}

/// Kinds of which the object itself tells everything. Others may have kinds of the same name in groups of their own.
fn alone(kind: (&str, &str), object: &Value) -> Result<String> {
    Ok(match kind {
        ("", "Pod") => pod::describe(object),
        ("", "ConfigMap") => configuration::config_map(object),
        ("", "Secret") => configuration::secret(object),
        ("", "ServiceAccount") => rights::account(object),
        ("", "Endpoints") => addresses::endpoints(object),
        ("", "LimitRange") => limits::range(object),
        ("", "ResourceQuota") => limits::quota(object),
        ("", "PersistentVolume") => volumes::persistent(object),
        ("batch", "Job") => job::job(object),
        ("batch", "CronJob") => job::cron_job(object),
        ("autoscaling", "HorizontalPodAutoscaler") => autoscaler::describe(object),
        ("policy", "PodDisruptionBudget") => limits::budget(object),
        ("scheduling.k8s.io", "PriorityClass") => limits::priority(object),
        ("discovery.k8s.io", "EndpointSlice") => addresses::slice(object),
        ("networking.k8s.io", "IngressClass") => addresses::ingress_class(object),
        ("networking.k8s.io", "ServiceCIDR") => addresses::service_range(object),
        ("networking.k8s.io", "IPAddress") => addresses::ip(object),
        ("networking.k8s.io", "NetworkPolicy") => policies::describe(object),
        ("storage.k8s.io", "StorageClass") => volumes::storage_class(object),
        ("storage.k8s.io", "VolumeAttributesClass") => volumes::attributes_class(object),
        ("storage.k8s.io", "CSINode") => volumes::drivers(object),
        ("rbac.authorization.k8s.io", "Role" | "ClusterRole") => rights::role(object)?,
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => rights::binding(object),
        ("certificates.k8s.io", "CertificateSigningRequest") => rights::request(object)?,
        _ => generic(object),
    })
}

fn word(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A text, a number, or nothing.
fn plain_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// The same, where nothing has a word of its own.
fn or(value: &Value, otherwise: &str) -> String {
    if value.is_null() { otherwise.to_owned() } else { plain_text(value) }
}

/// As Go prints a list.
fn list(value: &Value) -> String {
    format!("[{}]", items(value).map(plain_text).collect::<Vec<_>>().join(" "))
}

fn whether(value: &Value) -> &'static str {
    match value.as_bool() {
        Some(true) => "True",
        Some(false) => "False",
        None => "<unset>",
    }
}

fn items(value: &Value) -> impl Iterator<Item = &Value> + Clone {
    value.as_array().into_iter().flatten()
}

/// Go's time for people, in the time zone of this machine.
fn time(value: &Value) -> String {
    let Some(time) = value.as_str().and_then(|time| time.parse::<Timestamp>().ok()) else {
        return "<unset>".to_owned();
    };
    time.to_zoned(TimeZone::system()).strftime("%a, %d %b %Y %H:%M:%S %z").to_string()
}

/// How long something goes on already.
fn since(value: &Value) -> String {
    let time = value.as_str().and_then(|time| time.parse::<Timestamp>().ok());
    time.map_or_else(|| "<unknown>".to_owned(), |time| objects::duration::age(time, Timestamp::now()))
}

/// An object's phase, unless it is on its way out.
fn phase(object: &Value) -> String {
    match &object["metadata"]["deletionTimestamp"] {
        Value::Null => word(&object["status"]["phase"]).to_owned(),
        time => format!("Terminating (lasts {})", since(time)),
    }
}

/// Who controls an object, in a line.
fn controller(object: &Value) -> String {
    let owner = items(&object["metadata"]["ownerReferences"]).find(|owner| owner["controller"] == true);
    owner
        .map(|owner| format!("Controlled By:\t{}/{}\n", word(&owner["kind"]), word(&owner["name"])))
        .unwrap_or_default()
}

/// The labels that a selector wants.
fn chosen(selector: &Value) -> String {
    match terms(selector) {
        none if none.is_empty() => "<none>".to_owned(),
        terms => terms,
    }
}

/// These fields of all conditions, if there are any. What stands behind a field's name ends its cells.
fn conditions(status: &Value, fields: &[&str]) -> String {
    if items(&status["conditions"]).next().is_none() {
        return String::new();
    }
    let title = |field: &&str| format!("{}{}", field[..1].to_uppercase(), field[1..].trim_end());
    let titles: Vec<String> = fields.iter().map(title).collect();
    let lines: Vec<String> = titles.iter().map(|title| "-".repeat(title.len())).collect();
    let cell = |condition: &Value, field: &str| {
        let name = field.trim_end();
        let value = &condition[name];
        let text = if name.ends_with("Time") { time(value) } else { plain_text(value) };
        text + &field[name.len()..]
    };
    let row = |condition: &Value| {
        let cells: Vec<String> = fields.iter().map(|field| cell(condition, field)).collect();
        format!("  {}\n", cells.join("\t"))
    };
    let rows: String = items(&status["conditions"]).map(row).collect();
    format!("Conditions:\n  {}\n  {}\n{rows}", titles.join("\t"), lines.join("\t"))
}

/// `Labels:` and the like, a line for each. `sign` stands between name and value.
fn pairs(title: &str, pairs: &Value, sign: &str) -> String {
    let shown = pairs.as_object().into_iter().flatten().filter(|(name, _)| *name != APPLIED);
    let mut text = String::new();
    for (name, value) in shown {
        text.push_str(if text.is_empty() { title } else { "" });
        let value = plain_text(value);
        let value = value.strip_suffix('\n').unwrap_or(&value);
        if sign == "=" || (name.len() + value.len() + 2 <= LONG && !value.contains('\n')) {
            text.push_str(&format!("\t{name}{sign}{value}\n"));
        } else {
            text.push_str(&format!("\t{name}:\n"));
            value.split('\n').for_each(|line| text.push_str(&format!("\t  {}\n", shortened(line))));
        }
    }
    if text.is_empty() { format!("{title}\t<none>\n") } else { text }
}

fn shortened(line: &str) -> String {
    match line.char_indices().nth(LONG - 2) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line.to_owned(),
    }
}

/// What all descriptions begin with.
fn head(object: &Value) -> String {
    let meta = &object["metadata"];
    let mut text = format!("Name:\t{}\n", word(&meta["name"]));
    if !word(&meta["namespace"]).is_empty() {
        text.push_str(&format!("Namespace:\t{}\n", word(&meta["namespace"])));
    }
    text
}

fn marks(object: &Value) -> String {
    let meta = &object["metadata"];
    format!("{}{}", pairs("Labels:", &meta["labels"], "="), pairs("Annotations:", &meta["annotations"], ": "))
}

/// Kinds without a description of their own: all fields, with readable names.
fn generic(object: &Value) -> String {
    let mut rest = plain(object.clone());
    if let Some(meta) = rest.get_mut("metadata").and_then(Value::as_object_mut) {
        // These have lines of their own.
        ["name", "namespace", "labels", "annotations"].iter().for_each(|field| drop(meta.remove(*field)));
    }
    let meta = &object["metadata"];
    let mut text =
        format!("Name:\t{}\nNamespace:\t{}\n{}", word(&meta["name"]), word(&meta["namespace"]), marks(object));
    fields(&rest, 0, &mut text);
    text
}

fn fields(object: &Value, depth: usize, text: &mut String) {
    let blanks = "  ".repeat(depth);
    for (name, value) in object.as_object().into_iter().flatten() {
        let name = readable(name);
        match value {
            Value::Object(_) => {
                text.push_str(&format!("{blanks}{name}:\n"));
                fields(value, depth + 1, text);
            }
            Value::Array(items) => {
                text.push_str(&format!("{blanks}{name}:\n"));
                for item in items {
                    match item {
                        Value::Object(_) => fields(item, depth + 1, text),
                        other => text.push_str(&format!("{blanks}  {}\n", plain_text(other))),
                    }
                }
            }
            other => text.push_str(&format!("{blanks}{name}:\t{}\n", or(other, "<nil>"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn a_kind_without_a_description_of_its_own_shows_its_fields() {
        let object = json!({"kind": "Foo", "metadata": {"name": "a", "labels": {"x": "1", "y": "2"}}, "spec": {"maxSize": 3, "list": ["b"], "none": {}}});
        let text = tabbed(&generic(&object), 2);
        assert!(
            text.starts_with(
                "Name:         a\nNamespace:    \nLabels:       x=1\n              y=2\nAnnotations:  <none>\n"
            ),
            "{text}"
        );
        assert!(text.contains("Spec:\n  List:\n    b\n  Max Size:  3\n"), "{text}");
    }

    #[test]
    fn a_kind_of_another_group_is_not_taken_for_kubernetes_own() {
        let service = json!({"metadata": {"name": "s", "uid": "u"}, "spec": {"provisioner": "x"}});
        assert!(alone(("example.com", "StorageClass"), &service).unwrap().contains("Metadata:\n  UID:\tu\n"));
        assert!(alone(("storage.k8s.io", "StorageClass"), &service).unwrap().contains("IsDefaultClass:\tNo\n"));
    }

    #[test]
    fn conditions_are_a_table() {
        let status = json!({"conditions": [{"type": "Ready", "status": "True", "reason": "r"}]});
        let text = "Conditions:\n  Type\tStatus\tReason\n  ----\t------\t------\n  Ready \tTrue\tr\n";
        assert_eq!(conditions(&status, &["type ", "status", "reason"]), text);
        assert_eq!(conditions(&json!({}), &["type"]), "");
    }

    #[test]
    fn long_notes_have_lines_of_their_own() {
        let notes = json!({APPLIED: "{}", "a": "1\n2", "b": "c"});
        assert_eq!(pairs("Annotations:", &notes, ": "), "Annotations:\ta:\n\t  1\n\t  2\n\tb: c\n");
    }
}
