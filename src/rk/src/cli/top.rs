//! Flags of `rk top`.

use super::KubeconfigArgs;
use admin::ListFormat;
use admin::top::SortBy;
use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    pub(crate) api: KubeconfigArgs,
    /// Time range to show, such as 30m, 24h or 7d
    #[arg(long, default_value = "24h", value_name = "DURATION")]
    pub(crate) since: String,
    /// Show only pods in this namespace
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
    /// Show only this node and its pods
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Show only pods with this name
    #[arg(long)]
    pub(crate) pod: Option<String>,
    /// Metric to show first; rows are sorted by its peak value
    #[arg(long, value_enum, default_value_t = SortBy::Cpu)]
    pub(crate) sort_by: SortBy,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = ListFormat::Table)]
    pub(crate) output: ListFormat,
}
