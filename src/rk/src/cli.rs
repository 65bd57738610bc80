//! The command line: subcommands and their flags. Values are raw here; `config` validates and resolves them.

pub(crate) mod agent;
pub(crate) mod audit;
pub(crate) mod authentication;
mod backup_restore;
pub(crate) mod backups;
pub(crate) mod certificates;
pub(crate) mod check;
mod completion;
pub(crate) mod component_files;
pub(crate) mod confirmation;
pub(crate) mod crictl;
pub(crate) mod dashboard;
mod dispatch;
mod durations;
pub(crate) mod encryption;
pub(crate) mod gpu;
mod heading;
mod help;
mod hints;
pub(crate) mod images;
pub(crate) mod kill_all;
#[cfg(test)]
mod manual;
pub(crate) mod members;
pub(crate) mod migrate;
pub(crate) mod net_why;
pub(crate) mod node_flags;
pub(crate) mod nodes;
mod options;
pub(crate) mod server;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod support_bundle;
pub(crate) mod tokens;
pub(crate) mod top;
pub(crate) mod upgrades;
pub(crate) mod users;
pub(crate) mod volumes;

use crate::addons::demo_app;
use crate::config::{self, AgentConfig, ServerConfig};
use crate::process::logging;
use crate::supervisor;
use anyhow::Context as _;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use futures::future::LocalBoxFuture;
use host::ExitAction;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::LazyLock;

/// What `rk --version` prints after the name. The installer reads the first word.
static VERSION: LazyLock<String> = LazyLock::new(|| {
    let (version, commit) = (upgrade::machine::version(), env!("RK_SHORT_COMMIT"));
    format!("{version} (commit {commit}, Kubernetes v{})", host::KUBERNETES_VERSION)
});

#[derive(Debug, Parser)]
#[command(name = "rk", version = VERSION.as_str(), about = "A whole Kubernetes cluster in one executable", propagate_version = true)]
#[command(args_override_self = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a server: the control plane and, by default, a node
    Server(Box<server::ServerArgs>),
    /// Run an agent: join this host to a cluster as a worker node
    Agent(Box<agent::AgentArgs>),
    /// Check the cluster's health and suggest fixes
    Status(status::StatusArgs),
    /// Chart the resource usage of nodes, pods and namespaces over the last days
    Top(top::TopArgs),
    /// Run the built-in kubectl (a symlink named kubectl does the same)
    #[command(disable_help_flag = true)]
    Kubectl {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Check that this host meets rk's requirements
    Check(check::CheckArgs),
    /// Print the dashboard's URL and a temporary administrator token
    Dashboard(dashboard::DashboardArgs),
    /// Manage container images on this node or on all nodes
    Images(images::ImagesArgs),
    /// Inspect pods, containers and logs on this node, without the API server
    Crictl(Box<crictl::CrictlArgs>),
    /// Upgrade all machines of the cluster, or roll an upgrade back
    Upgrade(Box<upgrades::UpgradeArgs>),
    /// Back up and restore the cluster state and the data of local volumes
    Backup(Box<backups::BackupArgs>),
    /// Write logs, status, configuration and events to one archive, without secrets
    SupportBundle(support_bundle::SupportBundleArgs),
    /// Save, list, restore and delete snapshots of the cluster state, without the data of volumes
    Snapshot(Box<snapshot::SnapshotArgs>),
    /// Add, list and remove users, each with a namespace and quotas
    User(users::UserArgs),
    /// Print, create and rotate join tokens
    Token(tokens::TokenArgs),
    /// Manage the cluster's servers, or recover from a loss of quorum
    Member(members::MemberArgs),
    /// Check and rotate certificates and the cluster CA
    Certificate(certificates::CertificateArgs),
    /// Manage the encryption of Secrets at rest
    SecretsEncrypt(encryption::SecretsEncryptArgs),
    /// Import objects and local volumes from k3s
    Migrate(migrate::MigrateArgs),
    /// Revoke a node's access to the cluster, or allow it to join again
    Node(nodes::NodeCommandArgs),
    /// List, move, convert and repair local and replicated volumes
    Volume(volumes::VolumeArgs),
    /// Debug NetworkPolicies
    Net(net_why::NetArgs),
    /// List, monitor and test NVIDIA GPUs, or generate a CDI specification
    Gpu(gpu::GpuArgs),
    /// Kill all containers of rk on this host and remove its mounts, interfaces, nftables table and cgroups; data is kept
    KillAll(kill_all::KillAllArgs),
    /// If the host is shutting down, stop the replicated volumes that rk has left running (used by the service files)
    #[command(hide = true)]
    ShutdownHook,
    /// Print a completion script for a shell
    Completion {
        /// The shell
        shell: completion::Shell,
    },
    /// Print the version of this executable, and the Kubernetes version that it implements
    Version,
    /// Print the completions of the last word (used by the completion scripts)
    #[command(name = "__complete", hide = true)]
    Complete { words: Vec<String> },
    /// Write a man page for each command to a directory (used to build packages)
    #[command(hide = true)]
    ManPages { directory: PathBuf },
    /// Serve a page that shows the pod's name, node and IP address (used by --demo)
    #[command(hide = true)]
    Hello(HelloArgs),
}

