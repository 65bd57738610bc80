//! Estimates the memory that the server needs for a stored object in addition to its JSON: its entries in caches and
//! indexes, and the decoded copy in the informers of the controllers. That copy can be hundreds of times larger than
//! the JSON, because `{}` in a list becomes a whole struct. Pure.

use k8s_openapi::api::core::v1::{
    Container, ContainerStatus, EnvVar, EphemeralContainer, PersistentVolumeClaim, Pod, Volume, VolumeProjection,
};
use objects::json_tokenizer::split_string;
use objects::kinds::KINDS;
use serde_json::Value;

/// The entries of any object in the store's index, the watch cache and the garbage collector's graph.
const ENTRY_BYTES: usize = 1 << 10;
/// A struct in a list, unless [`item_bytes`] knows it.
const STRUCT_BYTES: usize = 256;
/// The header of a string and the allocator's rounding.
const STRING_BYTES: usize = 32;
/// The first node of a B-tree, and each entry.
const MAP_BYTES: usize = 544;
const MAP_ENTRY_BYTES: usize = 96;
/// A struct has space for its fields already. This covers the maps that [`is_map`] does not know.
const FIELD_BYTES: usize = 16;

/// A Lease counts as at least this large, including twice its JSON. So a renewal or a takeover adds nothing to the usage,
/// and works when the storage quota is full.
const MIN_LEASE_BYTES: usize = 24 << 10;

/// The API groups of the custom resources that rk's own controllers decode.
const DECODED_GROUPS: [&str; 5] =
    ["gateway.networking.k8s.io", "helm.cattle.io", "snapshot.storage.k8s.io", "traefik.containo.us", "traefik.io"];
/// The built-in kinds that can contain any JSON.
const UNTYPED_KINDS: [&str; 3] = ["controllerrevisions", "resourceclaims", "resourceclaimtemplates"];

/// The form in which the server holds the objects of a kind.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum DecodedForm {
    #[default]
    Metadata,
    Structs,
    /// Structs, with a reserve for growth.
    Lease,
    /// Every JSON object may be a map.
    Tree,
}

impl DecodedForm {
    /// The form of the kind that is stored under `prefix`.
    pub(crate) fn of(prefix: &str) -> Self {
        let (group, plural) = prefix.rsplit_once('/').unwrap_or(("", prefix));
        if DECODED_GROUPS.contains(&group) || UNTYPED_KINDS.contains(&plural) {
            Self::Tree
        } else if KINDS.iter().any(|kind| kind.storage_prefix == prefix && kind.plural == "leases") {
            Self::Lease
        } else if prefix != "events" && KINDS.iter().any(|kind| kind.storage_prefix == prefix) {
            Self::Structs
        } else {
            Self::Metadata
        }
    }

    /// The estimate for one object, in bytes.
    pub(crate) fn size(self, json: &[u8]) -> usize {
        if self == Self::Lease {
            return Self::Structs.size(json).max(MIN_LEASE_BYTES.saturating_sub(2 * json.len()));
        }

        let mut total = ENTRY_BYTES + if self == Self::Structs { size_of::<Pod>() } else { 0 };
        let mut open: Vec<Scope> = Vec::with_capacity(16);
        let mut last_string: &[u8] = &[];
        let mut rest = json;
        while let Some((byte, tail)) = rest.split_first() {
            rest = tail;
            let parent = open.last().copied().unwrap_or(Scope::ROOT);
            let bytes = match byte {
                b'"' => {
                    (last_string, rest) = split_string(rest).unwrap_or((rest, &[][..]));
                    let is_field_name = parent.member_bytes == FIELD_BYTES && rest.first() == Some(&b':');
                    if is_field_name { 0 } else { STRING_BYTES + last_string.len() }
                }
                b':' => parent.member_bytes,
                // A list item of any type, in a vector that can be half empty.
                b',' if parent.is_list => STRING_BYTES,
                b'{' | b'[' => {
                    let field = if parent.is_list { &[] } else { last_string };
                    let (scope, bytes) = self.open(parent, field, open.len(), *byte == b'[', rest);
                    open.push(scope);
                    if scope.is_counted { bytes } else { 0 }
                }
                b'}' | b']' => {
                    open.pop();
                    0
                }
                _ => 0,
            };
            if parent.is_counted {
                total += bytes;
            }
        }
        total
    }

