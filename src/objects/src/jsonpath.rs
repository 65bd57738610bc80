//! JSONPath templates for `kubectl -o jsonpath=…` and the printer columns of CRDs:
//! text, `{.paths}`, `{range …}…{end}` and filters.

mod parse;

use std::cell::Cell;
use std::cmp::Ordering;

use serde_json::Value;

/// A parsed template.
#[derive(Clone, Debug, PartialEq)]
pub struct Template {
    parts: Vec<Part>,
    strict: bool,
}

/// The state shared by all steps of an evaluation.
#[derive(Clone, Copy)]
struct EvalContext<'v, 'b> {
    root: &'v Value,
    /// How many more values may be visited. Unions and recursive descents multiply the work.
    budget: &'b Cell<usize>,
    /// Whether a missing field is an error.
    strict: bool,
}

#[derive(Clone, Debug, PartialEq)]
enum Part {
    Text(String),
    Path(Vec<Step>),
    Range(Vec<Step>, Vec<Part>),
    /// A range without `{end}`. As upstream, the body runs for each item and then once more for the enclosing value.
    UnclosedRange(Vec<Step>, Vec<Part>),
}

#[derive(Clone, Debug, PartialEq)]
enum Step {
    /// `$`: the whole document.
    Root,
    Field(String),
    /// A quoted key. It is tried as one name containing dots, then as a path.
    Quoted(String, Vec<Step>),
    Wildcard,
    /// Recursive descent.
    Recursive,
    Index(i64),
    Slice {
        from: Option<i64>,
        to: Option<i64>,
        step: usize,
    },
    Union(Vec<Step>),
    Filter(Operand, Option<(Comparison, Operand)>),
}

#[derive(Clone, Debug, PartialEq)]
enum Operand {
    Path(Vec<Step>),
    Literal(Value),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Comparison {
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

type Matches<'v> = Vec<&'v Value>;

impl Template {
    pub fn parse(text: &str) -> Result<Self, String> {
        parse::template(text).map(|parts| Self { parts, strict: false })
    }

    /// Sets whether a missing field is an error.
    pub fn with_strict(self, strict: bool) -> Self {
        Self { strict, ..self }
    }

    fn context<'v, 'b>(&self, root: &'v Value, budget: &'b Cell<usize>) -> EvalContext<'v, 'b> {
        EvalContext { root, budget, strict: self.strict }
    }

    /// Parses a single path with optional braces and leading dot, as custom columns and `--sort-by` accept.
    pub fn relaxed(text: &str) -> Result<Self, String> {
        let inner = text.trim();
        let inner = inner.strip_prefix('{').and_then(|inner| inner.strip_suffix('}')).unwrap_or(inner);
        if inner.is_empty() || inner.contains(['{', '}']) {
            return Err(format!(
                "unexpected path string, expected a 'name1.name2' or '.name1.name2' or '{{name1.name2}}' or '{{.name1.name2}}': {text}"
            ));
        }
        let point = if inner.starts_with(['.', '[', '$', '@']) { "" } else { "." };
        Self::parse(&format!("{{{point}{inner}}}"))
    }

    pub fn render(&self, value: &Value) -> Result<String, String> {
        let mut text = String::new();
        render(&self.parts, self.context(value, &Cell::new(usize::MAX)), value, &mut text)?;
        Ok(text)
    }

    /// Returns the values that the template's paths match.
    pub fn find<'v>(&self, value: &'v Value) -> Result<Matches<'v>, String> {
        self.find_within(value, usize::MAX)
    }

    /// Like [`Template::find`], but fails after it has visited about `budget` values.
    pub fn find_within<'v>(&self, value: &'v Value, budget: usize) -> Result<Matches<'v>, String> {
        let (mut found, budget) = (Vec::new(), Cell::new(budget));
        for part in &self.parts {
            if let Part::Path(steps) = part {
                found.append(&mut walk(steps, self.context(value, &budget), value)?);
            }
        }
        Ok(found)
    }
}

fn render(parts: &[Part], context: EvalContext<'_, '_>, current: &Value, text: &mut String) -> Result<(), String> {
    for part in parts {
        match part {
            Part::Text(plain) => text.push_str(plain),
            Part::Path(steps) => {
                let format = |value: &Value| if value.is_null() { "null".to_owned() } else { shown(value) };
                let found: Vec<_> = walk(steps, context, current)?.into_iter().map(format).collect();
                text.push_str(&found.join(" "));
            }
            Part::UnclosedRange(steps, inner) => {
                for item in walk(steps, context, current)?.into_iter().chain([current]) {
                    render(inner, context, item, text)?;
                }
            }
            Part::Range(steps, inner) => {
                for item in walk(steps, context, current)? {
                    render(inner, context, item, text)?;
                }
            }
        }
    }
    Ok(())
}

