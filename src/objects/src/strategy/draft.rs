//! An object being written, held in two forms: a JSON tree for managed fields, policies and webhooks, and a typed
//! object for defaulting and validation. Each is derived from the other on demand and cached while valid, because
//! converting a pod costs more than processing it.
//!
//! No edit can be lost: each accessor borrows the draft, and first updates its form from the other one.

use std::any::Any;

use k8s_openapi::Metadata;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::typed::{put_field_sets, take_field_sets};
use crate::apply::{Writer, track};
use crate::decode::decode_ref;
use crate::overwrite::overwrite;
use crate::schema::Schema;
use crate::status::Status;

/// A type-erased typed object.
trait TypedObject: Any + Send + Sync {
    fn write(&self, tree: &mut Value) -> serde_json::Result<()>;
}

impl<T: Serialize + Any + Send + Sync> TypedObject for T {
    fn write(&self, tree: &mut Value) -> serde_json::Result<()> {
        overwrite(tree, self)
    }
}

/// An object being written, as a JSON tree and as a typed object.
pub struct Draft {
    tree: Value,
    typed: Option<Box<dyn TypedObject>>,
    /// Whether the typed object has changes that the tree lacks. Otherwise, its metadata may be stale. Only the tree has
    /// the field sets of `managedFields`.
    is_ahead: bool,
}

impl From<Value> for Draft {
    fn from(tree: Value) -> Self {
        Self { tree, typed: None, is_ahead: false }
    }
}

impl Draft {
    /// An object in both forms.
    pub(super) fn new<T: Serialize + Any + Send + Sync>(tree: Value, typed: Box<T>) -> Self {
        Self { tree, typed: Some(typed), is_ahead: false }
    }

    /// The tree, for reading.
    #[doc(hidden)]
    pub fn view(&mut self) -> Result<&Value, Status> {
        if let Some(typed) = self.typed.as_deref().filter(|_| self.is_ahead) {
            let sets = take_field_sets(&mut self.tree);
            typed.write(&mut self.tree).map_err(Status::internal)?;
            put_field_sets(&mut self.tree, sets);
            self.is_ahead = false;
        }
        Ok(&self.tree)
    }

    /// The tree, for arbitrary changes. The typed object is decoded again on demand.
    ///
    /// # Errors
    /// If serialization fails, which no API type causes.
    pub fn tree_mut(&mut self) -> Result<&mut Value, Status> {
        self.view()?;
        self.typed = None;
        Ok(&mut self.tree)
    }

    /// The tree's metadata. This is cheaper than [`tree_mut`](Self::tree_mut), because the typed object remains.
    #[doc(hidden)]
    pub fn metadata_mut(&mut self) -> Result<&mut Map<String, Value>, Status> {
        self.view()?;
        let object = self.tree.as_object_mut().ok_or_else(|| Status::internal("the object is not a JSON object"))?;
        if !object.get("metadata").is_some_and(Value::is_object) {
            object.insert("metadata".to_owned(), Map::new().into());
        }
        object.get_mut("metadata").and_then(Value::as_object_mut).ok_or_else(|| Status::internal("no metadata"))
    }

    /// Records the writer in `managedFields`; see [`track`].
    #[doc(hidden)]
    pub fn track(&mut self, old: Option<&Value>, schema: &Schema, writer: &Writer<'_>) -> Result<(), Status> {
        self.view()?;
        track(old, &mut self.tree, schema, writer);
        Ok(())
    }

    /// The typed object, for arbitrary changes. Fails if the tree does not decode as this type.
    #[doc(hidden)]
    pub fn edit<T>(&mut self) -> Result<&mut T, Status>
    where
        T: Metadata<Ty = ObjectMeta> + Serialize + DeserializeOwned + Any + Send + Sync,
    {
        if !self.is_known_as::<T>() {
            return self.decode();
        }
        if self.is_ahead {
            return self.borrow_typed();
        }
        let sets = take_field_sets(&mut self.tree);
        let metadata = decode_ref(&self.tree["metadata"]).map_err(Status::internal);
        put_field_sets(&mut self.tree, sets);
        let metadata = metadata?;
        let typed = self.borrow_typed::<T>()?;
        *typed.metadata_mut() = metadata;
        Ok(typed)
    }

