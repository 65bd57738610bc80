//! Lines with columns, three blanks apart, as kubectl aligns them; and tables of the server made into such. Pure.

use serde_json::Value;

/// Between columns.
const GAP: usize = 3;
/// With what stands between.
const NARROWEST: usize = 6;

/// Columns that are as wide as their widest cell so far: what a watch adds stands below what was there.
#[derive(Clone, Debug, Default)]
pub(crate) struct Columns {
    widths: Vec<usize>,
}

impl Columns {
    pub(crate) fn lines(&mut self, rows: &[Vec<String>]) -> String {
        for row in rows {
            for (at, cell) in row.iter().enumerate() {
                let width = cell.chars().count();
                match self.widths.get_mut(at) {
                    Some(known) => *known = width.max(*known),
                    None => self.widths.push(width),
                }
            }
        }
        let mut text = String::new();
        for row in rows {
            for (at, cell) in row.iter().enumerate() {
                text.push_str(cell);
                if at + 1 < row.len() {
                    let width = (self.widths[at] + GAP).max(NARROWEST) - cell.chars().count();
                    text.extend(std::iter::repeat_n(' ', width));
                }
            }
            text.push('\n');
        }
        text
    }
}

/// The same for rows that are all there is.
pub(crate) fn aligned(rows: &[Vec<String>]) -> String {
    Columns::default().lines(rows)
}

/// Aligns cells that end with tabs, as Go's `tabwriter` does: a column lasts as long as lines in a row have it.
pub(crate) fn tabbed(text: &str, gap: usize) -> String {
    let lines: Vec<Vec<&str>> = text.lines().map(|line| line.split('\t').collect()).collect();
    let mut aligned = String::with_capacity(text.len() * 2);
    block(&lines, gap, &mut Vec::new(), &mut aligned);
    aligned
}

fn block(lines: &[Vec<&str>], gap: usize, widths: &mut Vec<usize>, aligned: &mut String) {
    let column = widths.len();
    let mut rest = lines;
    while let Some(begin) = rest.iter().position(|line| line.len() > column + 1) {
        written(&rest[..begin], widths, aligned);
        rest = &rest[begin..];
        let length = rest.iter().position(|line| line.len() <= column + 1).unwrap_or(rest.len());
        let widest = rest[..length].iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
        widths.push(widest + gap);
        block(&rest[..length], gap, widths, aligned);
        widths.pop();
        rest = &rest[length..];
    }
    written(rest, widths, aligned);
}

fn written(lines: &[Vec<&str>], widths: &[usize], aligned: &mut String) {
    for line in lines {
        for (at, cell) in line.iter().enumerate() {
            aligned.push_str(cell);
            if let Some(width) = widths.get(at) {
                aligned.extend(std::iter::repeat_n(' ', width.saturating_sub(cell.chars().count())));
            }
        }
        aligned.push('\n');
    }
}

/// Which columns people want to see.
#[derive(Clone, Debug, Default)]
pub(crate) struct Look {
    pub(crate) wide: bool,
    pub(crate) headless: bool,
    pub(crate) namespaces: bool,
    /// Before each name, such as `pod/`.
    pub(crate) prefix: String,
    pub(crate) all_labels: bool,
    /// Labels that have columns of their own.
    pub(crate) labels: Vec<String>,
}

/// A `Table` of the server's: names of columns, and which of them are shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct Header {
    names: Vec<String>,
    shown: Vec<bool>,
}

impl Header {
    /// `None`: the table goes on with the columns of the former.
    pub(crate) fn of(table: &Value, wide: bool) -> Option<Self> {
        let columns = table["columnDefinitions"].as_array().filter(|columns| !columns.is_empty())?;
        let name = |column: &Value| column["name"].as_str().unwrap_or_default().to_uppercase();
        let shown = |column: &Value| wide || column["priority"].as_i64().unwrap_or(0) == 0;
        Some(Self { names: columns.iter().map(name).collect(), shown: columns.iter().map(shown).collect() })
    }

    pub(crate) fn line(&self, look: &Look) -> Vec<String> {
        let mut line = Vec::new();
        if look.namespaces {
            line.push("NAMESPACE".to_owned());
        }
        line.extend(self.names.iter().zip(&self.shown).filter(|(_, shown)| **shown).map(|(name, _)| name.clone()));
        let label = |label: &String| label.rsplit('/').next().unwrap_or_default().to_uppercase();
        line.extend(look.labels.iter().map(label));
        if look.all_labels {
            line.push("LABELS".to_owned());
        }
        line
    }

