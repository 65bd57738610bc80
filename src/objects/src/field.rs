//! Field errors with upstream's wording, and the path builder that names the field.
//!
//! A [`Path`] borrows its parent and allocates nothing until an error is recorded, so that validating a good
//! object costs no strings. [`Errors`] is the sink every validation function writes to.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt::{self, Write as _};

use serde::Serialize;

use crate::status::{Cause, quote};

/// Why a field is invalid (`field.ErrorType`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    NotFound,
    Required,
    Duplicate,
    Invalid,
    TypeInvalid,
    NotSupported,
    Forbidden,
    TooLong,
    TooMany,
    /// Too many items, by a limit that was added after existing objects may have been stored.
    Outgrown(usize),
    Internal,
}

impl ErrorKind {
    /// The `reason` of the Status cause.
    pub fn reason(self) -> &'static str {
        match self {
            Self::NotFound => "FieldValueNotFound",
            Self::Required => "FieldValueRequired",
            Self::Duplicate => "FieldValueDuplicate",
            Self::Invalid => "FieldValueInvalid",
            Self::TypeInvalid => "FieldValueTypeInvalid",
            Self::NotSupported => "FieldValueNotSupported",
            Self::Forbidden => "FieldValueForbidden",
            Self::TooLong => "FieldValueTooLong",
            Self::TooMany | Self::Outgrown(_) => "FieldValueTooMany",
            Self::Internal => "InternalError",
        }
    }

    fn text(self) -> &'static str {
        match self {
            Self::NotFound => "Not found",
            Self::Required => "Required value",
            Self::Duplicate => "Duplicate value",
            Self::Invalid | Self::TypeInvalid => "Invalid value",
            Self::NotSupported => "Unsupported value",
            Self::Forbidden => "Forbidden",
            Self::TooLong => "Too long",
            Self::TooMany | Self::Outgrown(_) => "Too many",
            Self::Internal => "Internal error",
        }
    }
}

/// One invalid field.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldError {
    pub kind: ErrorKind,
    /// Dotted path, for example `spec.containers[0].image`.
    pub field: String,
    /// Everything after the path: `Invalid value: -1: must be …`.
    pub body: String,
    /// See [`Errors::with_new_rule`].
    is_recent: bool,
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.body)
    }
}

impl FieldError {
    fn new(kind: ErrorKind, field: String, value: Option<&str>, detail: &str) -> Self {
        let mut body = kind.text().to_owned();
        for part in value.into_iter().chain((!detail.is_empty()).then_some(detail)) {
            body.push_str(": ");
            body.push_str(part);
        }
        Self { kind, field, body, is_recent: false }
    }

    /// Prefixes the error's field with `path`.
    pub(crate) fn prefixed(self, path: &Path<'_>) -> Self {
        let field = match self.field.as_str() {
            // The error is about the part's root.
            "" | "<nil>" => path.to_string(),
            item if item.starts_with('[') => format!("{path}{item}"),
            field => path.child(field).to_string(),
        };
        Self { field, ..self }
    }

    fn is_no_worse_than(&self, old: &Self) -> bool {
        match (self.kind, old.kind) {
            (ErrorKind::Outgrown(has), ErrorKind::Outgrown(had)) => has <= had,
            _ => self.body == old.body,
        }
    }

    pub(crate) fn cause(&self) -> Cause {
        Cause { reason: self.kind.reason().to_owned(), message: self.body.clone(), field: self.field.clone() }
    }
}

/// Joins errors into one message without duplicates. Several errors are formatted as `[a, b]`.
pub(crate) fn aggregate(errors: &[FieldError]) -> String {
    let mut seen = HashSet::with_capacity(errors.len());
    let mut unique: Vec<String> = errors.iter().map(FieldError::to_string).collect();
    unique.retain(|text| seen.insert(text.clone()));
    if unique.len() == 1 { unique.remove(0) } else { format!("[{}]", unique.join(", ")) }
}

enum Segment<'a> {
    Name(&'a str),
    Index(usize),
    Key(&'a str),
}

/// The path of a field in an object. Each segment borrows its parent.
pub struct Path<'a> {
    parent: Option<&'a Path<'a>>,
    segment: Segment<'a>,
}

