//! Estimates the memory of a parsed document. A tree can take two hundred times the size of its text, so body size
//! limits alone are not enough. No I/O. The constants describe `serde_json::Value` and overestimate.

use objects::{
    json_tokenizer::outside_strings,
    patch::MAX_COPIED_VALUES,
    status::Status,
    yaml::{self, Node},
};
use serde::{Deserialize, de::IgnoredAny};

use super::{TOTAL_BUDGET, yaml_aliases};
use crate::support::negotiate::BodyKind;

/// An object: one B-tree node has space for eleven members.
const OBJECT_BYTES: usize = 660;
/// Each member, including its name.
const MEMBER_BYTES: usize = 130;
/// A list item, allowing for the list's capacity to have doubled.
const ITEM_BYTES: usize = 96;
/// The estimated bytes of a non-empty list.
const LIST_BYTES: usize = 130;
/// YAML is first parsed to nodes, which stay in memory while the tree is built.
const YAML_NODE_BYTES: usize = size_of::<Node<'static>>();
/// The worst-case expansion of binary formats, which cannot be scanned without decoding.
const BINARY_EXPANSION_FACTOR: usize = 170;
/// The cap for worst-case estimates. Few documents are that dense, so none is rejected, but the largest are decoded one
/// at a time.
pub(crate) const MAX_ESTIMATE: usize = TOTAL_BUDGET / 2;
/// Documents up to this size are covered by a request's base cost.
const SMALL_DOCUMENT_BYTES: usize = 2 << 10;
/// The limit on the estimated size of the part that [`check_depth`] parses.
const DEPTH_CHECK_BYTES: usize = 32 << 20;

/// The estimated tree size of a request body.
pub(crate) fn body_tree_size(kind: Option<BodyKind>, bytes: &[u8]) -> usize {
    match kind {
        Some(BodyKind::JsonPatch) if may_copy(bytes) => {
            json_tree_size(bytes) + MAX_COPIED_VALUES * (OBJECT_BYTES + MEMBER_BYTES)
        }
        _ if bytes.len() <= SMALL_DOCUMENT_BYTES => 0,
        Some(BodyKind::Protobuf | BodyKind::Cbor) => (bytes.len() * BINARY_EXPANSION_FACTOR).min(MAX_ESTIMATE),
        Some(BodyKind::Json | BodyKind::JsonPatch) | None => json_tree_size(bytes),
        _ if serde_json::from_slice::<IgnoredAny>(bytes).is_ok() => json_tree_size(bytes),
        // A patch may be YAML regardless of its content type.
        _ if bytes.contains(&b'&') => {
            yaml_tree_size(bytes).max(yaml_aliases::expanded(bytes, ITEM_BYTES + OBJECT_BYTES / 4))
        }
        _ => yaml_tree_size(bytes),
    }
}

/// Rejects a JSON or YAML document that is nested too deeply. Parses only its start, so that the memory is bounded.
pub(crate) fn check_depth(document: &[u8]) -> Result<(), Status> {
    let mut size = 0;
    let fitting = document.chunks(4096).take_while(|chunk| {
        size += yaml_tree_size(chunk);
        size <= DEPTH_CHECK_BYTES
    });
    let start = yaml::lossy_text(&document[..fitting.map(<[u8]>::len).sum()]);

    // Counting brackets is not enough: they can be in YAML's strings and comments, and YAML can nest without them.
    match yaml::read(&start, 1) {
        Err(error @ yaml::Error::Depth { .. }) => Err(Status::bad_request(format!("error decoding the body: {error}"))),
        _ => Ok(()),
    }
}

/// Whether a JSON patch may have a copy operation, which builds a tree that is not in the body.
fn may_copy(patch: &[u8]) -> bool {
    #[derive(Deserialize)]
    struct WithoutCopy {
        #[serde(rename = "op")]
        _operation: OtherOperation,
    }
    #[derive(Deserialize)]
    #[serde(rename_all = "lowercase")]
    enum OtherOperation {
        Add,
        Remove,
        Replace,
        Move,
        Test,
    }
    serde_json::from_slice::<Vec<WithoutCopy>>(patch).is_err()
}

