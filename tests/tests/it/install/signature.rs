//! The installer verifies a release's signature whenever it has a public key.

use super::release::executable;
use super::{InstallEnv, NEEDS, arch, assert_contains, script};
use rk_tests::need::{self, Need};
use std::fs;

fn met(test: &str) -> bool {
    need::met(test, &[NEEDS, &[Need::Program("openssl")]].concat())
}

/// Creates `KEY.pub`, and signs the release in `new` with its private key.
fn sign(place: &InstallEnv, key: &str) {
    let sums = format!("new/sha256sum-{}.txt", arch());
    place.run(
        &[],
        &format!(
            "openssl genrsa -out {key}.key 2048; openssl rsa -in {key}.key -pubout -out {key}.pub
            openssl dgst -sha256 -sign {key}.key -out {sums}.sig {sums}; cp {key}.pub new/rk-release.pub"
        ),
    );
}

/// An old installation, a signed release in `new`, and `published.sh` with the release key.
fn signed() -> InstallEnv {
    let place = InstallEnv::installed();
    place.release("new", &executable("0.2.0"));
    sign(&place, "release");
    let text = fs::read_to_string(script()).expect("read the script");
    let text = text.replace("PUBLIC_KEY=''", &format!("PUBLIC_KEY='{}'", place.read("release.pub")));
    fs::write(place.path("published.sh"), text).expect("write the script");
    place
}

const PUBLISHED: [(&str, &str); 2] = [("SCRIPT", "published.sh"), ("INSTALL_RK_FROM", "new")];

#[test]
fn a_signed_release_is_verified() {
    if !met("a_signed_release_is_verified") {
        return;
    }
    let place = signed();
    let url = place.serve("new", "/latest/download");
    let said = place.run(&[PUBLISHED[0], ("INSTALL_RK_BASE_URL", &url)], "install_rk; bin/rk --version");
    assert_contains(&said, &["verified the signature", "rk 0.2.0"]);
    assert!(!said.contains("warning"), "{said}");
    assert_eq!(place.read("config/release-key.pem").trim(), place.read("release.pub").trim());
    assert_contains(&place.read("config/rk.env"), &["/config/release-key.pem'"]);
    sign(&place, "own");
    for script in [&PUBLISHED[..], &PUBLISHED[1..]] {
        let said = place.run(&[script, &[("INSTALL_RK_PUBLIC_KEY", "own.pub")]].concat(), "install_rk");
        assert_contains(&said, &["verified the signature"]);
    }
    // The key in the script has verified nothing here, so it does not replace the administrator's key.
    place.run(&[PUBLISHED[0], ("INSTALL_RK_SKIP_DOWNLOAD", "true")], "install_rk");
    assert_eq!(place.read("config/release-key.pem"), place.read("own.pub"));
}

#[test]
fn a_wrong_or_missing_signature_changes_nothing() {
    if !met("a_wrong_or_missing_signature_changes_nothing") {
        return;
    }
    let place = signed();
    place.release("new", &executable("0.2.1"));
    place.upgrade_fails(&PUBLISHED, "", &["signature", "is not valid"]);
    // The release now contains the matching key, which the script must ignore.
    sign(&place, "other");
    place.upgrade_fails(&PUBLISHED, "", &["signature", "is not valid"]);
    place.upgrade_fails(&PUBLISHED, "rm new/*.sig", &["cannot get the release's signature"]);
}

#[test]
fn a_bad_key_or_missing_openssl_changes_nothing() {
    if !met("a_bad_key_or_missing_openssl_changes_nothing") {
        return;
    }
    let place = signed();
    let url = format!("{}/rk-release.pub", place.serve("new", ""));
    place.upgrade_fails(&[PUBLISHED[1], ("INSTALL_RK_PUBLIC_KEY", &url)], "", &["must name a local file"]);
    place.upgrade_fails(&[PUBLISHED[1], ("INSTALL_RK_PUBLIC_KEY", "published.sh")], "", &["not an RSA public key"]);
    // openssl reads these formats, but `rk upgrade` does not.
    for format in ["-pubout -outform DER", "-RSAPublicKey_out"] {
        let convert = format!("openssl rsa -in release.key {format} -out other.pub");
        for skip in ["false", "true"] {
            let variables = [PUBLISHED[1], ("INSTALL_RK_PUBLIC_KEY", "other.pub"), ("INSTALL_RK_SKIP_SIGNATURE", skip)];
            place.upgrade_fails(&variables, &convert, &["not an RSA public key"]);
        }
    }
    let only = place.minimal_path("");
    place.upgrade_fails(&[PUBLISHED[0], PUBLISHED[1], ("ONLY_PATH", &only)], "", &["openssl is needed"]);
}

#[test]
fn an_unverified_signature_is_reported() {
    if !met("an_unverified_signature_is_reported") {
        return;
    }
    let place = signed();
    let skip = [PUBLISHED[0], PUBLISHED[1], ("INSTALL_RK_SKIP_SIGNATURE", "true")];
    let warning = "warning: only the checksum was verified";
    assert_contains(&place.run(&skip, "rm new/*.sig; install_rk"), &[warning, "INSTALL_RK_SKIP_SIGNATURE is set"]);
    assert_contains(&place.run(&PUBLISHED[1..], "install_rk"), &[warning, "has no public key"]);
}

#[test]
fn a_signed_downgrade_needs_an_explicit_version() {
    if !met("a_signed_downgrade_needs_an_explicit_version") {
        return;
    }
    let place = signed();
    place.run(&PUBLISHED, "install_rk");
    for version in ["0.2.0-rc.10", "0.2.0-rc.2", "0.1.5"] {
        place.release("new", &executable(version));
        sign(&place, "own");
        let url = place.serve("new", "/latest/download");
        let key = ("INSTALL_RK_PUBLIC_KEY", "own.pub");
        let advice = format!("set INSTALL_RK_VERSION=v{version}");
        place.upgrade_fails(&[key, ("INSTALL_RK_BASE_URL", &url)], "", &["older than the installed", &advice]);
        let said = place.run(&[key, PUBLISHED[1], ("INSTALL_RK_VERSION", version)], "install_rk");
        assert_contains(&said, &["warning: this is a downgrade"]);
        // The same version is not a downgrade.
        place.run(&[key, PUBLISHED[1]], "install_rk");
    }
}

#[test]
fn a_signed_release_of_another_version_never_runs() {
    if !met("a_signed_release_of_another_version_never_runs") {
        return;
    }
    let place = InstallEnv::installed();
    let marker = place.path("ran");
    place.release("new", &[executable("0.0.9"), format!("touch {}\n", marker.display()).into()].concat());
    place.run(&[], &format!("echo '{:064}  rk_0.0.9_{1}.deb' >>new/sha256sum-{1}.txt", 0, arch()));
    sign(&place, "own");
    let key = ("INSTALL_RK_PUBLIC_KEY", "own.pub");
    place.upgrade_fails(&[key, PUBLISHED[1]], "", &["older than the installed"]);
    place.upgrade_fails(&[key, PUBLISHED[1], ("INSTALL_RK_VERSION", "v0.2.0")], "", &["is version 0.0.9"]);
    assert!(!marker.exists());
    let said = place.run(&[key, PUBLISHED[1], ("INSTALL_RK_VERSION", "v0.0.9")], "install_rk");
    assert!(marker.exists() && said.matches("this is a downgrade").count() == 1, "{said}");
}
