//! The `/scale` subresource of workloads and custom resources.

use bytes::Bytes;
use http::{Method, Response};
use objects::{
    patch::{json_patch, merge_patch, parse_json_patch},
    schema::Schema,
    status::Status,
    strategy::Part,
    yaml,
};
use serde_json::{Value, json};

use super::{
    body,
    patch::{CUSTOM_PATCH_TYPES, check_manager},
    update,
};
use crate::{
    plain::{
        body::Body,
        encoded::{self, child_mut, meta_str},
        negotiate::{self, BodyKind, PATCH_TYPES, View, body_kind},
    },
    state::{
        conversion,
        place::{Place, WriteOptions},
        store,
    },
    stored::{
        convert,
        registry::Resource,
        views::{self, Include},
    },
    verbs::{call::Call, managed, respond},
};

/// Stands in the scale of a custom resource for a number that is not there, so that who changes something else does not set one; upstream's.
const NONE: i32 = i32::MIN;

/// Answers GET, PUT and PATCH of a scale.
pub(crate) async fn scale(call: &mut Call, place: &Place<'_>) -> Result<Response<Body>, Status> {
    let numbers = |object: &Value| place.resource.strategy.scale(object).ok_or_else(Status::unknown_path);
    let view = |object: &Value| Ok::<_, Status>(numbers(object)?.to_object(object));
    if call.method == Method::GET {
        let kv = store::read(&call.api, &place.store_key()).await?.ok_or_else(|| place.not_found())?;
        let value = conversion::shown(&call.api, &place.resource, &kv.value).await?;
        let object = convert::from_stored(&place.resource, encoded::decode(&value, kv.mod_revision)?)?;
        if let Some(path) = missing(&place.resource, &object) {
            return Err(Status::internal(format!("the spec replicas field {path:?} does not exist")));
        }
        let form = negotiate::form(call.headers(), &call.query, true)?;
        let shown = match form.view {
            View::Table => views::scale_table(&numbers(&object)?, &object, Include::of(&call.query)),
            View::PartialMetadata | View::PartialMetadataList => views::partial(&view(&object)?),
            View::Full => view(&object)?,
        };
        return Ok(respond::bytes(call, 200, form.encoding, respond::encode(&shown, form.encoding)?.into()));
    }
    let options = WriteOptions::of(call)?;
    let sent = Sent::read(call, place.resource.kind.custom).await?;
    let (api, user) = (call.api.clone(), call.user.clone());
    let mode = if matches!(sent, Sent::Applied(_)) { update::Mode::Applied } else { update::Mode::Plain };
    let change = update::Change { api: &api, user: &user, part: Part::Main, options: &options, mode };
    let is_put = call.method == Method::PUT;
    let next = |old: &Value| {
        if let Sent::Applied(scale) = &sent {
            return applied(&place.resource, place.name, old, scale, &options);
        }
        let mut present = view(old)?;
        let missing = missing(&place.resource, old);
        if missing.is_some() {
            present["spec"]["replicas"] = NONE.into();
        }
        let wanted = sent.apply(present)?;
        if let Some(path) = missing.filter(|_| wanted["spec"]["replicas"] == NONE) {
            return Err(empty(&path));
        }
        let replicas = replicas(&wanted, place.name)?;
        let mut object = old.clone();
        place.resource.strategy.set_scale(&mut object, replicas);
        let version = meta_str(&wanted, "resourceVersion");
        // A patch has the present one in it unless it names another, and is made anew when somebody else is quicker.
        let insists = !version.is_empty() && (is_put || version != meta_str(old, "resourceVersion"));
        let metadata = child_mut(&mut object, "metadata");
        if insists {
            metadata.insert("resourceVersion".into(), version.into());
        } else {
            metadata.remove("resourceVersion");
        }
        Ok(object)
    };
    match update::apply(&change, place, &mut call.warnings, next).await? {
        update::Outcome::Stored(bytes, revision) => {
            respond::value(call, 200, &view(&encoded::decode(&bytes, revision)?)?)
        }
        update::Outcome::Removed(value) | update::Outcome::Dry(value) => respond::value(call, 200, &view(&value)?),
    }
}

