//! Generates the published result tables, using only figures from the files in `jepsen/results`.
//! Each table is placed between a line `<!-- results: NAME -->` and a line `<!-- end -->`.

use std::collections::BTreeMap;
use std::path::Path;

use crate::records::FileError;
use crate::results::Results;
use crate::{life, tables};

/// The pages that contain generated tables, relative to the root of the repository.
pub const PAGES: [&str; 1] = ["jepsen/results/README.md"];
const BEGIN: &str = "<!-- results: ";
const END: &str = "<!-- end -->";

/// The text of each block, by its name.
fn blocks(results: &Path) -> Result<BTreeMap<&'static str, String>, FileError> {
    let all = Results::read(results)?;
    let lives = life::Record::published(results)?;
    Ok(BTreeMap::from([
        ("lives", life::tables::rounds(&lives)),
        ("pairs", life::tables::pairs(&lives)),
        ("failed lives", life::tables::failures(&lives)),
        ("open", tables::open(&all)),
        ("closed", tables::closed(&all)),
        ("soaks", tables::soaks(&all)),
        ("episodes", tables::episodes(&all)),
        ("plans", tables::plans(&all)),
        ("workloads", tables::workloads(&all)),
        ("families", tables::families(&all)),
        ("mutations", tables::mutations(&all)),
        ("simulation", tables::simulation(&all)),
    ]))
}

fn block_of(line: &str) -> Option<&str> {
    line.strip_prefix(BEGIN)?.strip_suffix(" -->")
}

/// Returns `page` with all of its tables regenerated.
///
/// # Errors
/// A file of `results` cannot be read.
pub fn rewrite(page: &str, results: &Path) -> Result<String, FileError> {
    let blocks = blocks(results)?;
    let (mut text, mut is_inside) = (String::new(), false);
    for line in page.lines() {
        is_inside &= line != END;
        if !is_inside {
            text.extend([line, "\n"]);
        }
        if let Some(block) = block_of(line).and_then(|name| blocks.get(name)) {
            text.extend(["\n", block, "\n"]);
            is_inside = true;
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeSet;
    use std::fs;
    use std::path::PathBuf;

    use super::*;
    use crate::releases::Releases;

    fn in_tree(path: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)
    }

    #[test]
    fn the_manual_has_the_figures_of_the_results_and_no_others() {
        let (results, mut names) = (in_tree("jepsen/results"), BTreeSet::new());
        for name in PAGES {
            let page = fs::read_to_string(in_tree(name)).unwrap();
            let right = rewrite(&page, &results).unwrap();
            if std::env::var_os("UPDATE").is_some() {
                fs::write(in_tree(name), &right).unwrap();
            } else {
                assert!(
                    page == right,
                    "{name} is stale: run `jepsen/run evidence`, or set UPDATE=1"
                );
            }
            let forged = right.replacen(END, &format!("| one more | row |\n{END}"), 1);
            assert!(rewrite(&forged, &results).unwrap() == right);
            names.extend(page.lines().filter_map(block_of).map(str::to_owned));
        }
        assert_eq!(Vec::from_iter(names), Vec::from_iter(blocks(&results).unwrap().into_keys()));
    }

    #[test]
    fn each_run_has_its_place_among_the_releases() {
        let results = Results::read(&in_tree("jepsen/results")).unwrap();
        let previous = fs::read_to_string(in_tree("tests/previous")).unwrap();
        assert_eq!(results.releases.newest(), previous.trim(), "add the release to releases.json");
        let unknown = Releases::default().sources("", "").name;
        assert!(
            blocks(&in_tree("jepsen/results")).unwrap().values().all(|it| !it.contains(&unknown))
        );
    }

    #[test]
    fn only_the_code_of_a_release_gets_its_name() {
        let releases = Releases::read(&in_tree("jepsen/results")).unwrap();
        let name = |code, after| releases.sources(code, after).name;
        assert_eq!(name("024080d07fdee1e4", "31f8163"), "**0.1.0, `f81f4ce`**");
        assert_eq!(name("c7cd22a63174c742", "f81f4ce"), "between `f81f4ce` and `8f5f3581`");
        assert_eq!(name("", "31f8163"), "between `31f8163` and `f81f4ce`");
        assert_eq!(name("", releases.newest()), format!("after `{}`", releases.newest()));
    }
}
