//! The command line: what each subcommand takes. Values are raw here; `config` resolves them.

pub(crate) mod agent;
pub(crate) mod audit;
pub(crate) mod certificates;
pub(crate) mod check;
pub(crate) mod crictl;
pub(crate) mod dashboard;
mod dispatch;
pub(crate) mod encryption;
pub(crate) mod gpu;
mod heading;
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
pub(crate) mod sign_in;
pub(crate) mod snapshot;
pub(crate) mod status;
pub(crate) mod tokens;
pub(crate) mod top;
pub(crate) mod volumes;

use crate::addons::hello;
use crate::config::{self, AgentConfig, ServerConfig};
use crate::process::logging;
use crate::supervisor;
use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use host::Next;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;

#[derive(Debug, Parser)]
#[command(name = "rk", version, about = "A whole Kubernetes cluster in one executable", propagate_version = true)]
#[command(args_override_self = true)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a server: API, store, controllers, scheduler, and a node on this box
    Server(Box<server::ServerArgs>),
    /// Join this box to a cluster as a node
    Agent(Box<agent::AgentArgs>),
    /// Whether all is well with the cluster, and what to do where it is not
    Status(status::StatusArgs),
    /// What nodes and pods used in the last days, as charts
    Top(top::TopArgs),
    /// kubectl, for machines that have no other; a link named kubectl does the same
    #[command(disable_help_flag = true)]
    Kubectl {
        #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
        args: Vec<OsString>,
    },
    /// Whether this machine can run rk, and what to do where it cannot
    Check(check::CheckArgs),
    /// Where the dashboard is, and a token that signs the administrator in there for a while
    Dashboard(dashboard::DashboardArgs),
    /// Container images on this node
    Images(images::ImagesArgs),
    /// Pods, containers and their logs on this node, without asking the API server
    Crictl(Box<crictl::CrictlArgs>),
    /// Snapshots of the cluster's state: take, list, restore, remove
    Snapshot(Box<snapshot::SnapshotArgs>),
    /// Show the token with which agents join, or servers; replace them
    Token(tokens::TokenArgs),
    /// The cluster's servers: list, remove, promote; recover from a lost majority
    Member(members::MemberArgs),
    /// When the cluster's certificates end; new ones; a new certificate authority
    Certificate(certificates::CertificateArgs),
    /// How Secrets are encrypted in the store; new keys for them
    SecretsEncrypt(encryption::SecretsEncryptArgs),
    /// Bring what another distribution's cluster holds into this one
    Migrate(migrate::MigrateArgs),
    /// Shut nodes out of the cluster for good; let them in again
    Node(nodes::NodeCommandArgs),
    /// Local volumes of all nodes: what they take, whose they are, and folders that nobody owns any more
    Volume(volumes::VolumeArgs),
    /// Why a connection between pods passes or does not, by the network policies
    Net(net_why::NetArgs),
    /// This machine's NVIDIA GPUs: list them, describe them to other container engines
    Gpu(gpu::GpuArgs),
    /// End every container of this machine and remove its mounts, links, nftables table and cgroups; data stays
    KillAll(kill_all::KillAllArgs),
    /// Serve a page with pod name, node and address (what the demo runs)
    #[command(hide = true)]
    Hello(HelloArgs),
}

#[derive(Debug, Args)]
pub(crate) struct MemberApi {
    /// The administrator's kubeconfig
    #[arg(long, env = "KUBECONFIG", default_value = "/etc/rk/rk.yaml")]
    pub(crate) kubeconfig: PathBuf,
}

#[derive(Debug, Args)]
pub(crate) struct HelloArgs {
    /// Address to listen on
    #[arg(long, default_value = "0.0.0.0:8080")]
    pub(crate) listen: SocketAddr,
}

/// Parses the arguments, with the configuration file's entries put in below flags and environment.
pub(crate) fn parse(args: Vec<OsString>) -> anyhow::Result<Command> {
    let command = Cli::command();
    let args = config::file::merge(&command, args)?;
    let matches = match command.try_get_matches_from(args) {
        Ok(matches) => matches,
        Err(error) => match config::k3s::refused(&error) {
            Some(told) => anyhow::bail!(told),
            None => error.exit(),
        },
    };
    Ok(Cli::from_arg_matches(&matches).unwrap_or_else(|error| error.exit()).command)
}

impl Command {
    pub(crate) async fn run(self) -> anyhow::Result<Next> {
        if !matches!(self, Self::Server(_) | Self::Agent(_)) {
            host::screen::end_without_reader();
        }
        match self {
            Self::Server(args) => {
                logging::start(args.node.verbose, args.node.log_format)?;
                config::k3s::warn_of_variables();
                return Box::pin(supervisor::server::run(ServerConfig::resolve(*args)?)).await;
            }
            Self::Agent(args) => {
                logging::start(args.node.verbose, args.node.log_format)?;
                config::k3s::warn_of_variables();
                return Box::pin(supervisor::agent::run(AgentConfig::resolve(*args)?)).await;
            }
            Self::Status(args) => return Box::pin(admin::status::run(args.into())).await,
            Self::Top(args) => Box::pin(admin::top::run(args.into())).await?,
            // `main` takes it before all others, unless something stands between.
            Self::Kubectl { args } => {
                let typed = args.join(std::ffi::OsStr::new(" "));
                anyhow::bail!("kubectl must be the first word: rk kubectl {}", typed.display())
            }
            Self::Check(args) => dispatch::check(args)?,
            Self::Dashboard(args) => Box::pin(crate::web::dashboard::token::run(args)).await?,
            Self::Images(args) => Box::pin(dispatch::images(args)).await?,
            Self::Crictl(args) => return Box::pin(dispatch::crictl(*args)).await,
            Self::Snapshot(args) => {
                logging::start(0, logging::Format::Text)?;
                Box::pin(dispatch::snapshot(*args)).await?;
            }
            Self::Token(args) => Box::pin(dispatch::token(args)).await?,
            Self::Member(args) => Box::pin(dispatch::member(args.command)).await?,
            Self::Certificate(args) => Box::pin(dispatch::certificate(args.command)).await?,
            Self::SecretsEncrypt(args) => Box::pin(dispatch::secrets_encrypt(args.command)).await?,
            Self::Migrate(args) => Box::pin(dispatch::migrate(args.command)).await?,
            Self::Node(args) => Box::pin(dispatch::node(args.command)).await?,
            Self::Volume(args) => Box::pin(dispatch::volume(args.command)).await?,
            Self::Net(args) => Box::pin(dispatch::net(args.command)).await?,
            Self::Gpu(args) => Box::pin(dispatch::gpu(args)).await?,
            Self::KillAll(args) => Box::pin(admin::kill_all::run(args.into())).await?,
            Self::Hello(args) => hello::serve(args.listen).await?,
        }
        Ok(Next::End)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_of_snapshots_hold_before_and_after_what_is_to_be_done() {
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
    fn the_definition_is_consistent() {
        Cli::command().debug_assert();
    }
}
