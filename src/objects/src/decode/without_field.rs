//! Decoding of a struct without one of its fields.

use serde::de::{self, DeserializeOwned, Visitor};
use serde_json::{Map, Value};

use super::{DecodeError, Entries, decode_ref};

/// Like [`decode_ref`] for a struct, but decodes one of its fields as if it were null.
pub(crate) fn decode_without<T: DeserializeOwned>(value: &Value, field: &str) -> Result<T, DecodeError> {
    match value.as_object() {
        Some(fields) => T::deserialize(WithoutField { fields, omitted: fields.get(field) }),
        None => decode_ref(value),
    }
}

/// It passes [`Entries`] to the visitor, as `GoDeserializer` does, so both share the code of each type.
struct WithoutField<'v> {
    fields: &'v Map<String, Value>,
    omitted: Option<&'v Value>,
}

impl<'de> de::Deserializer<'de> for WithoutField<'_> {
    type Error = DecodeError;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, DecodeError> {
        visitor.visit_map(Entries { omitted: self.omitted, ..Entries::of_map(self.fields) })
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        known: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, DecodeError> {
        let entries = Entries { omitted: self.omitted, ..Entries::of_struct(self.fields, known) };
        visitor.visit_map(entries).map_err(|error| error.inside(name))
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf option unit unit_struct
        newtype_struct seq tuple tuple_struct map enum identifier ignored_any
    }
}