/// The number that a scale of `name` asks for.
fn replicas(scale: &Value, name: &str) -> Result<i32, Status> {
    let why = "Scale in version \"v1\" cannot be handled as a Scale: spec.replicas is no whole number";
    let replicas = match said(scale) {
        Some(number) => number.as_i64().ok_or_else(|| Status::bad_request(why))?,
        None => 0,
    };
    i32::try_from(replicas).ok().filter(|n| *n >= 0).ok_or_else(|| {
        let mut errors = objects::field::Errors::default();
        let spec = objects::field::Path::root("spec");
        errors.invalid(&spec.child("replicas"), replicas, "must be greater than or equal to 0");
        let kind = objects::status::Qualified::new("autoscaling", "Scale");
        Status::invalid(kind, name, errors.as_slice())
    })
}

/// Where a custom resource would have its number, if it has none: for other kinds that means one.
fn missing(resource: &Resource, object: &Value) -> Option<String> {
    // The one field of an object that was nothing before is the number's.
    let mut sample = json!({});
    if !resource.kind.custom || !resource.strategy.set_scale(&mut sample, 1) {
        return None;
    }
    let (mut at, mut found, mut path) = (&sample, Some(object), String::new());
    while let Some((step, next)) = at.as_object().and_then(|fields| fields.iter().next()) {
        path = format!("{path}.{step}");
        found = found.and_then(|found| found.get(step));
        at = next;
    }
    found.is_none_or(|number| !number.is_i64()).then_some(path)
}

fn empty(path: &str) -> Status {
    Status::bad_request(format!("the spec replicas field {path:?} cannot be empty"))
}

/// The number in a scale, if it says one.
fn said(scale: &Value) -> Option<&Value> {
    scale.pointer("/spec/replicas").filter(|number| !number.is_null())
}

/// What an applied scale makes of its object: it is laid over the present scale, so who says no number leaves the one that there is. Only
/// who gives up a number that nobody else has set leaves none, which is 0 in a scale.
fn applied(
    resource: &Resource,
    name: &str,
    old: &Value,
    scale: &Value,
    options: &WriteOptions,
) -> Result<Value, Status> {
    let number = said(scale).map(|_| replicas(scale, name)).transpose()?;
    if let Some(path) = missing(resource, old).filter(|_| number.is_none()) {
        return Err(empty(&path));
    }
    let mut configuration = configuration(resource, name, number);
    for condition in ["uid", "resourceVersion"] {
        let wanted = meta_str(scale, condition);
        if !wanted.is_empty() {
            configuration["metadata"][condition] = wanted.into();
        }
    }
    let mut object = managed::apply_to(resource, old, &configuration, options, "scale")?;
    if number.is_none() && has_number(resource, old) && !has_number(resource, &object) {
        resource.strategy.set_scale(&mut object, 0);
    }
    Ok(object)
}

/// Whether an object says how many replicas there are to be.
fn has_number(resource: &Resource, object: &Value) -> bool {
    match resource.kind.custom {
        true => missing(resource, object).is_none(),
        false => said(object).is_some(),
    }
}

/// What somebody who applies a scale applies to its object: the number, and nothing else.
fn configuration(resource: &Resource, name: &str, replicas: Option<i32>) -> Value {
    let mut applied =
        json!({"apiVersion": resource.api_version, "kind": resource.kind.kind, "metadata": {"name": name}});
    let Some(replicas) = replicas else { return applied };
    if resource.kind.custom {
        resource.strategy.set_scale(&mut applied, replicas);
    } else {
        applied["spec"] = json!({ "replicas": replicas });
    }
    applied
}

/// What the body makes of a scale.
enum Sent {
    Whole(Value),
    Merge(Value),
    Operations(Bytes),
    /// By server-side apply.
    Applied(Value),
}