    /// The scope that starts before `rest`, and its own size. `depth` is the number of enclosing scopes.
    fn open(self, parent: Scope, field: &[u8], depth: usize, is_list: bool, rest: &[u8]) -> (Scope, usize) {
        // Informers drop `managedFields`.
        let is_dropped = match depth {
            1 => self == Self::Metadata && field != b"metadata",
            2 => parent.is_metadata && field == b"managedFields",
            _ => false,
        };
        let is_counted = parent.is_counted && !is_dropped;
        let scope = Scope { is_counted, is_list, is_metadata: depth == 1 && field == b"metadata", ..Scope::ROOT };

        if is_list {
            // A decoded vector has space for at least four items. Informers shrink those with the largest items.
            let spare = match item_bytes(field) {
                Some(_) => 0,
                None if rest.first() == Some(&b'{') => 2 * STRUCT_BYTES,
                None => 4 * STRING_BYTES,
            };
            (Scope { item_bytes: item_bytes(field).unwrap_or(STRUCT_BYTES), ..scope }, spare)
        } else if self == Self::Tree || is_map(field) {
            (Scope { member_bytes: MAP_ENTRY_BYTES, ..scope }, parent.item_bytes + MAP_BYTES)
        } else {
            (scope, parent.item_bytes)
        }
    }
}

/// The size of the structs in all lists of a built-in object, which is known before the object is decoded.
pub(crate) fn size_of_lists(object: &Value) -> usize {
    let of_field = |(name, value): (&String, &Value)| match value {
        Value::Array(items) => {
            let item = item_bytes(name.as_bytes()).unwrap_or(STRUCT_BYTES);
            // `null` decodes to an empty struct.
            items.iter().filter(|one| one.is_object() || one.is_null()).map(|one| item + size_of_lists(one)).sum()
        }
        _ if name == "fieldsV1" => 0,
        _ => size_of_lists(value),
    };
    object.as_object().into_iter().flatten().map(of_field).sum()
}

/// A JSON object or list.
#[derive(Clone, Copy)]
struct Scope {
    is_counted: bool,
    is_list: bool,
    /// Whether this is the object's own `metadata`.
    is_metadata: bool,
    /// The size of each JSON object in this list.
    item_bytes: usize,
    member_bytes: usize,
}

impl Scope {
    const ROOT: Self =
        Self { is_counted: true, is_list: false, is_metadata: false, item_bytes: 0, member_bytes: FIELD_BYTES };
}

/// The size of an item, for the lists whose structs are much larger than [`STRUCT_BYTES`].
fn item_bytes(field: &[u8]) -> Option<usize> {
    Some(match field {
        b"containers" | b"initContainers" => size_of::<Container>(),
        b"ephemeralContainers" => size_of::<EphemeralContainer>(),
        b"containerStatuses" | b"initContainerStatuses" | b"ephemeralContainerStatuses" => size_of::<ContainerStatus>(),
        b"env" => size_of::<EnvVar>(),
        b"sources" => size_of::<VolumeProjection>(),
        b"volumeClaimTemplates" => size_of::<PersistentVolumeClaim>(),
        b"volumes" => size_of::<Volume>(),
        _ => return None,
    })
}

fn is_map(field: &[u8]) -> bool {
    matches!(
        field,
        b"annotations"
            | b"binaryData"
            | b"data"
            | b"deprecatedTopology"
            | b"labels"
            | b"limits"
            | b"matchLabels"
            | b"nodeSelector"
            | b"options"
            | b"requests"
            | b"selector"
            | b"volumeAttributes"
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn size(prefix: &str, object: &Value) -> usize {
        DecodedForm::of(prefix).size(object.to_string().as_bytes())
    }

    #[test]
    fn list_items_count_as_their_structs() {
        let pod = json!({"spec": {"volumes": vec![json!({"name": "a"}); 1000]}});
        assert!(size("pods", &pod) > 1000 * size_of::<Volume>());
        let account = json!({"secrets": vec![json!({}); 1000]});
        assert!(size("serviceaccounts", &account) > 1000 * size_of::<k8s_openapi::api::core::v1::ObjectReference>());
    }

    #[test]
    fn text_counts_as_its_length() {
        let text = r#"{"volumes":[{},{}]} \"#.repeat(1000);
        let map = json!({"data": {"a": text}});
        assert!((text.len()..2 * text.len()).contains(&size("configmaps", &map)));
    }

    #[test]
    fn counts_only_what_informers_keep() {
        let dense = json!(vec![json!({"a": {}}); 1000]);
        let custom = json!({"spec": dense, "metadata": {"managedFields": dense}});
        assert!(size("example.com/things", &custom) < 2 << 10);
        assert!(size("traefik.io/middlewares", &custom) > 1 << 20);
        assert!(size("pods", &json!({"metadata": {"managedFields": dense}})) < 16 << 10);

        let labels: serde_json::Map<_, _> = (0..1000).map(|key| (key.to_string(), json!(""))).collect();
        assert!(size("example.com/things", &json!({"metadata": {"labels": labels}})) > 100_000);
    }
}
