//! The headings under which `--help` and the configuration reference group the flags of servers and agents.

pub(super) const DATA: &str = "Files and directories";
pub(super) const CLUSTER: &str = "Joining";
pub(super) const NODE: &str = "Node";
pub(super) const NETWORKING: &str = "Networking";
pub(super) const IMAGES: &str = "Images";
pub(super) const LOGGING: &str = "Logging";
pub(super) const API_SERVER: &str = "API server";
pub(super) const KUBECONFIG: &str = "Kubeconfig";
pub(super) const COMPONENTS: &str = "Components";
pub(super) const EVICTION: &str = "Unhealthy nodes";
pub(super) const SNAPSHOTS: &str = "Snapshots";
pub(super) const BACKUPS: &str = "Backups";
pub(super) const S3: &str = "S3 storage";
pub(super) const AUTHENTICATION: &str = "Authentication";
pub(super) const AUTHORIZATION: &str = "Authorization";
pub(super) const AUDIT: &str = "Audit log";
