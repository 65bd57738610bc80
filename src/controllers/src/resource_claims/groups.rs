//! Creates the ResourceClaims that a PodGroup's pods share. The group owns them.

use client::retry::optional;
use client::{Index, Informer, ObjectKey};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use k8s_openapi::api::scheduling::v1beta1::{PodGroup, PodGroupResourceClaimStatus};
use kube::api::{Patch, PatchParams};
use objects::devices::group_owner;
use serde_json::json;

use super::{ClaimCreator, plan};
use crate::context::{Context, synced};
use crate::controller_ref;
use crate::error::ReconcileError;
use crate::expectations::RECHECK_DELAY;
use crate::runner::{Next, Reconcile};

/// Groups by the templates of their claims, as `namespace/template`.
const BY_TEMPLATE: Index<PodGroup> = Index { name: "claim templates", values: templates };

fn templates(group: &PodGroup) -> Vec<String> {
    let namespace = group.metadata.namespace.as_deref().unwrap_or_default();
    let claims = group.spec.resource_claims.iter().flatten();
    let names = claims.filter_map(|claim| claim.resource_claim_template_name.as_deref());
    names.map(|name| ObjectKey::new(namespace, name).to_string()).collect()
}

pub(super) fn start(
    context: &Context,
    groups: &Informer<PodGroup>,
    claims: &Informer<ResourceClaim>,
    templates: &Informer<ResourceClaimTemplate>,
) {
    let queue = context.queue("pod-group-claim");
    context.feed(groups, &queue, |change| {
        let group = change.object();
        let wants = group.spec.resource_claims.as_ref().is_some_and(|all| !all.is_empty());
        wants.then(|| ObjectKey::of(&**group)).into_iter().collect()
    });
    // A template may be created after its groups, and a claim may be deleted while its group exists.
    let users = groups.clone();
    context.feed(templates, &queue, move |change| {
        let template = ObjectKey::of(&**change.object()).to_string();
        users.by_index(&BY_TEMPLATE, &template).iter().map(|group| ObjectKey::of(&**group)).collect()
    });
    context.feed(claims, &queue, |change| {
        let claim = change.object();
        let namespace = claim.metadata.namespace.clone().unwrap_or_default();
        group_owner(claim).map(|owner| ObjectKey::new(namespace, owner.name.clone())).into_iter().collect()
    });
    let creator = ClaimCreator::new(context, claims.clone(), templates.clone());
    let controller = GroupClaimController { context: context.clone(), groups: groups.clone(), creator };
    context.run(queue, controller, vec![synced(groups), synced(claims), synced(templates)]);
}

struct GroupClaimController {
    context: Context,
    groups: Informer<PodGroup>,
    creator: ClaimCreator,
}

impl Reconcile for GroupClaimController {
    async fn reconcile(&self, key: ObjectKey) -> Result<Next, ReconcileError> {
        let group = self.groups.get_key(&key).filter(|group| group.metadata.deletion_timestamp.is_none());
        let Some(group) = group else {
            self.creator.expectations.forget(&key);
            return Ok(Next::Done);
        };
        // Wait for the informer, or a new claim would be created twice.
        if !self.creator.expectations.satisfied(&key, &self.creator.claims) {
            return Ok(Next::After(RECHECK_DELAY));
        }
        let own = controller_ref::owned(
            &self.creator.claims,
            &key.namespace,
            group.metadata.uid.as_deref().unwrap_or_default(),
        );
        let mut statuses = group.status.as_ref().and_then(|s| s.resource_claim_statuses.clone()).unwrap_or_default();
        let mut named = false;
        for claim in group.spec.resource_claims.iter().flatten() {
            let step = plan::group_step(&group, claim, &own, |name| self.creator.templates.get(&key.namespace, name));
            let Some(name) = self.creator.apply_step(&key, &*group, &claim.name, step).await? else { continue };
            named = true;
            statuses.retain(|status| status.name != claim.name);
            statuses.push(PodGroupResourceClaimStatus { name: claim.name.clone(), resource_claim_name: Some(name) });
        }
        if named {
            let patch = json!({"metadata": {"uid": group.metadata.uid}, "status": {"resourceClaimStatuses": statuses}});
            let api = self.context.api::<PodGroup>(&key.namespace);
            optional(api.patch_status(&key.name, &PatchParams::default(), &Patch::Merge(patch)).await)?;
        }
        Ok(Next::Done)
    }
}
