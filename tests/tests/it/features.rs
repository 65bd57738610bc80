//! Checks that all test builds use the same Cargo features, so that `tests/run -p CRATE` rebuilds no dependency.

use std::collections::BTreeSet;
use std::process::Command;

use rk_tests::process::check;

/// The packages that cargo builds for a selection, each as `NAME VERSION [(PATH)] FEATURES`.
fn packages(arguments: &[&str]) -> BTreeSet<String> {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--offline", "--locked", "--prefix=none", "--format={p} {f}"]).args(arguments);
    let text = check(cargo.current_dir(env!("CARGO_MANIFEST_DIR")), None).expect("run cargo tree");
    text.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).filter(|line| !line.is_empty()).collect()
}

#[test]
fn every_member_is_tested_with_the_features_of_the_whole_workspace() {
    let whole = packages(&["--workspace"]);
    let members = packages(&["--workspace", "--depth=0"]);
    assert!(members.len() > 30, "{members:?}");
    for member in members.iter().filter_map(|line| line.split(' ').next()) {
        let own = packages(&["--package", member]);
        let different: Vec<_> = own.difference(&whole).collect();
        assert!(
            different.is_empty(),
            "{member} is tested with other features than the workspace. Give it the dev-dependency `workspace-features`, \
             and add new dependencies and features to tests/features/Cargo.toml:\n{different:#?}"
        );
    }
}