#[derive(Debug, Args)]
pub(crate) struct KubeconfigArgs {
    /// Path to the administrator's kubeconfig
    #[arg(long, env = "KUBECONFIG", default_value = "/etc/rk/rk.yaml")]
    pub(crate) kubeconfig: PathBuf,
    /// Kubeconfig context to use [default: the current context]
    #[arg(id = "context", long = "context", value_name = "NAME")]
    _context: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct HelloArgs {
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0:8080")]
    pub(crate) listen: SocketAddr,
}

/// Parses the arguments. Flags and environment variables take precedence over the configuration file.
pub(crate) fn parse(args: Vec<OsString>) -> anyhow::Result<Command> {
    let command = help::with_groups(Cli::command());
    let args = config::file::merge(&command, args)?;
    let matches = match command.try_get_matches_from(&args) {
        Ok(matches) => matches,
        Err(error) => hints::replace(Cli::command(), &args, error).exit(),
    };
    select_cluster(&matches);

    Ok(Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).command)
}

/// Applies `--context` for all commands, so that none can accept the flag and ignore it.
fn select_cluster(matches: &ArgMatches) {
    if let Some((_, subcommand)) = matches.subcommand() {
        return select_cluster(subcommand);
    }

    let Ok(Some(path)) = matches.try_get_one::<PathBuf>("kubeconfig") else { return };
    membership::kubeconfig::select_context(matches.get_one::<String>("context").cloned());
    if matches.value_source("kubeconfig") == Some(ValueSource::DefaultValue) {
        membership::kubeconfig::warn_if_kubectl_differs(path);
    }
}

/// Call it with a valid configuration, so that an error in the flags does not count as a crash of a new version.
async fn run_service(
    data_dir: PathBuf,
    service: LocalBoxFuture<'_, anyhow::Result<ExitAction>>,
) -> anyhow::Result<ExitAction> {
    // During the startup, a signal's default action ends the process. PID 1 has no default actions.
    if std::process::id() == 1 {
        crate::process::stop::listen()?;
    }

    Box::pin(upgrade::machine::with_probation(&data_dir, service)).await
}

