//! Renders the results page's tables about lifecycle tests from all published records.

use std::collections::{BTreeMap, BTreeSet};

use super::coverage::Coverage;
use super::record::Record;
use super::step::{Condition, Step};
use crate::tables::{later_runs, table};
use crate::verdict::Outcome;

/// A cell has room for so many characters of a finding.
const CELL: usize = 160;

/// The state of a life that did not pass, in the order of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Open,
    Fixed,
    Explained,
    PreviousRelease,
    FalseAlarm,
}

impl State {
    /// `None` for a pass. It depends on this record alone, because no later pass may close a failure.
    fn of(record: &Record) -> Option<Self> {
        Some(match record.outcome() {
            Outcome::Pass => return None,
            _ if !record.false_alarm.is_empty() => Self::FalseAlarm,
            _ if record.of_previous => Self::PreviousRelease,
            _ if !record.mended.is_empty() && !record.mended_by.is_empty() => Self::Fixed,
            _ if !record.explained.is_empty() => Self::Explained,
            _ => Self::Open,
        })
    }
}

/// The rounds, and the share of pairs that all records have tried.
///
/// A round that has only open failures is left out. That is what remains of the round of an earlier release,
/// and its sums would be wrong.
pub fn rounds(records: &[Record]) -> String {
    let mut rounds: BTreeMap<_, Vec<&Record>> = BTreeMap::new();
    for record in records.iter().filter(|record| record.round != 0) {
        rounds.entry((record.round, &record.program)).or_default().push(record);
    }
    rounds.retain(|_, lives| lives.iter().any(|life| State::of(life) != Some(State::Open)));
    let rows = rounds.iter().map(|((round, program), lives)| {
        let kind =
            if lives[0].of_previous { "round against the previous release" } else { "round" };
        let limit = Some(lives[0].among.len()).filter(|count| *count > 0);
        let limit = limit.map(|count| format!(", drawn from {count} steps")).unwrap_or_default();
        let end = lives.iter().map(|it| it.began + it.seconds).max().unwrap_or(*round);
        let steps: usize = lives.iter().map(|it| it.tried().len()).sum();
        let passed = lives.iter().filter(|it| it.outcome() == Outcome::Pass).count();
        [
            format!("{kind}{limit}"),
            format!("`{program}`"),
            (end - round).div_ceil(60).to_string(),
            lives.len().to_string(),
            steps.to_string(),
            passed.to_string(),
        ]
    });
    let mut text = table(&["run", "program", "minutes", "lives", "steps", "passed"], rows);
    let (tried, all) = (Coverage::of(records), Coverage::possible());
    text += "\n| pairs | tried | possible | share |\n|---|---|---|---|\n";
    text += &share("a step directly after a step", &tried.next, &all.next);
    text += &share("a step after a step, in the same life", &tried.later, &all.later);
    text += &share("a step under a condition", &tried.under, &all.under);
    text + &share("a step on a trait of the shape", &tried.on, &all.on)
}

fn share<T: Ord>(name: &str, tried: &BTreeSet<T>, all: &BTreeSet<T>) -> String {
    let count = tried.intersection(all).count();
    format!("| {name} | {count} | {} | {} % |\n", all.len(), 100 * count / all.len().max(1))
}

/// One line for each step: the steps that it came after, and the conditions that it ran under.
pub fn pairs(records: &[Record]) -> String {
    let (tried, all) = (Coverage::of(records), Coverage::possible());
    let mut text = "```\n".to_owned();
    for (number, &step) in (1..).zip(Step::ALL) {
        let after = Step::ALL.iter().map(|first| (*first, step)).map(|pair| {
            match (tried.next.contains(&pair), tried.later.contains(&pair)) {
                (true, _) => '#',
                (_, true) => '+',
                _ if all.later.contains(&pair) => '.',
                _ => ' ',
            }
        });
        let under = Condition::ALL.iter().map(|condition| (step, *condition)).map(|pair| {
            match (tried.under.contains(&pair), all.under.contains(&pair)) {
                (true, _) => '#',
                (_, true) => '.',
                _ => ' ',
            }
        });
        let (after, under): (String, String) = (after.collect(), under.collect());
        text += &format!("{number:>2} {:<20} |{after}|{under}|\n", step.to_string());
    }
    let conditions: Vec<_> = Condition::ALL.iter().map(|it| format!("`{it}`")).collect();
    format!("{text}```\n\nThe conditions, from the left: {}.\n", conditions.join(", "))
}

