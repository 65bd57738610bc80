//! Registry credentials in the kubelet directory, which all pods of the node may use. They are read for each pull, so a
//! change needs no restart.

use std::io;
use std::path::Path;

use runtime::Auth;
use tokio::io::AsyncReadExt;

use super::{Credential, pull_authorization, secrets};

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Adds the node's credentials for `image` after those of the pod's Secrets, and before anonymous access. A repeated
/// credential is left out, because a wrong password would count as another failed login.
pub(super) async fn added_to(of_pod: &[Credential], directory: &Path, image: &str) -> Vec<Credential> {
    let mut all = of_pod.to_vec();
    for auth in load(directory, image).await {
        let grants = pull_authorization::grants_for(&auth, None);
        all.push((auth, grants));
    }

    let mut distinct: Vec<Credential> = Vec::new();
    for (auth, grants) in all {
        if distinct.iter().all(|(earlier, _)| *earlier != auth) {
            distinct.push((auth, grants));
        }
    }

    distinct.sort_by_key(|(auth, _)| *auth == Auth::Anonymous);
    distinct
}

/// As in the kubelet, only the first valid file counts.
async fn load(directory: &Path, image: &str) -> Vec<Auth> {
    for name in ["config.json", secrets::LEGACY_NAME] {
        let path = directory.join(name);
        match read(&path, name, image).await {
            Ok(credentials) => return credentials,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(path = %path.display(), %error, "cannot read registry credentials"),
        }
    }
    Vec::new()
}

async fn read(path: &Path, name: &str, image: &str) -> io::Result<Vec<Auth>> {
    let file = tokio::fs::File::open(path).await?;
    let mut json = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut json).await?;

    let credentials = secrets::parse(name, &json, image).map(secrets::Keyring::into_credentials);
    credentials.ok_or_else(|| io::Error::other("the file must be a JSON object of at most 1 MiB"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn node_credentials_follow_pull_secrets_and_grant_access_to_all_pods() {
        let directory = tempfile::tempdir().unwrap();
        let of_pod: [Credential; 2] = [(Auth::Bearer("pod".into()), Vec::new()), (Auth::Anonymous, Vec::new())];

        for (name, json, username) in [
            (".dockercfg", r#"{"reg.lab": {"username": "old"}}"#, "old"),
            ("config.json", "{broken", "old"),
            ("config.json", r#"{"auths": {"reg.lab": {"username": "new"}}}"#, "new"),
        ] {
            std::fs::write(directory.path().join(name), json).unwrap();
            let auth = Auth::Basic { username: username.into(), password: String::new() };

            let all = added_to(&of_pod, directory.path(), "reg.lab/app:1").await;
            assert_eq!(all[1], (auth, vec![runtime::images::ANONYMOUS_MARK.to_owned()]), "{json}");
            assert_eq!(added_to(&of_pod, directory.path(), "other.lab/app:1").await, of_pod);
        }
    }

    #[tokio::test]
    async fn a_repeated_password_is_tried_once() {
        let directory = tempfile::tempdir().unwrap();
        std::fs::write(directory.path().join("config.json"), r#"{"auths": {"reg.lab": {"auth": "Yjp5"}}}"#).unwrap();
        let auth = Auth::Basic { username: "b".into(), password: "y".into() };
        let of_pod = ["first", "second"].map(|grant| (auth.clone(), vec![grant.to_owned()]));

        assert_eq!(added_to(&of_pod, directory.path(), "reg.lab/app:1").await, of_pod[..1]);
    }
}
