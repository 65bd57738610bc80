//! Reads single fields of untrusted JSON without building a tree, which could take many times the size of the input.
//!
//! A value of an unexpected type, such as null, counts as absent and does not affect the other values.

use serde::de::{DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Visitor};
use std::fmt;

/// Takes what it needs from one JSON value. Everything else is skipped.
pub trait ValueReader {
    /// Is called if the value is a string.
    fn string(&mut self, _text: &str) {}

    /// Is called for each member if the value is an object. It must pass `object` to [`read`] or [`skip`] once.
    fn member<'de, A: MapAccess<'de>>(&mut self, _name: &str, object: &mut A) -> Result<(), A::Error> {
        skip(object)
    }
}

/// If a field is repeated, its last non-empty string counts.
impl ValueReader for String {
    fn string(&mut self, text: &str) {
        if !text.is_empty() {
            text.clone_into(self);
        }
    }
}

/// Reads the value of the object's current member.
pub fn read<'de, A: MapAccess<'de>>(object: &mut A, reader: &mut impl ValueReader) -> Result<(), A::Error> {
    object.next_value_seed(Lenient(reader)).map(drop)
}

/// Skips the value of the object's current member.
pub fn skip<'de, A: MapAccess<'de>>(object: &mut A) -> Result<(), A::Error> {
    object.next_value::<IgnoredAny>().map(drop)
}

/// Reads the first value of a document. Returns whether that value is a valid object.
pub fn read_object<'de>(document: impl Deserializer<'de>, reader: &mut impl ValueReader) -> bool {
    // The error is dropped because its message could quote a secret.
    Lenient(reader).deserialize(document).unwrap_or(false)
}

/// Its result is whether the value is an object.
struct Lenient<'a, R>(&'a mut R);

impl<'de, R: ValueReader> DeserializeSeed<'de> for Lenient<'_, R> {
    type Value = bool;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<bool, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de, R: ValueReader> Visitor<'de> for Lenient<'_, R> {
    type Value = bool;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<bool, A::Error> {
        while let Some(name) = object.next_key::<String>()? {
            self.0.member(&name, &mut object)?;
        }
        Ok(true)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<bool, E> {
        self.0.string(text);
        Ok(false)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, list: A) -> Result<bool, A::Error> {
        IgnoredAny.visit_seq(list).map(|_| false)
    }

    fn visit_unit<E: Error>(self) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_bool<E: Error>(self, _: bool) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_i64<E: Error>(self, _: i64) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_u64<E: Error>(self, _: u64) -> Result<bool, E> {
        Ok(false)
    }

    fn visit_f64<E: Error>(self, _: f64) -> Result<bool, E> {
        Ok(false)
    }
}
