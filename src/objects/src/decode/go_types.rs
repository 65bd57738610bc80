//! Go names of Rust types, for error messages.
//!
//! serde gives a deserializer the visitor's value type, and `type_name` returns its name. That is enough to produce
//! `[]v1.Container`. The exact name is used only in messages and to recognize lists and maps.

use std::any::type_name;
use std::borrow::Cow;

/// The Go spelling of `T`.
pub(super) fn name_of<T>() -> String {
    go_name(type_name::<T>())
}

fn go_name(rust: &str) -> String {
    if let Some(inner) = generic(rust, "Vec") {
        return format!("[]{}", go_name(inner));
    }
    if let Some(inner) = generic(rust, "Option") {
        return go_name(inner);
    }
    if let Some(inner) = generic(rust, "BTreeMap") {
        let value = inner.split_once(", ").map_or(inner, |(_, value)| value);
        return format!("map[string]{}", go_name(value));
    }
    let mut parts = rust.rsplit("::");
    match parts.next().unwrap_or(rust) {
        "String" => "string".to_owned(),
        "i32" => "int32".to_owned(),
        "i64" => "int64".to_owned(),
        "f64" => "float64".to_owned(),
        "ByteString" => "[]uint8".to_owned(),
        name => {
            let version = rust.split("::").filter(|part| is_version(part)).last().unwrap_or("v1");
            format!("{version}.{name}")
        }
    }
}

fn is_version(part: &str) -> bool {
    let mut bytes = part.bytes();
    bytes.next() == Some(b'v') && bytes.next().is_some_and(|b| b.is_ascii_digit()) && !part.contains('_')
}

/// The argument of `…::name<argument>`.
fn generic<'a>(rust: &'a str, name: &str) -> Option<&'a str> {
    let (head, rest) = rust.split_once('<')?;
    (head.rsplit("::").next() == Some(name)).then(|| rest.strip_suffix('>')).flatten()
}

/// Whether the type named `rust` is an `Option` of the collection `what` (`Vec` or `BTreeMap`).
pub(super) fn is_optional(rust: &str, what: &str) -> bool {
    generic(rust, "Option").is_some_and(|inner| generic(inner, what).is_some())
}

/// Validates base64 when `T` is a byte string, ignoring line breaks and spare bits as Go's decoder does.
///
/// # Errors
/// Go's error message for invalid base64.
pub(super) fn check_base64<T>(text: &str) -> Result<Cow<'_, str>, String> {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;

    use crate::base64_text::LENIENT;
    if !type_name::<T>().ends_with("ByteString") {
        return Ok(text.into());
    }
    let is_broken = text.contains(['\r', '\n']);
    let text = if is_broken { Cow::Owned(text.replace(['\r', '\n'], "")) } else { Cow::Borrowed(text) };
    let at = match LENIENT.decode(&*text) {
        // The typed decoder requires the spare bits before the padding to be zero.
        Ok(bytes) if text.ends_with('=') => return Ok(STANDARD.encode(bytes).into()),
        Ok(_) => return Ok(text),
        Err(base64::DecodeError::InvalidByte(at, _) | base64::DecodeError::InvalidLastSymbol(at, _)) => at,
        Err(base64::DecodeError::InvalidLength(_) | base64::DecodeError::InvalidPadding) => text.len(),
    };
    Err(format!("illegal base64 data at input byte {at}"))
}
