//! String functions. Indexes and lengths count characters, not bytes.

use super::list::texts;
use super::{Function, int, part, row, shared, text};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::Value;

pub(super) const TABLE: &[Function] = &[
    row("contains", "string.(string):bool", CostRule::Within, |_, args| {
        Ok(text(&args[0])?.contains(text(&args[1])?).into())
    }),
    row("startsWith", "string.(string):bool", CostRule::Prefix, |_, args| {
        Ok(text(&args[0])?.starts_with(text(&args[1])?).into())
    }),
    row("endsWith", "string.(string):bool", CostRule::Prefix, |_, args| {
        Ok(text(&args[0])?.ends_with(text(&args[1])?).into())
    }),
    row("charAt", "string.(int):string", CostRule::Fixed(1), char_at),
    row("indexOf", "string.(string):int | string.(string,int):int", CostRule::Read(1), index_of),
    row("lastIndexOf", "string.(string):int | string.(string,int):int", CostRule::Read(1), last_index_of),
    row("join", "[string].():string | [string].(string):string", CostRule::Result, join),
    row("lowerAscii", "string.():string", CostRule::Read(1), |budget, args| {
        shared(&text(&args[0])?.to_ascii_lowercase(), budget)
    }),
    row("upperAscii", "string.():string", CostRule::Read(1), |budget, args| {
        shared(&text(&args[0])?.to_ascii_uppercase(), budget)
    }),
    row("trim", "string.():string", CostRule::Read(1), |budget, args| part(&args[0], str::trim, budget)),
    row("replace", "string.(string,string):string | string.(string,string,int):string", CostRule::Read(2), replace),
    row("split", "string.(string):[string] | string.(string,int):[string]", CostRule::Read(2), split),
    row("substring", "string.(int):string | string.(int,int):string", CostRule::Read(1), substring),
    row("strings.quote", "(string):string", CostRule::Read(1), quote),
    row("format", "string.([dyn]):string", CostRule::Read(1), super::format::format),
];

fn out_of_range(index: i64) -> Error {
    Error::new(format!("index out of range: {index}"))
}

/// The byte offset of the character at `index`, or of the end of the string.
fn byte_offset(text: &str, index: i64) -> Result<usize, Error> {
    let index_ = usize::try_from(index).map_err(|_| out_of_range(index))?;
    let mut places = text.char_indices().map(|(at, _)| at).chain([text.len()]);
    places.nth(index_).ok_or_else(|| out_of_range(index))
}

fn characters(text: &str) -> i64 {
    i64::try_from(text.chars().count()).unwrap_or(i64::MAX)
}

fn char_at<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (whole, index) = (text(&args[0])?, int(&args[1])?);
    budget.work(whole.len() as u64 / 64)?;
    let at = byte_offset(whole, index)?;
    let end = at + whole[at..].chars().next().map_or(0, char::len_utf8);
    part(&args[0], |whole| &whole[at..end], budget)
}

/// The result of a search that needs no scan: an empty needle is found at any offset, and nothing else past the end.
fn search_outside(whole: &str, needle: &str, from: Option<&Value>) -> Result<Option<i64>, Error> {
    let from = from.map(int).transpose()?;
    Ok(if needle.is_empty() { from } else { from.filter(|from| *from >= characters(whole)).map(|_| -1) })
}

fn index_of<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (whole, needle) = (text(&args[0])?, text(&args[1])?);
    if let Some(result) = search_outside(whole, needle, args.get(2))? {
        return Ok(Value::Int(result));
    }
    let from = match args.get(2) {
        Some(from) => byte_offset(whole, int(from)?)?,
        None => 0,
    };
    Ok(Value::Int(whole[from..].find(needle).map_or(-1, |at| characters(&whole[..from + at]))))
}

fn last_index_of<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (whole, needle) = (text(&args[0])?, text(&args[1])?);
    if let Some(result) = search_outside(whole, needle, args.get(2))? {
        return Ok(Value::Int(result));
    }
    let mut end = match args.get(2) {
        // `from` is the last index at which a match may start.
        Some(from) => (byte_offset(whole, int(from)?)? + needle.len()).min(whole.len()),
        None => whole.len(),
    };
    while !whole.is_char_boundary(end) {
        end -= 1;
    }
    let found = whole[..end].rfind(needle);
    Ok(Value::Int(found.map_or(-1, |at| characters(&whole[..at]))))
}

fn join<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let Value::List(list) = &args[0] else { return Err(Error::no_overload()) };
    let separator = args.get(1).map_or(Ok(""), text)?;
    let mut joined = String::new();
    for (n, value) in list.iter().enumerate() {
        let value = text(&value).map_err(|_| Error::no_overload())?.to_owned();
        budget.grow(value.len() + separator.len())?;
        if n > 0 {
            joined.push_str(separator);
        }
        joined.push_str(&value);
    }
    Ok(joined.into())
}

/// A negative limit means unlimited.
fn limit(arg: Option<&Value>) -> Result<usize, Error> {
    Ok(arg.map(int).transpose()?.and_then(|limit| usize::try_from(limit).ok()).unwrap_or(usize::MAX))
}

fn replace<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (whole, from, to) = (text(&args[0])?, text(&args[1])?, text(&args[2])?);
    let limit = limit(args.get(3))?;
    let count = whole.matches(from).take(limit).count();
    budget.grow(whole.len() + count.saturating_mul(to.len()))?;
    Ok(whole.replacen(from, to, limit).into())
}

fn split<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (whole, separator, limit) = (text(&args[0])?, text(&args[1])?, limit(args.get(2))?);
    if limit == 0 {
        return Ok(Vec::new().into());
    }
    let mut places = Vec::new();
    let mut start = 0;
    while places.len() + 1 < limit {
        let rest = &whole[start..];
        // An empty separator splits into characters.
        let found = if separator.is_empty() {
            rest.chars().next().map(char::len_utf8).filter(|length| *length < rest.len())
        } else {
            rest.find(separator)
        };
        let Some(length) = found else { break };
        budget.grow(size_of::<Value>())?;
        places.push(start..start + length);
        start += length + separator.len();
    }
    if !(separator.is_empty() && whole.is_empty()) {
        places.push(start..whole.len());
    }
    let mut values = Vec::with_capacity(places.len());
    for place in places {
        values.push(part(&args[0], |whole| &whole[place.clone()], budget)?);
    }
    texts(values.into_iter(), budget)
}

fn substring<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let (whole, start) = (text(&args[0])?, int(&args[1])?);
    let from = byte_offset(whole, start)?;
    let to = match args.get(2).map(int).transpose()? {
        Some(end) if end < start => {
            return Err(Error::new(format!("invalid substring range. start: {start}, end: {end}")));
        }
        Some(end) => byte_offset(whole, end)?,
        None => whole.len(),
    };
    part(&args[0], |whole| &whole[from..to], budget)
}

fn quote<'a>(budget: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let whole = text(&args[0])?;
    budget.grow(2 * whole.len() + 2)?;
    let mut quoted = String::from("\"");
    for letter in whole.chars() {
        match letter {
            '\u{7}' => quoted.push_str("\\a"),
            '\u{8}' => quoted.push_str("\\b"),
            '\u{c}' => quoted.push_str("\\f"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            '\t' => quoted.push_str("\\t"),
            '\u{b}' => quoted.push_str("\\v"),
            '\\' => quoted.push_str("\\\\"),
            '"' => quoted.push_str("\\\""),
            letter => quoted.push(letter),
        }
    }
    quoted.push('"');
    Ok(quoted.into())
}