impl<'a> Path<'a> {
    pub fn root(name: &'a str) -> Path<'a> {
        Path { parent: None, segment: Segment::Name(name) }
    }

    /// A child field. `name` may contain dots to add several segments. An empty parent name is omitted.
    pub fn child(&'a self, name: &'a str) -> Path<'a> {
        Path { parent: Some(self), segment: Segment::Name(name) }
    }

    pub fn index(&'a self, index: usize) -> Path<'a> {
        Path { parent: Some(self), segment: Segment::Index(index) }
    }

    pub fn key(&'a self, key: &'a str) -> Path<'a> {
        Path { parent: Some(self), segment: Segment::Key(key) }
    }

    /// Whether this is the root path.
    pub(crate) fn is_root(&self) -> bool {
        self.parent.is_none() && matches!(self.segment, Segment::Name(""))
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut chain = Vec::with_capacity(8);
        let mut at = Some(self);
        while let Some(path) = at {
            chain.push(&path.segment);
            at = path.parent;
        }
        let mut empty = true;
        for segment in chain.iter().rev() {
            match segment {
                Segment::Name("") => continue,
                Segment::Name(name) if empty => f.write_str(&shortened(name))?,
                Segment::Name(name) => write!(f, ".{}", shortened(name))?,
                Segment::Index(index) => write!(f, "[{index}]")?,
                Segment::Key(key) => write!(f, "[{}]", shortened(key))?,
            }
            empty = false;
        }
        Ok(())
    }
}

/// Keeps only the start and the end of a long key or path, because each error below it repeats it.
pub(crate) fn shortened(text: &str) -> Cow<'_, str> {
    const KEPT_BYTES: usize = 512;
    if text.len() <= 2 * KEPT_BYTES {
        return text.into();
    }
    let (start, end) = (text.floor_char_boundary(KEPT_BYTES), text.ceil_char_boundary(text.len() - KEPT_BYTES));
    format!("{}...{}", &text[..start], &text[end..]).into()
}

/// An invalid value as messages show it: strings quoted, scalars bare, the rest as JSON.
pub struct BadValue(String);

impl From<&str> for BadValue {
    fn from(value: &str) -> Self {
        Self(quote(value))
    }
}

impl From<&String> for BadValue {
    fn from(value: &String) -> Self {
        Self(quote(value))
    }
}

macro_rules! bare_values {
    ($($ty:ty),*) => {
        $(impl From<$ty> for BadValue {
            fn from(value: $ty) -> Self {
                Self(value.to_string())
            }
        })*
    };
}
bare_values!(i32, i64, u32, u64, usize, bool, f64);

impl BadValue {
    /// A structured value, shown as JSON.
    pub fn json(value: &impl Serialize) -> Self {
        Self(serde_json::to_string(value).unwrap_or_else(|_| "null".to_owned()))
    }

    /// A value with a text form of its own (quantities, IntOrString), shown without quotes.
    pub fn display(value: impl fmt::Display) -> Self {
        Self(value.to_string())
    }
}

/// Limit on reported errors: an object can have an error every few bytes.
pub(crate) const MAX_ERRORS: usize = 1000;

/// The errors found so far, in order; no more than the first thousand.
#[derive(Debug, Default)]
pub struct Errors(Vec<FieldError>);

impl Errors {
    /// Adds an error whose kind is chosen at run time. Pass no `value` if it is too long to show.
    pub(crate) fn add(&mut self, kind: ErrorKind, path: &Path<'_>, value: Option<BadValue>, detail: &str) {
        if self.0.len() >= MAX_ERRORS {
            return;
        }
        let value = value.map(|v| v.0);
        self.0.push(FieldError::new(kind, path.to_string(), value.as_deref(), detail));
    }

    pub fn required(&mut self, path: &Path<'_>, detail: &str) {
        self.add(ErrorKind::Required, path, None, detail);
    }

    pub fn invalid(&mut self, path: &Path<'_>, value: impl Into<BadValue>, detail: &str) {
        self.add(ErrorKind::Invalid, path, Some(value.into()), detail);
    }

    pub fn type_invalid(&mut self, path: &Path<'_>, value: impl Into<BadValue>, detail: &str) {
        self.add(ErrorKind::TypeInvalid, path, Some(value.into()), detail);
    }