/// Each life that did not pass, with the open failures first. `records` are in the order of time.
pub fn failures(records: &[Record]) -> String {
    let mut rows = Vec::new();
    for (at, record) in records.iter().enumerate() {
        let Some(state) = State::of(record) else { continue };
        let is_same = |it: &&Record| it.life == record.life && it.of_previous == record.of_previous;
        let later = Vec::from_iter(records[at + 1..].iter().filter(is_same).map(Record::outcome));
        let name = match state {
            State::Open => "**open**".to_owned(),
            State::Fixed => format!("fixed by `{}`", record.mended_by),
            State::Explained => "explained".to_owned(),
            State::PreviousRelease => "previous release".to_owned(),
            State::FalseAlarm => "the suite's mistake".to_owned(),
        };
        let (seed, program) = (record.life.seed.to_string(), format!("`{}`", record.program));
        rows.push((state, [name, seed, program, cause(record), later_runs(&later)]));
    }
    rows.sort_by_key(|(state, _)| *state);
    let head = ["state", "seed", "program", "cause, or what is known", "later runs"];
    table(&head, rows.into_iter().map(|(_, row)| row))
}

/// What a maintainer has written about a failure, or else its first finding.
fn cause(record: &Record) -> String {
    let written = [&record.false_alarm, &record.mended, &record.explained, &record.known];
    if let Some(text) = written.into_iter().find(|text| !text.is_empty()) {
        return text.clone();
    }
    let first = record.found.first().map(|it| format!("`{}` in {}: {}", it.rule, it.at, it.text));
    let seen: String = first.unwrap_or_else(|| record.broken.clone()).chars().take(CELL).collect();
    seen.replace(['|', '\n'], " ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::record::{Ended, Life, Move, Wrong};
    use super::*;

    fn run(seed: u64, fails: bool) -> Record {
        let steps = [Step::Backup, Step::Reload, Step::Restore];
        let steps = steps.map(|step| Move { step, under: Vec::new(), pick: 0 }).to_vec();
        let wrong = Wrong { rule: "rows".into(), at: "restore".into(), text: "3 missing".into() };
        Record {
            life: Life { seed, steps, ..Life::default() },
            ended: vec![Ended::Done, Ended::Skipped, Ended::Done],
            found: Vec::from_iter(fails.then_some(wrong)),
            ..Record::default()
        }
    }

    #[test]
    fn a_later_pass_of_the_same_life_is_shown_but_does_not_close_a_failure() {
        let text = failures(&[run(1, false), run(1, true), run(1, false), run(2, false)]);
        assert!(
            text.contains("| **open** | 1 | `` | `rows` in restore: 3 missing | 1 of 1 passed |")
        );
    }

    #[test]
    fn only_a_fix_with_its_commit_or_an_explained_cause_closes_a_failure() {
        let is_open = |record: Record| failures(&[record]).contains("**open**");
        let text = || "A cause.".to_owned();
        assert!(is_open(Record { known: text(), ..run(1, true) }));
        assert!(is_open(Record { mended: text(), ..run(1, true) }));
        assert!(!is_open(Record { mended: text(), mended_by: "97230fc5".into(), ..run(1, true) }));
        assert!(!is_open(Record { explained: text(), ..run(1, true) }));
        assert!(!is_open(Record { false_alarm: text(), ..run(1, true) }));
    }

    #[test]
    fn a_round_with_only_open_failures_has_no_row() {
        let in_round = |seed, fails| Record { round: 60, began: 60, ..run(seed, fails) };
        assert!(rounds(&[in_round(1, true)]).starts_with("None."));
        assert!(rounds(&[in_round(1, true), in_round(2, false)]).contains("| 2 | 4 | 1 |"));
    }

    #[test]
    fn both_layouts_are_read_and_a_repeated_life_counts_once() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("lives")).unwrap();
        for seed in [1, 2] {
            let file = dir.path().join(format!("lives/0-{seed}.json"));
            crate::records::write(&file, &run(seed, true)).unwrap();
        }
        let annotated = Record { known: "A fact.".into(), ..run(2, true) };
        annotated.publish(dir.path()).unwrap();
        run(3, false).publish(dir.path()).unwrap();
        assert_eq!(
            Record::published(dir.path()).unwrap(),
            [run(1, true), annotated, run(3, false)]
        );
    }

    #[test]
    fn a_skipped_step_and_the_previous_release_count_for_no_pair() {
        assert_eq!(Coverage::of(&[run(1, false)]).next, [(Step::Backup, Step::Restore)].into());
        assert!(Coverage::of(&[Record { of_previous: true, ..run(1, false) }]).on.is_empty());
    }
}
