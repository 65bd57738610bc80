//! Flags for encryption at rest: those of the server, and `rk secrets-encrypt`, which follows k3s's command.

use super::KubeconfigArgs;
use super::heading;
use admin::secrets_encrypt::StatusFormat;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct EncryptionArgs {
    /// Path to an EncryptionConfiguration (apiserver.config.k8s.io/v1); must be the same on all servers. Without it,
    /// Secrets are encrypted with keys that the cluster generates
    #[arg(long, env = "RK_ENCRYPTION_PROVIDER_CONFIG", help_heading = heading::API_SERVER)]
    pub(crate) encryption_provider_config: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct SecretsEncryptArgs {
    #[command(subcommand)]
    pub(crate) command: SecretsEncryptCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum SecretsEncryptCommand {
    /// Show whether Secrets are encrypted, with which keys, and the progress of re-encryption
    Status {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = StatusFormat::Text)]
        output: StatusFormat,
    },
    /// Generate a new key, re-encrypt all Secrets with it, then remove the old key
    RotateKeys {
        #[command(flatten)]
        api: KubeconfigArgs,
    },
    /// Enable the encryption of Secrets after `disable`
    Enable {
        #[command(flatten)]
        api: KubeconfigArgs,
    },
    /// Store Secrets unencrypted, for example before a downgrade to a version that cannot decrypt them
    Disable {
        #[command(flatten)]
        api: KubeconfigArgs,
    },
}
