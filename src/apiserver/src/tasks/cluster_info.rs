//! Maintains the `cluster-info` ConfigMap in `kube-public`, which gives the API address and CAs to hosts that have only
//! a bootstrap token, as in `kubeadm join`. Like upstream's bootstrap signer, it signs the contents with each token
//! that allows it, so that a token holder can detect tampering.
//!
//! The leader updates it when a token or the contents change, and when a token expires.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use base64::{
    Engine,
    engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD},
};
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Secret;
use objects::{secrets, status::Status};
use ring::hmac;
use serde_json::{Value, json};
use storage::WatchRequest;

use crate::{admission::Api, support::keys, tasks::writer::LoopbackWriter};

const NAMESPACE: &str = "kube-public";
const NAME: &str = "cluster-info";
const KUBECONFIG: &str = "kubeconfig";
/// The key prefix of a signature; the token ID follows.
const SIGNATURE: &str = "jws-kubeconfig-";
const TOKEN: &str = "bootstrap.kubernetes.io/token";
/// The first line of a kubeconfig that rk wrote. Any other kubeconfig, for example with a load balancer's address, is
/// an administrator's and is signed unchanged.
const MANAGED_MARKER: &str = "# Kept by rk. Without this line, rk signs what is here and does not change it.\n";
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs until the server stops.
pub(crate) async fn run(api: Arc<Api>) {
    let mut secrets = match api.watch_cache.kind("secrets") {
        Ok(secrets) => secrets.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch bootstrap tokens"),
    };
    let (mut trusted, mut address) = (api.client_ca_bundle.subscribe(), api.advertise.subscribe());
    loop {
        let key = keys::object("configmaps", NAMESPACE, NAME);
        // Start the watch before reading the ConfigMap, so that no change is missed.
        let watch = WatchRequest { key, end: None, from: 0, prev_kv: false };
        let Ok(mut own) = api.config.store.watch(watch) else { return };
        let wait = sync_or_retry(&api).await;
        tokio::select! {
            () = api.stop.cancelled() => return,
            changed = secrets.changed() => if changed.is_err() { return },
            changed = trusted.changed() => if changed.is_err() { return },
            changed = address.changed() => if changed.is_err() { return },
            _ = own.next() => {}
            () = tokio::time::sleep(wait.unwrap_or_default()), if wait.is_some() => {}
        }
    }
}

/// Returns when to sync again if nothing changes earlier.
async fn sync_or_retry(api: &Arc<Api>) -> Option<Duration> {
    sync(api, Timestamp::now()).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot update the ConfigMap kube-public/cluster-info; retrying");
        Some(RETRY_DELAY)
    })
}

/// Updates the ConfigMap if needed. Returns the time until the next token expires.
async fn sync(api: &Arc<Api>, now: Timestamp) -> Result<Option<Duration>, Status> {
    let signers = signers(api, now)?;
    let own = kubeconfig(*api.advertise.borrow(), &api.client_ca_bundle.borrow());
    let object =
        json!({"metadata": {"name": NAME, "namespace": NAMESPACE}, "data": data(&Value::Null, &own, &signers)});
    let complete = |object: &mut Value, _: &Value| {
        object["data"] = data(&object["data"], &own, &signers);
        true
    };
    LoopbackWriter::new(api).ensure_own("v1", "configmaps", object, complete).await?;
    let first = signers.iter().filter_map(|signer| signer.expiration).min();
    Ok(first.map(|end| Duration::try_from(end.duration_since(now)).unwrap_or(RETRY_DELAY)))
}

/// A bootstrap token that may sign.
struct Signer {
    id: String,
    secret: String,
    expiration: Option<Timestamp>,
}

impl Signer {
    /// `None` if the token is not for signing or has expired.
    fn from_secret(token: &Secret, now: Timestamp) -> Option<Signer> {
        let text = |name: &str| secrets::text(token, name).unwrap_or_default().to_owned();
        let (id, secret, expiration) = (text("token-id"), text("token-secret"), text("expiration"));
        let is_whole = !id.is_empty() && !secret.is_empty();
        let is_named = token.metadata.name.as_deref() == Some(format!("bootstrap-token-{id}").as_str());
        if !is_whole || !is_named || text("usage-bootstrap-signing") != "true" {
            return None;
        }
        let expiration = match expiration.as_str() {
            "" => None,
            expiration => Some(expiration.parse::<Timestamp>().ok().filter(|expiration| *expiration > now)?),
        };
        Some(Signer { id, secret, expiration })
    }

    /// A detached JSON Web Signature, which omits the payload.
    fn sign(&self, text: &str) -> String {
        let header = URL_SAFE_NO_PAD.encode(json!({"alg": "HS256", "kid": self.id}).to_string());
        let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(text));
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.secret.as_bytes());
        format!("{header}..{}", URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes())))
    }
}

