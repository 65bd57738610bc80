//! Secrets of type `kubernetes.io/service-account-token`: each is given a token of the account that it names, without
//! an end, and goes with that account. Kept so here, because this is where the signing key is. Each says when its token was used
//! last, so that those are found that nobody needs.

use std::{collections::BTreeSet, sync::Arc};

use k8s_openapi::{ByteString, api::core::v1::Secret};
use objects::{
    status::Status,
    strategy::{Part, deletion::DeleteOptions},
};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep_until};

use super::patience::Refused;
use crate::{
    access::authn::{
        User,
        service_account::{LAST_USED, TYPE, today},
        user::MASTERS,
    },
    admission::Api,
    plain::encoded::{child_mut, meta_str, metadata_mut},
    state::{
        place::{Place, WriteOptions},
        store,
    },
    stored::cache::Entry,
    verbs::rest::{
        delete::delete_object,
        update::{self, Change, Mode},
    },
};

const ACCOUNT: &str = "kubernetes.io/service-account.name";
const UID: &str = "kubernetes.io/service-account.uid";

/// Looks again after each change of a secret or a service account, and after a failure.
pub(crate) async fn run(api: Arc<Api>) {
    let caches = api.hub.kind("secrets").and_then(|secrets| Ok((secrets, api.hub.kind("serviceaccounts")?)));
    let (mut secrets, mut accounts) = match caches {
        Ok((secrets, accounts)) => (secrets.changes(), accounts.changes()),
        Err(error) => return tracing::error!(%error, "cannot watch service-account tokens"),
    };
    let (mut trusted, mut refused) = (api.trusted.subscribe(), Refused::new());
    loop {
        let again = attempt(&api, &mut refused).await;
        tokio::select! {
            () = api.stop.cancelled() => return,
            () = sleep_until(again.unwrap_or_else(Instant::now)), if again.is_some() => {}
            changed = secrets.changed() => if changed.is_err() { return },
            changed = accounts.changed() => if changed.is_err() { return },
            changed = trusted.changed() => if changed.is_err() { return },
        }
    }
}

/// Completes what it can, and says when to try the rest again.
async fn attempt(api: &Arc<Api>, refused: &mut Refused) -> Option<Instant> {
    refused.begin(Instant::now());
    if let Err(error) = once(api, refused).await {
        tracing::warn!(%error, "cannot complete service-account tokens");
    }
    refused.end(Instant::now())
}

