//! Tests the linearizability search on histories of a correct election, and against a brute-force
//! search of all orders.

use std::time::{Duration, Instant};

use proptest::prelude::*;
use serde_json::{Value, json};

use super::model::{self, State, Step, Timed};
use super::search::is_linearizable;
use super::thin::without_implied_reads;
use crate::call::{Call, pair};
use crate::history::{Epoch, Kind, Op, Workload};
use crate::promises::Promises;
use crate::tally::Tally;

/// What happens, how long before and after it the client's lines stand, and whether the answer is lost.
type Act = (u8, u64, u64, bool);

fn acts(most: usize) -> impl Strategy<Value = Vec<Act>> {
    prop::collection::vec((0..9u8, 0..30u64, 0..30u64, prop::bool::weighted(0.2)), 1..most)
}

fn acts_with_many_reads() -> impl Strategy<Value = Vec<Act>> {
    let act = prop_oneof![0..9u8, Just(8), Just(8)];
    prop::collection::vec((act, 0..45u64, 0..45u64, prop::bool::weighted(0.2)), 1..30)
}

/// The history of a correct election.
fn correct(acts: &[Act]) -> Vec<Op> {
    let (mut epoch, mut value, mut bid) = (None, None, None);
    let mut ops = Vec::new();
    for (nth, &(act, before, after, is_lost)) in (1..).zip(acts) {
        let (f, kind, sent, answer) = match act {
            0 | 1 => {
                (epoch, value, bid) = (Some(Epoch(1, nth)), Some(nth), Some(nth));
                ("campaign", Kind::Ok, json!(nth), json!(nth))
            }
            2 if bid.is_some() => {
                (epoch, value) = (Some(Epoch(1, nth)), bid);
                continue;
            }
            3 | 4 if epoch.is_some() => {
                value = value.and(Some(nth));
                let kind = if value.is_some() { Kind::Ok } else { Kind::Fail };
                ("proclaim", kind, json!(nth), json!(nth))
            }
            5 if epoch.is_some() => {
                value = None;
                ("resign", Kind::Ok, Value::Null, Value::Null)
            }
            6 => ("read", Kind::Ok, Value::Null, Value::Null),
            _ => ("read", Kind::Ok, Value::Null, json!(value)),
        };
        let (f, time) = (f.to_owned(), 100 + 10 * nth);
        let reported = epoch.filter(|_| f == "proclaim" || f == "resign");
        let invoke = Op { process: nth, f, value: sent, epoch: reported, ..Op::default() };
        let end = match is_lost {
            true => Op { kind: Kind::Info, ..invoke.clone() },
            false => Op { kind, value: answer, epoch, ..invoke.clone() },
        };
        ops.extend([Op { time: time - before, ..invoke }, Op { time: time + after, ..end }]);
    }
    ops.sort_by_key(|op| op.time);
    ops
}

/// Whether the checker accepts the history. A holder acts only after it has learnt of its grant.
fn accepts(ops: &[Op]) -> bool {
    let mut tally = Tally::new(Workload::Election);
    super::check(&pair(ops), &Promises::default(), &mut tally);
    assert_eq!(tally.check.gaps, [""; 0]);
    tally.check.findings.is_empty()
}

/// Takes out the proclamations under epochs that no campaign reported, and the reads of their values.
fn without_blind_proclamations(mut ops: Vec<Op>) -> Vec<Op> {
    let calls = pair(&ops);
    let is_known = |epoch| calls.iter().any(|it| it.is_ok("campaign") && it.end.epoch == epoch);
    let blind = calls.iter().filter(|it| it.end.f == "proclaim" && !is_known(it.invoke.epoch));
    let values: Vec<_> = blind.map(|call| &call.invoke.value).collect();
    let gone = calls.iter().filter(|call| values.contains(&&call.end.value));
    let gone: Vec<_> = gone.map(|call| call.end.process).collect();
    ops.retain(|op| !gone.contains(&op.process));
    ops
}

