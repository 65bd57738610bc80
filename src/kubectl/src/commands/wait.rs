//! `kubectl wait`: for a condition, a value, an object's beginning or end.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cli::flags::Args;
use crate::error::{Error, Result, several, told};
use crate::printers::jsonpath::{Template, shown};
use crate::printers::output::Form;
use crate::resource::manifests;
use crate::resource::resources::Resource;
use crate::resource::session::{Choice, Session, Target};
use crate::resource::watch::{Watch, follow, within};
use crate::transport::api::JSON;

/// As upstream's.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long a single look may take where no time is left: each object gets one.
const LOOK: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq)]
enum Wish {
    Create,
    Delete,
    Condition {
        name: String,
        status: String,
    },
    /// Without a value: that there is one.
    Path(Template, Option<String>),
}

impl Wish {
    fn of(text: &str) -> Result<Self> {
        match text.split_once('=') {
            None if text.eq_ignore_ascii_case("delete") => Ok(Self::Delete),
            None if text.eq_ignore_ascii_case("create") => Ok(Self::Create),
            Some(("condition", condition)) => {
                let (name, status) = condition.split_once('=').unwrap_or((condition, "true"));
                Ok(Self::Condition { name: name.to_lowercase(), status: status.to_lowercase() })
            }
            Some(("jsonpath", rest)) => Self::path(rest),
            _ => Err(told(format!("unrecognized condition: \"{text}\""))),
        }
    }

    fn path(text: &str) -> Result<Self> {
        let bare = |text: &str| text.trim_matches(['\'', '"']).trim().to_owned();
        let (path, value) = match assignment(text) {
            Some(at) => (&text[..at], Some(bare(&text[at + 1..]))),
            None => (text, None),
        };
        if value.as_ref().is_some_and(String::is_empty) {
            return Err(told(
                "jsonpath wait has to have a value after equal sign, like --for=jsonpath='{.status.readyReplicas}'=3",
            ));
        }
        Ok(Self::Path(Template::relaxed(&bare(path)).map_err(told)?, value))
    }

    fn holds(&self, object: Option<&Value>) -> Result<bool> {
        let Some(object) = object else { return Ok(*self == Self::Delete) };
        match self {
            Self::Create => Ok(true),
            Self::Delete => Ok(false),
            Self::Condition { name, status } => Ok(has_condition(object, name, status)),
            Self::Path(path, value) => match (path.find(object).unwrap_or_default().as_slice(), value) {
                ([], _) => Ok(false),
                ([_], None) => Ok(true),
                ([Value::Object(_) | Value::Array(_)], Some(_)) => {
                    Err(told("jsonpath leads to a nested object or list which is not supported"))
                }
                ([one], Some(value)) => Ok(shown(one).trim() == *value),
                _ => Err(told("given jsonpath expression matches more than one value")),
            },
        }
    }
}

/// Where the sign stands that parts a path from its value: filters have others, such as `==` and `!=`.
fn assignment(text: &str) -> Option<usize> {
    let signs = text.as_bytes();
    let alone = |at: usize| {
        let before = at.checked_sub(1).map(|at| signs[at]);
        signs[at] == b'=' && !matches!(before, Some(b'=' | b'!' | b'<' | b'>')) && signs.get(at + 1) != Some(&b'=')
    };
    (0..signs.len()).find(|at| alone(*at))
}

/// The first condition of that name counts, unless it is about a former generation of the object.
fn has_condition(object: &Value, name: &str, status: &str) -> bool {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_lowercase();
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    let Some(condition) = conditions.find(|condition| text(&condition["type"]) == name) else { return false };
    let seen = [condition, &object["status"]].into_iter().find_map(|place| place["observedGeneration"].as_i64());
    let outdated = seen.zip(object["metadata"]["generation"].as_i64()).is_some_and(|(seen, now)| seen < now);
    !outdated && text(&condition["status"]) == status
}

/// How long all objects together are waited for.
struct Patience {
    limit: Duration,
    begun: Instant,
}

impl Patience {
    fn of(args: &Args) -> Result<Self> {
        // Zero means to look once, and not to wait.
        let limit = if args.has("timeout") { args.span("timeout")?.unwrap_or_default() } else { PATIENCE };
        Ok(Self { limit, begun: Instant::now() })
    }

