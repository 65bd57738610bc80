//! Flags of `rk top`.

use super::MemberApi;
use admin::ListForm;
use admin::top::By;
use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    pub(crate) api: MemberApi,
    /// How far back, such as 30m, 24h or 7d
    #[arg(long, default_value = "24h")]
    pub(crate) since: String,
    /// Pods of this namespace alone
    #[arg(short, long)]
    pub(crate) namespace: Option<String>,
    /// This node and its pods alone
    #[arg(long)]
    pub(crate) node: Option<String>,
    /// Pods of this name alone
    #[arg(long)]
    pub(crate) pod: Option<String>,
    /// What comes first, and by whose highest figure the rows are sorted
    #[arg(long, value_enum, default_value_t = By::Cpu)]
    pub(crate) sort_by: By,
    /// Form of the answer
    #[arg(short, long, value_enum, default_value_t = ListForm::Table)]
    pub(crate) output: ListForm,
}
