//! `rk kubectl create TYPE --dry-run=client` works without a kubeconfig, as upstream kubectl does.

use rk_tests::need::{self, Need};
use rk_tests::process::output;
use rk_tests::{Network, rk};

const NEEDS: &[Need] = &[Need::Root, Need::Kubectl, Need::Program("ip"), Need::Program("nsenter")];

#[test]
fn client_dry_run_of_a_generator_needs_no_kubeconfig() {
    if !need::met("client_dry_run_of_a_generator_needs_no_kubeconfig", NEEDS) {
        return;
    }
    let mut network = Network::new();
    let host = network.host();
    let home = tempfile::tempdir().expect("make a directory");
    let run = |built_in: bool, line: &str| {
        let mut command = if built_in { host.command(rk()) } else { host.command("kubectl") };
        command.args(built_in.then_some("kubectl")).args(line.split(' '));
        command.env("HOME", home.path()).env("KUBECONFIG", home.path().join("missing")).current_dir(home.path());
        output(&mut command, None).expect("run kubectl")
    };
    for generator in [
        "secret generic a --from-literal=k=v",
        "configmap a -n b",
        "namespace a",
        "deployment a --image=x",
        "job a --image=x",
        "service clusterip a --tcp=80",
        "rolebinding a --role=r --user=u",
        "configmap a --kubeconfig=missing",
    ] {
        let line = format!("create {generator} --dry-run=client");
        let (own, upstream) = (run(true, &line), run(false, &line));
        assert_eq!(own.status.success(), !generator.contains("--kubeconfig"), "{line}: {own:?}");
        assert_eq!((own.status.code(), own.stdout), (upstream.status.code(), upstream.stdout), "{line}");
    }
    // A command that sends a request reports the missing kubeconfig.
    for line in ["create job a --from=cronjob/b --dry-run=client", "create configmap a --dry-run=server"] {
        let failed = run(true, line);
        assert!(String::from_utf8_lossy(&failed.stderr).contains("KUBECONFIG"), "{line}: {failed:?}");
    }
}
