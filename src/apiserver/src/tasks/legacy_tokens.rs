//! The token controller for Secrets of type `kubernetes.io/service-account-token`. It fills each with a non-expiring
//! token for its service account, and deletes it with that account. It runs here because it needs the signing key. Each
//! Secret records when its token was last used, so that unused ones can be found.

use std::{collections::BTreeSet, sync::Arc};

use k8s_openapi::{ByteString, api::core::v1::Secret};
use objects::{
    status::Status,
    strategy::{Part, deletion::DeleteOptions},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use super::retry_backoff::FailedObjects;
use crate::{
    access::authn::{
        User,
        service_account::{LAST_USED, TYPE, today},
        user::MASTERS,
    },
    admission::Api,
    persistence::cache::CacheEntry,
    state::{
        request_scope::{RequestScope, WriteOptions},
        store,
    },
    support::encoded::{child_mut, meta_str, metadata_mut},
    verbs::rest::{
        delete::delete_object,
        update::{self, UpdateMode, UpdateParams},
    },
};

const ACCOUNT: &str = "kubernetes.io/service-account.name";
const UID: &str = "kubernetes.io/service-account.uid";

/// Syncs after each change to a Secret or service account, and after a failure.
pub(crate) async fn run(api: Arc<Api>) {
    let caches =
        api.watch_cache.kind("secrets").and_then(|secrets| Ok((secrets, api.watch_cache.kind("serviceaccounts")?)));
    let (mut secrets, mut accounts) = match caches {
        Ok((secrets, accounts)) => (secrets.changes(), accounts.changes()),
        Err(error) => return tracing::error!(%error, "cannot watch service-account tokens"),
    };
    let (mut trusted, mut failed) = (api.client_ca_bundle.subscribe(), FailedObjects::new());
    loop {
        let again = attempt(&api, &mut failed).await;
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = sleep_until(again.unwrap_or_else(Instant::now)), if again.is_some() => {}
            changed = secrets.changed() => if changed.is_err() { return },
            changed = accounts.changed() => if changed.is_err() { return },
            changed = trusted.changed() => if changed.is_err() { return },
        }
    }
}

/// Syncs what it can, and returns when to retry the rest.
async fn attempt(api: &Arc<Api>, failed: &mut FailedObjects) -> Option<Instant> {
    failed.begin(Instant::now());
    if let Err(error) = sync(api, failed).await {
        tracing::warn!(%error, "cannot populate service account token Secrets; retrying");
    }
    failed.end(Instant::now())
}