    /// Replaces the typed object with one that is decoded from the tree.
    pub(crate) fn decode<T: Serialize + DeserializeOwned + Any + Send + Sync>(&mut self) -> Result<&mut T, Status> {
        self.view()?;
        let sets = take_field_sets(&mut self.tree);
        let decoded = decode_ref::<T>(&self.tree).map_err(Status::internal);
        put_field_sets(&mut self.tree, sets);
        self.typed = Some(Box::new(decoded?));
        self.borrow_typed()
    }

    fn borrow_typed<T: Any>(&mut self) -> Result<&mut T, Status> {
        self.is_ahead = true;
        let typed = self.typed.as_deref_mut().and_then(|typed| (typed as &mut dyn Any).downcast_mut());
        typed.ok_or_else(|| Status::internal("the object does not have the expected type"))
    }

    /// The tree alone.
    ///
    /// # Errors
    /// See [`tree_mut`](Self::tree_mut).
    pub fn into_tree(mut self) -> Result<Value, Status> {
        self.view()?;
        Ok(self.tree)
    }

    /// Takes the typed object, if it is cached as this type. The tree has all its changes. Its metadata may be stale.
    pub fn take_typed<T: Any>(&mut self) -> Option<Box<T>> {
        self.view().ok()?;
        self.is_known_as::<T>().then(|| self.typed.take())?.and_then(|typed| (typed as Box<dyn Any>).downcast().ok())
    }

    /// Takes the typed object if it is ahead of the tree. The caller must write it into the tree.
    pub(super) fn take_edited<T: Any>(&mut self) -> Option<Box<T>> {
        let was_ahead = self.is_known_as::<T>() && std::mem::take(&mut self.is_ahead);
        was_ahead.then(|| self.take_typed())?
    }

    fn is_known_as<T: Any>(&self) -> bool {
        self.typed.as_deref().is_some_and(|typed| (typed as &dyn Any).is::<T>())
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::json;

    use super::*;
    use crate::strategy::{Context, Part, Strategy, strategy_for};

    fn pods() -> &'static dyn Strategy {
        strategy_for("", "v1", "Pod").unwrap()
    }

    fn draft() -> Draft {
        let container = json!({"name": "a", "image": "i:1", "args": []});
        pods().draft(json!({"metadata": {"name": "p"}, "spec": {"containers": [container]}})).unwrap()
    }

    fn image(draft: &mut Draft, image: &str) {
        let pod: &mut Pod = draft.edit().unwrap();
        pod.spec.as_mut().unwrap().containers[0].image = Some(image.to_owned());
    }

    #[test]
    fn tree_and_typed_forms_stay_in_sync() {
        let mut draft = draft();
        image(&mut draft, "i:2");
        assert_eq!(draft.view().unwrap()["spec"]["containers"][0]["image"], "i:2");
        draft.tree_mut().unwrap()["spec"]["containers"][0]["image"] = json!("i:3");
        let pod: &mut Pod = draft.edit().unwrap();
        assert_eq!(pod.spec.as_ref().unwrap().containers[0].image.as_deref(), Some("i:3"));
    }