    fn left(&self) -> Duration {
        self.limit.saturating_sub(self.begun.elapsed())
    }

    fn late(&self, target: &Target) -> Error {
        let what =
            if self.limit.is_zero() { "condition not met for" } else { "timed out waiting for the condition on" };
        told(format!("{what} {}/{}", target.resource.plural, target.name))
    }
}

/// All that is waited for, one after the other. What is not there yet can meet no other condition.
fn wishes(args: &Args) -> Result<Vec<Wish>> {
    let mut wishes = args.all("for").into_iter().map(Wish::of).collect::<Result<Vec<_>>>()?;
    wishes.sort_by_key(|wish| *wish != Wish::Create);
    if wishes.is_empty() { Err(told("must specify --for")) } else { Ok(wishes) }
}

pub(crate) async fn run(session: &Session) -> Result<()> {
    let args = &session.args;
    let (wishes, form, patience) = (wishes(args)?, Form::of(args)?, Patience::of(args)?);
    if args.on("local") {
        return at_once(session, &wishes, &form).await;
    }
    let targets = if wishes.contains(&Wish::Create) {
        expected(session, &patience).await?
    } else {
        session.targets(&args.words, false).await?
    };
    if targets.is_empty() && !wishes.contains(&Wish::Delete) {
        return Err(told("no matching resources found"));
    }
    let mut failures = Vec::new();
    for target in &targets {
        for wish in &wishes {
            match one(session, target, wish, &patience).await {
                Ok(Some(object)) => form.tell(target, "condition met", &object)?,
                Ok(None) => {}
                Err(error) => {
                    failures.push(error);
                    break;
                }
            }
        }
    }
    several(failures)
}

/// `--local`: what files say is all there is, and nothing comes of waiting.
async fn at_once(session: &Session, wishes: &[Wish], form: &Form) -> Result<()> {
    let patience = Patience { limit: Duration::ZERO, begun: Instant::now() };
    for (target, object) in session.objects(&session.args.words, false).await? {
        for wish in wishes {
            let done = match wish.holds(Some(&object)) {
                Ok(true) => form.tell(&target, "condition met", &object),
                Ok(false) => Err(patience.late(&target)),
                Err(error) => Err(error),
            };
            session.go_on(done)?;
        }
    }
    Ok(())
}

/// Waits for one object, and returns its last state; `None`: it was gone before anybody waited for that.
async fn one(session: &Session, target: &Target, wish: &Wish, patience: &Patience) -> Result<Option<Value>> {
    let look = within(Some(patience.left().max(LOOK)), session.api.optional(&target.path())).await?;
    let mut last = look.ok_or_else(|| patience.late(target))?;
    if last.is_none() && !matches!(wish, Wish::Create | Wish::Delete) {
        let message = format!("{} \"{}\" not found", target.resource.full_name(), target.name);
        return Err(Error::Server { code: 404, reason: "NotFound".into(), message, details: Value::Null });
    }
    if wish.holds(last.as_ref())? {
        return Ok(last);
    }
    // One that goes and comes again meanwhile is waited for all the same.
    let judge = |object: Option<&Value>| {
        if let Some(object) = object {
            last = Some(object.clone());
        }
        Ok(wish.holds(object)?.then_some(()))
    };
    let left = patience.left();
    let held = if left.is_zero() { None } else { within(Some(left), follow(&session.api, target, judge)).await? };
    held.ok_or_else(|| patience.late(target))?;
    Ok(last)
}

/// The objects that are to be there: of those that a selector means, the first are waited for here.
async fn expected(session: &Session, patience: &Patience) -> Result<Vec<Target>> {
    if manifests::are_named(&session.args) {
        return manifests::targets(session).await;
    }
    let mut targets = Vec::new();
    for choice in session.choices(&session.args.words).await? {
        match choice {
            Choice::One(target) => targets.push(target),
            Choice::All(resource) => {
                let mut found = session.selected(&resource).await?;
                if found.is_empty() {
                    let some = within(Some(patience.left()), some(session, &resource)).await?;
                    found = some.ok_or_else(|| told("timed out waiting for the condition"))?;
                }
                targets.append(&mut found);
            }
        }
    }
    Ok(targets)
}

