//! The ConfigMap `cluster-info` in `kube-public`: where the API is and which authorities to believe, for machines that know a
//! bootstrap token and nothing else, as `kubeadm join` does. It is signed with each token whose Secret allows it, as upstream's
//! bootstrap signer does: whoever has a token can tell that nobody has changed the answer on its way.
//!
//! Kept by the server whose store leads, after each change of a token or of what it says, and when a token ends.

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

use crate::{admission::Api, plain::keys, tasks::writer::Writer};

const NAMESPACE: &str = "kube-public";
const NAME: &str = "cluster-info";
const KUBECONFIG: &str = "kubeconfig";
/// The token's id follows.
const SIGNATURE: &str = "jws-kubeconfig-";
const TOKEN: &str = "bootstrap.kubernetes.io/token";
/// What rk writes begins with this. Anything else, such as the address of a balancer, is an administrator's, and is signed as it is.
const OURS: &str = "# Kept by rk. Without this line, rk signs what is here and does not change it.\n";
const PAUSE: Duration = Duration::from_secs(5);

/// Keeps it up until the server stops.
pub(crate) async fn run(api: Arc<Api>) {
    let mut secrets = match api.hub.kind("secrets") {
        Ok(secrets) => secrets.changes(),
        Err(error) => return tracing::error!(%error, "cannot watch bootstrap tokens"),
    };
    let (mut trusted, mut address) = (api.trusted.subscribe(), api.advertise.subscribe());
    loop {
        let key = keys::object("configmaps", NAMESPACE, NAME);
        // Opened before the map is read.
        let watch = WatchRequest { key, end: None, from: 0, prev_kv: false };
        let Ok(mut own) = api.config.store.watch(watch) else { return };
        let wait = look(&api).await;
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

/// Says when to look again, if nothing changes before.
async fn look(api: &Arc<Api>) -> Option<Duration> {
    once(api, Timestamp::now()).await.unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot write what new machines are told of the cluster");
        Some(PAUSE)
    })
}

/// Writes it where it is not as it should be; says when a token ends.
async fn once(api: &Arc<Api>, now: Timestamp) -> Result<Option<Duration>, Status> {
    let signers = signers(api, now)?;
    let own = kubeconfig(*api.advertise.borrow(), &api.trusted.borrow());
    let object =
        json!({"metadata": {"name": NAME, "namespace": NAMESPACE}, "data": data(&Value::Null, &own, &signers)});
    let complete = |object: &mut Value, _: &Value| {
        object["data"] = data(&object["data"], &own, &signers);
        true
    };
    Writer::new(api).ensure_own("v1", "configmaps", object, complete).await?;
    let first = signers.iter().filter_map(|signer| signer.end).min();
    Ok(first.map(|end| Duration::try_from(end.duration_since(now)).unwrap_or(PAUSE)))
}

/// A token that signs.
struct Signer {
    id: String,
    secret: String,
    end: Option<Timestamp>,
}

impl Signer {
    /// Nothing where the token is not for this, or has ended.
    fn of(token: &Secret, now: Timestamp) -> Option<Signer> {
        let text = |name: &str| secrets::text(token, name).unwrap_or_default().to_owned();
        let (id, secret, end) = (text("token-id"), text("token-secret"), text("expiration"));
        let is_whole = !id.is_empty() && !secret.is_empty();
        let is_named = token.metadata.name.as_deref() == Some(format!("bootstrap-token-{id}").as_str());
        if !is_whole || !is_named || text("usage-bootstrap-signing") != "true" {
            return None;
        }
        let end = match end.as_str() {
            "" => None,
            end => Some(end.parse::<Timestamp>().ok().filter(|end| *end > now)?),
        };
        Some(Signer { id, secret, end })
    }

    /// A JSON Web Signature without its middle part, which is the text itself.
    fn sign(&self, text: &str) -> String {
        let header = URL_SAFE_NO_PAD.encode(json!({"alg": "HS256", "kid": self.id}).to_string());
        let signed = format!("{header}.{}", URL_SAFE_NO_PAD.encode(text));
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.secret.as_bytes());
        format!("{header}..{}", URL_SAFE_NO_PAD.encode(hmac::sign(&key, signed.as_bytes())))
    }
}

fn signers(api: &Api, now: Timestamp) -> Result<Vec<Signer>, Status> {
    let secrets = api.hub.kind("secrets")?;
    let Some(position) = secrets.projector().position("type") else { return Ok(Vec::new()) };
    let tokens = secrets.list("kube-system", |entry| {
        let is_token = entry.projection.fields.get(position).is_some_and(|kind| &**kind == TOKEN);
        is_token && !entry.projection.terminating && !entry.lost
    });
    let tokens = tokens.entries.iter().filter_map(|entry| entry.typed::<Secret>().ok());
    Ok(tokens.filter_map(|token| Signer::of(&token, now)).collect())
}

/// The map's entries: those of others stay, and signatures go with their tokens.
fn data(before: &Value, own: &str, signers: &[Signer]) -> Value {
    let is_theirs = |text: &&str| !text.is_empty() && !text.starts_with(OURS);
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

fn kubeconfig(address: SocketAddr, authorities: &str) -> String {
    let authorities = STANDARD.encode(authorities);
    format!(
        "{OURS}apiVersion: v1\nkind: Config\nclusters:\n- name: \"\"\n  cluster:\n    certificate-authority-data: {authorities}\n    \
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
    fn signatures_are_upstreams() {
        let signer = Signer { id: "joshua".into(), secret: "my voice is my passcode".into(), end: None };
        assert_eq!(
            signer.sign("Hello from the other side. I must have called a thousand times."),
            "eyJhbGciOiJIUzI1NiIsImtpZCI6Impvc2h1YSJ9..VShe2taLd-YTrmWuRkcL_8QTNDHYxQIEBsAYYiIj1_8"
        );
    }

    #[test]
    fn tokens_sign_that_are_for_it_and_hold() {
        let now: Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        let signs = |changed: &[(&str, &str)]| Signer::of(&token("abcdef", changed), now).is_some();
        assert!(signs(&[]) && signs(&[("expiration", "2026-01-01T00:00:01Z")]));
        assert!(!signs(&[("expiration", "2026-01-01T00:00:00Z")]), "it has ended");
        assert!(!signs(&[("expiration", "soon")]));
        assert!(!signs(&[("usage-bootstrap-signing", "false")]));
        assert!(!signs(&[("token-secret", "")]));
        assert!(!signs(&[("token-id", "other0")]), "not the one that its name says");
    }

    #[test]
    fn an_administrators_text_stays_and_is_signed() {
        let signer = Signer { id: "abcdef".into(), secret: "0123456789abcdef".into(), end: None };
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
