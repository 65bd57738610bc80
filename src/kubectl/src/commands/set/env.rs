//! `kubectl set env`: sets, removes, imports and lists containers' environment variables.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use objects::quantity::Quantity;
use serde_json::{Value, json};

use super::{LISTS, containers, is_selected, no_containers_error, patch, save};
use crate::error::{Result, local_error};
use crate::printers::output::print_text;
use crate::resource::pods::resolve;
use crate::resource::session::{Session, Target};
use crate::transport::api::ApiRequest;

/// `set env deploy/web A=b C- --from=secret/x`
pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let is_change = |word: &String| word.contains('=') || (word.len() > 1 && word.ends_with('-'));
    let begin = args.words.iter().position(is_change).unwrap_or(args.words.len());
    let variables = requested_changes(session, &args.words[begin..]).await?;
    if variables.is_empty() && !args.on("list") {
        return Err(local_error("at least one environment variable must be provided"));
    }
    for (target, object) in session.require_no_errors(session.objects(&args.words[..begin], false).await?)? {
        if args.on("list") {
            list(session, &target, &object).await?;
            continue;
        }
        let known = |container: &Value| {
            let differs = |it: &Value, new: &Value| {
                it["name"] == new["name"] && it["value"] != new["value"] && new["$patch"].is_null()
            };
            let mut known = container["env"].as_array().into_iter().flatten();
            known.find(|it| variables.iter().any(|new| differs(it, new))).cloned()
        };
        let mut all = LISTS.iter().flat_map(|list| containers(&target, &object, list));
        if let Some(before) = all.find_map(known).filter(|_| !args.on_or("overwrite", true)) {
            let (name, value) =
                (before["name"].as_str().unwrap_or_default(), before["value"].as_str().unwrap_or_default());
            return Err(local_error(format!("'{name}' already has a value ({value}), and --overwrite is false")));
        }
        let change =
            |container: &Value| is_selected(session, container).then(|| changed(&container["env"], &variables));
        let patch = patch(&target, &object, change).ok_or_else(|| no_containers_error(session, &target))?;
        save(session, &target, &object, &patch, "env updated").await?;
    }
    Ok(())
}

/// The changes from the arguments and flags, as strategic merge patch items.
async fn requested_changes(session: &Session, words: &[String]) -> Result<Vec<Value>> {
    let args = &session.args;
    if args.has("keys") && !args.has("from") {
        return Err(local_error("when specifying --keys, a configmap or secret must be provided with --from"));
    }
    if args.listed("filename").contains(&"-")
        && (args.all("env").contains(&"-") || args.words.iter().any(|it| it == "-"))
    {
        return Err(local_error("standard input cannot be used for multiple arguments"));
    }
    let mut found = variables(words)?;
    for word in args.all("env") {
        found.append(&mut match word {
            "-" => parse_lines(&std::io::read_to_string(std::io::stdin())?)?,
            word => variables(&[word.to_owned()])?,
        });
    }
    if let Some(source) = args.text("from") {
        found.append(&mut from(session, source).await?);
    }
    prefix(&mut found, args.text("prefix").unwrap_or_default());
    let is_gone = |variable: &Value| variable["$patch"] == "delete";
    let mut gone = found.iter().filter(|variable| is_gone(variable));
    if gone.any(|gone| found.iter().any(|variable| !is_gone(variable) && variable["name"] == gone["name"])) {
        return Err(local_error("can not both modify and remove the same environment variable in the same command"));
    }
    Ok(found)
}

/// Adds a prefix to the name of every variable that is set.
fn prefix(variables: &mut [Value], prefix: &str) {
    for variable in variables.iter_mut().filter(|variable| variable["$patch"].is_null()) {
        variable["name"] = format!("{prefix}{}", variable["name"].as_str().unwrap_or_default()).into();
    }
}

/// `A=b` sets, `A-` removes.
fn variables(words: &[String]) -> Result<Vec<Value>> {
    let variable = |word: &String| match (word.split_once('='), word.strip_suffix('-')) {
        (Some((name, value)), _) if !name.is_empty() => Ok(json!({"name": name, "value": value})),
        (None, Some(name)) if !name.is_empty() => Ok(json!({"name": name, "$patch": "delete"})),
        _ => Err(local_error(format!("environment variables must be of the form key=value, not {word}"))),
    };
    words.iter().map(variable).collect()
}

