//! Parses a manifest file into objects to apply.

use kube::core::TypeMeta;
use objects::yaml::{self, Node};

/// Server-set metadata, as in the output of `kubectl get -o yaml`. It is stripped before applying.
const SERVER_SET_FIELDS: [&str; 6] =
    ["creationTimestamp", "generation", "managedFields", "resourceVersion", "selfLink", "uid"];

/// One object to be applied.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct ManifestObject {
    /// The line on which the object starts.
    pub(super) line: usize,
    pub(super) types: TypeMeta,
    pub(super) namespace: Option<String>,
    pub(super) name: String,
    /// Single-line YAML. The API server interprets it with the kind's schema.
    pub(super) body: String,
}

/// Why a document is not an object.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum ParseError {
    #[error(transparent)]
    Yaml(#[from] yaml::Error),
    #[error("line {line}: the object has no {what}")]
    Missing { line: usize, what: &'static str },
}

/// The objects of a file in order, with lists expanded, and errors for invalid documents.
pub(super) fn objects(text: &str) -> Vec<Result<ManifestObject, ParseError>> {
    let mut found = Vec::new();
    for part in yaml::documents(text) {
        match yaml::read(part.text, part.first_line) {
            Ok(nodes) => nodes.iter().filter(|node| !node.is_null()).for_each(|node| add(node, None, &mut found)),
            Err(error) => found.push(Err(error.into())),
        }
    }
    found
}

/// Invalid UTF-8 is replaced with U+FFFD, as in kubectl. Returns the error if that affected an object and not just a
/// comment.
pub(super) fn encoding_error(file: &[u8], found: &[Result<ManifestObject, ParseError>]) -> Option<yaml::Error> {
    let is_lost = found.iter().flatten().any(|object| object.body.contains('\u{fffd}'));
    yaml::text(file).err().filter(|_| is_lost)
}

/// `types` is the default apiVersion and kind for the items of a list.
fn add(node: &Node<'_>, types: Option<&TypeMeta>, found: &mut Vec<Result<ManifestObject, ParseError>>) {
    let own = |field: &str| Some(node.at(&[field])?.text().ok()?.to_owned());
    let missing = |what| ParseError::Missing { line: node.line, what };
    let api_version = own("apiVersion").or_else(|| Some(types?.api_version.clone()));
    let kind = own("kind").or_else(|| Some(types?.kind.clone()));
    let types = match (api_version, kind) {
        (Some(api_version), Some(kind)) => TypeMeta { api_version, kind },
        // The document is not a mapping, or it lacks the field.
        (None, _) => return found.push(Err(node.members().err().map_or(missing("apiVersion"), Into::into))),
        (_, None) => return found.push(Err(missing("kind"))),
    };
    if let Some(of_items) = types.kind.strip_suffix("List")
        && let Some(items) = node.at(&["items"]).filter(|items| items.is_list())
    {
        let of_items = TypeMeta { api_version: types.api_version.clone(), kind: of_items.to_owned() };
        let of_items = Some(&of_items).filter(|types| !types.kind.is_empty());
        return items.items().iter().for_each(|item| add(item, of_items, found));
    }
    let Some(name) = node.at(&["metadata", "name"]).and_then(|name| name.text().ok()) else {
        return found.push(Err(missing("metadata.name")));
    };
    let is_sent = |path: &[&str]| !matches!(path, ["metadata", field] if SERVER_SET_FIELDS.contains(field));
    let namespace = node.at(&["metadata", "namespace"]).and_then(|namespace| namespace.text().ok()).map(str::to_owned);
    let object = |body| ManifestObject { line: node.line, namespace, name: name.to_owned(), types, body };
    found.push(node.flow(&is_sent).map(object).map_err(Into::into));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(text: &str) -> Vec<String> {
        let told = |found: Result<ManifestObject, ParseError>| match found {
            Ok(object) => format!("{}: {} {}", object.line, object.types.kind, object.name),
            Err(error) => error.to_string(),
        };
        objects(text).into_iter().map(told).collect()
    }

    #[test]
    fn expands_lists() {
        let list = "apiVersion: v1\nkind: List\nitems:\n- {apiVersion: v1, kind: Secret, metadata: {name: a}}\n- apiVersion: v1\n  kind: ConfigMapList\n  items: [{metadata: {name: b}}]\n";
        assert_eq!(names(list), ["4: Secret a", "7: ConfigMap b"]);
        assert!(names("{apiVersion: v1, kind: List, items: []}").is_empty());
        assert_eq!(names("{apiVersion: lab/v1, kind: DenyList, metadata: {name: c}}"), ["1: DenyList c"]);
    }

    #[test]
    fn reports_invalid_utf8_only_inside_objects() {
        let lost = |file: &[u8]| encoding_error(file, &objects(&yaml::lossy_text(file)));
        let object = b"apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a}\n".to_vec();
        assert_eq!(lost(&[&object[..], b"data: {a: M\xfcller}\n"].concat()), Some(yaml::Error::Encoding { line: 4 }));
        assert_eq!(lost(&[&object[..], b"# M\xfcller\n"].concat()), None);
        assert_eq!(lost(&[&object[..], "data: {a: \u{fffd}}\n".as_bytes()].concat()), None);
    }

    #[test]
    fn invalid_document_does_not_block_others() {
        let text = "apiVersion: v1\nkind: Secret\nmetadata: {name: a}\n---\na: [\n---\n- b\n---\nkind: Secret\n---\napiVersion: v1\nkind: Secret\nmetadata: {generateName: x}\n---\napiVersion: v1\nkind: Secret\nmetadata: {name: z}\n";
        let found = names(text);
        assert_eq!(found.len(), 6, "{found:?}");
        assert_eq!((found[0].as_str(), found[5].as_str()), ("1: Secret a", "15: Secret z"));
        assert!(found[1].starts_with("line 5: ") || found[1].starts_with("line 6: "), "{found:?}");
        assert_eq!(found[2], "line 7: expected a mapping");
        assert_eq!(found[3], "line 9: the object has no apiVersion");
        assert_eq!(found[4], "line 11: the object has no metadata.name");
    }

    #[test]
    fn strips_server_set_metadata() {
        let text = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: a, uid: u, resourceVersion: \"7\", managedFields: [{}]}\ndata: {uid: x, on: on}\n";
        let Some(Ok(object)) = objects(text).pop() else { panic!("an object") };
        assert_eq!(
            object.body,
            r#"{"apiVersion": "v1", "data": {"on": on, "uid": "x"}, "kind": "ConfigMap", "metadata": {"name": "a"}}"#
        );
    }
}
