//! A YAML emitter with the same quoting, line folding and indentation as Go's library, so that the output matches
//! kubectl's.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// The column after which long strings are folded.
const WIDTH: usize = 80;
/// A longer key is written as `? key`, because parsers limit the length of other keys.
const MAX_SIMPLE_KEY_BYTES: usize = 128;
/// Sorting reads only this many digits of a number in a key, so that a long key cannot make each comparison slow.
const MAX_SORTED_DIGITS: usize = 32;

pub fn write(value: &Value) -> String {
    write_at_most(value, usize::MAX).unwrap_or_default()
}

/// `None` if the text has more than `limit` bytes. Indentation can make it a hundred times as long as the JSON.
pub fn write_at_most(value: &Value, limit: usize) -> Option<String> {
    let mut writer = Writer { text: String::new(), column: 0, limit };
    match value {
        Value::Object(members) if !members.is_empty() => writer.mapping(members, 0, true),
        Value::Array(items) if !items.is_empty() => writer.sequence(items, 0, true),
        other => writer.scalar(other, 0),
    }
    writer.text.push('\n');
    (writer.text.len() <= limit).then_some(writer.text)
}

struct Writer {
    text: String,
    /// The number of characters on the current line.
    column: usize,
    /// Above this length the text is discarded, so it gets no more indentation.
    limit: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Plain,
    Single,
    Double,
    Literal,
}

impl Writer {
    fn put(&mut self, text: &str) {
        self.text.push_str(text);
        self.column += text.chars().count();
    }

    fn line(&mut self, indent: usize) {
        self.text.push('\n');
        if self.text.len() <= self.limit {
            self.text.extend(std::iter::repeat_n(' ', indent));
        }
        self.column = indent;
    }

    /// With `inline`, the first entry continues the current line.
    fn mapping(&mut self, members: &Map<String, Value>, indent: usize, mut inline: bool) {
        for (name, value) in ordered(members) {
            if !std::mem::take(&mut inline) {
                self.line(indent);
            }
            self.name(name, indent);
            match value {
                Value::Object(members) if !members.is_empty() => self.mapping(members, indent + 2, false),
                Value::Array(items) if !items.is_empty() => self.sequence(items, indent, false),
                other => {
                    self.put(" ");
                    self.scalar(other, indent + 2);
                }
            }
        }
    }

    fn sequence(&mut self, items: &[Value], indent: usize, mut inline: bool) {
        for item in items {
            if !std::mem::take(&mut inline) {
                self.line(indent);
            }
            self.put("- ");
            match item {
                Value::Object(members) if !members.is_empty() => self.mapping(members, indent + 2, true),
                Value::Array(items) if !items.is_empty() => self.sequence(items, indent + 2, true),
                other => self.scalar(other, indent + 2),
            }
        }
    }

    fn name(&mut self, name: &str, indent: usize) {
        let is_long = name.len() > MAX_SIMPLE_KEY_BYTES;
        if is_long {
            self.put("? ");
        }
        match style(name) {
            Style::Plain => self.put(name),
            Style::Single => self.put(&format!("'{}'", name.replace('\'', "''"))),
            Style::Double | Style::Literal => self.double(name, None),
        }
        if is_long {
            self.line(indent);
        }
        self.put(":");
    }

    fn scalar(&mut self, value: &Value, indent: usize) {
        let Value::String(text) = value else {
            // Other values are written as in JSON: null, true, 1.5, {}, [].
            return self.put(&value.to_string());
        };
        match style(text) {
            Style::Plain => self.folded(text, indent),
            Style::Single => {
                self.put("'");
                self.folded(&text.replace('\'', "''"), indent);
                self.put("'");
            }
            Style::Double => self.double(text, Some(indent)),
            Style::Literal => self.literal(text, indent),
        }
    }

    /// Writes a string, breaking lines at single spaces after the fold column.
    fn folded(&mut self, text: &str, indent: usize) {
        let mut blank_before = false;
        let mut characters = text.chars().peekable();
        let mut first = true;
        while let Some(character) = characters.next() {
            let single = character == ' ' && !blank_before && characters.peek().is_some_and(|next| *next != ' ');
            if single && !first && self.column > WIDTH {
                self.line(indent);
            } else {
                self.text.push(character);
                self.column += 1;
            }
            blank_before = character == ' ';
            first = false;
        }
    }

