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
    /// Reduce the idle traffic of this node, for a link that is billed by volume. The cluster then needs two minutes
    /// instead of three seconds to detect a failure of this node
    #[arg(long, env = "RK_METERED_LINK", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), help_heading = heading::NETWORKING)]
    pub(crate) metered_link: bool,
}