/// The selected objects of a kind, as soon as there are any.
async fn some(session: &Session, resource: &Resource) -> Result<Vec<Target>> {
    loop {
        // Begins with what there is: whatever comes, it is time to look again.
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

    fn holds(wish: &str, object: &Value) -> bool {
        Wish::of(wish).unwrap().holds(Some(object)).unwrap()
    }

    #[test]
    fn conditions_hold_by_name_and_status() {
        let pod = json!({"status": {"phase": "Running", "n": 3, "conditions": [{"type": "Ready", "status": "True"}]}});
        for wish in [
            "condition=Ready",
            "condition=ready=true",
            "jsonpath={.status.phase}=Running",
            "jsonpath='{.status.phase}'",
            "jsonpath=.status.n=3",
            "jsonpath={.status.conditions[?(@.type==\"Ready\")].status}=True",
            "jsonpath={.status.conditions[?(@.type!='Other')].status}",
            "create",
        ] {
            assert!(holds(wish, &pod), "{wish}");
        }
        for wish in [
            "condition=Ready=False",
            "condition=Other",
            "jsonpath={.status.phase}=Failed",
            "jsonpath={.nope}",
            "delete",
        ] {
            assert!(!holds(wish, &pod), "{wish}");
        }
        assert!(Wish::of("delete").unwrap().holds(None).unwrap());
        assert!(Wish::of("soon").is_err() && Wish::of("jsonpath={.status.phase}=").is_err());
        let nested = Wish::of("jsonpath={.status}=x").unwrap().holds(Some(&pod)).unwrap_err().to_string();
        assert!(nested.ends_with("nested object or list which is not supported"), "{nested}");
    }

    #[test]
    fn an_object_is_there_before_anything_else_is_waited_for() {
        let words = ["--for=condition=Ready", "--for=create"].map(str::to_owned);
        let args = |words: &[String]| crate::cli::flags::parse(&crate::cli::verbs::flags_of("wait"), words).unwrap();
        let ready = Wish::of("condition=Ready").unwrap();
        assert_eq!(wishes(&args(&words)).unwrap(), [Wish::Create, ready]);
        assert!(wishes(&args(&[])).is_err());
    }

    #[tokio::test]
    async fn without_a_server_files_say_what_is_so() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("pod.yaml");
        std::fs::write(&file, "{apiVersion: v1, kind: Pod, metadata: {name: a}, status: {phase: Running}}").unwrap();
        let ended = async |wish: &str| {
            let words = [format!("--filename={}", file.display()), format!("--for={wish}"), "--local".to_owned()];
            let args = crate::cli::flags::parse(&crate::cli::verbs::flags_of("wait"), &words).unwrap();
            let session = Session::start(args).unwrap();
            session.end(run(&session).await)
        };
        assert!(ended("jsonpath={.status.phase}=Running").await.is_ok());
        let error = ended("condition=Ready").await.unwrap_err().to_string();
        assert_eq!(error, "error: condition not met for pods/a");
    }

    #[test]
    fn a_condition_of_a_former_generation_says_nothing() {
        let ready = json!({"type": "Ready", "status": "True"});
        let mut object = json!({"metadata": {"generation": 2}, "status": {"conditions": [ready]}});
        assert!(holds("condition=Ready", &object));
        object["status"]["observedGeneration"] = json!(1);
        assert!(!holds("condition=Ready", &object));
        object["status"]["conditions"][0]["observedGeneration"] = json!(2);
        assert!(holds("condition=Ready", &object), "the condition's own counts first");
    }

    #[test]
    fn no_time_means_one_look() {
        let flags = [crate::cli::flags::value("timeout", "")];
        let patience =
            |line: &str| Patience::of(&crate::cli::flags::parse(&flags, &[line.to_owned()]).unwrap()).unwrap();
        assert_eq!(patience("pod/a").limit, PATIENCE);
        let resource = Resource { plural: "pods".into(), ..Resource::default() };
        let target = Target { resource, namespace: String::new(), name: "a".into() };
        assert_eq!(patience("--timeout=0").late(&target).to_string(), "error: condition not met for pods/a");
        let late = patience("--timeout=1s").late(&target).to_string();
        assert_eq!(late, "error: timed out waiting for the condition on pods/a");
    }
}
