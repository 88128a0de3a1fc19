//! The tables of the results page about lives, from all published records.

use std::collections::{BTreeMap, BTreeSet};

use super::coverage::Coverage;
use super::record::Record;
use super::step::{Condition, Step};
use crate::verdict::Outcome;

/// A cell has room for so many characters of a finding.
const CELL: usize = 160;

/// The rounds, and the share of pairs that they have tried.
pub fn rounds(records: &[Record]) -> String {
    let mut rounds: BTreeMap<_, Vec<&Record>> = BTreeMap::new();
    for record in records {
        rounds.entry((record.round == 0, record.round, &record.program)).or_default().push(record);
    }
    let mut text =
        "| run | program | minutes | lives | steps | passed |\n|---|---|---|---|---|---|\n"
            .to_owned();
    for ((is_single, round, program), lives) in &rounds {
        let kind = match (is_single, lives[0].of_previous) {
            (true, _) => "replays",
            (false, true) => "round against the previous release",
            (false, false) => "round",
        };
        let limit = Some(lives[0].among.len()).filter(|count| *count > 0);
        let limit = limit.map(|count| format!(", drawn from {count} steps")).unwrap_or_default();
        let end = lives.iter().map(|it| it.began + it.seconds).max().unwrap_or(*round);
        let seconds =
            if *is_single { lives.iter().map(|it| it.seconds).sum() } else { end - round };
        let steps: usize = lives.iter().map(|it| it.tried().len()).sum();
        let passed = lives.iter().filter(|it| it.outcome() == Outcome::Pass).count();
        let (minutes, count) = (seconds.div_ceil(60), lives.len());
        text += &format!(
            "| {kind}{limit} | `{program}` | {minutes} | {count} | {steps} | {passed} |\n"
        );
    }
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

/// Each run that did not pass. Runs with the same stated cause share a row.
pub fn failures(records: &[Record]) -> String {
    let mut rows: BTreeMap<(u8, String), Vec<String>> = BTreeMap::new();
    for (at, record) in records.iter().enumerate().filter(|it| it.1.outcome() != Outcome::Pass) {
        let is_same = |it: &&Record| it.life == record.life && it.of_previous == record.of_previous;
        let pass = records[at..].iter().filter(is_same).find(|it| it.outcome() == Outcome::Pass);
        let first =
            record.found.first().map(|it| format!("`{}` in {}: {}", it.rule, it.at, it.text));
        let seen: String =
            first.unwrap_or_else(|| record.broken.clone()).chars().take(CELL).collect();
        let seen = if record.known.is_empty() {
            seen.replace(['|', '\n'], " ")
        } else {
            record.known.clone()
        };
        let key = match pass {
            _ if !record.false_alarm.is_empty() => (4, record.false_alarm.clone()),
            _ if !record.mended.is_empty() => {
                (if record.of_previous { 3 } else { 1 }, record.mended.clone())
            }
            Some(_) => (2, seen),
            None => (if record.of_previous { 3 } else { 0 }, seen),
        };
        rows.entry(key).or_default().push(format!(
            "[{}](lives/{}.json)",
            record.life.seed,
            record.name()
        ));
    }
    let states = ["**open**", "mended", "passed later", "previous release", "the suite's mistake"];
    let row = |((state, cause), seeds): (&(u8, String), &Vec<String>)| {
        format!("| {} | {cause} | {} |\n", states[usize::from(*state)], seeds.join(", "))
    };
    "| state | cause, or first finding | seeds |\n|---|---|---|\n".to_owned()
        + &rows.iter().map(row).collect::<String>()
}

#[cfg(test)]
mod tests {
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
    fn a_failed_seed_is_open_until_the_same_life_passes_later() {
        let is_open = |records: &[Record]| failures(records).contains("**open**");
        assert!(is_open(&[run(1, true), run(2, false)]) && is_open(&[run(1, false), run(1, true)]));
        let passed = [run(1, true), run(1, false)];
        assert!(
            !is_open(&passed) && failures(&passed).contains("passed later | `rows` in restore")
        );
        assert!(!is_open(&[Record { mended: "A cause.".into(), ..run(1, true) }]));
    }

    #[test]
    fn a_skipped_step_and_the_previous_release_count_for_no_pair() {
        assert_eq!(Coverage::of(&[run(1, false)]).next, [(Step::Backup, Step::Restore)].into());
        assert!(Coverage::of(&[Record { of_previous: true, ..run(1, false) }]).on.is_empty());
    }
}
