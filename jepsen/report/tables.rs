//! Renders the published result tables as Markdown. Each figure is labelled with the source version
//! that was tested, and no total may mix a release with other versions.

use std::collections::{BTreeMap, BTreeSet};

use regent_checkers::Workload;

use crate::releases::Sources;
use crate::results::{Entry, Results, Simulation, State};
use crate::series::{Series, Summary};
use crate::verdict::Outcome;

/// A cell has so many reasons. A void run can have hundreds.
const REASONS: usize = 2;

pub(crate) fn table<R: AsRef<[String]>>(
    head: &[&str],
    rows: impl IntoIterator<Item = R>,
) -> String {
    let rows: String =
        rows.into_iter().map(|row| format!("| {} |\n", row.as_ref().join(" | "))).collect();
    if rows.is_empty() {
        return "None.\n".to_owned();
    }
    format!("| {} |\n|{}\n{rows}", head.join(" | "), "---|".repeat(head.len()))
}

/// `1234567` as `1,234,567`.
pub(crate) fn number(count: u64) -> String {
    match count {
        ..1_000 => count.to_string(),
        _ => format!("{},{:03}", number(count / 1_000), count % 1_000),
    }
}

fn count(items: impl Iterator) -> String {
    number(items.count() as u64)
}

fn short(hash: &str) -> String {
    format!("`{}`", hash.get(..8).unwrap_or(hash))
}

fn list(items: impl IntoIterator<Item = String>) -> String {
    Vec::from_iter(items.into_iter().collect::<BTreeSet<_>>()).join(", ")
}

fn sentences(parts: impl IntoIterator<Item = String>) -> String {
    let parts = parts.into_iter().filter(|part| !part.is_empty());
    Vec::from_iter(parts.map(|part| part.trim_end_matches('.').to_owned())).join(". ")
}

/// The sources of a series, with its code.
fn tested(results: &Results, series: &Series) -> String {
    format!("{}; code {}", results.sources_of(series).name, short(series.code()))
}

/// The sources of one run, with its commit and its kind of build.
fn origin(results: &Results, entry: &Entry) -> String {
    let mut parts = vec![results.releases.sources(&entry.code, &entry.after).name];
    if !entry.commit.is_empty() {
        parts.push(format!("commit `{}`", entry.commit));
    }
    parts.extend(entry.test_build.map(|is_test| build_kind(is_test).to_owned()));
    if !entry.transcribed_from.is_empty() {
        parts.push(format!("transcribed from `{}`", entry.transcribed_from));
    }
    parts.join("; ")
}

const fn build_kind(is_test: bool) -> &'static str {
    if is_test { "test build" } else { "release build" }
}

/// How the later runs of a failed plan or life ended. Empty if there were none.
pub(crate) fn later_runs(outcomes: &[Outcome]) -> String {
    if outcomes.is_empty() {
        return String::new();
    }
    let passed = outcomes.iter().filter(|outcome| **outcome == Outcome::Pass).count();
    format!("{passed} of {} passed", outcomes.len())
}

fn run(entry: &Entry) -> String {
    let seed = entry.seed.filter(|_| entry.is_drawn()).map(|seed| format!(", seed {seed}"));
    format!("`{}`{}", entry.plan, seed.unwrap_or_default())
}

fn verdict(entry: &Entry) -> String {
    let mut why = Vec::from_iter(entry.why.iter().map(|why| why.trim_end_matches('.').to_owned()));
    if why.len() > REASONS {
        let more = format!("and {} more", why.len() - REASONS);
        why.splice(REASONS.., [more]);
    }
    if why.is_empty() {
        return entry.outcome.to_string();
    }
    format!("{}: {}", entry.outcome, why.join("; "))
}

pub(crate) fn open(results: &Results) -> String {
    let row = |entry: &Entry| {
        let repeats = results.entries.iter().filter(|later| later.repeats(entry));
        let later = later_runs(&Vec::from_iter(repeats.map(|later| later.outcome)));
        [run(entry), origin(results, entry), verdict(entry), entry.note.clone(), later]
    };
    table(&["run", "sources", "verdict", "what is known", "later runs"], results.open().map(row))
}

/// The other runs that did not pass.
pub(crate) fn closed(results: &Results) -> String {
    let row = |entry: &Entry| {
        let state = match entry.state()? {
            State::Open => return None,
            State::Void => String::new(),
            State::Mended(it) => format!("Fixed by `{}`. {}", it.commit, it.cause),
            State::Explained(cause) => format!("Explained. {cause}"),
            State::FalseAlarm(reason) => format!("A false alarm. {reason}"),
            State::PreviousBug(bug) => format!("A bug of the previous release. {bug}"),
        };
        let state = sentences([state, entry.note.clone()]);
        Some([run(entry), origin(results, entry), verdict(entry), state])
    };
    table(&["run", "sources", "verdict", "state"], results.entries.iter().filter_map(row))
}

