//! Fuzzes the YAML parser: it must not panic, be slow, or expand a small input into a huge value.

use objects::{schema::Schema, yaml};

pub(super) fn run(document: &[u8]) -> bool {
    let parsed = yaml::parse(document, &Schema::default());
    if let Ok(value) = &parsed {
        // A control character is written as six bytes, and a byte may be a value with quotes and a comma.
        assert!(value.to_string().len() <= 12 * document.len() + (8 << 20));
    }
    drop(yaml::duplicate_key(document));
    let text = yaml::lossy_text(document);
    let read: usize = yaml::documents(&text).iter().map(|part| part.text.len()).sum();
    assert!(read <= text.len());
    parsed.is_ok()
}
