//! The identity of an unpacked layer, and the name of its directory. Pure.

use crate::images::digest::Digest;
use std::fmt;

/// The lower directory of an image without layers, since an overlay needs one.
pub(in crate::images) const EMPTY: &str = "empty";
/// Hex digits in a layer's directory name: 96 bits, and short enough for many to fit in the mount options.
const NAME_LENGTH: usize = 24;

/// Identifies a layer together with all layers below it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::images) struct LayerId {
    /// The ChainID of the OCI image specification.
    pub chain_id: Digest,
    /// The digest of the layer's own tar. The ChainID of a lowest layer is its diff ID, so an image can claim any
    /// ChainID, and both digests must be compared.
    pub diff_id: Digest,
}

impl LayerId {
    /// The IDs of an image's layers, lowest first.
    pub(in crate::images) fn of_image(diff_ids: &[Digest]) -> Vec<Self> {
        let mut layers: Vec<Self> = Vec::with_capacity(diff_ids.len());
        for &diff_id in diff_ids {
            let chain_id = match layers.last() {
                Some(below) => Digest::of(format!("{} {diff_id}", below.chain_id).as_bytes()),
                None => diff_id,
            };
            layers.push(Self { chain_id, diff_id });
        }
        layers
    }

    pub(in crate::images) fn name(&self) -> LayerName {
        LayerName(self.chain_id.hex()[..NAME_LENGTH].to_owned())
    }
}

/// The name of a layer's directory. It is safe in a path and in mount options.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LayerName(String);

impl LayerName {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let is_hex = text.len() == NAME_LENGTH && text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
        (is_hex || text == EMPTY).then(|| Self(text.to_owned()))
    }

    /// The directories of an image's layers, topmost first.
    pub(in crate::images) fn of_image(diff_ids: &[Digest]) -> Vec<Self> {
        if diff_ids.is_empty() {
            return vec![Self(EMPTY.to_owned())];
        }
        LayerId::of_image(diff_ids).iter().rev().map(LayerId::name).collect()
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for LayerName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chain_id_depends_on_layer_order() {
        let a = Digest::of(b"a");
        let b = Digest::of(b"b");

        let layers = LayerId::of_image(&[a, b]);
        assert_eq!(layers[0].chain_id, a);
        assert_ne!(layers[1].chain_id, LayerId::of_image(&[b, a])[1].chain_id);
    }

    #[test]
    fn only_names_that_the_store_creates_are_valid() {
        for name in [LayerName::of_image(&[]), LayerName::of_image(&[Digest::of(b"a")])].concat() {
            assert_eq!(LayerName::parse(name.as_str()), Some(name));
        }
        for text in ["", "..", "/var/tmp/0123456789abcde", "0123456789a,upperdir=abc", "new-1-1"] {
            assert_eq!(LayerName::parse(text), None, "{text}");
        }
    }
}
