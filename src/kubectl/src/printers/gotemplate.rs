//! Go templates for `-o go-template=…`: text with `{{.fields}}`, `{{range}}`, `{{if}}`, `{{with}}`, variables and
//! functions.

mod functions;
mod parse;

use std::borrow::Cow;

use serde_json::Value;

/// A parsed template.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Template {
    nodes: Vec<Node>,
    strict: bool,
}

#[derive(Clone, Debug, PartialEq)]
enum Node {
    Text(String),
    Print(Pipeline),
    If(Pipeline, Vec<Node>, Vec<Node>),
    With(Pipeline, Vec<Node>, Vec<Node>),
    Range(Pipeline, Vec<Node>, Vec<Node>),
    Break,
    Continue,
}

/// `$name := command | command`
#[derive(Clone, Debug, Default, PartialEq)]
struct Pipeline {
    names: Vec<String>,
    /// True for `=`, which assigns to an existing variable.
    assigns: bool,
    commands: Vec<Vec<Operand>>,
}

#[derive(Clone, Debug, PartialEq)]
enum Operand {
    Function(String),
    Literal(Value),
    /// A field path: `.a.b`, `$x.a`, `(…).a`.
    Path(Base, Vec<String>),
}

#[derive(Clone, Debug, PartialEq)]
enum Base {
    Dot,
    /// The empty name refers to the whole document.
    Variable(String),
    Group(Pipeline),
}

type TemplateValue<'v> = Cow<'v, Value>;

/// The control flow after executing a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Flow {
    Next,
    Break,
    Continue,
}

struct Execution<'v> {
    text: String,
    variables: Vec<(String, TemplateValue<'v>)>,
    /// Whether a missing field is an error.
    strict: bool,
}

impl Template {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        parse::template(text).map(|nodes| Self { nodes, strict: false })
    }

    /// Sets whether a missing field is an error.
    pub(crate) fn with_strict(self, strict: bool) -> Self {
        Self { strict, ..self }
    }

    pub(crate) fn render(&self, value: &Value) -> Result<String, String> {
        let root = (String::new(), Cow::Borrowed(value));
        let mut run = Execution { text: String::new(), variables: vec![root], strict: self.strict };
        run.nodes(&self.nodes, &Cow::Borrowed(value))?;
        Ok(run.text)
    }
}

/// Go's truthiness, as `{{if}}` uses it.
fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(value) => *value,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(members) => !members.is_empty(),
    }
}

impl<'v> Execution<'v> {
    fn nodes(&mut self, nodes: &[Node], dot: &TemplateValue<'v>) -> Result<Flow, String> {
        for node in nodes {
            let flow = self.node(node, dot)?;
            if flow != Flow::Next {
                return Ok(flow);
            }
        }
        Ok(Flow::Next)
    }

    fn node(&mut self, node: &Node, dot: &TemplateValue<'v>) -> Result<Flow, String> {
        let known = self.variables.len();
        let flow = match node {
            Node::Text(text) => {
                self.text.push_str(text);
                Flow::Next
            }
            Node::Print(pipeline) => {
                let value = self.pipeline(pipeline, dot)?;
                if pipeline.names.is_empty() {
                    self.text.push_str(&functions::printed(&value));
                }
                // A variable stays in scope until the end of its block.
                return Ok(Flow::Next);
            }
            Node::If(pipeline, then, otherwise) => {
                let value = self.pipeline(pipeline, dot)?;
                self.nodes(if is_true(&value) { then } else { otherwise }, dot)?
            }
            Node::With(pipeline, then, otherwise) => {
                let value = self.pipeline(pipeline, dot)?;
                if is_true(&value) { self.nodes(then, &value)? } else { self.nodes(otherwise, dot)? }
            }
            Node::Range(pipeline, body, otherwise) => self.range(pipeline, body, otherwise, dot)?,
            Node::Break => Flow::Break,
            Node::Continue => Flow::Continue,
        };
        self.variables.truncate(known);
        Ok(flow)
    }

    fn range(
        &mut self,
        pipeline: &Pipeline,
        body: &[Node],
        otherwise: &[Node],
        dot: &TemplateValue<'v>,
    ) -> Result<Flow, String> {
        let plain = Pipeline { names: Vec::new(), ..pipeline.clone() };
        let items = items(self.pipeline(&plain, dot)?)?;
        if items.is_empty() {
            return self.nodes(otherwise, dot);
        }
        let known = self.variables.len();
        for (key, item) in items {
            match pipeline.names.as_slice() {
                [] => {}
                [name] => self.variables.push((name.clone(), item.clone())),
                [first, second, ..] => {
                    self.variables.push((first.clone(), Cow::Owned(key)));
                    self.variables.push((second.clone(), item.clone()));
                }
            }
            let flow = self.nodes(body, &item)?;
            self.variables.truncate(known);
            if flow == Flow::Break {
                break;
            }
        }
        Ok(Flow::Next)
    }