    /// Writes a double-quoted string. `indent` applies to folded lines, and is `None` for keys, which are never folded.
    fn double(&mut self, text: &str, indent: Option<usize>) {
        self.put("\"");
        let mut blank_before = false;
        let last = text.chars().count().saturating_sub(1);
        for (at, (offset, character)) in text.char_indices().enumerate() {
            match (character, indent) {
                (' ', Some(indent)) if !blank_before && self.column > WIDTH && at > 0 && at < last => {
                    self.line(indent);
                    if text[offset + 1..].starts_with(' ') {
                        self.put("\\");
                    }
                }
                _ => self.put(&escaped(character)),
            }
            blank_before = character == ' ';
        }
        self.put("\"");
    }

    fn literal(&mut self, text: &str, indent: usize) {
        let indented = if text.starts_with([' ', '\n']) { "2" } else { "" };
        let end = match text.strip_suffix('\n') {
            None => "-",
            Some(rest) if rest.is_empty() || rest.ends_with('\n') => "+",
            Some(_) => "",
        };
        self.put(&format!("|{indented}{end}"));
        for line in text.strip_suffix('\n').unwrap_or(text).split('\n') {
            if line.is_empty() {
                self.text.push('\n');
            } else {
                self.line(indent);
                self.put(line);
            }
        }
    }
}

/// Sorts keys like Go's library: `a2` before `a10`, and punctuation before letters.
fn ordered(members: &Map<String, Value>) -> Vec<(&String, &Value)> {
    // The comparison is not known to be a total order, for which sorting may panic. Insertion does not.
    let mut sorted = BTreeMap::new();
    for member in members {
        sorted.insert(NaturalOrder(member.0), member);
    }
    sorted.into_values().collect()
}

#[derive(PartialEq, Eq)]
struct NaturalOrder<'a>(&'a str);

impl Ord for NaturalOrder<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        match comes_before(self.0, other.0) {
            _ if self == other => Ordering::Equal,
            true => Ordering::Less,
            false => Ordering::Greater,
        }
    }
}

impl PartialOrd for NaturalOrder<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

fn comes_before(one: &str, other: &str) -> bool {
    let same = one.bytes().zip(other.bytes()).take_while(|(one, other)| one == other).count();
    let at = (0..=same).rev().find(|at| one.is_char_boundary(*at)).unwrap_or_default();
    let (Some(first), Some(second)) = (one[at..].chars().next(), other[at..].chars().next()) else {
        return one.len() < other.len();
    };
    match (first.is_alphabetic(), second.is_alphabetic()) {
        (true, true) => return first < second,
        (false, false) => {}
        (_, is_letter) => return is_letter,
    }
    // A zero after another digit is not a leading zero.
    let mut digits = one[..at].bytes().rev().take_while(u8::is_ascii_digit);
    let begun = i64::from([first, second].contains(&'0') && digits.any(|digit| digit != b'0'));
    let number = |text: &str| {
        let digits = text[at..].bytes().take(MAX_SORTED_DIGITS).take_while(u8::is_ascii_digit);
        digits.fold((begun, 0), |(number, length), digit| {
            (number.wrapping_mul(10).wrapping_add(i64::from(digit - b'0')), length + 1)
        })
    };
    let (one, other): ((i64, usize), (i64, usize)) = (number(one), number(other));
    if one == other { first < second } else { one < other }
}

pub fn escaped(character: char) -> String {
    match character {
        '"' => "\\\"".into(),
        '\\' => "\\\\".into(),
        '\n' => "\\n".into(),
        '\t' => "\\t".into(),
        '\r' => "\\r".into(),
        '\0' => "\\0".into(),
        '\u{7}' => "\\a".into(),
        '\u{8}' => "\\b".into(),
        '\u{b}' => "\\v".into(),
        '\u{c}' => "\\f".into(),
        '\u{1b}' => "\\e".into(),
        '\u{85}' => "\\N".into(),
        '\u{2028}' => "\\L".into(),
        '\u{2029}' => "\\P".into(),
        other if is_printable(other) => other.into(),
        other => match u32::from(other) {
            code @ ..=0xff => format!("\\x{code:02X}"),
            code @ ..=0xffff => format!("\\u{code:04X}"),
            code => format!("\\U{code:08X}"),
        },
    }
}

