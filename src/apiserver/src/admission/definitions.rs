//! The authorities by which a definition's conversion webhook is known. They may be filled in after the definition was made; once it is
//! served with good ones, or with none, an update cannot take them for what is none: no object could be read any more.

use objects::{
    field::{Errors, Path},
    status::{Qualified, Status},
};
use serde_json::Value;

use super::Review;
use crate::{
    plain::encoded::meta_str,
    stored::crd::registrar::{is_true, lacks_authorities},
};

pub(super) fn validate(review: &Review<'_>, object: &Value) -> Result<(), Status> {
    if !review.is("apiextensions.k8s.io", "customresourcedefinitions")
        || !review.old.is_some_and(|old| loses(old, object))
    {
        return Ok(());
    }
    let mut errors = Errors::default();
    let path = Path::root("spec.conversion.webhook.clientConfig.caBundle");
    errors.invalid(&path, "<value omitted>", "unable to load root certificates: unable to parse bytes as PEM block");
    let kind = Qualified::new("apiextensions.k8s.io", "CustomResourceDefinition");
    Err(Status::invalid(kind, meta_str(object, "name"), errors.as_slice()))
}

fn loses(old: &Value, new: &Value) -> bool {
    is_true(old, "Established") && lacks_authorities(new) && !lacks_authorities(old)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_definition_that_is_served_keeps_its_authorities() {
        let definition = |bundle: Option<&str>, established: &str| {
            let webhook = json!({"clientConfig": {"caBundle": bundle}});
            json!({"spec": {"conversion": {"strategy": "Webhook", "webhook": webhook}},
                "status": {"conditions": [{"type": "Established", "status": established}]}})
        };
        let empty = definition(Some("Cg=="), "True");
        assert!(loses(&definition(None, "True"), &empty));
        assert!(!loses(&definition(None, "False"), &empty), "somebody has yet to fill them in");
        assert!(!loses(&empty, &definition(Some("YQ=="), "True")), "they were none before");
        assert!(!loses(&empty, &definition(None, "True")));
    }
}
