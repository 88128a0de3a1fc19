//! The tables of the published pages, made from `jepsen/results`. They have no figure from elsewhere.
//!
//! A table stands between a line `<!-- results: NAME -->` and a line `<!-- end -->`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use regent_checkers::Workload;
use serde::Deserialize;

use crate::floors::RATE;
use crate::records::{self, FileError};
use crate::series::{Series, Summary};
use crate::verdict::Outcome;

/// The pages with tables, from the root of the repository: the summary, and the single runs.
pub const PAGES: [&str; 2] = ["docs/correctness.md", "jepsen/results/README.md"];
/// The soaks, by the stems of their files.
pub const SOAKS: [&str; 3] = ["soak-quorum", "soak-lease", "soak-previous"];
/// The stem of the file with a run of each named plan.
pub const PLANS: &str = "plans";
/// The stem of the file with the runs that left a rule out.
pub const MUTATIONS: &str = "mutations";
const BEGIN: &str = "<!-- results: ";
const END: &str = "<!-- end -->";

/// What the simulator writes of a campaign.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Simulation {
    code: String,
    seeds: u64,
    role_changes: u64,
    violations: u64,
    proofs: BTreeMap<String, u64>,
    floors_met: bool,
}

fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let rows: String = rows.into_iter().map(|row| format!("| {} |\n", row.join(" | "))).collect();
    if rows.is_empty() {
        return "None.\n".to_owned();
    }
    format!("| {} |\n|{}\n{rows}", head.join(" | "), "---|".repeat(N))
}

/// `1234567` as `1,234,567`.
fn number(count: u64) -> String {
    match count {
        ..1_000 => count.to_string(),
        _ => format!("{},{:03}", number(count / 1_000), count % 1_000),
    }
}

fn short(hash: &str) -> String {
    format!("`{}`", hash.get(..8).unwrap_or(hash))
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(items.into_iter().collect::<BTreeSet<_>>()).join(", ")
}

fn soak(series: &Series) -> [String; 7] {
    let violations = series.runs.iter().filter(|run| run.has_found()).count();
    let of_previous = series.runs.iter().filter(|run| run.blames_previous()).count();
    let lacks = series.lacks();
    let build = |run: &Summary| {
        let kind = if run.subject.test_build { "test build" } else { "release" };
        format!("{} ({kind})", short(&run.subject.binary_sha256))
    };
    [
        format!("`{}`", series.command),
        format!(
            "{}; {}",
            list(series.runs.iter().map(|run| short(&run.subject.code))),
            list(series.runs.iter().map(build))
        ),
        number(series.sum(|run| run.seconds) / 60),
        number(series.sum(|run| run.role_changes)),
        number(series.sum(|run| run.hits.values().sum())),
        match of_previous {
            0 => violations.to_string(),
            _ => {
                format!("{violations}; before these minutes, {of_previous} by the previous release")
            }
        },
        if lacks.is_empty() {
            "met".to_owned()
        } else {
            format!("**not met**; it lacks {}", lacks.join(", "))
        },
    ]
}

/// A row for each layout and mode of a soak, from the episodes that passed.
fn episodes(stem: &str, series: &Series) -> Vec<[String; 6]> {
    let kinds: BTreeSet<_> = series.passed().map(|run| &run.subject.plan).collect();
    let row = |kind: &String| {
        let sum = |count: fn(&Summary) -> u64| {
            series.passed().filter(|run| run.subject.plan == *kind).map(count).sum::<u64>()
        };
        [
            stem.trim_start_matches("soak-").to_owned(),
            kind.replace('-', ", "),
            number(sum(|_| 1)),
            number(sum(|run| run.seconds) / 60),
            number(sum(|run| run.role_changes)),
            number(sum(|run| run.lost)),
        ]
    };
    kinds.into_iter().map(row).collect()
}

