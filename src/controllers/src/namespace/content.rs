//! Deletes a namespace's objects, resource by resource, and reports what remains. Pods are deleted first, so that their
//! Secrets and NetworkPolicies stay in effect while they run.

use std::collections::BTreeMap;

use futures::stream::{self, StreamExt};
use kube::Api;
use kube::api::{DeleteParams, DynamicObject, ListParams};
use kube::discovery::ApiResource;

use crate::discovery;
use crate::pod_control::message;

/// Kinds deleted at the same time.
const PARALLEL: usize = 8;

/// The result of one deletion pass.
#[derive(Debug, Default)]
pub(super) struct RemainingContent {
    /// How many objects remain, by `plural.group`.
    pub(super) remaining: BTreeMap<String, usize>,
    /// How many remaining objects wait for each finalizer.
    pub(super) finalizers: BTreeMap<String, usize>,
    /// Groups whose discovery failed.
    pub(super) undiscovered: Vec<String>,
    pub(super) failures: Vec<String>,
    /// The longest grace period of the remaining pods, in seconds.
    pub(super) grace_seconds: u64,
    /// Whether a deletion timed out, so that the next pass has work to do at once.
    pub(super) timed_out: bool,
}

impl RemainingContent {
    pub(super) fn is_empty(&self) -> bool {
        self.remaining.is_empty() && self.undiscovered.is_empty() && self.failures.is_empty()
    }

    /// The delay before the next pass. Most objects disappear quickly, but pods may use a long grace period and an
    /// aggregated API may stay unavailable. Each pass lists everything that remains, so the delay grows with the count.
    pub(super) fn wait_millis(&self) -> u64 {
        if self.timed_out {
            return 250;
        }
        let left = u64::try_from(self.remaining.values().sum::<usize>()).unwrap_or(u64::MAX);
        let least = match self.grace_seconds {
            _ if left == 0 => 5_000,
            3.. => 1_000,
            _ => 250,
        };
        left.clamp(least, 30_000)
    }

    fn absorb(&mut self, left: RemainingObjects) {
        for finalizer in left.finalizers {
            *self.finalizers.entry(finalizer).or_default() += 1;
        }
        if left.count > 0 {
            self.remaining.insert(left.resource, left.count);
        }
        self.failures.extend(left.failure);
        self.timed_out |= left.timed_out;
        self.grace_seconds = self.grace_seconds.max(left.grace_seconds);
    }
}

#[derive(Default)]
struct RemainingObjects {
    resource: String,
    count: usize,
    finalizers: Vec<String>,
    failure: Option<String>,
    timed_out: bool,
    grace_seconds: u64,
}

pub(super) async fn delete_all(client: &kube::Client, namespace: &str) -> RemainingContent {
    let mut content = RemainingContent::default();
    let mut resources = discover(client, &mut content).await;
    if let Some(at) = resources.iter().position(|r| r.group.is_empty() && r.plural == "pods") {
        let pods = resources.swap_remove(at);
        content.absorb(delete_collection(client.clone(), namespace.to_owned(), pods).await);
        if !content.remaining.is_empty() || !content.failures.is_empty() {
            return content;
        }
    }
    let jobs = resources.into_iter().map(|resource| delete_collection(client.clone(), namespace.to_owned(), resource));
    let mut rounds = stream::iter(jobs).buffer_unordered(PARALLEL);
    while let Some(left) = rounds.next().await {
        content.absorb(left);
    }
    content
}

/// Every namespaced resource that can be listed and deleted.
async fn discover(client: &kube::Client, content: &mut RemainingContent) -> Vec<ApiResource> {
    match discovery::discover(client).await {
        Ok(found) => {
            content.undiscovered = found.failed;
            let kinds = found.kinds.into_iter().filter(|k| k.namespaced && k.supports("list") && k.supports("delete"));
            kinds.map(|kind| kind.resource).collect()
        }
        Err(error) => {
            content.failures.push(message(&error));
            Vec::new()
        }
    }
}

async fn delete_collection(client: kube::Client, namespace: String, resource: ApiResource) -> RemainingObjects {
    let api: Api<DynamicObject> = Api::namespaced_with(client.clone(), &namespace, &resource);
    let name = if resource.group.is_empty() {
        format!("{}.", resource.plural)
    } else {
        format!("{}.{}", resource.plural, resource.group)
    };
    let mut left = RemainingObjects { resource: name, ..RemainingObjects::default() };
    match api.list_metadata(&ListParams::default().limit(1)).await {
        Ok(list) if list.items.is_empty() => return left,
        Ok(_) => {}
        Err(error) if absent(&error) => return left,
        Err(error) => {
            left.failure = Some(message(&error));
            return left;
        }
    }
    let deleted = delete_without_decoding(&client, api.resource_url()).await;
    left.timed_out = deleted.as_ref().is_err_and(is_timeout);
    left.failure = deleted.err().filter(|error| !absent(error) && !is_timeout(error)).map(|error| message(&error));
    match api.list_metadata(&ListParams::default()).await {
        Ok(list) => {
            left.count = list.items.len();
            for meta in list.items.into_iter().map(|item| item.metadata) {
                left.finalizers.extend(meta.finalizers.unwrap_or_default());
                let grace = meta.deletion_grace_period_seconds.and_then(|s| u64::try_from(s).ok()).unwrap_or(0);
                left.grace_seconds = left.grace_seconds.max(grace);
            }
        }
        Err(error) if absent(&error) => {}
        Err(error) => left.failure = Some(message(&error)),
    }
    left
}

/// The response lists all deleted objects, and decoding them would take many times its size.
async fn delete_without_decoding(client: &kube::Client, path: &str) -> kube::Result<()> {
    let request = kube::core::Request::new(path).delete_collection(&DeleteParams::background(), &ListParams::default());
    client.request_text(request.map_err(kube::Error::BuildRequest)?).await.map(drop)
}

/// Whether the resource itself is not, or no longer, served in this way.
fn absent(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 404 || status.code == 405)
}

/// Whether the request timed out. Its deletions are kept, and the remaining objects are counted.
fn is_timeout(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 504)
}
