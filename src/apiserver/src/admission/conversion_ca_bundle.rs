//! Validates the `caBundle` of a CRD's conversion webhook. It may be filled in after the CRD is created. Once the CRD
//! is established with a valid or empty bundle, an update cannot make it invalid, because no object could be read any
//! more.

use objects::{
    field::{Errors, Path},
    status::{Qualified, Status},
};
use serde_json::Value;

use super::AdmissionContext;
use crate::{
    persistence::crd::registrar::{has_invalid_ca_bundle, is_true},
    support::encoded::meta_str,
};

pub(super) fn validate(review: &AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    if !review.is("apiextensions.k8s.io", "customresourcedefinitions")
        || !review.old.is_some_and(|old| breaks_ca_bundle(old, object))
    {
        return Ok(());
    }
    let mut errors = Errors::default();
    let path = Path::root("spec.conversion.webhook.clientConfig.caBundle");
    errors.invalid(&path, "<value omitted>", "unable to load root certificates: unable to parse bytes as PEM block");
    let kind = Qualified::new("apiextensions.k8s.io", "CustomResourceDefinition");
    Err(Status::invalid(kind, meta_str(object, "name"), errors.as_slice()))
}

fn breaks_ca_bundle(old: &Value, new: &Value) -> bool {
    is_true(old, "Established") && has_invalid_ca_bundle(new) && !has_invalid_ca_bundle(old)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn established_crd_cannot_get_invalid_ca_bundle() {
        let definition = |bundle: Option<&str>, established: &str| {
            let webhook = json!({"clientConfig": {"caBundle": bundle}});
            json!({"spec": {"conversion": {"strategy": "Webhook", "webhook": webhook}},
                "status": {"conditions": [{"type": "Established", "status": established}]}})
        };
        let empty = definition(Some("Cg=="), "True");
        assert!(breaks_ca_bundle(&definition(None, "True"), &empty));
        assert!(!breaks_ca_bundle(&definition(None, "False"), &empty), "somebody has yet to fill them in");
        assert!(!breaks_ca_bundle(&empty, &definition(Some("YQ=="), "True")), "they were none before");
        assert!(!breaks_ca_bundle(&empty, &definition(None, "True")));
    }
}
