//! Splits JSON text into members and items that stay encoded, at any depth of nesting.
//!
//! serde_json's feature `raw_value` must stay off. With it, `Value` parses the string under a reserved key as another
//! document with its own depth limit, so any JSON from a user could overflow the stack.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::{Error as _, IgnoredAny};
use serde_json::{Deserializer, Error, Result, Value};

/// The members of an object. If a name repeats, the last member counts.
#[derive(Debug, Default)]
pub struct Members<'a>(pub BTreeMap<Cow<'a, str>, &'a [u8]>);

/// A string that borrows from the input unless it has escapes.
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'a> Members<'a> {
    /// Fails unless `json` is exactly one object.
    pub fn parse(json: &'a [u8]) -> Result<Self> {
        Self::read(json, |_| true)
    }

    /// Like [`Self::parse`], but keeps only the members `names`, so that the sender cannot choose the memory use.
    pub fn select(json: &'a [u8], names: &[&str]) -> Result<Self> {
        Self::read(json, |name| names.contains(&name))
    }

    fn read(json: &'a [u8], keeps: impl Fn(&str) -> bool) -> Result<Self> {
        let mut members = BTreeMap::new();
        let parsed = Reader(json).container(*b"{}", |reader| {
            let (Text(name), _) = reader.value()?;
            reader.punctuation(b':')?;
            let (IgnoredAny, text) = reader.value()?;
            if keeps(&name) {
                members.insert(name, text);
            }
            Some(())
        });
        parsed.map(|()| Self(members)).ok_or_else(|| explain(json, "an object"))
    }

    /// A member's text, unless it is absent or null.
    pub fn get(&self, name: &str) -> Option<&'a [u8]> {
        self.0.get(name).copied().filter(|text| *text != b"null")
    }

    /// A member's value, or the default if it is absent or null.
    pub fn decode<T: Deserialize<'a> + Default>(&self, name: &str) -> Result<T> {
        self.get(name).map_or_else(|| Ok(T::default()), serde_json::from_slice)
    }

    /// The members of a member, or none if it is absent or null.
    pub fn object(&self, name: &str) -> Result<Self> {
        self.get(name).map_or_else(|| Ok(Self::default()), Self::parse)
    }

    /// The items of a member, or none if it is absent or null.
    pub fn array(&self, name: &str) -> Result<Vec<&'a [u8]>> {
        let (Some(json), mut items) = (self.get(name), Vec::new()) else { return Ok(Vec::new()) };
        let parsed = Reader(json).container(*b"[]", |reader| {
            items.push(reader.value::<IgnoredAny>()?.1);
            Some(())
        });
        parsed.map(|()| items).ok_or_else(|| explain(json, "an array"))
    }

    /// The object, with its members sorted by name.
    pub fn to_json(&self) -> Vec<u8> {
        let mut json = vec![b'{'];
        for (index, (name, text)) in self.0.iter().enumerate() {
            json.extend((index > 0).then_some(b','));
            json.extend(format!("{}:", Value::from(name.as_ref())).bytes());
            json.extend_from_slice(text);
        }
        json.push(b'}');
        json
    }
}

/// serde_json's error if the text is not JSON.
fn explain(json: &[u8], expected: &str) -> Error {
    let syntax = serde_json::from_slice::<IgnoredAny>(json).err();
    syntax.unwrap_or_else(|| Error::custom(format_args!("invalid type: expected {expected}")))
}

/// The unread input. serde_json reads the values, and this reads only what is between them.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Reads the whole input as an object or array. `entry` reads one member or item.
    fn container(mut self, [open, close]: [u8; 2], mut entry: impl FnMut(&mut Self) -> Option<()>) -> Option<()> {
        self.punctuation(open)?;
        if self.punctuation(close).is_none() {
            entry(&mut self)?;
            while self.punctuation(b',').is_some() {
                entry(&mut self)?;
            }
            self.punctuation(close)?;
        }
        self.skip_white_space();
        self.0.is_empty().then_some(())
    }

    fn value<T: Deserialize<'a>>(&mut self) -> Option<(T, &'a [u8])> {
        self.skip_white_space();
        let mut values = Deserializer::from_slice(self.0).into_iter();
        let value = values.next()?.ok()?;
        Some((value, self.0.split_off(..values.byte_offset())?))
    }

    fn punctuation(&mut self, byte: u8) -> Option<()> {
        self.skip_white_space();
        self.0 = self.0.strip_prefix(&[byte])?;
        Some(())
    }

    fn skip_white_space(&mut self) {
        while let [b' ' | b'\t' | b'\n' | b'\r', rest @ ..] = self.0 {
            self.0 = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Fails if any dependency turns on the feature `raw_value` or `arbitrary_precision`.
    #[test]
    fn serde_json_reserves_no_keys() {
        for key in ["$serde_json::private::RawValue", "$serde_json::private::Number"] {
            let object = json!({key: "1"});
            assert_eq!(serde_json::from_str::<Value>(&object.to_string()).unwrap(), object);
        }
    }

    #[test]
    fn splits_without_parsing_the_parts() {
        let deep = format!("{}{}", "[".repeat(100_000), "]".repeat(100_000));
        let json = format!(r#" {{ "b" : [ 1, "]," ,{{"c":null}},{deep} ], "\u0061":true,"n":null,"d":1,"d":2 }} "#);
        let members = Members::parse(json.as_bytes()).unwrap();
        let items = ["1", r#""],""#, r#"{"c":null}"#, &deep].map(str::as_bytes);
        assert_eq!(members.array("b").unwrap(), items);
        assert_eq!((members.decode("a").unwrap(), members.decode("d").unwrap()), (true, 2));
        assert!(members.get("n").is_none() && members.array("n").unwrap().is_empty());
        assert!(members.object("absent").unwrap().0.is_empty());
        assert!(members.object("b").is_err() && members.array("a").is_err());
    }

    #[test]
    fn selects_members_and_still_checks_the_others() {
        let select = |json: &[u8]| Members::select(json, &["a", "c"]).map(|members| members.to_json());
        assert_eq!(select(br#"{"\u0061":1,"b":{"c":2}}"#).unwrap(), br#"{"a":1}"#);
        assert!(select(br#"{"a":1,"b":{"c":}}"#).is_err());
    }

    #[test]
    fn accepts_the_same_objects_as_serde_json() {
        let valid = br#"{"a":[1,{"b":"\"}"}], "c\n" : -1.5,"d":{},"e":null}"#;
        let replacements =
            |at: usize| b" ,:{}[]\"\\1x\x0c".map(|byte| [&valid[..at], &[byte], &valid[at + 1..]].concat());
        let deletions = |at: usize| [valid[..at].to_vec(), [&valid[..at], &valid[at + 1..]].concat()];
        for json in (0..valid.len()).flat_map(|at| replacements(at).into_iter().chain(deletions(at))) {
            let expected = serde_json::from_slice::<Value>(&json);
            let joined = Members::parse(&json).map(|members| members.to_json());
            let actual = joined.map(|json| serde_json::from_slice::<Value>(&json).unwrap());
            assert_eq!(actual.as_ref().ok(), expected.as_ref().ok(), "{}", json.escape_ascii());
        }
        assert!(Members::parse(br#"{"a":[1"#).unwrap_err().is_eof());
    }
}
