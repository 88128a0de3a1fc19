//! Checks that docs/metrics.md lists every metric that a coordinator or an agent exports.

use std::collections::BTreeSet;
use std::fs;

use super::{Source, report, root, sources};

/// Where nodes declare theirs: `field: Type = "stem", "unit", "help";`.
const TABLE: &str = "src/node/http/metrics/table.rs";
/// Last parts of the names that stand in the code as a whole.
const UNITS: &[&str] = &["_bytes", "_count", "_flag", "_info", "_milliseconds", "_seconds"];
/// Fewer than these mean that the code is written in another way now, and this test finds nothing.
const LEAST_OF_NODES: usize = 65;
const LEAST_OF_AGENTS: usize = 14;

fn is_name(word: &str) -> bool {
    !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'_')
}

/// The names that a line of [`TABLE`] declares: one, or none.
fn declared(line: &str) -> Option<String> {
    let mut parts = line.split_once(" = \"")?.1.split('"');
    let (stem, comma, unit) = (parts.next()?, parts.next()?, parts.next()?);
    let is_row = comma == ", " && is_name(stem) && is_name(unit);
    is_row.then(|| format!("regent_{stem}_{unit}"))
}

/// The names of metrics that a line has in quotes.
fn written(line: &str) -> impl Iterator<Item = String> {
    let quoted = line.split('"').skip(1).step_by(2);
    let is_metric = |word: &&str| {
        let has_unit = UNITS.iter().any(|unit| word.ends_with(unit));
        word.starts_with("regent_") && has_unit && is_name(word)
    };
    quoted.filter(is_metric).map(str::to_owned)
}

fn is_product(source: &Source) -> bool {
    source.path.starts_with("src/") && !source.path.contains("tests")
}

#[test]
fn every_metric_is_listed() {
    let (mut of_nodes, mut of_agents) = (BTreeSet::new(), BTreeSet::new());
    for source in sources().iter().filter(|source| is_product(source)) {
        for (_, line) in source.product() {
            if source.path == TABLE {
                of_nodes.extend(declared(line));
            } else {
                of_agents.extend(written(line));
            }
        }
    }
    assert!(of_nodes.len() >= LEAST_OF_NODES, "only these of nodes: {of_nodes:?}");
    assert!(of_agents.len() >= LEAST_OF_AGENTS, "only these of agents: {of_agents:?}");
    let page = fs::read_to_string(root().join("docs/metrics.md")).expect("docs/metrics.md");
    // Counters are scraped with `_total` behind their name.
    let is_listed = |name: &str| {
        page.contains(&format!("`{name}`")) || page.contains(&format!("`{name}_total`"))
    };
    let names = of_nodes.union(&of_agents);
    let missing: Vec<_> = names.filter(|name| !is_listed(name)).cloned().collect();
    report("metrics missing in docs/metrics.md", &missing);
}