fn plan(run: &Summary) -> [String; 5] {
    let (hits, changes) = (number(run.hits.values().sum()), number(run.role_changes));
    [
        format!("`{}`", run.subject.plan),
        short(&run.subject.code),
        hits,
        changes,
        run.outcome.to_string(),
    ]
}

/// An episode that was given up before its faults misses all floors, and only its rates say why.
fn why(run: &Summary) -> String {
    if run.hits.is_empty() && run.why.iter().any(|why| why.contains(RATE)) {
        return "the clients did not reach their rates, and no fault hit".to_owned();
    }
    list(run.why.iter().cloned())
}

fn mutations(series: &Series) -> String {
    let rules: BTreeSet<_> = series.runs.iter().map(|run| &run.subject.mutant).collect();
    let row = |rule: &String| {
        let runs: Vec<_> = series.runs.iter().filter(|run| run.subject.mutant == *rule).collect();
        let found = runs.iter().find(|run| run.has_found());
        let by = found.map(|run| list(run.why.iter().map(|why| format!("`{why}`"))));
        let plan = format!("`{}`", runs[0].subject.plan);
        [
            format!("`{rule}`"),
            plan,
            list(runs.iter().map(|run| short(&run.subject.code))),
            runs.len().to_string(),
            by.unwrap_or_else(|| "**none**".to_owned()),
        ]
    };
    let head = ["rule left out", "plan", "code", "runs", "checks that objected"];
    table(head, rules.into_iter().map(row))
}

fn simulation(results: &Path) -> Result<String, FileError> {
    let path = results.join("simulation.json");
    if !path.exists() {
        return Ok("None.\n".to_owned());
    }
    let it: Simulation = records::read(&path)?;
    let floors = if it.floors_met { "met" } else { "**not met**" };
    let proofs = it.proofs.iter().map(|(proof, count)| [proof.clone(), number(*count)]);
    Ok(format!(
        "Code {}: {} seeds, {} completed role changes, {} violations. The floors are {floors}.\n\n{}",
        short(&it.code),
        number(it.seeds),
        number(it.role_changes),
        it.violations,
        table(["proof", "role changes"], proofs)
    ))
}

fn tables(results: &Path) -> Result<BTreeMap<&'static str, String>, FileError> {
    let read = |stem: &str| Series::read(&results.join(format!("{stem}.json")));
    let soaks = SOAKS.iter().map(|stem| read(stem)).collect::<Result<Vec<_>, _>>()?;
    let plans = read(PLANS)?;
    let all = || soaks.iter().chain([&plans]);
    let sum = |count: &dyn Fn(&Summary) -> Option<u64>| {
        number(all().map(|series| series.sum(|run| count(run).unwrap_or(0))).sum())
    };
    let workloads = Workload::ALL
        .map(|it| [format!("`{}`", it.name()), sum(&|run| run.acknowledged.get(&it).copied())]);
    let families: BTreeSet<_> =
        all().flat_map(Series::passed).flat_map(|run| run.hits.keys()).collect();
    let families =
        families.into_iter().map(|it| [it.clone(), sum(&|run| run.hits.get(it).copied())]);
    let others = all().flat_map(|series| &series.runs).filter(|run| run.outcome != Outcome::Pass);
    let others = others.map(|run| {
        let plan = format!("`{}`, seed {}", run.subject.plan, run.subject.seed);
        let why = why(run);
        match run.false_alarm.as_str() {
            "" if run.blames_previous() => {
                let verdict = "violation by the previous release".to_owned();
                [plan, verdict, format!("{why}. {}", run.previous_bug)]
            }
            "" => [plan, run.outcome.to_string(), why],
            reason => [plan, "false alarm".to_owned(), format!("{why}. {reason}")],
        }
    });
    let head =
        ["command", "code; binaries", "minutes", "role changes", "faults", "violations", "floors"];
    let kinds = SOAKS.iter().zip(&soaks).flat_map(|(stem, series)| episodes(stem, series));
    let of_kinds = ["soak", "layout, mode", "episodes", "minutes", "role changes", "lost"];
    Ok(BTreeMap::from([
        ("episodes", table(of_kinds, kinds)),
        ("soaks", table(head, soaks.iter().filter(|it| !it.command.is_empty()).map(soak))),
        ("workloads", table(["workload", "acknowledged operations"], workloads)),
        ("families", table(["family", "faults with evidence"], families)),
        (
            "plans",
            table(
                ["plan", "code", "faults", "role changes", "verdict"],
                plans.runs.iter().map(plan),
            ),
        ),
        ("others", table(["run", "verdict", "why"], others)),
        ("mutations", mutations(&read(MUTATIONS)?)),
        ("simulation", simulation(results)?),
    ]))
}

