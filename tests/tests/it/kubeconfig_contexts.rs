//! rk's own commands use the current context or `--context` of a kubeconfig that has several clusters and users.

use rk_tests::Cluster;
use rk_tests::need::{self, Need};
use rk_tests::process::check;

const NEEDS: &[Need] = &[Need::Root, Need::Kubectl, Need::Program("ip"), Need::Program("nsenter")];

#[test]
fn commands_use_the_selected_context() {
    if !need::met("commands_use_the_selected_context", NEEDS) {
        return;
    }
    let cluster = Cluster::start(&["--disable-agent"]);

    // kubectl sorts the file, so these entries come before those of the server.
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["config", "set-credentials", "another", "--token=invalid"]);
        kubectl.ok(&["config", "set-context", "another", "--cluster=default", "--user=another"]);
        kubectl.ok(&["config", "use-context", "another"]);
    });

    let check_certificates = |flags: &[&str]| {
        let mut command = cluster.server.rk(&["certificate", "check"]);
        command.arg("--kubeconfig").arg(cluster.server.kubeconfig()).args(flags);
        check(&mut command, None).map_err(|error| format!("{error:#}"))
    };

    check_certificates(&[]).expect_err("the current context has an invalid token");
    let error = check_certificates(&["--context=missing"]).expect_err("the context does not exist");
    assert!(error.contains("context was not found"), "{error}");

    let table = check_certificates(&["--context=default"]).expect("the server's own context is valid");
    assert!(table.contains("server server: kubeconfig"), "{table}");
}
