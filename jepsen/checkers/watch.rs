//! Checks the `watch` workload against the ordered watch delivery rule (S12): a watcher sees each
//! change once and in order, or receives a new snapshot. Revisions are not consecutive (a jump from
//! 80 to 85 proves nothing), so a revision counts as missing only if a writer or another watcher
//! saw it, and all watchers must watch the same names. A watcher that merely lags violates no rule.

use std::collections::BTreeMap;

use crate::call::{Call, group};
use crate::history::Kind;
use crate::plant::{Plant, edited};
use crate::tally::Tally;

const MISSING: &str = "event-missing";

/// Each known revision, with the first operation that shows it.
type Known<'a> = BTreeMap<u64, Call<'a>>;

fn revision(call: &Call<'_>) -> Option<u64> {
    call.end.value["revision"].as_u64()
}

/// The snapshots and events of each watcher.
fn watchers<'a>(calls: &[Call<'a>]) -> BTreeMap<&'a str, Vec<Call<'a>>> {
    let seen = calls.iter().filter(|call| call.is_ok("event") || call.is_ok("snapshot"));
    group(seen.copied(), Call::path)
}

pub(crate) fn check(calls: &[Call<'_>], tally: &mut Tally) {
    let known = known(calls, tally);
    let watchers = watchers(calls);
    let mut behind_max = 0;
    for (watcher, seen) in &watchers {
        let reached = follow(watcher, seen, &known, tally);
        behind_max = behind_max.max(known.range(reached.saturating_add(1)..).count());
    }
    tally.count("watchers", watchers.len());
    tally.count("behind_max", behind_max);
    for (name, f) in [("changes", "change"), ("events", "event"), ("snapshots", "snapshot")] {
        tally.count(name, calls.iter().filter(|call| call.is_ok(f)).count());
    }
}

fn known<'a>(calls: &[Call<'a>], tally: &mut Tally) -> Known<'a> {
    let mut known = Known::new();
    for call in calls.iter().filter(|call| call.is_ok("event") || call.is_ok("change")) {
        let name = &call.end.value["name"];
        let Some(revision) = revision(call).filter(|_| name.is_string()) else {
            tally.lacks(call, "a revision and a name");
            continue;
        };
        let first = *known.entry(revision).or_insert(*call);
        let other = &first.end.value["name"];
        if other != name {
            let text = format!("Revision {revision} is a change of both {other} and {name}.");
            tally.find("names-differ", &[first, *call], text);
        }
    }
    known
}

/// Checks one watcher. Returns the revision that it reached.
fn follow(watcher: &str, seen: &[Call<'_>], known: &Known<'_>, tally: &mut Tally) -> u64 {
    let mut reached: Option<(u64, Call<'_>)> = None;
    for call in seen {
        let Some(next) = revision(call) else {
            tally.lacks(call, "a revision");
            continue;
        };
        if let Some((last, before)) = reached.filter(|_| call.is_ok("event")) {
            let fact = format!("The watcher {watcher} got revision {next} after revision {last}.");
            if next <= last {
                let rule = if next == last { "event-repeated" } else { "event-order" };
                tally.find(rule, &[before, *call], fact);
                continue;
            }
            if let Some((missing, witness)) = known.range(last + 1..next).next() {
                let text = format!("{fact} It never got revision {missing}.");
                tally.find(MISSING, &[before, *call, *witness], text);
            }
        }
        reached = Some((next, *call));
    }
    reached.map_or(0, |(revision, _)| revision)
}

/// Drops an event that has a line of its watcher before it, an event after it, and a second witness.
pub(crate) fn plant(calls: &[Call<'_>]) -> Plant {
    let witnesses = calls.iter().filter(|call| call.is_ok("event") || call.is_ok("change"));
    let witnesses = group(witnesses, |call| revision(call));
    let has_witness = |event: &Call<'_>| witnesses[&revision(event)].len() > 1;
    let watchers = watchers(calls);
    let mut triples = watchers.values().flat_map(|seen| seen.windows(3));
    let found =
        triples.find(|it| it[1].is_ok("event") && it[2].is_ok("event") && has_witness(&it[1]));
    let line = found.map(|it| edited(&it[1], |line| line.kind = Kind::Fail));
    Plant { what: "a dropped event", rules: &[MISSING], lines: line.into_iter().collect() }
}
