//! The installer refuses a version that cannot read the server's data, and prints the steps that are needed.

use super::{InstallEnv, NEEDS, assert_contains};
use rk_tests::need;

/// A stand-in for a build without the probe. `secrets_encrypt` is the exit status of that command.
fn without_probe(secrets_encrypt: u8) -> Vec<u8> {
    let cases = format!("--version) echo rk 0.1.0;; secrets-encrypt) exit {secrets_encrypt};; *) exit 2");
    format!("#!/bin/sh\ncase $1 in {cases}; esac\n").into()
}

#[test]
fn refuses_a_version_that_cannot_read_the_data() {
    if !need::met("refuses_a_version_that_cannot_read_the_data", NEEDS) {
        return;
    }
    let place = InstallEnv::installed();
    place.release("first", &without_probe(2));
    place.release("second", &without_probe(0));
    let probe = r#"{"version":"0.2.0","formats":["datastore-3","secrets-encryption","witness"]}"#;
    place.release(
        "probed",
        format!("#!/bin/sh\n[ $1 = upgrade-probe ] && echo '{probe}' || [ $1 = --version ]\n").as_bytes(),
    );
    let [first, second, probed] = ["first", "second", "probed"].map(|name| [("INSTALL_RK_FROM", name)]);
    let setup = r#"echo "data-dir: $PWD/data" >config/config.yaml
        mkdir -p data/server/db; echo '{"format":3}' >data/server/db/FORMAT; touch data/server/encryption-keys"#;
    place.upgrade_fails(&first, setup, &["Secrets may be encrypted", "INSTALL_RK_SKIP_DATA_CHECK"]);
    let encrypted = "mkdir data/server/formats; echo Disable encryption. >data/server/formats/secrets-encryption";
    place.upgrade_fails(&first, encrypted, &["version 0.1.0 cannot read this server's data. Disable encryption."]);
    place.run(&second, "install_rk");
    let witness = "echo Remove the witness. >data/server/formats/witness";
    place.upgrade_fails(&second, witness, &["data. Remove the witness."]);
    place.run(&probed, "install_rk");
    place.upgrade_fails(&probed, r#"echo '{"format":4}' >data/server/db/FORMAT"#, &["The datastore has format 4"]);
    let said = place.run(&[probed[0], ("INSTALL_RK_SKIP_DATA_CHECK", "true")], "install_rk");
    assert_contains(&said, &["warning: this version may be unable to read"]);
    place.run(&first, r#"echo '{"format":3}' >data/server/db/FORMAT; rm data/server/formats/*; install_rk"#);
}