fn is_printable(character: char) -> bool {
    matches!(character, '\n' | ' '..='~' | '\u{a0}'..='\u{d7ff}' | '\u{e000}'..='\u{fefe}' | '\u{ff00}'..='\u{fffd}' | '\u{10000}'..)
        && !matches!(character, '\u{2028}' | '\u{2029}')
}

fn style(text: &str) -> Style {
    let signs = ScalarAnalysis::analyze(text);
    if text.contains('\n') {
        return if signs.special || signs.blank_before_end || text.ends_with(' ') {
            Style::Double
        } else {
            Style::Literal
        };
    }
    if resolves_to_non_string(text) || signs.special {
        Style::Double
    } else if signs.indicator || text.starts_with(' ') || text.ends_with(' ') {
        Style::Single
    } else {
        Style::Plain
    }
}

/// The properties of a string that determine its quoting.
struct ScalarAnalysis {
    special: bool,
    /// A line ends with a space.
    blank_before_end: bool,
    /// The string contains a YAML indicator.
    indicator: bool,
}

impl ScalarAnalysis {
    fn analyze(text: &str) -> Self {
        let characters: Vec<char> = text.chars().collect();
        let blank =
            |at: usize| characters.get(at).is_none_or(|character| matches!(character, ' ' | '\t' | '\n' | '\r'));
        let indicates = |(at, character): (usize, &char)| match character {
            '#' => at == 0 || blank(at - 1),
            ',' | '[' | ']' | '{' | '}' | '&' | '*' | '!' | '|' | '>' | '\'' | '"' | '%' | '@' | '`' => at == 0,
            '-' | '?' => at == 0 && blank(1),
            ':' => blank(at + 1),
            _ => false,
        };
        Self {
            special: characters.iter().any(|character| !is_printable(*character)),
            blank_before_end: text.contains(" \n"),
            indicator: text.starts_with("---")
                || text.starts_with("...")
                || characters.iter().enumerate().any(indicates),
        }
    }
}

/// Whether YAML 1.1 would read the unquoted string as a number, boolean, timestamp or null.
pub fn resolves_to_non_string(text: &str) -> bool {
    const WORDS: &[&str] = &[
        "", "~", "null", "Null", "NULL", "y", "Y", "yes", "Yes", "YES", "n", "N", "no", "No", "NO", "true", "True",
        "TRUE", "false", "False", "FALSE", "on", "On", "ON", "off", "Off", "OFF", ".nan", ".NaN", ".NAN", ".inf",
        ".Inf", ".INF", "+.inf", "+.Inf", "+.INF", "-.inf", "-.Inf", "-.INF", "<<",
    ];
    WORDS.contains(&text) || is_number(text) || is_sexagesimal(text) || is_time(text)
}

fn is_number(text: &str) -> bool {
    let text = text.replace('_', "");
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let digits = |digits: &str, radix| !digits.is_empty() && digits.chars().all(|digit| digit.is_digit(radix));
    for (prefixes, radix) in [(["0x", "0X"], 16), (["0o", "0O"], 8), (["0b", "0B"], 2)] {
        if let Some(rest) = prefixes.iter().find_map(|prefix| unsigned.strip_prefix(prefix)) {
            return digits(rest, radix);
        }
    }
    let (mantissa, exponent) = unsigned.split_once(['e', 'E']).map_or((unsigned, None), |(m, e)| (m, Some(e)));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let plain = |part: &str| part.chars().all(|digit| digit.is_ascii_digit());
    plain(whole)
        && plain(fraction)
        && !(whole.is_empty() && fraction.is_empty())
        && exponent.is_none_or(|exponent| digits(exponent.strip_prefix(['+', '-']).unwrap_or(exponent), 10))
}

/// YAML 1.1 reads `10:30` as 630.
fn is_sexagesimal(text: &str) -> bool {
    let mut parts = text.strip_prefix(['+', '-']).unwrap_or(text).split(':');
    let number = |part: &str| !part.is_empty() && part.chars().all(|digit| digit.is_ascii_digit());
    let first = parts.next().is_some_and(number);
    let mut rest = parts.map(|part| part.split_once('.').map_or(part, |(whole, _)| whole)).peekable();
    first && rest.peek().is_some() && rest.all(|part| number(part) && part.len() <= 2 && part < "60")
}

