//! `rk server --witness`: two servers survive the loss of either one, and the witness holds no secrets.

use nix::sys::signal::Signal;
use rk_tests::cluster::START;
use rk_tests::members::{all_well, leader, members};
use rk_tests::process::check;
use rk_tests::{Cluster, Server, need, until};

/// It is stored in a ConfigMap, so encryption at rest does not hide it.
const PASSWORD: &str = "a-password-that-the-witness-must-not-see";

fn administer(server: &Server, arguments: &[&str]) -> anyhow::Result<String> {
    check(server.rk(arguments).env("KUBECONFIG", server.kubeconfig()).env("RK_DATA_DIR", server.data_dir()), None)
}

fn token_flag(server: &Server, role: &str) -> String {
    format!("--token={}", administer(server, &["token", role]).expect("print the token").trim())
}

/// Waits until the witness is a voter that has the whole log.
fn witness_is_current(server: &Server) {
    until("the witness is up to date", START, || {
        let members = members(server)?;
        let is_current = members.iter().any(|row| row["name"] == "tie" && row["role"] == "witness" && row["lag"] == 0);
        if is_current { Ok(()) } else { Err(format!("{members:?}")) }
    });
}

fn write(server: &Server, name: &str) {
    let manifest =
        format!("---\n{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}}}, data: {{p: {PASSWORD}}}}}");
    until("the write succeeds", START, || {
        server.kubectl(|kubectl| check(&mut kubectl.command(&["apply", "-f", "-"]), Some(&manifest)))
    });
}

fn has_file_with(machine: &Server, text: &str) -> bool {
    check(std::process::Command::new("grep").args(["-rqF", "-e", text]).arg(machine.data_dir()), None).is_ok()
}

#[test]
fn two_servers_and_a_witness_survive_the_loss_of_either_server() {
    if !need::met("two_servers_and_a_witness_survive_the_loss_of_either_server", need::CLUSTER) {
        return;
    }
    let mut cluster = Cluster::prepare(&["--disable-agent"]);
    cluster.server.start();
    cluster.api_answers();
    cluster.join_server("second", &["--disable-agent"]);
    all_well(&cluster.server, 2);
    let (agent_token, token) = (token_flag(&cluster.server, "agent"), token_flag(&cluster.server, "witness"));

    let witness = cluster.further_server("tie", &["--disable-agent", &token]);
    assert!(witness.refused().contains("add --witness"), "the witness token admits no server");
    witness.set_flag("--witness");
    witness.set_flag(&agent_token);
    assert!(witness.refused().contains("rk token witness"));
    witness.set_flag(&token);
    witness.start();
    witness_is_current(&cluster.server);
    let refusal = cluster.further_server("another", &["--witness", &token]).refused();
    assert!(refusal.contains("already has the witness \"tie\""), "{refusal}");

    // Only the first server and the witness get this write, and then the first server dies.
    cluster.named("second").stop(Signal::SIGKILL);
    write(&cluster.server, "missed");
    cluster.server.stop(Signal::SIGKILL);
    cluster.named("second").start();
    let second = cluster.named("second");
    second.kubectl(|kubectl| {
        kubectl.until(START, &["get", "configmap", "missed", "-o=jsonpath={.data.p}"], |text| text == PASSWORD)
    });
    write(second, "later");
    until("the second server is the leader", START, || match leader(second) {
        name if name == "second" => Ok(()),
        name => Err(name),
    });
    cluster.server.start();
    cluster.api_answers();

    let ca_key = std::fs::read_to_string(cluster.server.data_dir().join("server/tls/ca.key")).unwrap();
    for secret in [PASSWORD, ca_key.lines().nth(2).unwrap()] {
        assert!(has_file_with(&cluster.server, secret) && !has_file_with(cluster.named("tie"), secret));
    }

    // The old CA is removed only after the witness has a certificate from the new one.
    administer(&cluster.server, &["certificate", "rotate-ca"]).unwrap();
    until("the rotation completes", START, || administer(&cluster.server, &["certificate", "rotate-ca", "--finish"]));
    until("the witness reports its certificate", START, || {
        let listed = administer(&cluster.server, &["certificate", "check"]).map_err(|error| format!("{error:#}"))?;
        if listed.contains("witness tie") { Ok(()) } else { Err(listed) }
    });
    cluster.named("second").stop(Signal::SIGKILL);
    write(&cluster.server, "rotated");

    // After a recovery, the witness joins again.
    let token = token_flag(&cluster.server, "witness");
    cluster.named("tie").stop(Signal::SIGTERM);
    cluster.server.stop(Signal::SIGTERM);
    administer(&cluster.server, &["member", "recover"]).unwrap();
    cluster.server.start();
    cluster.named("tie").set_flag(&token);
    cluster.named("tie").drop_flags("--server");
    cluster.named("tie").start();
    witness_is_current(&cluster.server);

    // The witness is listed as a voter before its promotion is committed.
    let removed =
        until("the promotion ends", START, || match check(&mut cluster.server.member(&["remove", "tie"]), None) {
            Err(error) if error.to_string().contains("another membership change is in progress") => Err(error),
            result => Ok(result.unwrap()),
        });
    assert!(removed.contains("witness tie"), "{removed}");
    assert!(cluster.named("tie").ends_by_itself().contains("was removed"));
    assert!(cluster.named("tie").refused().contains("was removed"), "its token does not make it rejoin");
    assert_eq!(members(&cluster.server).unwrap().len(), 1);
}