impl Sent {
    async fn read(call: &mut Call, custom: bool) -> Result<Self, Status> {
        if call.method != Method::PATCH {
            let scale = body::optional_value(call, "Scale").await?;
            return scale.map(Self::Whole).ok_or_else(|| Status::bad_request("a Scale is required"));
        }
        let kind = body_kind(call.headers());
        let bytes = body::read(call).await?;
        match kind {
            Some(BodyKind::JsonPatch) => return Ok(Self::Operations(bytes)),
            Some(BodyKind::StrategicMergePatch) if custom => {
                return Err(Status::unsupported_media_type(&CUSTOM_PATCH_TYPES));
            }
            Some(BodyKind::ApplyPatch) => check_manager(call)?,
            Some(BodyKind::MergePatch | BodyKind::StrategicMergePatch) => {}
            _ => return Err(Status::unsupported_media_type(&PATCH_TYPES)),
        }
        // A Scale has no lists, so strategic and merge patches are the same.
        let patch = serde_json::from_slice(&bytes)
            .or_else(|error| yaml::parse(&bytes, &Schema::default()).map_err(|_| error))
            .map_err(|error| Status::bad_request(format!("cannot read the Scale: {error}")))?;
        Ok(if kind == Some(BodyKind::ApplyPatch) { Self::Applied(patch) } else { Self::Merge(patch) })
    }

    fn apply(&self, mut scale: Value) -> Result<Value, Status> {
        match self {
            Self::Whole(sent) | Self::Applied(sent) => return Ok(sent.clone()),
            Self::Merge(patch) => merge_patch(&mut scale, patch.clone()),
            Self::Operations(bytes) => json_patch(&mut scale, parse_json_patch(bytes)?)?,
        }
        Ok(scale)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::stored::registry::Registry;

    fn deployments() -> std::sync::Arc<Resource> {
        Registry::built_in().load().find("apps/v1", "deployments").cloned().unwrap()
    }

    fn apply(old: &Value, manager: &str, scale: Value) -> Result<Value, Status> {
        let options = WriteOptions { field_manager: manager.to_owned(), ..WriteOptions::default() };
        applied(&deployments(), "web", old, &scale, &options)
    }

    fn paused() -> Value {
        json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web", "resourceVersion": "7"},
            "spec": {"paused": true}})
    }

    #[test]
    fn who_applies_a_scale_owns_the_number_and_nothing_else() {
        let new = apply(&paused(), "scaler", json!({"spec": {"replicas": 5}})).unwrap();
        assert_eq!(new["spec"], json!({"paused": true, "replicas": 5}));
        let managers = new["metadata"]["managedFields"].as_array().unwrap();
        let scaler = managers.iter().find(|entry| entry["manager"] == "scaler").unwrap();
        assert_eq!((&scaler["operation"], &scaler["subresource"]), (&json!("Apply"), &json!("scale")));
        assert_eq!(scaler["fieldsV1"], json!({"f:spec": {"f:replicas": {}}}));
    }

    #[test]
    fn an_applied_scale_without_a_number_leaves_that_of_others() {
        let scaled = apply(&paused(), "scaler", json!({"spec": {"replicas": 5}})).unwrap();
        for nothing in [json!({}), json!({"spec": {}}), json!({"spec": {"replicas": null}})] {
            let visited = apply(&scaled, "visitor", nothing.clone()).unwrap();
            assert_eq!(visited["spec"], scaled["spec"], "{nothing}");
            // As upstream, where the number of a Scale that has none is 0.
            let given_up = apply(&scaled, "scaler", nothing).unwrap();
            assert_eq!(given_up["spec"]["replicas"], 0);
        }
    }

    #[test]
    fn an_applied_scale_may_insist_on_a_revision_and_a_number_is_one() {
        let new = apply(&paused(), "scaler", json!({"metadata": {"resourceVersion": "3"}})).unwrap();
        assert_eq!(new["metadata"]["resourceVersion"], "3", "which is then compared with the stored one");
        assert_eq!(apply(&paused(), "scaler", json!({"spec": {"replicas": "5"}})).unwrap_err().code(), 400);
        assert_eq!(replicas(&json!({"spec": {"replicas": -1}}), "web").unwrap_err().code(), 422);
    }
}
