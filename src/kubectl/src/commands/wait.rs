//! `kubectl wait`: waits for a condition, a JSONPath value, or the creation or deletion of an object.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cli::flags::Args;
use crate::error::{Error, Result, aggregate, local_error};
use crate::printers::output::OutputFormat;
use crate::resource::manifests;
use crate::resource::resources::Resource;
use crate::resource::session::{Selection, Session, Target};
use crate::resource::watch::{Watch, follow, with_timeout};
use crate::transport::api::JSON;
use objects::jsonpath::{Template, shown};

/// The same default as upstream.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The minimum time for the first request. Every object is checked once, even after the deadline.
const MIN_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq)]
enum WaitCondition {
    Create,
    Delete,
    Condition {
        name: String,
        status: String,
    },
    /// Without a value, waits until the path exists.
    Path(Template, Option<String>),
}

impl WaitCondition {
    fn parse(text: &str) -> Result<Self> {
        match text.split_once('=') {
            None if text.eq_ignore_ascii_case("delete") => Ok(Self::Delete),
            None if text.eq_ignore_ascii_case("create") => Ok(Self::Create),
            Some(("condition", condition)) => {
                let (name, status) = condition.split_once('=').unwrap_or((condition, "true"));
                Ok(Self::Condition { name: name.to_lowercase(), status: status.to_lowercase() })
            }
            Some(("jsonpath", rest)) => Self::path(rest),
            _ => Err(local_error(format!("unrecognized condition: \"{text}\""))),
        }
    }

    fn path(text: &str) -> Result<Self> {
        let bare = |text: &str| text.trim_matches(['\'', '"']).trim().to_owned();
        let (path, value) = match assignment(text) {
            Some(at) => (&text[..at], Some(bare(&text[at + 1..]))),
            None => (text, None),
        };
        if value.as_ref().is_some_and(String::is_empty) {
            return Err(local_error(
                "jsonpath wait has to have a value after equal sign, like --for=jsonpath='{.status.readyReplicas}'=3",
            ));
        }
        Ok(Self::Path(Template::relaxed(&bare(path)).map_err(local_error)?, value))
    }

    fn is_met(&self, object: Option<&Value>) -> Result<bool> {
        let Some(object) = object else { return Ok(*self == Self::Delete) };
        match self {
            Self::Create => Ok(true),
            Self::Delete => Ok(false),
            Self::Condition { name, status } => Ok(has_condition(object, name, status)),
            Self::Path(path, value) => match (path.find(object).unwrap_or_default().as_slice(), value) {
                ([], _) => Ok(false),
                ([_], None) => Ok(true),
                ([Value::Object(_) | Value::Array(_)], Some(_)) => {
                    Err(local_error("jsonpath leads to a nested object or list which is not supported"))
                }
                ([one], Some(value)) => Ok(shown(one).trim() == *value),
                _ => Err(local_error("given jsonpath expression matches more than one value")),
            },
        }
    }
}

/// Finds the `=` between path and value, skipping filter operators such as `==` and `!=`.
fn assignment(text: &str) -> Option<usize> {
    let signs = text.as_bytes();
    let alone = |at: usize| {
        let before = at.checked_sub(1).map(|at| signs[at]);
        signs[at] == b'=' && !matches!(before, Some(b'=' | b'!' | b'<' | b'>')) && signs.get(at + 1) != Some(&b'=')
    };
    (0..signs.len()).find(|at| alone(*at))
}

/// Checks the first condition with this name, unless it describes an older generation.
fn has_condition(object: &Value, name: &str, status: &str) -> bool {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_lowercase();
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    let Some(condition) = conditions.find(|condition| text(&condition["type"]) == name) else { return false };
    let seen = [condition, &object["status"]].into_iter().find_map(|place| place["observedGeneration"].as_i64());
    let outdated = seen.zip(object["metadata"]["generation"].as_i64()).is_some_and(|(seen, now)| seen < now);
    !outdated && text(&condition["status"]) == status
}

/// The deadline shared by all objects.
struct Deadline {
    limit: Duration,
    begun: Instant,
}

impl Deadline {
    fn from_args(args: &Args) -> Result<Self> {
        // Zero means to check once without waiting.
        let limit = if args.has("timeout") { args.duration("timeout")?.unwrap_or_default() } else { DEFAULT_TIMEOUT };
        Ok(Self { limit, begun: Instant::now() })
    }

    fn remaining(&self) -> Duration {
        self.limit.saturating_sub(self.begun.elapsed())
    }

