//! The schema of one custom resource version, parsed on first use.
//!
//! A parsed schema takes several times the memory of its text, and a cluster uses only a few of its CRDs.
//! [`super::rows`] has already checked that the text parses.

use std::sync::OnceLock;

use bytes::Bytes;
use objects::schema::Schema;

/// A lazily parsed schema. An empty text preserves all fields.
#[derive(Default)]
pub(crate) struct CustomSchema {
    text: Bytes,
    parsed: OnceLock<Schema>,
}

impl CustomSchema {
    /// `text` is a slice of the stored CRD.
    pub(super) fn new(text: Bytes) -> CustomSchema {
        CustomSchema { text, parsed: OnceLock::new() }
    }

    /// The original JSON text.
    pub(super) fn text(&self) -> &Bytes {
        &self.text
    }

    pub(crate) fn get(&self) -> &Schema {
        self.parsed.get_or_init(|| {
            let schema = serde_json::from_slice(&self.text).ok().and_then(|schema| Schema::from_crd(&schema).ok());
            schema.unwrap_or_else(Schema::preserve_all)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_schema_on_first_use() {
        let schema =
            CustomSchema::new(Bytes::from_static(br#"{"type":"object","properties":{"a":{"type":"string"}}}"#));
        assert!(schema.parsed.get().is_none());
        assert!(schema.get().field("a").is_some() && !schema.get().preserves_unknown());
        assert!(CustomSchema::default().get().preserves_unknown());
    }
}
