//! Flags of encryption at rest: what a server is told, and `rk secrets-encrypt`, spelled as k3s users know it.

use super::MemberApi;
use super::heading;
use admin::secrets_encrypt::StatusForm;
use clap::{Args, Subcommand};
use std::path::PathBuf;

#[derive(Debug, Args)]
pub(crate) struct EncryptionArgs {
    /// EncryptionConfiguration (apiserver.config.k8s.io/v1) with resources to encrypt and keys for them, the same on all
    /// servers. Without it Secrets are encrypted, with keys of the cluster's own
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
    /// Show whether Secrets are encrypted in the store, with which keys, and whether all of them are already
    Status {
        #[command(flatten)]
        api: MemberApi,
        /// Form of the answer
        #[arg(short, long, value_enum, default_value_t = StatusForm::Text)]
        output: StatusForm,
    },
    /// Make a new key for all servers, and write every Secret anew with it; the old key goes when that is done
    RotateKeys {
        #[command(flatten)]
        api: MemberApi,
    },
    /// Encrypt Secrets again, after `disable`
    Enable {
        #[command(flatten)]
        api: MemberApi,
    },
    /// Store Secrets as they are, such as before going back to a version that cannot decrypt
    Disable {
        #[command(flatten)]
        api: MemberApi,
    },
}
