//! Decides whether a pod may use an image that is already present but that its registry might refuse. Pure.
//!
//! The runtime stores grants with each image that identify who it was pulled for: the pull secret's UID and name, which
//! survive credential rotation, and a digest of the credentials, which also matches a copy of the secret. A preloaded image
//! was imported, built here, pulled by hand, or pulled by a release that stored no grants.
//!
//! `NAME@ID` finds an image under any name. So every decision is about the repositories that the image itself has.

use k8s_openapi::api::core::v1::Secret;
use runtime::images::{ANONYMOUS_MARK, PRELOADED_MARK};
use runtime::{Auth, ImageRecord, ImageRef};
use sha2::{Digest, Sha256};

use crate::config::ImageVerification;

/// Images in this domain are built or imported on the node. They are not pulled again, whatever the pull policy.
pub(super) const LOCAL_IMAGE_DOMAIN: &str = "rk.local";

/// The grants for a pull with these credentials from this secret.
pub(super) fn grants_for(auth: &Auth, secret: Option<&Secret>) -> Vec<String> {
    let (Some(secret), false) = (secret, *auth == Auth::Anonymous) else { return vec![ANONYMOUS_MARK.to_owned()] };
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
    // Any node can send the mark of preloaded images, so it is no credential.
    let granted = image.grants.get(&name.repository()).into_iter().flatten().filter(|grant| *grant != PRELOADED_MARK);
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
    let repository = name.repository();
    let is_preloaded = image.is_preloaded_in(&repository);

    let is_trusted = match verification {
        ImageVerification::Never => true,
        _ if is_preloaded && name.domain() == LOCAL_IMAGE_DOMAIN => true,
        ImageVerification::NotPreloaded => is_preloaded || is_nameless_import(image),
        ImageVerification::NotListed(list) => is_preloaded && list.iter().any(|entry| is_listed(entry, &repository)),
        ImageVerification::Always => false,
    };

    let mut grants = image.grants.get(&repository).into_iter().flatten();
    is_trusted || grants.any(|grant| grant == ANONYMOUS_MARK || own.contains(grant))
}

/// Whether the pod may use the image under any of its names, and therefore read its layers.
pub(super) fn may_use_layers(verification: &ImageVerification, image: &ImageRecord, own: &[String]) -> bool {
    image.repository_names().iter().any(|name| may_use(verification, image, name, own))
}

/// Only `NAME@ID` can refer to an image that was imported without a name, or whose name has moved to a newer import.
fn is_nameless_import(image: &ImageRecord) -> bool {
    image.names.is_empty() && image.repo_digests.is_empty() && image.grants.is_empty()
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
    fn the_mark_of_preloaded_images_is_no_credential() {
        let name: ImageRef = "reg.lab/app:1".parse().unwrap();
        let preloaded = image(&[("reg.lab/app", &[PRELOADED_MARK.to_owned()])]);
        let proof = proof("here", PRELOADED_MARK);

        assert!(!may_share(&ImageVerification::Always, &preloaded, &name, ("here", &[&proof])));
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
    fn an_id_under_another_name_gives_no_access() {
        let grants = grants_for(&basic("p"), Some(&secret("1")));
        let private = ImageRecord { names: vec!["reg.lab/app:1".into()], ..image(&[("reg.lab/app", &grants)]) };
        let imported = ImageRecord { names: vec!["reg.lab/app:1".into()], ..image(&[]) };
        let listed = ImageVerification::NotListed(vec!["listed.lab/*".to_owned()]);

        for repository in ["rk.local/anything", "listed.lab/app"] {
            let name: ImageRef = format!("{repository}@sha256:{}", "1".repeat(64)).parse().unwrap();
            for verification in [&ImageVerification::NotPreloaded, &ImageVerification::Always, &listed] {
                assert!(!may_use(verification, &private, &name, &[]), "{name}");
                assert!(!may_use(verification, &imported, &name, &[]), "{name}");
            }
            assert!(may_use(&ImageVerification::NotPreloaded, &image(&[]), &name, &[]), "an import without a name");
        }
    }

    #[test]
    fn a_local_name_is_exempt_only_if_the_image_was_preloaded_under_it() {
        let name: ImageRef = "rk.local/app:1".parse().unwrap();
        let grants = grants_for(&basic("p"), Some(&secret("1")));
        let built = ImageRecord { names: vec![name.to_string()], ..image(&[]) };
        let pulled = ImageRecord { names: vec![name.to_string()], ..image(&[("rk.local/app", &grants)]) };

        assert!(may_use(&ImageVerification::Always, &built, &name, &[]));
        assert!(!may_use(&ImageVerification::NotPreloaded, &pulled, &name, &[]));
    }

    #[test]
    fn layers_follow_the_same_rules_as_their_image() {
        let grants = grants_for(&basic("p"), Some(&secret("1")));
        let private = ImageRecord { names: vec!["reg.lab/app:1".into()], ..image(&[("reg.lab/app", &grants)]) };
        let imported = ImageRecord { names: vec!["reg.lab/app:1".into()], ..image(&[]) };

        assert!(may_use_layers(&ImageVerification::NotPreloaded, &private, &grants));
        assert!(!may_use_layers(&ImageVerification::NotPreloaded, &private, &[ANONYMOUS_MARK.to_owned()]));
        assert!(may_use_layers(&ImageVerification::NotPreloaded, &imported, &[]));
        assert!(!may_use_layers(&ImageVerification::Always, &imported, &[]));
    }

    #[test]
    fn preloaded_images_follow_the_verification_policy() {
        let name: ImageRef = "reg.lab/team/app:1".parse().unwrap();
        let imported = ImageRecord { names: vec![name.to_string()], ..image(&[]) };
        let may = |verification: ImageVerification| may_use(&verification, &imported, &name, &[]);
        let listed = |entry: &str| ImageVerification::NotListed(vec![entry.to_owned()]);
        assert!(may(ImageVerification::NotPreloaded) && !may(ImageVerification::Always));
        assert!(may(listed("reg.lab/team/app")) && may(listed("reg.lab/team/*")) && may(listed("reg.lab/*")));
        assert!(!may(listed("reg.lab/tea/*")) && !may(listed("reg.lab/team")));
    }
}
