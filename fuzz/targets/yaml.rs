//! Fuzzes the YAML parser: it must not panic, be slow, or expand a small input into a huge value.
#![no_main]

use libfuzzer_sys::fuzz_target;
use objects::{schema::Schema, yaml};
use rk_fuzz::quickly;

fuzz_target!(|document: &[u8]| {
    if let Ok(value) = quickly("parsing YAML", || yaml::parse(document, &Schema::default())) {
        // A control character is written as six bytes, and a byte may be a value with quotes and a comma.
        assert!(value.to_string().len() <= 12 * document.len() + (8 << 20));
    }
    quickly("looking for repeated keys", || yaml::duplicate_key(document));
    let text = yaml::lossy_text(document);
    let read: usize = quickly("parting a file", || yaml::documents(&text)).iter().map(|part| part.text.len()).sum();
    assert!(read <= text.len());
});