/// The estimated tree size of a JSON document.
pub(crate) fn json_tree_size(bytes: &[u8]) -> usize {
    if bytes.len() <= SMALL_DOCUMENT_BYTES {
        return 0;
    }

    let mut weight = bytes.len();
    for (_, byte) in outside_strings(bytes) {
        weight += match byte {
            b'{' => OBJECT_BYTES,
            b'[' => LIST_BYTES,
            b':' => MEMBER_BYTES,
            b',' => ITEM_BYTES,
            _ => 0,
        };
    }
    weight
}

/// The estimated size of a YAML document's tree and nodes. Any line or JSON punctuation may start an object.
fn yaml_tree_size(bytes: &[u8]) -> usize {
    let weigh = |byte: &u8| match byte {
        b'\n' | b'{' => OBJECT_BYTES,
        b'[' | b'-' | b':' => MEMBER_BYTES,
        b',' => ITEM_BYTES,
        _ => 0,
    };
    bytes.len() + bytes.iter().map(weigh).sum::<usize>() + nodes(bytes) * YAML_NODE_BYTES
}

/// The node capacity that parsing a YAML document allocates. Lists and mappings start with four entries, and their
/// capacity may have doubled.
fn nodes(bytes: &[u8]) -> usize {
    let next = bytes.iter().skip(1).chain([&b'\n']);
    let count = |signs: (&u8, &u8)| match signs {
        (b':', b'\n' | b'\r') => 12,
        (b'-', b' ' | b'\t' | b'\n' | b'\r') => 10,
        (b'{', _) => 8,
        (b'[' | b':', _) => 4,
        (b',', _) => 2,
        _ => 0,
    };
    bytes.iter().zip(next).map(count).sum()
}

#[cfg(test)]
mod tests {
    use objects::yaml::Kind;

    use super::*;

    #[test]
    fn dense_document_expands_but_long_string_does_not() {
        let dense = format!("[{}0]", r#"{"":0},"#.repeat(1000));
        assert!(json_tree_size(dense.as_bytes()) > 100 * dense.len());
        let text = serde_json::json!({"data": {"dashboard.json": dense}}).to_string();
        assert!(json_tree_size(text.as_bytes()) < 2 * text.len());
        let lines = "- a: 1\n".repeat(1000);
        assert!(body_tree_size(Some(BodyKind::Yaml), lines.as_bytes()) > 100 * lines.len());
        assert_eq!(body_tree_size(Some(BodyKind::Protobuf), &[0; 3 << 20]), MAX_ESTIMATE);
    }

    #[test]
    fn json_patch_is_charged_for_its_copies() {
        let size = |operation: &str| {
            let patch = format!(r#"[{{"op":"test","path":""}},{{"op":"{operation}","from":"/a","path":"/copy"}}]"#);
            body_tree_size(Some(BodyKind::JsonPatch), patch.as_bytes())
        };
        assert_eq!(["move", "copy", r"\u0063opy"].map(size), [0, 15_800_000, 15_800_000]);
    }

    #[test]
    fn yaml_estimate_includes_parser_nodes() {
        let text = "- a: 1\n".repeat(1000);
        let read = objects::yaml::read(&text, 1).unwrap();
        let Kind::List(items) = &read[0].kind else { panic!("it is a list") };
        let of_pairs = |item: &Node<'_>| if let Kind::Map(pairs) = &item.kind { pairs.capacity() * 2 } else { 0 };
        let places = items.capacity() + items.iter().map(of_pairs).sum::<usize>();
        assert!(nodes(text.as_bytes()) >= places, "{places}");
    }

    #[test]
    fn does_not_walk_documents_that_are_too_deep() {
        let deep = format!("a: &a x\nb: {}", "[".repeat(1_600_000));
        let begun = std::time::Instant::now();
        body_tree_size(Some(BodyKind::Yaml), deep.as_bytes());
        assert!(begun.elapsed().as_secs() < 20, "{:?}", begun.elapsed());
    }

    #[test]
    fn aliases_count_as_their_expansion() {
        let weight = |text: &str| body_tree_size(Some(BodyKind::ApplyPatch), text.as_bytes());
        let items = "x,".repeat(2000);
        let once = weight(&format!("{{a: &a [{items}x]}}"));
        assert!(weight(&format!("{{a: &a [{items}x], b: [{}x]}}", "*a,".repeat(100))) > 50 * once);
        // `&` or `*` alone does not make an alias.
        let plain = format!("when: '* & b'\nverbs: [{items}x]\n");
        assert!(weight(&plain) < 2 * once);
    }
}
