//! Checks the Cargo manifests against dependency restrictions that the compiler cannot enforce.

use std::fs;

use super::{files, report, root};

/// Each manifest, with its path from the root.
fn manifests() -> Vec<(String, String)> {
    let (root, mut paths) = (root(), Vec::new());
    files(&root, "Cargo.toml", &mut paths);
    let read = |path: &std::path::PathBuf| {
        let name = path.strip_prefix(&root).expect("below the root").display().to_string();
        (name, fs::read_to_string(path).expect("a manifest is readable"))
    };
    paths.iter().map(read).collect()
}

#[test]
fn the_checkers_use_no_crate_of_regent() {
    let all = manifests();
    let (_, text) =
        all.iter().find(|(path, _)| path == "jepsen/checkers/Cargo.toml").expect("there");
    let own = text.lines().filter(|line| line.starts_with("regent") || line.contains("../"));
    report("dependencies of the checkers", &own.map(str::to_owned).collect::<Vec<_>>());
}

#[test]
fn only_tests_make_a_test_build() {
    let enables = |text: &str| text.contains(r#"["on"]"#) || text.contains("mutants\"]");
    let mut found: Vec<_> =
        manifests().into_iter().filter(|(_, text)| enables(text)).map(|it| it.0).collect();
    found.sort();
    // The engine has the feature only among the dependencies of its tests.
    assert_eq!(
        found,
        [
            "jepsen/Cargo.toml",
            "src/engine/Cargo.toml",
            "src/support/faults/Cargo.toml",
            "tests/sim/Cargo.toml"
        ]
    );
}
