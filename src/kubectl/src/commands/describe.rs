//! `kubectl describe`: prints an object in human-readable form, with related objects and events.
//!
//! The module for each kind writes lines of tab-separated cells, which are aligned together at the end.

mod addresses;
mod autoscaler;
mod cluster;
mod configuration;
mod container;
mod field_labels;
mod ingress;
mod job;
mod limits;
mod network_policy;
mod pod;
mod rbac;
mod service;
mod volumes;
mod workload;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value;

use crate::commands::events;
use crate::error::{Error, Result, aggregate};
use crate::printers::output::{print_text, without_managed_fields};
use crate::printers::table::{escaped, tabbed};
use crate::resource::pods::terms;
use crate::resource::session::{Session, Target};
use crate::transport::api::{ApiRequest, METADATA_ONLY};

use field_labels::readable;
pub(crate) use pod::template;

/// Hidden from the output, because kubectl writes it and it is very long.
const APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Annotations longer than this are printed on separate lines.
const MAX_ANNOTATION_WIDTH: usize = 140;

pub(crate) async fn run(session: &Session) -> Result<()> {
    let (mut texts, mut failures) = (Vec::new(), Vec::new());
    for target in session.targets(&session.args.words, true).await? {
        let described = match describe_one(session, &target).await {
            Err(error) if error.has_code(404) => describe_by_prefix(session, &target, error).await,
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
    print_text(&texts.join("\n\n"))?;
    aggregate(failures)
}

/// Describes the objects whose names start with the given name.
async fn describe_by_prefix(session: &Session, target: &Target, missing: Error) -> Result<Vec<String>> {
    let heads = session.list(&target.resource.path(Some(&target.namespace)), METADATA_ONLY).await?;
    let names = heads.iter().filter_map(|head| head["metadata"]["name"].as_str());
    let mut texts = Vec::new();
    for name in names.filter(|name| name.starts_with(&target.name)) {
        texts.push(describe_one(session, &Target { name: name.to_owned(), ..target.clone() }).await?);
    }
    if texts.is_empty() { Err(missing) } else { Ok(texts) }
}

async fn describe_one(session: &Session, target: &Target) -> Result<String> {
    let object = session.api.json(ApiRequest::get(target.path())).await?;
    let kind = (target.resource.group.as_str(), target.resource.kind.as_str());
    let mut text = match kind {
        ("", "Node") => cluster::node(session, &object).await?,
        ("", "Namespace") => cluster::namespace(session, &object).await?,
        ("", "Service") => service::service(session, &object).await?,
        ("", "PersistentVolumeClaim") => configuration::claim(session, &object).await?,
        ("networking.k8s.io", "Ingress") => ingress::describe(session, &object).await?,
        ("apps", "Deployment") => workload::deployment(session, &object).await?,
        ("", "ReplicationController") | ("apps", "ReplicaSet" | "StatefulSet" | "DaemonSet") => {
            workload::other(session, &object).await?
        }
        _ => describe_standalone(kind, &object)?,
    };
    let silent = match kind {
        ("rbac.authorization.k8s.io", _) | ("networking.k8s.io", "NetworkPolicy") => true,
        ("", name) => ["Secret", "Namespace", "LimitRange", "ResourceQuota"].contains(&name),
        _ => false,
    };
    if !silent && session.args.on_or("show-events", true) {
        // The events of a mirror pod refer to the UID of its static pod.
        let mirrored = str_or_empty(&object["metadata"]["annotations"]["kubernetes.io/config.mirror"]);
        let uid = if mirrored.is_empty() { str_or_empty(&object["metadata"]["uid"]) } else { mirrored };
        text.push_str(&events::describe_events(session, target, uid).await?);
    }
    Ok(tabbed(&escaped(&text), 2))
}

/// Describes kinds that need no related objects. It matches the group too, because a CRD may reuse a kind's name.
fn describe_standalone(kind: (&str, &str), object: &Value) -> Result<String> {
    Ok(match kind {
        ("", "Pod") => pod::describe(object),
        ("", "ConfigMap") => configuration::config_map(object),
        ("", "Secret") => configuration::secret(object),
        ("", "ServiceAccount") => rbac::account(object),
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
        ("networking.k8s.io", "ServiceCIDR") => addresses::service_cidr(object),
        ("networking.k8s.io", "IPAddress") => addresses::ip(object),
        ("networking.k8s.io", "NetworkPolicy") => network_policy::describe(object),
        ("storage.k8s.io", "StorageClass") => volumes::storage_class(object),
        ("storage.k8s.io", "VolumeAttributesClass") => volumes::attributes_class(object),
        ("storage.k8s.io", "CSINode") => volumes::drivers(object),
        ("rbac.authorization.k8s.io", "Role" | "ClusterRole") => rbac::role(object)?,
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => rbac::binding(object),
        ("certificates.k8s.io", "CertificateSigningRequest") => rbac::request(object)?,
        _ => generic(object),
    })
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Formats a scalar. Null becomes the empty string.
fn plain_text(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

/// Formats a scalar, or returns `otherwise` for null.
fn text_or(value: &Value, otherwise: &str) -> String {
    if value.is_null() { otherwise.to_owned() } else { plain_text(value) }
}

/// Formats a list as Go does.
fn list(value: &Value) -> String {
    format!("[{}]", items(value).map(plain_text).collect::<Vec<_>>().join(" "))
}

fn bool_text(value: &Value) -> &'static str {
    match value.as_bool() {
        Some(true) => "True",
        Some(false) => "False",
        None => "<unset>",
    }
}

fn items(value: &Value) -> impl Iterator<Item = &Value> + Clone {
    value.as_array().into_iter().flatten()
}

/// Formats a timestamp as RFC 1123 with a numeric offset, in the local time zone.
fn time(value: &Value) -> String {
    let Some(time) = value.as_str().and_then(|time| time.parse::<Timestamp>().ok()) else {
        return "<unset>".to_owned();
    };
    time.to_zoned(TimeZone::system()).strftime("%a, %d %b %Y %H:%M:%S %z").to_string()
}

/// The time elapsed since a timestamp.
fn since(value: &Value) -> String {
    let time = value.as_str().and_then(|time| time.parse::<Timestamp>().ok());
    time.map_or_else(|| "<unknown>".to_owned(), |time| objects::duration::age(time, Timestamp::now()))
}

/// An object's phase, or `Terminating` if it is being deleted.
fn phase(object: &Value) -> String {
    match &object["metadata"]["deletionTimestamp"] {
        Value::Null => str_or_empty(&object["status"]["phase"]).to_owned(),
        time => format!("Terminating (lasts {})", since(time)),
    }
}

/// The `Controlled By` line.
fn controller(object: &Value) -> String {
    let owner = items(&object["metadata"]["ownerReferences"]).find(|owner| owner["controller"] == true);
    owner
        .map(|owner| format!("Controlled By:\t{}/{}\n", str_or_empty(&owner["kind"]), str_or_empty(&owner["name"])))
        .unwrap_or_default()
}

/// Formats a label selector.
fn format_selector(selector: &Value) -> String {
    match terms(selector) {
        none if none.is_empty() => "<none>".to_owned(),
        terms => terms,
    }
}

/// A table of these condition fields, if there are conditions. Trailing spaces in a field name are appended to its
/// cells.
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

/// Formats `Labels:` and similar maps, one entry per line. `sign` separates key and value.
fn pairs(title: &str, pairs: &Value, sign: &str) -> String {
    let shown = pairs.as_object().into_iter().flatten().filter(|(name, _)| *name != APPLIED);
    let mut text = String::new();
    for (name, value) in shown {
        text.push_str(if text.is_empty() { title } else { "" });
        let value = plain_text(value);
        let value = value.strip_suffix('\n').unwrap_or(&value);
        if sign == "=" || (name.len() + value.len() + 2 <= MAX_ANNOTATION_WIDTH && !value.contains('\n')) {
            text.push_str(&format!("\t{name}{sign}{value}\n"));
        } else {
            text.push_str(&format!("\t{name}:\n"));
            value.split('\n').for_each(|line| text.push_str(&format!("\t  {}\n", shortened(line))));
        }
    }
    if text.is_empty() { format!("{title}\t<none>\n") } else { text }
}

fn shortened(line: &str) -> String {
    match line.char_indices().nth(MAX_ANNOTATION_WIDTH - 2) {
        Some((end, _)) => format!("{}...", &line[..end]),
        None => line.to_owned(),
    }
}

/// The name and namespace lines that start every description.
fn head(object: &Value) -> String {
    let meta = &object["metadata"];
    let mut text = format!("Name:\t{}\n", str_or_empty(&meta["name"]));
    if !str_or_empty(&meta["namespace"]).is_empty() {
        text.push_str(&format!("Namespace:\t{}\n", str_or_empty(&meta["namespace"])));
    }
    text
}

fn labels_and_annotations(object: &Value) -> String {
    let meta = &object["metadata"];
    format!("{}{}", pairs("Labels:", &meta["labels"], "="), pairs("Annotations:", &meta["annotations"], ": "))
}

/// The fallback for kinds without a describer: prints all fields with readable names.
fn generic(object: &Value) -> String {
    let mut rest = without_managed_fields(object.clone());
    if let Some(meta) = rest.get_mut("metadata").and_then(Value::as_object_mut) {
        // These are printed separately.
        ["name", "namespace", "labels", "annotations"].iter().for_each(|field| drop(meta.remove(*field)));
    }
    let meta = &object["metadata"];
    let mut text = format!(
        "Name:\t{}\nNamespace:\t{}\n{}",
        str_or_empty(&meta["name"]),
        str_or_empty(&meta["namespace"]),
        labels_and_annotations(object)
    );
    fields(&rest, 0, &mut text);
    text
}

fn fields(object: &Value, depth: usize, text: &mut String) {
    let indent = "  ".repeat(depth);
    for (name, value) in object.as_object().into_iter().flatten() {
        let name = readable(name);
        match value {
            Value::Object(_) => {
                text.push_str(&format!("{indent}{name}:\n"));
                fields(value, depth + 1, text);
            }
            Value::Array(items) => {
                text.push_str(&format!("{indent}{name}:\n"));
                for item in items {
                    match item {
                        Value::Object(_) => fields(item, depth + 1, text),
                        other => text.push_str(&format!("{indent}  {}\n", plain_text(other))),
                    }
                }
            }
            other => text.push_str(&format!("{indent}{name}:\t{}\n", text_or(other, "<nil>"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn generic_describer_prints_all_fields() {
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
    fn same_kind_in_another_group_uses_generic_describer() {
        let service = json!({"metadata": {"name": "s", "uid": "u"}, "spec": {"provisioner": "x"}});
        assert!(
            describe_standalone(("example.com", "StorageClass"), &service).unwrap().contains("Metadata:\n  UID:\tu\n")
        );
        assert!(
            describe_standalone(("storage.k8s.io", "StorageClass"), &service)
                .unwrap()
                .contains("IsDefaultClass:\tNo\n")
        );
    }

    #[test]
    fn conditions_are_a_table() {
        let status = json!({"conditions": [{"type": "Ready", "status": "True", "reason": "r"}]});
        let text = "Conditions:\n  Type\tStatus\tReason\n  ----\t------\t------\n  Ready \tTrue\tr\n";
        assert_eq!(conditions(&status, &["type ", "status", "reason"]), text);
        assert_eq!(conditions(&json!({}), &["type"]), "");
    }

    #[test]
    fn long_annotations_get_their_own_lines() {
        let notes = json!({APPLIED: "{}", "a": "1\n2", "b": "c"});
        assert_eq!(pairs("Annotations:", &notes, ": "), "Annotations:\ta:\n\t  1\n\t  2\n\tb: c\n");
    }
}