/// `page` with each of its tables made anew.
///
/// # Errors
/// A file of `results` cannot be read.
pub fn rewrite(page: &str, results: &Path) -> Result<String, FileError> {
    let tables = tables(results)?;
    let (mut text, mut is_inside) = (String::new(), false);
    for line in page.lines() {
        is_inside &= line != END;
        if !is_inside {
            text.extend([line, "\n"]);
        }
        let name = line.strip_prefix(BEGIN).and_then(|rest| rest.strip_suffix(" -->"));
        if let Some(table) = name.and_then(|name| tables.get(name)) {
            text.extend(["\n", table, "\n"]);
            is_inside = true;
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_manual_has_the_figures_of_the_results_and_no_others() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let page = PAGES.map(|page| std::fs::read_to_string(root.join(page)).unwrap()).concat();
        let results = root.join("jepsen/results");
        for name in tables(&results).unwrap().keys() {
            assert!(page.contains(&format!("{BEGIN}{name} -->")), "no page has the table {name}");
        }
        assert!(rewrite(&page, &results).unwrap() == page, "run `jepsen/run evidence`");
        let forged = page.replacen(END, &format!("| one more | row |\n{END}"), 1);
        assert!(rewrite(&forged, &results).unwrap() == page);
    }

    #[test]
    fn a_bug_of_the_previous_release_stays_in_the_table_and_needs_that_release() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/format-1/series.json");
        let mut series = Series::read(&file).unwrap();
        series.runs.truncate(1);
        let run = &mut series.runs[0];
        (run.outcome, run.previous_bug) = (Outcome::Violation, "It drops directives".to_owned());
        run.subject.previous_sha256.clear();
        assert_eq!(soak(&series)[5], "1");
        series.runs[0].subject.previous_sha256 = "1029e5ca".to_owned();
        let row = soak(&series);
        assert_eq!([&row[2], &row[5]], ["0", "0; before these minutes, 1 by the previous release"]);

        let failed = series.runs[0].clone();
        let passed = Summary { outcome: Outcome::Pass, seconds: 900, ..failed.clone() };
        series.runs = vec![failed.clone(), passed.clone(), failed, passed.clone(), passed];
        assert_eq!(soak(&series)[2], "30", "the hours begin anew after the last violation");
    }

    #[test]
    fn a_layout_with_only_void_episodes_has_no_row() {
        let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/format-1/series.json");
        let mut series = Series::read(&file).unwrap();
        let run = |plan: &str, outcome| {
            let mut run = series.runs[0].clone();
            run.subject.plan = plan.to_owned();
            Summary { outcome, seconds: 900, role_changes: 70, lost: 600, ..run }
        };
        let passed = run("zones-lease", Outcome::Pass);
        series.runs = vec![passed.clone(), run("sites-quorum", Outcome::Void), passed];
        let rows = episodes("soak-lease", &series);
        assert_eq!(rows, [["lease", "zones, lease", "2", "30", "140", "1,200"]]);
    }

    #[test]
    fn numbers_have_commas() {
        assert_eq!([7, 1_000, 12_034_005].map(number), ["7", "1,000", "12,034,005"]);
    }
}