impl Command {
    pub(crate) async fn run(self) -> anyhow::Result<ExitAction> {
        if !matches!(self, Self::Server(_) | Self::Agent(_)) {
            host::terminal::exit_on_broken_pipe();
        }
        match self {
            Self::Server(mut args) => {
                logging::start(args.node.verbose, args.node.log_format)?;
                if !args.witness && Box::pin(backup_restore::apply_pending(&mut args)).await? {
                    return Ok(ExitAction::Restart);
                }
                config::k3s::warn_about_k3s_variables();
                if args.witness {
                    let config = config::witness::WitnessConfig::resolve(*args)?;
                    return run_service(config.options.data_dir.clone(), Box::pin(supervisor::witness::run(config)))
                        .await;
                }
                let config = ServerConfig::resolve(*args)?;
                return run_service(config.data_dir.clone(), Box::pin(supervisor::server::run(config))).await;
            }
            Self::Agent(args) => {
                logging::start(args.node.verbose, args.node.log_format)?;
                config::k3s::warn_about_k3s_variables();
                let config = AgentConfig::resolve(*args)?;
                return run_service(config.node.data_dir.clone(), Box::pin(supervisor::agent::run(config))).await;
            }
            Self::Status(args) => return Box::pin(admin::status::run(args.into())).await,
            Self::Top(args) => Box::pin(admin::top::run(args.into())).await?,
            // `main` handles `rk kubectl` before parsing, unless another argument comes first.
            Self::Kubectl { args } => {
                let typed = args.join(std::ffi::OsStr::new(" "));
                anyhow::bail!("kubectl must be the first argument; run: rk kubectl {}", typed.display())
            }
            Self::Check(args) => dispatch::check(args)?,
            Self::Dashboard(args) => Box::pin(crate::web::dashboard::token::run(args)).await?,
            Self::Images(args) => Box::pin(dispatch::images(args)).await?,
            Self::Crictl(args) => return Box::pin(dispatch::crictl(*args)).await,
            Self::Upgrade(args) => return Box::pin(args.run()).await,
            Self::Backup(args) => return Box::pin(args.run()).await,
            Self::SupportBundle(args) => return Box::pin(args.run()).await,
            Self::Snapshot(args) => {
                logging::start(0, logging::Format::Text)?;
                Box::pin(dispatch::snapshot(*args)).await?;
            }
            Self::User(args) => Box::pin(args.run()).await?,
            Self::Token(args) => Box::pin(dispatch::token(args)).await?,
            Self::Member(args) => Box::pin(dispatch::member(args.command)).await?,
            Self::Certificate(args) => Box::pin(dispatch::certificate(args.command)).await?,
            Self::SecretsEncrypt(args) => Box::pin(dispatch::secrets_encrypt(args.command)).await?,
            Self::Migrate(args) => Box::pin(dispatch::migrate(args.command)).await?,
            Self::Node(args) => Box::pin(dispatch::node(args.command)).await?,
            Self::Volume(args) => Box::pin(dispatch::volume(args.command)).await?,
            Self::Net(args) => Box::pin(dispatch::net(args.command)).await?,
            Self::Gpu(args) => Box::pin(dispatch::gpu(args)).await?,
            Self::KillAll(args) => {
                args.confirmation.confirm(confirmation::KILL_ALL)?;
                Box::pin(admin::kill_all::run(args.into())).await?;
            }
            Self::ShutdownHook => Box::pin(supervisor::shutdown_kind::run_hook()).await?,
            Self::Completion { shell } => print!("{}", shell.script()),
            Self::Version => println!("rk {}", VERSION.as_str()),
            Self::Complete { words } => {
                for word in Box::pin(completion::complete(Cli::command(), &words)).await {
                    println!("{word}");
                }
            }
            Self::ManPages { directory } => std::fs::create_dir_all(&directory)
                .and_then(|()| clap_mangen::generate_to(Cli::command(), &directory))
                .with_context(|| format!("cannot write man pages to {}", directory.display()))?,
            Self::Hello(args) => demo_app::serve(args.listen).await?,
        }
        Ok(ExitAction::Success)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_flags_work_before_and_after_the_subcommand() {
        let bucket = |arguments: &str| {
            let parsed = Cli::try_parse_from(arguments.split(' ')).unwrap_or_else(|error| panic!("{error}"));
            let Command::Snapshot(args) = parsed.command else { panic!("another command") };
            args.s3.s3_bucket
        };
        assert_eq!(bucket("rk snapshot --s3-bucket=file save").as_deref(), Some("file"));
        assert_eq!(bucket("rk snapshot save --s3-bucket=typed").as_deref(), Some("typed"));
        assert_eq!(bucket("rk snapshot --s3-bucket=file save --s3-bucket=typed").as_deref(), Some("typed"));
        assert_eq!(bucket("rk snapshot --s3-bucket=file --s3-bucket=typed ls").as_deref(), Some("typed"));
    }

    #[test]
    fn every_command_with_a_kubeconfig_accepts_a_context() {
        let mut commands = vec![Cli::command()];
        while let Some(command) = commands.pop() {
            let has = |id: &str| command.get_arguments().any(|flag| flag.get_id() == id);
            assert_eq!(has("kubeconfig"), has("context"), "{}", command.get_name());
            commands.extend(command.get_subcommands().cloned());
        }
    }

    #[test]
    fn clap_definition_is_consistent() {
        Cli::command().debug_assert();
    }
}