    #[test]
    fn metadata_of_the_tree_survives_typed_edits() {
        let mut draft = draft();
        let managers = json!([{"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:spec": {}}}]);
        let metadata = draft.metadata_mut().unwrap();
        metadata.extend([("labels".into(), json!({"a": "b"})), ("managedFields".into(), managers.clone())]);
        image(&mut draft, "i:2");
        assert_eq!(draft.view().unwrap()["metadata"]["labels"]["a"], "b");
        image(&mut draft, "i:3");
        let made = pods().finish(draft, &Context::sample(Some("n"))).unwrap().into_tree().unwrap();
        assert_eq!((&made["metadata"]["labels"]["a"], &made["metadata"]["managedFields"]), (&json!("b"), &managers));
        assert_eq!(made["spec"]["containers"][0]["image"], "i:3");
    }

    #[test]
    fn no_order_of_accessors_loses_an_edit() {
        let edits: [fn(&mut Draft, String); 4] = [
            |draft, name| draft.metadata_mut().unwrap()["labels"][name] = json!("a"),
            |draft, name| draft.tree_mut().unwrap()["spec"]["nodeSelector"][name] = json!("a"),
            |draft, name| drop(draft.edit::<Pod>().unwrap().metadata.labels.as_mut().unwrap().insert(name, "a".into())),
            |draft, name| {
                let spec = draft.edit::<Pod>().unwrap().spec.as_mut().unwrap();
                spec.node_selector.get_or_insert_default().insert(name, "a".into());
            },
        ];
        for order in 0..4_usize.pow(4) {
            let mut draft = draft();
            draft.metadata_mut().unwrap().insert("labels".into(), json!({"first": "a"}));
            for step in 0..4 {
                edits[order >> (2 * step) & 3](&mut draft, format!("k{step}"));
            }
            let made = pods().finish(draft, &Context::sample(Some("n"))).and_then(Draft::into_tree).unwrap();
            let count = |map: &Value| map.as_object().map_or(0, Map::len);
            assert_eq!(count(&made["metadata"]["labels"]) + count(&made["spec"]["nodeSelector"]), 5, "{order}: {made}");
        }
    }

    #[test]
    fn admission_changes_are_defaulted_and_validated() {
        let finish = |draft| pods().finish(draft, &Context::sample(Some("n"))).and_then(Draft::into_tree);
        let by_type = |name: &str| {
            let mut draft = draft();
            let pod: &mut Pod = draft.edit().unwrap();
            let containers = &mut pod.spec.as_mut().unwrap().containers;
            let mut added = containers[0].clone();
            (added.name, added.image_pull_policy) = (name.to_owned(), None);
            containers.push(added);
            finish(draft)
        };
        let by_tree = |name: &str| {
            let mut draft = draft();
            let added = json!({"name": name, "image": "i:1"});
            let containers = draft.tree_mut().unwrap()["spec"]["containers"].as_array_mut();
            containers.unwrap().push(added);
            finish(draft)
        };
        for made in [by_type("b").unwrap(), by_tree("b").unwrap()] {
            assert_eq!(made["spec"]["containers"][1]["imagePullPolicy"], "IfNotPresent");
        }
        for refused in [by_type("a").unwrap_err(), by_tree("a").unwrap_err()] {
            assert_eq!(refused.message(), "Pod \"p\" is invalid: spec.containers[1].name: Duplicate value: \"a\"");
        }
    }

    #[test]
    fn an_update_of_one_part_leaves_the_other_alone() {
        let context = Context::sample(Some("n"));
        let mut old = pods().finish(draft(), &context).and_then(Draft::into_tree).unwrap();
        old["metadata"]["resourceVersion"] = json!("1");
        let mut new = old.clone();
        new["spec"]["containers"][0]["image"] = json!("i:2");
        new["status"]["phase"] = json!("Running");
        for (part, image, phase) in [(Part::Main, "i:2", "Pending"), (Part::Status, "i:1", "Running")] {
            let made = pods().revise(part, pods().draft(new.clone()).unwrap(), &old, &context).unwrap();
            assert_eq!(
                (&made["spec"]["containers"][0]["image"], &made["status"]["phase"]),
                (&json!(image), &json!(phase))
            );
        }
    }

    #[test]
    fn create_drops_client_status() {
        for status in [json!({}), json!({"phase": "Running", "podIP": "10.0.0.1"})] {
            let pod = json!({"metadata": {"name": "p"}, "status": status, "spec": {"containers": [{"name": "a", "image": "i"}]}});
            let draft = pods().draft(pod).unwrap();
            let made = pods().finish(draft, &Context::sample(Some("n"))).unwrap().into_tree().unwrap();
            assert_eq!(made["status"], json!({"phase": "Pending", "qosClass": "BestEffort"}));
        }
    }
}
