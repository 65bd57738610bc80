//! Registry credentials in the kubelet directory, which all pods of the node may use. They are read for each pull, so a
//! change needs no restart.

use std::io;
use std::path::Path;

use runtime::Auth;
use tokio::io::AsyncReadExt;

use super::{Credential, pull_authorization, secrets};

const MAX_FILE_BYTES: u64 = 1 << 20;

/// Adds the node's credentials for `image` after those of the pod's Secrets, and before anonymous access.
pub(super) async fn added_to(of_pod: &[Credential], directory: &Path, image: &str) -> Vec<Credential> {
    let mut all = of_pod.to_vec();
    for auth in secrets::select(image, load(directory).await) {
        let grants = pull_authorization::grants_for(&auth, None);
        all.push((auth, grants));
    }

    all.sort_by_key(|(auth, _)| *auth == Auth::Anonymous);
    all
}

/// As in the kubelet, only the first valid file counts.
async fn load(directory: &Path) -> secrets::Keyring {
    for name in ["config.json", secrets::LEGACY_NAME] {
        let path = directory.join(name);
        match read(&path, name).await {
            Ok(keyring) => return keyring,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => tracing::warn!(path = %path.display(), %error, "cannot read registry credentials"),
        }
    }
    secrets::Keyring::new()
}

async fn read(path: &Path, name: &str) -> io::Result<secrets::Keyring> {
    let file = tokio::fs::File::open(path).await?;
    let mut json = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut json).await?;

    secrets::parse(name, &json).ok_or_else(|| io::Error::other("the file must be a JSON object of at most 1 MiB"))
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
}
