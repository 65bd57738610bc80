//! Flags of `rk agent`.

use super::heading;
use super::node_flags::NodeArgs;
use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct AgentArgs {
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// URL of a server to join, such as https://ADDRESS:6443; repeatable. One reachable server is enough: the agent
    /// discovers the others
    #[arg(long, env = "RK_URL", value_delimiter = ',', required = true, help_heading = heading::CLUSTER)]
    pub(crate) server: Vec<String>,
}
