//! The ConfigMap in which `rk backup` records its results, for `rk status` and the dashboard. Times are in RFC 3339
//! format. A key is absent if it does not apply.

pub const NAMESPACE: &str = "kube-system";
pub const NAME: &str = "rk-backup-status";

/// The repository of the last attempt, without credentials.
pub const REPOSITORY: &str = "repository";
/// When the last complete backup finished.
pub const LAST_SUCCESS_TIME: &str = "lastSuccessTime";
/// The ID of that backup.
pub const LAST_SUCCESS_ID: &str = "lastSuccessID";
/// When the last backup failed. A later success removes it.
pub const LAST_FAILURE_TIME: &str = "lastFailureTime";
/// Why that backup failed.
pub const LAST_FAILURE_MESSAGE: &str = "lastFailureMessage";
/// The interval or cron expression of scheduled backups.
pub const SCHEDULE: &str = "schedule";
/// When the next scheduled backup is due. Only a successful backup moves it forward.
pub const NEXT_DUE_TIME: &str = "nextDueTime";
