//! Deserializes a YAML document into a `serde` type, for upstream-style configuration files. The target type resolves
//! scalars: `on` is true in a boolean field and a string in a string field. Empty values count as unset. Errors give
//! the line and path but never the value, which may be a password.

use std::{collections::BTreeMap, iter::Enumerate, slice, vec};

use serde::{
    de::{
        self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Visitor,
        value::StrDeserializer,
    },
    forward_to_deserialize_any,
};

use super::{Error, Node};

/// Deserializes `node` into `T`. With `any_case`, field names are matched case-insensitively.
pub(super) fn typed<T: DeserializeOwned>(node: &Node<'_>, any_case: bool) -> Result<T, Error> {
    let value: Result<T, Error> = serde::Deserialize::deserialize(NodeDeserializer { node, any_case });
    value.map_err(|error| error.within(node.line, ""))
}

impl de::Error for Error {
    fn custom<T: std::fmt::Display>(message: T) -> Error {
        Error::Misfit { line: 0, place: String::new(), reason: message.to_string() }
    }
}

impl Error {
    /// Prefixes the error's path with `step`, and sets `line` if the error has none.
    fn within(self, line: usize, step: &str) -> Error {
        match self {
            Error::Expected { line, what } => {
                Error::Misfit { line, place: step.to_owned(), reason: format!("expected {what}") }
            }
            Error::Misfit { line: known, place, reason } => {
                let dot = if step.is_empty() || place.is_empty() || place.starts_with('[') { "" } else { "." };
                let line = if known == 0 { line } else { known };
                Error::Misfit { line, place: format!("{step}{dot}{place}"), reason }
            }
            other => other,
        }
    }
}

struct NodeDeserializer<'n, 't> {
    node: &'n Node<'t>,
    any_case: bool,
}

impl<'n, 't> NodeDeserializer<'n, 't> {
    /// `fields` are the names that are matched case-insensitively.
    fn members(self, fields: &'static [&'static str]) -> Result<Members<'n, 't>, Error> {
        let members = if self.node.is_null() { BTreeMap::new() } else { self.node.members()? };
        let mut members: Vec<(&str, &Node<'_>)> = members.into_iter().collect();
        members.sort_by_key(|(_, value)| value.line);
        Ok(Members { rest: members.into_iter(), current: None, fields, any_case: self.any_case })
    }
}

impl<'de> Deserializer<'de> for NodeDeserializer<'_, '_> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let value = self.node.value(None)?;
        value.deserialize_any(visitor).map_err(|_: serde_json::Error| self.node.expected("a value of another kind"))
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(!self.node.is_null() && self.node.flag()?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(if self.node.is_null() { "" } else { self.node.text()? })
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        self.deserialize_str(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        if self.node.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let items: &[Node<'_>] = match self.node {
            node if node.is_null() => &[],
            node if node.is_list() => node.items(),
            node => return Err(node.expected("a list")),
        };
        visitor.visit_seq(Items { rest: items.iter().enumerate(), any_case: self.any_case })
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(self.members(&[])?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Error> {
        let fields = if self.any_case { fields } else { &[] };
        visitor.visit_map(self.members(fields)?)
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_unit()
    }

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct tuple tuple_struct enum
        identifier
    }
}

struct Items<'n, 't> {
    rest: Enumerate<slice::Iter<'n, Node<'t>>>,
    any_case: bool,
}

impl<'de> SeqAccess<'de> for Items<'_, '_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some((index, node)) = self.rest.next() else { return Ok(None) };
        let item = NodeDeserializer { node, any_case: self.any_case };
        seed.deserialize(item).map(Some).map_err(|error| error.within(node.line, &format!("[{index}]")))
    }
}

struct Members<'n, 't> {
    rest: vec::IntoIter<(&'n str, &'n Node<'t>)>,
    /// The member whose key was read last.
    current: Option<(&'n str, &'n Node<'t>)>,
    fields: &'static [&'static str],
    any_case: bool,
}

impl<'de> MapAccess<'de> for Members<'_, '_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        self.current = self.rest.next();
        let Some((written, value)) = self.current else { return Ok(None) };
        let known = self.fields.iter().find(|known| **known == written);
        let name = known.or_else(|| self.fields.iter().find(|known| known.eq_ignore_ascii_case(written)));
        let name: &str = name.copied().unwrap_or(written);
        let name: StrDeserializer<'_, Error> = name.into_deserializer();
        seed.deserialize(name).map(Some).map_err(|error| error.within(value.line, ""))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let Some((name, node)) = self.current.take() else { return Err(de::Error::custom("a value without a name")) };
        seed.deserialize(NodeDeserializer { node, any_case: self.any_case })
            .map_err(|error| error.within(node.line, name))
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::json;

    use super::BTreeMap;
    use crate::yaml::configuration;

    #[derive(Debug, Default, PartialEq, Deserialize)]
    #[serde(default, deny_unknown_fields)]
    struct File {
        name: String,
        flag: bool,
        other: Option<String>,
        count: u16,
        any: serde_json::Value,
        parts: Vec<File>,
        labels: BTreeMap<String, String>,
    }

    #[test]
    fn target_type_resolves_scalars() {
        let text = "\u{feff}name: on\r\nflag: on\r\ncount: 0x10\r\nany: {a: [yes, 1]}\r\nlabels: {no: 0755}\r\n";
        let expected = File {
            name: "on".into(),
            flag: true,
            count: 16,
            any: json!({"a": [true, 1]}),
            labels: BTreeMap::from([("no".into(), "0755".into())]),
            ..File::default()
        };
        assert_eq!(configuration::<File>(text).unwrap(), expected);
    }

    #[test]
    fn supports_aliases_and_merge_keys() {
        let text = "parts:\n- &a {name: a, flag: yes}\n- <<: *a\n  name: b\n- *a\n";
        let File { parts, .. } = configuration(text).unwrap();
        let got: Vec<_> = parts.iter().map(|part| (part.name.as_str(), part.flag)).collect();
        assert_eq!(got, [("a", true), ("b", true), ("a", true)]);
    }

    #[test]
    fn empty_values_are_unset() {
        for text in ["", "---\n# nothing\n---\n", "name:\nflag: ~\nother: null\nany:\nparts:\nlabels:\n"] {
            assert_eq!(configuration::<File>(text).unwrap(), File::default(), "{text:?}");
        }
        assert_eq!(configuration::<File>("other: ''").unwrap().other.as_deref(), Some(""));
    }

    #[test]
    fn errors_name_line_and_path_but_not_value() {
        let fault = |text: &str| configuration::<File>(text).unwrap_err().to_string();
        assert_eq!(fault("name: a\nparts:\n- flag: pass\n"), "line 3: parts[0].flag: expected true or false");
        assert_eq!(fault("parts:\n- name: a\n- parts: [pass]\n"), "line 3: parts[1].parts[0]: expected a mapping");
        assert_eq!(fault("parts: pass"), "line 1: parts: expected a list");
        assert_eq!(fault("count: pass"), "line 1: count: expected a value of another kind");
        assert_eq!(fault("[a]"), "line 1: expected a mapping");
        assert!(fault("name: a\nparts:\n- nam: b\n").starts_with("line 3: parts[0]: unknown field `nam`"));
        assert_eq!(fault("name: a\nname: b\n"), "line 2: key \"name\" already set in map");
        assert!(fault("name: a\n---\nname: b\n").starts_with("line 2: only one YAML document"));
    }
}