    fn pipeline(&mut self, pipeline: &Pipeline, dot: &TemplateValue<'v>) -> Result<TemplateValue<'v>, String> {
        let mut last = None;
        for command in &pipeline.commands {
            last = Some(self.command(command, last, dot)?);
        }
        let value = last.ok_or("missing value for command")?;
        for name in &pipeline.names {
            let known = self.variables.iter_mut().rev().find(|(known, _)| known == name);
            match known.filter(|_| pipeline.assigns) {
                Some((_, known)) => *known = value.clone(),
                None if pipeline.assigns => return Err(format!("undefined variable: ${name}")),
                None => self.variables.push((name.clone(), value.clone())),
            }
        }
        Ok(value)
    }

    fn command(
        &mut self,
        operands: &[Operand],
        last: Option<TemplateValue<'v>>,
        dot: &TemplateValue<'v>,
    ) -> Result<TemplateValue<'v>, String> {
        let Some((first, rest)) = operands.split_first() else { return Err("empty command".to_owned()) };
        let Operand::Function(name) = first else {
            if !rest.is_empty() || last.is_some() {
                return Err("can't give argument to non-function".to_owned());
            }
            return self.operand(first, dot);
        };
        if name == "and" || name == "or" {
            return self.logic(name == "and", rest, last, dot);
        }
        let mut values = Vec::with_capacity(rest.len() + 1);
        for operand in rest {
            values.push(self.operand(operand, dot)?);
        }
        values.extend(last);
        functions::call(name, &values).map(Cow::Owned).map_err(|error| format!("error calling {name}: {error}"))
    }

    /// `and` and `or` short-circuit, because later operands may not exist.
    fn logic(
        &mut self,
        all: bool,
        operands: &[Operand],
        last: Option<TemplateValue<'v>>,
        dot: &TemplateValue<'v>,
    ) -> Result<TemplateValue<'v>, String> {
        let mut value = None;
        for operand in operands {
            let next = self.operand(operand, dot)?;
            if is_true(&next) != all {
                return Ok(next);
            }
            value = Some(next);
        }
        last.or(value).ok_or_else(|| "wrong number of args: want at least 1 got 0".to_owned())
    }

    fn operand(&mut self, operand: &Operand, dot: &TemplateValue<'v>) -> Result<TemplateValue<'v>, String> {
        let (base, fields) = match operand {
            Operand::Literal(value) => return Ok(Cow::Owned(value.clone())),
            Operand::Function(_) => return self.command(std::slice::from_ref(operand), None, dot),
            Operand::Path(base, fields) => (base, fields),
        };
        let mut value = match base {
            Base::Dot => dot.clone(),
            Base::Group(pipeline) => self.pipeline(pipeline, dot)?,
            Base::Variable(name) => {
                let known = self.variables.iter().rev().find(|(known, _)| known == name);
                known.map(|(_, value)| value.clone()).ok_or_else(|| format!("undefined variable: ${name}"))?
            }
        };
        for name in fields {
            value = field(value, name, self.strict)?;
        }
        Ok(value)
    }
}

/// A missing field yields no value, as do its subfields, unless `strict` is set. Selecting from an explicit null is an
/// error.
fn field<'v>(value: TemplateValue<'v>, name: &str, strict: bool) -> Result<TemplateValue<'v>, String> {
    if strict && matches!(&*value, Value::Object(members) if !members.contains_key(name)) {
        return Err(format!("map has no entry for key \"{name}\""));
    }
    match value {
        Cow::Borrowed(Value::Object(members)) => Ok(members.get(name).map_or(Cow::Owned(Value::Null), Cow::Borrowed)),
        Cow::Owned(Value::Object(mut members)) => Ok(Cow::Owned(members.remove(name).unwrap_or_default())),
        Cow::Owned(Value::Null) => Ok(Cow::Owned(Value::Null)),
        other if other.is_null() => Err(format!("nil pointer evaluating interface {{}}.{name}")),
        _ => Err(format!("can't evaluate field {name} in type interface {{}}")),
    }
}

