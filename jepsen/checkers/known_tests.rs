//! Tests that each recorded run in `jepsen/known` produces exactly the verdict in its
//! `expected.json`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::{check_dir, export};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expected {
    /// The sentence that the run proves.
    about: String,
    rules: BTreeSet<String>,
    /// Some counts of the last workload.
    #[serde(default)]
    counts: BTreeMap<String, u64>,
    /// A part of each gap. Most runs are too thin for some planted error, so that gap is left out.
    #[serde(default)]
    gaps: Vec<String>,
}

fn known() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../known")
}

/// How the verdict of a run differs from the expected one.
fn difference(dir: &Path) -> Option<String> {
    let text = fs::read(dir.join("expected.json")).expect("each run has expectations");
    let expected: Expected = serde_json::from_slice(&text).expect("they are well-formed");
    let checks = check_dir(dir).expect("the run is readable");
    let findings = || checks.iter().flat_map(|check| &check.findings);
    let gaps = checks.iter().flat_map(|check| &check.gaps);
    let gaps: Vec<_> = gaps.filter(|gap| !gap.contains("too thin")).collect();
    let counts = &checks.last().expect("the run has a history").counts;
    let fits = findings().map(|it| it.rule.clone()).collect::<BTreeSet<_>>() == expected.rules
        && findings().all(|finding| !finding.lines.is_empty())
        && expected.counts.iter().all(|(name, count)| counts.get(name) == Some(count))
        && gaps.len() == expected.gaps.len()
        && gaps.iter().zip(&expected.gaps).all(|(gap, part)| gap.contains(part));
    (!fits).then(|| format!("{}: {}\n{checks:?}", dir.display(), expected.about))
}

#[test]
fn each_known_run_gives_exactly_its_expected_rules() {
    let entries = fs::read_dir(known()).expect("it exists").flatten();
    let dirs: Vec<_> = entries.map(|entry| entry.path()).filter(|path| path.is_dir()).collect();
    assert!(dirs.len() >= 50, "only {} runs were found", dirs.len());
    let differences: Vec<_> = dirs.iter().filter_map(|dir| difference(dir)).collect();
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}

fn exported(run: &str) -> String {
    let into = std::env::temp_dir().join(format!("regent-edn-{}-{run}", std::process::id()));
    let files = export::edn(&known().join(run), &into).expect("the export works");
    let text = files.iter().map(|file| fs::read_to_string(file).expect("it was written")).collect();
    fs::remove_dir_all(into).expect("it was made");
    text
}

#[test]
fn exported_lists_give_the_same_anomaly_when_they_are_read_as_edn() {
    let history = adya::History::from_edn(&exported("append-read-skew")).expect("it is EDN");
    let opts = adya::Opts { models: vec!["snapshot-isolation".to_owned()], ..Default::default() };
    let report = adya::check(&history, adya::Workload::ListAppend, &opts);
    assert_eq!(report.anomaly_types, ["G-single-item"]);
}

#[test]
fn exported_accounts_are_numbers() {
    let text = exported("bank-good");
    assert!(text.contains(":type :ok, :f :read, :value {0 5, 1 15}}"), "{text}");
}

#[test]
fn a_silent_grant_is_exported_as_a_write_with_an_unknown_outcome() {
    let text = exported("election-silent-grant");
    assert!(text.contains(":type :info, :f :write, :value [1 2 20]}"), "{text}");
}
