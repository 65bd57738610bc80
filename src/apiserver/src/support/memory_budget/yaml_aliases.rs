//! Estimates the size of a YAML document after its aliases are expanded.

use objects::yaml::{self, Kind, Node};

/// The estimated size if each value takes `each` bytes. A document that fails to parse builds no tree and counts as
/// zero.
pub(super) fn expanded(yaml: &[u8], each: usize) -> usize {
    let Ok(text) = yaml::text(yaml) else { return 0 };
    yaml::read(&text, 1).map_or(0, |documents| documents.first().map_or(0, values)) * each
}

/// The parser has already limited the number of values.
fn values(node: &Node<'_>) -> usize {
    1 + match &node.kind {
        // A long repeated string counts as several values.
        Kind::Scalar(scalar) => scalar.text.len() / 200,
        Kind::List(items) => items.iter().map(values).sum(),
        Kind::Map(pairs) => pairs.iter().map(|(_, value)| values(value)).sum(),
        Kind::Shared(node) => values(node),
    }
}