    pub fn forbidden(&mut self, path: &Path<'_>, detail: &str) {
        self.add(ErrorKind::Forbidden, path, None, detail);
    }

    pub fn duplicate(&mut self, path: &Path<'_>, value: impl Into<BadValue>) {
        self.add(ErrorKind::Duplicate, path, Some(value.into()), "");
    }

    pub fn not_found(&mut self, path: &Path<'_>, value: impl Into<BadValue>) {
        self.add(ErrorKind::NotFound, path, Some(value.into()), "");
    }

    /// Adds an error with a detail message, for error kinds that normally have none.
    pub(crate) fn add_with_detail(
        &mut self,
        kind: ErrorKind,
        path: &Path<'_>,
        value: impl Into<BadValue>,
        detail: &str,
    ) {
        self.add(kind, path, Some(value.into()), detail);
    }

    pub fn not_supported(&mut self, path: &Path<'_>, value: impl Into<BadValue>, supported: &[&str]) {
        let mut detail = String::new();
        for (n, value) in supported.iter().enumerate() {
            // Writing to a String cannot fail.
            write!(detail, "{}{}", if n == 0 { "supported values: " } else { ", " }, quote(value)).unwrap_or_default();
        }
        self.add(ErrorKind::NotSupported, path, Some(value.into()), &detail);
    }

    /// The value itself is left out of the message, being too long to show.
    pub fn too_long(&mut self, path: &Path<'_>, max_bytes: usize) {
        let unit = if max_bytes == 1 { "byte" } else { "bytes" };
        self.add(ErrorKind::TooLong, path, None, &format!("may not be more than {max_bytes} {unit}"));
    }

    pub fn too_many(&mut self, path: &Path<'_>, actual: usize, max: usize) {
        self.more_than(ErrorKind::TooMany, path, actual, max);
    }

    /// Like [`Errors::too_many`], for a limit that objects stored by older releases may exceed. Those can still be
    /// updated. The caller must go on to validate the items.
    pub fn outgrown(&mut self, path: &Path<'_>, actual: usize, max: usize) {
        self.more_than(ErrorKind::Outgrown(actual), path, actual, max);
    }

    fn more_than(&mut self, kind: ErrorKind, path: &Path<'_>, actual: usize, max: usize) {
        let unit = if max == 1 { "item" } else { "items" };
        self.add(kind, path, Some(actual.into()), &format!("must have at most {max} {unit}"));
    }

    /// Validation ratcheting: drops errors that the old object already had to the same degree, so that objects accepted
    /// by older releases can still be updated. `check` validates the old object, whose lists may be in a different
    /// order.
    pub(crate) fn ratchet(&mut self, check: impl FnOnce(&mut Errors)) {
        // A truncated list may hide other errors.
        if self.0.is_empty() || self.0.len() >= MAX_ERRORS {
            return;
        }
        let place = |error: &FieldError| error.field.replace(|letter: char| letter.is_ascii_digit(), "");
        let mut before = Errors::default();
        check(&mut before);
        let mut known: Vec<(String, FieldError)> = before.0.into_iter().map(|error| (place(&error), error)).collect();
        let mut take = |now: &FieldError| {
            let at = place(now);
            let found = known.iter().position(|(place, old)| *place == at && now.is_no_worse_than(old))?;
            Some(known.swap_remove(found))
        };
        self.0.retain(|now| take(now).is_none());
    }

    /// Records errors of a rule that is newer than stored templates may be; see [`Errors::drop_new_rule_errors`]. Do
    /// not use it for rules that protect the node.
    pub(crate) fn with_new_rule(&mut self, check: impl FnOnce(&mut Errors)) {
        let from = self.0.len();
        check(self);
        self.0.iter_mut().skip(from).for_each(|error| error.is_recent = true);
    }

    /// Drops the errors of newer rules, because controllers create pods and Jobs from templates that older releases
    /// accepted.
    pub(crate) fn drop_new_rule_errors(&mut self) {
        // A truncated list may hide other errors.
        if self.0.len() < MAX_ERRORS {
            self.0.retain(|error| !error.is_recent);
        }
    }

    /// Whether only newer rules have added errors since the given index.
    pub(crate) fn only_new_rule_errors_since(&self, at: usize) -> bool {
        self.0.iter().skip(at).all(|error| error.is_recent)
    }

