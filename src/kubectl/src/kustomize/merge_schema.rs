//! The schema information for strategic merges: which lists are merged, and by which keys. It comes from the built-in
//! kinds, or from the `openapi` file for other kinds.

use objects::kinds;
use objects::schema::{self, Schema};
use serde_json::Value;

use super::resource::text;

/// The limit on chained references.
const MAX_REF_DEPTH: usize = 20;

#[derive(Clone, Copy)]
pub(super) enum MergeSchema<'s> {
    Unknown,
    BuiltIn(&'s Schema),
    /// A node in an OpenAPI v2 file with `definitions`.
    Custom {
        file: &'s Value,
        at: &'s Value,
    },
}

impl<'s> MergeSchema<'s> {
    /// The schema of an object's kind.
    pub(super) fn for_object(object: &Value, file: Option<&'s Value>) -> Self {
        let (api_version, kind) = (text(object, "/apiVersion"), text(object, "/kind"));
        let (group, version) = kinds::split_api_version(api_version);
        let is_kind = |of: &Value| {
            let says = |field: &str| of[field].as_str().unwrap_or_default();
            (says("group"), says("version"), says("kind")) == (group, version, kind)
        };
        let is_it = |definition: &&Value| {
            definition["x-kubernetes-group-version-kind"].as_array().is_some_and(|kinds| kinds.iter().any(is_kind))
        };
        let given = file.and_then(|file| {
            let definitions = file["definitions"].as_object()?;
            definitions.values().find(is_it).map(|at| Self::Custom { file, at })
        });
        let built = || kinds::find_object(api_version, kind).and_then(schema::of).map(Self::BuiltIn);
        given.or_else(built).unwrap_or(Self::Unknown)
    }

    fn custom(file: &'s Value, mut at: &'s Value) -> Self {
        for _ in 0..MAX_REF_DEPTH {
            match at["$ref"].as_str().and_then(|path| path.strip_prefix("#/definitions/")) {
                Some(name) => at = &file["definitions"][name],
                None => break,
            }
        }
        if at.is_object() { Self::Custom { file, at } } else { Self::Unknown }
    }

    pub(super) fn field(self, name: &str) -> Self {
        match self {
            Self::Unknown => Self::Unknown,
            Self::BuiltIn(schema) => schema.field(name).map_or(Self::Unknown, Self::BuiltIn),
            Self::Custom { file, at } => {
                let named = at["properties"].get(name);
                // A field's own extensions are next to its reference.
                match named.unwrap_or(&at["additionalProperties"]) {
                    list if list["type"] == "array" => Self::Custom { file, at: list },
                    other => Self::custom(file, other),
                }
            }
        }
    }

    pub(super) fn items(self) -> Self {
        match self {
            Self::Unknown => Self::Unknown,
            Self::BuiltIn(schema) => schema.items().map_or(Self::Unknown, Self::BuiltIn),
            Self::Custom { file, at } => Self::custom(file, &at["items"]),
        }
    }

    /// The merge keys of a list, which are empty for a list of scalars. `None` means that the list is replaced.
    pub(super) fn keys(self) -> Option<Vec<&'s str>> {
        match self {
            Self::Unknown => None,
            Self::BuiltIn(schema) => {
                let keys: Vec<&str> = schema.map_keys().iter().map(|key| &**key).collect();
                let keys = if keys.is_empty() { schema.merge_key().into_iter().collect() } else { keys };
                schema.patch_strategy().merge.then_some(keys)
            }
            Self::Custom { at, .. } => {
                let merges = at["x-kubernetes-patch-strategy"].as_str()?.split(',').any(|word| word == "merge");
                let keys = at["x-kubernetes-list-map-keys"].as_array().map(Vec::as_slice).unwrap_or_default();
                let keys: Vec<&str> = keys.iter().filter_map(Value::as_str).collect();
                let key = || at["x-kubernetes-patch-merge-key"].as_str().into_iter().collect();
                merges.then(|| if keys.is_empty() { key() } else { keys })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn openapi_file_defines_merge_keys() {
        let file = json!({"definitions": {
            "v1.Foo": {"properties": {"spec": {"$ref": "#/definitions/v1.FooSpec"}},
                "x-kubernetes-group-version-kind": [{"group": "x.io", "version": "v1", "kind": "Foo"}]},
            "v1.FooSpec": {"properties": {"parts": {"type": "array", "items": {"$ref": "#/definitions/v1.FooSpec"},
                "x-kubernetes-patch-merge-key": "name", "x-kubernetes-patch-strategy": "merge"}}}}});
        let foo = MergeSchema::for_object(&json!({"apiVersion": "x.io/v1", "kind": "Foo"}), Some(&file));
        let parts = foo.field("spec").field("parts");
        assert_eq!(parts.keys(), Some(vec!["name"]));
        assert_eq!(parts.items().field("parts").keys(), Some(vec!["name"]));
        assert_eq!(foo.field("nope").keys(), None);
        let pod = MergeSchema::for_object(&json!({"apiVersion": "v1", "kind": "Pod"}), Some(&file));
        assert_eq!(pod.field("spec").field("containers").keys(), Some(vec!["name"]));
        assert_eq!(pod.field("metadata").field("finalizers").keys(), Some(vec![]));
    }
}
