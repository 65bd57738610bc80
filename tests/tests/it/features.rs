//! Checks that all test builds use the same Cargo features, so that `tests/run -p CRATE` rebuilds no dependency.

use std::collections::BTreeSet;
use std::process::Command;

use rk_tests::process::check;
use serde_json::Value;

/// The packages that cargo builds for a selection, each as `NAME VERSION [(PATH)] FEATURES`.
fn packages(arguments: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--locked", "--prefix=none", "--format={p} {f}"]).args(arguments);
    let text = check(cargo.current_dir(env!("CARGO_MANIFEST_DIR")), None).expect("run cargo tree");
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).filter(|line| !line.is_empty()).collect()
}

fn names(packages: &BTreeSet<String>) -> BTreeSet<&str> {
    packages.iter().filter_map(|line| line.split(' ').next()).collect()
}

#[test]
fn workspace_features_enables_the_features_of_the_whole_workspace() {
    let (whole, own) = (packages(&["--workspace"]), packages(&["--package", "workspace-features"]));
    // Only the workspace's own packages have a path.
    let missing: Vec<_> = whole.difference(&own).filter(|line| !line.contains(" (/")).collect();
    assert!(
        own.len() > 300 && missing.is_empty(),
        "add dependencies or features to tests/features/Cargo.toml:\n{missing:#?}"
    );
}

#[test]
fn every_member_has_the_dev_dependency_workspace_features() {
    let members = packages(&["--workspace", "--depth=0"]);
    let users = packages(&["--workspace", "--invert", "workspace-features", "--depth=1"]);
    assert_eq!(names(&users), names(&members));
}

#[test]
fn every_member_that_uses_the_client_tests_with_its_feature_testing() {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["metadata", "--offline", "--no-deps", "--format-version=1"]).current_dir(env!("CARGO_MANIFEST_DIR"));
    let metadata: Value = serde_json::from_str(&check(&mut cargo, None).expect("run cargo metadata")).unwrap();
    let list = |value: &Value| value.as_array().unwrap().clone();
    let mut users = 0;
    for member in list(&metadata["packages"]) {
        let mut dependencies = list(&member["dependencies"]);
        dependencies.retain(|dependency| dependency["name"] == "client");
        let has_feature = dependencies.iter().any(|client| list(&client["features"]).contains(&"testing".into()));
        assert!(dependencies.is_empty() || has_feature, "{} needs client/testing as a dev-dependency", member["name"]);
        users += usize::from(has_feature);
    }
    assert!(users > 5, "{users}");
}
