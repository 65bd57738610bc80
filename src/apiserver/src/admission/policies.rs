//! CEL admission policies: ValidatingAdmissionPolicy and MutatingAdmissionPolicy, applied to the requests that their
//! bindings match.
//!
//! [`policy_cache`] holds the compiled policies and bindings, [`params`] resolves a binding's parameters, [`variables`]
//! computes a policy's own variables, [`validating`] and [`mutating`] evaluate policies, and [`param_authorization`]
//! rejects parameters that the author may not read. Evaluation runs in memory and makes no external calls. Policies
//! never apply to policy objects or to the server's own writes, so the cluster can always start and a policy can always
//! be removed.

mod mutating;
pub(super) mod param_authorization;
pub(crate) mod params;
mod policy_cache;
mod validating;
mod variables;

use std::{
    borrow::Cow,
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use objects::{status::Status, strategy::Draft};
use serde_json::Value;

use self::{
    params::Param,
    policy_cache::{CompiledPolicy, PolicyBinding},
    validating::PolicyDenial,
};
use super::{
    AdmissionContext,
    cel_variables::{CelAuthorizer, RequestVariables},
    compiled_cache::CompiledCache,
    reinvocation::ReinvocationState,
    request::{self, AdmissionRequest, VersionedRequest},
    rules::is_policy,
};
use crate::admission::Api;

/// How long a request's expressions may run before they yield. One evaluation may overrun this.
const TIME_SLICE: Duration = Duration::from_millis(5);

/// Yields when the time slice is used up. A policy is evaluated once per parameter object, and any user may be able to
/// create those.
async fn yield_if_due(since: &mut Instant) {
    if since.elapsed() >= TIME_SLICE {
        tokio::task::yield_now().await;
        *since = Instant::now();
    }
}

/// The compiled policies and bindings of a server.
pub(crate) struct Policies {
    validating: CompiledCache<CompiledPolicy>,
    validating_bindings: CompiledCache<PolicyBinding>,
    mutating: CompiledCache<CompiledPolicy>,
    mutating_bindings: CompiledCache<PolicyBinding>,
}

impl Default for Policies {
    fn default() -> Policies {
        Policies {
            validating: CompiledCache::new("admissionregistration.k8s.io/validatingadmissionpolicies"),
            validating_bindings: CompiledCache::new("admissionregistration.k8s.io/validatingadmissionpolicybindings"),
            mutating: CompiledCache::new("admissionregistration.k8s.io/mutatingadmissionpolicies"),
            mutating_bindings: CompiledCache::new("admissionregistration.k8s.io/mutatingadmissionpolicybindings"),
        }
    }
}

/// Whether there are no policy bindings, as on most clusters.
pub(super) fn are_none(api: &Api) -> Result<bool, Status> {
    let Policies { validating_bindings, mutating_bindings, .. } = &api.policies;
    Ok(validating_bindings.all(api)?.is_empty() && mutating_bindings.all(api)?.is_empty())
}

/// Applies the mutating policies. Returns true if the object changed.
pub(super) async fn mutate(
    review: &mut AdmissionContext<'_>,
    draft: &mut Draft,
    reinvocation: &mut ReinvocationState,
) -> Result<bool, Status> {
    if review.api.policies.mutating_bindings.all(review.api)?.is_empty() {
        return Ok(false);
    }
    let mut object = Cow::Borrowed(draft.view()?);
    let changed = Box::pin(mutate_request(&AdmissionRequest::from_context(review), &mut object, reinvocation)).await?;
    if let Cow::Owned(object) = object {
        *draft = object.into();
    }
    Ok(changed)
}

/// Applies the validating policies to the final object.
pub(super) async fn validate(review: &mut AdmissionContext<'_>, object: &Value) -> Result<(), Status> {
    if review.api.policies.validating_bindings.all(review.api)?.is_empty() {
        return Ok(());
    }
    let mut warnings = Vec::new();
    let done = Box::pin(validate_request(&AdmissionRequest::from_context(review), Some(object), &mut warnings)).await;
    review.warnings.append(&mut warnings);
    done
}

fn is_subject_to_policies(request: &AdmissionRequest<'_>) -> bool {
    let kind = &request.scope.resource.kind;
    !request.is_loopback() && !is_policy(&kind.group, &kind.plural)
}

/// Like [`mutate`], for any request.
pub(super) async fn mutate_request(
    request: &AdmissionRequest<'_>,
    object: &mut Cow<'_, Value>,
    reinvocation: &mut ReinvocationState,
) -> Result<bool, Status> {
    let Policies { mutating, mutating_bindings, .. } = &request.api.policies;
    let bindings = mutating_bindings.all(request.api)?;
    if bindings.is_empty() || !is_subject_to_policies(request) || !reinvocation.begin(Some(&**object)) {
        return Ok(false);
    }
    let (mut has_changed, bound, mut since) = (false, by_policy(&bindings), Instant::now());
    for policy in mutating.all(request.api)?.iter() {
        for binding in bound.get(policy.name.as_str()).into_iter().flatten() {
            has_changed |= mutate_with_policy(request, policy, binding, object, reinvocation, &mut since).await?;
        }
    }
    reinvocation.end(Some(&**object));
    Ok(has_changed)
}

/// Groups the bindings by policy name.
fn by_policy(bindings: &[Arc<PolicyBinding>]) -> HashMap<&str, Vec<&Arc<PolicyBinding>>> {
    let mut bound: HashMap<&str, Vec<&Arc<PolicyBinding>>> = HashMap::new();
    for binding in bindings {
        bound.entry(&binding.policy).or_default().push(binding);
    }
    bound
}

async fn mutate_with_policy(
    request: &AdmissionRequest<'_>,
    policy: &CompiledPolicy,
    binding: &PolicyBinding,
    object: &mut Cow<'_, Value>,
    reinvocation: &mut ReinvocationState,
    since: &mut Instant,
) -> Result<bool, Status> {
    let refused = |why: String| {
        if policy.fails_open { Ok(false) } else { Err(mutating::denial(request, policy, binding, &why)) }
    };
    let given = match matching_params(request, policy, binding, Some(&**object)).await {
        Ok(Some(given)) => given,
        Ok(None) => return Ok(false),
        Err(why) => return refused(why),
    };
    let namespace = params::namespace(request, Some(&**object)).await?;
    let mut has_changed = false;
    for param in given {
        yield_if_due(since).await;
        let key = format!("{}/{}/{}", policy.name, binding.name, param.name());
        if !reinvocation.is_due(&key) {
            continue;
        }
        let Some(versioned) = request.versioned_for(&policy.criteria, Some(&**object)).await? else { continue };
        let made = match param.read(request.api).await {
            Ok(params) => mutating::apply(request, policy, &versioned, (params.as_ref(), namespace.as_ref())),
            Err(why) => Err(why),
        };
        let patched = match made {
            Ok(Some(made)) => made,
            Ok(None) => continue,
            Err(why) if policy.fails_open => {
                tracing::warn!(
                    policy = policy.name,
                    why,
                    "mutating admission policy failed; ignoring it because its failurePolicy is Ignore"
                );
                continue;
            }
            Err(why) => return refused(why),
        };
        let is_other = versioned.object.as_ref() != Some(&patched);
        if is_other {
            apply_mutation(request, &versioned, patched, object.to_mut())
                .await
                .or_else(|why| refused(why).map(drop))?;
        }
        has_changed |= is_other;
        reinvocation.record_invocation(key, is_other, policy.reinvoke_if_needed);
    }
    Ok(has_changed)
}

/// Applies a policy's patched object to the request's object.
async fn apply_mutation(
    request: &AdmissionRequest<'_>,
    versioned: &VersionedRequest,
    mut patched: Value,
    object: &mut Value,
) -> Result<(), String> {
    let Some(before) = &versioned.object else { return Ok(()) };
    request.check_identity(before, &patched).map_err(|what| format!("the mutation changes {what}"))?;
    request::restore_managed_fields(before, &mut patched, &mut Vec::new());
    request.apply_mutated(&versioned.row, patched, object).await.map_err(|status| status.to_string())
}

/// The parameters with which to evaluate the policy; `None` if the policy or binding does not match.
async fn matching_params(
    request: &AdmissionRequest<'_>,
    policy: &CompiledPolicy,
    binding: &PolicyBinding,
    object: Option<&Value>,
) -> Result<Option<Vec<Param>>, String> {
    let text = |status: Status| status.to_string();
    let is_for = request.matched(&policy.criteria, object).await.map_err(text)?.is_some();
    if !is_for || !is_bound(request, binding, object).await.map_err(text)? {
        return Ok(None);
    }
    params::resolve(request, policy, binding, object).map(Some)
}

async fn is_bound(
    request: &AdmissionRequest<'_>,
    binding: &PolicyBinding,
    object: Option<&Value>,
) -> Result<bool, Status> {
    match &binding.criteria {
        Some(interest) => Ok(request.matched(interest, object).await?.is_some()),
        None => Ok(true),
    }
}

/// [`validate`] for any request. Returns the first denial and collects the warnings of all policies.
pub(super) async fn validate_request(
    request: &AdmissionRequest<'_>,
    object: Option<&Value>,
    warnings: &mut Vec<String>,
) -> Result<(), Status> {
    let Policies { validating, validating_bindings, .. } = &request.api.policies;
    let bindings = validating_bindings.all(request.api)?;
    if bindings.is_empty() || !is_subject_to_policies(request) {
        return Ok(());
    }
    let (mut refusal, bound, mut since) = (None, by_policy(&bindings), Instant::now());
    for policy in validating.all(request.api)?.iter() {
        let Some(bound) = bound.get(policy.name.as_str()) else { continue };
        let found = validate_with_policy(request, policy, bound, object, warnings, &mut since).await?;
        refusal = refusal.or(found);
    }
    refusal.map_or(Ok(()), |refusal| Err(refusal.status(request, object)))
}

async fn validate_with_policy(
    request: &AdmissionRequest<'_>,
    policy: &CompiledPolicy,
    bindings: &[&Arc<PolicyBinding>],
    object: Option<&Value>,
    warnings: &mut Vec<String>,
    since: &mut Instant,
) -> Result<Option<PolicyDenial>, Status> {
    match request.matched(&policy.criteria, object).await {
        Ok(Some(_)) => {}
        Ok(None) => return Ok(None),
        Err(status) => return Ok(PolicyDenial::for_invalid_policy(policy, &status.to_string())),
    }
    if let Some(Err(why)) = policy.param_kind.as_ref().map(|kind| params::resource(request.api, kind)) {
        return Ok(PolicyDenial::for_invalid_policy(policy, &why));
    }
    let mut bound = Vec::with_capacity(bindings.len());
    for binding in bindings {
        if is_bound(request, binding, object).await? {
            bound.push(binding);
        }
    }
    if bound.is_empty() {
        return Ok(None);
    }
    let Some(versioned) = request.versioned_for(&policy.criteria, object).await? else { return Ok(None) };
    let head = serde_json::to_value(&versioned.head).map_err(Status::internal)?;
    let namespace = params::namespace(request, object).await?;
    let (mut refusal, mut notes) = (None, validating::AuditAnnotations::default());
    for binding in bound {
        let all = match params::resolve(request, policy, binding, object) {
            Ok(all) => all,
            Err(why) => {
                refusal = refusal.or_else(|| PolicyDenial::for_invalid_binding(policy, binding, &why));
                continue;
            }
        };
        for param in all {
            yield_if_due(since).await;
            let found = match param.read(request.api).await {
                Ok(params) => {
                    let rights = CelAuthorizer(request.api, request.user);
                    let mut facts = RequestVariables::new(&head, &versioned, &rights);
                    (facts.params, facts.namespace) = (params.as_ref(), namespace.as_ref());
                    let verdict = validating::evaluate(policy, facts, &mut notes);
                    verdict.apply(request, policy, binding, warnings)
                }
                Err(why) => PolicyDenial::for_invalid_binding(policy, binding, &why),
            };
            refusal = refusal.or(found);
        }
    }
    notes.publish(request, policy);
    Ok(refusal)
}
