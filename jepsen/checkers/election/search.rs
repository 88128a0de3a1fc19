//! Searches for a linearization of each election with the Wing-Gong-Lowe algorithm of `todc-utils`.
//! That library has no timeout and no diagnostics, so each search runs on its own thread, and
//! bisection finds the first operation that no order explains. A search that times out never counts
//! as a violation.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

use super::model::{self, State, Step, Timed};
use super::thin::without_implied_reads;
use crate::call::{Call, group};
use crate::history::Epoch;
use crate::plant::{Plant, edited};
use crate::promises::Promises;
use crate::tally::Tally;

const RULE: &str = "not-linearizable";
/// For one election with its bisection. An election of 200 operations takes about a millisecond.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// After so many searches without an answer, the checker gives the other elections up.
const MAX_TIMEOUTS: usize = 3;
/// A finding names the operation that fails, and so many that ended just before it.
const CONTEXT: usize = 4;

struct Election;

impl Specification for Election {
    type State = State;
    /// Once the flag is set, no step is possible. The abandoned search then ends quickly.
    type Operation = (Step, Arc<AtomicBool>);

    fn init() -> State {
        State::default()
    }

    fn apply((step, abandoned): &Self::Operation, state: &State) -> (bool, State) {
        let next = state.after(*step).filter(|_| !abandoned.load(Ordering::Relaxed));
        (next.is_some(), next.unwrap_or(*state))
    }
}

/// Whether some order of the steps fits their times and the model. `None`: the time ran out.
pub(super) fn is_linearizable(steps: &[Timed], deadline: Instant) -> Option<bool> {
    if steps.is_empty() {
        return Some(true);
    }
    let abandoned = Arc::new(AtomicBool::new(false));
    let mut actions = Vec::new();
    for (process, timed) in steps.iter().enumerate() {
        let operation = (timed.step, Arc::clone(&abandoned));
        actions.push((timed.from_ns, process, Action::Call(operation.clone())));
        actions.push((timed.until_ns, process, Action::Response(operation)));
    }
    actions.sort_by_key(|(time, _, action)| (*time, matches!(action, Action::Response(_))));
    let actions = actions.into_iter().map(|(_, process, action)| (process, action)).collect();
    let (answer, answered) = mpsc::channel();
    thread::spawn(move || {
        answer.send(WGLChecker::<Election>::is_linearizable(History::from_actions(actions)))
    });
    let result = answered.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    abandoned.store(true, Ordering::Relaxed);
    result.ok()
}

pub(crate) fn check(calls: &[Call<'_>], promises: &Promises, tally: &mut Tally) {
    let elections = group(calls.iter().copied(), Call::scope);
    tally.count("elections", elections.len());
    tally.count("grants", calls.iter().filter(|call| call.is_ok("campaign")).count());
    let mut timeouts = 0;
    for (name, calls) in &elections {
        if let Some(call) = calls.iter().find(|call| !model::is_complete(call)) {
            tally.lacks(call, "a value or an epoch");
            continue;
        }
        let deadline = Instant::now() + TIME_LIMIT;
        let may_thin = model::has_unique_values(calls);
        let fits = |ended| {
            let steps = model::steps(calls, ended, promises);
            is_linearizable(&if may_thin { without_implied_reads(&steps) } else { steps }, deadline)
        };
        match fits(calls.len()) {
            Some(true) => {}
            Some(false) => report(name, &calls[..shortest_failing(calls.len(), fits)], tally),
            None => {
                tally.gap(format!("The search of the election {name:?} ran out of time."));
                timeouts += 1;
            }
        }
        if timeouts == MAX_TIMEOUTS {
            return tally.gap("The checker gave the remaining elections up.".to_owned());
        }
    }
}

/// The length of the shortest prefix that is known to fail.
fn shortest_failing(length: usize, fits: impl Fn(usize) -> Option<bool>) -> usize {
    let (mut good, mut bad) = (0, length);
    while bad - good > 1 {
        let middle = good.midpoint(bad);
        match fits(middle) {
            Some(true) => good = middle,
            Some(false) => bad = middle,
            None => break,
        }
    }
    bad
}

fn report(name: &str, prefix: &[Call<'_>], tally: &mut Tally) {
    let last = prefix.last().expect("an empty history is linearizable").end;
    let (f, value, epoch) = (&last.f, &last.value, last.epoch.unwrap_or_default());
    let text = format!(
        "No order of the first {} operations of {name:?} explains the last of them: `{f}` with the value \
         {value} under epoch {epoch}.",
        prefix.len()
    );
    tally.find(RULE, &prefix[prefix.len().saturating_sub(CONTEXT + 1)..], text);
}

/// Lets a read show the epoch before a grant that it must know.
pub(crate) fn plant(calls: &[Call<'_>], promises: &Promises) -> Plant {
    let stale = |calls: &Vec<Call<'_>>| {
        let grant = calls.iter().find(|call| call.is_ok("campaign"))?;
        let read =
            calls.iter().find(|call| call.is_ok("read") && grant.precedes(call, promises))?;
        let Epoch(incarnation, revision) = grant.end.epoch?;
        let older = Epoch(incarnation, revision.checked_sub(1)?);
        Some(edited(read, |line| line.epoch = Some(older)))
    };
    let line = group(calls.iter().copied(), Call::scope).values().find_map(stale);
    Plant { what: "a stale read", rules: &[RULE], lines: line.into_iter().collect() }
}