/// Parses `KEY=VALUE` lines, such as the output of `env`.
fn parse_lines(text: &str) -> Result<Vec<Value>> {
    let lines = text.lines().map(|line| line.split('#').next().unwrap_or_default());
    variables(&lines.filter(|line| line.contains('=')).map(str::to_owned).collect::<Vec<_>>())
}

/// The patch for a container's variables. Existing ones keep their order and new ones are appended, because a variable
/// may refer to earlier ones.
fn changed(known: &Value, variables: &[Value]) -> Value {
    let gone: Vec<&Value> = variables.iter().filter(|it| it["$patch"] == "delete").map(|it| &it["name"]).collect();
    let names = known.as_array().into_iter().flatten().chain(variables).map(|it| &it["name"]);
    let mut order: Vec<&Value> = Vec::new();
    for name in names.filter(|name| !gone.contains(name)) {
        if !order.contains(&name) {
            order.push(name);
        }
    }
    let mut env = replaced(known, variables);
    // The server requires the patch items in the same order as `$setElementOrder`.
    env.sort_by_key(|it| order.iter().position(|name| **name == it["name"]));
    let order: Vec<Value> = order.into_iter().map(|name| json!({"name": name})).collect();
    json!({"env": env, "$setElementOrder/env": order})
}

/// Clears the replaced `value` or `valueFrom`, because a variable cannot have both.
fn replaced(known: &Value, variables: &[Value]) -> Vec<Value> {
    let before = |name: &Value| known.as_array().into_iter().flatten().find(|it| it["name"] == *name);
    let new = |variable: &Value| {
        let mut new = variable.clone();
        for part in ["value", "valueFrom"] {
            let had = before(&variable["name"]).is_some_and(|it| !it[part].is_null());
            if had && variable[part].is_null() && variable["$patch"].is_null() {
                new[part] = Value::Null;
            }
        }
        new
    };
    variables.iter().map(new).collect()
}

/// One variable for each key of a Secret or ConfigMap.
async fn from(session: &Session, source: &str) -> Result<Vec<Value>> {
    let args = &session.args;
    if args.on("local") {
        return Err(local_error("--from cannot be used with --local, because it reads the keys from the server"));
    }
    let target = resolve(session, source).await?;
    let reference = match target.resource.kind.as_str() {
        "Secret" => "secretKeyRef",
        "ConfigMap" => "configMapKeyRef",
        _ => return Err(local_error(format!("unsupported resource specified in --from: {source}"))),
    };
    let object = session.api.json(ApiRequest::get(target.path())).await?;
    let keys = args.listed("keys");
    let names = object["data"].as_object().into_iter().flatten().map(|(key, _)| key);
    let chosen = names.filter(|key| keys.is_empty() || keys.contains(&key.as_str()));
    let variable = |key: &String| {
        let name = variable_name(key);
        if name != *key {
            eprintln!("Warning: key {key} transferred to {name}");
        }
        json!({"name": name, "valueFrom": {reference: {"name": target.name, "key": key}}})
    };
    Ok(chosen.map(variable).collect())
}

