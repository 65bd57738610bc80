//! `rk secrets-encrypt`: shows and changes encryption at rest through the local server's API.

use crate::member_command::{admin_post, admin_request};
use http::Method;
use membership::members::ENCRYPTION_PATH;
use membership::members::encryption::{EncryptionChange, EncryptionStatus};
use std::path::Path;

/// The output format of [`status`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum StatusFormat {
    Text,
    Json,
}

/// Prints the state of encryption at rest.
pub async fn status(kubeconfig: &Path, output: StatusFormat) -> anyhow::Result<()> {
    let status: EncryptionStatus = admin_request(kubeconfig, Method::GET, ENCRYPTION_PATH).await?;
    match output {
        StatusFormat::Text => print!("{}", text(&status)),
        StatusFormat::Json => println!("{}", serde_json::to_string_pretty(&status)?),
    }
    Ok(())
}

/// Creates a new key and re-encrypts all Secrets with it.
pub async fn rotate_keys(kubeconfig: &Path) -> anyhow::Result<()> {
    admin_post(kubeconfig, ENCRYPTION_PATH, &EncryptionChange::Rotate).await?;
    println!("keys rotated, reencryption started: `rk secrets-encrypt status` shows when it is done");
    Ok(())
}

/// Turns encryption at rest on.
pub async fn enable(kubeconfig: &Path) -> anyhow::Result<()> {
    admin_post(kubeconfig, ENCRYPTION_PATH, &EncryptionChange::Enable).await?;
    println!("secrets-encryption enabled: `rk secrets-encrypt status` shows when all Secrets are encrypted");
    Ok(())
}

/// Turns encryption at rest off.
pub async fn disable(kubeconfig: &Path) -> anyhow::Result<()> {
    admin_post(kubeconfig, ENCRYPTION_PATH, &EncryptionChange::Disable).await?;
    println!("secrets-encryption disabled: `rk secrets-encrypt status` shows when all Secrets are decrypted");
    Ok(())
}

/// The first lines match k3s's output, which scripts parse.
fn text(status: &EncryptionStatus) -> String {
    let enabled = if status.enabled { "Enabled" } else { "Disabled" };
    let stage = if status.written { "reencrypt_finished" } else { "reencrypt_active" };
    let hashes = match status.differing.as_slice() {
        [] => "All hashes match".to_owned(),
        names => format!("hash does not match that of {}", names.join(", ")),
    };
    let mut text = format!(
        "Encryption Status: {enabled}\nCurrent Rotation Stage: {stage}\nServer Encryption Hashes: {hashes}\n\n\
         Active  Key Type     Name\n------  --------     ----\n"
    );
    for (at, name) in status.keys.iter().enumerate() {
        let active = if at == 0 && status.enabled && !status.by_file { '*' } else { ' ' };
        text.push_str(&format!(" {active}      AES-256-GCM  {name}\n"));
    }
    for key in &status.own {
        let active = if key.writes { '*' } else { ' ' };
        text.push_str(&format!(" {active}      {:<11}  {}\n", kind(&key.form), key.name));
    }
    if status.by_file {
        text.push_str(
            "\nSecrets are encrypted according to --encryption-provider-config, not with the cluster's keys \
             (rk-…).\n",
        );
    }
    if status.unreadable > 0 {
        let objects = if status.unreadable == 1 { "object" } else { "objects" };
        text.push_str(&format!(
            "\n{} {objects} cannot be decrypted: see the server's log for the names.\n",
            status.unreadable
        ));
    }
    text
}

/// k3s's name for an encryption provider.
fn kind(form: &str) -> &str {
    match form {
        "aescbc" => "AES-CBC",
        "aesgcm" => "AES-GCM",
        "secretbox" => "XSalsa20-POLY1305",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use membership::members::encryption::FileKey;

    #[test]
    fn status_output_matches_k3s() {
        let keys = vec!["rk-2".to_owned(), "rk-1".to_owned()];
        let mut status = EncryptionStatus {
            enabled: true,
            written: false,
            keys,
            by_file: false,
            prints: Vec::new(),
            own: Vec::new(),
            differing: Vec::new(),
            unreadable: 0,
        };
        let told = text(&status);
        assert!(told.starts_with("Encryption Status: Enabled\nCurrent Rotation Stage: reencrypt_active\n"), "{told}");
        assert!(told.ends_with(" *      AES-256-GCM  rk-2\n        AES-256-GCM  rk-1\n"), "{told}");
        status = EncryptionStatus { enabled: false, written: true, differing: vec!["b".into()], ..status };
        let told = text(&status);
        assert!(told.contains("Disabled") && told.contains("finished") && told.contains("that of b"), "{told}");
        assert!(!told.contains('*'), "{told}");
        status = EncryptionStatus { enabled: true, by_file: true, ..status };
        let told = text(&status);
        assert!(!told.contains('*') && told.ends_with("not with the cluster's keys (rk-…).\n"), "{told}");
        let own = |name: &str, writes| FileKey { form: "aescbc".into(), name: name.into(), writes };
        status.own = vec![own("mine", true), own("old", false)];
        let told = text(&status);
        assert!(told.contains("\n *      AES-CBC      mine\n        AES-CBC      old\n"), "{told}");
        let told = text(&EncryptionStatus { unreadable: 3, ..status });
        assert!(told.contains("\n3 objects cannot be decrypted"), "{told}");
    }
}
