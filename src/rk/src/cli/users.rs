//! Flags of `rk user`.

use super::KubeconfigArgs;
use super::confirmation::Confirmation;
use admin::ListFormat;
use admin::users::{AddOptions, CredentialFlags, QuotaFlags, UserName, Users};
use clap::{Args, Subcommand};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, Args)]
pub(crate) struct UserArgs {
    #[command(subcommand)]
    command: UserCommand,
}

#[derive(Debug, Subcommand)]
enum UserCommand {
    /// Give each user a namespace with quotas and a kubeconfig, or change the quotas of existing users
    Add(Box<AddArgs>),
    /// List the users and their quotas
    Ls {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Output format
        #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
        output: ListFormat,
    },
    /// Print a new kubeconfig for a user
    Kubeconfig {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Name of the user
        name: UserName,
        /// Make all earlier kubeconfigs of this user invalid
        #[arg(long)]
        revoke: bool,
        #[command(flatten)]
        credentials: CredentialArgs,
    },
    /// Revoke a user's access and stop the user's pods; the data is kept
    Remove {
        #[command(flatten)]
        api: KubeconfigArgs,
        /// Name of the user
        name: UserName,
        /// Also delete the user's namespace and the data of its volumes
        #[arg(long)]
        delete_data: bool,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

#[derive(Debug, Args)]
struct AddArgs {
    #[command(flatten)]
    api: KubeconfigArgs,
    /// Names of the users, which are also the names of their namespaces
    #[arg(required = true)]
    names: Vec<UserName>,
    /// Quota for the CPU requests of a user's pods [default for a new user: 4]
    #[arg(long, value_name = "CORES")]
    cpu: Option<String>,
    /// Quota for the memory limits of a user's pods [default for a new user: 16Gi]
    #[arg(long, value_name = "SIZE")]
    memory: Option<String>,
    /// Quota for each kind of GPU in the cluster [default for a new user: 0]
    #[arg(long, value_name = "COUNT")]
    gpus: Option<u32>,
    /// Quota for the sizes of a user's PVCs [default for a new user: 50Gi]
    #[arg(long, value_name = "SIZE")]
    storage: Option<String>,
    /// Another entry of the ResourceQuota, such as pods=30; can be repeated
    #[arg(long, value_name = "RESOURCE=QUANTITY")]
    quota: Vec<String>,
    /// Create a read-only PVC for the shared volume that this StorageClass offers; can be repeated
    #[arg(long, value_name = "STORAGECLASS")]
    dataset: Vec<String>,
    #[command(flatten)]
    credentials: CredentialArgs,
    /// Directory for the file NAME.kubeconfig of each new user
    #[arg(long, default_value = ".", value_name = "DIRECTORY")]
    output_dir: PathBuf,
    /// Print the objects as YAML, and change nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Debug, Args)]
struct CredentialArgs {
    /// URL of the API server in the user's kubeconfig [default: the virtual IP or a server's address]
    #[arg(long, value_name = "URL")]
    server: Option<String>,
    /// Time after which the user's kubeconfig expires
    #[arg(long, default_value = "365d", value_name = "DURATION", value_parser = host::duration::parse)]
    ttl: Duration,
}

impl From<CredentialArgs> for CredentialFlags {
    fn from(CredentialArgs { server, ttl }: CredentialArgs) -> Self {
        Self { server, ttl }
    }
}

impl UserArgs {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self.command {
            UserCommand::Add(args) => {
                let AddArgs {
                    api,
                    names,
                    cpu,
                    memory,
                    gpus,
                    storage,
                    quota,
                    dataset,
                    credentials,
                    output_dir,
                    dry_run,
                } = *args;
                let options = AddOptions {
                    names: names.into_iter().collect(),
                    quota: QuotaFlags { cpu, memory, gpus, storage, other: quota },
                    datasets: dataset,
                    credentials: credentials.into(),
                    output_dir: &output_dir,
                    dry_run,
                };
                Users::connect(&api.kubeconfig)?.add(options).await
            }
            UserCommand::Ls { api, output } => Users::connect(&api.kubeconfig)?.list(output).await,
            UserCommand::Kubeconfig { api, name, revoke, credentials } => {
                Users::connect(&api.kubeconfig)?.print_kubeconfig(&name, &credentials.into(), revoke).await
            }
            UserCommand::Remove { api, name, delete_data, confirmation } => {
                Users::connect(&api.kubeconfig)?.remove(&name, delete_data, confirmation.yes).await
            }
        }
    }
}