    /// A row of the table, as text.
    pub(crate) fn row(&self, row: &Value, look: &Look) -> Vec<String> {
        let meta = &row["object"]["metadata"];
        let mut line = Vec::new();
        if look.namespaces {
            line.push(meta["namespace"].as_str().unwrap_or_default().to_owned());
        }
        let cells = row["cells"].as_array().into_iter().flatten().zip(&self.shown).enumerate();
        for (at, (cell, _)) in cells.filter(|(_, (_, shown))| **shown) {
            let prefix = if at == 0 { look.prefix.as_str() } else { "" };
            line.push(format!("{prefix}{}", text(cell)));
        }
        let value = |label: &String| meta["labels"][label.as_str()].as_str().unwrap_or_default().to_owned();
        line.extend(look.labels.iter().map(value));
        if look.all_labels {
            line.push(labels(&meta["labels"]));
        }
        line
    }
}

fn text(cell: &Value) -> String {
    match cell {
        Value::String(text) => one_line(text),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// The first line of a text, without what a terminal would take for a command.
pub(crate) fn one_line(text: &str) -> String {
    let (line, more) = match text.find(['\n', '\r', '\u{c}']) {
        Some(end) => (&text[..end], "..."),
        None => (text, ""),
    };
    format!("{}{more}", escaped(line))
}

/// Without what a terminal would take for a command: the usual ones as kubectl shows them, and a sign for each of the others.
pub(crate) fn escaped(text: &str) -> String {
    let text = text.replace('\u{1b}', "^[").replace('\r', "\\r");
    text.replace(|sign: char| sign.is_control() && !['\n', '\t'].contains(&sign), "\u{fffd}")
}

/// `a=b,c=d`
pub(crate) fn labels(labels: &Value) -> String {
    let pairs = labels.as_object().into_iter().flatten();
    let pairs: Vec<_> = pairs.map(|(name, value)| format!("{name}={}", value.as_str().unwrap_or_default())).collect();
    if pairs.is_empty() { "<none>".to_owned() } else { pairs.join(",") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn table() -> Value {
        json!({
            "columnDefinitions": [{"name": "Name", "priority": 0}, {"name": "Age"}, {"name": "IP", "priority": 1}],
            "rows": [{"cells": ["a", "1m", null], "object": {"metadata": {"namespace": "x", "labels": {"app.io/n": "v"}}}}],
        })
    }

    fn shown(look: &Look) -> String {
        let table = table();
        let header = Header::of(&table, look.wide).unwrap();
        aligned(&[header.line(look), header.row(&table["rows"][0], look)])
    }

    #[test]
    fn columns_are_shown_as_asked() {
        assert_eq!(shown(&Look::default()), "NAME   AGE\na      1m\n");
        let look = Look { wide: true, namespaces: true, prefix: "pod/".into(), ..Look::default() };
        assert_eq!(shown(&look), "NAMESPACE   NAME    AGE   IP\nx           pod/a   1m    \n");
        let look = Look { all_labels: true, labels: vec!["app.io/n".into()], ..Look::default() };
        assert_eq!(shown(&look), "NAME   AGE   N     LABELS\na      1m    v     app.io/n=v\n");
    }

    #[test]
    fn a_cell_is_one_line_and_commands_nothing() {
        assert_eq!(one_line("a\u{1b}[2J\nb"), "a^[[2J...");
        assert_eq!(one_line("a b"), "a b");
        assert_eq!(escaped("a\u{1b}[2J\r\nb"), "a^[[2J\\r\nb");
        assert_eq!(escaped("a\u{9b}2J\u{8}\tb"), "a\u{fffd}2J\u{fffd}\tb", "there are shorter ways to begin a command");
    }

    #[test]
    fn columns_of_tabs_last_while_lines_have_them() {
        let text = "Name:\ta\nLonger name:\tb\nEvents:\n  Type\tReason\n  x\ty\n";
        assert_eq!(tabbed(text, 2), "Name:         a\nLonger name:  b\nEvents:\n  Type  Reason\n  x     y\n");
    }

    #[test]
    fn later_lines_stand_below_the_former_ones() {
        let mut columns = Columns::default();
        let row = |name: &str| vec![name.to_owned(), "x".to_owned()];
        assert_eq!(columns.lines(&[row("long")]), "long   x\n");
        assert_eq!(columns.lines(&[row("a")]), "a      x\n");
    }
}
