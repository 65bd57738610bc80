//! Decides whether a pod may use an image that is already present but that its registry might refuse. Pure.
//!
//! The runtime stores grants with each image that identify who it was pulled for: the pull secret's UID and name, which
//! survive credential rotation, and a digest of the credentials, which also matches a copy of the secret. An image
//! without grants was present before any pod requested it: it was imported, built here, pulled by hand, or pulled by an
//! older rk. Upstream calls such an image preloaded.

use k8s_openapi::api::core::v1::Secret;
use runtime::{Auth, ImageRecord, ImageRef};
use sha2::{Digest, Sha256};

use crate::config::ImageVerification;

/// The grant for a pull without pod credentials, which any pod on the node could repeat.
const ANONYMOUS_GRANT: &str = "*";

/// The grants for a pull with these credentials from this secret.
pub(super) fn grants_for(auth: &Auth, secret: Option<&Secret>) -> Vec<String> {
    let (Some(secret), false) = (secret, *auth == Auth::Anonymous) else { return vec![ANONYMOUS_GRANT.to_owned()] };
    let meta = &secret.metadata;
    let [uid, namespace, name] =
        [&meta.uid, &meta.namespace, &meta.name].map(|text| text.as_deref().unwrap_or_default());
    vec![format!("secret {uid} {namespace}/{name}"), format!("credentials {}", digest(auth))]
}

/// The proof of a grant that is sent to one node. It is useless on any other node.
pub fn proof(node: &str, grant: &str) -> String {
    hash(&[node, grant])
}

/// Whether a pod on another node may get an image from this node (`node`), given the `proofs` of its grants.
pub(crate) fn may_share(
    verification: &ImageVerification,
    image: &ImageRecord,
    name: &ImageRef,
    (node, proofs): (&str, &[&str]),
) -> bool {
    let granted = image.grants.get(&name.repository()).into_iter().flatten();
    let own: Vec<String> = granted.filter(|grant| proofs.contains(&proof(node, grant).as_str())).cloned().collect();
    may_use(verification, image, name, &own)
}

fn digest(auth: &Auth) -> String {
    let parts: [&str; 3] = match auth {
        Auth::Anonymous => ["", "", ""],
        Auth::Basic { username, password } => ["basic", username, password],
        Auth::IdentityToken(token) => ["identity", token, ""],
        Auth::Bearer(token) => ["bearer", token, ""],
    };
    hash(&parts)
}