/// The items of a list or map, each with its index or key.
fn items(value: TemplateValue<'_>) -> Result<Vec<(Value, TemplateValue<'_>)>, String> {
    match value {
        Cow::Borrowed(Value::Array(items)) => {
            Ok(items.iter().enumerate().map(|(at, item)| (at.into(), Cow::Borrowed(item))).collect())
        }
        Cow::Borrowed(Value::Object(members)) => {
            Ok(members.iter().map(|(name, item)| (name.as_str().into(), Cow::Borrowed(item))).collect())
        }
        Cow::Owned(Value::Array(items)) => {
            Ok(items.into_iter().enumerate().map(|(at, item)| (at.into(), Cow::Owned(item))).collect())
        }
        Cow::Owned(Value::Object(members)) => {
            Ok(members.into_iter().map(|(name, item)| (name.into(), Cow::Owned(item))).collect())
        }
        other if other.is_null() => Ok(Vec::new()),
        other => Err(format!("range can't iterate over {}", functions::printed(&other))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn render(template: &str) -> String {
        let pods = json!({"kind": "List", "n": 1_000_000, "null": null, "items": [
            {"metadata": {"name": "a", "labels": {"app.io/x": "1", "z": "2"}}, "status": {"phase": "Running", "n": 3}},
            {"metadata": {"name": "b"}, "status": {"phase": "Pending", "n": 10}, "data": {"k": "aGk="}},
        ]});
        let rendered = Template::parse(template).and_then(|template| template.render(&pods));
        rendered.unwrap_or_else(|error| format!("! {error}"))
    }

    #[test]
    fn fields_and_lists_are_written() {
        for (template, text) in [
            ("{{.kind}}", "List"),
            ("{{.n}} {{.nope}}", "1e+06 <no value>"),
            ("{{.nope.more.still}}", "<no value>"),
            ("{{range .items}}{{.metadata.name}} {{end}}", "a b "),
            ("{{range $i, $pod := .items}}{{$i}}={{$pod.metadata.name}}{{\"\\n\"}}{{end}}", "0=a\n1=b\n"),
            ("{{range $k, $v := (index .items 0).metadata.labels}}{{$k}}={{$v}},{{end}}", "app.io/x=1,z=2,"),
            ("{{range .items}}{{if eq .status.phase \"Running\"}}{{.metadata.name}}{{end}}{{end}}", "a"),
            ("{{range .nothing}}x{{else}}none{{end}}", "none"),
            ("{{range .items}}{{if .data}}{{.data.k | base64decode}}{{else}}-{{end}}{{end}}", "-hi"),
            ("{{with (index .items 0).metadata}}{{.name}} of {{$.kind}}{{end}}", "a of List"),
            ("a  {{- /* none */ -}}  b", "ab"),
            ("{{(index .items 0).metadata.labels}}", "map[app.io/x:1 z:2]"),
            ("{{range .items}}{{if gt .status.n 5.0}}{{.metadata.name}}{{break}}{{end}}{{end}}", "b"),
            ("{{len .items}}{{printf \"%-4s|%03d\" .kind 7}}", "2List|007"),
            ("{{$n := 0}}{{range .items}}{{$n = .status.n}}{{end}}{{$n}}", "10"),
            ("{{if and .nope .nope.more}}x{{else if not .nope}}y{{end}}", "y"),
            ("plain", "plain"),
        ] {
            assert_eq!(render(template), text, "{template}");
        }
    }

    #[test]
    fn strict_mode_rejects_missing_fields() {
        let strict = |text: &str| Template::parse(text).unwrap().with_strict(true).render(&json!({"a": {"b": 1}}));
        assert_eq!(strict("{{.a.b}}").unwrap(), "1");
        assert_eq!(strict("{{.a.nope}}").unwrap_err(), "map has no entry for key \"nope\"");
    }

    #[test]
    fn reports_template_errors() {
        assert_eq!(render("{{.null.more}}"), "! nil pointer evaluating interface {}.more");
        assert_eq!(render("{{.kind.more}}"), "! can't evaluate field more in type interface {}");
        assert_eq!(render("{{range .items}}"), "! unexpected EOF: {{end}} is missing");
        assert_eq!(render("{{.kind"), "! unclosed action");
        assert_eq!(render("{{nope .kind}}"), "! function \"nope\" not defined");
        assert_eq!(render("{{if .kind}}a{{else range .items}}b{{end}}"), "! unexpected arguments in {{else}}");
        assert!(render("{{index .items 9}}").contains("index out of range: 9"));
    }
}