/// The soaks, with the newest sources first. If only the failures of an earlier soak were kept, that soak is
/// left out, because its sums would be wrong.
fn soaks_of(results: &Results) -> Vec<&(&'static str, Series)> {
    let is_remnant =
        |series: &Series| results.sources_of(series).is_past && series.passed().next().is_none();
    let mut soaks = Vec::from_iter(results.soaks.iter().filter(|(_, it)| !is_remnant(it)));
    soaks.sort_by_key(|(_, series)| std::cmp::Reverse(results.sources_of(series)));
    soaks
}

pub(crate) fn soaks(results: &Results) -> String {
    let rows = soaks_of(results).into_iter().map(|(_, it)| soak(tested(results, it), it));
    let head = [
        "sources",
        "command",
        "binaries",
        "minutes",
        "role changes",
        "faults",
        "violations",
        "floors",
    ];
    table(&head, rows)
}

fn soak(sources: String, series: &Series) -> [String; 8] {
    let violations = series.runs.iter().filter(|run| run.has_found()).count();
    let of_previous = series.runs.iter().filter(|run| run.blames_previous()).count();
    let build = |run: &Summary| {
        let kind = build_kind(run.subject.test_build);
        format!("{} ({kind})", short(&run.subject.binary_sha256))
    };
    [
        sources,
        format!("`{}`", series.command),
        list(series.runs.iter().map(build)),
        number(series.sum(|run| run.seconds) / 60),
        number(series.sum(|run| run.role_changes)),
        number(series.sum(|run| run.hits.values().sum())),
        match of_previous {
            0 => violations.to_string(),
            _ => {
                format!("{violations}; before these minutes, {of_previous} by the previous release")
            }
        },
        if series.lacks().is_empty() { "met" } else { "**not met**" }.to_owned(),
    ]
}

pub(crate) fn episodes(results: &Results) -> String {
    let soaks = soaks_of(results).into_iter();
    let rows = soaks.flat_map(|(stem, it)| kinds(&results.sources_of(it).name, stem, it));
    table(&["sources", "soak", "layout, mode", "episodes", "minutes", "role changes", "lost"], rows)
}

