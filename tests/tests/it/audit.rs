//! The audit log of the real executable.

use rk_tests::need::{self, Need};
use rk_tests::{Cluster, until};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

const NEEDS: &[Need] = &[Need::Root, Need::Kubectl, Need::Program("ip"), Need::Program("nsenter")];
const TIMEOUT: Duration = Duration::from_secs(20);

#[test]
fn audit_log_records_deletions_and_invalid_policy_fails_startup() {
    if !need::met("audit_log_records_deletions_and_invalid_policy_fails_startup", NEEDS) {
        return;
    }
    let mut cluster = Cluster::start(&["--disable-agent"]);
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["create", "deployment", "web", "--image=rk.local/none"]);
        kubectl.ok(&["delete", "deployment", "web"]);
    });
    let folder = cluster.server.data_dir().join("server/logs");
    let log = folder.join("audit.log");
    let deleted = until("the deletion is in the audit log", TIMEOUT, || {
        let text = fs::read_to_string(&log).map_err(|error| error.to_string())?;
        let found = text.lines().find(|line| line.contains(r#""verb":"delete""#) && line.contains("system:admin"));
        found.map(str::to_owned).ok_or(text)
    });
    assert!(
        deleted.contains(r#""objectRef":{"resource":"deployments","namespace":"default","name":"web""#),
        "{deleted}"
    );
    for (path, mode) in [(&folder, 0o700), (&log, 0o600)] {
        assert_eq!(fs::metadata(path).expect("look at the log").permissions().mode() & 0o777, mode);
    }
    let server = &mut cluster.server;
    server.stop(nix::sys::signal::Signal::SIGTERM);
    let policy = server.folder.join("policy.yaml");
    fs::write(&policy, "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules: [{level: Everything}]\n").expect("write");
    server.set_flag(&format!("--audit-policy-file={}", policy.display()));
    let refusal = server.refused();
    assert!(refusal.contains("rules[0].level: \"Everything\" is not one of"), "{refusal}");
}
