//! Each way to build a binary or a test compiles its dependencies with the same features.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeSet;

use krake_tests::succeeded;

/// The crates that cargo would compile for this selection, each with its features.
fn crates(selection: &str, edges: &str) -> BTreeSet<String> {
    let mut tree = krake_testnet::programs::cargo();
    tree.args(["tree", "--frozen", "--prefix=none", "--format={p} [{f}]"])
        .args([selection, "--edges", edges])
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = tree.output().unwrap();
    succeeded(&output);
    let text = String::from_utf8(output.stdout).unwrap();
    // A crate that was listed before has a star in place of its dependencies.
    let lines = text.lines().map(|line| line.trim_end_matches(" (*)"));
    lines.map(str::to_owned).collect()
}

fn assert_same_features(workspace: &BTreeSet<String>, package: &str, edges: &str) {
    let mut own = crates(&format!("--package={package}"), edges);
    assert!(own.len() > 100, "{package} must depend on krake-features");
    // The tests of drivers take the testnet without the node, which depends on them.
    own.retain(|line| !line.starts_with("krake-testnet "));
    let differences = own.difference(workspace).map(|line| {
        let name = line.split('[').next().unwrap();
        let wanted = workspace.iter().filter(|other| other.starts_with(name));
        format!(
            "{line}, but the workspace has {:?}",
            wanted.collect::<Vec<_>>()
        )
    });
    let differences: Vec<String> = differences.collect();
    assert!(
        differences.is_empty(),
        "add features in crates/base/features/Cargo.toml. {package} has:\n{}",
        differences.join("\n")
    );
}

#[test]
fn every_program_has_the_features_of_the_workspace() {
    let workspace = crates("--workspace", "normal,build,dev");
    for package in ["krake-node", "krake-cli", "krake-testnet", "krake-tests"] {
        assert_same_features(&workspace, package, "normal,build");
    }
}

#[test]
fn the_tests_of_every_crate_have_the_features_of_the_workspace() {
    // A crate can have other features for macros and build scripts, which would hide a difference.
    for edges in ["normal,build,dev", "normal,dev,no-proc-macro"] {
        let workspace = crates("--workspace", edges);
        let names = workspace.iter().filter_map(|line| line.split(' ').next());
        let members = Vec::from_iter(names.filter(|name| name.starts_with("krake-")));
        assert!(members.contains(&"krake-placement"), "{members:?}");
        for package in members {
            assert_same_features(&workspace, package, edges);
        }
    }
}