fn signers(api: &Api, now: Timestamp) -> Result<Vec<Signer>, Status> {
    let secrets = api.watch_cache.kind("secrets")?;
    let Some(position) = secrets.projector().position("type") else { return Ok(Vec::new()) };
    let tokens = secrets.list("kube-system", |entry| {
        let is_token = entry.projection.fields.get(position) == Some(TOKEN);
        is_token && !entry.projection.terminating && !entry.undecryptable
    });
    let tokens = tokens.entries.iter().filter_map(|entry| entry.typed::<Secret>().ok());
    Ok(tokens.filter_map(|token| Signer::from_secret(&token, now)).collect())
}

/// The ConfigMap's data. Unrelated keys are kept, and signatures of removed tokens are dropped.
fn data(before: &Value, own: &str, signers: &[Signer]) -> Value {
    let is_theirs = |text: &&str| !text.is_empty() && !text.starts_with(MANAGED_MARKER);
    let theirs = before.get(KUBECONFIG).and_then(Value::as_str).filter(is_theirs);
    let text = theirs.unwrap_or(own).to_owned();
    let mut all = before.as_object().cloned().unwrap_or_default();
    all.retain(|name, _| !name.starts_with(SIGNATURE));
    for signer in signers {
        all.insert(format!("{SIGNATURE}{}", signer.id), signer.sign(&text).into());
    }
    all.insert(KUBECONFIG.to_owned(), text.into());
    Value::Object(all)
}

fn kubeconfig(address: SocketAddr, ca_bundle: &str) -> String {
    let ca_bundle = STANDARD.encode(ca_bundle);
    format!(
        "{MANAGED_MARKER}apiVersion: v1\nkind: Config\nclusters:\n- name: \"\"\n  cluster:\n    certificate-authority-data: {ca_bundle}\n    \
         server: https://{address}\ncontexts: null\ncurrent-context: \"\"\npreferences: {{}}\nusers: null\n"
    )
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    fn token(id: &str, changed: &[(&str, &str)]) -> Secret {
        let usual = [("token-id", id), ("token-secret", "0123456789abcdef"), ("usage-bootstrap-signing", "true")];
        let data = usual.iter().chain(changed).map(|(name, value)| (str::to_owned(name), ByteString((*value).into())));
        let mut token = Secret { data: Some(data.collect()), ..Secret::default() };
        token.metadata.name = Some(format!("bootstrap-token-{id}"));
        token
    }

    #[test]
    fn signatures_match_upstream() {
        let signer = Signer { id: "joshua".into(), secret: "my voice is my passcode".into(), expiration: None };
        assert_eq!(
            signer.sign("Hello from the other side. I must have called a thousand times."),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..VShe2taLd-YTrmWuRkcL_8QTNDHYxQIEBsAYYiIj1_8"
        );
    }

    #[test]
    fn only_valid_signing_tokens_sign() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let signs = |changed: &[(&str, &str)]| Signer::from_secret(&token("abcdef", changed), now).is_some();
        assert!(signs(&[]) && signs(&[("expiration", "2026-01-01T00:00:01Z")]));
        assert!(!signs(&[("expiration", "2026-01-01T00:00:00Z")]), "it has ended");
        assert!(!signs(&[("expiration", "soon")]));
        assert!(!signs(&[("usage-bootstrap-signing", "false")]));
        assert!(!signs(&[("token-secret", "")]));
        assert!(!signs(&[("token-id", "other0")]), "not the one that its name says");
    }

    #[test]
    fn keeps_and_signs_an_administrators_kubeconfig() {
        let signer = Signer { id: "abcdef".into(), secret: "0123456789abcdef".into(), expiration: None };
        let own = kubeconfig(([192, 0, 2, 1], 6443).into(), "pem");
        assert!(own.contains("\n    server: https://192.0.2.1:6443\n"), "{own}");
        let first = data(&Value::Null, &own, std::slice::from_ref(&signer));
        assert_eq!((&first["kubeconfig"], &first["jws-kubeconfig-abcdef"]), (&json!(own), &json!(signer.sign(&own))));
        let moved = kubeconfig(([192, 0, 2, 2], 6443).into(), "pem");
        assert_eq!(
            data(&first, &moved, &[]),
            json!({"kubeconfig": moved}),
            "the token is gone, and the server elsewhere"
        );
        let theirs = json!({"kubeconfig": "theirs", "note": "x", "jws-kubeconfig-gone00": "y"});
        let signed = data(&theirs, &own, std::slice::from_ref(&signer));
        assert_eq!(
            signed,
            json!({"kubeconfig": "theirs", "note": "x", "jws-kubeconfig-abcdef": signer.sign("theirs")})
        );
    }
}
