//! Serialization into an existing JSON tree.
//!
//! A write decodes a tree into a typed object, changes little, and needs a tree again. [`overwrite`] has the result of
//! `serde_json::to_value`, but keeps the nodes and strings that the old tree already has.

use std::borrow::Cow;

use serde::Serialize;
use serde::ser::{self, Error as _};
use serde_json::{Error, Map, Result, Value};

/// Makes `target` the JSON form of `value`. After an error, `target` is partly written.
pub(crate) fn overwrite<T: Serialize + ?Sized>(target: &mut Value, value: &T) -> Result<()> {
    value.serialize(Overwrite { target, names: &mut Vec::with_capacity(64) })
}

struct Overwrite<'a> {
    target: &'a mut Value,
    /// A stack of the field names written so far, for all unfinished structs.
    names: &'a mut Vec<&'static str>,
}

// Type-independent code is not inlined, because there is a caller for every field of every API type.
impl Overwrite<'_> {
    #[inline(never)]
    fn set(self, value: Value) -> Result<()> {
        *self.target = value;
        Ok(())
    }

    /// Makes the target an object with one member, as for an enum variant with content, and continues in that member.
    fn variant(self, name: &str) -> Self {
        let Self { target, names } = self;
        *target = Value::Object(Map::new());
        Self { target: &mut target[name], names }
    }
}

fn as_object(target: &mut Value) -> &mut Map<String, Value> {
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    match target {
        Value::Object(members) => members,
        _ => unreachable!("the target is an object"),
    }
}

macro_rules! scalars {
    ($($method:ident: $ty:ty),*) => {
        $(fn $method(self, value: $ty) -> Result<()> {
            self.set(Value::from(value))
        })*
    };
}

impl<'a> ser::Serializer for Overwrite<'a> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Items<'a>;
    type SerializeTuple = Items<'a>;
    type SerializeTupleStruct = Items<'a>;
    type SerializeTupleVariant = Items<'a>;
    type SerializeMap = Entries<'a>;
    type SerializeStruct = Fields<'a>;
    type SerializeStructVariant = Fields<'a>;

    scalars!(serialize_bool: bool, serialize_f32: f32, serialize_f64: f64, serialize_bytes: &[u8]);
    scalars!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    scalars!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);

    fn serialize_char(self, value: char) -> Result<()> {
        self.set(Value::String(value.to_string()))
    }

    #[inline(never)]
    fn serialize_str(self, value: &str) -> Result<()> {
        if let Value::String(text) = &mut *self.target {
            text.clear();
            text.push_str(value);
            return Ok(());
        }
        self.set(Value::from(value))
    }

    fn serialize_none(self) -> Result<()> {
        self.set(Value::Null)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        value.serialize(self)
    }

    fn serialize_unit(self) -> Result<()> {
        self.set(Value::Null)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Result<()> {
        self.set(Value::Null)
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Result<()> {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Result<()> {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        value: &T,
    ) -> Result<()> {
        value.serialize(self.variant(variant))
    }

    #[inline(never)]
    fn serialize_seq(self, length: Option<usize>) -> Result<Items<'a>> {
        let Self { target, names } = self;
        if !target.is_array() {
            *target = Value::Array(Vec::with_capacity(length.unwrap_or(0)));
        }
        match target {
            Value::Array(items) => Ok(Items { items, written: 0, names }),
            _ => unreachable!("the target is an array"),
        }
    }

    fn serialize_tuple(self, length: usize) -> Result<Items<'a>> {
        self.serialize_seq(Some(length))
    }

    fn serialize_tuple_struct(self, _: &'static str, length: usize) -> Result<Items<'a>> {
        self.serialize_seq(Some(length))
    }

    fn serialize_tuple_variant(
        self,
        _: &'static str,
        _: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Items<'a>> {
        self.variant(variant).serialize_seq(Some(length))
    }

    #[inline(never)]
    fn serialize_map(self, _: Option<usize>) -> Result<Entries<'a>> {
        let Self { target, names } = self;
        let members = as_object(target);
        let old = std::mem::take(members);
        Ok(Entries { members, old, key: Value::Null, names })
    }

    #[inline(never)]
    fn serialize_struct(self, _: &'static str, _: usize) -> Result<Fields<'a>> {
        let Self { target, names } = self;
        let first = names.len();
        Ok(Fields { members: as_object(target), first, names })
    }

    fn serialize_struct_variant(
        self,
        name: &'static str,
        _: u32,
        variant: &'static str,
        length: usize,
    ) -> Result<Fields<'a>> {
        self.variant(variant).serialize_struct(name, length)
    }
}

struct Items<'a> {
    items: &'a mut Vec<Value>,
    written: usize,
    names: &'a mut Vec<&'static str>,
}

impl Items<'_> {
    #[inline(never)]
    fn next_item(&mut self) -> Overwrite<'_> {
        let index = self.written;
        self.written += 1;
        if index == self.items.len() {
            self.items.push(Value::Null);
        }
        Overwrite { target: &mut self.items[index], names: &mut *self.names }
    }
}