    pub fn internal(&mut self, path: &Path<'_>, error: impl fmt::Display) {
        self.add(ErrorKind::Internal, path, None, &error.to_string());
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn len(&self) -> usize {
        self.0.len()
    }

    pub fn as_slice(&self) -> &[FieldError] {
        &self.0
    }

    pub fn extend(&mut self, other: Errors) {
        let remaining = MAX_ERRORS.saturating_sub(self.0.len());
        self.0.extend(other.0.into_iter().take(remaining));
    }

    /// Adds the errors of a nested object, prefixed with `path`.
    pub(crate) fn extend_below(&mut self, path: &Path<'_>, part: Errors) {
        self.extend(Errors(part.0.into_iter().map(|error| error.prefixed(path)).collect()));
    }

    /// Removes and returns the errors from index `at` on.
    pub(crate) fn split_off(&mut self, at: usize) -> Vec<FieldError> {
        self.0.split_off(at)
    }

    pub fn into_vec(self) -> Vec<FieldError> {
        self.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn only(errors: Errors) -> String {
        aggregate(errors.as_slice())
    }

    #[test]
    fn shortens_long_keys_in_paths() {
        let (long, short) = ("x".repeat(1025), format!("{0}...{0}", "x".repeat(512)));
        assert_eq!(Path::root(&long).child(&long).key(&long).to_string(), format!("{short}.{short}[{short}]"));
        assert_eq!(Path::root(&long[1..]).to_string(), long[1..]);
    }

    #[test]
    fn paths_join_names_indexes_and_keys() {
        let spec = Path::root("spec");
        let path = spec.child("containers");
        assert_eq!(
            path.index(2).child("resources.limits").key("cpu").to_string(),
            "spec.containers[2].resources.limits[cpu]"
        );
    }

    #[test]
    fn wording_follows_the_kind_of_error() {
        let path = Path::root("f");
        let mut errors = Errors::default();
        errors.not_supported(&path, "x", &["a", "b"]);
        assert_eq!(only(errors), "f: Unsupported value: \"x\": supported values: \"a\", \"b\"");
        let mut errors = Errors::default();
        errors.too_long(&path, 63);
        assert_eq!(only(errors), "f: Too long: may not be more than 63 bytes");
        let mut errors = Errors::default();
        errors.too_many(&path, 3, 2);
        assert_eq!(only(errors), "f: Too many: 3: must have at most 2 items");
        let mut errors = Errors::default();
        errors.duplicate(&path, "a");
        errors.duplicate(&path, "a");
        assert_eq!(only(errors), "f: Duplicate value: \"a\"");
    }

    #[test]
    fn ratcheting_ignores_unchanged_errors() {
        let told = |new: &[&str], old: &[&str]| {
            let check = |list: &[&str], errors: &mut Errors| {
                for (n, item) in list.iter().enumerate() {
                    errors.invalid(&Path::root("list").index(n), *item, "must be good");
                }
            };
            let mut errors = Errors::default();
            check(new, &mut errors);
            errors.ratchet(|before| check(old, before));
            errors.len()
        };
        assert_eq!((told(&["a"], &["a"]), told(&["b"], &["a", "b"])), (0, 0));
        assert_eq!((told(&["b"], &["a"]), told(&["a", "b"], &["a"]), told(&["a", "a"], &["a"])), (1, 1, 1));
    }

    #[test]
    fn errors_of_new_rules_can_be_dropped() {
        let (mut errors, path) = (Errors::default(), Path::root("f"));
        errors.with_new_rule(|errors| errors.required(&path, "by now"));
        assert!(errors.only_new_rule_errors_since(0));
        errors.required(&path, "ever");
        errors.drop_new_rule_errors();
        assert_eq!(only(errors), "f: Required value: ever");
    }

    #[test]
    fn error_count_is_bounded() {
        let (mut errors, path) = (Errors::default(), Path::root("f"));
        (0..2 * MAX_ERRORS).for_each(|index| errors.required(&path.index(index), ""));
        let mut all = Errors::default();
        all.required(&path, "");
        all.extend(errors);
        assert_eq!(all.len(), MAX_ERRORS);
    }
}