/// Formats a string unchanged, and any other value as JSON.
pub fn shown(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

fn walk<'v>(steps: &[Step], context: EvalContext<'v, '_>, current: &'v Value) -> Result<Matches<'v>, String> {
    charge(context, 1 + steps.len())?;
    let mut found = vec![current];
    for step in steps {
        let mut next = Vec::new();
        let several = if let Step::Union(steps) = step { steps.as_slice() } else { std::slice::from_ref(step) };
        for step in several {
            for value in &found {
                let before = next.len();
                take(step, context, value, &mut next)?;
                charge(context, 1 + next.len() - before)?;
            }
        }
        if let Step::Field(name) | Step::Quoted(name, _) = step
            && context.strict
            && next.is_empty()
        {
            return Err(format!("{name} is not found"));
        }
        found = next;
    }
    Ok(found)
}

fn charge(context: EvalContext<'_, '_>, visits: usize) -> Result<(), String> {
    let left = context.budget.get().checked_sub(visits).ok_or("the path visits too many values")?;
    context.budget.set(left);
    Ok(())
}

fn take<'v>(step: &Step, context: EvalContext<'v, '_>, value: &'v Value, next: &mut Matches<'v>) -> Result<(), String> {
    match step {
        Step::Root => next.push(context.root),
        Step::Field(name) => next.extend(value.get(name)),
        Step::Quoted(name, path) => match value.get(name) {
            Some(member) => next.push(member),
            None => next.append(&mut walk(path, EvalContext { strict: false, ..context }, value)?),
        },
        Step::Wildcard => next.extend(children(value)),
        Step::Recursive => deep(value, next),
        Step::Union(steps) => steps.iter().try_for_each(|step| take(step, context, value, next))?,
        Step::Index(index) => {
            if let Value::Array(items) = value {
                let out = || format!("array index out of bounds: index {index}, length {}", items.len());
                next.push(resolve_index(*index, items.len()).and_then(|at| items.get(at)).ok_or_else(out)?);
            }
        }
        Step::Slice { from, to, step } => {
            if let Value::Array(items) = value {
                let bound = |bound: Option<i64>, open| {
                    bound.map_or(open, |at| resolve_index(at, items.len()).unwrap_or(0).min(items.len()))
                };
                let (from, to) = (bound(*from, 0), bound(*to, items.len()));
                next.extend(items.get(from..to).into_iter().flatten().step_by(*step));
            }
        }
        Step::Filter(left, test) => {
            for child in children(value) {
                charge(context, 1)?;
                if passes(left, test.as_ref(), context, child)? {
                    next.push(child);
                }
            }
        }
    }
    Ok(())
}

/// Negative indexes count from the end.
fn resolve_index(index: i64, length: usize) -> Option<usize> {
    if index < 0 {
        length.checked_sub(usize::try_from(index.unsigned_abs()).ok()?)
    } else {
        usize::try_from(index).ok()
    }
}

fn children(value: &Value) -> Matches<'_> {
    match value {
        Value::Array(items) => items.iter().collect(),
        Value::Object(members) => members.values().collect(),
        _ => Vec::new(),
    }
}

fn deep<'v>(value: &'v Value, next: &mut Matches<'v>) {
    next.push(value);
    for child in children(value) {
        deep(child, next);
    }
}

fn passes<'v>(
    left: &'v Operand,
    test: Option<&'v (Comparison, Operand)>,
    context: EvalContext<'v, '_>,
    current: &'v Value,
) -> Result<bool, String> {
    // An existence test is allowed even in strict mode.
    let context = EvalContext { strict: context.strict && test.is_some(), ..context };
    let value = |operand: &'v Operand| -> Result<Option<&'v Value>, String> {
        match operand {
            Operand::Literal(value) => Ok(Some(value)),
            Operand::Path(steps) => match walk(steps, context, current)?.as_slice() {
                [] => Ok(None),
                [one] => Ok(Some(one)),
                _ => Err("can only compare one element at a time".to_owned()),
            },
        }
    };
    let Some(left) = value(left)? else { return Ok(false) };
    let Some((test, right)) = test else { return Ok(true) };
    let Some(right) = value(right)? else { return Ok(false) };
    // Upstream compares only scalars. Other values can be as large as the document.
    if [left, right].iter().all(|value| value.is_object() || value.is_array()) {
        return Err("invalid type for comparison".to_owned());
    }
    charge(context, left.as_str().map_or(0, str::len) / 64)?;
    let order = compare(left, right);
    Ok(match test {
        Comparison::Equal => left == right || order == Some(Ordering::Equal),
        Comparison::NotEqual => !(left == right || order == Some(Ordering::Equal)),
        Comparison::Less => order == Some(Ordering::Less),
        Comparison::LessOrEqual => matches!(order, Some(Ordering::Less | Ordering::Equal)),
        Comparison::Greater => order == Some(Ordering::Greater),
        Comparison::GreaterOrEqual => matches!(order, Some(Ordering::Greater | Ordering::Equal)),
    })
}