fn is_time(text: &str) -> bool {
    let bytes = text.as_bytes();
    if bytes.len() < 8 || !bytes[..4].iter().all(u8::is_ascii_digit) || bytes[4] != b'-' {
        return false;
    }
    let (date, time) = text.split_once(['T', 't', ' ']).map_or((text, None), |(date, time)| (date, Some(time)));
    let parts: Vec<_> = date.split('-').collect();
    let number = |part: &&str| (1..=4).contains(&part.len()) && part.bytes().all(|byte| byte.is_ascii_digit());
    let in_day =
        |time: &str| time.bytes().all(|byte| byte.is_ascii_digit() || b":.Z+-".contains(&byte)) && time.contains(':');
    parts.len() == 3 && parts.iter().all(number) && time.is_none_or(in_day)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// The expected values come from upstream kubectl.
    #[test]
    fn quoting_matches_kubectl() {
        for (text, written) in [
            ("1", "\"1\""),
            ("{a", "'{a'"),
            ("a:b", "a:b"),
            ("a, b", "a, b"),
            ("- a", "'- a'"),
            ("a\n\nb \n", "\"a\\n\\nb \\n\""),
            ("", "\"\""),
            ("1e3", "\"1e3\""),
            ("x: y", "'x: y'"),
            ("a #b", "'a #b'"),
            ("null", "\"null\""),
            ("0o7", "\"0o7\""),
            ("%x", "'%x'"),
            ("it's", "it's"),
            ("\"x\"", "'\"x\"'"),
            ("*x", "'*x'"),
            (" lead", "' lead'"),
            ("a\tb", "\"a\\tb\""),
            ("~", "\"~\""),
            ("yes", "\"yes\""),
            ("2020-01-01", "\"2020-01-01\""),
            ("2026-12-21T00:41:39Z", "\"2026-12-21T00:41:39Z\""),
            ("é", "é"),
            ("10:30", "\"10:30\""),
            ("8080:80", "8080:80"),
            ("10.0.0.1", "10.0.0.1"),
            ("v1", "v1"),
        ] {
            assert_eq!(write(&json!({"a": text})), format!("a: {written}\n"), "{text:?}");
        }
    }

    #[test]
    fn keeps_line_breaks_and_folds_long_lines() {
        let long = "a long text with many words that goes on and on until the line is far longer than eighty columns are, and then some";
        let value = json!({"data": {"l": long, "m": "l1\nl2\n", "n": "l1\nl2", "o": "a\n\n"}});
        let written = "data:\n  l: a long text with many words that goes on and on until the line is far longer\n    than eighty \
            columns are, and then some\n  m: |\n    l1\n    l2\n  \"n\": |-\n    l1\n    l2\n  o: |+\n    a\n\n";
        assert_eq!(write(&value), written);
    }

    #[test]
    fn key_order_matches_kubectl() {
        let names =
            ["_x", "9-b", "10-a", "A", "a", "a-b", "a.b", "a_b", "a0", "a1", "a01", "a2", "a10", "aB", "b", "é"];
        let members: Map<String, Value> = names.iter().map(|name| ((*name).to_owned(), Value::Null)).collect();
        let found: Vec<_> = ordered(&members).into_iter().map(|(name, _)| name.as_str()).collect();
        assert_eq!(found, names);
    }

    #[test]
    fn lists_are_not_indented_under_their_key() {
        let value = json!({"a": [{"b": 1, "c": [true, []]}, [1, 2], {}], "true": null});
        assert_eq!(write(&value), "a:\n- b: 1\n  c:\n  - true\n  - []\n- - 1\n  - 2\n- {}\n\"true\": null\n");
    }

    #[test]
    fn output_round_trips() {
        let value = json!({"a": ["x\ny ", " \n z", "\u{1}", "'", "# no", "a: b", "-", "- ", "0x1f", "...", "a\\b \"c\"", "? x"]});
        let text = write(&value);
        assert_eq!(crate::yaml::single(&text).unwrap().unwrap().value(None).unwrap(), value, "{text}");
    }

    #[test]
    fn long_keys_read_back() {
        let key = "k".repeat(1100);
        for inner in [
            json!(1),
            json!({"a": {}}),
            json!([1, 2]),
            json!(
                "a
b"
            ),
        ] {
            let value = json!([{&key: inner, "z": {&key: inner}}]);
            let text = write(&value);
            assert_eq!(crate::yaml::single(&text).unwrap().unwrap().value(None).unwrap(), value, "{text}");
        }
    }
}