/// Records on each Secret the day on which this server saw its token used. Runs on every server.
pub(crate) async fn track_last_used(api: Arc<Api>) {
    let used = &api.authn.service_accounts.used;
    let mut changes = used.subscribe();
    loop {
        let mut secrets = BTreeSet::new();
        used.send_if_modified(|used| {
            secrets = std::mem::take(used);
            false
        });
        for key in &secrets {
            if let Err(error) = set_last_used(&api, key).await
                && !error.is_not_found()
            {
                tracing::warn!(secret = &**key, %error, "cannot update the last-used label of the token Secret");
            }
        }
        tokio::select! {
            () = api.stop.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

async fn set_last_used(api: &Arc<Api>, key: &str) -> Result<(), Status> {
    let Some((namespace, name)) = key.split_once('/') else { return Ok(()) };
    let resource = api.registry.load().find("v1", "secrets").cloned().ok_or_else(Status::unknown_path)?;
    let scope = RequestScope { resource, namespace, name, subresource: "" };
    let day = today();
    let next = |old: &Value| {
        let mut new = old.clone();
        let labels = metadata_mut(&mut new).entry("labels").or_insert_with(|| json!({}));
        labels[LAST_USED] = day.as_str().into();
        Ok(new)
    };
    write(api, &scope, UpdateMode::Direct, next).await
}

async fn sync(api: &Arc<Api>, failed: &mut FailedObjects) -> Result<(), Status> {
    let cache = api.watch_cache.kind("secrets")?;
    let Some(position) = cache.projector().position("type") else { return Ok(()) };
    let is_token = |entry: &CacheEntry| entry.projection.fields.get(position) == Some(TYPE);
    let is_due = |entry: &CacheEntry| is_token(entry) && !entry.projection.terminating && !failed.has(entry.revision);
    let (entries, mut outcome) = (cache.list("", is_due).entries, Ok(()));
    for entry in entries {
        match sync_secret(api, &entry).await {
            Err(status) if status.is_not_found() || status.is_conflict() => {}
            // Continue with the other Secrets, which may belong to other users.
            Err(status) => {
                failed.add(entry.revision);
                outcome = Err(status);
            }
            Ok(()) => {}
        }
    }
    outcome
}

#[derive(Debug, PartialEq, Eq)]
enum SecretAction {
    Nothing,
    Fill,
    Delete,
}

/// The action for a Secret whose service account currently has this UID.
fn plan(secret: &Secret, account_uid: Option<&str>, root_ca: &str) -> SecretAction {
    let noted = secret.metadata.annotations.as_ref().and_then(|a| a.get(UID)).filter(|uid| !uid.is_empty());
    let Some(uid) = account_uid.filter(|uid| noted.is_none_or(|noted| noted == uid)) else {
        return SecretAction::Delete;
    };
    let has = |name: &str| secret.data.as_ref().and_then(|data| data.get(name)).filter(|value| !value.0.is_empty());
    let ca_is_right = has("ca.crt").is_some_and(|ca: &ByteString| ca.0 == root_ca.as_bytes());
    let is_complete = has("token").is_some() && has("namespace").is_some() && ca_is_right;
    let is_frozen = secret.immutable == Some(true);
    if is_frozen || is_complete && noted.is_some_and(|noted| noted == uid) {
        SecretAction::Nothing
    } else {
        SecretAction::Fill
    }
}

async fn sync_secret(api: &Arc<Api>, entry: &CacheEntry) -> Result<(), Status> {
    let secret: Secret = entry.typed()?;
    let account = secret.metadata.annotations.as_ref().and_then(|a| a.get(ACCOUNT)).cloned().unwrap_or_default();
    let root_ca = &api.client_ca_bundle.borrow().clone();
    let uid = api.watch_cache.kind("serviceaccounts")?.get_in(entry.namespace(), &account);
    let uid = uid.map(|account| account.projection.uid.to_string());
    if plan(&secret, uid.as_deref(), root_ca) == SecretAction::Nothing {
        return Ok(());
    }
    // The cache may be behind, so read the account from the store.
    let key = crate::support::keys::object("serviceaccounts", entry.namespace(), &account);
    let uid = match store::read(api, &key).await? {
        Some(kv) => Some(meta_str(&crate::support::encoded::decode(&kv.value, kv.mod_revision)?, "uid").to_owned()),
        None => None,
    };
    let resource = api.registry.load().find("v1", "secrets").cloned().ok_or_else(Status::unknown_path)?;
    let scope = RequestScope { resource, namespace: entry.namespace(), name: entry.name(), subresource: "" };
    match plan(&secret, uid.as_deref(), root_ca) {
        SecretAction::Nothing => Ok(()),
        SecretAction::Fill => fill(api, &scope, &account, &uid.unwrap_or_default()).await,
        SecretAction::Delete => {
            let options = DeleteOptions { uid: secret.metadata.uid, ..DeleteOptions::default() };
            delete_object(api, &user(), &scope, &options, false, &mut Vec::new(), None).await.map(drop)
        }
    }
}

fn user() -> User {
    User::new("system:serviceaccount:kube-system:token-controller", [MASTERS])
}

async fn fill(api: &Arc<Api>, scope: &RequestScope<'_>, account: &str, uid: &str) -> Result<(), Status> {
    let tokens = &api.authn.service_accounts;
    let token = tokens.issue_legacy(scope.namespace, account, uid, scope.name).map_err(Status::internal)?;
    let encode = |bytes: &str| serde_json::to_value(ByteString(bytes.as_bytes().to_vec())).map_err(Status::internal);
    let (token, namespace) = (encode(&token)?, encode(scope.namespace)?);
    let root_ca = encode(&api.client_ca_bundle.borrow().clone())?;
    let next = |old: &Value| {
        let mut new = old.clone();
        let annotations = metadata_mut(&mut new).entry("annotations").or_insert_with(|| json!({}));
        annotations[UID] = uid.into();
        let data = child_mut(&mut new, "data");
        data.insert("ca.crt".into(), root_ca.clone());
        data.entry("namespace").or_insert_with(|| namespace.clone());
        data.entry("token").or_insert_with(|| token.clone());
        Ok(new)
    };
    write(api, scope, UpdateMode::Plain, next).await
}

async fn write(
    api: &Arc<Api>,
    scope: &RequestScope<'_>,
    mode: UpdateMode,
    next: impl Fn(&Value) -> Result<Value, Status> + Send,
) -> Result<(), Status> {
    let options = WriteOptions { field_manager: "kube-controller-manager".into(), ..WriteOptions::default() };
    let user = user();
    let change = UpdateParams { api, user: &user, part: Part::Main, options: &options, mode };
    update::apply(&change, scope, &mut Vec::new(), next).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secret_is_filled_once_and_deleted_with_its_account() {
        let secret = |uid: &str, data: Value| -> Secret {
            serde_json::from_value(json!({"metadata": {"annotations": {UID: uid}}, "data": data})).unwrap()
        };
        let full = json!({"token": "dA==", "namespace": "bg==", "ca.crt": "Y2E="});
        assert_eq!(plan(&secret("", json!({})), Some("u"), "ca"), SecretAction::Fill);
        assert_eq!(plan(&secret("u", full.clone()), Some("u"), "ca"), SecretAction::Nothing);
        assert_eq!(plan(&secret("u", full.clone()), Some("u"), "other"), SecretAction::Fill);
        assert_eq!(plan(&secret("u", full.clone()), Some("v"), "ca"), SecretAction::Delete);
        assert_eq!(plan(&secret("u", full), None, "ca"), SecretAction::Delete);
        let frozen = Secret { immutable: Some(true), ..secret("", json!({})) };
        assert_eq!(
            [plan(&frozen, Some("u"), "ca"), plan(&frozen, None, "ca")],
            [SecretAction::Nothing, SecretAction::Delete]
        );
    }
}
