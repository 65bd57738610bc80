//! Loads the file that `--encryption-provider-config` names.

use crate::cli::encryption::EncryptionArgs;
use anyhow::Context;
use apiserver::EncryptionConfiguration;

/// Reads the file, if there is one.
pub(super) fn resolve(args: EncryptionArgs) -> anyhow::Result<EncryptionConfiguration> {
    let Some(path) = args.encryption_provider_config else { return Ok(EncryptionConfiguration::default()) };
    let read = || anyhow::Ok(EncryptionConfiguration::parse(&crate::config::text(&path)?)?);
    read().with_context(|| format!("--encryption-provider-config {}", path.display()))
}