/// Tries every order. An operation without a sure outcome may also be left out.
fn some_order_fits(state: State, left: &[Call<'_>], all: &[Call<'_>]) -> bool {
    let is_sure = |call: &Call<'_>| call.outcome() == Kind::Ok;
    let try_next = |(at, call): (usize, &Call<'_>)| {
        let (epoch, value) = (call.end.epoch.unwrap_or_default(), call.end.value.as_i64());
        let explains = |bid: &Call<'_>| {
            let is_same = value.is_none() || bid.invoke.value.as_i64() == value;
            bid.end.f == "campaign" && bid.invoke.time <= call.end.time && is_same
        };
        let step = match (call.end.f.as_str(), call.outcome(), value) {
            ("campaign", Kind::Ok, Some(value)) => Step::Grant { epoch, value },
            ("proclaim", Kind::Ok | Kind::Info, Some(value)) => {
                Step::Proclaim { epoch, value, is_sure: is_sure(call) }
            }
            ("resign", Kind::Ok | Kind::Info, _) => Step::Resign { epoch },
            ("read", Kind::Ok, _) => {
                Step::Read { epoch, value, may_be_grant: all.iter().any(explains) }
            }
            _ => return false,
        };
        let rest = [&left[..at], &left[at + 1..]].concat();
        !rest.iter().any(|other| is_sure(other) && other.end.time < call.invoke.time)
            && state.after(step).is_some_and(|next| some_order_fits(next, &rest, all))
    };
    !left.iter().any(is_sure) || left.iter().enumerate().any(try_next)
}

proptest! {
    #[test]
    fn a_correct_election_is_accepted(acts in acts(60)) {
        prop_assert!(accepts(&without_blind_proclamations(correct(&acts))));
    }

    #[test]
    fn the_search_agrees_with_a_trial_of_all_orders(
        acts in acts(8),
        (victim, revision, value) in (0..3usize, 1..7u64, prop::option::of(1..7u64)),
    ) {
        let mut ops = correct(&acts);
        if let Some(read) = ops.iter_mut().filter(|op| op.kind == Kind::Ok && op.f == "read").nth(victim) {
            (read.epoch, read.value) = (Some(Epoch(1, revision)), json!(value));
        }
        let calls = pair(&ops);
        prop_assert_eq!(accepts(&ops), some_order_fits(State::default(), &calls, &calls));
    }

    #[test]
    fn implied_reads_do_not_change_the_answer(
        acts in acts_with_many_reads(),
        (victim, other) in (0..20usize, 0..20usize),
    ) {
        let mut ops = correct(&acts);
        let mut reads: Vec<_> = ops.iter_mut().filter(|op| op.kind == Kind::Ok && op.f == "read").collect();
        if victim.max(other) < reads.len() {
            let answer = (reads[other].epoch, reads[other].value.clone());
            (reads[victim].epoch, reads[victim].value) = answer;
        }
        let calls = pair(&ops);
        let steps = model::steps(&calls, calls.len(), &Promises::default());
        let fits = |steps: &[Timed]| {
            is_linearizable(steps, Instant::now() + Duration::from_secs(60)).expect("a small history")
        };
        prop_assert_eq!(fits(&without_implied_reads(&steps)), fits(&steps));
    }
}

#[test]
fn a_search_that_runs_out_of_time_gives_no_answer() {
    let read = |epoch| Step::Read { epoch, value: None, may_be_grant: false };
    let mut steps = vec![Timed { step: read(Epoch::default()), from_ns: 0, until_ns: 1 }; 40];
    steps.push(Timed { step: read(Epoch(1, 1)), from_ns: 2, until_ns: 3 });
    assert_eq!(is_linearizable(&steps, Instant::now()), None);
}

#[test]
fn a_stale_read_among_forty_readers_is_refuted() {
    let mut acts = vec![(0, 1, 1, false)];
    acts.extend((1..=40).map(|nth| (8, 10 * nth - 5, 500, false)));
    acts.extend([(9, 0, 0, true); 60]);
    acts.push((8, 1, 1, false));
    let mut ops = correct(&acts);
    assert!(accepts(&ops));
    let last = ops.last_mut().expect("the last read");
    (last.epoch, last.value) = (None, Value::Null);
    assert!(!accepts(&ops));
}