    fn timeout_error(&self, target: &Target) -> Error {
        let what =
            if self.limit.is_zero() { "condition not met for" } else { "timed out waiting for the condition on" };
        local_error(format!("{what} {}/{}", target.resource.plural, target.name))
    }
}

/// The conditions from `--for`, in order. `create` comes first, because a missing object cannot meet the others.
fn parse_conditions(args: &Args) -> Result<Vec<WaitCondition>> {
    let mut wait_conditions = args.all("for").into_iter().map(WaitCondition::parse).collect::<Result<Vec<_>>>()?;
    wait_conditions.sort_by_key(|wait_for| *wait_for != WaitCondition::Create);
    if wait_conditions.is_empty() { Err(local_error("must specify --for")) } else { Ok(wait_conditions) }
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let (wait_conditions, form, deadline) =
        (parse_conditions(args)?, OutputFormat::from_args(args)?, Deadline::from_args(args)?);
    if args.on("local") {
        return check_local(session, &wait_conditions, &form).await;
    }
    let targets = if wait_conditions.contains(&WaitCondition::Create) {
        expected(session, &deadline).await?
    } else {
        session.targets(&args.words, false).await?
    };
    if targets.is_empty() && !wait_conditions.contains(&WaitCondition::Delete) {
        return Err(local_error("no matching resources found"));
    }
    let mut failures = Vec::new();
    for target in &targets {
        for wait_for in &wait_conditions {
            match wait_for_one(session, target, wait_for, &deadline).await {
                Ok(Some(object)) => form.print_result(target, "condition met", &object)?,
                Ok(None) => {}
                Err(error) => {
                    failures.push(error);
                    break;
                }
            }
        }
    }
    aggregate(failures)
}

/// `--local`: checks the manifests once, since they cannot change.
async fn check_local(session: &Session, wait_conditions: &[WaitCondition], form: &OutputFormat) -> Result<()> {
    let deadline = Deadline { limit: Duration::ZERO, begun: Instant::now() };
    for (target, object) in session.objects(&session.args.words, false).await? {
        for wait_for in wait_conditions {
            let done = match wait_for.is_met(Some(&object)) {
                Ok(true) => form.print_result(&target, "condition met", &object),
                Ok(false) => Err(deadline.timeout_error(&target)),
                Err(error) => Err(error),
            };
            session.defer_error(done)?;
        }
    }
    Ok(())
}

/// Waits for one object and returns its last state, or `None` if it was already deleted.
async fn wait_for_one(
    session: &Session,
    target: &Target,
    wait_for: &WaitCondition,
    deadline: &Deadline,
) -> Result<Option<Value>> {
    let look =
        with_timeout(Some(deadline.remaining().max(MIN_CHECK_TIMEOUT)), session.api.optional(&target.path())).await?;
    let mut last = look.ok_or_else(|| deadline.timeout_error(target))?;
    if last.is_none() && !matches!(wait_for, WaitCondition::Create | WaitCondition::Delete) {
        let message = format!("{} \"{}\" not found", target.resource.full_name(), target.name);
        return Err(Error::Server { code: 404, reason: "NotFound".into(), message, details: Value::Null });
    }
    if wait_for.is_met(last.as_ref())? {
        return Ok(last);
    }
    // Keep waiting if the object is deleted and recreated.
    let judge = |object: Option<&Value>| {
        if let Some(object) = object {
            last = Some(object.clone());
        }
        Ok(wait_for.is_met(object)?.then_some(()))
    };
    let left = deadline.remaining();
    let held =
        if left.is_zero() { None } else { with_timeout(Some(left), follow(&session.api, target, judge)).await? };
    held.ok_or_else(|| deadline.timeout_error(target))?;
    Ok(last)
}

/// The objects to wait for with `--for=create`. For a selector, waits until the first objects match.
async fn expected(session: &Session, deadline: &Deadline) -> Result<Vec<Target>> {
    if manifests::are_given(&session.args) {
        return manifests::targets(session).await;
    }
    let mut targets = Vec::new();
    for choice in session.parse_selections(&session.args.words).await? {
        match choice {
            Selection::One(target) => targets.push(target),
            Selection::All(resource) => {
                let mut found = session.selected(&resource).await?;
                if found.is_empty() {
                    let some = with_timeout(Some(deadline.remaining()), first_matches(session, &resource)).await?;
                    found = some.ok_or_else(|| local_error("timed out waiting for the condition"))?;
                }
                targets.append(&mut found);
            }
        }
    }
    Ok(targets)
}

