//! Checks that every row in the documentation's table of assurances cites a test, and that every
//! cited test exists.

use std::collections::BTreeSet;
use std::fs;

/// The columns of the table. The tests are in the last one.
const COLUMN_COUNT: usize = 6;

/// The names of all functions that have a test attribute.
fn test_names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for source in super::sources() {
        let mut is_test = false;
        for line in source.text.lines().map(str::trim_start) {
            is_test |= line.starts_with("#[test") || line.starts_with("#[tokio::test");
            if is_test
                && !line.starts_with("//")
                && let Some((_, signature)) = line.split_once("fn ")
            {
                names.extend(signature.split('(').next().map(str::to_owned));
                is_test = false;
            }
        }
    }
    names
}

#[test]
fn every_assurance_names_tests_that_exist() {
    let path = super::root().join("docs/internals/assurances.md");
    let page = fs::read_to_string(path).expect("the page of assurances");
    // The first two lines are the header and the rule below it.
    let rows: Vec<_> = page.lines().filter(|line| line.starts_with('|')).skip(2).collect();
    assert!(!rows.is_empty(), "the table of assurances has no rows");
    let (tests, mut found) = (test_names(), Vec::new());
    for row in rows {
        let cells: Vec<_> = row.trim_matches('|').split('|').map(str::trim).collect();
        let assurance = cells[0];
        if cells.len() != COLUMN_COUNT || cells.contains(&"") {
            found.push(format!("{assurance}: the row needs {COLUMN_COUNT} filled cells"));
            continue;
        }
        let named: Vec<_> = cells[COLUMN_COUNT - 1].split('`').skip(1).step_by(2).collect();
        if named.is_empty() {
            found.push(format!("{assurance}: the row names no test"));
        }
        for name in named.into_iter().filter(|name| !tests.contains(*name)) {
            found.push(format!("{assurance}: there is no test {name}"));
        }
    }
    super::report("faults in docs/internals/assurances.md", &found);
}