fn variable_name(key: &str) -> String {
    key.chars().map(|sign| if sign.is_ascii_alphanumeric() { sign.to_ascii_uppercase() } else { '_' }).collect()
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// `--list`. With `--resolve`, also prints the values of references.
async fn list(session: &Session, target: &Target, object: &Value) -> Result<()> {
    let (mut lines, mut sources) = (String::new(), BTreeMap::new());
    let mut failures: BTreeMap<String, Vec<String>> = BTreeMap::new();
    let all = LISTS.iter().flat_map(|list| containers(target, object, list));
    for container in all.filter(|container| is_selected(session, container)) {
        let kind = &target.resource.kind;
        lines.push_str(&format!("# {kind} {}, container {}\n", target.name, text(&container["name"])));
        for variable in container["env"].as_array().into_iter().flatten() {
            let (name, from) = (text(&variable["name"]), &variable["valueFrom"]);
            let value = match from {
                Value::Null => Some(text(&variable["value"])),
                _ if !session.args.on("resolve") => None,
                from => match resolved(session, &mut sources, from, object, container).await {
                    Ok(value) => Some(value),
                    Err(error) => {
                        failures.entry(error.message()).or_default().push(name.clone());
                        None
                    }
                },
            };
            lines.push_str(&match value {
                Some(value) => format!("{name}={value}\n"),
                None => format!("# {name} from {}\n", reference(from)),
            });
        }
    }
    print_text(&lines)?;
    for (error, names) in &failures {
        eprintln!("error retrieving reference for {}: {error}", names.join(", "));
    }
    if failures.is_empty() { Ok(()) } else { Err(local_error("failed to retrieve valueFrom references")) }
}

/// Describes the source of a value.
fn reference(from: &Value) -> String {
    let of_key = |what: &str, of: &Value| format!("{what} {}, key {}", text(&of["name"]), text(&of["key"]));
    let resource = &from["resourceFieldRef"];
    if from["secretKeyRef"].is_object() {
        of_key("secret", &from["secretKeyRef"])
    } else if from["configMapKeyRef"].is_object() {
        of_key("configmap", &from["configMapKeyRef"])
    } else if from["fieldRef"].is_object() {
        format!("field path {}", text(&from["fieldRef"]["fieldPath"]))
    } else if let Some(container) = resource["containerName"].as_str().filter(|name| !name.is_empty()) {
        format!("resource field {container}/{}", text(&resource["resource"]))
    } else {
        format!("resource field {}", text(&resource["resource"]))
    }
}

/// Resolves a reference. `sources` caches the objects already fetched.
async fn resolved(
    session: &Session,
    sources: &mut BTreeMap<String, Value>,
    from: &Value,
    object: &Value,
    container: &Value,
) -> Result<String> {
    for (field, kind, word) in [("secretKeyRef", "secrets", "secret"), ("configMapKeyRef", "configmaps", "config map")]
    {
        let (Some(name), Some(key)) = (from[field]["name"].as_str(), from[field]["key"].as_str()) else { continue };
        let source = match sources.entry(session.target(session.built_in_resource(kind)?, name).path()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(place) => {
                let source = session.api.json(ApiRequest::get(place.key().as_str())).await?;
                place.insert(source)
            }
        };
        let value = source["data"][key].as_str();
        let value = value.ok_or_else(|| local_error(format!("key {key} not found in {word} {name}")))?;
        let decoded = || String::from_utf8_lossy(&STANDARD.decode(value).unwrap_or_default()).into_owned();
        return Ok(if kind == "secrets" { decoded() } else { value.to_owned() });
    }
    match from["fieldRef"]["fieldPath"].as_str() {
        Some(path) => field_ref_value(object, path),
        None => resource_field_value(container, &from["resourceFieldRef"]),
    }
}

fn field_ref_value(object: &Value, path: &str) -> Result<String> {
    let meta = &object["metadata"];
    if let Some((list, key)) = path.strip_suffix("']").and_then(|path| path.split_once("['")) {
        return match list {
            "metadata.labels" => Ok(text(&meta["labels"][key])),
            "metadata.annotations" => Ok(text(&meta["annotations"][key])),
            _ => Err(local_error(format!("fieldPath \"{path}\" does not support subscript"))),
        };
    }
    let all = |list: &Value| {
        let lines = list.as_object().into_iter().flatten().map(|(key, value)| format!("{key}={value}"));
        lines.collect::<Vec<_>>().join("\n")
    };
    match path {
        "metadata.labels" => Ok(all(&meta["labels"])),
        "metadata.annotations" => Ok(all(&meta["annotations"])),
        "metadata.name" => Ok(text(&meta["name"])),
        "metadata.namespace" => Ok(text(&meta["namespace"])),
        "metadata.uid" => Ok(text(&meta["uid"])),
        _ => Err(local_error(format!("unsupported fieldPath: {path}"))),
    }
}

/// A container's request or limit, divided by the divisor and rounded up.
fn resource_field_value(container: &Value, field: &Value) -> Result<String> {
    let amount = |value: &Value| value.as_str().and_then(|text| text.parse::<Quantity>().ok());
    let is_known =
        |name: &str| ["cpu", "memory", "ephemeral-storage"].contains(&name) || name.starts_with("hugepages-");
    let resource = text(&field["resource"]);
    let (part, name) = match resource.split_once('.') {
        Some((part @ ("limits" | "requests"), name)) if is_known(name) => (part, name),
        _ => return Err(local_error(format!("Unsupported container resource : {resource}"))),
    };
    let whole = amount(&container["resources"][part][name]).unwrap_or(Quantity::ZERO);
    let divisor = amount(&field["divisor"]).filter(|divisor| !divisor.is_zero()).unwrap_or(Quantity::from_millis(1000));
    let (whole, divisor) =
        if name == "cpu" { (whole.millis(), divisor.millis()) } else { (whole.value(), divisor.value()) };
    Ok(whole.saturating_add(divisor - 1).checked_div(divisor).unwrap_or_default().to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_set_and_removed() {
        let words = ["A=b=c", "D-"].map(str::to_owned);
        let new = variables(&words).unwrap();
        assert_eq!(new, [json!({"name": "A", "value": "b=c"}), json!({"name": "D", "$patch": "delete"})]);
        assert!(variables(&["=x".to_owned()]).is_err() && variables(&["-".to_owned()]).is_err());
        let known = json!([{"name": "A", "valueFrom": {"fieldRef": {}}}]);
        assert_eq!(replaced(&known, &new)[0], json!({"name": "A", "value": "b=c", "valueFrom": null}));
        assert_eq!(replaced(&json!([]), &new), new);
        assert_eq!(variable_name("db.user-name"), "DB_USER_NAME");
        let mut new = new;
        prefix(&mut new, "X_");
        assert_eq!((&new[0]["name"], &new[1]["name"]), (&json!("X_A"), &json!("D")));
    }

    #[test]
    fn appends_new_variables() {
        let words = ["C=$(B)", "B=2", "X-"].map(str::to_owned);
        let known = json!([{"name": "A", "value": "1"}, {"name": "X", "value": "1"}, {"name": "B", "value": "1"}]);
        let patch = changed(&known, &variables(&words).unwrap());
        let names = |list: &str| {
            let all = patch[list].as_array().into_iter().flatten();
            all.map(|it| text(&it["name"])).collect::<Vec<_>>()
        };
        assert_eq!(
            (names("env"), names("$setElementOrder/env")),
            (["X", "B", "C"].map(str::to_owned).to_vec(), ["A", "B", "C"].map(str::to_owned).to_vec())
        );
        let mut pod = json!({"spec": {"containers": [{"name": "a", "env": known}]}});
        let mut container = patch.clone();
        container["name"] = "a".into();
        let schema = objects::kinds::find_object("v1", "Pod").and_then(objects::schema::of).unwrap();
        objects::patch::strategic_merge(&mut pod, json!({"spec": {"containers": [container]}}), schema).unwrap();
        let made = pod["spec"]["containers"][0]["env"].clone();
        assert_eq!(
            made,
            json!([{"name": "A", "value": "1"}, {"name": "B", "value": "2"}, {"name": "C", "value": "$(B)"}])
        );
    }

    #[test]
    fn parses_variables_from_lines() {
        let read = parse_lines("A=1\n# no\nnothing\nB=x # why\n").unwrap();
        assert_eq!(read, [json!({"name": "A", "value": "1"}), json!({"name": "B", "value": "x "})]);
    }

    #[test]
    fn describes_and_resolves_references() {
        let field = json!({"containerName": "c", "resource": "limits.memory", "divisor": "1Mi"});
        assert_eq!(reference(&json!({"resourceFieldRef": field})), "resource field c/limits.memory");
        assert_eq!(reference(&json!({"secretKeyRef": {"name": "s", "key": "k"}})), "secret s, key k");
        let container = json!({"resources": {"limits": {"memory": "1500Ki", "cpu": "1500m"}}});
        assert_eq!(resource_field_value(&container, &field).unwrap(), "2");
        assert_eq!(resource_field_value(&container, &json!({"resource": "limits.cpu"})).unwrap(), "2");
        assert_eq!(resource_field_value(&container, &json!({"resource": "requests.cpu"})).unwrap(), "0");
        assert!(resource_field_value(&container, &json!({"resource": "limits.pods"})).is_err());
        let object = json!({"metadata": {"name": "a", "labels": {"x": "1", "y": "2"}}});
        assert_eq!(field_ref_value(&object, "metadata.labels").unwrap(), "x=\"1\"\ny=\"2\"");
        assert_eq!(field_ref_value(&object, "metadata.labels['y']").unwrap(), "2");
        assert!(field_ref_value(&object, "status.podIP").is_err());
    }
}
