//! The `config set-credentials` flags for exec credential plugins and auth providers.

use serde_json::{Map, Value, json};

use crate::cli::flags::Args;
use crate::error::{Result, local_error};

/// Parses a repeatable `KEY=VALUE` flag. `KEY-` removes a key.
fn pairs<'a>(flag: &str, given: &[&'a str]) -> Result<Vec<(&'a str, Option<&'a str>)>> {
    let pair = |text: &'a str| match (text.split_once('='), text.strip_suffix('-')) {
        (Some((key, value)), _) if !key.is_empty() => Ok((key, Some(value))),
        (None, Some(key)) if !key.is_empty() => Ok((key, None)),
        _ => Err(local_error(format!("invalid {flag} format: {text}"))),
    };
    given.iter().copied().map(pair).collect()
}

/// Handles `--auth-provider` and `--auth-provider-arg`. `known` is the user's current configuration.
pub(super) fn provider(args: &Args, known: &Value, fields: &mut Map<String, Value>) -> Result<()> {
    let given = pairs("auth-provider-arg", &args.listed("auth-provider-arg"))?;
    let name = args.text("auth-provider").or_else(|| known["name"].as_str());
    let Some(name) = name.filter(|_| args.has("auth-provider") || !given.is_empty()) else { return Ok(()) };
    let mut config = Map::new();
    if known["name"] == name {
        config = known["config"].as_object().cloned().unwrap_or_default();
    } else if let Some(former) = known["config"].as_object() {
        // Drop the previous provider's configuration.
        config.extend(former.keys().map(|key| (key.clone(), Value::Null)));
    }
    config.extend(given.into_iter().map(|(key, value)| (key.to_owned(), value.into())));
    fields.insert("auth-provider".to_owned(), json!({"name": name, "config": config}));
    Ok(())
}

/// Handles `--exec-command` and the related flags, which apply only to users with an exec plugin.
pub(super) fn exec_plugin(args: &Args, known: &Value, fields: &mut Map<String, Value>) -> Result<()> {
    let given = pairs("exec-env", &args.all("exec-env"))?;
    if !args.has("exec-command") && !known.is_object() {
        return Ok(());
    }
    let mut exec = Map::new();
    if let Some(command) = args.text("exec-command") {
        exec.insert("command".to_owned(), command.into());
        exec.insert("args".to_owned(), Value::Null);
    }
    for (flag, field) in [("exec-api-version", "apiVersion"), ("exec-interactive-mode", "interactiveMode")] {
        exec.extend(args.text(flag).map(|value| (field.to_owned(), value.into())));
    }
    if args.has("exec-provide-cluster-info") {
        exec.insert("provideClusterInfo".to_owned(), args.on("exec-provide-cluster-info").into());
    }
    if args.has("exec-arg") {
        exec.insert("args".to_owned(), args.listed("exec-arg").into());
    }
    if !given.is_empty() {
        let mut variables = known["env"].as_array().cloned().unwrap_or_default();
        for (name, value) in given {
            let place = variables.iter().position(|variable| variable["name"] == name);
            match (place, value) {
                (Some(at), Some(value)) => variables[at]["value"] = value.into(),
                (None, Some(value)) => variables.push(json!({"name": name, "value": value})),
                (Some(at), None) => drop(variables.remove(at)),
                (None, None) => {}
            }
        }
        exec.insert("env".to_owned(), variables.into());
    }
    if !exec.is_empty() {
        fields.insert("exec".to_owned(), exec.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::{flags, verbs};

    type Part = fn(&Args, &Value, &mut Map<String, Value>) -> Result<()>;

    /// The user's configuration after a command.
    fn after(part: Part, field: &str, known: &Value, line: &str) -> Value {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let args = flags::parse(&verbs::flags_of("config set-credentials"), &words).unwrap();
        let mut fields = Map::new();
        part(&args, known, &mut fields).unwrap();
        let mut user = json!({field: known});
        objects::patch::merge_patch(&mut user, fields.into());
        user[field].clone()
    }

    #[test]
    fn sets_updates_and_keeps_exec_plugin() {
        let after = |known: &Value, line: &str| after(exec_plugin, "exec", known, line);
        assert_eq!(after(&Value::Null, "u --exec-arg=x"), Value::Null, "there is no program");
        let made = after(&Value::Null, "u --exec-command=login --exec-api-version=v1 --exec-arg=a,b --exec-env=A=1");
        let env = json!([{"name": "A", "value": "1"}]);
        assert_eq!(made, json!({"command": "login", "apiVersion": "v1", "args": ["a", "b"], "env": env}));
        let changed = after(&made, "u --exec-env=A- --exec-env=B=2 --exec-provide-cluster-info");
        assert_eq!((&changed["env"], &changed["args"]), (&json!([{"name": "B", "value": "2"}]), &json!(["a", "b"])));
        assert_eq!(changed["provideClusterInfo"], true);
        assert_eq!(after(&made, "u --exec-command=other")["args"], Value::Null, "those were for another program");
    }

    #[test]
    fn changing_provider_resets_its_config() {
        let after = |known: &Value, line: &str| after(provider, "auth-provider", known, line);
        let made = after(&Value::Null, "u --auth-provider=oidc --auth-provider-arg=id-token=t,client-id=c");
        assert_eq!(made, json!({"name": "oidc", "config": {"id-token": "t", "client-id": "c"}}));
        let changed = after(&made, "u --auth-provider-arg=client-id-");
        assert_eq!(changed, json!({"name": "oidc", "config": {"id-token": "t"}}));
        assert_eq!(after(&made, "u --auth-provider=x"), json!({"name": "x", "config": {}}));
    }
}
