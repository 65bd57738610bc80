//! What a document takes in memory once it is a tree: up to two hundred times of its size, so sizes alone bound nothing. Pure;
//! the figures are those of `serde_json::Value`, and err to the side of more.

use objects::yaml::Node;
use serde::de::IgnoredAny;

use super::{ALL, aliases};
use crate::plain::negotiate::BodyKind;

/// An object: one node of its tree has place for eleven members.
const OBJECT: usize = 660;
/// One more member, its name included.
const MEMBER: usize = 130;
/// An item of a list, which may have grown to twice its size.
const ITEM: usize = 96;
/// A list that is not empty.
const LIST: usize = 130;
/// YAML is read to these first, which are still there while the tree is made of them.
const NODE: usize = size_of::<Node<'static>>();
/// For a byte of a form that cannot be looked through without reading it.
const DENSE: usize = 170;
/// Hardly any is as dense. So none is refused for it, but the largest are read one at a time.
pub(crate) const ALONE: usize = ALL / 2;
/// What is no larger is not looked at: every request is taken to have so much.
const SMALL: usize = 2 << 10;

/// The tree of a request's body.
pub(crate) fn of_body(kind: Option<BodyKind>, bytes: &[u8]) -> usize {
    match kind {
        _ if bytes.len() <= SMALL => 0,
        Some(BodyKind::Protobuf | BodyKind::Cbor) => (bytes.len() * DENSE).min(ALONE),
        Some(BodyKind::Json | BodyKind::JsonPatch) | None => of_json(bytes),
        _ if serde_json::from_slice::<IgnoredAny>(bytes).is_ok() => of_json(bytes),
        // Patches may be YAML, whatever they say they are.
        _ if bytes.contains(&b'&') => of_yaml(bytes).max(aliases::expanded(bytes, ITEM + OBJECT / 4)),
        _ => of_yaml(bytes),
    }
}

/// The tree of a JSON document.
pub(crate) fn of_json(bytes: &[u8]) -> usize {
    if bytes.len() <= SMALL {
        return 0;
    }
    let (mut weight, mut in_text, mut escaped) = (bytes.len(), false, false);
    for byte in bytes {
        if in_text {
            match byte {
                _ if escaped => escaped = false,
                b'\\' => escaped = true,
                b'"' => in_text = false,
                _ => {}
            }
            continue;
        }
        weight += match byte {
            b'"' => {
                in_text = true;
                0
            }
            b'{' => OBJECT,
            b'[' => LIST,
            b':' => MEMBER,
            b',' => ITEM,
            _ => 0,
        };
    }
    weight
}

/// The tree of a YAML document, and its nodes: a line, or any of JSON's signs, may begin an object.
fn of_yaml(bytes: &[u8]) -> usize {
    let weigh = |byte: &u8| match byte {
        b'\n' | b'{' => OBJECT,
        b'[' | b'-' | b':' => MEMBER,
        b',' => ITEM,
        _ => 0,
    };
    bytes.len() + bytes.iter().map(weigh).sum::<usize>() + nodes(bytes) * NODE
}

/// For how many nodes there is place when a YAML document is read: lists and mappings begin with four items or pairs, and may
/// have grown to twice their size.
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
    fn a_dense_document_weighs_many_times_its_size_and_a_long_text_does_not() {
        let dense = format!("[{}0]", r#"{"":0},"#.repeat(1000));
        assert!(of_json(dense.as_bytes()) > 100 * dense.len());
        let text = serde_json::json!({"data": {"dashboard.json": dense}}).to_string();
        assert!(of_json(text.as_bytes()) < 2 * text.len());
        let lines = "- a: 1\n".repeat(1000);
        assert!(of_body(Some(BodyKind::Yaml), lines.as_bytes()) > 100 * lines.len());
        assert_eq!(of_body(Some(BodyKind::Protobuf), &[0; 3 << 20]), ALONE);
    }

    #[test]
    fn yaml_weighs_what_it_is_read_to_first() {
        let text = "- a: 1\n".repeat(1000);
        let read = objects::yaml::read(&text, 1).unwrap();
        let Kind::List(items) = &read[0].kind else { panic!("it is a list") };
        let of_pairs = |item: &Node<'_>| if let Kind::Map(pairs) = &item.kind { pairs.capacity() * 2 } else { 0 };
        let places = items.capacity() + items.iter().map(of_pairs).sum::<usize>();
        assert!(nodes(text.as_bytes()) >= places, "{places}");
    }

    #[test]
    fn what_is_too_deep_to_be_read_is_not_walked_to_weigh_it() {
        let deep = format!("a: &a x\nb: {}", "[".repeat(1_600_000));
        let begun = std::time::Instant::now();
        of_body(Some(BodyKind::Yaml), deep.as_bytes());
        assert!(begun.elapsed().as_secs() < 20, "{:?}", begun.elapsed());
    }

    #[test]
    fn aliases_weigh_what_they_stand_for() {
        let weight = |text: &str| of_body(Some(BodyKind::ApplyPatch), text.as_bytes());
        let items = "x,".repeat(2000);
        let once = weight(&format!("{{a: &a [{items}x]}}"));
        assert!(weight(&format!("{{a: &a [{items}x], b: [{}x]}}", "*a,".repeat(100))) > 50 * once);
        // Neither sign alone makes one.
        let plain = format!("when: '* & b'\nverbs: [{items}x]\n");
        assert!(weight(&plain) < 2 * once);
    }
}
