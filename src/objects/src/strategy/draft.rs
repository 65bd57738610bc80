//! An object being written, held in two forms: a JSON tree for managed fields, policies and webhooks, and a typed
//! object for defaulting and validation. Each is derived from the other on demand and cached while valid, because
//! converting a pod costs more than processing it.
//!
//! The tree's metadata is authoritative; the typed object's may be stale.

use std::any::Any;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::decode::decode_ref;
use crate::overwrite::overwrite;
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
    /// Whether the typed object has changes, other than metadata, that the tree lacks.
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

    /// The tree, for changing only metadata. After any other change, call [`forget_type`](Self::forget_type).
    ///
    /// # Errors
    /// If serialization fails, which no API type causes.
    pub fn tree(&mut self) -> Result<&mut Value, Status> {
        if let Some(typed) = self.typed.as_deref().filter(|_| self.is_ahead) {
            let metadata = self.tree.get_mut("metadata").map(Value::take);
            typed.write(&mut self.tree).map_err(Status::internal)?;
            if let Some(metadata) = metadata {
                self.tree["metadata"] = metadata;
            }
            self.is_ahead = false;
        }
        Ok(&mut self.tree)
    }

    /// Discards the typed object after the tree changed. It is decoded again on demand.
    pub fn forget_type(&mut self) {
        if !self.is_ahead {
            self.typed = None;
        }
    }

    /// The tree, for arbitrary changes.
    ///
    /// # Errors
    /// See [`tree`](Self::tree).
    pub fn tree_mut(&mut self) -> Result<&mut Value, Status> {
        self.tree()?;
        self.forget_type();
        Ok(&mut self.tree)
    }

    /// The tree alone.
    ///
    /// # Errors
    /// See [`tree`](Self::tree).
    pub fn into_tree(mut self) -> Result<Value, Status> {
        self.tree()?;
        Ok(self.tree)
    }

    /// The mutable typed object. Changes to its metadata are lost.
    ///
    /// # Errors
    /// If the tree does not decode as this type.
    pub fn typed_mut<T: Serialize + DeserializeOwned + Any + Send + Sync>(&mut self) -> Result<&mut T, Status> {
        if !self.is_known_as::<T>() {
            let read: T = decode_ref(self.tree()?).map_err(Status::internal)?;
            self.typed = Some(Box::new(read));
        }
        self.is_ahead = true;
        let typed = self.typed.as_deref_mut().map(|typed| typed as &mut dyn Any);
        typed
            .and_then(|typed| typed.downcast_mut())
            .ok_or_else(|| Status::internal("the object does not have the expected type"))
    }

    /// Takes the typed object, if it is cached as this type. Its pending changes never reach the tree.
    pub fn take_typed<T: Any>(&mut self) -> Option<Box<T>> {
        if !self.is_known_as::<T>() {
            return None;
        }
        self.is_ahead = false;
        let typed = self.typed.take().map(|typed| typed as Box<dyn Any>);
        typed.and_then(|typed| typed.downcast().ok())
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
        let pod: &mut Pod = draft.typed_mut().unwrap();
        pod.spec.as_mut().unwrap().containers[0].image = Some(image.to_owned());
    }

    #[test]
    fn tree_and_typed_forms_stay_in_sync() {
        let mut draft = draft();
        image(&mut draft, "i:2");
        assert_eq!(draft.tree().unwrap()["spec"]["containers"][0]["image"], "i:2");
        draft.tree_mut().unwrap()["spec"]["containers"][0]["image"] = json!("i:3");
        let pod: &mut Pod = draft.typed_mut().unwrap();
        assert_eq!(pod.spec.as_ref().unwrap().containers[0].image.as_deref(), Some("i:3"));
    }

    #[test]
    fn tree_metadata_is_authoritative() {
        let mut draft = draft();
        let managers = json!([{"manager": "m", "operation": "Update", "apiVersion": "v1", "fieldsType": "FieldsV1",
            "fieldsV1": {"f:spec": {}}}]);
        let metadata = &mut draft.tree().unwrap()["metadata"];
        (metadata["labels"], metadata["managedFields"]) = (json!({"a": "b"}), managers.clone());
        image(&mut draft, "i:2");
        assert_eq!(draft.tree().unwrap()["metadata"]["labels"]["a"], "b");
        image(&mut draft, "i:3");
        let made = pods().finish(draft, &Context::sample(Some("n"))).unwrap().into_tree().unwrap();
        assert_eq!((&made["metadata"]["labels"]["a"], &made["metadata"]["managedFields"]), (&json!("b"), &managers));
        assert_eq!(made["spec"]["containers"][0]["image"], "i:3");
    }

    #[test]
    fn admission_changes_are_defaulted_and_validated() {
        let finish = |draft| pods().finish(draft, &Context::sample(Some("n"))).and_then(Draft::into_tree);
        let by_type = |name: &str| {
            let mut draft = draft();
            let pod: &mut Pod = draft.typed_mut().unwrap();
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