/// Waits until the selector matches objects, and returns them.
async fn first_matches(session: &Session, resource: &Resource) -> Result<Vec<Target>> {
    loop {
        // The watch starts with existing objects, so any event is a reason to list again.
        Watch::open(&session.api, &session.list_path(resource), "", JSON).await?.next().await?;
        let found = session.selected(resource).await?;
        if !found.is_empty() {
            return Ok(found);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn holds(wait_for: &str, object: &Value) -> bool {
        WaitCondition::parse(wait_for).unwrap().is_met(Some(object)).unwrap()
    }

    #[test]
    fn conditions_match_by_name_and_status() {
        let pod = json!({"status": {"phase": "Running", "n": 3, "conditions": [{"type": "Ready", "status": "True"}]}});
        for wait_for in [
            "condition=Ready",
            "condition=ready=true",
            "jsonpath={.status.phase}=Running",
            "jsonpath='{.status.phase}'",
            "jsonpath=.status.n=3",
            "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}=True",
            "jsonpath={.status.conditions[?(@.type!='Other')].status}",
            "create",
        ] {
            assert!(holds(wait_for, &pod), "{wait_for}");
        }
        for wait_for in [
            "condition=Ready=False",
            "condition=Other",
            "jsonpath={.status.phase}=Failed",
            "jsonpath={.nope}",
            "delete",
        ] {
            assert!(!holds(wait_for, &pod), "{wait_for}");
        }
        assert!(WaitCondition::parse("delete").unwrap().is_met(None).unwrap());
        assert!(WaitCondition::parse("soon").is_err() && WaitCondition::parse("jsonpath={.status.phase}=").is_err());
        let nested = WaitCondition::parse("jsonpath={.status}=x").unwrap().is_met(Some(&pod)).unwrap_err().to_string();
        assert!(nested.ends_with("nested object or list which is not supported"), "{nested}");
    }

    #[test]
    fn waits_for_creation_before_other_conditions() {
        let words = ["--for=condition=Ready", "--for=create"].map(str::to_owned);
        let args = |words: &[String]| crate::cli::flags::parse(&crate::cli::verbs::flags_of("wait"), words).unwrap();
        let ready = WaitCondition::parse("condition=Ready").unwrap();
        assert_eq!(parse_conditions(&args(&words)).unwrap(), [WaitCondition::Create, ready]);
        assert!(parse_conditions(&args(&[])).is_err());
    }

    #[tokio::test]
    async fn local_mode_checks_the_manifests() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pod.yaml");
        std::fs::write(&file, "{apiVersion: v1, kind: Pod, metadata: {name: a}, status: {phase: Running}}").unwrap();
        let ended = async |wait_for: &str| {
            let words = [format!("--filename={}", file.display()), format!("--for={wait_for}"), "--local".to_owned()];
            let args = crate::cli::flags::parse(&crate::cli::verbs::flags_of("wait"), &words).unwrap();
            let session = Session::start(args).unwrap();
            session.finish(run(&session).await)
        };
        assert!(ended("jsonpath={.status.phase}=Running").await.is_ok());
        let error = ended("condition=Ready").await.unwrap_err().to_string();
        assert_eq!(error, "error: condition not met for pods/a");
    }

    #[test]
    fn ignores_condition_of_older_generation() {
        let ready = json!({"type": "Ready", "status": "True"});
        let mut object = json!({"metadata": {"generation": 2}, "status": {"conditions": [ready]}});
        assert!(holds("condition=Ready", &object));
        object["status"]["observedGeneration"] = json!(1);
        assert!(!holds("condition=Ready", &object));
        object["status"]["conditions"][0]["observedGeneration"] = json!(2);
        assert!(holds("condition=Ready", &object), "the condition's own counts first");
    }

    #[test]
    fn zero_timeout_checks_once() {
        let flags = [crate::cli::flags::value("timeout", "")];
        let deadline =
            |line: &str| Deadline::from_args(&crate::cli::flags::parse(&flags, &[line.to_owned()]).unwrap()).unwrap();
        assert_eq!(deadline("pod/a").limit, DEFAULT_TIMEOUT);
        let resource = Resource { plural: "pods".into(), ..Resource::default() };
        let target = Target { resource, namespace: String::new(), name: "a".into() };
        assert_eq!(deadline("--timeout=0").timeout_error(&target).to_string(), "error: condition not met for pods/a");
        let late = deadline("--timeout=1s").timeout_error(&target).to_string();
        assert_eq!(late, "error: timed out waiting for the condition on pods/a");
    }
}
