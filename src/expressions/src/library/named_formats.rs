//! The Kubernetes format library: `format.dns1123Label().validate(name)`. The rules and error messages match upstream.

use std::sync::Arc;

use base64::Engine as _;

use super::{Function, Opaque, row, text, time};
use crate::budget::Budget;
use crate::cost::CostRule;
use crate::error::Error;
use crate::value::Value;

#[derive(Debug)]
pub struct Format {
    pub(super) name: &'static str,
    check: fn(&str) -> Vec<String>,
}

const fn named(name: &'static str, check: fn(&str) -> Vec<String>) -> Format {
    Format { name, check }
}

static FORMATS: [Format; 13] = [
    named("dns1123Label", label),
    named("dns1123Subdomain", subdomain),
    named("dns1035Label", letter_label),
    named("qualifiedName", qualified_name),
    named("dns1123LabelPrefix", |text| label(&prefix(text))),
    named("dns1123SubdomainPrefix", |text| subdomain(&prefix(text))),
    named("dns1035LabelPrefix", |text| letter_label(&prefix(text))),
    named("labelValue", label_value),
    named("uri", |text| {
        let url = super::functions("url").first().map(|(url, _)| (url.run)(&mut Budget::new(0), &[text.into()]));
        url.and_then(Result::err).map(|error| error.to_string()).into_iter().collect()
    }),
    named("uuid", |text| unless(is_uuid(text), "does not match the UUID format")),
    named("byte", |text| {
        unless(base64::engine::general_purpose::STANDARD.decode(text).is_ok() && !text.is_empty(), "invalid base64")
    }),
    named("date", |text| {
        unless(text.len() == 10 && time::timestamp(&format!("{text}T00:00:00Z")).is_some(), "invalid date")
    }),
    named("datetime", |text| unless(time::timestamp(&text.to_ascii_uppercase()).is_some(), "invalid datetime")),
];

macro_rules! constants {
    ($($place:literal $name:literal),*) => {
        &[
            $(row(concat!("format.", $name), "():Format", CostRule::Fixed(1), |_, _| {
                Ok(Value::Opaque(Opaque::Format(&FORMATS[$place])))
            }),)*
            row("format.named", "(string):?Format", CostRule::Fixed(1), |_, args| {
                let name = text(&args[0])?;
                let found = FORMATS.iter().find(|format| format.name == name);
                Ok(Value::Optional(found.map(|format| Arc::new(Value::Opaque(Opaque::Format(format))))))
            }),
            row("validate", "Format.(string):?[string]", CostRule::Known(60), validate),
        ]
    };
}

pub(super) const TABLE: &[Function] = constants!(
    0 "dns1123Label", 1 "dns1123Subdomain", 2 "dns1035Label", 3 "qualifiedName", 4 "dns1123LabelPrefix",
    5 "dns1123SubdomainPrefix", 6 "dns1035LabelPrefix", 7 "labelValue", 8 "uri", 9 "uuid", 10 "byte", 11 "date", 12 "datetime"
);

/// Returns `optional.none()` for a valid string.
fn validate<'a>(_: &mut Budget, args: &[Value<'a>]) -> Result<Value<'a>, Error> {
    let Value::Opaque(Opaque::Format(format)) = &args[0] else { return Err(Error::no_overload()) };
    let errors: Vec<Value> = (format.check)(text(&args[1])?).into_iter().map(Value::from).collect();
    Ok(Value::Optional((!errors.is_empty()).then(|| Arc::new(errors.into()))))
}

/// Returns the validation errors of a string, joined into one line.
pub(super) fn validation_error(format: &str, text: &str) -> Option<String> {
    let format = FORMATS.iter().find(|known| known.name == format)?;
    Some((format.check)(text)).filter(|errors| !errors.is_empty()).map(|errors| errors.join(", "))
}

fn unless(holds: bool, message: &str) -> Vec<String> {
    if holds { Vec::new() } else { vec![message.to_owned()] }
}