fn compare(left: &Value, right: &Value) -> Option<Ordering> {
    match (left, right) {
        (Value::String(left), Value::String(right)) => Some(left.cmp(right)),
        _ => left.as_f64()?.partial_cmp(&right.as_f64()?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn pods() -> Value {
        json!({"kind": "List", "items": [
            {"metadata": {"name": "a", "labels": {"app.io/x": "1"}}, "status": {"phase": "Running", "n": 3}},
            {"metadata": {"name": "b"}, "status": {"phase": "Pending", "n": 10}},
        ]})
    }

    fn render(template: &str) -> String {
        Template::parse(template)
            .and_then(|template| template.render(&pods()))
            .unwrap_or_else(|error| format!("! {error}"))
    }

    #[test]
    fn paths_select_values() {
        for (template, text) in [
            ("{.kind}", "List"),
            ("{.items[*].metadata.name}", "a b"),
            ("{.items[0].metadata.name}-{.items[-1:].metadata.name}", "a-b"),
            ("{$.items[0:1].status.phase}", "Running"),
            ("{.items[0].metadata.labels}", "{\"app.io/x\":\"1\"}"),
            (r"{.items[0].metadata.labels.app\.io/x}", "1"),
            ("{.items[0].metadata.labels['app.io/x']}", "1"),
            ("{..name}", "a b"),
            ("{.items[*]['metadata.name', 'status.phase']}", "a b Running Pending"),
            ("{.items[0].nope}", ""),
            ("plain", "plain"),
        ] {
            assert_eq!(render(template), text, "{template}");
        }
    }

    #[test]
    fn ranges_and_filters_select_items() {
        let line = r#"{range .items[*]}{.metadata.name}{"\t"}{.status.phase}{"\n"}{end}"#;
        assert_eq!(render(line), "a\tRunning\nb\tPending\n");
        assert_eq!(render(r#"{.items[?(@.status.phase=="Running")].metadata.name}"#), "a");
        assert_eq!(render("{.items[?(@.status.n > 3)].metadata.name}"), "b");
        assert_eq!(render("{.items[?(@.metadata.labels)].metadata.name}"), "a");
        assert_eq!(render("{.items[?(@.status.phase!='Running')].metadata.name}"), "b");
    }

    /// The expected values come from upstream kubectl.
    #[test]
    fn accepts_empty_index_and_missing_end() {
        let object = json!({"l": [{"n": "a"}, {"n": "b"}], "e": [], "z": null});
        let output = |template: &str| Template::parse(template).unwrap().render(&object);
        for (template, text) in [
            ("{.l[].n}", "a"),
            ("{range .l[*]}{.n} ", "a b  "),
            ("{range .l[*]}x", "xxx"),
            ("{range .e[*]}{.n} ", " "),
            ("{range .l[*]}", ""),
            ("{.z}", "null"),
        ] {
            assert_eq!(output(template).unwrap(), text, "{template}");
        }
        assert_eq!(output("{.e[].n}").unwrap_err(), "array index out of bounds: index 0, length 0");
    }

    #[test]
    fn reports_template_errors() {
        assert_eq!(render("{.items[9]}"), "! array index out of bounds: index 9, length 2");
        assert_eq!(render("{.items"), "! unclosed action");
        assert!(Template::relaxed("{a}{b}").is_err());
    }

    #[test]
    fn strict_mode_rejects_missing_fields() {
        let strict = |text: &str| Template::parse(text).unwrap().with_strict(true).render(&pods());
        assert_eq!(strict("{.kind}").unwrap(), "List");
        assert_eq!(strict("{.items[*].metadata.labels}").unwrap(), r#"{"app.io/x":"1"}"#);
        assert_eq!(strict("{.items[?(@.metadata.labels)].metadata.name}").unwrap(), "a");
        assert_eq!(strict("{.nope.more}").unwrap_err(), "nope is not found");
        assert_eq!(strict("{range .items[*]}{.metadata['a.b']}{end}").unwrap_err(), "a.b is not found");
    }

    #[test]
    fn relaxed_paths_may_omit_braces_and_dot() {
        for path in ["kind", ".kind", "{kind}", "{.kind}"] {
            assert_eq!(Template::relaxed(path).unwrap().find(&pods()).unwrap(), [&json!("List")], "{path}");
        }
    }
}