/// Notes on secrets the day on which their tokens were used, as this server has seen it: on every server.
pub(crate) async fn note_uses(api: Arc<Api>) {
    let used = &api.authn.service_accounts.used;
    let mut changes = used.subscribe();
    loop {
        let mut secrets = BTreeSet::new();
        used.send_if_modified(|used| {
            secrets = std::mem::take(used);
            false
        });
        for key in &secrets {
            if let Err(error) = note_use(&api, key).await
                && !error.is_not_found()
            {
                tracing::warn!(secret = &**key, %error, "cannot note when a token was used");
            }
        }
        tokio::select! {
            () = api.stop.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

async fn note_use(api: &Arc<Api>, key: &str) -> Result<(), Status> {
    let Some((namespace, name)) = key.split_once('/') else { return Ok(()) };
    let resource = api.registry.load().find("v1", "secrets").cloned().ok_or_else(Status::unknown_path)?;
    let place = Place { resource, namespace, name, subresource: "" };
    let day = today();
    let next = |old: &Value| {
        let mut new = old.clone();
        let labels = metadata_mut(&mut new).entry("labels").or_insert_with(|| json!({}));
        labels[LAST_USED] = day.as_str().into();
        Ok(new)
    };
    write(api, &place, Mode::Direct, next).await
}

async fn once(api: &Arc<Api>, refused: &mut Refused) -> Result<(), Status> {
    let cache = api.hub.kind("secrets")?;
    let Some(position) = cache.projector().position("type") else { return Ok(()) };
    let is_token = |entry: &Entry| entry.projection.fields.get(position).is_some_and(|kind| &**kind == TYPE);
    let is_due = |entry: &Entry| is_token(entry) && !entry.projection.terminating && !refused.has(entry.revision);
    let (entries, mut outcome) = (cache.list("", is_due).entries, Ok(()));
    for entry in entries {
        match complete(api, &entry).await {
            Err(status) if status.is_not_found() || status.is_conflict() => {}
            // The others are completed all the same: they may be somebody else's.
            Err(status) => {
                refused.add(entry.revision);
                outcome = Err(status);
            }
            Ok(()) => {}
        }
    }
    outcome
}

#[derive(Debug, PartialEq, Eq)]
enum Plan {
    Nothing,
    Fill,
    Delete,
}

/// What is to be done with a secret whose account, as it is now, has this UID.
fn plan(secret: &Secret, account_uid: Option<&str>, root_ca: &str) -> Plan {
    let noted = secret.metadata.annotations.as_ref().and_then(|a| a.get(UID)).filter(|uid| !uid.is_empty());
    let Some(uid) = account_uid.filter(|uid| noted.is_none_or(|noted| noted == uid)) else { return Plan::Delete };
    let has = |name: &str| secret.data.as_ref().and_then(|data| data.get(name)).filter(|value| !value.0.is_empty());
    let ca_is_right = has("ca.crt").is_some_and(|ca: &ByteString| ca.0 == root_ca.as_bytes());
    let is_complete = has("token").is_some() && has("namespace").is_some() && ca_is_right;
    let is_frozen = secret.immutable == Some(true);
    if is_frozen || is_complete && noted.is_some_and(|noted| noted == uid) { Plan::Nothing } else { Plan::Fill }
}

async fn complete(api: &Arc<Api>, entry: &Entry) -> Result<(), Status> {
    let secret: Secret = entry.typed()?;
    let account = secret.metadata.annotations.as_ref().and_then(|a| a.get(ACCOUNT)).cloned().unwrap_or_default();
    let root_ca = &api.trusted.borrow().clone();
    let uid = api.hub.kind("serviceaccounts")?.get_in(entry.namespace(), &account);
    let uid = uid.map(|account| account.projection.uid.to_string());
    if plan(&secret, uid.as_deref(), root_ca) == Plan::Nothing {
        return Ok(());
    }
    // The cache may be behind: the store knows the account.
    let key = crate::plain::keys::object("serviceaccounts", entry.namespace(), &account);
    let uid = match store::read(api, &key).await? {
        Some(kv) => Some(meta_str(&crate::plain::encoded::decode(&kv.value, kv.mod_revision)?, "uid").to_owned()),
        None => None,
    };
    let resource = api.registry.load().find("v1", "secrets").cloned().ok_or_else(Status::unknown_path)?;
    let place = Place { resource, namespace: entry.namespace(), name: entry.name(), subresource: "" };
    match plan(&secret, uid.as_deref(), root_ca) {
        Plan::Nothing => Ok(()),
        Plan::Fill => fill(api, &place, &account, &uid.unwrap_or_default()).await,
        Plan::Delete => {
            let options = DeleteOptions { uid: secret.metadata.uid, ..DeleteOptions::default() };
            delete_object(api, &user(), &place, &options, false, &mut Vec::new(), None).await.map(drop)
        }
    }
}

fn user() -> User {
    User::new("system:serviceaccount:kube-system:token-controller", [MASTERS])
}

async fn fill(api: &Arc<Api>, place: &Place<'_>, account: &str, uid: &str) -> Result<(), Status> {
    let tokens = &api.authn.service_accounts;
    let token = tokens.issue_legacy(place.namespace, account, uid, place.name).map_err(Status::internal)?;
    let encode = |bytes: &str| serde_json::to_value(ByteString(bytes.as_bytes().to_vec())).map_err(Status::internal);
    let (token, namespace) = (encode(&token)?, encode(place.namespace)?);
    let root_ca = encode(&api.trusted.borrow().clone())?;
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
    write(api, place, Mode::Plain, next).await
}

async fn write(
    api: &Arc<Api>,
    place: &Place<'_>,
    mode: Mode,
    next: impl Fn(&Value) -> Result<Value, Status> + Send,
) -> Result<(), Status> {
    let options = WriteOptions { field_manager: "kube-controller-manager".into(), ..WriteOptions::default() };
    let user = user();
    let change = Change { api, user: &user, part: Part::Main, options: &options, mode };
    update::apply(&change, place, &mut Vec::new(), next).await.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_filled_once_and_goes_with_its_account() {
        let secret = |uid: &str, data: Value| -> Secret {
            serde_json::from_value(json!({"metadata": {"annotations": {UID: uid}}, "data": data})).unwrap()
        };
        let full = json!({"token": "dA==", "namespace": "bg==", "ca.crt": "Y2E="});
        assert_eq!(plan(&secret("", json!({})), Some("u"), "ca"), Plan::Fill);
        assert_eq!(plan(&secret("u", full.clone()), Some("u"), "ca"), Plan::Nothing);
        assert_eq!(plan(&secret("u", full.clone()), Some("u"), "other"), Plan::Fill);
        assert_eq!(plan(&secret("u", full.clone()), Some("v"), "ca"), Plan::Delete);
        assert_eq!(plan(&secret("u", full), None, "ca"), Plan::Delete);
        let frozen = Secret { immutable: Some(true), ..secret("", json!({})) };
        assert_eq!([plan(&frozen, Some("u"), "ca"), plan(&frozen, None, "ca")], [Plan::Nothing, Plan::Delete]);
    }
}
