//! Resolves the audit log flags. The policy is parsed here so that errors are reported before anything starts.

use crate::cli::audit::AuditArgs;
use anyhow::{Context, ensure};
use apiserver::{AuditFile, AuditLog, AuditPolicy, AuditSettings, AuditWebhook};
use std::path::{Path, PathBuf};
use std::time::Duration;

const MEGABYTE: u64 = 1 << 20;
/// The size that upstream uses for `--audit-log-maxsize=0`.
const DEFAULT_MAX_MEGABYTES: u32 = 100;
const DAY: Duration = Duration::from_secs(24 * 3600);

/// Returns `None` if auditing is disabled.
pub(super) fn resolve(args: AuditArgs, data_dir: &Path) -> anyhow::Result<Option<AuditSettings>> {
    let AuditArgs {
        audit_policy_file,
        audit_log_path,
        audit_log_maxage,
        audit_log_maxbackup,
        audit_log_maxsize,
        audit_webhook_config_file,
    } = args;
    let policy = match &audit_policy_file {
        Some(path) => read(path).with_context(|| format!("--audit-policy-file {}", path.display()))?,
        None => AuditPolicy::built_in()?,
    };
    let path = audit_log_path.unwrap_or_else(|| data_dir.join("server/logs/audit.log"));
    let log = match path.to_str() {
        Some("" | "none") => None,
        Some("-") => Some(AuditLog::Output),
        _ => Some(AuditLog::File(AuditFile {
            path: file(&path)?,
            size: u64::from(if audit_log_maxsize == 0 { DEFAULT_MAX_MEGABYTES } else { audit_log_maxsize }) * MEGABYTE,
            backups: audit_log_maxbackup,
            age: (audit_log_maxage > 0).then(|| DAY * audit_log_maxage),
        })),
    };
    let webhook =
        audit_webhook_config_file.map(|path| AuditWebhook::read(&path).context("--audit-webhook-config-file"));
    let webhook = webhook.transpose()?;
    Ok((log.is_some() || webhook.is_some()).then_some(AuditSettings { policy, log, webhook }))
}

fn read(path: &Path) -> anyhow::Result<AuditPolicy> {
    Ok(AuditPolicy::parse(&super::text(path)?)?)
}

fn file(path: &Path) -> anyhow::Result<PathBuf> {
    let shown = path.display();
    ensure!(!path.is_dir(), "--audit-log-path {shown} is a directory: specify a file, such as {shown}/audit.log");
    std::path::absolute(path).context("--audit-log-path")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(change: impl FnOnce(&mut AuditArgs)) -> AuditArgs {
        let mut args = AuditArgs {
            audit_policy_file: None,
            audit_log_path: None,
            audit_log_maxage: 0,
            audit_log_maxbackup: 9,
            audit_log_maxsize: 10,
            audit_webhook_config_file: None,
        };
        change(&mut args);
        args
    }

    #[test]
    fn audit_log_is_enabled_and_bounded_by_default() {
        let log = |change: &dyn Fn(&mut AuditArgs)| {
            resolve(args(change), Path::new("/var/lib/rk")).unwrap().and_then(|settings| settings.log)
        };
        let Some(AuditLog::File(usual)) = log(&|_| {}) else { panic!("no file") };
        assert_eq!(usual.path, Path::new("/var/lib/rk/server/logs/audit.log"));
        assert_eq!(usual.size * (usual.backups as u64 + 1), 100 * MEGABYTE);
        assert!(log(&|args| args.audit_log_path = Some("none".into())).is_none());
        assert!(matches!(log(&|args| args.audit_log_path = Some("-".into())), Some(AuditLog::Output)));
    }

    #[test]
    fn policy_error_names_the_flag_file_and_field() {
        let folder = std::env::temp_dir().join(format!("rk-audit-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        let file = folder.join("policy.yaml");
        std::fs::write(&file, "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: All\n").unwrap();
        let error = |change: &dyn Fn(&mut AuditArgs)| format!("{:#}", resolve(args(change), &folder).unwrap_err());
        let wrong = error(&|args| args.audit_policy_file = Some(file.clone()));
        assert!(wrong.contains("--audit-policy-file") && wrong.contains("policy.yaml"), "{wrong}");
        assert!(wrong.contains("line 4: rules[0].level: \"All\" is not one of"), "{wrong}");
        assert!(error(&|args| args.audit_log_path = Some(folder.clone())).contains("is a directory"));
        std::fs::remove_dir_all(&folder).unwrap();
    }
}