fn hash(parts: &[&str]) -> String {
    let mut hasher = Sha256::new();
    for part in parts {
        // The length prefix keeps different inputs from hashing alike.
        hasher.update((part.len() as u64).to_le_bytes());
        hasher.update(part);
    }
    hasher.finalize().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Whether the pod may use the image without asking the registry. `own` has the grants of all of the pod's credentials
/// for the image.
pub(super) fn may_use(verification: &ImageVerification, image: &ImageRecord, name: &ImageRef, own: &[String]) -> bool {
    let preloaded = image.grants.is_empty() || is_preloaded_name(image, name);
    let trusted = match verification {
        ImageVerification::Never => true,
        ImageVerification::NotPreloaded => preloaded,
        ImageVerification::NotListed(list) => {
            preloaded && list.iter().any(|entry| is_listed(entry, &name.repository()))
        }
        ImageVerification::Always => false,
    };
    let granted = image.grants.get(&name.repository());
    trusted || granted.into_iter().flatten().any(|grant| grant == ANONYMOUS_GRANT || own.contains(grant))
}

/// Whether the image was imported or pulled by hand under this repository name. No pod pulled it from that repository,
/// though one may have pulled the same image from another registry.
fn is_preloaded_name(image: &ImageRecord, name: &ImageRef) -> bool {
    let repository = name.repository();
    let mut known = image.names.iter().chain(&image.repo_digests);
    !image.grants.contains_key(&repository)
        && known.any(|one| one.strip_prefix(&repository).is_some_and(|rest| rest.starts_with([':', '@'])))
}

/// An entry is a repository, or a prefix followed by `/*`.
fn is_listed(entry: &str, repository: &str) -> bool {
    match entry.strip_suffix("/*") {
        Some(above) => repository.strip_prefix(above).is_some_and(|rest| rest.starts_with('/')),
        None => entry == repository,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use jiff::Timestamp;
    use serde_json::json;

    fn image(grants: &[(&str, &[String])]) -> ImageRecord {
        ImageRecord {
            id: "sha256:1".into(),
            names: vec![],
            repo_digests: vec![],
            size: 0,
            config: runtime::ImageConfig::default(),
            diff_ids: vec![],
            shared: vec![],
            pinned: false,
            grants: grants.iter().map(|(repository, marks)| ((*repository).to_owned(), marks.to_vec())).collect(),
            added_at: Timestamp::UNIX_EPOCH,
        }
    }

    fn secret(uid: &str) -> Secret {
        serde_json::from_value(json!({"metadata": {"uid": uid, "namespace": "n", "name": "pull"}})).unwrap()
    }

    fn basic(password: &str) -> Auth {
        Auth::Basic { username: "u".into(), password: password.into() }
    }

    #[test]
    fn private_image_requires_the_same_secret_or_credentials() {
        let name: ImageRef = "reg.lab/team/app:1".parse().unwrap();
        let private = image(&[("reg.lab/team/app", &grants_for(&basic("p"), Some(&secret("1"))))]);
        let may = |own: &[String]| may_use(&ImageVerification::NotPreloaded, &private, &name, own);
        assert!(!may(&[]), "a pod without secrets");
        assert!(may(&grants_for(&basic("renewed"), Some(&secret("1")))), "the same secret");
        assert!(may(&grants_for(&basic("p"), Some(&secret("2")))), "a copy of it");
        assert!(!may(&grants_for(&basic("other"), Some(&secret("2")))));
        let elsewhere = "reg.lab/other/app:1".parse().unwrap();
        assert!(!may_use(&ImageVerification::NotPreloaded, &private, &elsewhere, &grants_for(&basic("p"), None)));
        assert!(may_use(&ImageVerification::Never, &private, &name, &[]));
    }

    #[test]
    fn proof_is_valid_only_on_one_node() {
        let name: ImageRef = "reg.lab/team/app:1".parse().unwrap();
        let own = grants_for(&basic("p"), Some(&secret("1")));
        let private = image(&[("reg.lab/team/app", &own)]);
        let may = |proofs: &[String]| {
            let proofs: Vec<&str> = proofs.iter().map(String::as_str).collect();
            may_share(&ImageVerification::NotPreloaded, &private, &name, ("here", &proofs))
        };
        assert!(may(&[proof("here", &own[1])]));
        assert!(!may(&[proof("there", &own[1])]), "seen on another node");
        assert!(!may(&own) && !may(&[]));
        assert!(may_share(&ImageVerification::NotPreloaded, &image(&[]), &name, ("here", &[])), "preloaded");
    }

    #[test]
    fn anonymously_pulled_image_is_available_to_all_pods() {
        let public = image(&[("reg.lab/app", &grants_for(&Auth::Anonymous, None))]);
        assert!(may_use(&ImageVerification::Always, &public, &"reg.lab/app:2".parse().unwrap(), &[]));
    }

    #[test]
    fn imported_name_stays_preloaded_after_pull_from_another_registry() {
        let private = image(&[("reg.lab/app", &grants_for(&basic("p"), Some(&secret("1"))))]);
        let both = ImageRecord { names: vec!["docker.io/library/a:1".into(), "reg.lab/app:1".into()], ..private };
        let may = |verification, name: &str| may_use(&verification, &both, &name.parse().unwrap(), &[]);
        assert!(may(ImageVerification::NotPreloaded, "a:1"));
        for name in ["reg.lab/app:1", "b:1", "other.lab/a:1"] {
            assert!(!may(ImageVerification::NotPreloaded, name), "{name}");
        }
        assert!(!may(ImageVerification::Always, "a:1"));
    }

    #[test]
    fn preloaded_images_follow_the_verification_policy() {
        let name: ImageRef = "reg.lab/team/app:1".parse().unwrap();
        let may = |verification: ImageVerification| may_use(&verification, &image(&[]), &name, &[]);
        let listed = |entry: &str| ImageVerification::NotListed(vec![entry.to_owned()]);
        assert!(may(ImageVerification::NotPreloaded) && !may(ImageVerification::Always));
        assert!(may(listed("reg.lab/team/app")) && may(listed("reg.lab/team/*")) && may(listed("reg.lab/*")));
        assert!(!may(listed("reg.lab/tea/*")) && !may(listed("reg.lab/team")));
    }
}
