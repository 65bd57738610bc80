//! Flags of `rk agent`.

use super::heading;
use super::node_flags::NodeArgs;
use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct AgentArgs {
    #[command(flatten)]
    pub(crate) node: NodeArgs,
    /// URL of a server, https://ADDRESS:6443; may be repeated: any of them that lives will do, and the agent learns of
    /// the cluster's other servers by itself
    #[arg(long, env = "RK_URL", value_delimiter = ',', required = true, help_heading = heading::CLUSTER)]
    pub(crate) server: Vec<String>,
    /// Keep nothing here of what pods need: where no server answers at the start, none of them runs until one does
    #[arg(long, env = "RK_NO_OFFLINE_START", num_args = 0..=1, default_missing_value = "true", default_value_t = false)]
    #[arg(value_parser = clap::builder::BoolishValueParser::new(), help_heading = heading::NODE)]
    pub(crate) no_offline_start: bool,
}
