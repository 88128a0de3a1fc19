//! Checks the `routes` workload against the route freshness rule (S8): a consumer never returns to
//! an older route, and drops an old primary in time. The time at which a new primary certainly
//! worked comes from the `append` history, never from Regent. An answer without a primary never
//! counts as late.

use std::collections::BTreeMap;

use serde_json::json;

use crate::call::{Call, NS_PER_MS, acknowledged, group, surely_before};
use crate::epochs::{self, Term, Terms, inversions};
use crate::plant::{Plant, edited};
use crate::promises::{Grant, Promises};
use crate::tally::Tally;

const FALLS: &str = "route-falls";
const LATE: &str = "route-late";

fn version(answer: &Call<'_>) -> Option<u64> {
    answer.end.value["version"].as_u64()
}

fn consumers<'a>(answers: &[Call<'a>]) -> BTreeMap<(&'a str, &'a str), Vec<Call<'a>>> {
    group(answers.iter().copied(), |answer| (answer.path(), answer.scope()))
}

pub(crate) fn check(calls: &[Call<'_>], terms: &Terms, promises: &Promises, tally: &mut Tally) {
    let answers = acknowledged(calls, "route");
    let consumers = consumers(&answers);
    tally.count("consumers", consumers.len());
    for answers in consumers.values() {
        check_order(answers, promises, tally);
    }
    let mut compared = 0;
    for (scope, answers) in group(answers, Call::scope) {
        let grants: Vec<_> = promises.grants.iter().filter(|grant| grant.scope == scope).collect();
        for answer in answers {
            let Some(primary) = answer.end.value["primary"].as_str() else { continue };
            let due = due(&answer, terms, promises);
            let Some(term) = due.first() else { continue };
            compared += 1;
            if may_name(primary, &answer, due, &grants, promises) {
                continue;
            }
            if promises.beyond_clocks {
                tally.note(LATE);
                continue;
            }
            let (path, epoch) = (answer.path(), term.epoch);
            let age_ms = (answer.invoke.time - term.reached_ns) / NS_PER_MS;
            let text = format!(
                "{path} named {primary} as the primary of {scope:?}. That was {age_ms} ms after another \
                 instance acknowledged the first write of epoch {epoch}."
            );
            tally.find(LATE, &[answer], text);
        }
    }
    tally.count("compared", compared);
    tally.count("late", tally.cases(LATE));
}

fn check_order(answers: &[Call<'_>], promises: &Promises, tally: &mut Tally) {
    let mut falls = inversions(answers, |answer| answer.end.epoch, promises);
    for answers in group(answers.iter().copied(), |answer| answer.end.epoch).values() {
        falls.extend(inversions(answers, version, promises));
    }
    for pair in falls {
        let [high, low] = pair.map(|answer| {
            let epoch = answer.end.epoch.map(|epoch| format!("epoch {epoch}"));
            let version = version(&answer).map(|version| format!("version {version}"));
            epoch.into_iter().chain(version).collect::<Vec<_>>().join(", ")
        });
        let (path, scope) = (pair[1].path(), pair[1].scope());
        tally.find(
            FALLS,
            &pair,
            format!("The route of {scope:?} at {path} fell from {high} to {low}."),
        );
    }
}

/// The newest term that the answer must know, and all terms after it. Empty: it need not know any.
fn due<'t>(answer: &Call<'_>, terms: &'t Terms, promises: &Promises) -> &'t [Term] {
    let terms = terms.within(answer.scope());
    let ttl_ns = promises.ttl_ms.saturating_mul(NS_PER_MS);
    let count = terms.partition_point(|term| {
        surely_before(term.reached_ns.saturating_add(ttl_ns), answer.invoke.time, promises)
    });
    count.checked_sub(1).map_or(&[], |newest| &terms[newest..])
}

fn may_name(
    primary: &str,
    answer: &Call<'_>,
    due: &[Term],
    grants: &[&Grant],
    promises: &Promises,
) -> bool {
    // Without grants, nothing says how early a later primary was chosen.
    let known = if grants.is_empty() { due } else { &due[..1] };
    known.iter().any(|term| term.instances.contains(primary))
        || grants.iter().any(|grant| {
            grant.epoch >= due[0].epoch
                && grant.instances.iter().any(|name| name == primary)
                && !surely_before(answer.end.time, grant.not_before_ns, promises)
        })
}

/// Plants each error that the history has room for: not every consumer is told an epoch.
pub(crate) fn plants(calls: &[Call<'_>], terms: &Terms, promises: &Promises) -> Vec<Plant> {
    let answers = acknowledged(calls, "route");
    let in_time = |answer: &&Call<'_>| {
        let primary = answer.end.value["primary"].as_str();
        let term = due(answer, terms, promises).first();
        term.zip(primary).is_some_and(|(term, primary)| term.instances.contains(primary))
    };
    let rename = |answer| edited(answer, |line| line.value["primary"] = json!("(planted)"));
    let lines = answers.iter().rfind(in_time).map(rename).into_iter().collect();
    let late = Plant { what: "a late route", rules: &[LATE], lines };
    let swaps = consumers(&answers).into_values().map(|mut answers| {
        answers.retain(|answer| answer.end.epoch.is_some());
        Plant { rules: &[FALLS], ..epochs::plant(&answers, promises) }
    });
    match swaps.into_iter().find(|swap| !swap.lines.is_empty()) {
        Some(swap) if late.lines.is_empty() => vec![swap],
        Some(swap) => vec![swap, late],
        None => vec![late],
    }
}