/// A prefix may end with a dash, because a generated suffix follows it.
fn prefix(text: &str) -> String {
    match text.strip_suffix('-') {
        Some(base) if !base.is_empty() => format!("{base}a"),
        _ => text.to_owned(),
    }
}

fn is_uuid(text: &str) -> bool {
    let plain = text.replace('-', "");
    plain.len() == 32
        && plain.bytes().all(|digit| digit.is_ascii_hexdigit())
        && (text.len() == 32 || text.split('-').map(str::len).eq([8, 4, 4, 4, 12]))
}

fn is_label(text: &str) -> bool {
    let inner = |letter: u8| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == b'-';
    !text.is_empty() && text.bytes().all(inner) && !text.starts_with('-') && !text.ends_with('-')
}

fn is_name(text: &str) -> bool {
    let inner = |letter: u8| letter.is_ascii_alphanumeric() || matches!(letter, b'-' | b'_' | b'.');
    let end = |letter: char| letter.is_ascii_alphanumeric();
    text.bytes().all(inner) && text.starts_with(end) && text.ends_with(end)
}

const NAME: &str = "([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]";
const NAME_RULE: &str =
    "consist of alphanumeric characters, '-', '_' or '.', and must start and end with an alphanumeric character";

fn limited(text: &str, most: usize, fits: bool, message: impl FnOnce() -> String) -> Vec<String> {
    let long = (text.len() > most).then(|| format!("must be no more than {most} bytes"));
    long.into_iter().chain((!fits).then(message)).collect()
}

fn label(text: &str) -> Vec<String> {
    limited(text, 63, is_label(text), || {
        "a lowercase RFC 1123 label must consist of lower case alphanumeric characters or '-', and must start and end \
         with an alphanumeric character (e.g. 'my-name',  or '123-abc', regex used for validation is \
         '[a-z0-9]([-a-z0-9]*[a-z0-9])?')"
            .to_owned()
    })
}

fn subdomain(text: &str) -> Vec<String> {
    limited(text, 253, text.split('.').all(is_label), || {
        "a lowercase RFC 1123 subdomain must consist of lower case alphanumeric characters, '-' or '.', and must start \
         and end with an alphanumeric character (e.g. 'example.com', regex used for validation is \
         '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')"
            .to_owned()
    })
}

fn letter_label(text: &str) -> Vec<String> {
    limited(text, 63, is_label(text) && !text.starts_with(|first: char| first.is_ascii_digit()), || {
        "a DNS-1035 label must consist of lower case alphanumeric characters or '-', start with an alphabetic character, \
         and end with an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex used for validation is \
         '[a-z]([-a-z0-9]*[a-z0-9])?')"
            .to_owned()
    })
}

fn label_value(text: &str) -> Vec<String> {
    limited(text, 63, text.is_empty() || is_name(text), || {
        format!(
            "a valid label must be an empty string or {NAME_RULE} (e.g. 'MyValue',  or 'my_value',  or '12345', regex used \
             for validation is '({NAME})?')"
        )
    })
}

fn qualified_name(text: &str) -> Vec<String> {
    let rule = format!(
        "must {NAME_RULE} (e.g. 'MyName',  or 'my.name',  or '123-abc', regex used for validation is '{NAME}')"
    );
    let mut errors = Vec::new();
    let name = match text.split_once('/') {
        None => text,
        Some((_, name)) if name.contains('/') => {
            return vec![format!(
                "a qualified name {rule} with an optional DNS subdomain prefix and '/' (e.g. 'example.com/MyName')"
            )];
        }
        Some(("", name)) => {
            errors.push("prefix part must be non-empty".to_owned());
            name
        }
        Some((prefix, name)) => {
            errors.extend(subdomain(prefix).into_iter().map(|message| format!("prefix part {message}")));
            name
        }
    };
    if name.is_empty() {
        errors.push("name part must be non-empty".to_owned());
    }
    errors.extend(limited(name, 63, is_name(name), || rule).into_iter().map(|message| format!("name part {message}")));
    errors
}
