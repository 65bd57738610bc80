//! Secrets encryption at rest: no file holds the plaintext, a new key reaches all servers, and an old snapshot restores
//! after both the key and the CA were rotated.

use nix::sys::signal::Signal;
use rk_tests::Cluster;
use rk_tests::cluster::Server;
use rk_tests::need::{self, Need};
use rk_tests::process::{check, output};
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

const NEEDS: &[Need] = &[Need::Root, Need::Kubectl, Need::Program("ip"), Need::Program("nsenter")];
const TIMEOUT: Duration = Duration::from_secs(60);
/// The content of a ConfigMap, which is not encrypted.
const OPEN: &str = "0pen-t0-all";
const TEXT: &str = "c0rrect-h0rse-battery";
/// The Secret's value in base64.
const ENCODED: &str = "YzBycmVjdC1oMHJzZS1iYXR0ZXJ5";

/// A stamp at the start of each sector of the log can split one copy of a text, but not both.
fn twice(text: &str) -> String {
    text.repeat(2)
}

fn run(server: &Server, arguments: &[&str]) -> String {
    let mut command = server.rk(arguments);
    check(command.env("KUBECONFIG", server.kubeconfig()), None).expect("run rk")
}

/// The name of the key that all Secrets are encrypted with, once they are.
fn key(server: &Server, before: &str) -> String {
    rk_tests::until("all secrets are encrypted with another key", TIMEOUT, || {
        let text = run(server, &["secrets-encrypt", "status", "-o", "json"]);
        let status: Value = serde_json::from_str(&text).map_err(|error| error.to_string())?;
        let keys = status["keys"].as_array().map_or(&[][..], Vec::as_slice);
        match keys {
            [key] if status["written"] == true && status["enabled"] == true && key != before => {
                Ok(key.as_str().unwrap_or_default().to_owned())
            }
            _ => Err(text),
        }
    })
}

fn reads(server: &Server) {
    let get = ["get", "secret", "kept", "-o=jsonpath={.data.password}"];
    server.kubectl(|kubectl| kubectl.until(TIMEOUT, &get, |text| text == twice(ENCODED)));
}

fn files_with(server: &Server, text: &str) -> String {
    let mut grep = Command::new("grep");
    let found = output(grep.args(["-rlaF", text]).arg(server.data_dir()), None).expect("run grep");
    String::from_utf8_lossy(&found.stdout).into_owned()
}

#[test]
fn secrets_are_encrypted_and_survive_rotation_and_restore() {
    let name = "secrets_are_encrypted_and_survive_rotation_and_restore";
    if !need::met(name, NEEDS) {
        return;
    }
    let flags = ["--disable-agent", "--snapshot-interval=0"];
    let mut cluster = Cluster::start(&flags);
    let password = format!("--from-literal=password={}", twice(TEXT));
    cluster.kubectl(|kubectl| {
        kubectl.ok(&["create", "secret", "generic", "kept", &password]);
        kubectl.ok(&["create", "configmap", "open", &format!("--from-literal=text={}", twice(OPEN))]);
    });
    let first = key(&cluster.server, "");
    let saved = check(&mut cluster.server.snapshot(&["save"]), None).expect("take a snapshot");
    let saved = saved.split_once(": revision ").expect("it says where it is").0.to_owned();
    for name in ["two", "three"] {
        cluster.join_server(name, &flags);
    }
    assert_eq!(run(&cluster.servers[1], &["secrets-encrypt", "rotate-keys"]).lines().count(), 1);
    let second = key(&cluster.server, &first);
    cluster.servers[0].stop(Signal::SIGKILL);
    cluster.servers[0].start();
    // Control: the search does find unencrypted data.
    assert_ne!(files_with(&cluster.server, OPEN), "");
    for server in cluster.all_servers() {
        reads(server);
        assert_eq!([TEXT, ENCODED].map(|text| files_with(server, text)).concat(), "", "{}", server.name);
    }

    run(&cluster.server, &["certificate", "rotate-ca"]);
    run(&cluster.server, &["certificate", "rotate-ca", "--finish", "--force"]);
    cluster.all_servers().for_each(|server| server.stop(Signal::SIGTERM));
    check(&mut cluster.server.snapshot(&["restore", &saved]), None).expect("restore without a token");
    cluster.server.start();
    cluster.api_answers();
    reads(&cluster.server);
    // The restore does not bring back the retired key.
    assert_eq!(key(&cluster.server, &first), second);
}