macro_rules! sequences {
    ($($kind:ident: $method:ident),*) => {
        $(impl ser::$kind for Items<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
                value.serialize(self.next_item())
            }

            #[inline(never)]
            fn end(self) -> Result<()> {
                self.items.truncate(self.written);
                Ok(())
            }
        })*
    };
}
sequences!(SerializeSeq: serialize_element, SerializeTuple: serialize_element);
sequences!(SerializeTupleStruct: serialize_field, SerializeTupleVariant: serialize_field);

struct Entries<'a> {
    members: &'a mut Map<String, Value>,
    /// The former members that have not been written again.
    old: Map<String, Value>,
    key: Value,
    names: &'a mut Vec<&'static str>,
}

impl Entries<'_> {
    #[inline(never)]
    fn next_value(&mut self) -> Result<Overwrite<'_>> {
        let key: Cow<'_, str> = match &self.key {
            Value::String(key) => Cow::Borrowed(key.as_str()),
            Value::Number(_) | Value::Bool(_) => Cow::Owned(self.key.to_string()),
            _ => return Err(Error::custom("key must be a string")),
        };
        let reused = self.old.remove_entry(&*key);
        let (key, value) = reused.unwrap_or_else(|| (key.into_owned(), Value::Null));
        Ok(Overwrite { target: self.members.entry(key).or_insert(value), names: &mut *self.names })
    }
}

impl ser::SerializeMap for Entries<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        key.serialize(Overwrite { target: &mut self.key, names: &mut *self.names })
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        value.serialize(self.next_value()?)
    }

    fn end(self) -> Result<()> {
        Ok(())
    }
}

struct Fields<'a> {
    members: &'a mut Map<String, Value>,
    /// The index in `names` of this struct's first field.
    first: usize,
    names: &'a mut Vec<&'static str>,
}

impl Fields<'_> {
    /// Calls `write` with the member for a field. Returning the member instead would need a second lookup.
    #[inline(never)]
    fn write(&mut self, name: &'static str, write: &dyn Fn(Overwrite<'_>) -> Result<()>) -> Result<()> {
        self.names.push(name);
        if let Some(target) = self.members.get_mut(name) {
            return write(Overwrite { target, names: &mut *self.names });
        }
        write(Overwrite { target: self.members.entry(name).or_insert(Value::Null), names: &mut *self.names })
    }

    /// Removes the members that were not written.
    fn finish(self) {
        let written = &self.names[self.first..];
        if self.members.len() != written.len() {
            self.members.retain(|name, _| written.contains(&name.as_str()));
        }
        self.names.truncate(self.first);
    }
}

macro_rules! structs {
    ($($kind:ident),*) => {
        $(impl ser::$kind for Fields<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &'static str, value: &T) -> Result<()> {
                self.write(name, &|member: Overwrite<'_>| value.serialize(member))
            }

            #[inline(never)]
            fn end(self) -> Result<()> {
                self.finish();
                Ok(())
            }
        })*
    };
}
structs!(SerializeStruct, SerializeStructVariant);

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use k8s_openapi::api::core::v1::Pod;
    use serde::Serialize;
    use serde_json::{Value, to_value};

    use super::overwrite;
    use crate::decode::decode_ref;
    use crate::random::{Random, sample_pod};

    #[test]
    fn result_does_not_depend_on_the_old_tree() {
        let mut random = Random(1);
        let pod: Pod = decode_ref(&sample_pod()).unwrap();
        let expected = to_value(&pod).unwrap();
        for _ in 0..500 {
            let mut tree = sample_pod();
            (0..random.below(6)).for_each(|_| random.mutate(&mut tree));
            overwrite(&mut tree, &pod).unwrap();
            assert_eq!(tree, expected);
            let (mut tree, value) = (random.value(3), random.value(3));
            overwrite(&mut tree, &value).unwrap();
            assert_eq!(tree, value);
        }
    }

    #[test]
    fn enums_and_numeric_keys_match_to_value() {
        #[derive(Serialize)]
        enum Sample {
            Unit,
            One(Option<char>),
            Two(u8, f64),
            Named { map: BTreeMap<u32, ()> },
        }
        let named = Sample::Named { map: BTreeMap::from([(1, ())]) };
        let mut tree = Value::Null;
        for sample in [Sample::Unit, Sample::One(Some('c')), Sample::One(None), Sample::Two(1, f64::NAN), named] {
            overwrite(&mut tree, &sample).unwrap();
            assert_eq!(tree, to_value(&sample).unwrap());
        }
    }

    #[test]
    fn unchanged_strings_keep_their_allocation() {
        let mut tree = sample_pod();
        let pod: Pod = decode_ref(&tree).unwrap();
        let addresses = |tree: &Value| {
            ["/spec/containers/1/env/0/value", "/metadata/labels/b"]
                .map(|path| tree.pointer(path).unwrap().as_str().unwrap().as_ptr())
        };
        let before = addresses(&tree);
        overwrite(&mut tree, &pod).unwrap();
        assert_eq!(addresses(&tree), before);
    }
}