/// A row for each layout and mode of a soak, from the episodes that passed.
fn kinds(sources: &str, stem: &str, series: &Series) -> Vec<[String; 7]> {
    let kinds: BTreeSet<_> = series.passed().map(|run| &run.subject.plan).collect();
    let row = |kind: &String| {
        let sum = |count: fn(&Summary) -> u64| {
            series.passed().filter(|run| run.subject.plan == *kind).map(count).sum::<u64>()
        };
        [
            sources.to_owned(),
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

/// The runs of each plan or rule, with their series, oldest first.
fn grouped(all: &[Series], key: fn(&Summary) -> &str) -> BTreeMap<&str, Vec<(&Series, &Summary)>> {
    let mut groups: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for series in all {
        for run in &series.runs {
            groups.entry(key(run)).or_default().push((series, run));
        }
    }
    groups
}

/// The newest run of each named plan.
pub(crate) fn plans(results: &Results) -> String {
    let groups = grouped(&results.plans, |run| &run.subject.plan);
    let rows = groups.iter().filter_map(|(plan, runs)| {
        let (series, run) = runs.last()?;
        let all = || results.entries.iter().filter(|entry| entry.plan == *plan);
        let passes = all().filter(|entry| entry.outcome == Outcome::Pass);
        Some([
            format!("`{plan}`"),
            tested(results, series),
            number(run.hits.values().sum()),
            number(run.role_changes),
            run.outcome.to_string(),
            format!("{} of {}", count(passes), count(all())),
        ])
    });
    table(
        &["plan", "sources", "faults", "role changes", "verdict", "passes in the kept runs"],
        rows,
    )
}

/// The runs without each rule, on the newest code that has some.
pub(crate) fn mutations(results: &Results) -> String {
    let groups = grouped(&results.mutations, |run| &run.subject.mutant);
    let rows = groups.iter().filter_map(|(rule, all)| {
        let (series, last) = all.last()?;
        let runs = || series.runs.iter().filter(|run| run.subject.mutant == *rule);
        let found = runs().find(|run| run.has_found());
        let by = found.map(|run| list(run.why.iter().map(|why| format!("`{why}`"))));
        Some([
            format!("`{rule}`"),
            format!("`{}`", last.subject.plan),
            tested(results, series),
            count(runs()),
            by.unwrap_or_else(|| "**none**".to_owned()),
            format!("{} of {}", count(all.iter().filter(|(_, run)| run.has_found())), all.len()),
        ])
    });
    let head = [
        "rule left out",
        "plan",
        "sources",
        "runs",
        "checks that objected",
        "noticed in the kept runs",
    ];
    table(&head, rows)
}

/// The runs of soaks and plans that count, by their sources.
fn passed(results: &Results) -> BTreeMap<Sources, Vec<&Summary>> {
    let mut passed: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for series in results.soaks.iter().map(|(_, series)| series).chain(&results.plans) {
        passed.entry(results.sources_of(series)).or_default().extend(series.passed());
    }
    passed.retain(|_, runs| !runs.is_empty());
    passed
}

/// A row for each name, and a column of sums for each of the sources.
fn sums<K>(
    results: &Results,
    first: &str,
    rows: impl IntoIterator<Item = (String, K)>,
    of: impl Fn(&Summary, &K) -> Option<u64>,
) -> String {
    let passed = passed(results);
    let row = |(name, key)| {
        let sum = |runs: &Vec<&Summary>| number(runs.iter().filter_map(|run| of(run, &key)).sum());
        Vec::from_iter([name].into_iter().chain(passed.values().rev().map(sum)))
    };
    let head = [first].into_iter().chain(passed.keys().rev().map(|it| it.name.as_str()));
    table(&Vec::from_iter(head), rows.into_iter().map(row))
}

pub(crate) fn workloads(results: &Results) -> String {
    let rows = Workload::ALL.map(|it| (format!("`{}`", it.name()), it));
    sums(results, "acknowledged operations", rows, |run, it| run.acknowledged.get(it).copied())
}

pub(crate) fn families(results: &Results) -> String {
    let all = passed(results).into_values().flatten().flat_map(|run| run.hits.keys());
    let rows = BTreeSet::from_iter(all).into_iter().map(|it| (it.clone(), it));
    sums(results, "faults with evidence", rows, |run, it| run.hits.get(*it).copied())
}

/// The campaigns of the simulator, with the newest sources first.
pub(crate) fn simulation(results: &Results) -> String {
    if results.simulations.is_empty() {
        return "None.\n".to_owned();
    }
    Vec::from_iter(results.simulations.iter().rev().map(|it| campaign(results, it))).join("\n")
}

/// One campaign, by kind of proof.
fn campaign(results: &Results, it: &Simulation) -> String {
    let floors = if it.floors_met { "met" } else { "**not met**" };
    let proofs = it.proofs.iter().map(|(proof, count)| [proof.clone(), number(*count)]);
    format!(
        "Sources: {}; code {}. {} seeds, {} completed role changes, {} violations. \
         The floors are {floors}.\n\n{}",
        results.releases.sources(&it.code, &it.after).name,
        short(&it.code),
        number(it.seeds),
        number(it.role_changes),
        it.violations,
        table(&["proof", "role changes"], proofs)
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_bug_of_the_previous_release_stays_in_the_table_and_needs_that_release() {
        let mut series = Series::of_format_1();
        series.runs.truncate(1);
        let run = &mut series.runs[0];
        (run.outcome, run.previous_bug) = (Outcome::Violation, "It drops directives".to_owned());
        run.subject.previous_sha256.clear();
        assert_eq!(soak(String::new(), &series)[6], "1");
        series.runs[0].subject.previous_sha256 = "1029e5ca".to_owned();
        let row = soak(String::new(), &series);
        assert_eq!([&row[3], &row[6]], ["0", "0; before these minutes, 1 by the previous release"]);

        let failed = series.runs[0].clone();
        let passed = Summary { outcome: Outcome::Pass, seconds: 900, ..failed.clone() };
        series.runs = vec![failed.clone(), passed.clone(), failed, passed.clone(), passed];
        assert_eq!(
            soak(String::new(), &series)[3],
            "30",
            "the hours begin anew after the last violation"
        );
    }

    #[test]
    fn a_layout_with_only_void_episodes_has_no_row() {
        let mut series = Series::of_format_1();
        let run = |plan: &str, outcome| {
            let mut run = series.runs[0].clone();
            run.subject.plan = plan.to_owned();
            Summary { outcome, seconds: 900, role_changes: 70, lost: 600, ..run }
        };
        let passed = run("zones-lease", Outcome::Pass);
        series.runs = vec![passed.clone(), run("sites-quorum", Outcome::Void), passed];
        let rows = kinds("any", "soak-lease", &series);
        assert_eq!(rows, [["any", "lease", "zones, lease", "2", "30", "140", "1,200"]]);
    }

    #[test]
    fn a_soak_without_a_pass_has_a_row_until_a_release_replaces_its_sources() {
        let dir = tempfile::tempdir().unwrap();
        let run = Series::of_format_1().runs.remove(0);
        let failed = Summary { outcome: Outcome::Violation, after: "a".into(), ..run };
        Series::default().add(dir.path(), "soak-quorum", failed).unwrap();
        let results_with = |commits: &[&str]| {
            let release = |commit| serde_json::json!({ "version": "1", "commit": commit });
            let releases = Vec::from_iter(commits.iter().map(release));
            crate::records::write(&dir.path().join("releases.json"), &releases).unwrap();
            Results::read(dir.path()).unwrap()
        };
        assert!(soaks(&results_with(&["a"])).contains("after `a`"));
        let replaced = results_with(&["a", "b"]);
        assert_eq!(soaks(&replaced), "None.\n");
        assert!(open(&replaced).contains("between `a` and `b`"));
    }

    #[test]
    fn numbers_have_commas() {
        assert_eq!([7, 1_000, 12_034_005].map(number), ["7", "1,000", "12,034,005"]);
    }
}
