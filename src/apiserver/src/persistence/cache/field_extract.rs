//! Extracts a few paths from encoded JSON, skipping everything else without allocating.

use std::fmt;

use serde::{
    Deserialize, Deserializer,
    de::{DeserializeSeed, IgnoredAny, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Map, Value};

/// A path from the root of an object.
pub(super) type Path = &'static [&'static str];

/// Parses only the values at these paths.
pub(super) fn extract(json: &[u8], paths: &[Path]) -> serde_json::Result<Value> {
    Pick(paths).deserialize(&mut serde_json::Deserializer::from_slice(json))
}

struct Pick<'p>(&'p [Path]);

impl<'de> DeserializeSeed<'de> for Pick<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        // At the end of a path, take the whole value.
        if self.0.iter().any(|path| path.is_empty()) {
            return Value::deserialize(deserializer);
        }
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Pick<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Value, A::Error> {
        let mut picked = Map::new();
        while let Some(member) = members.next_key_seed(Name(self.0))? {
            match member {
                Some((name, below)) => {
                    picked.insert(name, members.next_value_seed(Pick(&below))?);
                }
                None => {
                    members.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(Value::Object(picked))
    }

    // Paths lead only through objects.

    fn visit_seq<A: SeqAccess<'de>>(self, items: A) -> Result<Value, A::Error> {
        IgnoredAny.visit_seq(items).map(|_| Value::Null)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_str<E>(self, _: &str) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
}

/// A member name. If any path goes through it, it is kept with the rest of those paths.
struct Name<'p>(&'p [Path]);

impl<'de> DeserializeSeed<'de> for Name<'_> {
    type Value = Option<(String, Vec<Path>)>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for Name<'_> {
    type Value = Option<(String, Vec<Path>)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        let rest = |path: &Path| match path.split_first() {
            Some((first, rest)) if *first == name => Some(rest),
            _ => None,
        };
        let below: Vec<Path> = self.0.iter().filter_map(rest).collect();
        Ok((!below.is_empty()).then(|| (name.to_owned(), below)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn extracts_only_the_requested_paths_however_deep_the_rest() {
        let deep = ["[".repeat(1000), "]".repeat(1000)].concat();
        let text = format!(
            r#"{{"metadata":{{"labels":{{"a":"b"}},"managedFields":{deep},"name":"n"}},"spec":[1,{{}}],"status":{{"phase":"P","x":1}}}}"#
        );
        let paths: [Path; 4] = [&["metadata", "labels"], &["spec", "nodeName"], &["status", "phase"], &["none"]];
        let picked = extract(text.as_bytes(), &paths).unwrap();
        assert_eq!(picked, json!({"metadata": {"labels": {"a": "b"}}, "spec": null, "status": {"phase": "P"}}));
        assert!(extract(br#"{"spec":"#, &paths).is_err());
    }
}
