//! Column alignment as kubectl does it, and rendering of server-side tables.

use serde_json::Value;

/// The number of spaces between columns.
const GAP: usize = 3;
/// The minimum column width, including the gap.
const MIN_COLUMN_WIDTH: usize = 6;

/// Columns that grow to their widest cell so far, so that rows added by a watch stay aligned.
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
                    let width = (self.widths[at] + GAP).max(MIN_COLUMN_WIDTH) - cell.chars().count();
                    text.extend(std::iter::repeat_n(' ', width));
                }
            }
            text.push('\n');
        }
        text
    }
}

/// Aligns a complete set of rows.
pub(crate) fn aligned(rows: &[Vec<String>]) -> String {
    Columns::default().lines(rows)
}

/// Aligns tab-terminated cells like Go's `tabwriter`: a column spans the consecutive lines that have it.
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
        write_lines(&rest[..begin], widths, aligned);
        rest = &rest[begin..];
        let length = rest.iter().position(|line| line.len() <= column + 1).unwrap_or(rest.len());
        let widest = rest[..length].iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
        widths.push(widest + gap);
        block(&rest[..length], gap, widths, aligned);
        widths.pop();
        rest = &rest[length..];
    }
    write_lines(rest, widths, aligned);
}

fn write_lines(lines: &[Vec<&str>], widths: &[usize], aligned: &mut String) {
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

/// Which columns a table shows.
#[derive(Clone, Debug, Default)]
pub(crate) struct TableOptions {
    pub(crate) wide: bool,
    pub(crate) no_headers: bool,
    pub(crate) namespaces: bool,
    /// The prefix of each name, such as `pod/`.
    pub(crate) prefix: String,
    pub(crate) all_labels: bool,
    /// Labels shown as columns.
    pub(crate) labels: Vec<String>,
}

/// The column names of a server-side `Table`, and which of them are shown.
#[derive(Clone, Debug, Default)]
pub(crate) struct Header {
    names: Vec<String>,
    shown: Vec<bool>,
}

impl Header {
    /// Returns `None` if the table has no column definitions and continues the previous table.
    pub(crate) fn from_table(table: &Value, wide: bool) -> Option<Self> {
        let columns = table["columnDefinitions"].as_array().filter(|columns| !columns.is_empty())?;
        let name = |column: &Value| column["name"].as_str().unwrap_or_default().to_uppercase();
        let shown = |column: &Value| wide || column["priority"].as_i64().unwrap_or(0) == 0;
        Some(Self { names: columns.iter().map(name).collect(), shown: columns.iter().map(shown).collect() })
    }

    pub(crate) fn line(&self, options: &TableOptions) -> Vec<String> {
        let mut line = Vec::new();
        if options.namespaces {
            line.push("NAMESPACE".to_owned());
        }
        line.extend(self.names.iter().zip(&self.shown).filter(|(_, shown)| **shown).map(|(name, _)| name.clone()));
        let label = |label: &String| label.rsplit('/').next().unwrap_or_default().to_uppercase();
        line.extend(options.labels.iter().map(label));
        if options.all_labels {
            line.push("LABELS".to_owned());
        }
        line
    }

    /// Formats a row's cells.
    pub(crate) fn row(&self, row: &Value, options: &TableOptions) -> Vec<String> {
        let meta = &row["object"]["metadata"];
        let mut line = Vec::new();
        if options.namespaces {
            line.push(meta["namespace"].as_str().unwrap_or_default().to_owned());
        }
        let cells = row["cells"].as_array().into_iter().flatten().zip(&self.shown).enumerate();
        for (at, (cell, _)) in cells.filter(|(_, (_, shown))| **shown) {
            let prefix = if at == 0 { options.prefix.as_str() } else { "" };
            line.push(format!("{prefix}{}", text(cell)));
        }
        let value = |label: &String| meta["labels"][label.as_str()].as_str().unwrap_or_default().to_owned();
        line.extend(options.labels.iter().map(value));
        if options.all_labels {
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

/// The first line of a string, with terminal control characters escaped.
pub(crate) fn one_line(text: &str) -> String {
    let (line, more) = match text.find(['\n', '\r', '\u{c}']) {
        Some(end) => (&text[..end], "..."),
        None => (text, ""),
    };
    format!("{}{more}", escaped(line))
}

/// Escapes terminal control characters: the common ones as kubectl does, and the rest as U+FFFD.
pub(crate) fn escaped(text: &str) -> String {
    let text = text.replace('\u{1b}', "^[").replace('\r', "\\r");
    text.replace(|sign: char| sign.is_control() && !['\n', '\t'].contains(&sign), "\u{fffd}")
}

/// Formats labels as `a=b,c=d`.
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

    fn shown(options: &TableOptions) -> String {
        let table = table();
        let header = Header::from_table(&table, options.wide).unwrap();
        aligned(&[header.line(options), header.row(&table["rows"][0], options)])
    }

    #[test]
    fn shows_the_requested_columns() {
        assert_eq!(shown(&TableOptions::default()), "NAME   AGE\na      1m\n");
        let options = TableOptions { wide: true, namespaces: true, prefix: "pod/".into(), ..TableOptions::default() };
        assert_eq!(shown(&options), "NAMESPACE   NAME    AGE   IP\nx           pod/a   1m    \n");
        let options = TableOptions { all_labels: true, labels: vec!["app.io/n".into()], ..TableOptions::default() };
        assert_eq!(shown(&options), "NAME   AGE   N     LABELS\na      1m    v     app.io/n=v\n");
    }

    #[test]
    fn cells_are_single_lines_without_control_characters() {
        assert_eq!(one_line("a\u{1b}[2J\nb"), "a^[[2J...");
        assert_eq!(one_line("a b"), "a b");
        assert_eq!(escaped("a\u{1b}[2J\r\nb"), "a^[[2J\\r\nb");
        assert_eq!(escaped("a\u{9b}2J\u{8}\tb"), "a\u{fffd}2J\u{fffd}\tb", "there are shorter ways to begin a command");
    }

    #[test]
    fn tab_columns_span_consecutive_lines() {
        let text = "Name:\ta\nLonger name:\tb\nEvents:\n  Type\tReason\n  x\ty\n";
        assert_eq!(tabbed(text, 2), "Name:         a\nLonger name:  b\nEvents:\n  Type  Reason\n  x     y\n");
    }

    #[test]
    fn later_rows_align_with_earlier_ones() {
        let mut columns = Columns::default();
        let row = |name: &str| vec![name.to_owned(), "x".to_owned()];
        assert_eq!(columns.lines(&[row("long")]), "long   x\n");
        assert_eq!(columns.lines(&[row("a")]), "a      x\n");
    }
}
