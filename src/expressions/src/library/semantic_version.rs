//! Semantic versions.

use std::cmp::Ordering;
use std::sync::Arc;

use semver::Version;

use super::{Function, Opaque, row, text};
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::Value;

pub(super) const TABLE: &[Function] = &[
    row("semver", "(string):Semver | (string,bool):Semver", CostRule::Read(1), |_, args| to_value(parse(args)?)),
    row("isSemver", "(string):bool | (string,bool):bool", CostRule::Read(1), |_, args| match parse(args) {
        Err(error) if error.is_no_overload() => Err(error),
        parsed => Ok(parsed.is_ok().into()),
    }),
    row("major", "Semver.():int", CostRule::Fixed(1), |_, args| part(as_version(&args[0])?.major)),
    row("minor", "Semver.():int", CostRule::Fixed(1), |_, args| part(as_version(&args[0])?.minor)),
    row("patch", "Semver.():int", CostRule::Fixed(1), |_, args| part(as_version(&args[0])?.patch)),
    row("isGreaterThan", "Semver.(Semver):bool", CostRule::Fixed(1), |_, args| Ok(compare(args)?.is_gt().into())),
    row("isLessThan", "Semver.(Semver):bool", CostRule::Fixed(1), |_, args| Ok(compare(args)?.is_lt().into())),
    row("compareTo", "Semver.(Semver):int", CostRule::Fixed(1), |_, args| Ok(Value::Int(compare(args)? as i64))),
];

impl Value<'_> {
    /// Parses a semantic version, for variables of type [`crate::Type::SEMVER`].
    pub fn semver(text: &str) -> Result<Self, Error> {
        to_value(strict(text)?)
    }
}

fn to_value<'a>(version: Version) -> Result<Value<'a>, Error> {
    Ok(Value::Opaque(Opaque::Semver(Arc::new(version))))
}

fn as_version<'v>(value: &'v Value) -> Result<&'v Version, Error> {
    if let Value::Opaque(Opaque::Semver(version)) = value { Ok(version) } else { Err(Error::no_overload()) }
}

fn part<'a>(value: u64) -> Result<Value<'a>, Error> {
    i64::try_from(value).map(Value::Int).map_err(|_| Error::new("integer overflow"))
}

fn compare(args: &[Value]) -> Result<Ordering, Error> {
    Ok(as_version(&args[0])?.cmp_precedence(as_version(&args[1])?))
}

fn strict(text: &str) -> Result<Version, Error> {
    if text.is_empty() {
        return Err(Error::new("Version string empty"));
    }
    if text.splitn(3, '.').count() < 3 {
        return Err(Error::new("No Major.Minor.Patch elements found"));
    }
    Version::parse(text).map_err(|error| Error::new(format!("invalid version {text:?}: {error}")))
}

fn parse(args: &[Value]) -> Result<Version, Error> {
    let text = text(&args[0])?;
    match args.get(1) {
        None | Some(Value::Bool(false)) => strict(text),
        Some(Value::Bool(true)) => strict(&normalize(text)?),
        Some(_) => Err(Error::no_overload()),
    }
}

/// Removes a leading `v` and leading zeros, and fills in missing minor and patch numbers.
fn normalize(text: &str) -> Result<String, Error> {
    let text = text.strip_prefix('v').unwrap_or(text);
    let mut parts: Vec<_> = text.splitn(3, '.').map(str::to_owned).collect();
    for part in &mut parts {
        let bare = part.trim_start_matches('0');
        let number = bare.starts_with(|first: char| first.is_ascii_digit());
        if part.len() > 1 {
            *part = if number { bare.to_owned() } else { format!("0{bare}") };
        }
    }
    if parts.len() < 3 && parts.last().is_some_and(|last| last.contains(['+', '-'])) {
        return Err(Error::new("short version cannot contain PreRelease/Build meta data"));
    }
    parts.resize(3, "0".to_owned());
    Ok(parts.join("."))
}
